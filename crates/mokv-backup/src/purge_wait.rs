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
use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::NodeId;
use mokv_base::types::backoff::Backoff;
use mokv_node::Node;
use mokv_node::backup_link::{ANSWER_TIMEOUT, Floor, POLL};
use mokv_proto::internal::{BackupRequest, BackupResponse};
use mokv_raft::Leader;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::restore::purges::PurgeCheck;
use crate::{Backup, RETRY_MIN};

/// Longest pause between two questions to the other voters, and between two reads of the backup.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Runs until the floor is 0.
pub(crate) async fn run(backup: &Backup) {
    let floor = backup.node().floor();
    tokio::select! {
        biased;
        () = floor.until_checked() => {}
        () = follow_cluster(backup) => {}
        () = read_backup(backup) => floor.lower(0),
    }
}

/// Lowers the floor to the store's revision once this node has caught up, and then to the floor of any other voter.
async fn follow_cluster(backup: &Backup) {
    let (node, floor, mut tracker) = (backup.node(), backup.node().floor(), Tracker::new(Problem::Backup));
    while !backup.try_catch_up().await || node.awaits_restore() {
        tracker.set(withheld_warning(node));
        sleep(POLL).await;
    }
    floor.start_at(node.store().revision());
    let mut backoff = Backoff::new(POLL, PAUSE_MAX);
    while floor.is_unchecked() {
        tracker.set(withheld_warning(node));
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
        sleep(backoff.pause()).await;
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
    node.ask_about_backup(node_id, rpc_addr, BackupRequest::default(), Instant::now() + ANSWER_TIMEOUT).await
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
    let (node, mut backoff, mut has_failed) = (backup.node(), Backoff::new(RETRY_MIN, PAUSE_MAX), false);
    loop {
        // Pause first, because the leader's check usually finishes before this one is needed.
        sleep(backoff.pause()).await;
        // Before it has caught up, this node may lack log entries that purge keys, or that record where the backup was
        // stored before. Only a check that passes counts then.
        let is_caught_up = node.floor().unchecked_before() != Floor::UNKNOWN;
        let check = backup.check_purges().await.unwrap_or(PurgeCheck::Unknown);
        if check == PurgeCheck::Passed {
            return;
        }
        if !is_caught_up {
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
    }
}

/// Returns a warning if reads of old values have been blocked for longer than a normal startup takes.
fn withheld_warning(node: &Node) -> Option<String> {
    match node.floor().overdue()? {
        Floor::UNKNOWN => (node.store().revision() > 0 && !node.awaits_restore()).then(|| {
            "all old values are withheld until this node has reached a leader, or has checked the backup for purges"
                .into()
        }),
        floor => Some(format!(
            "values from before revision {floor} are withheld until the backup has been checked for purges. That needs a \
             working backup-to on all nodes. A node that is restarted without backup-to serves them to all clients"
        )),
    }
}
