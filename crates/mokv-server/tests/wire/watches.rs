//! Tests that watches and locks fail over when their node is partitioned from the cluster.

use std::future::IntoFuture;
use std::time::Duration;

use futures_util::future;
use mokv_client::{Client, WatchItem};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{PATIENCE, Setup, name};

/// Maximum time for a watch to fail over and deliver an event after its node is partitioned.
const MOVE_MAX: Duration = Duration::from_secs(5);

/// Number of concurrent watches, chosen so that every node serves some of them.
const WATCHES: usize = 9;

/// Partitions a node from the rest of the cluster.
fn isolate(isolated: usize) {
    (0..3).filter(|other| *other != isolated).for_each(|other| turmoil::partition(name(isolated), name(other)));
}

fn reunite(isolated: usize) {
    (0..3).filter(|other| *other != isolated).for_each(|other| turmoil::repair(name(isolated), name(other)));
}

/// Watches `key` until it has the given value.
async fn seen(client: Client, key: &str, value: &str) {
    let mut watch = client.watch(key).list_first().await.expect("watch");
    loop {
        let pairs = match watch.next().await.expect("goes on") {
            WatchItem::Listed { pairs, .. } => pairs,
            WatchItem::Changes(changes) => changes.events.into_iter().filter_map(|event| event.pair).collect(),
        };
        if pairs.iter().any(|pair| pair.value == value) {
            return;
        }
    }
}

#[test]
fn watches_leave_a_node_that_was_cut_off_from_the_others() {
    Setup::default().run(|world| async move {
        let writer = world.client().with_timeout(PATIENCE);
        for index in 0..3 {
            let (key, began) = (format!("key-{index}"), Instant::now());
            let watching = future::join_all((0..WATCHES).map(|_| seen(world.client(), &key, "new")));
            let writing = async {
                sleep(Duration::from_secs(2)).await;
                isolate(index);
                writer.set(&key, "new").await.expect("set");
            };
            let all_seen = timeout(Duration::from_secs(2) + MOVE_MAX, future::join(watching, writing)).await;
            assert!(all_seen.is_ok(), "a watch is silent {:?} after node {index} lost its cluster", began.elapsed());
            reunite(index);
            world.settle(PATIENCE).await;
        }
    });
}

/// The lock holder only uses healthy nodes, while some waiters are watching through the partitioned node.
#[test]
fn lock_waiters_fail_over_from_partitioned_node() {
    Setup::default().run(|world| async move {
        for index in 0..3 {
            let others = world.client_of((0..3).filter(|other| *other != index)).with_timeout(PATIENCE);
            let name = |lock: usize| format!("lock-{index}-{lock}");
            let held = future::join_all((0..WATCHES).map(|lock| others.lock(name(lock)).into_future())).await;
            let waiting = (0..WATCHES).map(|lock| world.client().with_timeout(PATIENCE).lock(name(lock)).into_future());
            let unlocking = async {
                sleep(Duration::from_secs(2)).await;
                isolate(index);
                let cut_off = Instant::now();
                for guard in held {
                    guard.expect("it was free").unlock().await.expect("unlocked");
                }
                cut_off
            };
            let (taken, cut_off) = future::join(future::join_all(waiting), unlocking).await;
            assert!(taken.iter().all(Result::is_ok), "{taken:?}");
            assert!(cut_off.elapsed() < MOVE_MAX, "{:?} after node {index} was cut off", cut_off.elapsed());
            reunite(index);
            world.settle(PATIENCE).await;
        }
    });
}
