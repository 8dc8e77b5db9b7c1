//! Withholds old values after a node's start, until the node is known to have every purge.
//!
//! A node cannot tell a restart from a rollback of all disks, which undoes purges. The values become readable if:
//!
//! - The node is the leader, has checked the backup, and has repeated any lost purges (`upload/lead.rs`).
//! - Another voter serves them. A rolling restart therefore does not depend on the backup.
//! - The node finds no purge in the backup that it lacks. This needs neither a leader nor write access.
//! - The backup is being turned on node by node in a new location, so there is nothing to check.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mokv_proto::internal::{BackupRequest, BackupResponse};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::Backup;
use crate::node::Node;
use crate::peer::Target;
use crate::raft::{Leader, Member};

/// Time for which reads of withheld values wait before they fail. It begins anew when the node has caught up.
const OVERDUE_AFTER: Duration = Duration::from_secs(3);

/// Delay before the node reads the backup itself. The leader's check usually makes that unnecessary.
const FIRST_READ_AFTER: Duration = Duration::from_millis(500);

/// Interval between further reads of the backup.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for another voter's answer.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// Intervals at which the other voters are asked: at first, and once [`OVERDUE_AFTER`] has passed.
const POLL: Duration = Duration::from_millis(50);
const POLL_OVERDUE: Duration = Duration::from_secs(1);

/// Withholds the old values from now on, and spawns the task that releases them.
pub(super) fn begin(backup: &Backup) {
    backup.node().withheld().begin();
    backup.node().tasks().spawn(run(backup.clone()));
}

async fn run(backup: Backup) {
    let withheld = backup.node().withheld();
    tokio::select! {
        biased;
        () = withheld.released() => {}
        () = follow_cluster(&backup) => {}
        () = read_backup(&backup) => withheld.release_from(0),
        _ = waive_for_new_backup(&backup) => {}
    }
}

/// Makes the revisions since this node's start readable. Older ones become readable once another voter serves them.
async fn follow_cluster(backup: &Backup) {
    let (node, withheld) = (backup.node(), backup.node().withheld());
    tokio::select! {
        biased;
        () = catch_up(backup) => {}
        _ = become_overdue(backup) => {}
    }
    withheld.set_overdue(false);
    withheld.release_from(node.store().revision());
    tokio::select! {
        biased;
        () = follow_voters(backup) => {}
        _ = become_overdue(backup) => {}
    }
}

async fn become_overdue(backup: &Backup) -> Infallible {
    sleep(OVERDUE_AFTER).await;
    backup.node().withheld().set_overdue(true);
    if let Some(warning) = backup.withheld_warning() {
        tracing::warn!("{warning}");
    }
    pending().await
}

async fn follow_voters(backup: &Backup) {
    let (node, withheld) = (backup.node(), backup.node().withheld());
    let began = Instant::now();
    while withheld.is_unchecked() {
        let voters =
            node.raft().members().into_iter().filter(|member| member.is_voter && member.node_id != node.node_id());
        let mut answers: FuturesUnordered<_> = voters.map(|voter| oldest_served(node, voter)).collect();
        while let Some(answer) = answers.next().await {
            // Catch up with the leader first, so that this node has every purge that the voter has.
            if let Some(oldest) = answer.filter(|oldest| *oldest < withheld.unchecked_before())
                && backup.try_catch_up().await
            {
                withheld.release_from(oldest);
            }
        }
        sleep(if began.elapsed() > OVERDUE_AFTER { POLL_OVERDUE } else { POLL }).await;
    }
}

/// Returns the oldest revision that `voter` does not withhold, or `None` if that is unknown.
async fn oldest_served(node: &Node, voter: Member) -> Option<u64> {
    match ask(node, Target { node_id: Some(voter.node_id), rpc_addr: voter.info.rpc_addr }).await? {
        Ok(answer) => Some(answer.withheld_before.unwrap_or(0)),
        // Release `15c221b` lacks the call, and withholds nothing.
        Err(status) if status.code() == Code::Unimplemented => Some(0),
        // A voter without `backup-to` cannot check for lost purges. Trust it only if the cluster never had a backup.
        Err(status) => {
            (status.code() == Code::FailedPrecondition && node.store().access().rules().backup().is_none()).then_some(0)
        }
    }
}

/// Asks another node about its backup. Returns `None` on a timeout.
async fn ask(node: &Node, other: Target) -> Option<Result<BackupResponse, Status>> {
    timeout(ANSWER_WITHIN, node.peer(&other).backup(BackupRequest::default())).await.ok()
}

/// Stops withholding if the leader has no `backup-to` and this node's location is new to the cluster.
async fn waive_for_new_backup(backup: &Backup) -> Infallible {
    catch_up(backup).await;
    while !(leader_lacks_backup(backup.node()).await && backup.is_new_location().await.unwrap_or(false)) {
        sleep(READ_INTERVAL).await;
    }
    backup.node().withheld().waive();
    pending().await
}

async fn leader_lacks_backup(node: &Node) -> bool {
    let Leader::Other(node_id, leader) = node.raft().leader() else { return false };
    let answer = ask(node, Target { node_id: Some(node_id), rpc_addr: leader.rpc_addr }).await;
    matches!(answer, Some(Err(status)) if status.code() == Code::FailedPrecondition)
}

/// Waits until this node has every purge that the backup lists.
async fn read_backup(backup: &Backup) {
    sleep(FIRST_READ_AFTER).await;
    while !backup.has_listed_purges().await.unwrap_or(false) {
        sleep(READ_INTERVAL).await;
    }
}

/// Waits until the node has applied every committed entry, and any restore is complete.
async fn catch_up(backup: &Backup) {
    while !backup.try_catch_up().await || backup.node().awaits_restore() {
        sleep(POLL).await;
    }
}

impl Backup {
    /// Returns a warning if this node has been withholding old values for longer than a normal start takes.
    pub(super) fn withheld_warning(&self) -> Option<String> {
        let before = self.node().withheld().overdue_before()?;
        Some(format!(
            "values from before revision {before} are withheld until the backup has been checked for purges. That needs a \
             working backup-to on all nodes. To read them sooner, restart one node without backup-to and read there"
        ))
    }
}
