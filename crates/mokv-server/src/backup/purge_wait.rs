//! Delays reads of old values after a node's start, until the leader has repeated any lost purges.
//!
//! A node cannot tell a restart from a rollback of all disks. Only the backup can, so the reads wait for its first check.
//! They go ahead if the backup is unreachable, because watches and undos must not depend on a bucket.

use std::time::Duration;

use mokv_proto::inspect::BackupHealth;
use mokv_proto::internal::{BackupRequest, BackupResponse};
use tokio::time::{Instant, sleep, timeout};

use super::Backup;
use super::restore::lineage::own_record;
use crate::node::{Freshness, Node};

/// Time allowed for the leader's first check of the backup.
const CHECKED_WITHIN: Duration = Duration::from_secs(3);

/// Time allowed for repeating the lost purges.
const REPEATED_WITHIN: Duration = Duration::from_secs(60);

/// Timeout for one attempt to catch up with the leader.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(2);

/// Time after which a node that has not caught up with a leader reads the backup itself.
const LEADER_WITHIN: Duration = Duration::from_millis(500);

const POLL: Duration = Duration::from_millis(50);

/// Delays the reads from now on, and spawns the task that releases them.
pub(super) fn begin(backup: &Backup) {
    backup.node().delay_reads_before(u64::MAX);
    backup.node().tasks().spawn(run(backup.clone()));
}

async fn run(backup: Backup) {
    let node = backup.node();
    tokio::select! {
        biased;
        () = catch_up(node) => {}
        () = check_without_leader(&backup) => catch_up(node).await,
    }
    node.delay_reads_before(node.store().revision());
    let began = Instant::now();
    while is_pending(backup.ask_leader(BackupRequest::default()).await, began.elapsed()) {
        sleep(POLL).await;
    }
    catch_up(node).await;
    node.delay_reads_before(0);
}

/// Releases the reads while there is no leader, unless the backup has a purge that this node lacks.
async fn check_without_leader(backup: &Backup) {
    sleep(LEADER_WITHIN).await;
    let cluster_id = backup.node().data_dir().identity().cluster_id.unwrap_or_default();
    let mut lines = own_record(backup.node(), &cluster_id).ancestors;
    lines.extend(backup.line());
    let found = timeout(CHECKED_WITHIN, backup.find_lost_purges(&lines, "")).await;
    if !matches!(found, Ok(Ok(lost)) if !lost.by_key.is_empty()) {
        backup.node().delay_reads_before(0);
    }
}

/// Returns whether to keep waiting for the leader to repeat lost purges.
fn is_pending(answer: BackupResponse, waited: Duration) -> bool {
    let state = answer.state.unwrap_or_default();
    let is_checking = state.checked_ago_ms.is_none() && state.health() == BackupHealth::Unknown;
    (is_checking && waited < CHECKED_WITHIN) || (answer.repeats_purges && waited < REPEATED_WITHIN)
}

/// Waits until `node` has applied every committed entry, and any restore is complete.
async fn catch_up(node: &Node) {
    let barrier = || node.state_barrier(Freshness::LINEARIZABLE, Instant::now() + CAUGHT_UP_WITHIN);
    while barrier().await.is_err() || node.awaits_restore() {
        sleep(POLL).await;
    }
}
