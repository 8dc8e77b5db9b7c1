//! Records purges in the backup, and repeats them if a disk rollback or a restore to an earlier time has undone them.

use std::fmt::Display;

use mokv_base::types::units::timestamp;
use mokv_node::backup_link::write_deadline;
use mokv_store::access::{Principal, Rules};
use mokv_store::{KeyRange, command, purged_by_user_ms};

use crate::BackupError;
use crate::format::names::{Note, note_path};
use crate::format::purges::encode_purges;
use crate::restore::lineage::moved_without_loss;
use crate::restore::purges::LostPurges;
use crate::target::listing::Outline;
use crate::upload::lead::Shipper;

const REPEAT: &str = "Repeat any purge that the last restore or rollback has undone";

impl Shipper<'_> {
    /// Uploads the list of purged keys if it has changed.
    ///
    /// An empty list is uploaded too, so that a missing list always means "unknown".
    pub(super) async fn put_purges(&mut self) -> Result<(), BackupError> {
        let (purges, target) = (self.backup.node().store().purges(), &**self.backup.target());
        if Some(purges.count) == self.purges {
            return Ok(());
        }
        // Use the applied index as the list's name, because readers choose the list with the highest index.
        let index = self.backup.node().store().stats().applied.map_or(0, |applied| applied.index);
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

    /// Repeats the purges that a disk rollback or a restore has undone. Reads them from the older backup folders.
    ///
    /// Call this before uploading the first snapshot. Once that snapshot exists, `mokv restore` can read the older
    /// folders, and could return a purged value from them.
    pub(super) async fn repeat_lost_purges(&self) -> Result<(), BackupError> {
        let (node, record) = (self.backup.node(), self.record());
        let is_after_start = node.floor().is_unchecked();
        let mut lost = self.backup.find_lost_purges(&record.ancestors, &self.line).await?;
        // If the backup moved to a new folder without a rollback or a restart, this cluster has lost no purges. Discard
        // the purges that were found, because they may come from a test copy of the cluster. Keep only the names of the
        // missing backup folders, for a warning.
        if moved_without_loss(&record) && !is_after_start {
            lost = LostPurges { missing_lines: lost.missing_lines, ..LostPurges::default() };
        }
        if lost.unknown_until_ms <= record.purges_unknown_until_ms {
            lost.unknown_until_ms = 0;
        }
        // Do not warn again about missing backup folders that the recorded warning already names. A restore to an
        // earlier time can erase that record, and the warning is then repeated.
        if lost.missing_lines.iter().all(|line| record.purge_advice.contains(line)) {
            lost.missing_lines.clear();
        }
        // Search for purged values that have come back. Do this before repeating any purge, because a purge compacts
        // the history that the search needs.
        let revived = self.backup.find_revived(&lost, record.ancestors.first().unwrap_or(&self.line)).await;
        let is_unchecked = is_after_start && self.had_record && !lost.has_folders && !self.has_list().await?;
        // Record the advice for the operator before repeating the purges. In the opposite order, a leader change
        // between the two steps would lose the advice.
        self.record_advice(advice(&lost, is_unchecked), lost.unknown_until_ms).await?;
        for (key, purges) in &lost.by_key {
            let original_ms = purges.iter().map(purged_by_user_ms).max();
            let revived = revived.get(key).cloned();
            let purge = command::repeat_purge(key.clone(), revived.as_deref(), original_ms);
            node.write(&Principal::Node, purge, write_deadline()).await.map_err(failed)?;
            let key = KeyRange::key(key.clone()).in_words();
            tracing::warn!("repeated the purge of {key}, which a restore or a rollback had undone");
            if revived.is_some() {
                tracing::warn!("the current value of {key} may be a purged one: replace it");
            }
        }
        Ok(())
    }

    /// Copies a [`Note::UnknownPurges`] marker from `notes` into the replicated state. The marker says that the list of
    /// purges is incomplete.
    pub(super) async fn record_unknown_purges(&self, notes: &[Note]) -> Result<(), BackupError> {
        let unknown_until_ms = self.backup.purges_unknown_until_ms(notes);
        if unknown_until_ms <= self.backup.purges_unknown_until_ms(&[]) {
            return Ok(());
        }
        self.record_advice(incomplete_before(unknown_until_ms), unknown_until_ms).await
    }

    /// Returns whether this cluster's backup folder contains a list of purged keys.
    async fn has_list(&self) -> Result<bool, BackupError> {
        Ok(Outline::read(&**self.backup.target(), &self.folder, u64::MAX).await?.purges().is_some())
    }

    /// Logs `advice`, and records it for `mokv backup status`. Does nothing if it is empty.
    async fn record_advice(&self, advice: String, unknown_until_ms: u64) -> Result<(), BackupError> {
        if advice.is_empty() {
            return Ok(());
        }
        tracing::warn!("{advice}");
        let (record, now_ms) = (self.record(), self.backup.now_ms());
        let edit = |rules: &mut Rules| {
            let mut record = rules.backup().unwrap_or(&record).clone();
            record.purges_unknown_until_ms = record.purges_unknown_until_ms.max(unknown_until_ms);
            (record.purge_advice, record.purge_advice_ms) = (advice.clone(), now_ms);
            rules.set_backup(record);
            Ok(())
        };
        self.backup.node().change_rules(&Principal::Node, edit, write_deadline()).await.map_err(failed)
    }
}

fn failed(error: impl Display) -> BackupError {
    BackupError::Local(format!("failed to repeat a purge that the cluster has lost: {error}"))
}

/// Returns what the operator still has to do after the `lost` purges were repeated. Empty if nothing is left.
fn advice(lost: &LostPurges, is_unchecked: bool) -> String {
    let incomplete: Option<String> = match lost.unknown_until_ms {
        0 if is_unchecked => Some("the location had no earlier backup to check for purges. If the cluster was restored or rolled back, repeat any purge that this has undone".into()),
        0 if !lost.missing_lines.is_empty() => Some(format!(
            "the purges of another copy of this cluster are unknown, because its backup folder is gone or damaged ({}). Repeat any purge that was made there, unless it was only a test",
            lost.missing_lines.join(", ")
        )),
        0 => lost.is_rebuilt.then(|| format!("the old backup has lost its list of purged keys. {REPEAT}")),
        until_ms => Some(incomplete_before(until_ms)),
    };
    incomplete.unwrap_or_default()
}

fn incomplete_before(time_ms: u64) -> String {
    format!(
        "the list of purged keys is incomplete before {}, so only `mokv snapshot restore` can read earlier states. {REPEAT}",
        timestamp(time_ms)
    )
}
