//! Tests that each user event is delivered exactly once on every node.

use bytes::Bytes;
use mokv_serf::serf::{EVENT_BYTES_MAX, Event, SendError};
use mokv_serf::wire::serf::UserEvent;
use rand::RngExt;

use crate::pool::harness::{Node, Pool, codecs, secs, seeds};

fn told(node: &Node) -> Vec<(String, Bytes)> {
    let mut told: Vec<_> = node
        .said
        .events
        .iter()
        .filter_map(|event| match event {
            Event::User(UserEvent { name, payload, .. }) => Some((name.to_string(), payload.clone())),
            _ => None,
        })
        .collect();
    told.sort();
    told
}

#[test]
fn each_node_delivers_each_event_once() {
    for seed in seeds(15) {
        let codecs = codecs();
        let mut pool = Pool::formed_with(seed, 8, codecs[seed as usize % codecs.len()].1.clone());
        pool.loss = [0.0, 0.1, 0.25][seed as usize % 3];
        let mut expected = Vec::new();
        for i in 0..40 {
            let from = pool.rng.random_range(0..8);
            let payload = Bytes::from(format!("v{i}"));
            pool.act(from, |serf, now| serf.user_event(now, "deploy".into(), payload.clone(), i % 2 == 0))
                .expect("within size limit");
            expected.push(("deploy".to_owned(), payload));
            let pause = pool.rng.random_range(0..200);
            pool.run(std::time::Duration::from_millis(pause));
        }
        expected.sort();
        // Events that are lost in gossip eventually arrive through a full state sync.
        pool.wait("all events to be delivered", |pool| pool.nodes().all(|node| told(node).len() >= 40));
        pool.run(secs(60));
        for node in pool.nodes() {
            assert_eq!(told(node), expected);
        }
    }
}

#[test]
fn oversized_event_is_rejected() {
    let mut pool = Pool::formed(0, 2);
    let payload = Bytes::from(vec![0; EVENT_BYTES_MAX]);
    let refused = pool.act(0, |serf, now| serf.user_event(now, "e".into(), payload, false));
    assert!(matches!(refused, Err(SendError::TooLarge { size, max: EVENT_BYTES_MAX }) if size > EVENT_BYTES_MAX));
    let payload = Bytes::from(vec![0; EVENT_BYTES_MAX - 50]);
    pool.act(0, |serf, now| serf.user_event(now, "e".into(), payload, false)).expect("it fits");
    pool.wait("the event to be delivered", |pool| told(pool.node(1)).len() == 1);
}

#[test]
fn new_node_receives_old_events_only_if_configured() {
    for wants in [false, true] {
        let mut pool = Pool::formed(0, 3);
        for i in 0..5 {
            let payload = format!("{i}").into();
            pool.act(0, |serf, now| serf.user_event(now, "old".into(), payload, false)).expect("within size limit");
        }
        // Wait until the events are no longer being retransmitted.
        pool.run(secs(60));
        if wants {
            pool.adjust = |config| config.ignore_old_events = false;
        }
        pool.start(3);
        pool.join(3, 1);
        pool.run(secs(60));
        assert_eq!(told(pool.node(3)).len(), if wants { 5 } else { 0 });
        pool.act(2, |serf, now| serf.user_event(now, "new".into(), Bytes::new(), false)).expect("within size limit");
        pool.wait("the new one", |pool| told(pool.node(3)).iter().any(|(name, _)| name == "new"));
        assert_eq!(told(pool.node(0)).len(), 6);
    }
}
