//! Tests failure detection against HashiCorp's Serf, using crashes, pauses and restarts.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mokv_serf::agent::{BoxFuture, BoxStream, Transport, UdpTcp};
use mokv_serf::serf::{Event, Status};
use rustix::process::Signal;

use crate::interop::ours::{Ours, Recipe};
use crate::interop::theirs::{Theirs, here};
use crate::interop::{eventually, pair};

#[test]
fn failed_rust_agent_can_be_forced_to_leave() {
    if !here("failed_rust_agent_can_be_forced_to_leave") {
        return;
    }
    let (theirs, mut ours) = pair();
    ours.kill();
    let killed = Instant::now();
    theirs.sees("m", "failed");
    eprintln!("interop: marked as failed after {:?}", killed.elapsed());
    theirs.run("force-leave", &["m"]);
    theirs.sees("m", "left");
    theirs.run("force-leave", &["-prune", "m"]);
    eventually("the member is removed", || theirs.member("m").map_or(Ok(()), Err));
}

#[test]
fn failed_go_agent_can_be_forced_to_leave() {
    if !here("failed_go_agent_can_be_forced_to_leave") {
        return;
    }
    let (mut theirs, ours) = pair();
    theirs.kill();
    ours.sees("a", Status::Failed);
    ours.run(ours.agent.force_leave("a".into(), false)).expect("the node should be running");
    ours.sees("a", Status::Left);
    ours.run(ours.agent.force_leave("a".into(), true)).expect("the node should be running");
    eventually("the member is removed", || ours.member("a").map_or(Ok(()), Err));
}

/// An agent that is suspected during a short pause refutes the suspicion when it resumes.
#[test]
fn paused_rust_agent_refutes_suspicion() {
    if !here("paused_rust_agent_refutes_suspicion") {
        return;
    }
    let (theirs, ours) = pair();
    let before = refutations(&ours);
    let pause = ours.pause();
    theirs.logs("Suspect m has failed, no acks received");
    thread::sleep(Duration::from_secs(1));
    drop(pause);
    eventually("the agent refutes the suspicion", || {
        let now = refutations(&ours);
        if now > before { Ok(()) } else { Err(now) }
    });
    // Check that the node stays alive well past the point at which the suspicion would have timed out.
    let until = Instant::now() + Duration::from_secs(6);
    while Instant::now() < until {
        assert_eq!(theirs.member("m").expect("a member").status, "alive");
        thread::sleep(Duration::from_millis(200));
    }
    assert!(!theirs.log().contains("EventMemberFailed"), "the node was wrongly marked as failed");
}

fn refutations(ours: &Ours) -> u64 {
    ours.run(ours.agent.counters()).expect("the node should be running").gossip.refutations
}

#[test]
fn paused_go_agent_refutes_suspicion() {
    if !here("paused_go_agent_refutes_suspicion") {
        return;
    }
    let (theirs, ours) = pair();
    theirs.signal(Signal::STOP);
    eventually("the Go agent is suspected", || {
        let counters = ours.run(ours.agent.counters()).expect("the node should be running").gossip;
        if counters.suspicions > 0 { Ok(()) } else { Err("no suspicion yet") }
    });
    theirs.signal(Signal::CONT);
    theirs.logs("Refuting a suspect message");
    let until = Instant::now() + Duration::from_secs(6);
    while Instant::now() < until {
        ours.sees("a", Status::Alive);
        thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(ours.failed(), []);
}

#[test]
fn rust_agent_rejoins_after_crash() {
    if !here("rust_agent_rejoins_after_crash") {
        return;
    }
    let (theirs, mut ours) = pair();
    ours.kill();
    theirs.sees("m", "failed");
    let again = Recipe::at(ours.addr).start("m");
    again.join(theirs.addr);
    theirs.sees("m", "alive");
    again.sees("a", Status::Alive);
}

/// An agent restarts before its crash is detected. Its new tags must replace the old ones, even though peers remember a
/// higher incarnation from before the restart.
#[test]
fn rust_agent_restarts_before_crash_is_detected() {
    if !here("rust_agent_restarts_before_crash_is_detected") {
        return;
    }
    let (theirs, mut ours) = pair();
    ours.run(ours.agent.set_tags([("life".into(), "first".into())].into())).expect("the tags should fit");
    eventually("the peer sees the tags from before the restart", || {
        let listed = theirs.sees("m", "alive");
        if listed.tags.get("life").is_some_and(|life| life == "first") { Ok(()) } else { Err(listed) }
    });
    ours.kill();
    let again = Recipe::at(ours.addr).start("m");
    again.join(theirs.addr);
    eventually("the peer sees the tags from after the restart", || {
        let listed = theirs.sees("m", "alive");
        if listed.tags.contains_key("rpc_addr") { Ok(()) } else { Err(listed) }
    });
}

#[test]
fn go_agent_rejoins_after_crash() {
    if !here("go_agent_rejoins_after_crash") {
        return;
    }
    let (mut theirs, ours) = pair();
    theirs.kill();
    ours.sees("a", Status::Failed);
    let again = Theirs::start_at(theirs.addr, "a", &[]);
    again.run("join", &[&ours.addr.to_string()]);
    ours.sees("a", Status::Alive);
    again.sees("m", "alive");
    let joined = ours.happened(|event| match event {
        Event::Joined(member) if member.addr == theirs.addr => Some(()),
        _ => None,
    });
    assert_eq!(joined.len(), 2);
}

/// The agent reconnects to a restarted HashiCorp agent automatically, without an explicit join.
#[test]
fn rust_agent_reconnects_to_failed_peer() {
    if !here("rust_agent_reconnects_to_failed_peer") {
        return;
    }
    let mut theirs = Theirs::start("a", &[]);
    let ours = Recipe { reconnect_interval: Some(Duration::from_secs(1)), ..Recipe::new() }.start("m");
    ours.join(theirs.addr);
    theirs.kill();
    ours.sees("a", Status::Failed);
    let again = Theirs::start_at(theirs.addr, "a", &[]);
    again.sees("m", "alive");
    ours.sees("a", Status::Alive);
}

/// A restarted HashiCorp agent rejoins the cluster using the peers recorded in its snapshot file.
#[test]
fn go_agent_rejoins_from_snapshot() {
    if !here("go_agent_rejoins_from_snapshot") {
        return;
    }
    let dir = tempfile::tempdir().expect("directory");
    let snapshot = format!("-snapshot={}", dir.path().join("snapshot").display());
    let mut theirs = Theirs::start("a", &[&snapshot]);
    let ours = Recipe::new().start("m");
    ours.join(theirs.addr);
    theirs.run("event", &["deploy", "v1"]);
    eventually("the event arrives", || if ours.events_named("deploy") == 1 { Ok(()) } else { Err("not yet") });
    eventually("the snapshot file lists the peer", || {
        // Send an event to trigger a flush. Serf only flushes its snapshot file when it appends a line, and at most
        // every 500 ms.
        theirs.run("event", &["tick"]);
        let written = std::fs::read_to_string(dir.path().join("snapshot")).unwrap_or_default();
        if written.contains(&format!("alive: m {}", ours.addr)) { Ok(()) } else { Err(written) }
    });
    theirs.kill();
    ours.sees("a", Status::Failed);
    let again = Theirs::start_at(theirs.addr, "a", &[&snapshot]);
    ours.sees("a", Status::Alive);
    again.sees("m", "alive");
    again.run("event", &["deploy", "v2"]);
    eventually("the next event arrives", || if ours.events_named("deploy") == 2 { Ok(()) } else { Err("not yet") });
}

/// A transport that drops all incoming datagrams but handles TCP connections normally.
struct Deaf(UdpTcp);

impl Transport for Deaf {
    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    fn send_to(&self, to: SocketAddr, datagram: Bytes) {
        self.0.send_to(to, datagram);
    }

    fn recv_from(&self) -> BoxFuture<'_, io::Result<(SocketAddr, Bytes)>> {
        Box::pin(async {
            loop {
                self.0.recv_from().await?;
            }
        })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<BoxStream>> {
        self.0.connect(to)
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        self.0.accept()
    }
}

#[test]
fn tcp_pings_keep_node_alive_when_udp_is_blocked() {
    if !here("tcp_pings_keep_node_alive_when_udp_is_blocked") {
        return;
    }
    let theirs = Theirs::start("a", &[]);
    let ours = Recipe { wrap: |transport| Arc::new(Deaf(transport)), ..Recipe::new() }.start("m");
    ours.join(theirs.addr);
    theirs.sees("m", "alive");
    theirs.logs("Was able to connect to m");
    eventually("three probes succeed over TCP", || {
        let times = theirs.log().matches("Was able to connect to m").count();
        if times >= 3 { Ok(()) } else { Err(times) }
    });
    assert_eq!(theirs.sees("m", "alive").status, "alive");
    assert_eq!(ours.sees("a", Status::Alive).status, Status::Alive);
    assert!(!theirs.log().contains("EventMemberFailed") && ours.failed().is_empty());
}
