//! Reports the state of the backup on any node. The leader reads it from its ledger, and the others ask the leader.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use itertools::Itertools;
use mokv_base::problems::Problem;
use mokv_base::types::backoff::Backoff;
use mokv_base::types::units::{millis, timestamp};
use mokv_node::Freshness;
use mokv_node::backup_link::{ANSWER_TIMEOUT, BackupSource, Opened};
use mokv_proto::inspect::{BackupHealth, BackupSpan, GetBackupResponse};
use mokv_proto::internal::{BackupRequest, BackupResponse};
use mokv_raft::Leader;
use mokv_store::KeyRange;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::format::clock::DAY_MS;
use crate::health::{Facts, judge};
use crate::target::listing::read_newest;
use crate::upload::lead::Request;
use crate::upload::ledger::{Content, Ledger};
use crate::{Backup, BackupError, Inner, Moment, RETRY_MIN, STORED_WITHIN};

/// Timeout for a fresh check during a status request. After the timeout, the request returns the previous result.
const CHECK_WITHIN: Duration = Duration::from_secs(1);

/// Interval at which a follower asks the leader. It asks sooner when the backup has just become unhealthy.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(15);

/// Keeps a follower's copy of the backup's state fresh, for its metrics.
pub(crate) async fn follow(backup: &Backup) {
    let (mut leadership, soon) = (backup.node().raft().leadership(), Backoff::new(RETRY_MIN, FOLLOW_INTERVAL));
    let mut backoff = soon;
    loop {
        leadership.borrow_and_update();
        let state = backup.ask_leader(BackupRequest::default()).await.state.unwrap_or_default();
        let is_healthy = state.health() == BackupHealth::Healthy;
        backup.inner.heard.send_replace(state);
        match timeout(if is_healthy { FOLLOW_INTERVAL } else { backoff.pause() }, leadership.changed()).await {
            Ok(Err(_)) => return,
            Err(_) if !is_healthy => {}
            _ => backoff = soon,
        }
    }
}

impl BackupSource for Inner {
    fn known_state(self: Arc<Self>) -> GetBackupResponse {
        Backup { inner: self }.known_state()
    }

    fn answer(self: Arc<Self>, request: BackupRequest) -> BoxFuture<'static, BackupResponse> {
        Box::pin(async move { Backup { inner: self }.answer(request).await })
    }

    fn ask_leader(self: Arc<Self>, request: BackupRequest) -> BoxFuture<'static, BackupResponse> {
        Box::pin(async move { Backup { inner: self }.ask_leader(request).await })
    }

    fn was_running_at(&self, time_ms: u64) -> bool {
        time_ms.saturating_add(millis(self.started.elapsed())) >= millis(self.node.options().wall_clock.now())
    }

    fn await_fork_check(self: Arc<Self>) -> BoxFuture<'static, Result<(), Status>> {
        Box::pin(async move { Ok(Backup { inner: self }.await_fork_check().await?) })
    }

    fn open(self: Arc<Self>, moment: Moment, keys: KeyRange) -> BoxFuture<'static, Result<Opened, Status>> {
        Box::pin(async move { Ok(Backup { inner: self }.open_past(moment, &keys).await?) })
    }
}

impl Backup {
    /// Returns the state of the backup, after a fresh check by the leader if that takes no more than a second.
    pub async fn state(&self) -> GetBackupResponse {
        let request = BackupRequest { check_within_ms: millis(CHECK_WITHIN), ..BackupRequest::default() };
        let mut state = self.ask_leader(request).await.state.unwrap_or_default();
        // If the leader does not respond, list the backup directly to show what can be restored.
        if state.checked_ago_ms.is_none()
            && let Ok(Ok(ledger)) = timeout(CHECK_WITHIN, self.own_ledger()).await
        {
            let GetBackupResponse { spans, proven_ms, .. } = self.describe(&ledger);
            state = GetBackupResponse { spans, proven_ms, history_unknown: true, ..state };
        }
        self.with_problems(state)
    }

    /// Returns the state of the backup as this node last saw it, without the warnings that are problems. Does no I/O.
    pub fn known_state(&self) -> GetBackupResponse {
        match self.node().raft().is_leader() {
            true => self.describe(&self.inner.ledger.borrow()),
            // Only the leader reports the lag.
            false => GetBackupResponse { lag_ms: None, now_ms: self.now_ms(), ..self.inner.heard.borrow().clone() },
        }
    }

    /// Adds this node's problems with the backup to the warning of `state`, unless it has them already.
    fn with_problems(&self, state: GetBackupResponse) -> GetBackupResponse {
        let upload_error = self.inner.ledger.borrow().error.clone();
        let is_new = |text: &String| {
            !state.warning.contains(text) && upload_error.as_ref().is_none_or(|error| !text.ends_with(error))
        };
        let problems =
            self.node().tasks().problems().list().into_iter().filter(|problem| problem.kind == Problem::Backup);
        let warnings = problems.map(|problem| problem.text).filter(is_new).chain([state.warning.clone()]);
        GetBackupResponse { warning: warnings.filter(|warning| !warning.is_empty()).join("; "), ..state }
    }

    /// Returns the time since the last successful test restore. If there was none, counts from the start of the backup
    /// or, if that is unknown too, from the start of this node.
    pub fn unproven_for(&self, state: &GetBackupResponse) -> Duration {
        let since_ms =
            Some(state.proven_ms).filter(|time_ms| *time_ms > 0).or(state.spans.first().map(|span| span.from_ms));
        since_ms.map_or(self.inner.started.elapsed(), |since_ms| {
            Duration::from_millis(self.now_ms().saturating_sub(since_ms))
        })
    }

    /// Uploads all pending changes immediately. Does nothing unless this node is the leader.
    ///
    /// # Errors
    ///
    /// Fails if the local data cannot be read or the upload fails.
    pub async fn flush(&self) -> Result<(), BackupError> {
        if self.node().raft().is_leader()
            && self.inner.ledger.borrow().content != Some(Content::of(self.node().store()).0)
        {
            self.request(true, Vec::new()).await;
        }
        self.inner.ledger.borrow().error.clone().map_or(Ok(()), |error| Err(BackupError::Unhealthy(error)))
    }

    /// Asks the leader's task for a check, and waits until it is done or this node is no longer the leader.
    async fn request(&self, upload: bool, mut suspects: Vec<String>) {
        loop {
            let (line, (_done, is_done)) = (self.line(), oneshot::channel());
            if self
                .inner
                .requests
                .send(Request { upload, suspects: std::mem::take(&mut suspects), _done })
                .await
                .is_ok()
            {
                drop(is_done.await);
            }
            // If the check moved the backup to a new folder, loop again to wait for the first upload to that folder.
            if self.line() == line || !self.node().raft().is_leader() {
                return;
            }
        }
    }

    /// Has the leader check the backup, including the `damaged` objects, and upload all changes.
    pub(crate) async fn have_leader_upload(&self, damaged: Vec<String>) -> BackupResponse {
        self.ask_leader(BackupRequest { check_within_ms: millis(STORED_WITHIN), upload: true, damaged }).await
    }

    /// Sends `request` to the leader, which may be this node. If the leader does not answer, the health is unknown.
    pub(crate) async fn ask_leader(&self, request: BackupRequest) -> BackupResponse {
        if self.node().awaits_restore() {
            return self.unknown("this new cluster has no backup of its own until it has been restored".into());
        }
        let (node_id, leader) = match self.node().raft().leader() {
            Leader::ThisNode => return self.answer(request).await,
            Leader::Other(node_id, leader) => (node_id, leader),
            Leader::Unknown => return self.unknown("the cluster has no leader".into()),
        };
        let deadline = Instant::now() + Duration::from_millis(request.check_within_ms) + ANSWER_TIMEOUT;
        match self.node().ask_about_backup(node_id, leader.rpc_addr, request, deadline).await {
            Some(Ok(answer)) => answer,
            Some(Err(status)) => self.unknown(format!("cannot query the leader {}: {}", leader.name, status.message())),
            None => self.unknown(format!("the leader {} does not answer", leader.name)),
        }
    }

    async fn answer(&self, request: BackupRequest) -> BackupResponse {
        let BackupRequest { check_within_ms, upload, damaged } = request;
        if check_within_ms > 0 && self.node().raft().is_leader() && self.line().is_some() {
            let checked = async {
                if upload {
                    // Include the writes that followers have acknowledged before the leader applied them. If this fails,
                    // the response's index still says how far the backup goes.
                    let deadline = Instant::now() + Duration::from_millis(check_within_ms) / 2;
                    drop(self.node().state_barrier(Freshness::LINEARIZABLE, deadline).await);
                }
                let line = self.line();
                self.request(upload, damaged).await;
                // Retry if the backup moved to a new folder, because the move cancels the request.
                if self.line() != line {
                    self.request(upload, Vec::new()).await;
                }
                if let Some(folder) = self.folder().filter(|_| !upload) {
                    self.refresh_history(&folder).await;
                }
            };
            drop(timeout(Duration::from_millis(check_within_ms), checked).await);
        }
        if !self.node().raft().is_leader() {
            return self.unknown("the leader is changing".into());
        }
        let ledger = self.inner.ledger.borrow().clone();
        let (hashed_index, state_hash) =
            ledger.live_hash.map(|(index, hash)| (index, hash.to_bytes().to_vec().into())).unwrap_or_default();
        // Only an operator's request gets the leader's problems. `mokv doctor` would otherwise show them for each follower.
        let state = self.describe(&ledger);
        BackupResponse {
            state: Some(if check_within_ms > 0 { self.with_problems(state) } else { state }),
            index: ledger.safe.index,
            state_hash,
            hashed_index,
            withheld_before: None,
        }
    }

    /// Returns a state whose health is unknown for the given reason.
    pub(crate) fn unknown(&self, problem: String) -> BackupResponse {
        let state =
            GetBackupResponse { health: BackupHealth::Unknown.into(), problem, ..self.describe(&Ledger::default()) };
        BackupResponse { state: Some(GetBackupResponse { lag_ms: None, ..state }), ..BackupResponse::default() }
    }

    /// Lists the newest snapshot and the log after it. The returned ledger says only what can be restored.
    pub(crate) async fn own_ledger(&self) -> Result<Ledger, BackupError> {
        let folder = self.folder().ok_or_else(|| BackupError::Empty(self.target().name()))?;
        let catalog = read_newest(&**self.target(), &folder).await?;
        let base = catalog.newest_base().ok_or_else(|| BackupError::Empty(self.target().name()))?;
        let proven_ms = catalog.proof().map_or(0, |proof| proof.time_ms);
        Ok(Ledger { base: Some(base), safe: catalog.end_of(base), proven_ms, ..Ledger::default() })
    }

    /// Returns the Unix time in milliseconds at which the backup moved to a new folder, if that was within the last day.
    pub(crate) fn recent_fork_ms(&self) -> Option<u64> {
        let access = self.node().store().access();
        let record = access.rules().backup().filter(|record| self.line().as_ref() == Some(&record.line))?;
        Some(record.forks.last()?.until_ms).filter(|fork_ms| self.now_ms().abs_diff(*fork_ms) < DAY_MS)
    }

    /// Returns a warning that the backup has moved to a new folder. The warning expires one day after the move.
    fn fork_warning(&self, ledger: &Ledger) -> Option<String> {
        let (fork_ms, access, target) = (self.recent_fork_ms()?, self.node().store().access(), self.target().name());
        let path = |line: &String| format!("{}/{line}", target.trim_end_matches('/'));
        let folders = match &ledger.abandoned_lines[..] {
            [] => "an older folder".into(),
            [only] => path(only),
            several => format!("{} (newest first)", several.iter().map(path).join(" or ")),
        };
        Some(format!(
            "the backup moved to a new folder at {}, probably because the cluster's disks were rolled back or copied. Any \
             writes that the cluster lost after revision {} are in {folders}. --at TIME finds the right folder",
            timestamp(fork_ms),
            access.rules().backup()?.shared_revision,
        ))
    }

    /// Returns the leader's warning about purges that a restore or disk rollback may have undone. The warning expires
    /// after one day.
    fn purge_warning(&self) -> Option<String> {
        let access = self.node().store().access();
        let record = access.rules().backup().filter(|record| !record.purge_advice.is_empty())?;
        (self.now_ms().abs_diff(record.purge_advice_ms) < DAY_MS).then(|| record.purge_advice.clone())
    }

    /// Returns a warning if a disk rollback or a restore may have brought back a purged value. The warning expires
    /// after one day.
    fn revived_warning(&self) -> Option<String> {
        let (purges, now_ms) = (self.node().store().purges(), self.now_ms());
        let is_recent = purges.revived().any(|purge| now_ms.abs_diff(purge.time_ms) < DAY_MS);
        is_recent.then(|| "a purged value may be current again. The leader's log names the keys: replace their values, which also purges them".into())
    }

    fn describe(&self, ledger: &Ledger) -> GetBackupResponse {
        let (content, stats) = Content::of(self.node().store());
        let lag = (ledger.content != Some(content))
            .then(|| ledger.behind_since.map_or(Duration::ZERO, |since| since.elapsed()));
        let spans = ledger.spans().into_iter().map(|span| BackupSpan {
            from_ms: span.from_ms,
            until_ms: span.until.time_ms,
            revision: span.until.revision,
        });
        let state = GetBackupResponse {
            target: self.target().name(),
            spans: spans.collect(),
            proven_ms: ledger.proven_ms,
            now_ms: self.now_ms(),
            revision: stats.revision,
            lag_ms: lag.map(millis),
            checked_ago_ms: ledger.checked.map(|at| millis(at.elapsed())),
            history_unknown: ledger.history.is_none(),
            warning: [self.purge_warning(), self.revived_warning(), self.fork_warning(ledger)]
                .iter()
                .flatten()
                .join("; "),
            ..GetBackupResponse::default()
        };
        let (health, problem) = judge(Facts {
            error: ledger.error.as_deref(),
            defect: ledger.defect.as_deref(),
            heard_ago: ledger.heard.map(|at| at.elapsed()),
            has_uploaded: ledger.content.is_some(),
            lag,
            unproven_for: self.unproven_for(&state),
            upload_interval: self.inner.options.interval,
        });
        GetBackupResponse { health: health.into(), problem, ..state }
    }
}
