//! Tests graceful leaves in clusters of mokv-serf and HashiCorp agents.

use std::time::Duration;

use mokv_serf::serf::{Event, Status};

use crate::interop::ours::{Ours, Recipe};
use crate::interop::theirs::{Theirs, here};

/// Starts and joins one agent of each kind, with periodic state syncs postponed until after the test.
///
/// In Serf's protocol, a state sync during a leave reports the leave's timestamp as a join. The receiver then ignores
/// the leave announcement. HashiCorp's agent needs no setting, because it waits 30 s before its first sync.
fn pair() -> (Theirs, Ours) {
    let year = Duration::from_secs(365 * 24 * 3600);
    crate::interop::pair_with(&Recipe { push_pull_interval: Some(year), ..Recipe::new() })
}

#[test]
fn rust_agent_leaves_and_rejoins() {
    if !here("rust_agent_leaves_and_rejoins") {
        return;
    }
    let (theirs, mut ours) = pair();
    ours.run(ours.agent.leave());
    ours.kill();
    theirs.sees("m", "left");
    assert!(!theirs.log().contains("EventMemberFailed"), "the node was wrongly marked as failed");

    let again = Recipe::at(ours.addr).start("m");
    again.join(theirs.addr);
    theirs.sees("m", "alive");
}

/// A node that left gracefully can rejoin under the same name from a different address.
#[test]
fn rust_agent_rejoins_from_new_address() {
    if !here("rust_agent_rejoins_from_new_address") {
        return;
    }
    let (theirs, mut ours) = pair();
    ours.run(ours.agent.leave());
    ours.kill();
    theirs.sees("m", "left");

    let again = Recipe::new().start("m");
    again.join(theirs.addr);
    let listed = theirs.sees("m", "alive");
    assert_eq!(listed.addr, again.addr.to_string());
}

#[test]
fn go_agent_leaves_and_rejoins() {
    if !here("go_agent_leaves_and_rejoins") {
        return;
    }
    let (mut theirs, ours) = pair();
    ours.sees("a", Status::Alive);
    theirs.run("leave", &[]);
    assert!(theirs.exit().success());
    ours.sees("a", Status::Left);
    assert_eq!(ours.failed(), []);
    let leaving = ours.happened(|event| matches!(event, Event::Leaving(_)).then_some(()));
    assert_eq!(leaving.len(), 1);

    let again = Theirs::start_at(theirs.addr, "a", &[]);
    again.run("join", &[&ours.addr.to_string()]);
    ours.sees("a", Status::Alive);
    again.sees("m", "alive");
}
