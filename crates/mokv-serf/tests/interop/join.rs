//! Tests joins between mokv-serf agents and HashiCorp agents.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};

use mokv_serf::serf::Status;
use mokv_serf::wire::Text;

use crate::interop::eventually;
use crate::interop::ours::{Ours, Recipe, rpc_addr};
use crate::interop::theirs::{Theirs, here};

/// Asserts that each agent lists the other as alive, with the correct address and tags.
fn know_each_other(ours: &Ours, theirs: &Theirs) {
    let listed = theirs.sees("m", "alive");
    assert_eq!(listed.addr, ours.addr.to_string());
    assert_eq!(listed.tags, [("rpc_addr".to_owned(), rpc_addr(ours.addr))].into());
    assert_eq!(listed.protocol, [2, 5, 5]);

    let member = ours.sees("a", Status::Alive);
    assert_eq!(member.addr, theirs.addr);
    assert_eq!(member.tags, [("role".into(), "db".into())].into());
}

#[test]
fn rust_agent_joins_go_agent() {
    if !here("rust_agent_joins_go_agent") {
        return;
    }
    let theirs = Theirs::start("a", &["-tag", "role=db"]);
    let ours = Recipe::new().start("m");
    ours.join(theirs.addr);
    know_each_other(&ours, &theirs);
    let detailed = theirs.run("members", &["-detailed"]);
    let line = detailed.lines().find(|line| line.starts_with("m ")).expect("the output should list member m");
    assert!(line.contains("Protocol Version: 5") && line.contains("Available Protocol Range: [2, 5]"), "{line}");
}

#[test]
fn go_agent_joins_rust_agent() {
    if !here("go_agent_joins_rust_agent") {
        return;
    }
    let theirs = Theirs::start("a", &["-tag", "role=db"]);
    let ours = Recipe::new().start("m");
    let said = theirs.run("join", &[&ours.addr.to_string()]);
    assert_eq!(said.trim(), "Successfully joined cluster by contacting 1 nodes.");
    know_each_other(&ours, &theirs);
}

/// The two implementations can communicate when only one of them has compression enabled.
#[test]
fn compression_settings_may_differ() {
    if !here("compression_settings_may_differ") {
        return;
    }
    for (args, compression) in [(&["-tag", "role=db"][..], false), (&["-tag", "role=db", "-disable-compression"], true)]
    {
        let theirs = Theirs::start("a", args);
        let ours = Recipe { compression, ..Recipe::new() }.start("m");
        ours.join(theirs.addr);
        know_each_other(&ours, &theirs);
        theirs.run("event", &["deploy", &"again and ".repeat(20)]);
        eventually("the event arrives", || if ours.events_named("deploy") == 1 { Ok(()) } else { Err("not yet") });
    }
}

/// The agent can join a HashiCorp agent that uses the older Serf protocol version 4.
#[test]
fn protocol_4_is_supported() {
    if !here("protocol_4_is_supported") {
        return;
    }
    let theirs = Theirs::start("a", &["-tag", "role=db", "-protocol=4"]);
    let ours = Recipe::new().start("m");
    ours.join(theirs.addr);
    know_each_other(&ours, &theirs);
}

/// IPv6 has only one loopback address, so the nodes in this test use different ports.
#[test]
fn ipv6_is_supported() {
    let Some([one, other]) = ipv6_addrs() else {
        eprintln!("interop: SKIPPED: ipv6_is_supported: IPv6 is not available");
        return;
    };
    if !here("ipv6_is_supported") {
        return;
    }
    let theirs = Theirs::start_at(one, "a", &["-tag", "role=db"]);
    let ours = Recipe::at(other).start("m");
    ours.join(theirs.addr);
    know_each_other(&ours, &theirs);
    let said = theirs.run("reachability", &[]);
    assert!(said.contains("Successfully contacted all live nodes"), "{said}");
}

/// Returns two IPv6 loopback socket addresses, or `None` if IPv6 is unavailable.
///
/// The ports depend on the process ID, so collisions with other test processes are unlikely. They are below the
/// ephemeral range, so that outgoing connections cannot take them.
fn ipv6_addrs() -> Option<[SocketAddr; 2]> {
    UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).ok()?;
    let first = 30_000 + 2 * u16::try_from(std::process::id() % 1000).expect("a small number");
    Some([first, first + 1].map(|port| SocketAddr::new(Ipv6Addr::LOCALHOST.into(), port)))
}

#[test]
fn failed_join_reports_address_and_reason() {
    let ours = Recipe::new().start("m");
    let nobody = crate::interop::theirs::fresh_addr();
    let error = ours.run(ours.agent.join(&[nobody])).expect_err("joining an unused address should fail");
    assert_eq!(error.failures.len(), 1);
    assert!(error.to_string().contains("refused") && error.to_string().contains(&nobody.to_string()), "{error}");
    assert_eq!(ours.agent.members().borrow().keys().collect::<Vec<_>>(), [&Text::from("m")]);
}
