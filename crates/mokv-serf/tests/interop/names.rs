//! Tests that mokv-serf and HashiCorp agents resolve node name conflicts by majority vote.

use mokv_serf::agent::Stopped;
use mokv_serf::serf::Status;

use crate::interop::eventually;
use crate::interop::ours::Recipe;
use crate::interop::theirs::{Theirs, here};

#[test]
fn go_agent_with_duplicate_name_exits() {
    if !here("go_agent_with_duplicate_name_exits") {
        return;
    }
    let (one, voter) = (Recipe::new().start("m"), Theirs::start("b", &[]));
    one.join(voter.addr);
    voter.sees("m", "alive");
    let mut newcomer = Theirs::start("m", &[]);
    // Ignore the result of the join, because the new agent may exit before it responds.
    drop(newcomer.try_run("join", &[&voter.addr.to_string()]));
    newcomer.exit();
    assert_eq!(voter.sees("m", "alive").addr, one.addr.to_string());
    assert_eq!(one.stopped(), None);
}

#[test]
fn rust_agent_with_duplicate_name_stops() {
    if !here("rust_agent_with_duplicate_name_stops") {
        return;
    }
    let (one, voter) = (Theirs::start("a", &[]), Recipe::new().start("m"));
    voter.join(one.addr);
    one.sees("m", "alive");
    let newcomer = Recipe::new().start("a");
    // Join to trigger the vote on the duplicate name. The result of the join itself does not matter.
    drop(newcomer.run(newcomer.agent.join(&[voter.addr])));
    let reason = eventually("the new agent stops", || newcomer.stopped().ok_or("still running"));
    assert_eq!(reason, Stopped::NameTaken);
    assert_eq!(voter.sees("a", Status::Alive).addr, one.addr);
    one.run("info", &[]);
}
