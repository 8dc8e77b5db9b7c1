//! The leader's backup task. It schedules checks and uploads, and records their results in the `Ledger`.

use std::collections::BTreeSet;
use std::time::Duration;

use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::backoff::Backoff;
use mokv_raft::Leadership;
use mokv_raft::types::LogId;
use mokv_store::Progress;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use crate::format::names::{BaseName, Note};
use crate::target::KeyIds;
use crate::upload::ledger::{Content, Ledger};
use crate::upload::{history, other_purges, retention};
use crate::{Backup, BackupError, RETRY_MAX};

/// Interval at which the leader checks that the backup's objects still exist. Log entries that are only housekeeping, such
/// as lease renewals, are uploaded no more often than this.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// After a check of the backup, the leader pauses for this many times as long as the check took. During the pause, only
/// urgent requests trigger another check, so that checks cannot delay uploads.
const REST_PER_CHECK: u32 = 4;

/// A request to check the backup now.
pub(crate) struct Request {
    /// Whether to upload pending changes too.
    pub(crate) upload: bool,
    /// Objects that a test restore could not use.
    pub(crate) suspects: Vec<String>,
    /// Dropped when the request has been served.
    pub(crate) _done: oneshot::Sender<()>,
}

/// The state of the task that checks the backup (`check.rs`) and uploads to it (`ship.rs`).
pub(crate) struct Shipper<'a> {
    pub(crate) backup: &'a Backup,
    pub(crate) cluster_id: String,
    pub(crate) term: u64,
    /// Name of the backup folder. It is the cluster's ID, or a random ID if the cluster was started from old disk
    /// images.
    pub(crate) line: String,
    pub(crate) folder: String,
    /// Whether the replicated state contained a `BackupRecord` when this task started.
    pub(crate) had_record: bool,
    /// Whether this leader has ever seen a snapshot in its backup folder.
    pub(super) had_base: bool,
    /// Upper bound for the log indexes that this leader and earlier leaders have uploaded.
    pub(crate) index_max: u64,
    /// The last [`Note::Epoch`] marker that this leader uploaded. It identifies the log entries that this leader wrote.
    pub(crate) epoch: Option<Note>,
    /// The number of purges in the list that this leader last uploaded.
    pub(crate) purges: Option<u64>,
    /// Log index after which the next upload starts. `None` until the first check.
    pub(crate) shipped: Option<u64>,
    /// ID of the entry at `shipped`, if this leader uploaded it.
    pub(crate) last: Option<LogId>,
    /// When this leader last uploaded log entries.
    pub(crate) logged: Option<Instant>,
    /// The last heartbeat ([`Note::Alive`]) that this leader wrote to the backup, and when it was written.
    pub(crate) alive: Option<(Note, Instant)>,
    pub(crate) logs_since_base: usize,
    /// The last snapshot whose encryption was checked, and the fingerprint of its key.
    pub(crate) keyed: Option<(BaseName, Option<u64>)>,
    /// Fingerprints of the encryption keys at the last check.
    pub(crate) keys: Option<KeyIds>,
    /// Paths of possibly damaged objects to verify at the next check, relative to the cluster's backup folder.
    pub(crate) suspects: BTreeSet<String>,
    /// When this leader last scheduled a snapshot to repair damage that only a follower has seen.
    pub(crate) obliged: Option<Instant>,
}

/// Keeps the backup intact and up to date whenever this node is the leader.
pub(crate) async fn run(backup: &Backup, mut requests: mpsc::Receiver<Request>) {
    let mut leadership = backup.node().raft().leadership();
    while let Ok(term) = leadership.wait_for(Leadership::is_leader).await.map(|now| now.term) {
        tokio::select! {
            biased;
            () = backup.node().raft().until_deposed(term) => {}
            () = lead(backup, term, &mut requests) => {}
        }
        backup.node().hold_log(None);
        backup.inner.ledger.send_replace(Ledger::default());
        while !backup.node().raft().is_leader() && requests.try_recv().is_ok() {}
    }
}

/// Runs the leader's backup tasks for the current backup folder. Returns when the cluster switches to a new folder.
async fn lead(backup: &Backup, term: u64, requests: &mut mpsc::Receiver<Request>) {
    let node = backup.node();
    // Wait until the entries of earlier terms are applied and the base level is reached. Also wait until any restore has
    // finished, so that partial data is never backed up.
    let is_ready = |progress: &Progress| {
        progress.applied.is_some_and(|applied| applied.term == term)
            && node.store().has_base_level()
            && !node.awaits_restore()
    };
    drop(node.store().progress().wait_for(is_ready).await);
    drop(node.data_dir().watch_cluster_id().wait_for(Option::is_some).await);
    let cluster_id = node.data_dir().identity().cluster_id.unwrap_or_default();
    let line = backup.line().unwrap_or_default();
    let folder = format!("{line}/");
    let shipper = Shipper {
        backup,
        cluster_id,
        term,
        line: line.clone(),
        index_max: node.store().stats().applied.map_or(0, |applied| applied.index),
        had_record: node.store().access().rules().backup().is_some(),
        had_base: false,
        epoch: None,
        purges: None,
        folder: folder.clone(),
        shipped: None,
        last: None,
        logged: None,
        alive: None,
        logs_since_base: 0,
        keyed: None,
        keys: None,
        suspects: BTreeSet::new(),
        obliged: None,
    };
    let moved = async {
        let mut access = node.store().watch_access();
        while backup.line().as_ref() == Some(&line) && access.changed().await.is_ok() {}
    };
    tokio::select! {
        biased;
        () = moved => {}
        () = shipper.run(requests) => {}
        () = watch_lag(backup) => {}
        () = history::run(backup, &folder) => {}
        () = other_purges::run(backup, &line) => {}
        () = retention::run(backup, &line) => {}
    }
}

/// Records when the backup starts to lag behind the store. This is a separate task, because an upload can hang.
async fn watch_lag(backup: &Backup) {
    let (mut progress, mut ledger) = (backup.node().store().progress(), backup.inner.ledger.subscribe());
    loop {
        let (content, _) = Content::of(backup.node().store());
        backup.inner.ledger.send_if_modified(|ledger| {
            if ledger.content != Some(content) {
                ledger.behind_since.get_or_insert_with(Instant::now);
            }
            false
        });
        let is_behind = ledger.borrow().behind_since.is_some();
        tokio::select! {
            biased;
            _ = ledger.changed() => {}
            _ = progress.changed(), if !is_behind => {}
        }
    }
}

impl Shipper<'_> {
    async fn run(mut self, requests: &mut mpsc::Receiver<Request>) {
        let interval = self.backup.inner.options.interval;
        let (mut check_at, mut upload_at, mut rested_at) = (Instant::now(), Instant::now(), Instant::now());
        let (mut backoff, mut tracker) = (None::<Backoff>, Tracker::new(Problem::Backup));
        loop {
            let first = tokio::select! {
                biased;
                () = sleep_until(check_at.min(upload_at)) => None,
                request = requests.recv() => request,
            };
            let mut asked: Vec<Request> =
                first.into_iter().chain(std::iter::from_fn(|| requests.try_recv().ok())).collect();
            let began = Instant::now();
            self.suspects.extend(asked.iter_mut().flat_map(|request| std::mem::take(&mut request.suspects)));
            let wants_upload = asked.iter().any(|request| request.upload);
            let is_urgent = wants_upload || (backoff.is_none() && !self.suspects.is_empty());
            let checks = began >= check_at || is_urgent || (!asked.is_empty() && began >= rested_at);
            // After a failure, retry the upload whenever the backup is checked, because only a successful upload clears
            // the error.
            let uploads = began >= upload_at || is_urgent || (checks && backoff.is_some());
            if !checks && !uploads {
                continue;
            }
            if wants_upload {
                // Force an upload even if the only new entries are lease renewals, because the requester waits for the
                // backup to reach a specific log index.
                self.logged = None;
            }
            let error = self.round(checks, uploads).await.err().map(|error| error.to_string());
            let now = Instant::now();
            if checks {
                (check_at, rested_at) = (now + CHECK_INTERVAL, now + REST_PER_CHECK * (now - began));
            }
            if uploads {
                upload_at = now + interval;
            }
            backoff = error.is_some().then(|| backoff.unwrap_or(Backoff::new(RETRY_MAX.min(2 * interval), RETRY_MAX)));
            if let Some(pause) = backoff.as_mut().map(Backoff::pause) {
                // Check the backup before the next upload, because the failed upload may have partly succeeded.
                (check_at, upload_at) = (now + pause, now + pause);
                // Delete expired objects now, in case the upload failed because the backup storage is full.
                self.backup.inner.expiry_due.notify_one();
            }
            tracker.set(error.as_ref().map(|error| format!("backup upload failed: {error}")));
            self.backup.inner.ledger.send_modify(|ledger| {
                ledger.content = ledger.content.filter(|_| error.is_none());
                ledger.error = error;
            });
        }
    }

    /// Runs one backup cycle. Checks the stored objects if `checks` is set, and uploads new log entries if `uploads` is
    /// set. Repairs any defect with a new snapshot.
    async fn round(&mut self, checks: bool, uploads: bool) -> Result<(), BackupError> {
        let checks = checks || self.backup.target().key_ids().await? != self.keys;
        if !checks && !self.has_news() {
            return Ok(());
        }
        self.confirm_location().await?;
        if checks {
            self.check().await?;
        }
        // A new backup folder may follow a restore or a rollback, which can undo purges, so repeat those purges. The
        // folder counts as new until this leader has seen a snapshot in it. If the folder is emptied later, it only
        // needs another snapshot.
        if !self.had_base {
            self.repeat_lost_purges().await?;
        }
        self.backup.node().floor().lower(0);
        let adds_base = self.ledger().defect.is_some() || self.is_base_due();
        if adds_base {
            self.add_base().await?;
            self.check().await?;
            if self.ledger().defect.is_some() {
                return Err(BackupError::Local("the snapshot that was just uploaded is not in the backup".into()));
            }
            self.backup.inner.expiry_due.notify_one();
        }
        if adds_base || (uploads && self.has_news()) {
            self.add_log().await?;
        }
        self.note_alive(self.backup.now_ms()).await
    }

    pub(crate) fn ledger(&self) -> watch::Ref<'_, Ledger> {
        self.backup.inner.ledger.borrow()
    }
}
