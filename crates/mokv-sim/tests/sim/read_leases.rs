//! Tests the leader's read lease.
//!
//! Most scenarios arrange that only one follower has promised, and then replace the leader while it is alive and holds
//! its lease. The observer reports any entry that is applied while that lease is valid.

use std::time::Duration;

use mokv_check::{Outcome, Read};
use mokv_node::{Consistency, Freshness};
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use tokio::time::{Instant, sleep};

use crate::calls::transfer;
use crate::scenario::{
    Expected, PATIENCE, SEEDS, all_ready, client_at, each_seed, ensure, leader, node_id, planted, set, three, until,
};

/// Longer than the setting allows, so that the lease outlasts the elections and restarts of a scenario.
const LEASE: Duration = Duration::from_secs(4);

/// The lease of a typical setting.
const SHORT_LEASE: Duration = Duration::from_millis(20);

const LEASED: Freshness = Freshness { consistency: Consistency::Lease, ..Freshness::LINEARIZABLE };

fn with_lease(read_lease: Duration) -> impl Fn(u64) -> Plan {
    move |seed| Plan { read_lease, ..three(seed) }
}

/// Returns the hosts of the leader and its two followers, once the cluster uses confirmation rounds.
async fn roles(world: &World) -> Expected<[usize; 3]> {
    all_ready(world).await?;
    sleep(Duration::from_secs(2)).await;
    let first = leader(world).await?;
    set(&mut client_at(world, first, 800), "key").await?;
    Ok([0, 1, 2].map(|step| (first + step) % 3))
}

async fn served(world: &World, host: usize) -> Expected<Consistency> {
    let node = world.cluster.running(host).ok_or("it is down")?.node;
    node.read_barrier(LEASED, Instant::now() + PATIENCE).await.map_err(|error| error.to_string())
}

fn has_lease(world: &World, host: usize) -> bool {
    world.cluster.running(host).is_some_and(|running| running.node.raft().term_state().lease_mark().is_some())
}

async fn take_lease(world: &World, host: usize) -> Expected {
    served(world, host).await?;
    until(world, "the leader has its lease", || has_lease(world, host)).await
}

/// Lets the leader take a lease that only one follower has promised. That follower also has the longer log, so it is
/// the only one that can be elected next. Returns the hosts of the leader, that follower and the other one.
async fn lease_with_one_promise(world: &World) -> Expected<[usize; 3]> {
    let [old, bound, free] = roles(world).await?;
    world.cluster.net().refuse(old, free);
    set(&mut client_at(world, old, 801), "key").await?;
    take_lease(world, old).await?;
    Ok([old, bound, free])
}

/// Writes through `host`, and checks that the old leader does not return the value from before.
async fn overwrite(world: &World, old: usize, host: usize) -> Expected {
    let written = set(&mut client_at(world, host, 802), "key").await?;
    let read = Read { consistency: mokv_check::Consistency::Lease, ..Read::default() };
    let found = client_at(world, old, 803).with_timeout(Duration::from_millis(300)).get("key", read).await;
    world.cluster.net().heal();
    ensure(
        !matches!(found, Outcome::Ok { .. }),
        format_args!("{written} is written, but the old leader says {found:?}"),
    )
}

#[test]
fn the_leader_answers_lease_reads_at_once_while_they_keep_coming() {
    each_seed(0..2, with_lease(SHORT_LEASE), |world| async move {
        let [first, follower, _] = roles(&world).await?;
        ensure(served(&world, follower).await? == Consistency::Linearizable, "a follower holds no lease")?;
        take_lease(&world, first).await?;
        for _ in 0..100 {
            let began = Instant::now();
            ensure(served(&world, first).await? == Consistency::Lease && began.elapsed().is_zero(), "a read waited")?;
            sleep(SHORT_LEASE / 3).await;
        }
        until(&world, "an unused lease ends", || !has_lease(&world, first)).await
    });
}

#[test]
fn the_lease_waits_for_a_far_voter_if_the_near_one_makes_no_promise() {
    let plan = |seed| Plan { host_without_lease: Some(2), ..with_lease(10 * SHORT_LEASE)(seed) };
    each_seed(0..2, plan, |world| async move {
        roles(&world).await?;
        transfer(&world, 0, node_id(&world, 0)?, PATIENCE).await.map_err(|status| status.to_string())?;
        world.cluster.net().slow_down(1, 0, SHORT_LEASE);
        until(&world, "host 0 leads", || world.cluster.leader() == Some(0)).await?;
        take_lease(&world, 0).await
    });
}

#[test]
fn a_new_leader_commits_nothing_until_its_own_promise_has_ended() {
    each_seed(SEEDS, with_lease(LEASE), |world| async move {
        let [old, bound, free] = lease_with_one_promise(&world).await?;
        world.cluster.net().refuse(old, bound);
        until(&world, "a new leader", || world.cluster.leader() == Some(bound)).await?;
        ensure(has_lease(&world, old), "the election should not wait for the lease")?;
        sleep(LEASE / 8).await;
        overwrite(&world, old, free).await
    });
}

#[test]
fn a_promise_survives_a_restart() {
    each_seed(SEEDS, with_lease(LEASE), |world| async move {
        let [old, bound, free] = lease_with_one_promise(&world).await?;
        world.cluster.kill(bound);
        world.cluster.net().refuse(old, bound);
        world.cluster.start(bound);
        overwrite(&world, old, free).await
    });
}

#[test]
fn slow_answers_do_not_prolong_a_lease() {
    const DELAY: Duration = Duration::from_millis(500);
    each_seed(SEEDS, with_lease(2 * DELAY), |world| async move {
        let ([old, one, other], net) = (roles(&world).await?, world.cluster.net());
        [one, other].into_iter().for_each(|host| net.slow_down(host, old, DELAY));
        let renewal = async {
            // Let the first request through, but no renewal.
            sleep(DELAY / 10).await;
            [one, other].into_iter().for_each(|host| net.cut(old, host));
        };
        let node = world.cluster.running(old).ok_or("it is down")?.node;
        tokio::join!(node.raft().renew_lease(), renewal);
        ensure(has_lease(&world, old), "the leader got no lease")?;
        [one, other].into_iter().for_each(|host| net.refuse(old, host));
        overwrite(&world, old, one).await
    });
}

#[test]
fn a_lease_ends_when_the_voters_change() {
    each_seed(SEEDS, with_lease(10 * LEASE), |world| async move {
        let [old, bound, free] = lease_with_one_promise(&world).await?;
        let (cluster, deadline) = (&world.cluster, Instant::now() + PATIENCE);
        cluster.net().heal();
        let new = cluster.add_host();
        ensure(cluster.join(new, deadline).await, "the new node can't join")?;
        ensure(cluster.remove(node_id(&world, bound)?, deadline).await, "the follower can't be removed")?;
        cluster.abandon(bound);
        world.compare_states().await;
        cluster.isolate(old);
        until(&world, "a new leader", || cluster.leader().is_some_and(|now| now != old)).await?;
        overwrite(&world, old, free).await
    });
}

#[test]
fn writes_resume_within_a_tenth_of_a_second_after_the_leader_is_killed() {
    each_seed(SEEDS, with_lease(SHORT_LEASE), |world| async move {
        let [old, follower, _] = roles(&world).await?;
        take_lease(&world, old).await?;
        let (revision, killed) = (world.cluster.observer().revision(), Instant::now());
        world.cluster.kill(old);
        let mut client = client_at(&world, follower, 801);
        let committed = async {
            until(&world, "a write", || world.cluster.observer().revision() > revision).await.map(|()| killed.elapsed())
        };
        let (written, took) = tokio::join!(set(&mut client, "key"), committed);
        written?;
        ensure(took.clone()? <= Duration::from_millis(100), format_args!("it took {took:?}"))
    });
}

/// A paused virtual machine stops all of its clocks. Linearizable reads must not notice.
#[test]
fn a_stopped_clock_does_not_affect_linearizable_reads() {
    let plan = |seed| Plan { lease_clock_rates: vec![0.0, 1.0, 1.0], ..with_lease(SHORT_LEASE)(seed) };
    each_seed(0..2, plan, |world| async move {
        let [old, follower, _] = roles(&world).await?;
        ensure(old == 0, "the node with the stopped clock should lead")?;
        take_lease(&world, old).await?;
        world.cluster.isolate(old);
        until(&world, "a new leader", || world.cluster.leader().is_some_and(|now| now != old)).await?;
        set(&mut client_at(&world, follower, 801), "key").await?;
        ensure(served(&world, old).await? == Consistency::Lease, "the documented risk of a lease read should show")?;
        let found = client_at(&world, old, 802).get("key", Read::linearizable()).await;
        world.cluster.net().heal();
        ensure(!matches!(found, Outcome::Ok { .. }), format_args!("the old leader says {found:?}"))
    });
}

planted! {
    planted_new_leader_skips_own_hold: NewLeaderSkipsOwnHold by a_new_leader_commits_nothing_until_its_own_promise_has_ended, "its read lease";
    planted_promise_lost_at_restart: PromiseLostAtRestart by a_promise_survives_a_restart, "its read lease";
    planted_lease_from_answer: LeaseFromAnswer by slow_answers_do_not_prolong_a_lease, "its read lease";
    planted_change_under_lease: ChangeUnderLease by a_lease_ends_when_the_voters_change, "its read lease";
}
