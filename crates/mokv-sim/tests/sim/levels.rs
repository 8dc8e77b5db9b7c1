//! Tests how a cluster reaches the base feature level, and how it treats members of other builds.

use std::time::Duration;

use mokv_node::{Freshness, Node};
use mokv_sim::plan::{Discovery, Plan};
use mokv_sim::run::World;
use mokv_store::ClusterTime;
use mokv_store::access::Principal;
use mokv_store::command::{self, Batch};
use mokv_store::features::{BASE_LEVEL, FEATURE_LEVEL};
use tokio::time::{Instant, sleep, timeout};

use crate::full_disk::squeeze;
use crate::scenario::{Expected, PATIENCE, SEEDS, all_ready, ensure, from_nothing, is_ready, leader, serves, until};

/// The feature level of the last build that is too old.
const OLD_LEVEL: u32 = 11;

/// Time in which a leader would have raised the level, if it were going to.
const LONG: Duration = Duration::from_secs(5);

/// Time limit for a new leader to raise the level. It is well below the interval at which members are polled.
const AT_ONCE: Duration = Duration::from_millis(100);

fn founders(seed: u64) -> Plan {
    Plan { discovery: Discovery::Expect, ..Plan::quiet(seed, 3) }
}

fn node(world: &World, host: usize) -> Expected<Node> {
    Ok(world.cluster.running(host).ok_or_else(|| format!("host {host} is down"))?.node)
}

fn has_level(world: &World, hosts: &[usize], level: u32) -> bool {
    hosts.iter().all(|host| node(world, *host).is_ok_and(|node| node.store().feature_level() == level))
}

/// Leaves the directories of a cluster at level 0 on three stopped hosts.
async fn write_old_directories(world: &World) -> Expected {
    let cluster = &world.cluster;
    for host in 0..3 {
        cluster.net().report_level(host, OLD_LEVEL);
        cluster.start(host);
    }
    let has_members = |host| node(world, host).is_ok_and(|node| node.raft().members().len() == 3);
    until(world, "all hosts know the members", || (0..3).all(has_members)).await?;
    sleep(LONG).await;
    ensure(has_level(world, &[0, 1, 2], 0), "the level has risen")?;
    for host in 0..3 {
        cluster.kill(host);
        cluster.net().report_level(host, FEATURE_LEVEL);
    }
    Ok(())
}

/// Starts old directories, with host 2 as a member whose build is too old. Returns the leader, which is 0 or 1.
async fn start_with_older_member(world: &World) -> Expected<usize> {
    let cluster = &world.cluster;
    write_old_directories(world).await?;
    cluster.net().report_level(2, OLD_LEVEL);
    (0..3).for_each(|host| cluster.start(host));
    until(world, "an upgraded node leads", || cluster.leader().is_some_and(|leader| leader < 2)).await?;
    leader(world).await
}

async fn upgrade_last_member(world: &World) -> Expected {
    world.cluster.kill(2);
    world.cluster.net().report_level(2, FEATURE_LEVEL);
    all_ready(world).await?;
    until(world, "the newest level", || has_level(world, &[0, 1, 2], FEATURE_LEVEL)).await
}

#[test]
fn a_new_cluster_reaches_the_level_at_once() {
    from_nothing(0..20, founders, |world| async move {
        (0..3).for_each(|host| world.cluster.start(host));
        let (leader, elected) = (leader(&world).await?, Instant::now());
        until(&world, "the newest level", || has_level(&world, &[leader], FEATURE_LEVEL)).await?;
        ensure(elected.elapsed() < AT_ONCE, format_args!("it took {:?}", elected.elapsed()))?;
        all_ready(&world).await
    });
}

#[test]
fn old_directories_serve_clients_although_a_member_is_dead() {
    from_nothing(SEEDS, founders, |world| async move {
        write_old_directories(&world).await?;
        if world.cluster.plan().seed % 2 == 0 {
            world.cluster.isolate(2);
        }
        (0..2).for_each(|host| world.cluster.start(host));
        until(&world, "two nodes are ready", || is_ready(&world, 0) && is_ready(&world, 1)).await?;
        serves(&world, 0).await?;
        sleep(LONG).await;
        ensure(has_level(&world, &[0, 1], BASE_LEVEL), "the dead member may lack a higher level")?;
        world.cluster.net().heal();
        upgrade_last_member(&world).await
    });
}

#[test]
fn an_older_member_is_named_and_refused_until_it_is_upgraded() {
    from_nothing(SEEDS, founders, |world| async move {
        let leader = node(&world, start_with_older_member(&world).await?)?;
        sleep(LONG).await;
        let older = node(&world, 2)?;
        let expected = format!("the build of {} is too old", older.options().name);
        for host in 0..2 {
            let (node, deadline) = (node(&world, host)?, Instant::now() + PATIENCE);
            let reasons = [
                node.readiness().borrow().reason().map(str::to_owned),
                node.read_barrier(Freshness::LINEARIZABLE, deadline).await.err().map(|error| error.to_string()),
                node.write(&Principal::Node, command::set("k", "v"), deadline).await.err().map(|e| e.to_string()),
            ];
            let is_explained = |reason: &Option<String>| reason.as_ref().is_some_and(|text| text.contains(&expected));
            ensure(reasons.iter().all(is_explained), format_args!("host {host} says {reasons:?}"))?;
        }
        ensure(has_level(&world, &[0, 1, 2], 0), "the level has risen")?;
        ensure(older.log().last() < leader.log().last(), "the older member got the leader's entries")?;
        upgrade_last_member(&world).await?;
        serves(&world, 2).await
    });
}

#[test]
fn the_base_level_is_reached_on_full_disks_and_at_the_quota() {
    from_nothing(
        SEEDS,
        |seed| Plan { memory_quota: Some(1), ..founders(seed) },
        |world| async move {
            let host = start_with_older_member(&world).await?;
            let (leader, follower) = (node(&world, host)?, node(&world, 1 - host)?);
            // If only the follower's disk is full, the entry of the level is behind one that the follower has refused.
            let full = if world.cluster.plan().seed % 2 == 0 { vec![0, 1] } else { vec![1 - host] };
            let propose = async || {
                let filler = Batch::new(&vec![command::expire_keys(); 50], ClusterTime::default());
                timeout(Duration::from_millis(200), leader.raft().propose(filler, None)).await.is_ok()
            };
            let is_full = || full.iter().all(|host| node(&world, *host).is_ok_and(|node| !node.log().has_room()));
            while !is_full() {
                squeeze(&world, &full);
                propose().await;
                sleep(Duration::from_millis(10)).await;
            }
            ensure(full.len() == 2 || !propose().await, "the follower's disk took another entry")?;
            world.cluster.kill(2);
            let is_open = || {
                squeeze(&world, &full);
                has_level(&world, &[0, 1], BASE_LEVEL)
            };
            until(&world, "the base level", is_open).await?;
            ensure(is_full(), "a disk has room again")?;
            let read = follower.read_barrier(Freshness::LINEARIZABLE, Instant::now() + PATIENCE).await;
            read.map_err(|error| format!("no read: {error}"))?;
            full.iter().for_each(|host| world.cluster.disk(*host).set_capacity(None));
            upgrade_last_member(&world).await
        },
    );
}

#[test]
fn a_member_of_the_base_level_serves_and_holds_back_the_next_level() {
    from_nothing(SEEDS, founders, |world| async move {
        write_old_directories(&world).await?;
        (0..3).for_each(|host| world.cluster.net().report_level(host, BASE_LEVEL));
        all_ready(&world).await?;
        serves(&world, 2).await?;
        sleep(LONG).await;
        ensure(has_level(&world, &[0, 1, 2], BASE_LEVEL), "the level is not the one that all members have")?;
        (0..2).for_each(|host| world.cluster.net().report_level(host, FEATURE_LEVEL));
        upgrade_last_member(&world).await
    });
}
