//! Keeps purges in force across a rollback of the disks, or a restore to a time before them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::backup::BackupError;
use crate::backup::format::names::{Note, is_cluster_id, note_path};
use crate::backup::format::purges::encode_purges;
use crate::backup::restore::lineage::Cluster;
use crate::backup::target::listing::Outline;
use crate::backup::upload::lead::Shipper;
use crate::store::access::{Principal, Rules};
use crate::store::features::{KEPT_VERSIONS, RECORDED_PURGES};
use crate::store::{KeyRange, command};

/// Timeout for repeating one purge.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The purges that older backup folders have and the cluster lacks.
#[derive(Default)]
struct LostPurges {
    keys: BTreeSet<Bytes>,
    /// Further keys may have been purged up to this Unix time in milliseconds. 0 if `keys` is complete.
    unknown_until_ms: u64,
}

impl Shipper<'_> {
    /// Uploads the list of purged keys if it has changed. `index` is that of the last applied entry.
    ///
    /// An empty list is uploaded too, so that a missing list always means "unknown".
    pub(super) async fn put_purges(&mut self, index: u64) -> Result<(), BackupError> {
        let (purges, target) = (self.backup.node().store().purges(), &**self.backup.target());
        if Some(purges.count) == self.purges {
            return Ok(());
        }
        target.put(&note_path(&self.folder, &Note::Purges(index)), encode_purges(&purges)).await?;
        // Delete the older lists. Otherwise a reader would use an outdated list if the new one were lost.
        let notes = Outline::read(target, &self.folder, u64::MAX).await?.notes;
        let older = notes.iter().filter(|note| matches!(note, Note::Purges(at) if *at < index));
        let paths: Vec<String> = older.map(|note| note_path(&self.folder, note)).collect();
        // Ignore an error, because the retention task also deletes old lists, and reports its failures.
        drop(target.delete_all(&paths).await);
        self.purges = Some(purges.count);
        Ok(())
    }

    /// Repeats any purge that a rollback or a restore has undone. The purged keys are listed in the older backup
    /// folders. Call this before the first snapshot, which makes those folders available to `mokv restore`.
    pub(super) async fn repeat_lost_purges(&self) -> Result<(), BackupError> {
        let (node, lost) = (self.backup.node(), self.find_lost_purges().await?);
        let failed = |error| BackupError::Local(format!("failed to repeat a purge that the cluster has lost: {error}"));
        for key in lost.keys {
            let deadline = Instant::now() + TIMEOUT;
            node.require_level(KEPT_VERSIONS, "purges", deadline).await.map_err(failed)?;
            node.write(&Principal::Node, command::purge_versions(key.clone()), deadline).await.map_err(failed)?;
            let key = KeyRange::key(key).in_words();
            tracing::warn!(
                "repeated the purge of {key}, which a restore or a rollback had undone; check that its current value is not the purged one"
            );
        }
        if lost.unknown_until_ms <= self.record().purges_unknown_until_ms {
            return Ok(());
        }
        let edit = |rules: &mut Rules| {
            let mut record = rules.backup().cloned().unwrap_or_else(|| self.record());
            record.purges_unknown_until_ms = record.purges_unknown_until_ms.max(lost.unknown_until_ms);
            rules.set_backup(record);
            Ok(())
        };
        let deadline = Instant::now() + TIMEOUT;
        node.require_level(RECORDED_PURGES, "purges", deadline).await.map_err(failed)?;
        node.change_rules(&Principal::Node, edit, deadline).await.map_err(failed)
    }

    async fn find_lost_purges(&self) -> Result<LostPurges, BackupError> {
        let (target, ancestors) = (&**self.backup.target(), self.record().ancestors);
        let (known, mut lost) = (self.backup.node().store().purges(), LostPurges::default());
        if ancestors.is_empty() {
            return Ok(lost);
        }
        let is_common_origin =
            |note: &Note| matches!(note, Note::Origin { ancestor, .. } if ancestors.contains(ancestor));
        for line in target.folders().await?.into_iter().filter(|line| is_cluster_id(line) && *line != self.line) {
            let folder = format!("{line}/");
            let outline = match Outline::read(target, &folder, u64::MAX).await {
                // The folder of an unrelated cluster may belong to another user.
                Err(error) if !ancestors.contains(&line) => {
                    tracing::warn!(%error, "cannot look for purges in the backup of another cluster");
                    continue;
                }
                outline => outline?,
            };
            if !ancestors.contains(&line) && !outline.notes.iter().any(is_common_origin) {
                continue;
            }
            let unknown_until_ms = match self.backup.purges_in(&folder, &outline).await {
                Ok(list) => {
                    lost.keys.extend(list.missing_from(&known));
                    if list.evicted_ms > known.evicted_ms { list.evicted_ms } else { 0 }
                }
                Err(error @ BackupError::Target(_)) => return Err(error),
                Err(error) => {
                    // A cluster that never completed a backup has uploaded no purge.
                    let Some(cluster) = Cluster::read(target, line).await? else { continue };
                    tracing::warn!(folder, %error, "cannot read the purges of an earlier cluster");
                    cluster.last_ms
                }
            };
            lost.unknown_until_ms = lost.unknown_until_ms.max(unknown_until_ms);
        }
        Ok(lost)
    }
}
