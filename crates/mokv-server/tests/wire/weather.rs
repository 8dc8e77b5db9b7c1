//! Tests the cluster under load with random message loss and delays, and checks that runs are reproducible.

use std::time::Duration;

use futures_util::future;
use mokv_client::CausalSession;
use mokv_node::status::NodeStatus;
use tokio::time::{Instant, sleep};

use crate::harness::{PATIENCE, Setup, World, name};

/// Duration of the fault injection phase.
const LENGTH: Duration = Duration::from_secs(12);

/// The keys used by the workload, one per writer.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

pub(crate) fn bad() -> Setup {
    let network = |network: &mut turmoil::Builder| {
        // Each message sent on a broken link has a 20% chance of repairing it.
        network.repair_rate(0.2).max_message_latency(Duration::from_millis(40));
    };
    Setup { network, ..Setup::default() }
}

/// The write outcomes that one writer observed for its key.
#[derive(Debug, Default)]
struct Known {
    acknowledged: u64,
    last_acknowledged: u64,
    unknown: u64,
}

/// Writes increasing numbers to `key` until the deadline and records the outcomes.
async fn write(world: &World, session: &CausalSession, key: &str, until: Instant) -> Known {
    let mut known = Known::default();
    for number in 1.. {
        if Instant::now() > until {
            break;
        }
        match session.set(key, number.to_string()).await {
            Ok(written) => {
                known.acknowledged += 1;
                known.last_acknowledged = number;
                assert!(known.acknowledged <= written.version && written.version <= known.acknowledged + known.unknown);
            }
            Err(_) => known.unknown += 1,
        }
        sleep(Duration::from_millis(world.random(1..100))).await;
    }
    known
}

/// Runs one concurrent writer per key, all sharing one session.
async fn write_all(world: &World) -> Vec<Known> {
    let until = Instant::now() + LENGTH;
    let session = world.client().with_timeout(Duration::from_secs(4)).causal_session();
    future::join_all(KEYS.map(|key| write(world, &session, key, until))).await
}

/// Runs the write workload with random message loss, then heals the network and verifies the data.
async fn storm(world: World) -> (NodeStatus, Duration) {
    world.set_loss_rate(world.random(1..8) as f64 / 2000.0).await;
    let known = write_all(&world).await;
    world.set_loss_rate(0.0).await;
    world.mend();
    check(&world, known).await
}

/// Waits for the cluster to converge and checks its data against the writers' results. Returns the final status and the
/// elapsed simulated time.
async fn check(world: &World, known: Vec<Known>) -> (NodeStatus, Duration) {
    let status = world.settle(PATIENCE).await;
    let client = world.client();
    for (key, known) in KEYS.into_iter().zip(known) {
        let found = client.get(key).await.expect("get").expect("the key exists");
        let number: u64 = std::str::from_utf8(&found.value).expect("text").parse().expect("a number");
        assert!(known.acknowledged > 0, "{key} was never written");
        assert!(number >= known.last_acknowledged, "{key} is {number}: {known:?}");
        let times = known.acknowledged..=known.acknowledged + known.unknown;
        assert!(times.contains(&found.version), "{key} was written {} times: {known:?}", found.version);
    }
    (status, turmoil::sim_elapsed().expect("within the simulation"))
}

#[test]
fn acknowledged_writes_survive_loss_and_delays() {
    bad().run(|world| async move { drop(storm(world).await) });
}

/// Injects random partitions and crashes, one at a time. At most one node is down or isolated at any moment.
pub(crate) async fn trouble(world: &World) {
    let until = Instant::now() + LENGTH;
    while Instant::now() < until {
        let (one, other) = (world.random(0..3) as usize, world.random(1..3) as usize);
        let other = (one + other) % 3;
        let pause = Duration::from_millis(world.random(100..7000));
        match world.random(0..5) {
            0 => turmoil::partition(name(one), name(other)),
            1 => turmoil::partition_oneway(name(one), name(other)),
            2 => turmoil::hold(name(one), name(other)),
            3 => {
                turmoil::partition(name(one), name(other));
                turmoil::partition(name(one), name(3 - one - other));
            }
            _ => {
                world.crash(one).await;
                sleep(pause / 2).await;
                world.start(one).await;
            }
        }
        sleep(pause).await;
        world.mend();
        sleep(Duration::from_millis(world.random(0..1500))).await;
    }
}

#[test]
fn acknowledged_writes_survive_partitions_and_crashes() {
    bad().run(|world| async move {
        let (known, ()) = tokio::join!(write_all(&world), trouble(&world));
        check(&world, known).await;
    });
}

#[test]
fn a_seed_gives_the_same_run() {
    let run = |seed| {
        let (status, ended) = bad().run_seed(seed, storm);
        (status.committed_index, status.state_hash, status.term, status.cluster_id, ended)
    };
    assert_eq!(run(11), run(11));
    assert_ne!(run(11), run(12));
}
