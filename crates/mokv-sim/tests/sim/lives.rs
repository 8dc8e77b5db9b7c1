//! Tests the expiry of keys and leases while leaders crash, pause and recover.
//!
//! The history checker detects early expiry in every run. These tests also verify that expiry isn't too late.

use std::ops::Range;
use std::time::Duration;

use mokv_check::{Answer, Op, Outcome, Set};
use mokv_sim::client::Client;
use mokv_sim::run::World;
use rand::RngExt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::scenario::{
    Expected, PATIENCE, all_ready, client_at, each_seed, ensure, generator, get, leader, set, three, until,
};

const SEEDS: Range<u64> = 0..2;

pub(crate) const TTL: Duration = Duration::from_secs(10);

/// Maximum delay of an expiry while the cluster has a stable leader.
const LATE_MAX: Duration = Duration::from_millis(300);

/// Maximum expiry delay caused by each leader change, in addition to the time without a leader.
const PER_CHANGE_MAX: Duration = Duration::from_secs(2);

/// The time window in which a write took effect, from sending the request to receiving the response.
#[derive(Clone, Copy)]
pub(crate) struct Written {
    from: Instant,
    by: Instant,
}

/// Retries a write until it is acknowledged, using a new value for each attempt.
async fn write(client: &mut Client, op: impl Fn(String) -> Op) -> Expected<(Answer, Written)> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let (from, value) = (Instant::now(), client.token());
        match client.write(op(value), true).await {
            Outcome::Ok { answer } => return Ok((answer, Written { from, by: Instant::now() })),
            outcome => ensure(Instant::now() < deadline, format_args!("no write: {outcome:?}"))?,
        }
    }
}

async fn set_with_ttl(client: &mut Client, key: &str, ttl: Duration) -> Expected<Written> {
    let ttl_ms = u64::try_from(ttl.as_millis()).map_err(|error| error.to_string())?;
    let set = |value| Op::Set(Set { key: key.into(), value, ttl_ms, ..Set::default() });
    Ok(write(client, set).await?.1)
}

/// Grants a lease that lasts for [`TTL`] and attaches `key` to it.
pub(crate) async fn grant(client: &mut Client, key: &str) -> Expected<(u64, Written)> {
    let ttl_ms = u64::try_from(TTL.as_millis()).map_err(|error| error.to_string())?;
    let (answer, granted) = write(client, |_| Op::GrantLease { ttl_ms, lease: 0 }).await?;
    let Answer::GrantLease { lease, .. } = answer else { return Err(format!("no lease: {answer:?}")) };
    write(client, |value| Op::Set(Set { key: key.into(), value, lease, ..Set::default() })).await?;
    Ok((lease, granted))
}

/// Renews a lease, retrying until a node responds. Returns `false` if the lease doesn't exist.
pub(crate) async fn keep_alive(client: &mut Client, lease: u64) -> Expected<bool> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match client.ask_for_lease(lease, true).await {
            Outcome::Ok { answer: Answer::NoLease } => return Ok(false),
            Outcome::Ok { .. } => return Ok(true),
            outcome => ensure(Instant::now() < deadline, format_args!("can't keep {lease} alive: {outcome:?}"))?,
        }
    }
}

/// Looks up `key` on each running node. An element is `None` if the node has the key, and the node's revision if it
/// doesn't.
fn gone(world: &World, key: &str) -> Vec<Option<u64>> {
    let found = world.cluster.all_running().into_iter().map(|(_, running)| running.node.store().get(key.as_bytes()));
    found.map(|found| found.record.is_none().then_some(found.revision)).collect()
}

/// Verifies that `key` exists for its full TTL, then expires within `late_max` at the same revision on all running
/// nodes.
async fn ends(world: &World, key: &str, written: Written, ttl: Duration, late_max: Duration) -> Expected {
    sleep_until(written.from + ttl - Duration::from_millis(1)).await;
    let still = gone(world, key);
    ensure(still.iter().all(Option::is_none), format_args!("{key} expired early: {still:?}"))?;
    until(world, format_args!("{key} ends"), || gone(world, key).iter().all(Option::is_some)).await?;
    let took = written.by.elapsed();
    ensure(took < ttl + late_max, format_args!("{key} expired after {took:?}, but its TTL is {ttl:?}"))?;
    let revisions = gone(world, key);
    ensure(
        revisions.windows(2).all(|two| two[0] == two[1]),
        format_args!("{key} expired at different revisions: {revisions:?}"),
    )
}

/// Waits for a node other than `old` to become the leader, and returns its host.
async fn successor(world: &World, old: usize) -> Expected<usize> {
    until(world, "another node leads", || world.cluster.leader().is_some_and(|now| now != old)).await?;
    leader(world).await
}

#[test]
fn s35_key_expires_on_time_at_the_same_revision_on_all_nodes() {
    each_seed(SEEDS, three, |world| async move {
        let mut written = Vec::new();
        for (host, key, seconds) in [(0, "a", 2), (1, "b", 4), (2, "c", 4), (0, "d", 6)] {
            let ttl = Duration::from_secs(seconds);
            let mut client = client_at(&world, host, 100 + written.len() as u64);
            written.push((key, ttl, set_with_ttl(&mut client, key, ttl).await?));
        }
        for (key, ttl, written) in [written[0], written[1], written[3]] {
            ends(&world, key, written, ttl, LATE_MAX).await?;
        }
        let expired: u64 = world.cluster.all_running().iter().map(|(_, node)| node.node.status().expired_keys).sum();
        ensure(expired == 4, format_args!("{expired} keys expired"))
    });
}

/// The clock used for expiry pauses while there is no leader, and the new leader resumes it from the same point.
#[test]
fn s35_leader_change_neither_shortens_nor_resets_a_ttl() {
    each_seed(SEEDS, three, |world| async move {
        let old = leader(&world).await?;
        let mut client = client_at(&world, (old + 1) % 3, 100);
        let written = set_with_ttl(&mut client, "key", TTL).await?;
        sleep(TTL / 2).await;
        // Write another key to replicate the current cluster time, which followers only learn from log entries.
        set(&mut client, "other").await?;
        let killed = Instant::now();
        world.cluster.kill(old);
        set(&mut client, "other").await?;
        ends(&world, "key", written, TTL, killed.elapsed() + LATE_MAX).await
    });
}

/// Keys and leases must expire on an idle cluster, even if no leader stays in office for a full TTL.
#[test]
fn s35_keys_and_leases_expire_despite_frequent_leader_changes() {
    each_seed(SEEDS, three, |world| async move {
        let mut client = client_at(&world, 0, 100);
        let (_, granted) = grant(&mut client, "of a lease").await?;
        let written = set_with_ttl(&mut client, "key", TTL).await?;
        let mut rng = generator(&world);
        let (mut changes, mut leaderless) = (0, Duration::ZERO);
        let is_gone = |key| gone(&world, key).iter().all(Option::is_some);
        while !(is_gone("key") && is_gone("of a lease")) {
            sleep(TTL.mul_f64(rng.random_range(0.1..0.6))).await;
            let (old, killed) = (leader(&world).await?, Instant::now());
            world.cluster.kill(old);
            successor(&world, old).await?;
            (changes, leaderless) = (changes + 1, leaderless + killed.elapsed());
            for (key, written) in [("key", written), ("of a lease", granted)] {
                let (most, took) = (TTL + leaderless + changes * PER_CHANGE_MAX, written.by.elapsed());
                ensure(is_gone(key) || took < most, format_args!("{key} is there after {took:?}, {changes} changes"))?;
                let is_early = written.from.elapsed() < TTL && gone(&world, key).iter().any(Option::is_some);
                ensure(!is_early, format_args!("{key} expired early"))?;
            }
            all_ready(&world).await?;
        }
        Ok(())
    });
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "is there after")]
fn planted_time_untold() {
    use mokv_base::environment::mutants::{Mutant, activate};
    activate(Some(Mutant::TimeUntold));
    s35_keys_and_leases_expire_despite_frequent_leader_changes();
}

#[test]
fn s35_every_node_reports_the_remaining_ttl() {
    each_seed(SEEDS, three, |world| async move {
        let written = set_with_ttl(&mut client_at(&world, 0, 100), "key", TTL).await?;
        sleep(TTL / 2).await;
        for (host, running) in world.cluster.all_running() {
            let record = running.node.store().get(b"key").record;
            let deadline = record.and_then(|record| record.deadline).ok_or("no deadline")?;
            let (remaining, about) = (running.node.remaining(deadline), TTL - written.from.elapsed());
            // Allow some tolerance, because followers apply an entry up to two heartbeats after the leader.
            let is_near = remaining.abs_diff(about) < Duration::from_millis(500);
            ensure(is_near, format_args!("node {host}: {remaining:?} instead of {about:?}"))?;
        }
        Ok(())
    });
}

#[test]
fn s35_paused_leader_does_not_expire_keys_early() {
    each_seed(SEEDS, three, |world| async move {
        let (old, ttl) = (leader(&world).await?, Duration::from_secs(3));
        let mut client = client_at(&world, (old + 1) % 3, 100);
        set_with_ttl(&mut client, "old", ttl).await?;
        world.cluster.pause(old);
        successor(&world, old).await?;
        sleep(10 * ttl).await;
        let written = set_with_ttl(&mut client, "key", ttl).await?;
        world.cluster.resume(old);
        ends(&world, "key", written, ttl, LATE_MAX).await
    });
}

#[test]
fn s35_unrenewed_lease_expires_with_its_keys() {
    each_seed(SEEDS, three, |world| async move {
        let mut client = client_at(&world, 0, 100);
        let (lease, granted) = grant(&mut client, "a").await?;
        write(&mut client, |value| Op::Set(Set { key: "b".into(), value, lease, ..Set::default() })).await?;
        ends(&world, "a", granted, TTL, LATE_MAX).await?;
        ensure(gone(&world, "b") == gone(&world, "a"), "both keys go together")?;
        ensure(!keep_alive(&mut client, lease).await?, "the lease is gone")
    });
}

#[test]
fn s35_lease_can_be_renewed_through_any_node() {
    // Renew this long before expiry, which leaves time to retry if a response is lost.
    const EARLY: Duration = Duration::from_millis(500);
    each_seed(SEEDS, three, |world| async move {
        let mut clients: Vec<Client> = (0..3).map(|host| client_at(&world, host, 100 + host as u64)).collect();
        let (lease, _) = grant(&mut clients[0], "key").await?;
        let mut kept = Written { from: Instant::now(), by: Instant::now() };
        for round in 0..6 {
            sleep(TTL - EARLY).await;
            kept.from = Instant::now();
            ensure(keep_alive(&mut clients[round % 3], lease).await?, "the lease expired early")?;
            kept.by = Instant::now();
            match clients[(round + 1) % 3].ask_for_lease(lease, false).await {
                Outcome::Ok { answer: Answer::GetLease { ttl_ms, remaining_ms, .. } } => {
                    let is_whole = ttl_ms == 10_000 && (9_500..=10_000).contains(&remaining_ms);
                    ensure(is_whole, format_args!("{remaining_ms} of {ttl_ms} ms are left"))?;
                }
                // Ignore unknown outcomes, because the simulator occasionally drops a response.
                Outcome::Unknown { .. } => {}
                outcome => return Err(format!("{outcome:?}")),
            }
        }
        ends(&world, "key", kept, TTL, LATE_MAX).await
    });
}

#[test]
fn s35_revoked_or_unknown_lease_cannot_be_renewed() {
    each_seed(SEEDS, three, |world| async move {
        let mut client = client_at(&world, 0, 100);
        let (lease, _) = grant(&mut client, "key").await?;
        ensure(keep_alive(&mut client, lease).await?, "the lease should exist")?;
        write(&mut client, |_| Op::RevokeLease { lease }).await?;
        for host in 0..3 {
            let mut client = client_at(&world, host, 200 + host as u64);
            for unknown in [lease, 12_345] {
                ensure(!keep_alive(&mut client, unknown).await?, format_args!("{unknown} is kept alive"))?;
            }
            ensure(get(&mut client, "key").await?.is_none(), "its key is there")?;
        }
        Ok(())
    });
}

#[test]
fn s35_renewals_survive_a_leader_change() {
    each_seed(SEEDS, three, |world| async move {
        let old = leader(&world).await?;
        let mut client = client_at(&world, (old + 1) % 3, 100);
        let (lease, _) = grant(&mut client, "key").await?;
        sleep(TTL - Duration::from_millis(500)).await;
        let from = Instant::now();
        ensure(keep_alive(&mut client, lease).await?, "the lease expired early")?;
        // Write another key to replicate the latest cluster time before the leader is killed.
        set(&mut client, "other").await?;
        world.cluster.kill(old);
        successor(&world, old).await?;
        ends(&world, "key", Written { from, by: Instant::now() }, TTL, PER_CHANGE_MAX).await
    });
}

#[test]
fn s35_paused_leader_does_not_revoke_renewed_leases() {
    each_seed(SEEDS, three, |world| async move {
        let old = leader(&world).await?;
        let mut client = client_at(&world, (old + 1) % 3, 100);
        let (lease, _) = grant(&mut client, "key").await?;
        world.cluster.pause(old);
        successor(&world, old).await?;
        let began = Instant::now();
        while began.elapsed() < 10 * TTL {
            ensure(keep_alive(&mut client, lease).await?, "the lease expired early")?;
            sleep(TTL / 2).await;
        }
        // After resuming, the old leader considers the lease expired, but it must not be able to commit a revocation.
        world.cluster.resume(old);
        sleep(TTL / 4).await;
        for host in [(old + 1) % 3, old] {
            let mut client = client_at(&world, host, 200 + host as u64);
            ensure(get(&mut client, "key").await?.is_some(), "the key expired")?;
            ensure(keep_alive(&mut client, lease).await?, "the lease expired")?;
        }
        Ok(())
    });
}

/// An isolated leader must not acknowledge renewals, because a new leader may expire the lease.
#[test]
fn s35_isolated_leader_acknowledges_no_renewals() {
    each_seed(SEEDS, three, |world| async move {
        let old = leader(&world).await?;
        let mut client = client_at(&world, old, 100).with_timeout(Duration::from_secs(2));
        let (lease, _) = grant(&mut client, "key").await?;
        world.cluster.isolate(old);
        let is_answered = |outcome: Outcome| matches!(outcome, Outcome::Ok { .. });
        ensure(!is_answered(client.ask_for_lease(lease, true).await), "an isolated leader acknowledged a renewal")?;
        let next = successor(&world, old).await?;
        let has_key = || world.cluster.running(next).is_some_and(|at| at.node.store().get(b"key").record.is_some());
        ensure(has_key(), "the key expired early")?;
        until(&world, "the key ends", || !has_key()).await?;
        ensure(!is_answered(client.ask_for_lease(lease, true).await), "an isolated leader acknowledged a renewal")?;
        world.cluster.net().heal();
        ensure(!keep_alive(&mut client, lease).await?, "the lease is gone")
    });
}

#[test]
fn s35_lease_granted_after_a_leader_change_expires_on_time() {
    each_seed(SEEDS, three, |world| async move {
        let old = leader(&world).await?;
        world.cluster.kill(old);
        let next = successor(&world, old).await?;
        sleep(TTL).await;
        let (_, granted) = grant(&mut client_at(&world, next, 100), "key").await?;
        ends(&world, "key", granted, TTL, LATE_MAX).await
    });
}
