//! Detects a fork: the Raft log has diverged from the backup.
//!
//! A fork happens when all disks are rolled back, because the backup then has entries that the cluster has lost. The
//! cluster starts a new backup folder, just as a restored cluster does. The old folder stays readable until it expires.
//! The code calls each such folder a line.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::Itertools;
use mokv_base::problems::{Problem, report};
use mokv_base::types::units::millis;
use mokv_node::Freshness;
use mokv_node::backup_link::write_deadline;
use mokv_proto::internal::{Epoch, Gap};
use mokv_raft::identity::fresh_cluster_id;
use mokv_store::access::{Principal, Rules};
use mokv_store::add_gap;

use crate::BackupError;
use crate::format::names::{Note, note_path};
use crate::restore::lineage::{begin_line, line_of};
use crate::target::listing::Outline;
use crate::target::{TargetError, closed};
use crate::upload::lead::Shipper;

/// The facts that a leader uses to decide whether its Raft log has diverged from a backup folder.
#[derive(Clone, Copy)]
pub(super) struct Evidence<'a> {
    pub(super) notes: &'a [Note],
    /// Whether another folder has replaced this folder.
    pub(super) is_closed: bool,
    /// The highest log index in the folder.
    pub(super) reached: u64,
    /// Upper bound for the log indexes that this leader and earlier leaders have uploaded.
    pub(super) index_max: u64,
    /// Whether the folder has a snapshot that this leader has not checked yet.
    pub(super) is_unproven: bool,
    /// The revision and time of this leader's latest upload, if any.
    pub(super) uploaded: Option<ForkPoint>,
}

/// The last point at which the backup and the cluster's Raft log are known to agree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ForkPoint {
    pub(super) revision: u64,
    pub(super) time_ms: u64,
    /// Whether this cluster has kept all its writes. True if the backup diverged because someone started a copy of the
    /// running cluster. False if it diverged because the disks were rolled back.
    pub(super) is_lossless: bool,
}

fn note_of(epoch: &Epoch) -> Note {
    Note::Epoch { index: epoch.index, after_revision: epoch.after_revision, id: epoch.id }
}

fn is_fork(folder: &Outline) -> bool {
    folder.notes.iter().any(|note| matches!(note, Note::Fork { .. }))
}

impl Evidence<'_> {
    /// Returns the point where the Raft log and the backup diverge, or `None` if they agree. `epochs` describes the
    /// Raft log: each epoch is a run of entries from one leader.
    pub(super) fn fork_point(self, epochs: &[Epoch]) -> Option<ForkPoint> {
        let own: Vec<Note> = epochs.iter().map(note_of).collect();
        let shared = own.iter().rposition(|note| self.notes.contains(note));
        // An epoch is a run of log entries from one leader. Its ID is a hash of that epoch and all earlier ones. So the
        // log and the backup can differ only after the last epoch that they share.
        let is_foreign = |index: u64| shared.is_none_or(|shared| index > epochs[shared].index);
        let foreign = self.notes.iter().filter_map(|note| match note {
            Note::Epoch { index, after_revision, .. } if is_foreign(*index) => Some(*after_revision),
            _ => None,
        });
        let (foreign_after, next) = (foreign.min(), epochs.get(shared.map_or(0, |shared| shared + 1)));
        let has_lost_entries =
            self.reached > self.index_max || (self.is_unproven && next.is_some_and(|next| self.reached >= next.index));
        let is_continued = foreign_after.is_none() && !has_lost_entries;
        if is_continued && !self.is_closed {
            return None;
        }
        // The folder matches this log, but was marked as replaced while this leader was uploading to it. Only a copy of
        // the cluster can have done that. The two histories then diverge at this leader's latest upload.
        if is_continued && self.uploaded.is_some() {
            return self.uploaded;
        }
        let Some(end) = shared.map(|shared| next.unwrap_or(&epochs[shared])) else { return Some(ForkPoint::default()) };
        Some(ForkPoint {
            revision: end.after_revision.min(foreign_after.unwrap_or(u64::MAX)),
            time_ms: end.after_ms,
            is_lossless: false,
        })
    }
}

impl Shipper<'_> {
    fn check_term(&self) -> Result<(), BackupError> {
        let is_current = self.backup.node().store().stats().applied.is_some_and(|applied| applied.term == self.term);
        is_current.then_some(()).ok_or_else(|| BackupError::Local("another node has become the leader".into()))
    }

    /// Uploads a marker (`Note::Epoch`) that identifies the log entries written by this leader. Later leaders use it to
    /// detect that their log has diverged from the backup. Call this before uploading the entries up to `index`.
    pub(super) async fn announce(&mut self, index: u64) -> Result<(), BackupError> {
        let epoch = self.backup.node().store().epochs().last().map(note_of);
        self.check_term()?;
        self.index_max = self.index_max.max(index);
        if let Some(note) = epoch.filter(|note| self.epoch.as_ref() != Some(note)) {
            self.backup.target().put(&note_path(&self.folder, &note), Bytes::new()).await?;
            self.epoch = Some(note);
        }
        Ok(())
    }

    /// Moves the backup to a new folder. Does not return on success, because the move cancels this task.
    pub(super) async fn start_line(&mut self, mut shared: ForkPoint) -> Result<(), BackupError> {
        let node = self.backup.node();
        let failed = |error| {
            BackupError::Local(format!(
                "the backup has a history that this cluster does not continue, and a new backup folder cannot be started: {error}"
            ))
        };
        // Confirm the leadership first, because a deposed leader would mistake its successor's uploads for a fork.
        node.state_barrier(Freshness::LINEARIZABLE, write_deadline()).await.map_err(failed)?;
        self.check_term()?;
        if shared.is_lossless {
            if let Err(error) = self.finish_line().await {
                report(
                    Problem::Backup,
                    format_args!(
                        "the final upload to the old backup folder failed, so a restore to the last minute may be refused: {error}"
                    ),
                );
            }
            shared.revision = self.ledger().safe.revision;
        }
        // Find the end of the period whose writes the rollback may have lost. Normally the period ends when this node
        // started. If a running VM was rolled back, it ends now.
        let running_ms = if node.floor().is_unchecked() { millis(self.backup.inner.started.elapsed()) } else { 0 };
        let (line, revision, until_ms) =
            (fresh_cluster_id(node.tasks()), node.store().revision(), self.backup.now_ms().saturating_sub(running_ms));
        tracing::warn!(
            old_folder = self.line,
            new_folder = line,
            shared_revision = shared.revision,
            "the cluster does not continue its backup, probably because its disks were rolled back or copied; starting a new backup folder"
        );
        let gap = Gap {
            after_revision: revision,
            until_revision: revision,
            after_ms: if shared.is_lossless { until_ms } else { shared.time_ms },
            until_ms,
            ..Gap::default()
        };
        let edit = |rules: &mut Rules| {
            if let Some(mut record) = rules.backup().filter(|record| line_of(record) == self.line).cloned() {
                begin_line(&mut record, &line, shared.revision);
                add_gap(&mut record.forks, gap.clone());
                rules.set_backup(record);
            }
            Ok(())
        };
        self.confirm_location().await?;
        // Mark the cluster's other backup folders as closed, so that no leader continues them. Skip this if a running
        // copy of the cluster has just closed this leader's folder. Otherwise the two clusters would keep closing each
        // other's folders forever.
        if self.shipped.is_none() || !closed::is_closed(&**self.backup.target(), &self.line).await? {
            self.close_other_lines(&line).await?;
        }
        node.change_rules(&Principal::Node, edit, write_deadline()).await.map_err(failed)?;
        std::future::pending().await
    }

    /// Uploads the pending log entries to the old backup folder, and records that the folder is complete up to now.
    async fn finish_line(&mut self) -> Result<(), BackupError> {
        // Read the clock before uploading, because writes that arrive during the upload do not reach this backup
        // folder.
        let time_ms = self.backup.now_ms();
        self.add_log().await?;
        self.alive = None;
        self.note_alive(time_ms).await
    }

    /// Records in the backup that the current folder has replaced the previous one. Idempotent.
    pub(super) async fn link_line(&self, notes: &[Note]) -> Result<(), BackupError> {
        let (record, target) = (self.record(), &**self.backup.target());
        let Some(parent) = record.ancestors.first().filter(|_| record.line == self.line) else { return Ok(()) };
        let fork = Note::Fork { revision: record.shared_revision, parent: parent.clone() };
        if !closed::successors(target, parent).await?.contains(&self.line) {
            closed::close(target, parent, &self.line).await?;
        }
        if !notes.contains(&fork) {
            target.put(&note_path(&self.folder, &fork), Bytes::new()).await?;
        }
        if self.ledger().abandoned_lines.is_empty() && self.backup.recent_fork_ms().is_some() {
            self.list_abandoned(parent).await;
        }
        Ok(())
    }

    /// Lists this cluster's backup folders, including those abandoned after disk rollbacks. Excludes the folders of
    /// other clusters, even if they are related through a restore.
    async fn lines_of_cluster(&self) -> Result<BTreeMap<String, Outline>, TargetError> {
        let lines = [self.line.clone()].into_iter().chain(self.record().ancestors);
        let own: Vec<String> = lines.take_while_inclusive(|line| *line != self.cluster_id).collect();
        let mut related = self.backup.related_lines(&own).await?.outlines;
        let restored = related
            .iter()
            .filter(|(line, outline)| !own.contains(line) && outline.began_ms().is_some() && !is_fork(outline));
        let restored: Vec<String> = restored.map(|(line, _)| line.clone()).collect();
        let is_restored = |note: &Note| matches!(note, Note::Origin { ancestor, .. } if restored.contains(ancestor));
        related.retain(|line, outline| !restored.contains(line) && !outline.notes.iter().any(is_restored));
        Ok(related)
    }

    /// Marks the backup folders from earlier rollbacks as replaced by the new folder `line`.
    ///
    /// Without the mark, a cluster started from an old disk image would keep using one of those folders. It would then
    /// never see the purges and other changes in `line`.
    async fn close_other_lines(&self, line: &str) -> Result<(), BackupError> {
        let target = &**self.backup.target();
        for (other, outline) in self.lines_of_cluster().await? {
            if other != self.line && is_fork(&outline) && !closed::is_closed(target, &other).await? {
                closed::close(target, &other, line).await?;
            }
        }
        Ok(())
    }

    /// Finds the backup folders that may contain writes lost in a rollback, so that the backup status can show them.
    ///
    /// These are the previous folder, `parent`, and the folders abandoned in other rollbacks. Errors are ignored,
    /// because the next backup check tries again.
    async fn list_abandoned(&self, parent: &String) {
        let Ok(mut lines) = self.lines_of_cluster().await else { return };
        let ancestors = self.record().ancestors;
        lines.retain(|line, _| line == parent || (*line != self.line && !ancestors.contains(line)));
        let newest_first = lines.into_iter().sorted_by_key(|(_, outline)| Reverse(outline.began_ms()));
        let abandoned = newest_first.map(|(line, _)| line).collect();
        self.backup.inner.ledger.send_modify(|ledger| ledger.abandoned_lines = abandoned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(index: u64, id: u64) -> Epoch {
        Epoch { index, id, after_revision: index - 1, ..Epoch::default() }
    }

    /// Returns the shared revision if a new leader at index 100 finds a fork. Its epochs begin at 10 and at 20.
    fn fork(notes: &[Note], reached: u64) -> Option<u64> {
        let evidence = Evidence { notes, is_closed: false, reached, index_max: 100, is_unproven: true, uploaded: None };
        evidence.fork_point(&[epoch(10, 1), epoch(20, 2)]).map(|shared| shared.revision)
    }

    #[test]
    fn a_new_leader_does_not_continue_a_closed_folder() {
        let epochs = [epoch(10, 1), epoch(20, 2)];
        let notes = &[note_of(&epochs[0])];
        let evidence =
            Evidence { notes, is_closed: true, reached: 19, index_max: 100, is_unproven: true, uploaded: None };
        assert_eq!(evidence.fork_point(&epochs).map(|shared| shared.revision), Some(19));
    }

    #[test]
    fn a_running_leader_shares_all_its_uploads_with_a_folder_that_a_copy_has_closed() {
        let (epochs, uploaded) = ([epoch(10, 1)], Some(ForkPoint { revision: 49, time_ms: 7, is_lossless: true }));
        let notes = &[note_of(&epochs[0])];
        let shared = |reached| {
            Evidence { notes, is_closed: true, reached, index_max: 50, is_unproven: false, uploaded }
                .fork_point(&epochs)
        };
        assert_eq!(shared(50), uploaded);
        assert_eq!(shared(51).map(|shared| shared.revision), Some(9), "a running VM was rolled back");
    }

    #[test]
    fn a_fork_is_found_even_if_the_live_log_has_overtaken_the_backup() {
        let note = |index, id| note_of(&epoch(index, id));
        assert_eq!(fork(&[], 9), None, "the backup of an earlier release");
        assert_eq!(fork(&[note(1, 7), note(10, 1)], 19), None);
        assert_eq!(fork(&[note(20, 2)], 100), None);
        assert_eq!(fork(&[note(10, 1)], 20), Some(19), "an image of a running node");
        assert_eq!(fork(&[note(10, 1), note(20, 3)], 19), Some(19), "an image of a stopped node");
        assert_eq!(fork(&[note(10, 1), note(15, 3)], 16), Some(14), "an older image ran in between");
        assert_eq!(fork(&[note(20, 2)], 101), Some(19));
        assert_eq!(fork(&[], 10), Some(0), "nothing is proven");
    }
}
