//! Tests crashing, stopping, restarting and replacing nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use mokv_base::environment::disk::Disk;
use mokv_check::{Event, Op, Outcome};
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};

use crate::scenario::{
    Expected, SEEDS, all_ready, client_at, each_seed, ensure, generator, get, is_ready, join_instead_of, leader,
    node_id, progress, refused, serves, set, three, until,
};

/// Errors that clients may see during a rolling restart. Each is either retryable or reports an unknown outcome.
const RETRYABLE: [&str; 8] = [
    "NO_LEADER",
    "UNAVAILABLE",
    "READ_TIMEOUT",
    "REVISION_NOT_REACHED",
    "OUTCOME_UNKNOWN",
    "connection refused",
    "the node died",
    "the response was lost",
];

/// Maximum gap between acknowledged writes while a node shuts down gracefully.
const GAP_MAX: Duration = Duration::from_secs(1);

/// Enough time for several leader elections.
const SEVERAL_ELECTIONS: Duration = Duration::from_secs(10);

#[test]
fn s15_acknowledged_writes_survive_a_full_cluster_crash() {
    let plan = |seed| Plan::quiet(seed, if seed % 4 == 0 { 1 } else { 3 });
    each_seed(SEEDS, plan, |world| async move {
        let cluster = &world.cluster;
        let mut rng = generator(&world);
        let load = world.load();
        let mut client = client_at(&world, 0, 50);
        let mut acknowledged = Vec::new();
        for round in 0..4 {
            progress(&world, 20).await?;
            let key = format!("mark-{round}");
            let value = set(&mut client, &key).await?;
            // Crash all nodes immediately after the write is acknowledged.
            let by_power = rng.random_bool(0.7);
            (0..cluster.len()).for_each(|host| if by_power { cluster.cut_power(host) } else { cluster.kill(host) });
            ensure(cluster.all_running().is_empty(), "all nodes are down")?;
            acknowledged.push((key, value));
            all_ready(&world).await?;
            for (key, value) in &acknowledged {
                let found = get(&mut client, key).await?;
                ensure(found.is_some_and(|pair| pair.value == *value), format_args!("{key} is lost"))?;
            }
        }
        load.stop().await;
        Ok(())
    });
}

#[test]
fn s21_wiped_node_gets_a_new_id_and_cannot_vote() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        let load = world.load();
        progress(&world, 20).await?;
        let leading = leader(&world).await?;
        let (lost, witness) = ((leading + 1) % 3, (leading + 2) % 3);
        let old = cluster.running(lost).ok_or("the node is running")?.node.status();
        cluster.kill(lost);
        cluster.replace_disk(lost);
        cluster.start(lost);
        until(&world, "the node on the empty disk runs", || cluster.running(lost).is_some()).await?;
        let new = cluster.running(lost).ok_or("the node is running")?.node.status();
        ensure(new.name == old.name, "the new node should keep the old name")?;
        ensure(new.node_id != old.node_id, "the new node should have a new ID")?;
        ensure(new.cluster_id.is_none() && !is_ready(&world, lost), "the new node should not be in a cluster")?;

        // Killing the leader leaves two running nodes, but they must not form a quorum. The wiped node has a voter's
        // address, but none of that voter's state.
        nobody_is_elected(&world, leading, witness).await?;
        let own = cluster.running(lost).ok_or("the node is running")?.node.status();
        ensure(own.cluster_id.is_none() && own.term == 0, "the new node should not have voted")?;

        // The wiped node must not be able to join until the old member with the same name is removed.
        cluster.start(leading);
        until(&world, "the others are ready", || is_ready(&world, leading) && is_ready(&world, witness)).await?;
        ensure(!cluster.join(lost, Instant::now() + GAP_MAX).await, "a member with a duplicate name joined")?;
        let is_told = world.trace.recent().iter().any(|event| event.contains("remove it first"));
        ensure(is_told, "the error should advise removing the old member")?;
        join_instead_of(&world, lost, old.node_id).await?;
        serves(&world, lost).await?;
        load.stop().await;
        ensure(node_id(&world, lost)? == new.node_id, "the new node should keep its ID")
    });
}

#[test]
fn s23_a_second_process_on_a_data_directory_is_refused() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        let load = world.load();
        progress(&world, 20).await?;
        let first = generator(&world).random_range(0..3);
        // Simulate a second process on the same machine, with a different address but the same data directory.
        let second = cluster.add_host();
        let before = cluster.disk(first).list("/data".as_ref()).await.map_err(|error| error.to_string())?;
        let why = refused(&world, second, cluster.disk(first).clone()).await?;
        ensure(why.contains("in use by another process"), format_args!("unexpected error message: {why}"))?;
        let after = cluster.disk(first).list("/data".as_ref()).await.map_err(|error| error.to_string())?;
        ensure(before == after, "the data directory should be unchanged")?;
        serves(&world, first).await?;

        cluster.replace_disk(second);
        ensure(cluster.join(second, Instant::now() + SEVERAL_ELECTIONS).await, "with its own directory it may join")?;
        load.stop().await;
        Ok(())
    });
}

/// Kills the leader and verifies that no new leader is elected and the term doesn't increase.
async fn nobody_is_elected(world: &World, leading: usize, witness: usize) -> Expected {
    let cluster = &world.cluster;
    cluster.kill(leading);
    let term = || cluster.running(witness).map(|running| running.node.status().term);
    let before = term();
    let is_elected = cluster.wait(Instant::now() + SEVERAL_ELECTIONS, || cluster.leader().is_some()).await;
    ensure(!is_elected, "a leader was elected with the wiped node's vote")?;
    ensure(term() == before, format_args!("the term stays at {before:?}, it is {:?}", term()))?;
    Ok(())
}

/// Tests a rolling restart with a single server version. Wire and file compatibility between versions is not covered
/// here.
#[test]
fn s40_rolling_restart_causes_only_retryable_errors() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        let load = world.load();
        let mut hosts = [0, 1, 2];
        hosts.shuffle(&mut generator(&world));
        let mut led = BTreeSet::new();
        for host in hosts {
            progress(&world, 20).await?;
            led.extend(cluster.leader());
            cluster.stop(host).await;
            ensure(!cluster.is_up(host), "it has stopped")?;
            progress(&world, 20).await?;
            led.extend(cluster.leader());
            cluster.start(host);
            until(&world, "it is ready again", || is_ready(&world, host)).await?;
        }
        load.stop().await;
        ensure(led.len() > 1, "leadership has changed")?;
        for event in world.recorder.history().events {
            let Event::Return { result: Outcome::Failed { reason } | Outcome::Unknown { reason }, .. } = event else {
                continue;
            };
            let is_retryable = RETRYABLE.iter().any(|known| reason.contains(known));
            ensure(is_retryable, format_args!("a client received a non-retryable error: {reason}"))?;
        }
        Ok(())
    });
}

#[test]
fn s41_graceful_leader_shutdown_pauses_writes_for_under_a_second() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        let load = world.load();
        progress(&world, 50).await?;
        let old = leader(&world).await?;
        let begin = world.trace.now();
        cluster.stop(old).await;
        let new = cluster.leader().ok_or("a new leader leads when the old one has stopped")?;
        ensure(new != old, "leadership has changed")?;
        progress(&world, 50).await?;
        sleep(2 * GAP_MAX).await;
        let gap = longest_gap(&world, begin);
        ensure(gap < GAP_MAX, format_args!("no write was acknowledged for {gap:?}"))?;
        cluster.start(old);
        load.stop().await;
        Ok(())
    });
}

/// Returns the longest period without an acknowledged write since the time `begin`.
fn longest_gap(world: &World, begin: u64) -> Duration {
    let history = world.recorder.history();
    let is_write = |event: &Event| match event {
        Event::Call { id, op: Op::Set(_) | Op::Delete(_), .. } => Some(*id),
        _ => None,
    };
    let writes: BTreeSet<u64> = history.events.iter().filter_map(is_write).collect();
    let acknowledged = history.events.iter().filter_map(|event| match event {
        Event::Return { id, at, result: Outcome::Ok { .. } } if writes.contains(id) && *at >= begin => Some(*at),
        _ => None,
    });
    let mut times: Vec<u64> = acknowledged.chain([begin, world.trace.now()]).collect();
    times.sort_unstable();
    Duration::from_micros(times.windows(2).map(|two| two[1] - two[0]).max().unwrap_or_default())
}
