//! Counts the round trips and the waits that reads, writes and their events take.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use mokv_node::Freshness;
use mokv_sim::net::Weather;
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use mokv_store::access::Principal;
use mokv_store::{KeyRange, command};
use tokio::time::{Instant, sleep, timeout};

use crate::scenario::{Expected, PATIENCE, SEEDS, all_ready, client_at, each_seed, ensure, leader, planted, set};

const TRIP: Duration = Duration::from_millis(40);

/// More than one round trip with its timers and syncs takes, and less than two.
const ONE_TRIP: Duration = Duration::from_millis(55);

fn distant(seed: u64, nodes: usize) -> Plan {
    let weather = Weather { latency_min: TRIP / 2, latency_max: TRIP / 2, ..Weather::default() };
    Plan { weather, ..Plan::quiet(seed, nodes) }
}

/// Waits until the cluster has its feature level, and the nodes have opened their streams and measured the distance.
async fn warm_up(world: &World) -> Expected {
    all_ready(world).await?;
    for host in 0..world.cluster.len() {
        set(&mut client_at(world, host, 800 + host as u64), "key").await?;
    }
    sleep(Duration::from_secs(6)).await;
    Ok(())
}

#[test]
fn a_read_takes_one_round_trip_on_every_node_however_many_overlap() {
    let plan = |seed| distant(seed, if seed % 2 == 0 { 3 } else { 5 });
    each_seed(SEEDS, plan, |world| async move {
        warm_up(&world).await?;
        for (host, running) in world.cluster.all_running() {
            let read = async |number: u32| {
                sleep(TRIP / 20 * number).await;
                let began = Instant::now();
                running.node.read_barrier(Freshness::LINEARIZABLE, began + PATIENCE).await.map(|_| began.elapsed())
            };
            for took in join_all((0..60).map(read)).await {
                ensure(took.as_ref().is_ok_and(|took| *took < ONE_TRIP), format_args!("host {host}: {took:?}"))?;
            }
        }
        Ok(())
    });
}

/// The follower acknowledges the write before the leader knows that it is committed. Every way to a read index must
/// cover it nevertheless.
#[test]
fn a_forwarded_write_takes_one_round_trip_and_every_read_sees_it() {
    each_seed(
        SEEDS,
        |seed| distant(seed, 3),
        |world| async move {
            warm_up(&world).await?;
            let first = leader(&world).await?;
            let node = |step| world.cluster.running((first + step) % 3).map(|running| running.node).ok_or("it is down");
            let (leading, follower) = (node(0)?, node(1)?);
            // Deleting a missing key changes nothing, so the history need not know of this write.
            let began = Instant::now();
            let written = follower.write(&Principal::Plain, command::delete("missing"), began + PATIENCE).await;
            ensure(written.is_ok() && began.elapsed() < ONE_TRIP, format_args!("{written:?} {:?}", began.elapsed()))?;

            let applied = |node: &mokv_node::Node| node.store().stats().applied.map(|at| at.index);
            let acknowledged = applied(&follower);
            ensure(applied(&leading) < acknowledged, "the follower was not ahead of the leader")?;
            let (raft, other) = (leading.raft(), node(2)?);
            let (fallback, own, others) =
                tokio::join!(raft.read_index(), raft.confirmed_mark(), other.raft().confirmed_mark());
            for (way, index) in [("fallback", fallback.ok()), ("leader's round", own), ("follower's round", others)] {
                let covers = index.map(|at| at.index) >= acknowledged;
                ensure(covers, format_args!("the {way} misses the acknowledged entry {acknowledged:?}: {index:?}"))?;
            }
            Ok(())
        },
    );
}

#[test]
fn on_a_fast_network_the_second_write_is_proposed_at_once_and_later_ones_wait() {
    let weather = Weather { latency_min: Duration::ZERO, latency_max: Duration::ZERO, ..Weather::default() };
    let plan = |seed| Plan { weather: weather.clone(), ..Plan::quiet(seed, 3) };
    each_seed(SEEDS, plan, |world| async move {
        warm_up(&world).await?;
        let node = world.cluster.running(leader(&world).await?).ok_or("it is down")?.node;
        for host in 0..3 {
            world.cluster.disk_control(host).set(|disk| (disk.sync_min, disk.sync_max) = (TRIP, TRIP));
        }
        let mut in_flight = Vec::new();
        for _ in 0..3 {
            let (writer, deadline) = (node.clone(), Instant::now() + PATIENCE);
            node.tasks()
                .spawn(async move { writer.write(&Principal::Plain, command::delete("missing"), deadline).await });
            sleep(Duration::from_millis(1)).await;
            in_flight.push(node.raft().counters().pending());
        }
        ensure(in_flight == [1, 2, 2], format_args!("writes in flight: {in_flight:?}"))
    });
}

#[test]
fn a_follower_with_watchers_learns_of_a_commit_first() {
    let plan = |seed| distant(seed, 3);
    each_seed(SEEDS, plan, |world| async move {
        warm_up(&world).await?;
        let first = leader(&world).await?;
        let node = |step| world.cluster.running((first + step) % 3).map(|running| running.node).ok_or("it is down");
        let (watched, other, mut client) = (node(1)?, node(2)?, client_at(&world, first, 900));
        let _watcher = watched.watches().watch(KeyRange::all(), watched.store().revision());
        let revision = watched.store().revision() + 1;
        let applied = async |node: &mokv_node::Node| {
            node.store().progress().wait_for(|now| now.revision >= revision).await.ok().map(|_| Instant::now())
        };
        let (written, watched, other) = tokio::join!(set(&mut client, "key"), applied(&watched), applied(&other));
        written.and(ensure(watched < other, format_args!("with watchers at {watched:?}, without at {other:?}")))
    });
}

#[test]
fn writes_wake_no_task_that_follows_the_membership() {
    let plan = |seed| distant(seed, 3);
    each_seed(SEEDS, plan, |world| async move {
        warm_up(&world).await?;
        for (host, running) in world.cluster.all_running() {
            let mut changes = running.node.raft().membership_changes();
            // A new stream may report an earlier change.
            changes.next().now_or_never();
            set(&mut client_at(&world, host, 900 + host as u64), "key").await?;
            let woken = timeout(10 * TRIP, changes.next()).await;
            ensure(woken.is_err(), format_args!("host {host} reports a change of the membership"))?;
        }
        Ok(())
    });
}

planted! {
    planted_fallback_ignores_mark: FallbackIgnoresMark by a_forwarded_write_takes_one_round_trip_and_every_read_sees_it, "the fallback misses";
}
