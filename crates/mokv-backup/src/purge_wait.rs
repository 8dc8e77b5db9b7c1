//! Lowers the node's [`Floor`] after a start. The floor falls to 0 once the node is known to have every purge:
//!
//! - The node is the leader, has checked the backup, and has repeated any lost purges (`upload/lead.rs`).
//! - Another voter has passed the check. A rolling restart therefore does not depend on the backup.
//! - The node finds no purge in the backup that it lacks. This needs neither a leader nor write access.
//!
//! While a new backup is turned on, other nodes serve all old values anyway. This node then serves them too, until it
//! finds a lost purge.

use std::future::ready;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use mokv_base::types::NodeId;
use mokv_node::Node;
use mokv_node::backup_link::Floor;
use mokv_proto::internal::{BackupRequest, BackupResponse};
use mokv_raft::Leader;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::Backup;
use crate::restore::purges::PurgeCheck;

/// Delay before this node itself checks the backup for purges that a rollback has undone. Usually the leader's check
/// finishes first.
const FIRST_READ_AFTER: Duration = Duration::from_millis(500);

/// Interval between further reads of the backup.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for another voter's answer.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// Intervals for polling the other voters, before and after the floor is overdue.
const POLL: Duration = Duration::from_millis(50);
const POLL_OVERDUE: Duration = Duration::from_secs(1);

/// Raises the floor above all revisions, and spawns the task that lowers it.
pub(crate) fn begin(backup: &Backup) {
    backup.node().floor().raise();
    backup.node().tasks().spawn(run(backup.clone()));
}

async fn run(backup: Backup) {
    let floor = backup.node().floor();
    tokio::select! {
        biased;
        () = floor.until_checked() => {}
        () = follow_cluster(&backup) => {}
        () = read_backup(&backup) => floor.lower(0),
    }
}

/// Lowers the floor to the store's revision once this node has caught up, and then to the floor of any other voter.
async fn follow_cluster(backup: &Backup) {
    let (node, floor) = (backup.node(), backup.node().floor());
    catch_up(backup).await;
    floor.start_at(node.store().revision());
    let mut has_warned = false;
    while floor.is_unchecked() {
        let mut answers = ask_voters(node);
        while let Some(answer) = answers.next().await {
            // Catch up with the leader first, because that voter may have applied purges that this node still lacks.
            if let Some(revision) = answer.ok().and_then(|answer| answer.withheld_before)
                && revision < floor.unchecked_before()
                && backup.try_catch_up().await
            {
                floor.lower(revision);
            }
        }
        if let Some(warning) = backup.withheld_warning().filter(|_| !has_warned) {
            tracing::warn!("{warning}");
            has_warned = true;
        }
        sleep(if has_warned { POLL_OVERDUE } else { POLL }).await;
    }
}

/// Asks all other voters about their backup, and yields the answers that arrive in time.
fn ask_voters(node: &Node) -> impl Stream<Item = Result<BackupResponse, Status>> {
    let voters = node.raft().members().into_iter().filter(|member| member.is_voter && member.node_id != node.node_id());
    let calls = voters.map(|voter| ask(node, voter.node_id, voter.info.rpc_addr));
    calls.collect::<FuturesUnordered<_>>().filter_map(ready)
}

/// Asks another node about its backup. Returns `None` on a timeout.
async fn ask(node: &Node, node_id: NodeId, rpc_addr: String) -> Option<Result<BackupResponse, Status>> {
    node.ask_about_backup(node_id, rpc_addr, BackupRequest::default(), Instant::now() + ANSWER_WITHIN).await
}

/// Returns whether the cluster has never had a backup, and another voter still runs without `backup-to`. That voter
/// serves old values without checking the backup for purges.
async fn is_turning_backup_on(node: &Node) -> bool {
    let never_had_backup = node.store().access().rules().backup().is_none();
    never_had_backup && ask_voters(node).any(|answer| ready(lacks_backup(answer))).await
}

fn lacks_backup(answer: Result<BackupResponse, Status>) -> bool {
    answer.is_err_and(|status| status.code() == Code::FailedPrecondition)
}

async fn leader_lacks_backup(node: &Node) -> bool {
    let Leader::Other(node_id, leader) = node.raft().leader() else { return false };
    ask(node, node_id, leader.rpc_addr).await.is_some_and(lacks_backup)
}

/// Polls the backup until this node has applied every purge recorded there. Old values are then safe to serve.
async fn read_backup(backup: &Backup) {
    let (node, mut is_caught_up, mut has_failed) = (backup.node(), false, false);
    sleep(FIRST_READ_AFTER).await;
    loop {
        let check = backup.check_purges().await.unwrap_or(PurgeCheck::Unknown);
        if check == PurgeCheck::Passed {
            return;
        }
        // Catch up with the leader and check again. This node may lack log entries that purge keys, or that record
        // where the backup was stored before.
        if !is_caught_up {
            is_caught_up = timeout(READ_INTERVAL, catch_up(backup)).await.is_ok();
            continue;
        }
        has_failed |= check == PurgeCheck::Failed;
        if has_failed {
            node.floor().set_waived(false);
        } else if is_turning_backup_on(node).await
            || (check == PurgeCheck::NewLocation && leader_lacks_backup(node).await)
        {
            node.floor().set_waived(true);
        }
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
    /// Returns a warning if reads of old values have been blocked for longer than a normal startup takes.
    pub(crate) fn withheld_warning(&self) -> Option<String> {
        let node = self.node();
        match node.floor().overdue()? {
            Floor::UNKNOWN => (node.store().revision() > 0 && !node.awaits_restore()).then(|| {
                "all old values are withheld until this node has reached a leader, or has checked the backup for purges".into()
            }),
            floor => Some(format!(
                "values from before revision {floor} are withheld until the backup has been checked for purges. That needs a \
                 working backup-to on all nodes. A node that is restarted without backup-to serves them to all clients"
            )),
        }
    }
}
