//! The leader's backup task, which uploads applied log entries and periodic snapshots.

use std::time::Duration;

use futures_util::TryStreamExt;
use openraft::storage::RaftLogStorage;
use openraft::{EntryPayload, RaftLogReader};
use rand::Rng;
use tokio::time::{Instant, sleep};

use super::names::{BaseName, LogName, PartName};
use super::object::{self, PartWriter};
use super::{Backup, BackupError, log_path, part_path, proof_path, read_catalog, read_newest};
use crate::environment::mutants::mutant;
use crate::raft::Leadership;
use crate::raft::types::{Entry, LogId};
use crate::store::Stats;
use crate::types::units::millis;

/// Target size of the log entries in one backup object, before compression.
const OBJECT_BYTES: usize = 4 << 20;

/// Upload interval when the only new log entries are housekeeping, such as lease renewals.
const QUIET_INTERVAL: Duration = Duration::from_secs(60);

/// Interval at which the leader checks that the uploaded log is still in the backup.
const GAP_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum backoff between failed upload attempts.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Maximum time between snapshot uploads (one day).
const BASE_INTERVAL_MS: u64 = 86_400_000;

/// A snapshot is uploaded ahead of schedule once the log has grown by this many bytes, or by the size of the latest
/// snapshot if that is larger.
const BASE_LOG_BYTES_MIN: u64 = 64 << 20;

/// Polling interval while waiting for a snapshot to finish or for a new cluster to have data.
const POLL: Duration = Duration::from_millis(100);

/// The leader's record of how much has been uploaded to the backup.
struct Stored {
    /// The newest snapshot in the backup.
    base: Option<BaseName>,
    /// Index of the last log entry that can be restored, or 0 if the backup has no snapshot.
    end: u64,
    /// ID of the last uploaded log entry, if this leader uploaded it.
    last: Option<LogId>,
    /// Time of the last upload and the store's statistics at that time.
    at: Option<(Instant, Stats)>,
    /// When the backup was last listed.
    listed: Instant,
}

/// Uploads changes to the backup at regular intervals while this node is the leader.
pub(super) async fn run(backup: Backup) {
    let mut leadership = backup.node().raft().leadership();
    while leadership.wait_for(Leadership::is_leader).await.is_ok() {
        let (mut stored, mut pause) = (None, backup.inner.options.interval);
        while backup.node().raft().is_leader() {
            pause = match backup.ship(&mut stored).await {
                Ok(()) => {
                    if backup.inner.problem.send_replace(None).is_some() {
                        tracing::info!("backup uploads have resumed");
                    }
                    // Poll quickly until the first upload, so that a new cluster is backed up as soon as possible.
                    if stored.is_some() { backup.inner.options.interval } else { POLL }
                }
                Err(error) => {
                    // Discard the cached upload position, because the failed attempt may have partly succeeded. The
                    // next attempt reads the position from the backup.
                    stored = None;
                    let problem = error.to_string();
                    if backup.inner.problem.send_replace(Some(problem.clone())).as_ref() != Some(&problem) {
                        tracing::warn!(%problem, "backup upload failed; retrying");
                    }
                    RETRY_MAX.min(2 * pause)
                }
            };
            sleep(pause).await;
        }
        backup.node().hold_log(None);
        backup.inner.progress.send_modify(|progress| progress.behind_since = None);
        backup.inner.problem.send_replace(None);
    }
}

impl Backup {
    /// Uploads all pending changes immediately. Does nothing unless this node is the leader.
    ///
    /// # Errors
    ///
    /// Fails if the local data cannot be read or the upload fails.
    pub async fn flush(&self) -> Result<(), BackupError> {
        if self.node().raft().is_leader() { self.ship(&mut None).await } else { Ok(()) }
    }

    /// Uploads the log entries applied since the last upload, and a snapshot if one is due.
    async fn ship(&self, stored: &mut Option<Stored>) -> Result<(), BackupError> {
        let (node, began) = (self.node(), Instant::now());
        let (Some(folder), Some(applied)) = (self.folder(), node.store().stats().applied) else { return Ok(()) };
        // Skip uploads while a restore is in progress, so that a partially restored state never becomes the latest
        // backup.
        if node.awaits_restore() {
            return Ok(());
        }
        let stored = match stored {
            Some(stored) => stored,
            None => stored.insert(self.find_end(&folder).await?),
        };
        if stored.listed.elapsed() >= GAP_CHECK_INTERVAL {
            self.return_to_gap(&folder, stored).await?;
        }
        if applied.index > stored.end {
            self.inner.progress.send_modify(|progress| progress.behind_since = progress.behind_since.or(Some(began)));
        }
        if self.needs_base(stored) {
            self.add_base(&folder, stored).await?;
            self.remove_expired(&folder).await?;
        }
        // Read the store's position only now, so that the log upload includes any entries applied during the snapshot
        // upload.
        let stats = node.store().stats();
        let is_quiet = |(at, then): &(Instant, Stats)| {
            let content = |stats: &Stats| (stats.revision, stats.keys, stats.sessions, stats.leases);
            at.elapsed() < QUIET_INTERVAL && content(then) == content(&stats)
        };
        if !stored.at.as_ref().is_some_and(is_quiet) {
            self.add_log(&folder, stored, &stats).await?;
            stored.at = Some((began, stats));
        }
        // Report the backup as up to date. Any writes that arrived during this upload are left for the next one.
        self.inner.progress.send_modify(|progress| progress.behind_since = None);
        Ok(())
    }

    /// Lists the backup to find the position at which uploads should resume.
    async fn find_end(&self, folder: &str) -> Result<Stored, BackupError> {
        let target = &self.inner.target;
        let catalog = read_newest(&**target, folder).await?;
        let Some(base) = catalog.newest_base() else {
            return Ok(Stored { base: None, end: 0, last: None, at: None, listed: Instant::now() });
        };
        // Download one object to check that this node can decrypt the backup. Otherwise a node without the encryption
        // key would add unencrypted objects to an encrypted backup.
        if let Some(last) = catalog.after(base.index).last() {
            target.get(&log_path(folder, last)).await?;
        }
        let end = catalog.end_of(base).index;
        self.node().hold_log(Some(end));
        Ok(Stored { base: Some(base), end, last: None, at: None, listed: Instant::now() })
    }

    /// Lists the backup. If an uploaded log object has vanished, moves the upload position back to the gap.
    async fn return_to_gap(&self, folder: &str, stored: &mut Stored) -> Result<(), BackupError> {
        let catalog = read_newest(&*self.inner.target, folder).await?;
        stored.listed = Instant::now();
        let Some(base) = catalog.newest_base() else { return Ok(()) };
        let end = catalog.end_of(base);
        if end.index < stored.end {
            tracing::warn!(
                after_revision = end.revision,
                "an object has vanished from the backup; uploading its data again"
            );
            *stored = Stored { base: Some(base), end: end.index, last: None, at: None, listed: stored.listed };
            self.node().hold_log(Some(end.index));
        }
        Ok(())
    }

    /// Returns whether the entry that follows `index` has been purged from the log.
    fn is_purged_after(&self, index: u64) -> bool {
        self.node().log().purged().is_some_and(|purged| purged.index > index)
    }

    fn needs_base(&self, stored: &Stored) -> bool {
        let Some(base) = stored.base else { return true };
        let (node, log) = (self.node(), self.node().log());
        let is_missing = self.is_purged_after(stored.end);
        let snapshot_bytes = node.snapshots().latest().map_or(0, |snapshot| snapshot.size);
        let is_old = millis(node.options().wall_clock.now()) > base.time_ms.saturating_add(BASE_INTERVAL_MS);
        is_missing || is_old || log.bytes_since(base.index) > snapshot_bytes.max(BASE_LOG_BYTES_MIN)
    }

    /// Takes a snapshot of the current state and uploads it to the backup.
    async fn add_base(&self, folder: &str, stored: &mut Stored) -> Result<(), BackupError> {
        let node = self.node();
        let stats = node.store().stats();
        let wanted = stats.applied.map_or(0, |applied| applied.index);
        let snapshot = loop {
            match node.snapshots().latest() {
                Some(snapshot) if snapshot.last_log_id.index >= wanted => break snapshot,
                _ => node.raft().start_snapshot().await,
            }
            sleep(POLL).await;
        };
        let failed = |error: &dyn std::fmt::Display| {
            BackupError::Local(format!("failed to copy the snapshot to the backup: {error}"))
        };
        let head = node.snapshots().head(&snapshot).await.map_err(|error| failed(&error))?;
        let base = BaseName {
            index: snapshot.last_log_id.index,
            revision: head.revision,
            time_ms: millis(node.options().wall_clock.now()),
            random: node.tasks().rng().next_u32(),
        };
        // Read the snapshot from its file, so that a slow upload does not block the store.
        let mut reader = node.snapshots().reader(&snapshot).await.map_err(|error| failed(&error))?;
        let (mut writer, mut number) = (PartWriter::default(), 0);
        while let Some(chunk) = reader.next_chunk().await.map_err(|error| failed(&error))? {
            let compressed = node.tasks().compute("backup-compress", move || (writer.push(&chunk), writer));
            let part;
            (part, writer) = compressed.await.map_err(|error| failed(&error))?;
            if let Some(part) = part.map_err(|error| failed(&error))? {
                let name = PartName { base, number, is_last: false };
                self.inner.target.put(&part_path(folder, &name), part).await?;
                number += 1;
            }
        }
        let name = PartName { base, number, is_last: true };
        let last = writer.finish().map_err(|error| failed(&error))?;
        self.inner.target.put(&part_path(folder, &name), last).await?;
        tracing::info!(revision = base.revision, "uploaded a new snapshot to the backup");
        // Skip the log entries before the snapshot only if they can't be used. Skipping them leaves a gap in the backup.
        let is_first = stored.base.replace(base).is_none();
        if stored.end < base.index && (is_first || self.is_purged_after(stored.end)) {
            (stored.end, stored.last) = (base.index, None);
        }
        node.hold_log(Some(stored.end));
        Ok(())
    }

    /// Uploads the pending log entries up to and including `stats.applied`.
    async fn add_log(&self, folder: &str, stored: &mut Stored, stats: &Stats) -> Result<(), BackupError> {
        let failed =
            |error: std::io::Error| BackupError::Local(format!("failed to copy the log to the backup: {error}"));
        let Some(applied) = stats.applied else { return Ok(()) };
        let last = match mutant!(BackupUnapplied) {
            true => self.node().log().last().map_or(0, |last| last.index),
            false => applied.index,
        };
        let mut reader = self.node().log().clone().get_log_reader().await;
        let entries = reader.entries_stream(stored.end + 1..=last).await;
        let mut entries = std::pin::pin!(entries);
        let (mut waiting, mut bytes) = (Vec::new(), 0);
        while let Some(entry) = entries.try_next().await.map_err(failed)? {
            let expected = stored.end + 1 + waiting.len() as u64;
            if entry.log_id.index != expected {
                return Err(BackupError::Local(format!(
                    "log entry {expected} was purged before it was backed up; a new snapshot will be uploaded"
                )));
            }
            bytes += if let EntryPayload::Normal(batch) = &entry.payload { batch.encoded().len() } else { 0 };
            waiting.push(entry);
            if bytes >= OBJECT_BYTES && expected < last {
                self.put_log(folder, stored, std::mem::take(&mut waiting), None).await?;
                bytes = 0;
            }
        }
        if waiting.is_empty() { Ok(()) } else { self.put_log(folder, stored, waiting, Some(stats)).await }
    }

    /// Uploads `entries` as one object. If `stats` is given, it must describe the store after the last entry.
    async fn put_log(
        &self,
        folder: &str,
        stored: &mut Stored,
        entries: Vec<Entry>,
        stats: Option<&Stats>,
    ) -> Result<(), BackupError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let times = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => Some(batch.wall_time_ms()),
            _ => None,
        });
        let now = millis(self.node().options().wall_clock.now());
        let name = LogName {
            last: last.log_id.index,
            first: first.log_id.index,
            revision: stats.map_or(0, |stats| stats.revision),
            // Fall back to the current time, because entries written by older releases have no timestamp.
            time_ms: times.max().filter(|time_ms| *time_ms > 0).unwrap_or(now),
            random: self.node().tasks().rng().next_u32(),
        };
        let last = last.log_id;
        let (previous, state_hash) = (stored.last, stats.map(|stats| stats.state_hash));
        let encode = move || object::encode_log(previous.as_ref(), &entries, state_hash);
        let object = self.node().tasks().compute("backup-compress", encode).await.flatten();
        let object =
            object.map_err(|error| BackupError::Local(format!("failed to copy the log to the backup: {error}")))?;
        self.inner.target.put(&log_path(folder, &name), object).await?;
        (stored.end, stored.last) = (last.index, Some(last));
        self.node().hold_log(Some(stored.end));
        Ok(())
    }

    /// Deletes the backup objects that are past the retention period.
    async fn remove_expired(&self, folder: &str) -> Result<(), BackupError> {
        let target = &self.inner.target;
        let expired = read_catalog(&**target, folder).await?.expired(millis(self.inner.options.keep));
        for part in &expired.parts {
            target.delete(&part_path(folder, part)).await?;
        }
        for log in &expired.logs {
            target.delete(&log_path(folder, log)).await?;
        }
        for proof in &expired.proofs {
            target.delete(&proof_path(folder, proof)).await?;
        }
        Ok(())
    }
}
