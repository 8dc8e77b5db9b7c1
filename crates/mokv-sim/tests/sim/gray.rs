//! Tests that the cluster keeps serving while a machine or a link is half broken, and that it stays calm otherwise.

use std::time::Duration;

use mokv_sim::gray::{self, Gray};
use mokv_sim::liveness::{self, Bounds};
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use tokio::time::sleep;

use crate::scenario::{Expected, all_ready, each_seed, ensure, leader, three};

const SEEDS: std::ops::Range<u64> = 0..3;

/// Duration of each fault.
const LASTING: Duration = Duration::from_secs(8);

/// Time within which a node reports that it has fallen behind, and ends its watches.
const UNTOLD: Duration = Duration::from_secs(4);

/// Returns a plan with the default timing of a real node.
fn plan(seed: u64) -> Plan {
    Plan { heartbeat: Duration::from_millis(150), segment_bytes: 1 << 20, snapshot_log_bytes: 1 << 20, ..three(seed) }
}

fn term(world: &World) -> u64 {
    world.cluster.all_running().iter().map(|(_, running)| running.node.raft().term()).max().unwrap_or(0)
}

/// Waits until the cluster has been at rest for a while, and returns the leader's host.
async fn rested(world: &World) -> Expected<usize> {
    all_ready(world).await?;
    sleep(Duration::from_millis(2000 + 37 * world.cluster.plan().seed)).await;
    leader(world).await
}

/// Checks the rules while `fault` lasts. Returns the number of elections.
async fn endure(world: &World, fault: Gray, victim: usize, outage_ms: u64) -> Expected<u64> {
    let (before, healthy) = (term(world), fault.healthy(&world.cluster, victim));
    let bounds =
        Bounds { outage: Duration::from_millis(outage_ms), untold: UNTOLD.max(Duration::from_millis(outage_ms)) };
    let kept = tokio::select! {
        biased;
        never = fault.last(&world.cluster, victim) => never,
        kept = liveness::check(world, &healthy, bounds, LASTING) => kept,
    };
    gray::heal(&world.cluster);
    kept.map_err(|why| format!("{fault:?}: {why}"))?;
    Ok(term(world) - before)
}

/// Checks that one election replaces a leader that has `fault`, and that no outage is longer than `outage_ms`.
fn leader_is_replaced(fault: Gray, outage_ms: u64) {
    each_seed(SEEDS, plan, |world| async move {
        let old = rested(&world).await?;
        let elections = endure(&world, fault, old, outage_ms).await?;
        ensure(elections == 1, format_args!("{fault:?}: there were {elections} elections"))
    });
}

#[test]
fn a_leader_that_cannot_dial_is_replaced() {
    leader_is_replaced(Gray::CannotDial, 1000);
}

#[test]
fn a_leader_that_cannot_be_dialled_is_replaced() {
    leader_is_replaced(Gray::CannotBeDialled, 1000);
}

#[test]
fn a_leader_whose_large_packets_are_lost_is_replaced() {
    leader_is_replaced(Gray::LargePacketsLost, 1000);
}

#[test]
fn an_election_on_slow_disks_finishes() {
    leader_is_replaced(Gray::KilledAmidSlowDisks, 4000);
}

#[test]
fn a_silent_leader_is_replaced_quickly() {
    for fault in [Gray::Paused, Gray::Vanished, Gray::Deaf, Gray::Mute, Gray::Flapping, Gray::Starved] {
        leader_is_replaced(fault, 800);
    }
}

#[test]
fn a_leader_with_a_bad_disk_hands_over() {
    for fault in [Gray::SlowDisk, Gray::HungDisk] {
        leader_is_replaced(fault, 300);
    }
}

#[test]
fn a_leader_with_bad_links_hands_over() {
    leader_is_replaced(Gray::LinkCut, 300);
    leader_is_replaced(Gray::Lossy, 2000);
}

#[test]
fn a_half_broken_follower_causes_no_election() {
    for fault in Gray::ALL.into_iter().filter(|fault| ![Gray::KilledAmidSlowDisks, Gray::LinkCut].contains(fault)) {
        each_seed(0..1, plan, |world| async move {
            let follower = (rested(&world).await? + 1) % 3;
            let elections = endure(&world, fault, follower, 300).await?;
            ensure(elections == 0, format_args!("{fault:?}: there were {elections} elections"))
        });
    }
}
