//! Tests disks that fill up under load. Writes must be rejected, reads must keep working, and no node may exit. Writes
//! must resume automatically once space is available.

use std::time::Duration;

use mokv_base::types::units::millis;
use mokv_check::{Op, Outcome, Read, Set};
use mokv_sim::client::Client;
use mokv_sim::plan::Plan;
use mokv_sim::run::{self, World};
use tokio::time::{Instant, sleep};

use crate::lives::{TTL, grant, keep_alive};
use crate::scenario::planted;

const SEEDS: u64 = 3;

/// Time for the cluster to react to a change in disk space. It covers an election, or two maintenance ticks plus a
/// message retry.
const PATIENCE: Duration = Duration::from_secs(3);

/// Timeout for a node to detect a full disk. The node only notices once the workload has filled the current log
/// segment.
const FILLING_MAX: Duration = Duration::from_secs(60);

/// Time for which the disks stay full. Several times longer than the leadership transfer timeout.
const PLATEAU: Duration = Duration::from_secs(25);

/// The expected outcome of writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writes {
    Succeed,
    AreRefused,
}

fn for_each_seed<F, R>(scenario: F)
where
    F: Fn(World) -> R,
    R: Future<Output = ()>,
{
    with_plans(|seed| Plan::quiet(seed, 3), scenario);
}

fn with_plans<F, R>(plan: impl Fn(u64) -> Plan, scenario: F)
where
    F: Fn(World) -> R,
    R: Future<Output = ()>,
{
    for seed in 0..SEEDS {
        let report = run::direct(&plan(seed), false, |world| async {
            world.cluster.form().await;
            scenario(world).await;
        });
        assert_eq!(report.violation, None, "seed {seed}: {:#?}", report.recent);
        assert!(report.counts.get("error.DISK_FULL").is_some_and(|refused| *refused > 0), "seed {seed}");
    }
}

/// Shrinks each host's disk to its current usage. Call this repeatedly to take away any space that a node frees.
pub(crate) fn squeeze(world: &World, hosts: &[usize]) {
    for host in hosts {
        let disk = world.cluster.disk(*host);
        disk.set_capacity(Some(disk.used()));
    }
}

async fn until_found_full(world: &World, full: &[usize]) {
    let deadline = Instant::now() + FILLING_MAX;
    let is_found = || {
        squeeze(world, full);
        full.iter().all(|host| world.cluster.running(*host).is_some_and(|running| running.node.status().disk_full))
    };
    if !world.cluster.wait(deadline, is_found).await {
        world.trace.violate(format_args!("the disks of {full:?} were not found full"));
    }
}

#[test]
fn an_expired_key_that_cannot_be_deleted_is_not_served() {
    for_each_seed(|world| async move {
        let mut client = Client::alone(100, &world.cluster, &world.recorder).with_timeout(PATIENCE);
        let ttl_ms = millis(FILLING_MAX + PATIENCE);
        let written =
            client.write(Op::Set(Set { key: "session".into(), value: "a".into(), ttl_ms, ..Set::default() }), true);
        assert!(matches!(written.await, Outcome::Ok { .. }));
        let end = Instant::now() + Duration::from_millis(ttl_ms) + PLATEAU;
        let load = world.load();
        until_some_are_full(&world).await;
        while Instant::now() < end {
            squeeze(&world, &[0, 1, 2]);
            sleep(Duration::from_millis(10)).await;
        }
        let found = client.get("session", Read::linearizable()).await;
        assert!(matches!(&found, Outcome::Failed { reason } if reason.contains("DISK_FULL")), "{found:?}");
        relieve(&world).await;
        load.stop().await;
    });
}

/// Returns `true` if the node's disk is full and it lags behind another node.
fn is_behind(world: &World, host: usize) -> bool {
    let statuses = world.cluster.all_running().into_iter().map(|(host, running)| (host, running.node.status()));
    let statuses: Vec<_> = statuses.collect();
    let applied_max = statuses.iter().map(|(_, status)| status.applied_index).max();
    statuses.iter().any(|(of, status)| *of == host && status.disk_full && Some(status.applied_index) < applied_max)
}

/// Verifies that the node on `host` serves reads and that writes have the expected outcome.
async fn probe(world: &World, host: usize, writes: Writes, full: &[usize]) {
    let number = 100 + host as u64;
    let mut client = Client::alone(number, &world.cluster, &world.recorder).at(host).with_timeout(PATIENCE);
    let deadline = Instant::now() + PATIENCE;
    loop {
        squeeze(world, full);
        let found = client.get("key-0", Read::linearizable()).await;
        match found {
            Outcome::Ok { .. } => break,
            // A lagging node with a full disk can't catch up, so it is allowed to reject the read.
            Outcome::Failed { reason } if reason.contains("UNAVAILABLE") && is_behind(world, host) => break,
            found if Instant::now() > deadline => {
                return world.trace.violate(format_args!("no read through {host} with {full:?} full: {found:?}"));
            }
            _ => {}
        }
    }
    let deadline = Instant::now() + PATIENCE;
    loop {
        squeeze(world, full);
        let op = Op::set(format!("probe-{host}"), format!("{host}-{}", world.trace.now()));
        let is_as_expected = |outcome: &Outcome| match (writes, outcome) {
            (Writes::Succeed, outcome) => matches!(outcome, Outcome::Ok { .. }),
            (Writes::AreRefused, Outcome::Failed { reason }) => reason.contains("DISK_FULL"),
            (Writes::AreRefused, _) => false,
        };
        match client.write(op, false).await {
            written if is_as_expected(&written) => return,
            written if Instant::now() > deadline => {
                let why = format_args!("a write through {host} with {full:?} full: {writes:?}, but {written:?}");
                return world.trace.violate(why);
            }
            _ => {}
        }
    }
}

async fn probe_all(world: &World, writes: Writes, full: &[usize]) {
    let (a, b, c) = (probe(world, 0, writes, full), probe(world, 1, writes, full), probe(world, 2, writes, full));
    tokio::join!(a, b, c);
}

/// Keeps probing all nodes while the disks stay full, and verifies that no election takes place.
async fn stay(world: &World, writes: Writes, full: &[usize]) {
    let term = || world.cluster.all_running().iter().map(|(_, running)| running.node.status().term).max();
    let (begin, until) = (term(), Instant::now() + PLATEAU);
    while Instant::now() < until && world.trace.violation().is_none() {
        probe_all(world, writes, full).await;
        sleep(Duration::from_millis(200)).await;
    }
    if term() != begin {
        world.trace.violate(format_args!("the term went from {begin:?} to {:?} while {full:?} were full", term()));
    }
}

fn relieve_all(world: &World) {
    (0..world.cluster.len()).for_each(|host| world.cluster.disk(host).set_capacity(None));
}

async fn relieve(world: &World) {
    relieve_all(world);
    probe_all(world, Writes::Succeed, &[]).await;
}

/// Fills the current leader's disk in each round, which forces leadership to move.
#[test]
fn disks_that_fill_one_after_the_other() {
    for_each_seed(|world| async move {
        let load = world.load();
        let mut full = Vec::new();
        while full.len() < 2 {
            let leader = world.cluster.leader().filter(|leader| !full.contains(leader));
            full.extend(leader.or_else(|| (0..3).find(|host| !full.contains(host))));
            until_found_full(&world, &full).await;
            let writes = if full.len() == 1 { Writes::Succeed } else { Writes::AreRefused };
            probe_all(&world, writes, &full).await;
            stay(&world, writes, &full).await;
        }
        squeeze(&world, &[0, 1, 2]);
        stay(&world, Writes::AreRefused, &[0, 1, 2]).await;
        relieve(&world).await;
        load.stop().await;
    });
}

#[test]
fn disks_that_fill_together() {
    for_each_seed(|world| async move {
        let load = world.load();
        sleep(Duration::from_secs(1)).await;
        squeeze(&world, &[0, 1, 2]);
        until_some_are_full(&world).await;
        probe_all(&world, Writes::AreRefused, &[0, 1, 2]).await;
        stay(&world, Writes::AreRefused, &[0, 1, 2]).await;
        relieve(&world).await;
        load.stop().await;
    });
}

/// The leader has space, so it goes on writing until it hears that both followers are full.
#[test]
fn reads_go_on_when_both_followers_fill_up() {
    let large_writes = |seed| {
        let mut plan = Plan::quiet(seed, 3);
        plan.load.padding_max = 3000;
        plan
    };
    with_plans(large_writes, |world| async move {
        let load = world.load();
        let full: Vec<usize> = (0..3).filter(|host| Some(*host) != world.cluster.leader()).collect();
        until_found_full(&world, &full).await;
        sleep(PATIENCE).await;
        probe_all(&world, Writes::AreRefused, &full).await;
        relieve(&world).await;
        load.stop().await;
    });
}

planted! {
    planted_announce_always: AnnounceAlways by reads_go_on_when_both_followers_fill_up, "no read through";
}

/// Waits until two of the three nodes report a full disk. Writes stop at that point, so the third node may never
/// notice.
async fn until_some_are_full(world: &World) {
    let deadline = Instant::now() + FILLING_MAX;
    let is_found = || {
        squeeze(world, &[0, 1, 2]);
        world.cluster.all_running().iter().filter(|(_, running)| running.node.status().disk_full).count() >= 2
    };
    if !world.cluster.wait(deadline, is_found).await {
        world.trace.violate("no majority of the disks was found full");
    }
}

/// Renews a lease forever. Reports a violation if the lease ends.
async fn keep(world: &World, client: &mut Client, lease: u64) {
    loop {
        match keep_alive(client, lease).await {
            Ok(true) => sleep(TTL / 3).await,
            gone => return world.trace.violate(format_args!("the lease ended: {gone:?}")),
        }
    }
}

/// A lease must stay alive even though full disks prevent its renewals from being written to the log.
#[test]
fn a_lease_outlives_full_disks_and_a_leader_that_dies_meanwhile() {
    for_each_seed(|world| async move {
        let mut client = Client::alone(200, &world.cluster, &world.recorder);
        let (lease, _) = match grant(&mut client, "leased").await {
            Ok(granted) => granted,
            Err(error) => return world.trace.violate(error),
        };
        let load = world.load();
        let full = async {
            until_some_are_full(&world).await;
            stay(&world, Writes::AreRefused, &[0, 1, 2]).await;
            let leader =
                world.cluster.leader().filter(|leader| !(0..3).any(|host| host != *leader && is_behind(&world, host)));
            if let Some(leader) = leader {
                world.cluster.kill(leader);
                sleep(TTL / 2).await;
            }
            relieve_all(&world);
            leader.into_iter().for_each(|leader| world.cluster.start(leader));
            // Wait for longer than the TTL. If the new leader didn't account for the renewals, it would expire the
            // lease.
            sleep(2 * TTL).await;
        };
        tokio::select! {
            () = keep(&world, &mut client, lease) => {}
            () = full => {}
        }
        load.stop().await;
    });
}

/// A new leader has to append an entry, so nodes must keep enough disk space in reserve for an election.
#[test]
fn a_leader_that_dies_while_all_disks_are_full_is_replaced() {
    for_each_seed(|world| async move {
        let load = world.load();
        sleep(Duration::from_secs(1)).await;
        until_some_are_full(&world).await;
        probe_all(&world, Writes::AreRefused, &[0, 1, 2]).await;
        let Some(leader) = world.cluster.leader() else { return world.trace.violate("there is no leader") };
        let others: Vec<usize> = (0..3).filter(|host| *host != leader).collect();
        if others.iter().any(|host| is_behind(&world, *host)) {
            // Skip this seed. A lagging follower with a full disk can't catch up, so there would be no working quorum
            // without the leader.
            relieve_all(&world);
            load.stop().await;
            return;
        }
        world.cluster.kill(leader);
        // Wait for the followers to time out and elect a new leader.
        sleep(PATIENCE).await;
        for host in &others {
            probe(&world, *host, Writes::AreRefused, &[0, 1, 2]).await;
        }
        relieve_all(&world);
        for host in &others {
            probe(&world, *host, Writes::Succeed, &[]).await;
        }
        world.cluster.start(leader);
        load.stop().await;
    });
}
