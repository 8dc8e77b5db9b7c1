//! Verifies the backup with a test restore, once a day and on demand. A node loads the backup into memory. It then
//! records its success in the backup, or tells the leader which objects are damaged.

use std::time::Duration;

use bytes::Bytes;
use mokv_base::environment::lock::Locked;
use mokv_proto::inspect::BackupHealth;
use mokv_proto::internal::BackupResponse;
use mokv_store::StateHash;
use rand::{Rng, RngExt};
use tokio::time::{sleep, timeout};

use crate::format::clock::DAY_MS;
use crate::format::names::{ProofName, proof_path};
use crate::restore::lineage::Location;
use crate::restore::load::Restoring;
use crate::target::marker::CHECK_FOLDER;
use crate::{Backup, BackupError, Moment, STORED_WITHIN};

/// Average interval between checks for whether a test restore is due.
const LOOK_INTERVAL: Duration = Duration::from_secs(600);

/// Periodically verifies the backup with a test restore. The leader leaves this to the other nodes, unless it is the
/// sole voter or its own last test restore failed.
pub(crate) async fn run(backup: &Backup) {
    loop {
        // Add jitter, so that the nodes do not all start a test restore at the same time.
        let pause = LOOK_INTERVAL.mul_f64(backup.node().tasks().rng().random_range(0.5..1.5));
        sleep(pause).await;
        if backup.is_drill_due() {
            // A failure is recorded as a problem, or shows in the backup's health.
            drop(backup.drill().await);
        }
    }
}

impl Backup {
    fn is_drill_due(&self) -> bool {
        let (state, raft) = (self.known_state(), self.node().raft());
        let is_old = self.now_ms().abs_diff(state.proven_ms) > DAY_MS || state.proven_ms == 0;
        let has_others = raft.members().iter().filter(|member| member.is_voter).count() > 1;
        let has_failed = self.inner.drills.locked().has_problem();
        has_failed || (is_old && !state.spans.is_empty() && !(has_others && raft.is_leader()))
    }

    /// Checks access to the backup location by writing, reading, listing and deleting a test object.
    ///
    /// # Errors
    ///
    /// Returns [`BackupError::Target`] for the first operation that fails.
    pub async fn check_rights(&self) -> Result<(), BackupError> {
        let (target, name) = (self.target(), format!("{CHECK_FOLDER}/{:016x}", self.node().tasks().rng().next_u64()));
        target.put(&name, Bytes::from_static(b"mokv")).await?;
        target.get(&name).await?;
        target.list(CHECK_FOLDER, "").await?;
        Ok(target.delete(&name).await?)
    }

    /// Verifies the backup by restoring its latest state into memory and comparing it with the leader's hash. On
    /// success, writes a marker object and returns its name and the restored revision.
    ///
    /// # Errors
    ///
    /// Fails if the backup is empty, corrupt or inaccessible, or if the leader does not find it healthy.
    pub async fn drill(&self) -> Result<(ProofName, u64), BackupError> {
        let tested = self.restore_and_record().await;
        let what = format!("the last test restore on {} failed", self.node().options().name);
        // A client's call does not run in one of the node's tasks.
        self.node().tasks().scope(async { self.inner.drills.locked().check(&what, tested.as_ref()) }).await;
        let (proof, revision) = tested?;
        tracing::info!(revision, "test restore of the backup succeeded");
        let state = self.have_leader_upload(Vec::new()).await.state.unwrap_or_default();
        if state.health() == BackupHealth::Healthy {
            Ok((proof, revision))
        } else {
            Err(BackupError::Unhealthy(state.problem))
        }
    }

    /// Asks the leader to upload all changes, then finds this cluster's backup folder in the same way as a real
    /// restore.
    async fn upload_and_find(&self) -> Result<(String, BackupResponse), BackupError> {
        // Wait for a leader, in case this node has just started.
        self.try_catch_up().await;
        let uploaded = self.have_leader_upload(Vec::new()).await;
        let state = uploaded.state.clone().unwrap_or_default();
        // Fail if the leader has not checked the backup yet. Its check may still detect a disk rollback and move the
        // backup to a new folder.
        if state.health() == BackupHealth::Failing || state.checked_ago_ms.is_none() {
            return Err(BackupError::Unhealthy(state.problem));
        }
        // Catch up with the leader, which may just have moved the backup to a new folder.
        let mut progress = self.node().store().progress();
        let caught_up = progress.wait_for(|now| now.applied.map_or(0, |applied| applied.index) >= uploaded.index);
        drop(timeout(STORED_WITHIN, caught_up).await);
        let location = Location::read(&**self.target()).await?;
        let folder = location.restorable(&self.line().unwrap_or_default())?.folder();
        Ok((folder, uploaded))
    }

    async fn restore_and_record(&self) -> Result<(ProofName, u64), BackupError> {
        let alone = self.inner.loading.lock().await;
        let (folder, mut uploaded) = self.upload_and_find().await?;
        let mut restoring = Restoring::open(&**self.target(), &folder, self.room()).await?;
        if restoring.begins_after(uploaded.hashed_index) {
            // Ask the leader for a new state hash to compare the restored data with. The previous hash is missing, or
            // older than the newest snapshot.
            uploaded = self.have_leader_upload(Vec::new()).await;
        }
        let BackupResponse { state, index: expected, state_hash, hashed_index, .. } = uploaded;
        let live_hash = state_hash.as_ref().try_into().ok().filter(|_| !restoring.begins_after(hashed_index));
        restoring.live_hash = live_hash.map(|hash| (hashed_index, StateHash::from_bytes(hash)));
        if live_hash.is_none() {
            let problem = state.map(|state| state.problem).filter(|problem| !problem.is_empty());
            return Err(BackupError::Unhealthy(
                problem.unwrap_or_else(|| "the leader is still uploading: try again".into()),
            ));
        }
        let stats = match restoring.load(Moment::Newest).await {
            Ok(restored) => {
                let stats = restored.store.stats();
                self.room().free(restored.store).await;
                Ok(stats)
            }
            Err(error) => Err(error),
        };
        drop(alone);
        if let Some(object) = restoring.damaged.first() {
            let problem = match &stats {
                Ok(_) => format!("{folder}{object} is damaged, although other objects make up for it"),
                Err(error) => error.to_string(),
            };
            self.have_leader_upload(restoring.damaged).await;
            return Err(BackupError::Reported(problem));
        }
        let stats = stats?;
        let proof = ProofName { time_ms: self.now_ms(), index: stats.applied.map_or(0, |applied| applied.index) };
        if proof.index < expected.max(hashed_index) {
            return Err(BackupError::Unhealthy(format!(
                "this node finds the backup only up to revision {}, but the leader has uploaded more: all nodes must share {}",
                stats.revision,
                self.target().name()
            )));
        }
        self.target().put(&proof_path(&folder, &proof), Bytes::new()).await?;
        Ok((proof, stats.revision))
    }
}
