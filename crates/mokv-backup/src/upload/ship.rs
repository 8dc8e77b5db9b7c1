//! Uploads applied log entries and snapshots from the leader, plus marker objects that show the cluster is running.

use bytes::Bytes;
use futures_util::TryStreamExt;
use mokv_base::environment::mutants::mutant;
use mokv_node::backup_link::POLL;
use mokv_raft::snapshot::SnapshotInfo;
use mokv_raft::types::Entry;
use mokv_store::Stats;
use mokv_store::command::{self, Group};
use openraft::storage::RaftLogStorage;
use openraft::{EntryPayload, RaftLogReader};
use rand::Rng;
use tokio::time::{Instant, sleep};

use crate::format::clock::DAY_MS;
use crate::format::names::{BaseName, LogName, Note, PartName, log_path, note_path, part_path};
use crate::format::object::{self, PartWriter};
use crate::restore::lineage::ALIVE_INTERVAL;
use crate::target::listing::LOGS_PER_BASE_MAX;
use crate::upload::lead::{CHECK_INTERVAL, Shipper};
use crate::upload::ledger::{Content, Ledger};
use crate::{BackupError, End};

/// Target size of the log entries in one backup object, before compression.
const OBJECT_BYTES: usize = 4 << 20;

/// Growth of the log, in bytes, that triggers an early snapshot upload. If the latest snapshot is larger than this, its
/// size is the threshold instead.
const BASE_LOG_BYTES_MIN: u64 = 64 << 20;

/// A new snapshot is uploaded if the newest one is dated more than this many milliseconds in the future.
const FUTURE_MS: u64 = 300_000;

fn not_copied(what: &str, error: impl std::fmt::Display) -> BackupError {
    BackupError::Local(format!("failed to copy the {what} to the backup: {error}"))
}

impl Shipper<'_> {
    /// Returns whether there are changes to upload, or housekeeping entries that have waited long enough.
    pub(crate) fn has_news(&self) -> bool {
        let (content, stats) = Content::of(self.backup.node().store());
        let has_entries = stats.applied.map(|applied| applied.index) > self.shipped;
        self.ledger().content != Some(content)
            || (has_entries && self.logged.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL))
    }

    /// Returns whether log compaction has already removed the next entry to upload.
    fn is_purged(&self) -> bool {
        self.backup.node().log().purged().is_some_and(|purged| Some(purged.index) > self.shipped)
    }

    pub(crate) fn is_base_due(&self) -> bool {
        let Some(base) = self.ledger().base else { return true };
        let (node, now_ms) = (self.backup.node(), self.backup.now_ms());
        let is_old = now_ms > base.time_ms.saturating_add(DAY_MS) || base.time_ms > now_ms.saturating_add(FUTURE_MS);
        let snapshot_bytes = node.snapshots().latest().map_or(0, |snapshot| snapshot.size);
        let has_grown = node.log().bytes_since(base.index) > snapshot_bytes.max(BASE_LOG_BYTES_MIN);
        self.is_purged() || is_old || has_grown || self.logs_since_base >= LOGS_PER_BASE_MAX
    }

    /// Takes a snapshot of the current state and uploads it to the backup.
    pub(crate) async fn add_base(&mut self) -> Result<(), BackupError> {
        let (node, ledger) = (self.backup.node(), &self.backup.inner.ledger);
        // Append a log entry first, so that this snapshot has a higher index than all earlier ones. A failed append is
        // harmless.
        //
        // The entry also helps if encryption has just been turned on. It is uploaded encrypted, with a hash of the
        // store's state. A restore uses that hash to verify the older, unencrypted objects.
        if node.log().has_room() {
            drop(node.propose(Group::new([&command::expire_keys()])).await);
        }
        let wanted = node.store().stats().applied.map_or(0, |applied| applied.index);
        let snapshot = loop {
            match node.snapshots().latest() {
                Some(snapshot) if snapshot.last_log_id.index >= wanted => break snapshot,
                _ => node.raft().start_snapshot().await,
            }
            sleep(POLL).await;
            self.keep_logging().await?;
        };
        let head = node.snapshots().head(&snapshot).await.map_err(|error| not_copied("snapshot", error))?;
        let (index, random) = (snapshot.last_log_id.index, node.tasks().rng().next_u32());
        let base = BaseName { index, revision: head.revision, time_ms: self.backup.now_ms(), random };
        self.announce(index).await?;
        // Upload the list of purged keys again, because this snapshot may have been triggered by lost objects or by a
        // new encryption key.
        self.purges = None;
        self.put_purges().await?;
        ledger.send_modify(|ledger| ledger.uploading = Some(base));
        let mut parts = Vec::new();
        let uploaded = self.put_parts(&snapshot, base, &mut parts).await;
        ledger.send_modify(|ledger| ledger.uploading = None);
        if let Err(error) = uploaded {
            // Delete the uploaded parts to free space. If that fails, the retention task deletes them later.
            drop(self.backup.target().delete_all(&parts).await);
            return Err(error);
        }
        tracing::info!(revision = base.revision, "uploaded a new snapshot to the backup");
        // If the log uploads are behind the snapshot, resume them at the first entry after it. The skipped entries are
        // never uploaded, which leaves a gap in the backup's log.
        if self.shipped < Some(base.index) {
            (self.shipped, self.last) = (Some(base.index), None);
            ledger.send_modify(Ledger::forget_history);
        }
        node.hold_log(self.shipped);
        Ok(())
    }

    /// Uploads `snapshot` in parts, and adds their paths to `parts`.
    async fn put_parts(
        &mut self,
        snapshot: &SnapshotInfo,
        base: BaseName,
        parts: &mut Vec<String>,
    ) -> Result<(), BackupError> {
        let (node, target) = (self.backup.node(), self.backup.target());
        // Read the snapshot from its file, so that a slow upload does not block the store.
        let mut reader = node.snapshots().reader(snapshot).await.map_err(|error| not_copied("snapshot", error))?;
        let (mut writer, mut number) = (PartWriter::default(), 0);
        while let Some(chunk) = reader.next_chunk().await.map_err(|error| not_copied("snapshot", error))? {
            let compressed = node.tasks().compute(move || (writer.push(&chunk), writer));
            let part;
            (part, writer) = compressed.await.map_err(|error| not_copied("snapshot", error))?;
            if let Some(part) = part.map_err(|error| not_copied("snapshot", error))? {
                let path = part_path(&self.folder, &PartName { base, number, is_last: false });
                parts.push(path.clone());
                target.put(&path, part).await?;
                number += 1;
                self.backup.inner.ledger.send_modify(|ledger| ledger.heard = Some(Instant::now()));
                self.keep_logging().await?;
            }
        }
        // Upload the log entries up to the snapshot first, so that a new leader does not find a gap before the
        // snapshot.
        if self.can_log() {
            self.add_log().await?;
        }
        let last = writer.finish().map_err(|error| not_copied("snapshot", error))?;
        Ok(target.put(&part_path(&self.folder, &PartName { base, number, is_last: true }), last).await?)
    }

    /// Returns whether log entries can be uploaded: the backup has a snapshot, and the next entry is still in the log.
    fn can_log(&self) -> bool {
        self.ledger().base.is_some() && !self.is_purged()
    }

    /// Uploads new log entries if an upload is due. Called while a snapshot is taken or uploaded, so that a large
    /// snapshot does not delay the backup of new writes.
    async fn keep_logging(&mut self) -> Result<(), BackupError> {
        let is_due = self.logged.is_none_or(|at| at.elapsed() >= self.backup.inner.options.interval);
        if is_due && self.can_log() && self.has_news() { self.add_log().await } else { Ok(()) }
    }

    /// Uploads all applied log entries that the backup lacks.
    pub(crate) async fn add_log(&mut self) -> Result<(), BackupError> {
        let (node, began) = (self.backup.node(), Instant::now());
        let (content, stats) = Content::of(node.store());
        let last = match mutant!(BackupUnapplied) {
            true => node.log().last().map_or(0, |last| last.index),
            false => stats.applied.map_or(0, |applied| applied.index),
        };
        // Upload the list of purged keys first, so that the list covers every purge in the uploaded log entries.
        self.put_purges().await?;
        let (mut next, mut reader) =
            (self.shipped.map_or(0, |index| index + 1), node.log().clone().get_log_reader().await);
        let mut entries = std::pin::pin!(reader.entries_stream(next..=last).await);
        let (mut waiting, mut bytes) = (Vec::new(), 0);
        while next <= last {
            let entry = entries.try_next().await.map_err(|error| not_copied("log", error))?;
            let Some(entry) = entry.filter(|entry| entry.log_id.index == next) else {
                return Err(BackupError::Local(format!(
                    "log entry {next} was purged before it was backed up; a new snapshot will be uploaded"
                )));
            };
            bytes += if let EntryPayload::Normal(batch) = &entry.payload { batch.encoded().len() } else { 0 };
            waiting.push(entry);
            if bytes >= OBJECT_BYTES || next == last {
                self.put_log(std::mem::take(&mut waiting), (next == last).then_some(&stats)).await?;
                (bytes, self.logged) = (0, Some(began));
            }
            next += 1;
        }
        // Check the directory again, because a network share may have been unmounted during the upload.
        self.confirm_location().await?;
        let is_behind = Content::of(node.store()).0 != content;
        self.backup.inner.ledger.send_modify(|ledger| {
            if ledger.defect.is_none() {
                (ledger.content, ledger.behind_since) = (Some(content), is_behind.then_some(began));
                ledger.live_hash = stats.applied.map(|applied| (applied.index, stats.state_hash));
            }
        });
        Ok(())
    }

    /// Uploads `entries` as one object. If `stats` is given, it must describe the store after the last entry.
    async fn put_log(&mut self, entries: Vec<Entry>, stats: Option<&Stats>) -> Result<(), BackupError> {
        let (node, Some(first), Some(last)) = (self.backup.node(), entries.first(), entries.last()) else {
            return Ok(());
        };
        let times = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => Some(batch.wall_time_ms()),
            _ => None,
        });
        let name = LogName {
            last: last.log_id.index,
            first: first.log_id.index,
            revision: stats.map_or(0, |stats| stats.revision),
            // Fall back to the current time, because entries written by older releases have no timestamp.
            time_ms: times.max().filter(|time_ms| *time_ms > 0).unwrap_or_else(|| self.backup.now_ms()),
            random: node.tasks().rng().next_u32(),
        };
        assert_eq!(name.first, self.shipped.map_or(0, |index| index + 1), "an upload continues the backup's log");
        let last = last.log_id;
        self.announce(last.index).await?;
        let (previous, state_hash) = (self.last, stats.map(|stats| stats.state_hash));
        let encode = move || object::encode_log(previous.as_ref(), &entries, state_hash);
        let object = node.tasks().compute(encode).await.flatten();
        let object = object.map_err(|error| not_copied("log", error))?;
        self.backup.target().put(&log_path(&self.folder, &name), object).await?;
        (self.shipped, self.last) = (Some(last.index), Some(last));
        self.logs_since_base += 1;
        node.hold_log(self.shipped);
        self.backup.inner.ledger.send_modify(|ledger| {
            if ledger.defect.is_none() && name.last > ledger.safe.index {
                let revision = name.revision.max(ledger.safe.revision);
                ledger.safe = End { index: name.last, revision, time_ms: name.time_ms };
            }
        });
        Ok(())
    }

    /// Uploads a marker object (`Note::Alive`), which lets a restore distinguish an idle cluster from a stopped one.
    ///
    /// The marker is written at the start of a term, after a new snapshot, and regularly while the cluster is idle.
    pub(crate) async fn note_alive(&mut self, time_ms: u64) -> Result<(), BackupError> {
        let is_recent = |at: Instant| at.elapsed() < ALIVE_INTERVAL;
        let Ledger { base, safe, .. } = *self.ledger();
        let base = base.map_or(0, |base| base.index);
        if let Some((Note::Alive { base: noted, .. }, at)) = self.alive
            && noted == base
            && (is_recent(at) || self.logged.is_some_and(is_recent) || self.has_news())
        {
            return Ok(());
        }
        let (target, note) = (self.backup.target(), Note::Alive { time_ms, index: safe.index, base });
        target.put(&note_path(&self.folder, &note), Bytes::new()).await?;
        if let Some((previous, _)) = self.alive.replace((note, Instant::now())) {
            // Ignore a failed deletion, because the retention task also deletes old markers.
            drop(target.delete(&note_path(&self.folder, &previous)).await);
        }
        Ok(())
    }
}
