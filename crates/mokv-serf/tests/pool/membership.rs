//! Tests for how joins, leaves and failures propagate through a cluster.

use std::time::Duration;

use mokv_serf::serf::{Event, SendError, Status, TAGS_BYTES_MAX};
use mokv_serf::wire::memberlist::{PushPull, StreamMessage};
use mokv_serf::wire::serf::{self as wire, LeaveIntent, Message, Tags};
use rand::RngExt;

use crate::pool::harness::{Pool, codecs, secs, seeds};

/// The cluster converges when each node joins a random peer, even with packet loss.
#[test]
fn nodes_join_in_any_order() {
    for seed in seeds(20) {
        let mut pool = Pool::new(seed);
        let codecs = codecs();
        pool.codec = codecs[seed as usize % codecs.len()].1.clone();
        let size = pool.rng.random_range(2..=30);
        pool.loss = pool.rng.random_range(0.0..0.1);
        for i in 0..size {
            pool.start(i);
        }
        for i in 0..size {
            // Node 0 joins a peer that has not joined the cluster yet. Every other node joins an earlier one, so all
            // nodes end up connected.
            let other = if i == 0 { size - 1 } else { pool.rng.random_range(0..i) };
            pool.join(i, other);
            let pause = Duration::from_millis(pool.rng.random_range(0..2000));
            pool.run(pause);
        }
        let names = pool.names();
        pool.wait("the cluster to converge", |pool| pool.agrees(Status::Alive, &names));
        for node in pool.nodes() {
            assert!(node.said.joins.iter().all(Result::is_ok));
            for name in &names {
                assert!(node.heard(Event::Joined, name) >= 1);
                assert!(node.member(name).expect("known").tags.contains_key(&"rpc_addr".into()));
            }
        }
    }
}

#[test]
fn graceful_leave_is_never_reported_as_failure() {
    for seed in seeds(20) {
        for size in [2, 3, 12] {
            let mut pool = Pool::formed(seed, size);
            pool.loss = if seed % 2 == 0 { 0.0 } else { 0.05 };
            pool.act(1, |serf, now| serf.leave(now));
            pool.wait_for(secs(12), "the leave to complete", |pool| pool.node(1).said.left);
            let gone = pool.kill(1);
            assert_eq!(gone.heard(Event::Left, "n1"), 1, "the node should report its own leave once");
            pool.wait("peers to see the leave", |pool| pool.others_have(1, Some(Status::Left)));
            pool.run(secs(60));
            for node in pool.nodes() {
                // A node may skip the `Leaving` event, because the final leave message can overtake the leave intent.
                assert!(node.heard(Event::Leaving, "n1") <= 1);
                assert_eq!(node.heard(Event::Left, "n1"), 1);
                assert_eq!(node.heard(Event::Failed, "n1"), 0);
            }
        }
    }
}

#[test]
fn leave_intent_precedes_final_leave_message() {
    let mut pool = Pool::formed(0, 3);
    let began = pool.now;
    pool.act(1, |serf, now| serf.leave(now));
    pool.wait("peers to see the leave intent", |pool| pool.others_have(1, Some(Status::Leaving)));
    assert_eq!(pool.node(1).status("n1"), Some(Status::Leaving));
    pool.wait("the leave to complete", |pool| pool.node(1).said.left);
    assert!(pool.now - began >= secs(1), "the node should wait for its leave to propagate");
    assert!(pool.now - began < secs(4));
}

#[test]
fn leave_completes_when_alone_or_partitioned() {
    let mut pool = Pool::formed(0, 1);
    pool.act(0, |serf, now| serf.leave(now));
    pool.wait_for(secs(1), "the only node to leave", |pool| pool.node(0).said.left);

    let mut pool = Pool::formed(0, 3);
    pool.cut(&[0], &[1, 2]);
    pool.act(0, |serf, now| serf.leave(now));
    pool.wait_for(secs(12), "the partitioned node to leave", |pool| pool.node(0).said.left);
}

#[test]
fn crashed_node_is_failed_then_alive_after_restart() {
    for seed in seeds(10) {
        let mut pool = Pool::formed(seed, 5);
        pool.kill(2);
        pool.wait("the crash to be seen", |pool| pool.others_have(2, Some(Status::Failed)));
        pool.forget();
        pool.start(2);
        pool.join(2, 4);
        let names = pool.names();
        pool.wait("the node to rejoin", |pool| pool.agrees(Status::Alive, &names));
        pool.run(secs(60));
        assert!(pool.agrees(Status::Alive, &names), "all nodes should stay alive");
        for node in pool.nodes().filter(|node| node.serf.members().len() == 5) {
            assert_eq!(node.heard(Event::Failed, "n2"), 0);
        }
    }
}

/// A restarted node's Lamport clock is behind the leave intent from its previous run, so the node must refute that
/// intent.
#[test]
fn rejoining_node_refutes_its_old_leave_intent() {
    for seed in seeds(10) {
        let mut pool = Pool::formed(seed, 4);
        pool.act(3, |serf, now| serf.leave(now));
        pool.wait("the leave to complete", |pool| pool.node(3).said.left);
        pool.kill(3);
        pool.wait("peers to see the leave", |pool| pool.others_have(3, Some(Status::Left)));
        pool.run(secs(5));
        pool.start(3);
        pool.join(3, 0);
        let names = pool.names();
        pool.wait("the node to rejoin", |pool| pool.agrees(Status::Alive, &names));
        assert!(pool.node(3).serf.counters().intents_refuted >= 1);
        pool.run(secs(90));
        assert!(pool.agrees(Status::Alive, &names), "all nodes should stay alive");
        let time = |i: usize| pool.node(i).member("n3").expect("known").time;
        assert_eq!([time(0), time(1), time(2)], [time(3); 3], "all nodes should have n3's latest intent");

        // A second leave by the restarted node must also be accepted.
        pool.act(3, |serf, now| serf.leave(now));
        pool.wait("the second leave", |pool| pool.others_have(3, Some(Status::Left)));
    }
}

#[test]
fn force_leave_marks_failed_member_as_left() {
    let mut pool = Pool::formed(0, 4);
    pool.kill(3);
    pool.wait("the crash to be seen", |pool| pool.others_have(3, Some(Status::Failed)));
    pool.act(0, |serf, now| serf.force_leave(now, &"n3".into(), false));
    pool.wait_for(secs(5), "all nodes to mark n3 as left", |pool| pool.others_have(3, Some(Status::Left)));
    for node in pool.nodes() {
        assert_eq!(node.heard(Event::Left, "n3"), 1);
    }

    // A node that was forced to leave can rejoin like any other node.
    pool.start(3);
    pool.join(3, 1);
    let names = pool.names();
    pool.wait("the node to rejoin", |pool| pool.agrees(Status::Alive, &names));
}

#[test]
fn pruned_member_is_removed() {
    let mut pool = Pool::formed(0, 5);
    pool.kill(3);
    pool.act(4, |serf, now| serf.leave(now));
    pool.wait("the leave to complete", |pool| pool.node(4).said.left);
    pool.kill(4);
    pool.wait("both to be seen", |pool| {
        pool.others_have(3, Some(Status::Failed)) && pool.others_have(4, Some(Status::Left))
    });
    for name in ["n3", "n4"] {
        pool.act(0, |serf, now| serf.force_leave(now, &name.into(), true));
    }
    pool.wait_for(secs(5), "both members to be removed", |pool| pool.others_have(3, None) && pool.others_have(4, None));
    pool.run(secs(90));
    assert!(pool.others_have(3, None) && pool.others_have(4, None), "pruned members should not reappear");
    for node in pool.nodes() {
        assert_eq!([node.heard(Event::Reaped, "n3"), node.heard(Event::Reaped, "n4")], [1, 1]);
    }
}

/// Peers cannot force a live member to leave, because the member refutes the leave intent.
#[test]
fn live_member_refutes_force_leave() {
    for seed in seeds(10) {
        for prune in [false, true] {
            let mut pool = Pool::formed(seed, 4);
            pool.act(0, |serf, now| serf.force_leave(now, &"n2".into(), prune));
            assert_eq!(pool.node(0).status("n2"), Some(Status::Leaving));
            let names = pool.names();
            pool.wait("the node to refute the leave", |pool| pool.agrees(Status::Alive, &names));
            pool.run(secs(60));
            assert!(pool.agrees(Status::Alive, &names), "all nodes should stay alive");
            for node in pool.nodes() {
                assert_eq!(node.heard(Event::Left, "n2") + node.heard(Event::Reaped, "n2"), 0);
            }
        }
    }
}

/// A member must refute a leave intent with the same timestamp as its own join intent. On a tie, peers keep whichever
/// intent they received first.
#[test]
fn member_refutes_leave_intent_with_equal_time() {
    let mut pool = Pool::formed(0, 2);
    let time = pool.node(1).member("n1").expect("itself").time;
    for (leave, refuted) in [(time - 1, 0), (time, 1), (time, 1)] {
        pool.forge(1, &Message::Leave(LeaveIntent { time: leave, node: "n1".into(), prune: false }));
        pool.run(secs(1));
        assert_eq!(pool.node(1).serf.counters().intents_refuted, refuted);
    }
    assert!(pool.node(1).member("n1").expect("itself").time > time);
}

/// A member that missed a leave intent about itself still refutes the intent after a state sync reveals the newer
/// timestamp.
#[test]
fn member_refutes_intent_discovered_by_state_sync() {
    for seed in seeds(10) {
        let mut pool = Pool::formed(seed, 3);
        pool.cuts.extend([(Pool::addr(0), Pool::addr(1)), (Pool::addr(2), Pool::addr(1))]);
        pool.act(0, |serf, now| serf.force_leave(now, &"n1".into(), false));
        pool.wait_for(secs(2), "peers to see the leave intent", |pool| pool.others_have(1, Some(Status::Leaving)));
        pool.run(secs(1));
        pool.cuts.clear();
        let names = pool.names();
        pool.wait("the node to refute the leave", |pool| pool.agrees(Status::Alive, &names));
    }
}

/// A state sync changes a member from failed to left even if both nodes have the same timestamp for it. This case
/// arises when the peer received the final leave message but not the leave intent.
#[test]
fn state_sync_changes_failed_member_to_left() {
    let mut pool = Pool::formed(0, 3);
    pool.kill(2);
    pool.wait("the crash to be seen", |pool| pool.others_have(2, Some(Status::Failed)));
    let time = pool.node(0).member("n2").expect("known").time;
    let theirs = wire::PushPull {
        status_times: [("n2".into(), time)].into(),
        left_members: vec!["n2".into()],
        ..wire::PushPull::default()
    };
    let user_state = Message::PushPull(theirs).encode();
    let state = PushPull { join: false, nodes: Vec::new(), user_state };
    let answer = pool.act(0, |serf, now| serf.answer(now, StreamMessage::PushPull(state)));
    assert!(answer.is_some());
    assert_eq!(pool.node(0).status("n2"), Some(Status::Left));
}

/// Pruning a member that is still leaving is delayed, so that the leave has time to complete.
#[test]
fn pruning_of_leaving_member_is_delayed() {
    let mut pool = Pool::formed(0, 3);
    pool.cut(&[2], &[0, 1]);
    let began = pool.now;
    pool.act(0, |serf, now| serf.force_leave(now, &"n2".into(), true));
    pool.wait("peers to see the leave", |pool| pool.node(1).status("n2") == Some(Status::Leaving));
    pool.wait("the member to be removed", |pool| pool.node(0).status("n2").is_none());
    assert!(pool.now - began >= secs(6));
    assert_eq!(pool.node(0).heard(Event::Failed, "n2"), 0);
}

#[test]
fn tags_reach_all() {
    let mut pool = Pool::formed(0, 6);
    let tags = Tags::from([("role".into(), "web".into())]);
    pool.act(2, |serf, now| serf.set_tags(now, tags.clone())).expect("within size limit");
    assert_eq!(pool.node(2).heard(Event::Updated, "n2"), 1);
    pool.wait_for(secs(5), "the tags", |pool| {
        pool.nodes().all(|node| node.member("n2").is_some_and(|member| member.tags == tags))
    });
    for node in pool.nodes() {
        assert_eq!(node.heard(Event::Updated, "n2"), 1);
    }

    let large = Tags::from([("role".into(), "x".repeat(TAGS_BYTES_MAX).into())]);
    let refused = pool.act(2, |serf, now| serf.set_tags(now, large));
    assert!(matches!(refused, Err(SendError::TooLarge { max: TAGS_BYTES_MAX, .. })));
    assert_eq!(pool.node(2).member("n2").expect("itself").tags, tags);
}

#[test]
fn failed_and_left_members_are_reaped() {
    let mut pool = Pool::new(0);
    pool.adjust = |config| {
        config.reconnect_timeout = secs(100);
        config.tombstone_timeout = secs(300);
    };
    pool.form(4);
    pool.act(3, |serf, now| serf.leave(now));
    pool.kill(2);
    pool.wait("the leave to complete", |pool| pool.node(3).said.left);
    pool.kill(3);
    pool.wait("the crash to be seen", |pool| pool.others_have(2, Some(Status::Failed)));
    pool.run(secs(80));
    assert!(pool.others_have(2, Some(Status::Failed)) && pool.others_have(3, Some(Status::Left)));
    pool.wait_for(secs(40), "the failed member to be reaped", |pool| pool.others_have(2, None));
    pool.run(secs(100));
    assert!(pool.others_have(3, Some(Status::Left)));
    pool.wait_for(secs(160), "the departed member to be reaped", |pool| pool.others_have(3, None));
    for node in pool.nodes() {
        assert_eq!([node.heard(Event::Reaped, "n2"), node.heard(Event::Reaped, "n3")], [1, 1]);
    }
}

/// A cluster recovers from a long partition, because Serf keeps reconnecting to failed members after the gossip layer
/// has removed them.
#[test]
fn cluster_recovers_from_long_partition() {
    for seed in seeds(5) {
        let mut pool = Pool::formed(seed, 6);
        pool.cut(&[0, 1, 2], &[3, 4, 5]);
        pool.wait("the halves to lose each other", |pool| {
            [0, 1, 2].iter().all(|i| pool.node(*i).with(Status::Failed).len() == 3)
                && [3, 4, 5].iter().all(|i| pool.node(*i).with(Status::Failed).len() == 3)
        });
        pool.run(secs(300));
        pool.cuts.clear();
        let names = pool.names();
        pool.wait("the halves to find each other", |pool| pool.agrees(Status::Alive, &names));
        let reconnects: u64 = pool.nodes().map(|node| node.serf.counters().reconnects).sum();
        assert!(reconnects > 0);
        assert!(pool.nodes().all(|node| node.said.joins.is_empty()), "reconnects should not be reported as joins");
    }
}

/// A leave intent that arrives before its node is known is buffered until the intent expires.
#[test]
fn early_intent_is_buffered_until_it_expires() {
    for (wait, expected) in [(secs(60), Status::Leaving), (secs(400), Status::Alive)] {
        let mut pool = Pool::formed(0, 2);
        // Start the node without joining, so that it does not receive and refute the forged intent.
        pool.start(2);
        let intent = LeaveIntent { time: 100, node: "n2".into(), prune: false };
        pool.forge(0, &Message::Leave(intent));
        pool.run(wait);
        assert_eq!(pool.node(0).status("n2"), None);
        pool.join(2, 0);
        pool.wait("the newcomer", |pool| pool.node(0).status("n2").is_some());
        assert_eq!(pool.node(0).status("n2"), Some(expected));
        let names = pool.names();
        pool.wait("the new node to be alive", |pool| pool.agrees(Status::Alive, &names));
    }
}
