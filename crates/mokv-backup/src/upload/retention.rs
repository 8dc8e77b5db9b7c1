//! Deletes backup objects that are older than the retention period.
//!
//! This task runs separately from the uploads, so it never delays them. It writes nothing, so it also works when the
//! backup storage is full.

use std::time::Duration;

use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::units::millis;
use tokio::time::{Instant, sleep, timeout};

use crate::format::catalog::{Elapsed, Expired};
use crate::format::clock::DAY_MS;
use crate::format::names::{BaseName, LogName, Note, PartName, note_path, part_path, proof_path};
use crate::restore::lineage::{ClusterSummary, line_of};
use crate::target::listing::{Outline, PAGE};
use crate::target::{Target, TargetError};
use crate::{Backup, Catalog, UPKEEP_INTERVAL};

/// Minimum interval between cleanups. A new snapshot, a test restore or a failed upload triggers a cleanup early.
const INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Age in milliseconds at which an incomplete snapshot counts as abandoned.
const ABANDONED_MS: u64 = 3_600_000;

/// The suffix of a file whose upload to a directory was interrupted.
const UNFINISHED: &str = ".tmp";

/// Deletes expired objects while this node is the leader.
pub(crate) async fn run(backup: &Backup, line: &str) {
    let mut retention = Retention { backup, target: &**backup.target(), line, newest: None };
    let mut tracker = Tracker::new(Problem::Backup);
    loop {
        drop(timeout(UPKEEP_INTERVAL, backup.inner.expiry_due.notified()).await);
        let error = retention.round().await.err().map(|error| format!("expired objects cannot be deleted: {error}"));
        // Hide the deletion error while uploads are failing, because it has the same cause as the upload error.
        tracker.set(error.filter(|_| backup.inner.ledger.borrow().error.is_none()));
        sleep(INTERVAL_MIN).await;
    }
}

struct Retention<'a> {
    backup: &'a Backup,
    target: &'a dyn Target,
    line: &'a str,
    /// The newest snapshot, and when this leader first saw it.
    newest: Option<(BaseName, Instant)>,
}

impl Retention<'_> {
    fn keep_ms(&self) -> u64 {
        millis(self.backup.inner.options.keep)
    }

    async fn round(&mut self) -> Result<(), TargetError> {
        let folder = format!("{}/", self.line);
        let outline = Outline::read(self.target, &folder, 0).await?;
        self.delete_abandoned(&folder, &outline).await?;
        let Some(newest) = outline.catalog.newest_base() else { return Ok(()) };
        let elapsed = self.elapsed(&folder, newest).await?;
        if let Some(oldest) = self.delete_expired(&folder, &outline, elapsed).await? {
            self.backup.inner.ledger.send_modify(|ledger| {
                let Some(spans) = &mut ledger.history else { return };
                let gone =
                    spans.iter().take(spans.len().saturating_sub(1)).take_while(|span| span.until.index < oldest.index);
                spans.drain(..gone.count());
                spans.iter_mut().take(1).for_each(|first| first.from_ms = oldest.time_ms);
            });
        }
        // Keep the backups that this cluster was restored from until its own backup has passed a test restore.
        if outline.catalog.proof().is_some() {
            self.expire_ancestors(&outline.catalog, elapsed).await?;
        }
        Ok(())
    }

    /// Returns a lower bound for the age of the newest snapshot. The result never exceeds the time since this leader
    /// first saw the snapshot, in case the wall clock has jumped ahead.
    async fn elapsed(&mut self, folder: &str, newest: BaseName) -> Result<Elapsed, TargetError> {
        let (_, seen) =
            *self.newest.insert(self.newest.filter(|(known, _)| *known == newest).unwrap_or((newest, Instant::now())));
        let listed = self.target.page(&format!("{folder}base"), &newest.to_string(), 1).await?;
        let stored_ms = listed.first().and_then(|part| part.modified_ms);
        Ok(Elapsed {
            since_newest_ms: self.backup.now_ms().saturating_sub(newest.time_ms).min(millis(seen.elapsed())),
            is_newest_confirmed: stored_ms.is_some_and(|stored_ms| stored_ms.abs_diff(newest.time_ms) < DAY_MS),
        })
    }

    /// Deletes outdated heartbeat markers, outdated lists of purges, and the parts of snapshots that will never be
    /// completed.
    async fn delete_abandoned(&self, folder: &str, outline: &Outline) -> Result<(), TargetError> {
        let Outline { catalog, notes } = outline;
        let names = self.target.list(&format!("{folder}base"), "").await?;
        let (uploading, now_ms) = (self.backup.inner.ledger.borrow().uploading, self.backup.now_ms());
        let is_abandoned = |part: &PartName| {
            let is_passed = catalog.newest_base().is_some_and(|newest| newest > part.base);
            Some(part.base) != uploading && (is_passed || now_ms.abs_diff(part.base.time_ms) > ABANDONED_MS)
        };
        // Check again which snapshots are complete, because an upload may have finished since `catalog` was built.
        let complete = Catalog::new(&[], &names, &[]).bases();
        let is_scrap = |name: &&String| match name.strip_suffix(UNFINISHED) {
            Some(name) => PartName::parse(name).is_some_and(|part| is_abandoned(&part)),
            None => PartName::parse(name).is_some_and(|part| {
                is_abandoned(&part)
                    && catalog.unfinished().contains(&part)
                    && complete.binary_search(&part.base).is_err()
            }),
        };
        let mut paths: Vec<String> = names.iter().filter(is_scrap).map(|name| format!("{folder}base/{name}")).collect();
        let alive = |note: &Note| {
            if let Note::Alive { time_ms, index, base } = note { Some((*index, *base, *time_ms)) } else { None }
        };
        let latest = notes.iter().filter_map(alive).max();
        paths.extend(
            notes
                .iter()
                .filter(|note| alive(note).is_some_and(|alive| Some(alive) < latest))
                .map(|note| note_path(folder, note)),
        );
        let purges = outline.purges();
        let old_purges = notes.iter().filter(|note| matches!(note, Note::Purges(_)) && Some(*note) != purges.as_ref());
        paths.extend(old_purges.map(|note| note_path(folder, note)));
        self.target.delete_all(&paths).await
    }

    /// Deletes the expired objects in `folder`. If any snapshot was deleted, returns the oldest remaining snapshot.
    async fn delete_expired(
        &self,
        folder: &str,
        outline: &Outline,
        elapsed: Elapsed,
    ) -> Result<Option<BaseName>, TargetError> {
        let Expired { parts, proofs, .. } = outline.catalog.expired_after(self.keep_ms(), elapsed);
        let is_left = |base: &BaseName| parts.iter().all(|part| part.base != *base);
        let Some(oldest) = outline.catalog.bases().into_iter().find(is_left) else { return Ok(None) };
        // Delete the last part of each snapshot first, because a snapshot without its last part counts as incomplete. A
        // restore then never picks a half-deleted snapshot.
        for is_last in [true, false] {
            let paths: Vec<String> =
                parts.iter().filter(|part| part.is_last == is_last).map(|part| part_path(folder, part)).collect();
            self.target.delete_all(&paths).await?;
        }
        // Keep recent log objects even if their snapshot is missing, because an operator may be able to recover the
        // snapshot.
        let recent = self.backup.now_ms().saturating_sub(self.keep_ms())..=self.backup.now_ms();
        let is_expired = |name: &str| match name.strip_suffix(UNFINISHED) {
            Some(_) => true,
            None => LogName::parse(name).is_some_and(|log| !recent.contains(&log.time_ms)),
        };
        self.delete_in(&format!("{folder}log"), &format!("{:020}", oldest.index + 1), is_expired).await?;
        let epoch_start = |note: &Note| if let Note::Epoch { index, .. } = note { Some(*index) } else { None };
        let oldest_epoch = outline.notes.iter().filter_map(epoch_start).filter(|index| *index <= oldest.index).max();
        let notes = outline.notes.iter().filter(|note| match epoch_start(note) {
            Some(index) => Some(index) < oldest_epoch,
            None => note.damaged_index().is_some_and(|index| index < oldest.index),
        });
        let paths =
            proofs.iter().map(|proof| proof_path(folder, proof)).chain(notes.map(|note| note_path(folder, note)));
        self.target.delete_all(&paths.collect::<Vec<_>>()).await?;
        Ok((!parts.is_empty()).then_some(oldest))
    }

    /// Deletes the objects in `folder` whose names sort before `end` and are accepted by `is_expired`.
    async fn delete_in(&self, folder: &str, end: &str, is_expired: impl Fn(&str) -> bool) -> Result<(), TargetError> {
        // Begin with a small page, because usually nothing has expired.
        let (mut after, mut limit) = (String::new(), 1);
        loop {
            let mut page = self.target.page(folder, &after, limit).await?;
            page.retain(|object| object.name.as_str() < end);
            let expired = page.iter().filter(|object| is_expired(&object.name));
            self.target
                .delete_all(&expired.map(|object| format!("{folder}/{}", object.name)).collect::<Vec<_>>())
                .await?;
            match page.last() {
                Some(last) if page.len() == limit => (after, limit) = (last.name.clone(), PAGE),
                _ => return Ok(()),
            }
        }
    }

    /// Deletes expired objects from older backup folders, such as the folder that this cluster was restored from. Skips
    /// a folder that this cluster has not replaced, for example because the original cluster is still running.
    async fn expire_ancestors(&self, own: &Catalog, elapsed: Elapsed) -> Result<(), TargetError> {
        // Take the ancestors from the replicated state, because anyone with write access to the backup storage could
        // forge a `Note::Origin`.
        let record = self.backup.node().store().access().rules().backup().cloned().unwrap_or_default();
        let folders = self.target.folders().await?;
        let ancestors: Vec<&String> = record.ancestors.iter().rev().filter(|id| folders.contains(id)).collect();
        if ancestors.is_empty() || line_of(&record) != self.line {
            return Ok(());
        }
        let Some(this) = ClusterSummary::read(self.target, self.line.to_owned()).await? else { return Ok(()) };
        // The older backup folders are at least as old as this cluster's oldest snapshot. Use that snapshot's age to
        // decide whether they have expired.
        let age_ms = own.ages(elapsed).first().copied().unwrap_or(0);
        for id in ancestors {
            let folder = format!("{id}/");
            if ClusterSummary::read(self.target, id.clone()).await?.is_some_and(|ancestor| !this.succeeds(&ancestor)) {
                continue;
            }
            if age_ms > self.keep_ms().saturating_add(DAY_MS) {
                tracing::info!(
                    cluster_id = id,
                    "deleting the expired backup of a cluster that this one was restored from"
                );
                for kind in ["base", "log", "proof", "notes"] {
                    self.delete_in(&format!("{folder}{kind}"), "~", |_| true).await?;
                }
            } else {
                let outline = Outline::read(self.target, &folder, 0).await?;
                self.delete_expired(&folder, &outline, Elapsed { since_newest_ms: age_ms, is_newest_confirmed: false })
                    .await?;
            }
        }
        Ok(())
    }
}
