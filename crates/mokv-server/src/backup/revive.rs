//! Automatically restores a new cluster from the latest backup, for example after all disks were lost.
//!
//! The cluster first forms normally, with an empty store. Its leader then writes the backup's data as ordinary log
//! entries, so bootstrapping and the log need no special handling.
//!
//! All nodes reject clients until the restore is complete. If the leader changes, the new leader starts over. This is
//! safe because no client has written anything yet.

use std::sync::Arc;
use std::time::Duration;

use mokv_proto::internal::access_rules::Restore;
use mokv_proto::internal::{Compact, GrantLease, Set};
use tokio::time::{Instant, sleep};

use super::load::{Restored, load};
use super::target::Target;
use super::{BackupError, Moment, find_cluster};
use crate::node::Node;
use crate::store::access::{Asker, Rules};
use crate::store::command::{self, Command, Op};
use crate::store::features::LATER_BEGINNING;
use crate::store::{ChunkLimit, ClusterTime, KeyRange, Store};
use crate::types::error::RequestError;
use crate::types::units::millis;

/// Delay before retrying a failed restore.
const RETRY: Duration = Duration::from_secs(2);

/// Interval for checking whether this node has become the leader of a cluster that needs to be restored.
const POLL: Duration = Duration::from_millis(100);

/// Timeout for writing one batch of restored data.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// Amount by which a restore advances the revision counter, so that clients never see a revision number reused. It must
/// exceed the number of writes that the old cluster made after its last backup upload.
const REVISIONS_SKIPPED: u64 = 1_000_000_000;

/// Maximum number and total size of the key-value pairs written in one batch.
const GROUP: ChunkLimit = ChunkLimit { entries_max: 500, bytes_max: 512 << 10 };

/// An error during an automatic restore. The restore is retried from the beginning.
#[derive(Debug, thiserror::Error)]
enum ReviveError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Write(#[from] RequestError),
}

/// Restores the backup in `target` if this node becomes the leader of a new cluster. Returns once the cluster no longer
/// needs a restore.
pub async fn run(node: Node, target: Arc<dyn Target>) {
    let mut last_error = String::new();
    loop {
        sleep(POLL).await;
        let is_in_cluster = node.store().stats().applied.is_some() && node.store().feature_level() >= LATER_BEGINNING;
        if !is_in_cluster {
            continue;
        }
        if !node.awaits_restore() {
            return;
        }
        if !node.raft().is_leader() {
            continue;
        }
        match revive(&node, &*target).await {
            Ok(Some(revision)) => {
                tracing::info!(revision, from = target.name(), "restored the new cluster from the backup")
            }
            Ok(None) => tracing::warn!(from = target.name(), "no backup found; the new cluster starts empty"),
            Err(error) => {
                let error = error.to_string();
                if error != last_error {
                    tracing::warn!(%error, "failed to restore the backup; the cluster rejects clients until a retry succeeds");
                }
                last_error = error;
                sleep(RETRY).await;
            }
        }
    }
}

/// Writes the backup's latest state into the cluster. Returns the backup's revision, or `None` if there is no backup.
async fn revive(node: &Node, target: &dyn Target) -> Result<Option<u64>, ReviveError> {
    let own = node.data_dir().identity().cluster_id;
    let folder = match find_cluster(target, own.as_deref()).await {
        Err(BackupError::Empty(_)) => {
            finish(node, None).await?;
            return Ok(None);
        }
        folder => folder?,
    };
    let Restored { store, .. } = load(target, &folder, Moment::Newest).await?;
    change_rules(node, |rules| rules.set_restore(Restore::UnderWay)).await?;
    let (revision, began) = (store.stats().revision, store.stats().cluster_time);
    let begin = revision.saturating_add(REVISIONS_SKIPPED);
    write(node, vec![command::begin_revisions_at(begin)]).await?;
    // Compact all earlier revisions, so that a client that resumes an old watch is forced to list the keys again.
    write(node, vec![command::of(Op::Compact(Compact { revision: begin }))]).await?;
    let leases = store.leases().into_iter().map(|lease| {
        let (ttl_ms, owner) = (millis(lease.ttl), store.lease_owner(lease.id));
        let owner = owner.map(|owner| owner.to_string()).unwrap_or_default();
        command::of(Op::GrantLease(GrantLease { lease_id: lease.id, ttl_ms, owner }))
    });
    for lease in leases {
        // Ignore errors, because an earlier restore attempt may already have granted this lease.
        drop(write(node, vec![lease]).await);
    }
    write_pairs(node, &store, began).await?;
    finish(node, Some(&store)).await?;
    node.tasks().free(store);
    Ok(Some(revision))
}

async fn write_pairs(node: &Node, store: &Store, began: ClusterTime) -> Result<(), ReviveError> {
    let Ok(view) = store.view(store.stats().revision) else { return Ok(()) };
    let mut rest = Some(KeyRange::all());
    while let Some(range) = rest {
        let chunk = view.scan(&range, GROUP);
        let sets = chunk.pairs.into_iter().map(|pair| {
            let left =
                pair.record.deadline.map(|deadline| deadline.as_millis().saturating_sub(began.as_millis()).max(1));
            let set = Set {
                key: pair.key,
                value: pair.record.value,
                lease_id: pair.record.lease_id,
                ttl_ms: left.unwrap_or(0),
                ..Set::default()
            };
            command::of(Op::Set(set))
        });
        write(node, sets.collect()).await?;
        rest = chunk.next.map(|key| range.starting_at(key));
    }
    Ok(())
}

/// Installs the access rules from the backup and marks the restore as done, so that nodes start serving clients.
async fn finish(node: &Node, store: Option<&Store>) -> Result<(), ReviveError> {
    let restored = store.map(|store| store.access().rules().clone());
    change_rules(node, |rules| {
        if let Some(restored) = restored.clone().filter(|restored| *restored != Rules::default()) {
            *rules = restored;
        }
        rules.set_restore(Restore::Done);
    })
    .await
}

async fn change_rules(node: &Node, edit: impl Fn(&mut Rules)) -> Result<(), ReviveError> {
    let edit = |rules: &mut Rules| {
        edit(rules);
        Ok(())
    };
    Ok(node.change_rules(&Asker::Node, edit, Instant::now() + WRITE_MAX).await?)
}

async fn write(node: &Node, commands: Vec<Command>) -> Result<(), ReviveError> {
    for outcome in node.write_all(&Asker::Node, commands, Instant::now() + WRITE_MAX).await {
        outcome?;
    }
    Ok(())
}
