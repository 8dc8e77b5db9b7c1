//! Reads the lists of purged keys from the backup, and finds the purges that a restore or a disk rollback has undone.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_base::problems::{Problem, report};
use mokv_proto::internal::Purge;
use mokv_store::{Purges, Store, command, purged_by_user_ms};

use crate::format::names::{Note, is_cluster_id, note_path};
use crate::format::purges::decode_purges;
use crate::restore::lineage::{ClusterSummary, RESTORED_REVISION_MIN, own_record};
use crate::restore::load::{Restored, Restoring, apply_to_copy};
use crate::restore::source::fetch;
use crate::target::listing::Outline;
use crate::target::{Target, TargetError, closed, marker};
use crate::{Backup, BackupError, Moment};

/// The purges of one backup folder.
#[derive(Default)]
pub(crate) struct FolderPurges {
    pub(crate) list: Purges,
    /// Whether `list` was rebuilt from the log because the stored list was lost. A rebuilt list may be incomplete.
    is_rebuilt: bool,
}

/// Purges that are recorded in the backup but missing from this node's store.
#[derive(Default)]
pub(crate) struct LostPurges {
    /// The lost purges of each key. A key has several if it was purged in several backup folders.
    pub(crate) by_key: BTreeMap<Bytes, Vec<Purge>>,
    /// Purges older than this Unix time in milliseconds may be missing from `by_key`. 0 if none is missing.
    pub(crate) unknown_until_ms: u64,
    /// Whether any backup folder had lost its list of purges, so that the list was rebuilt from the log.
    pub(crate) is_rebuilt: bool,
    /// Whether the search found at least one backup folder to read purges from.
    pub(crate) has_folders: bool,
    /// Names of backup folders whose purges are unknown, because the folder is gone or has lost its metadata (`Note`).
    pub(crate) missing_lines: Vec<String>,
}

/// The result of [`Backup::related_lines`].
#[derive(Default)]
pub(crate) struct RelatedLines {
    /// The listing of each requested backup folder, and of each folder that a restore or rollback has derived from
    /// one. Keyed by folder name.
    pub(crate) outlines: BTreeMap<String, Outline>,
    /// Names of newer backup folders that are gone or have lost their metadata (`Note`), so their purges are unknown.
    /// Includes only folders that replaced a requested folder, directly or indirectly.
    missing: Vec<String>,
    /// Errors from listing the requested backup folders and the folders that have replaced them.
    pub(crate) errors: Vec<TargetError>,
    /// Errors from listing the backup folders that are not known to be related to the requested ones. An unreadable
    /// folder may still be related, for example through a restore.
    pub(crate) other_errors: Vec<TargetError>,
    /// Backup folders that belong to a restored cluster but have lost their metadata (`Note`). It is unknown which
    /// backup such a cluster was restored from. Maps each folder name to the revision of its newest snapshot.
    pub(crate) without_notes: BTreeMap<String, u64>,
}

/// The result of [`Backup::check_purges`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PurgeCheck {
    /// The node has applied every purge in the backup.
    Passed,
    /// The node lacks a purge, or the backup has lost its list of purges.
    Failed,
    /// The cluster has never used this location.
    NewLocation,
    /// The backup was not found, for example because its network share is not mounted.
    Unknown,
}

/// Downloads the list of purges in `folder`. Returns `None` if it is missing or damaged.
pub(crate) async fn fetch_list(
    target: &dyn Target,
    folder: &str,
    outline: &Outline,
) -> Result<Option<Purges>, TargetError> {
    let Some(note) = outline.purges() else { return Ok(None) };
    let object = fetch(target, &note_path(folder, &note)).await?.ok();
    Ok(object.filter(|object| object.is_authentic).and_then(|object| decode_purges(&object.bytes)))
}

/// The feature level from which a stored backup has a list of purges.
const RECORDED_PURGES: u32 = 15;

/// Returns whether a backup folder should contain a list of purges.
pub(crate) fn had_list(outline: &Outline, feature_level: u32) -> bool {
    feature_level >= RECORDED_PURGES
        || outline.notes.iter().any(|note| matches!(note, Note::Epoch { .. } | Note::Purges(_)))
}

/// Applies the purges that are listed in the backup `folder` but missing from the restored store `copy`. Purges can be
/// missing if the last log objects were lost.
pub(crate) async fn apply_listed(target: &dyn Target, folder: &str, copy: &Store) -> Result<(), TargetError> {
    let outline = Outline::read(target, folder, u64::MAX).await?;
    let list = fetch_list(target, folder, &outline).await?.unwrap_or_default();
    for purge in list.iter().filter(|purge| copy.lacks(purge)) {
        let (revived, original_ms) = (copy.suspect_value(purge), Some(purged_by_user_ms(purge)));
        apply_to_copy(copy, command::repeat_purge(purge.key.clone(), revived.as_deref(), original_ms));
    }
    Ok(())
}

impl Backup {
    /// Reads the list of purges in the backup `folder`. If the list is missing or damaged, rebuilds it by restoring the
    /// folder's newest state.
    pub(crate) async fn purges_in(&self, folder: &str, outline: &Outline) -> Result<FolderPurges, BackupError> {
        if let Some(list) = fetch_list(&**self.target(), folder, outline).await? {
            return Ok(FolderPurges { list, is_rebuilt: false });
        }
        let _alone = self.inner.loading.lock().await;
        let (replayed, feature_level) = match Restoring::open(&**self.target(), folder, self.room()).await {
            Ok(mut restoring) => (restoring.load(Moment::Newest).await, restoring.feature_level),
            Err(error) => (Err(error), 0),
        };
        let had_list = had_list(outline, feature_level);
        match replayed {
            Ok(Restored { store, .. }) => {
                let list = Purges::clone(&store.purges());
                self.room().free(store).await;
                Ok(FolderPurges { list, is_rebuilt: had_list })
            }
            Err(error) if had_list => Err(error),
            // Older releases did not record their purges.
            Err(_) => Ok(FolderPurges::default()),
        }
    }

    /// Lists the backup folders named in `lines`, and the folders that restores or rollbacks have derived from them.
    ///
    /// Fails if a named folder, or a folder that replaced it, cannot be listed. Any other unreadable folder is skipped,
    /// because it may belong to another user's cluster.
    pub(crate) async fn related_lines(&self, lines: &[String]) -> Result<RelatedLines, TargetError> {
        let mut related = self.readable_lines(lines).await?;
        related.errors.pop().map_or(Ok(related), Err)
    }

    /// Lists the backup folders named in `lines`, and the folders that restores or rollbacks have derived from them.
    /// Unlike [`Backup::related_lines`], does not fail on an unreadable folder, but adds the error to the result.
    pub(crate) async fn readable_lines(&self, lines: &[String]) -> Result<RelatedLines, TargetError> {
        let (target, mut related) = (&**self.target(), RelatedLines::default());
        if lines.is_empty() {
            return Ok(related);
        }
        let known = closed::with_successors(target, lines).await?;
        let shows_descent = |note: &Note| matches!(note, Note::Origin { ancestor, .. } if lines.contains(ancestor));
        for line in target.folders().await?.into_iter().filter(|line| is_cluster_id(line)) {
            let is_known = known.contains_key(&line);
            match Outline::read(target, &format!("{line}/"), u64::MAX).await {
                Ok(outline) if is_known || outline.notes.iter().any(shows_descent) => {
                    related.outlines.insert(line, outline);
                }
                Ok(outline) if outline.notes.is_empty() => {
                    let base = Outline::read(target, &format!("{line}/"), 0).await?.catalog.newest_base();
                    if let Some(base) = base.filter(|base| base.revision >= RESTORED_REVISION_MIN) {
                        related.without_notes.insert(line, base.revision);
                    }
                }
                Ok(_) => {}
                Err(error) if is_known => related.errors.push(error),
                Err(error) => related.other_errors.push(error),
            }
        }
        for (line, is_closed) in known {
            let is_missing = related.outlines.get(&line).is_none_or(|outline| outline.notes.is_empty());
            // A folder is closed once a newer folder has replaced it. Do not report a closed folder as missing, because
            // the newer folder has a copy of its purges.
            if is_missing && !is_closed && !lines.contains(&line) {
                related.missing.push(line);
            }
        }
        Ok(related)
    }

    /// Checks that this node has applied every purge that the backup records.
    pub(crate) async fn check_purges(&self) -> Result<PurgeCheck, TargetError> {
        let (node, Some(own)) = (self.node(), self.line()) else { return Ok(PurgeCheck::Unknown) };
        let record = own_record(node, &node.data_dir().identity().cluster_id.unwrap_or_default());
        let mut lines = record.ancestors;
        lines.push(own.clone());
        let related = self.related_lines(&lines).await?.outlines;
        for (line, outline) in &related {
            let has_all = match fetch_list(&**self.target(), &format!("{line}/"), outline).await? {
                Some(list) => !list.iter().any(|purge| node.store().lacks(purge)),
                // A folder that replaced one of ours should contain metadata (`Note`), including the list of purges.
                // Without any metadata, the list must have been lost, so fail the check.
                None if outline.notes.is_empty() && !lines.contains(line) => false,
                None => !had_list(outline, if *line == own { node.store().feature_level() } else { 0 }),
            };
            if !has_all {
                return Ok(PurgeCheck::Failed);
            }
        }
        let was_used = !related.is_empty() || record.directories.contains(&marker::recorded_path(&**self.target()));
        Ok(match related.get(&own) {
            Some(outline) if !outline.notes.is_empty() => PurgeCheck::Passed,
            _ if was_used => PurgeCheck::Unknown,
            _ => PurgeCheck::NewLocation,
        })
    }

    /// Finds the purges that are in the backup but missing from this node's store. Searches the backup folders named in
    /// `lines` and their descendants, skipping `except`.
    pub(crate) async fn find_lost_purges(&self, lines: &[String], except: &str) -> Result<LostPurges, BackupError> {
        let related = self.related_lines(lines).await?;
        let (target, known) = (&**self.target(), self.node().store().purges());
        let missing = related.missing.into_iter().chain(related.without_notes.into_keys());
        let missing_lines = missing.filter(|line| line != except).collect();
        let mut lost = LostPurges { missing_lines, ..LostPurges::default() };
        for (line, outline) in related.outlines.iter().filter(|(line, _)| *line != except) {
            lost.has_folders = true;
            let folder = format!("{line}/");
            // Retry only once, because an unreadable old folder must not block the new backup.
            let found = match self.purges_in(&folder, outline).await {
                Err(BackupError::Target(_)) => self.purges_in(&folder, outline).await,
                found => found,
            };
            let unknown_until_ms = match found {
                Ok(FolderPurges { list, is_rebuilt }) => {
                    for purge in list.iter().filter(|purge| self.node().store().lacks(purge)) {
                        lost.by_key.entry(purge.key.clone()).or_default().push(purge.clone());
                    }
                    lost.is_rebuilt |= is_rebuilt;
                    if list.evicted_ms > known.evicted_ms { list.evicted_ms } else { 0 }
                }
                Err(error) => {
                    // A folder without a completed backup cannot contain a purge, so skip it.
                    let Some(cluster) = ClusterSummary::read(target, line.clone()).await? else { continue };
                    report(
                        Problem::Backup,
                        format_args!("cannot read the purges in the backup folder {folder}: {error}"),
                    );
                    cluster.last_ms
                }
            };
            lost.unknown_until_ms = lost.unknown_until_ms.max(unknown_until_ms);
        }
        Ok(lost)
    }

    /// Returns the Unix time in milliseconds before which the list of purged keys may be incomplete, or 0 if the list
    /// is complete. `notes` must come from this cluster's backup folder.
    pub(crate) fn purges_unknown_until_ms(&self, notes: &[Note]) -> u64 {
        let recorded = self.node().store().access().rules().backup().map_or(0, |record| record.purges_unknown_until_ms);
        let noted = notes.iter().map(|note| if let Note::UnknownPurges(until_ms) = note { *until_ms } else { 0 });
        noted.fold(recorded, u64::max)
    }
}
