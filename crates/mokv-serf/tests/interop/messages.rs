//! Tests tags, user events and queries against HashiCorp's Serf.

use std::collections::BTreeSet;

use bytes::Bytes;
use mokv_serf::serf::{Event, QueryAnswer, QueryOptions, Status};
use mokv_serf::wire::Text;

use crate::interop::theirs::{Theirs, here};
use crate::interop::{eventually, pair};

#[test]
fn tags_change_on_either_side() {
    if !here("tags_change_on_either_side") {
        return;
    }
    let (theirs, ours) = pair();
    theirs.run("tags", &["-set", "role=web"]);
    eventually("their tag arrives", || {
        let member = ours.sees("a", Status::Alive);
        if member.tags == [("role".into(), "web".into())].into() { Ok(()) } else { Err(member) }
    });

    ours.run(ours.agent.set_tags([("zone".into(), "east".into())].into())).expect("the tags should fit");
    eventually("our tag arrives", || {
        let listed = theirs.sees("m", "alive");
        if listed.tags == [("zone".to_owned(), "east".to_owned())].into() { Ok(()) } else { Err(listed) }
    });
}

#[test]
fn events_are_delivered_once() {
    if !here("events_are_delivered_once") {
        return;
    }
    let (theirs, ours) = pair();
    theirs.run("event", &["deploy", "v1"]);
    eventually("their event arrives", || if ours.events_named("deploy") > 0 { Ok(()) } else { Err("not yet") });

    ours.run(ours.agent.user_event("restart".into(), Bytes::from_static(b"now"), false)).expect("the event should fit");
    theirs.logs("Received event: user-event: restart");

    // Send another event and wait for it, to give any duplicates of the earlier events time to arrive.
    theirs.run("event", &["again", "v2"]);
    eventually("the next event arrives", || if ours.events_named("again") > 0 { Ok(()) } else { Err("not yet") });
    assert_eq!(["deploy", "restart", "again"].map(|name| ours.events_named(name)), [1; 3]);
    let payload = ours.happened(|event| match event {
        Event::User(event) if event.name == Text::from("deploy") => Some(event.payload.clone()),
        _ => None,
    });
    assert_eq!(payload, [Bytes::from_static(b"v1")]);
}

#[test]
fn rust_agent_passes_reachability_check() {
    if !here("rust_agent_passes_reachability_check") {
        return;
    }
    let (theirs, _ours) = pair();
    let said = theirs.run("reachability", &[]);
    assert!(said.contains("Successfully contacted all live nodes"), "{said}");
}

#[test]
fn rust_agent_responds_to_queries() {
    if !here("rust_agent_responds_to_queries") {
        return;
    }
    let (theirs, ours) = pair();
    let (agent, mut events) = (ours.agent.clone(), ours.agent.events());
    let answering = ours.spawn(async move {
        while let Ok(event) = events.recv().await {
            if let Event::Query(query) = event {
                agent.respond(query, Bytes::from_static(b"0.7")).await.expect("an answer in time");
            }
        }
    });
    let said = theirs.run("query", &["-timeout=3s", "load", "x"]);
    answering.abort();
    for line in ["Ack from 'm'", "Response from 'm': 0.7", "Ack from 'a'", "Total Acks: 2", "Total Responses: 1"] {
        assert!(said.contains(line), "{line}: {said}");
    }
    // Nodes that do not match the query's filter must not acknowledge the query.
    let said = theirs.run("query", &["-timeout=1s", "-node=a", "load", "x"]);
    assert!(said.contains("Total Acks: 1"), "{said}");
    let said = theirs.run("query", &["-timeout=1s", "-tag", "rpc_addr=^127.*8400$", "load", "x"]);
    assert!(said.contains("Total Acks: 1") && said.contains("Ack from 'm'"), "{said}");
}

/// Each agent's acknowledgement of a query is reported exactly once, with and without relaying.
#[test]
fn go_agents_acknowledge_queries() {
    if !here("go_agents_acknowledge_queries") {
        return;
    }
    let (theirs, ours) = pair();
    let other = Theirs::start("b", &[]);
    other.run("join", &[&ours.addr.to_string()]);
    theirs.sees("b", "alive");
    for relay_factor in [0, 1] {
        let options = QueryOptions { ack: true, relay_factor, ..QueryOptions::default() };
        let acks = ours.run(async {
            let asked = ours.agent.query("load".into(), Bytes::new(), options).await;
            let mut answers = asked.expect("the query should fit");
            let mut acks = Vec::new();
            while let Some(answer) = answers.recv().await {
                if let QueryAnswer::Ack(from) = answer {
                    acks.push(from);
                }
            }
            acks
        });
        assert_eq!(acks.len(), 3, "{acks:?}");
        assert_eq!(acks.into_iter().collect::<BTreeSet<_>>(), ["a", "b", "m"].map(Text::from).into());
    }
}

/// The agent relays query responses between HashiCorp agents if the query has a relay factor.
#[test]
fn rust_agent_relays_responses() {
    if !here("rust_agent_relays_responses") {
        return;
    }
    let (theirs, ours) = pair();
    let other = Theirs::start("b", &[]);
    other.run("join", &[&ours.addr.to_string()]);
    theirs.sees("b", "alive");
    eventually("a response is relayed", || {
        let said = theirs.run("query", &["-timeout=1s", "-relay-factor=2", "load", "x"]);
        assert!(said.contains("Total Acks: 3"), "{said}");
        let counters = ours.run(ours.agent.counters()).expect("the node should be running");
        if counters.relayed > 0 { Ok(()) } else { Err(counters.relayed) }
    });
}
