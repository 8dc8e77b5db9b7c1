//! Tests snapshot transfers to slow nodes and during membership changes.

use std::time::Duration;

use futures_util::future::join_all;
use mokv_check::{Op, Outcome};
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use tokio::time::{Instant, sleep};

use crate::scenario::{
    Expected, PATIENCE, all_ready, client_at, each_seed, ensure, leader, node_id, progress, replace, three, until,
};

/// Number of large values to write, so that a snapshot spans several 1 MiB chunks.
const LARGE_VALUES: u64 = 36;
const LARGE_BYTES: usize = 100_000;

/// Minimum number of chunks in the test's snapshot, including the header.
const CHUNKS_MIN: u64 = 5;

/// Interval between checks that the slow follower is keeping up.
const WINDOW: Duration = Duration::from_secs(5);
const WINDOWS: u64 = 4;

/// Maximum number of snapshots that the slow follower may need. It needs one to catch up, and a few more if the log is
/// purged again in the meantime.
const SNAPSHOTS_MAX: u64 = 5;

fn count(world: &World, what: &str) -> u64 {
    world.trace.counts().get(what).copied().unwrap_or(0)
}

fn applied(world: &World, host: usize) -> u64 {
    let running = world.cluster.running(host);
    running.and_then(|running| running.node.store().stats().applied).map_or(0, |at| at.index)
}

fn purged(world: &World, host: usize) -> u64 {
    world.cluster.running(host).map_or(0, |running| running.node.raft().progress().purged)
}

/// Writes enough data for a snapshot to span several chunks.
async fn fill(world: &World) -> Expected {
    let writes = (0..LARGE_VALUES).map(|number| {
        let mut client = client_at(world, number as usize % 3, 800 + number);
        let value = format!("{}{}", client.token(), ".".repeat(LARGE_BYTES));
        async move { client.write(Op::set(format!("large-{number}"), value), true).await }
    });
    let written = join_all(writes).await.into_iter().filter(|outcome| matches!(outcome, Outcome::Ok { .. })).count();
    ensure(written as u64 > LARGE_VALUES - 3, format_args!("only {written} large values were written"))
}

#[test]
fn s11_a_snapshot_that_breaks_at_each_chunk_is_installed_in_the_end() {
    let plan = |seed| {
        let mut plan = Plan { snapshot_log_bytes: 256 << 10, segment_bytes: 1 << 20, ..three(seed) };
        plan.load.clients = 2;
        plan
    };
    each_seed(0..6, plan, |world| async move {
        fill(&world).await?;
        let load = world.load();
        until(&world, "the log does not have everything", || (0..3).all(|host| purged(&world, host) > 0)).await?;
        let leader = leader(&world).await?;
        let leaving = (leader + 1) % 3;
        let left = node_id(&world, leaving)?;
        let joining = world.cluster.add_host();
        world.cluster.net().break_snapshots();
        let deadline = Instant::now() + 2 * PATIENCE;
        let changing = async {
            until(&world, "a snapshot breaks", || count(&world, "fault.snapshot broken") > 0).await?;
            ensure(world.cluster.remove(left, deadline).await, "a member can't be removed")?;
            world.cluster.kill(leaving);
            world.cluster.replace_disk(leaving);
            Expected::Ok(())
        };
        let (joined, changed) = tokio::join!(world.cluster.join(joining, deadline), changing);
        changed?;
        ensure(joined, "the new node could not join")?;
        let broken = count(&world, "fault.snapshot broken");
        ensure(broken >= CHUNKS_MIN, format_args!("only {broken} snapshots broke"))?;
        ensure(count(&world, "net.snapshot received") > 0, "no snapshot came through")?;
        ensure(world.cluster.join(leaving, deadline).await, "the replacement could not join")?;
        let voters = world.cluster.observer().voters();
        ensure(voters.len() == 1 && voters[0].len() == 4, format_args!("voters {voters:?}"))?;
        load.stop().await;
        world.compare_states().await;
        Ok(())
    });
}

#[test]
fn s12_a_slow_follower_catches_up_while_the_log_is_short() {
    let plan = |seed| Plan { snapshot_log_bytes: 1 << 10, segment_bytes: 4 << 10, cache_bytes: 0, ..three(seed) };
    each_seed(0..8, plan, |world| async move {
        let load = world.load();
        let leader = leader(&world).await?;
        let (slow, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let before = applied(&world, slow);
        world.cluster.kill(slow);
        until(&world, "the log begins later", || {
            [leader, other].iter().all(|host| purged(&world, *host) > before + 10)
        })
        .await?;
        for host in [leader, other] {
            world.cluster.net().slow_down(host, slow, Duration::from_millis(100));
            world.cluster.net().slow_down(slow, host, Duration::from_millis(100));
        }
        world.cluster.disk_control(slow).set(|behaviour| behaviour.sync_max = Duration::from_millis(100));
        let begin = count(&world, "peer.Snapshot");
        world.cluster.start(slow);
        for _ in 0..WINDOWS {
            let at = applied(&world, leader);
            until(&world, "the slow follower catches up", || applied(&world, slow) > at).await?;
            sleep(WINDOW).await;
        }
        progress(&world, 10).await?;
        let sent = count(&world, "peer.Snapshot") - begin;
        ensure(sent > 0, "no snapshot was sent")?;
        ensure(sent <= SNAPSHOTS_MAX, format_args!("{sent} snapshots were sent"))?;
        load.stop().await;
        all_ready(&world).await
    });
}

/// Checks write amplification. A snapshot contains the whole store, so snapshots must become less frequent as the store
/// grows.
#[test]
fn a_large_store_costs_no_more_per_write_than_a_small_one() {
    const KEYS: usize = 300;
    const VALUE_BYTES: usize = 1_000;
    let plan = |seed| Plan { snapshot_log_bytes: 4 << 10, segment_bytes: 64 << 10, ..three(seed) };
    each_seed(0..2, plan, |world| async move {
        let status = || world.cluster.running(0).map(|running| running.node.status()).ok_or("it is down");
        let mut client = client_at(&world, 0, 800);
        let (mut before, mut snapshots, mut last) = (0, 0, 0);
        for number in 0..4 * KEYS {
            if number == KEYS {
                (before, snapshots) = (status()?.log_bytes_written, 0);
            }
            let value = format!("{}{}", client.token(), ".".repeat(VALUE_BYTES));
            drop(client.write(Op::set(format!("large-{}", number % KEYS), value), true).await);
            sleep(Duration::from_millis(20)).await;
            let now = status()?;
            if now.snapshot_index > last {
                (last, snapshots) = (now.snapshot_index, snapshots + now.snapshot_bytes);
            }
        }
        let (written, stored) = (status()?.log_bytes_written - before + snapshots, 3 * KEYS * VALUE_BYTES);
        let ratio = written as f64 / stored as f64;
        ensure(snapshots > 0, "there are snapshots")?;
        ensure(ratio < 7.0, format_args!("{ratio:.1} bytes were written for each byte stored"))
    });
}

/// The leader must retain the log entries that follow a snapshot while a slow transfer is in progress. Otherwise the
/// new node would need one snapshot after another and never catch up.
#[test]
fn a_wiped_node_catches_up_over_a_slow_network_while_others_write() {
    const KEYS: usize = 300;
    const VALUE_BYTES: usize = 1_000;
    let plan = |seed| Plan { snapshot_log_bytes: 4 << 10, segment_bytes: 64 << 10, ..three(seed) };
    each_seed(0..2, plan, |world| async move {
        let mut client = client_at(&world, 0, 800);
        let mut numbers = (0..KEYS).cycle();
        let mut write = async || {
            let value = format!("{}{}", client.token(), ".".repeat(VALUE_BYTES));
            let key = format!("large-{}", numbers.next().unwrap_or_default());
            drop(client.write(Op::set(key, value), true).await);
            sleep(Duration::from_millis(20)).await;
        };
        for _ in 0..KEYS {
            write().await;
        }
        let wiped = 2;
        world.cluster.kill(wiped);
        // At this bandwidth, a snapshot transfer takes about 3 s, during which about a third of the store is
        // overwritten.
        world.cluster.net().set_bandwidth(100_000);
        let begin = count(&world, "peer.Snapshot");
        let writing = async {
            loop {
                write().await;
            }
        };
        tokio::select! {
            biased;
            joined = replace(&world, wiped) => joined?,
            () = writing => {}
        }
        let sent = count(&world, "peer.Snapshot") - begin;
        ensure((1..=2).contains(&sent), format_args!("{sent} snapshots were sent"))
    });
}
