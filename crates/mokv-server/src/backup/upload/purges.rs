//! Keeps purges in force across a rollback of the disks, or a restore to a time before them.

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message;
use tokio::time::Instant;

use crate::backup::BackupError;
use crate::backup::format::names::{Note, is_cluster_id, note_path};
use crate::backup::restore::source::fetch_purges;
use crate::backup::target::listing::Outline;
use crate::backup::upload::lead::Shipper;
use crate::store::access::Principal;
use crate::store::features::KEPT_VERSIONS;
use crate::store::{KeyRange, command};

/// Timeout for repeating one purge.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Shipper<'_> {
    /// Uploads the list of purged keys if it has changed. `index` is that of the last uploaded entry.
    pub(super) async fn put_purges(&mut self, index: u64) -> Result<(), BackupError> {
        let purges = self.backup.node().store().purges();
        if purges.count != self.purges {
            let path = note_path(&self.folder, &Note::Purges(index));
            self.backup.target().put(&path, purges.export().encode_to_vec().into()).await?;
            self.purges = purges.count;
        }
        Ok(())
    }

    /// Repeats any purge that a rollback or a restore has undone. The purged keys are listed in the older backup
    /// folders. Call this before the first snapshot, which makes those folders available to `mokv restore`.
    pub(super) async fn repeat_lost_purges(&self) -> Result<(), BackupError> {
        let (node, target, ancestors) = (self.backup.node(), &**self.backup.target(), self.record().ancestors);
        if ancestors.is_empty() {
            return Ok(());
        }
        let is_common_origin =
            |note: &Note| matches!(note, Note::Origin { ancestor, .. } if ancestors.contains(ancestor));
        let (known, mut keys) = (node.store().purges(), BTreeSet::new());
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
            if ancestors.contains(&line) || outline.notes.iter().any(is_common_origin) {
                match fetch_purges(target, &folder, &outline).await? {
                    Ok(list) => keys.extend(list.missing_from(&known)),
                    Err(problem) => tracing::warn!(
                        folder,
                        problem,
                        "cannot read the purges of an earlier cluster; repeat any that were made after the restored moment"
                    ),
                }
            }
        }
        let failed = |error| BackupError::Local(format!("failed to repeat a purge that the cluster has lost: {error}"));
        for key in keys {
            let deadline = Instant::now() + TIMEOUT;
            node.require_level(KEPT_VERSIONS, "purges", deadline).await.map_err(failed)?;
            node.write(&Principal::Node, command::purge_versions(key.clone()), deadline).await.map_err(failed)?;
            let key = KeyRange::key(key).in_words();
            tracing::warn!(
                "repeated the purge of {key}, which a restore or a rollback had undone; check that its current value is not the purged one"
            );
        }
        Ok(())
    }
}
