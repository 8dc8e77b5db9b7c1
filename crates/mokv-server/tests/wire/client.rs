//! Tests the client's handling of node crashes, network partitions and lost responses.

use std::cell::Cell;
use std::time::Duration;

use mokv_client::{Error, WatchItem};
use tokio::time::{Instant, sleep};

use crate::harness::{CLIENTS, PATIENCE, Setup, name};

#[test]
fn client_fails_over_to_healthy_endpoints() {
    Setup::default().run(|world| async move {
        let leader = world.leader().await;
        let [first, second] = world.followers().await[..] else { panic!("two followers") };
        let client = world.client_of([first, second, leader]);
        client.set("key", "value").await.expect("set");

        // A crashed endpoint should delay a request by at most one second.
        world.crash(first).await;
        let began = Instant::now();
        client.get("key").await.expect("get").expect("the key exists");
        assert!(began.elapsed() < Duration::from_millis(1200), "{:?}", began.elapsed());

        // Make a second endpoint unresponsive, which may add one more second.
        turmoil::hold(CLIENTS, name(second));
        let began = Instant::now();
        client.get("key").await.expect("get").expect("the key exists");
        let took = began.elapsed();
        assert!(took < Duration::from_millis(2200), "{took:?}");

        // Later requests skip the failed endpoints and complete quickly.
        let began = Instant::now();
        client.set("key", "newer").await.expect("set");
        assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    });
}

#[test]
fn watches_and_writes_leave_a_frozen_node_within_two_seconds() {
    Setup::default().run(|world| async move {
        let client = world.client();
        let mut watch = client.watch("key").await.expect("watch");
        for frozen in 0..3 {
            client.set("other", "value").await.expect("set");
            turmoil::hold(CLIENTS, name(frozen));
            let began = Instant::now();
            let changed = async { while !matches!(watch.next().await.expect("an item"), WatchItem::Changes(_)) {} };
            let (written, ()) = tokio::join!(client.set("key", "value"), changed);
            written.expect("set");
            assert!(began.elapsed() < Duration::from_secs(2), "node {frozen}: {:?}", began.elapsed());
            turmoil::release(CLIENTS, name(frozen));
        }
    });
}

#[test]
fn client_with_short_timeout_fails_over() {
    Setup::default().run(|world| async move {
        let client = world.client().with_timeout(Duration::from_millis(800));
        client.set("key", "value").await.expect("set");
        turmoil::hold(CLIENTS, name(0));
        let began = Instant::now();
        // The request timeout is shorter than the connect timeout, so the client has to fail over between requests.
        while client.set("key", "newer").await.is_err() {
            assert!(began.elapsed() < Duration::from_secs(3), "every call begins with the node that vanished");
        }
    });
}

#[test]
fn session_writes_apply_once_despite_resets_and_partitions() {
    Setup::default().run(|world| async move {
        let session = world.client().with_timeout(PATIENCE).causal_session();
        let done = Cell::new(false);
        let writing = async {
            for number in 1..=60 {
                let written = session.set("counter", number.to_string()).await.expect("written in the end");
                assert_eq!(written.version, number);
                sleep(Duration::from_millis(world.random(0..200))).await;
            }
            done.set(true);
        };
        let troubling = async {
            while !done.get() {
                let index = world.random(0..3) as usize;
                let pause = Duration::from_millis(world.random(200..3000));
                match world.random(0..3) {
                    0 => {
                        world.crash(index).await;
                        sleep(pause).await;
                        world.start(index).await;
                        world.until("it runs", PATIENCE, || world.running(index).is_some()).await;
                    }
                    1 => {
                        turmoil::partition(CLIENTS, name(index));
                        sleep(pause).await;
                        turmoil::repair(CLIENTS, name(index));
                    }
                    _ => {
                        // Deliver requests but drop all responses.
                        (0..3).for_each(|index| turmoil::partition_oneway(name(index), CLIENTS));
                        sleep(pause).await;
                        (0..3).for_each(|index| turmoil::repair_oneway(name(index), CLIENTS));
                    }
                }
                sleep(Duration::from_millis(world.random(0..2000))).await;
            }
        };
        tokio::join!(writing, troubling);
        world.settle(PATIENCE).await;
        let counter = world.client().get("counter").await.expect("get").expect("the key exists");
        assert_eq!((counter.version, &counter.value[..]), (60, &b"60"[..]));
    });
}

/// A server closes a stream that carries an oversized message. This must not affect the client's other requests.
#[test]
fn oversized_request_does_not_affect_other_requests() {
    Setup::default().run(|world| async move {
        let client = world.client().at_most_once();
        let refused = async { client.set("large", vec![0; 5 << 20]).await.expect_err("larger than a request may be") };
        let others = async {
            for number in 0..100 {
                client.set("key", number.to_string()).await.expect("set");
            }
        };
        let (refused, ()) = tokio::join!(refused, others);
        assert!(matches!(refused, Error::Invalid(_)), "{refused:?}");
    });
}

#[test]
fn unsent_write_fails_and_unacknowledged_write_is_unknown() {
    Setup::default().run(|world| async move {
        let leader = world.leader().await;
        let client = world.client_of([leader]).at_most_once().with_timeout(Duration::from_secs(3));

        turmoil::partition(CLIENTS, name(leader));
        let refused = client.set("not-sent", "value").await.expect_err("no connection");
        assert!(matches!(refused, Error::Unavailable(_)), "{refused:?}");
        turmoil::repair(CLIENTS, name(leader));
        assert_eq!(client.get("not-sent").await.expect("get"), None);

        turmoil::partition_oneway(name(leader), CLIENTS);
        let lost = client.set("sent", "value").await.expect_err("no answer");
        assert!(matches!(lost, Error::OutcomeUnknown(_)), "{lost:?}");
        let lost = client.get("sent").await.expect_err("no answer");
        assert!(matches!(lost, Error::Unavailable(_)), "{lost:?}");
        turmoil::repair_oneway(name(leader), CLIENTS);
        let written = world.client().get("sent").await.expect("get").expect("it took effect");
        assert_eq!(written.version, 1);
    });
}

/// Runs reads, writes and a watch during crashes and partitions. The client must hide every fault from its callers.
#[test]
fn a_minute_of_faults_is_hidden_from_callers() {
    Setup::default().run(|world| async move {
        let client = world.client().with_timeout(Duration::from_secs(10));
        let done = Cell::new(false);
        let calls = Cell::new(0);
        let counting = async || {
            let session = client.causal_session();
            while !done.get() {
                let sum = session.increment("sum", 1).await.expect("counted within its time").value;
                calls.set(calls.get() + 1);
                let read = session.get("sum").local().await.expect("read within its time").expect("the key exists");
                let read: i64 = std::str::from_utf8(&read.value).expect("text").parse().expect("a number");
                assert!(read >= sum, "{read} was read after {sum} was written");
                sleep(Duration::from_millis(world.random(0..100))).await;
            }
        };
        let mut watch = client.watch("sum").from_revision(1).await.expect("watch");
        let watching = async {
            for seen in 1.. {
                let WatchItem::Changes(changes) = watch.next().await.expect("goes on") else { panic!("a list") };
                let [event] = &changes.events[..] else { panic!("one key changes: {changes:?}") };
                let Some(pair) = &event.pair else { return seen - 1 };
                assert_eq!((&pair.value[..], pair.version), (seen.to_string().as_bytes(), seen));
            }
            unreachable!("there are not so many")
        };
        let troubling = async {
            for round in 0..12 {
                sleep(Duration::from_secs(3)).await;
                let leader = world.leader().await;
                match round % 3 {
                    0 => world.crash(leader).await,
                    1 => turmoil::partition(CLIENTS, name(leader)),
                    // Deliver requests to the leader but drop its responses.
                    _ => turmoil::partition_oneway(name(leader), CLIENTS),
                }
                sleep(Duration::from_millis(world.random(500..3000))).await;
                match round % 3 {
                    0 => world.start(leader).await,
                    1 => turmoil::repair(CLIENTS, name(leader)),
                    _ => turmoil::repair_oneway(name(leader), CLIENTS),
                }
            }
            // Restart the nodes one at a time, as in a rolling upgrade.
            for index in 0..3 {
                world.crash(index).await;
                world.start(index).await;
                world.until("it runs", PATIENCE, || world.running(index).is_some()).await;
                world.leader().await;
            }
            done.set(true);
        };
        let acting = async {
            tokio::join!(counting(), counting(), counting(), troubling);
            world.settle(PATIENCE).await;
            let counter = client.get("sum").await.expect("get").expect("the key exists");
            assert_eq!(counter.version, calls.get(), "each was counted once");
            client.delete("sum").await.expect("deleted");
        };
        let (seen, ()) = tokio::join!(watching, acting);
        assert_eq!(seen, calls.get());
    });
}
