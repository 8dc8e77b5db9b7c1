//! Starts a node's cluster clock. After a full stop or a restore, the leader first lets cluster time catch up.
//!
//! A voter that has seen cluster time run proves that the cluster has not stopped. A node that hears from such a voter
//! starts its clock without looking at any wall clock, so neither a failover nor a rolling restart can end a key early.
//! If a leader hears from a majority and finds no such voter, it writes one entry that makes the store catch up.
//!
//! Until its clock has started, a leader proposes no write.

use mokv_base::types::units::millis;
use mokv_store::Now;
use mokv_store::command::{Batch, BatchTime};
use tokio::time::{Instant, sleep};

use super::cluster_clock::Phase;
use crate::{Freshness, LEADER_RETRY, Node};

/// Takes the clock through its phases, and then returns.
pub(super) async fn run(node: Node) {
    let (store, mut progress) = (node.store(), node.store().progress());
    while !may_start(&node).await {
        tokio::select! {
            biased;
            _ = progress.changed() => {}
            () = sleep(LEADER_RETRY) => {}
        }
    }
    node.cluster_clock().enter(Phase::Running);
    // A follower hears of the catch-up before it has applied the entry.
    while node.state_barrier(Freshness::LINEARIZABLE, Instant::now() + node.limits().request_timeout).await.is_err() {
        sleep(LEADER_RETRY).await;
    }
    let start = store.logged_time();
    // Do not wait for an absolute end that has moved into the future again, because the clocks were set back.
    let unix_ms = || node.majority_time().map_or(store.logged_time().unix_ms, millis);
    while store.has_expired(Now { unix_ms: start.unix_ms.min(unix_ms()), ..start }) {
        drop(progress.changed().await);
    }
    node.cluster_clock().enter(Phase::CaughtUp);
}

/// Returns whether cluster time is right. Catches up first if this node is the first leader after a full stop.
async fn may_start(node: &Node) -> bool {
    let (raft, store) = (node.raft(), node.store());
    // Read the clocks first, so that the check below covers every voter whose clock counts.
    let clocks = raft.batch_time(node.options().wall_clock.now());
    if raft.links().has_seen_time_run() {
        return true;
    }
    let leads = Some(raft.leadership().borrow().clone()).filter(|now| now.is_leader()).map(|now| now.term);
    let Some(term) = leads.filter(|term| store.stats().applied.is_some_and(|at| at.term == *term)) else {
        return false;
    };
    if store.logged_time().unix_ms == 0 && !store.awaits_bump() {
        return true;
    }
    let Some(clocks) = clocks else { return false };
    // Skip the check for disk space, as for a new leader's first entry. Reads of keys with a TTL depend on this entry.
    let batch = Batch::of_groups(&[], BatchTime { catches_up: true, ..clocks });
    let before = store.cluster_time();
    let is_applied = tokio::select! {
        biased;
        proposed = raft.propose(batch, Some(term)) => proposed.is_ok(),
        () = raft.until_deposed(term) => false,
    };
    if is_applied {
        let by = store.cluster_time().saturating_duration_since(before);
        tracing::info!(?by, "advanced the TTLs of keys, because the cluster was stopped or restored");
    }
    is_applied
}
