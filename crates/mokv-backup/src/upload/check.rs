//! Checks on the leader that the backup holds this cluster's history: a snapshot, and every log entry after it.

use std::time::Duration;

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::error::RequestError;
use mokv_node::backup_link::{POLL, write_deadline};
use mokv_proto::internal::BackupRecord;
use mokv_store::access::{Principal, Rules};
use tokio::time::{Instant, sleep};

use crate::format::clock::DAY_MS;
use crate::format::names::{BaseName, LogName, Note, log_path, note_path, part_path};
use crate::format::object::is_intact;
use crate::restore::lineage::{ClusterSummary, own_record};
use crate::restore::source::fetch;
use crate::target::listing::{Outline, logs_after};
use crate::target::{KeyIds, Object, closed, marker};
use crate::upload::fork::{Evidence, ForkPoint};
use crate::upload::lead::Shipper;
use crate::upload::ledger::Ledger;
use crate::{BackupError, Catalog, End};

/// Minimum interval between the snapshots that the leader uploads to repair unconfirmed damage. Damage is unconfirmed
/// if a follower reports it but the leader can read the object. The follower may simply have the wrong encryption key.
const OBLIGING_INTERVAL: Duration = Duration::from_secs(3600);

impl Shipper<'_> {
    pub(super) fn record(&self) -> BackupRecord {
        own_record(self.backup.node(), &self.cluster_id)
    }

    /// Checks the backup's location, and records it in the replicated `BackupRecord`. Fails if the backup directory is
    /// on a network share that is not mounted.
    pub(crate) async fn confirm_location(&self) -> Result<(), BackupError> {
        let (node, target, mut record) = (self.backup.node(), self.backup.target(), self.record());
        if target.is_directory() {
            marker::confirm(node.tasks(), &**target, &mut record).await?;
        }
        if node.store().access().rules().backup() == Some(&record) {
            return Ok(());
        }
        let edit = |rules: &mut Rules| {
            // In the meantime, a newer leader may have recorded a move to a new backup folder, or a warning about
            // purges. Skip the update in that case, because it would erase them.
            let is_current = |current: &BackupRecord| {
                current.forks == record.forks && current.purge_advice_ms == record.purge_advice_ms
            };
            if rules.backup().is_none_or(is_current) {
                rules.set_backup(record.clone());
            }
            Ok(())
        };
        let deadline = write_deadline();
        let recorded = loop {
            match node.change_rules(&Principal::Node, edit, deadline).await {
                // Retry, because a restored node refuses writes for its first few seconds.
                Err(RequestError::Unavailable { .. }) if Instant::now() + POLL < deadline => sleep(POLL).await,
                recorded => break recorded,
            }
        };
        recorded.map_err(|error| BackupError::Local(format!("failed to record the backup's location: {error}")))
    }

    /// Checks the backup by listing its objects. Records in the `Ledger` the last revision that can be restored, and
    /// whether a new snapshot is needed.
    pub(crate) async fn check(&mut self) -> Result<(), BackupError> {
        let known = self.ledger().clone();
        let keys = self.backup.target().key_ids().await?;
        let mut found = self.list(known.base.map_or(0, |base| base.index)).await?;
        // List again if the backup seems to have diverged or lost its snapshot, because the first listing may have
        // raced with the previous leader's last upload.
        if found.fork.is_some() || (found.base.is_none() && known.base.is_some()) {
            found = self.list(0).await?;
        }
        if let Some(shared) = found.fork {
            return self.start_line(shared).await;
        }
        if self.epoch.take_if(|note| !found.outline.notes.contains(note)).is_some() {
            self.announce(0).await?;
        }
        if self.purges.take_if(|_| found.outline.purges().is_none()).is_some() {
            self.put_purges().await?;
        }
        let unreadable = self.read_objects(&mut found, keys).await?;
        self.suspects.clear();
        self.logs_since_base = found.logs.len();

        let Found { outline: Outline { catalog, notes }, base, logs, .. } = found;
        let catalog = catalog.with_logs(logs).without_damaged(&notes);
        let base = base.filter(|base| catalog.newest_base() == Some(*base));
        let safe = base.map(|base| catalog.end_of(base)).unwrap_or_default();
        let is_cut = catalog.has_gap_after(safe.index) || self.has_lost(&known, &notes, base, safe);
        let missing =
            is_cut.then(|| format!("objects are missing or damaged: the backup ends at revision {}", safe.revision));
        // Keep reporting a known defect until a newer snapshot has been uploaded.
        let defect = unreadable.or(missing).or(known.defect.clone().filter(|_| base <= known.base));

        let is_first_backup = base.is_none() && known.base.is_none();
        if let Some(defect) = defect.as_ref().filter(|_| known.defect.is_none() && !is_first_backup) {
            tracing::warn!(%defect, "the backup needs repair; uploading a new snapshot");
        }
        if self.shipped.is_none() || (defect.is_some() && Some(safe.index) < self.shipped) {
            // Resume the uploads after the last log entry that the backup can restore.
            (self.shipped, self.last) = (Some(safe.index), None);
            self.backup.node().hold_log(base.map(|_| safe.index));
        }
        self.had_base |= base.is_some();
        let has_other_keys = std::mem::replace(&mut self.keys, keys) != keys;
        self.note(base, safe, defect, has_other_keys, &catalog);
        self.record_unknown_purges(&notes).await?;
        self.link_line(&notes).await?;
        self.write_origins(&notes).await
    }

    /// Returns whether objects have disappeared from the backup. `base` is the newest snapshot that was found, and
    /// `safe` is the end of its log. Something is missing if `known` or `notes` mentions a newer snapshot or entry.
    fn has_lost(&self, known: &Ledger, notes: &[Note], base: Option<BaseName>, safe: End) -> bool {
        let shows_loss = |note: &Note| match note {
            Note::Alive { index, base: noted, .. } => *index > safe.index || Some(*noted) > base.map(|base| base.index),
            other => other.damaged_index() > Some(safe.index),
        };
        !mutant!(BackupTrustsMemory)
            && (safe.index < known.safe.index || base < known.base || notes.iter().any(shows_loss))
    }

    /// Downloads the objects that may be damaged or encrypted with an old key. Returns a description of the first
    /// problem.
    async fn read_objects(&mut self, found: &mut Found, keys: Option<KeyIds>) -> Result<Option<String>, BackupError> {
        let Some(base) = found.base else { return Ok(Some("the backup has no usable snapshot".into())) };
        let (keyed, mut newest) = (Some((base, keys.map(|keys| keys.current))), None);
        if self.keyed != keyed {
            self.keyed = None;
            // Stop if the encryption key does not match. With the wrong key, intact objects would look damaged, and
            // would be marked as damaged permanently.
            if let Some(defect) = self.check_key(&found.outline.catalog, base).await? {
                return Ok(Some(defect));
            }
            // Also read the newest log object, because the previous leader may have encrypted it with another key.
            newest = found.logs.last().map(|log| log_path("", log));
        }
        let defect = self.read_suspects(base, newest, found).await?;
        self.keyed = keyed;
        Ok(defect)
    }

    fn note(&self, base: Option<BaseName>, safe: End, defect: Option<String>, has_other_keys: bool, catalog: &Catalog) {
        // Ignore test restores with a timestamp far in the future, because a wrong clock wrote that timestamp.
        let latest_ms = self.backup.now_ms().saturating_add(DAY_MS);
        let proven_ms = catalog.proofs().map(|proof| proof.time_ms).filter(|time_ms| *time_ms <= latest_ms).max();
        self.backup.inner.ledger.send_modify(|ledger| {
            if proven_ms > Some(ledger.proven_ms) {
                // Wake the retention task, because a successful test restore may allow it to delete older objects.
                self.backup.inner.expiry_due.notify_one();
            }
            if defect.is_some() || ledger.defect.is_some() || has_other_keys {
                ledger.forget_history();
            }
            ledger.content = ledger.content.filter(|_| defect.is_none());
            (ledger.base, ledger.safe, ledger.defect, ledger.proven_ms) = (base, safe, defect, proven_ms.unwrap_or(0));
            (ledger.checked, ledger.heard) = (Some(Instant::now()), Some(Instant::now()));
        });
    }

    /// Finds the newest usable snapshot at or after log index `from`, and lists the log objects that follow it.
    async fn list(&self, from: u64) -> Result<Found, BackupError> {
        let target = &**self.backup.target();
        let outline = Outline::read(target, &self.folder, from).await?;
        let (mut reached, Outline { catalog, notes }) = (outline.reached(), outline);
        let is_unproven = self.shipped.is_none() && catalog.newest_base().is_some();
        let catalog = catalog.without_damaged(&notes);
        let (base, mut logs) = (catalog.newest_base(), Vec::new());
        if let Some(base) = base {
            logs = logs_after(target, &self.folder, base).await?;
            reached = logs.iter().map(|log| log.last).fold(reached, u64::max);
        }
        let End { revision, time_ms, .. } = self.ledger().safe;
        let uploaded = self.ledger().base.map(|_| ForkPoint { revision, time_ms, is_lossless: true });
        let is_closed = closed::is_closed(target, &self.line).await?;
        let evidence = Evidence { notes: &notes, is_closed, reached, index_max: self.index_max, is_unproven, uploaded };
        let fork = evidence.fork_point(&self.backup.node().store().epochs());
        Ok(Found { outline: Outline { catalog, notes }, base, logs, fork })
    }

    /// Checks that the snapshot `base` is encrypted with the current key, by downloading its last part. Returns a
    /// description of the problem, if there is one.
    ///
    /// Fails if the snapshot is encrypted and this node has no key. This keeps the node from continuing an encrypted
    /// backup without encryption.
    async fn check_key(&self, catalog: &Catalog, base: BaseName) -> Result<Option<String>, BackupError> {
        let Some(part) = catalog.parts(base).pop().filter(|_| !mutant!(BackupKeyUnchecked)) else { return Ok(None) };
        let defect = match self.backup.target().read(&part_path(&self.folder, &part)).await {
            Ok(Object::Current(_)) => return Ok(None),
            Ok(Object::UnderOlderKey(_) | Object::Unencrypted(_)) => {
                "the newest snapshot is not under the current backup.key"
            }
            Ok(Object::Undecryptable(_)) => "the newest snapshot is damaged, or its key is not in backup.key",
            Err(error) if error.is_missing => "the newest snapshot is listed, but cannot be downloaded",
            Err(error) => return Err(error.into()),
        };
        Ok(Some(defect.into()))
    }

    /// Verifies the objects that were reported as damaged. If `also` holds a path, verifies that object too. Uploads a
    /// marker (`Note`) for each damaged object.
    ///
    /// Returns a description of the damage if it prevents a restore from the snapshot `base`.
    async fn read_suspects(
        &mut self,
        base: BaseName,
        also: Option<String>,
        found: &mut Found,
    ) -> Result<Option<String>, BackupError> {
        let (target, mut defect) = (&**self.backup.target(), None);
        for path in self.suspects.iter().filter(|_| !mutant!(BackupDamageIgnored)).chain(&also) {
            let Some(note) = Note::of_damaged(path) else { continue };
            let is_in_chain = match &note {
                Note::DamagedPart(part) => part.base == base,
                _ => note.damaged_index() > Some(base.index),
            };
            if found.outline.notes.contains(&note) {
                continue;
            }
            let fetched = fetch(target, &format!("{}{path}", self.folder)).await?;
            if !fetched.is_ok_and(|fetched| fetched.is_authentic && is_intact(&fetched.bytes)) {
                let reason = format!("{path} is damaged");
                if is_in_chain {
                    // Report the damage before uploading the damage marker, because the upload may fail.
                    self.backup.inner.ledger.send_modify(|ledger| ledger.defect = Some(reason.clone()));
                    defect = Some(reason);
                }
                target.put(&note_path(&self.folder, &note), Bytes::new()).await?;
                self.backup.inner.ledger.send_modify(Ledger::forget_history);
                found.outline.notes.push(note);
            } else if is_in_chain
                && self.suspects.contains(path)
                && self.obliged.is_none_or(|at| at.elapsed() > OBLIGING_INTERVAL)
            {
                self.obliged = Some(Instant::now());
                defect = Some(format!("a test restore failed at {path}"));
            }
        }
        Ok(defect)
    }

    /// Uploads a marker (`Note::Origin`) for each backup folder that this cluster used before a restore or a disk
    /// rollback. Skips the markers that are already in `notes`.
    async fn write_origins(&self, notes: &[Note]) -> Result<(), BackupError> {
        for id in self.record().ancestors {
            if !notes.iter().any(|note| matches!(note, Note::Origin { ancestor, .. } if *ancestor == id)) {
                // A restore compares this marker's time with the last upload to the older folder, to decide whether
                // this cluster has replaced that folder. So never date the marker before that upload, even if the older
                // cluster's clock was ahead.
                let last_ms = ClusterSummary::read(&**self.backup.target(), id.clone())
                    .await?
                    .map_or(0, |ancestor| ancestor.last_ms);
                let note = Note::Origin { time_ms: self.backup.now_ms().max(last_ms), ancestor: id };
                self.backup.target().put(&note_path(&self.folder, &note), Bytes::new()).await?;
            }
        }
        Ok(())
    }
}

/// The result of listing the newest part of the backup.
struct Found {
    outline: Outline,
    base: Option<BaseName>,
    logs: Vec<LogName>,
    fork: Option<ForkPoint>,
}
