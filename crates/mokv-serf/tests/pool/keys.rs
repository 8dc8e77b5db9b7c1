//! Tests for changing the encryption keys of a running cluster.

use bytes::Bytes;
use mokv_serf::serf::{Event, HAS_KEYS, KeyCommand, KeyReport, Status};
use mokv_serf::wire::Codec;
use mokv_serf::wire::keyring::Keyring;
use mokv_serf::wire::serf::{Message, Query, Relay};

use crate::pool::harness::{Pool, secs, seeds};

const OLD: [u8; 32] = [1; 32];
const NEW: [u8; 16] = [2; 16];

fn encrypted() -> Codec {
    Codec { keyring: Some(Keyring::new([OLD]).expect("a key")), ..Codec::default() }
}

fn key(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(key)
}

/// Runs a cluster-wide keyring command from node `from` and waits for the report.
fn command(pool: &mut Pool, from: usize, command: KeyCommand) -> KeyReport {
    pool.forget();
    pool.act(from, |serf, now| serf.key_command(now, command)).expect("sent");
    pool.wait("the report", |pool| !pool.node(from).said.key_reports.is_empty());
    pool.node(from).said.key_reports[0].clone()
}

/// Runs a keyring command and retries it up to three times until all nodes respond, because gossip occasionally misses
/// a node.
fn command_all(pool: &mut Pool, from: usize, step: &KeyCommand) -> KeyReport {
    let mut report = command(pool, from, step.clone());
    for _ in 0..3 {
        if report.is_complete() {
            break;
        }
        report = command(pool, from, step.clone());
    }
    report
}

#[test]
fn rolling_restart_enables_encryption() {
    for seed in seeds(10) {
        let mut pool = Pool::formed(seed, 5);
        pool.adjust = |config| drop(config.tags.insert(HAS_KEYS.into(), "yes".into()));
        for codec in [Codec { takes_plain: true, ..encrypted() }, encrypted()] {
            pool.codec = codec;
            for i in 0..5 {
                pool.kill(i);
                pool.start(i);
                pool.join(i, (i + 1) % 5);
                pool.wait("all nodes to see the restarted node", |pool| pool.agrees(Status::Alive, &pool.names()));
                pool.forget();
                pool.run(secs(20));
                let failed = |event: &Event| matches!(event, Event::Failed(_));
                assert!(!pool.nodes().any(|node| node.said.events.iter().any(failed)), "seed {seed}, {i}");
            }
        }
        // After the migration, a node without the key can no longer join.
        pool.codec = Codec::default();
        pool.start(5);
        pool.join(5, 0);
        pool.run(secs(20));
        assert!(pool.node(5).said.joins[0].is_err() && pool.others_have(5, None));
    }
}

#[test]
fn key_rotates_without_downtime() {
    for seed in seeds(10) {
        let mut pool = Pool::formed_with(seed, 10, encrypted());
        let began = pool.now;
        for step in [KeyCommand::Install(key(&NEW)), KeyCommand::Use(key(&NEW)), KeyCommand::Remove(key(&OLD))] {
            let report = command_all(&mut pool, 3, &step);
            assert!(report.is_done(), "{step:?}: {report:?}");
            assert_eq!((report.nodes, report.answered), (10, 10));
            for node in pool.nodes() {
                assert!(!node.said.keyrings.is_empty(), "each node should report its changed keyring");
                assert_eq!(node.said.keyrings.last(), node.serf.codec().keyring.as_ref());
            }
            pool.run(secs(5));
        }
        assert!(pool.now - began < secs(60), "key commands should finish before their timeout");

        let report = command_all(&mut pool, 7, &KeyCommand::List);
        let text = "AgICAgICAgICAgICAgICAg==";
        assert_eq!(report.keys, [(text.into(), 10)].into());
        assert_eq!(report.primary_keys, [(text.into(), 10)].into());

        for node in pool.nodes() {
            let counters = node.serf.counters();
            assert_eq!(counters.gossip.suspicions, 0, "no false suspicion");
            assert_eq!(counters.datagrams_refused, 0);
        }

        // A node with only the old key cannot join, but a node with the new key can.
        pool.start(10);
        pool.join(10, 0);
        pool.run(secs(20));
        assert!(pool.node(10).said.joins[0].is_err());
        assert!(pool.others_have(10, None));
        pool.codec.keyring = Some(Keyring::new([NEW]).expect("a key"));
        pool.start(11);
        pool.join(11, 0);
        pool.wait("the node with the new key to join", |pool| pool.node(0).status("n11") == Some(Status::Alive));
    }
}

#[test]
fn each_node_reports_failed_key_command() {
    let mut pool = Pool::formed_with(0, 3, encrypted());
    for (step, why) in [
        (KeyCommand::Remove(key(&OLD)), "primary"),
        (KeyCommand::Use(key(&NEW)), "not in the keyring"),
        (KeyCommand::Install(key(b"short")), "bytes"),
    ] {
        let report = command(&mut pool, 0, step);
        assert!(report.is_complete() && !report.is_done());
        assert_eq!(report.errors.len(), 3);
        assert!(report.errors.values().all(|error| error.contains(why)), "{report:?}");
        assert!(pool.nodes().all(|node| node.said.keyrings.is_empty()));
    }

    let mut pool = Pool::formed(0, 3);
    for step in [KeyCommand::Install(key(&NEW)), KeyCommand::List] {
        let report = command(&mut pool, 0, step);
        assert!(report.errors.len() == 3 && report.errors.values().all(|error| error.contains("not enabled")));
    }
}

#[test]
fn report_is_incomplete_if_node_does_not_respond() {
    let mut pool = Pool::formed_with(0, 4, encrypted());
    pool.kill(2);
    let report = command(&mut pool, 0, KeyCommand::List);
    assert_eq!((report.nodes, report.answered, report.is_complete()), (4, 3, false));
}

/// A keyring holds at most 64 keys, and the response that lists them is truncated to fit in one packet.
#[test]
fn keys_are_bounded() {
    let mut pool = Pool::formed_with(0, 2, encrypted());
    for i in 1..=63_u8 {
        let mut new = OLD;
        new[0] = 100 + i;
        assert!(command(&mut pool, 0, KeyCommand::Install(key(&new))).is_done(), "{i}");
    }
    let report = command(&mut pool, 0, KeyCommand::Install(key(&NEW)));
    assert!(report.errors.values().all(|error| error.contains("64 keys")));
    assert_eq!(report.errors.len(), 2);
    let report = command(&mut pool, 0, KeyCommand::List);
    assert!(report.is_done() && report.keys.len() > 10);
    assert_eq!(report.primary_keys.values().sum::<usize>(), 2);
}

/// During a migration to encryption, node 0 still accepts plaintext and node 1 no longer does. Node 2 has no key.
#[test]
fn node_without_the_key_cannot_list_or_change_keys() {
    for seed in seeds(10) {
        let mut pool = Pool::new(seed);
        pool.adjust = |config| {
            if config.codec.keyring.is_some() {
                config.tags.insert(HAS_KEYS.into(), "yes".into());
            }
        };
        for (i, codec) in
            [Codec { takes_plain: true, ..encrypted() }, encrypted(), Codec::default()].into_iter().enumerate()
        {
            pool.codec = codec;
            pool.start(i);
        }
        for i in [1, 2] {
            pool.join(i, 0);
            pool.wait("the node to join", |pool| pool.node(0).status(&Pool::name(i)) == Some(Status::Alive));
        }
        for step in [KeyCommand::Install(key(&NEW)), KeyCommand::Use(key(&NEW)), KeyCommand::List] {
            let report = command(&mut pool, 2, step.clone());
            pool.run(secs(5));
            assert!(report.keys.is_empty() && report.primary_keys.is_empty(), "seed {seed}: {report:?}");
            assert!(pool.nodes().all(|node| node.said.keyrings.is_empty()), "seed {seed}: {step:?} changed a keyring");
        }

        // Node 0 would encrypt a command that it relays to node 1.
        let (target, asker) = (Pool::addr(1), Pool::addr(2));
        let install = Message::Query(Query {
            time: 9,
            id: 1,
            addr: asker.ip(),
            port: asker.port(),
            source_node: "n2".into(),
            filters: Vec::new(),
            flags: 0,
            relay_factor: 0,
            timeout: 1_000_000_000,
            name: "_serf_install-key".into(),
            payload: Message::KeyRequest(key(&NEW)).encode(),
        });
        let relay = Relay { addr: target.ip(), port: target.port(), node: "n1".into(), message: install.encode() };
        pool.codec = Codec::default();
        pool.forge(0, &Message::Relay(relay));
        pool.run(secs(5));
        assert!(pool.node(1).said.keyrings.is_empty(), "seed {seed}: a relayed command changed a keyring");
    }
}

/// The query that installs a key contains that key, so it must not reach a peer that receives plaintext.
#[test]
fn node_that_accepts_plaintext_sends_no_key_command() {
    let mut pool = Pool::formed(0, 2);
    pool.codec = Codec { takes_plain: true, ..encrypted() };
    pool.start(2);
    pool.join(2, 0);
    pool.wait("the node to join", |pool| pool.agrees(Status::Alive, &pool.names()));
    let report = command(&mut pool, 2, KeyCommand::Install(key(&NEW)));
    assert_eq!(report.answered, 1, "{report:?}");
    assert!(report.errors.values().all(|error| error.contains("unencrypted")) && !report.is_done(), "{report:?}");
}
