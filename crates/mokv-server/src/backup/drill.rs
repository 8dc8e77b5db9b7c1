//! Verifies the backup once a day with a test restore. A follower loads the backup into memory and, if that succeeds,
//! uploads a marker object to record the result.

use std::time::Duration;

use rand::RngExt;
use tokio::time::sleep;

use super::load::load;
use super::names::ProofName;
use super::{Backup, BackupError, Catalog, Moment, proof_path};
use crate::types::units::millis;

/// Average interval between checks for whether a test restore is due.
const LOOK_INTERVAL: Duration = Duration::from_secs(600);

/// Interval between test restores of the backup (one day).
const PROOF_INTERVAL_MS: u64 = 86_400_000;

/// Periodically verifies the backup with a test restore. The leader does this only if it is the sole voter.
pub(super) async fn run(backup: Backup) {
    loop {
        // Add jitter, so that the nodes do not all start a test restore at the same time.
        let pause = LOOK_INTERVAL.mul_f64(backup.node().tasks().rng().random_range(0.5..1.5));
        sleep(pause).await;
        if let Err(error) = backup.drill_if_due().await {
            tracing::error!(%error, "test restore of the backup failed");
        }
    }
}

impl Backup {
    async fn drill_if_due(&self) -> Result<(), BackupError> {
        let Some(folder) = self.folder() else { return Ok(()) };
        // Skip listing the log objects. There can be very many, and this check does not need them.
        let parts = self.inner.target.list(&format!("{folder}base"), "").await?;
        let proofs = self.inner.target.list(&format!("{folder}proof"), "").await?;
        let catalog = Catalog::new(&[], &parts, &proofs);
        if let Some(proof) = catalog.proof() {
            self.inner.progress.send_modify(|progress| progress.proven_ms = progress.proven_ms.max(proof.time_ms));
        }
        let now = millis(self.node().options().wall_clock.now());
        let is_due = catalog.proof().is_none_or(|proof| proof.time_ms.saturating_add(PROOF_INTERVAL_MS) < now);
        let others = self.node().raft().members().iter().filter(|member| member.is_voter).count() > 1;
        if !is_due || catalog.newest_base().is_none() || others && self.node().raft().is_leader() {
            return Ok(());
        }
        self.drill().await.map(drop)
    }

    /// Verifies the backup by restoring its latest state into memory and checking the recorded state hashes. On
    /// success, writes a marker object and returns its name and the restored revision.
    ///
    /// # Errors
    ///
    /// Fails if the backup is empty, corrupt or inaccessible.
    pub async fn drill(&self) -> Result<(ProofName, u64), BackupError> {
        let folder = self.folder().ok_or_else(|| BackupError::Empty(self.inner.target.name()))?;
        let _alone = self.inner.loading.lock().await;
        let restored = load(&*self.inner.target, &folder, Moment::Newest).await?;
        let stats = restored.store.stats();
        self.node().tasks().free(restored);
        let proof = ProofName {
            time_ms: millis(self.node().options().wall_clock.now()),
            index: stats.applied.map_or(0, |applied| applied.index),
        };
        self.inner.target.put(&proof_path(&folder, &proof), bytes::Bytes::new()).await?;
        self.inner.progress.send_modify(|progress| progress.proven_ms = proof.time_ms);
        tracing::info!(revision = stats.revision, "test restore of the backup succeeded");
        Ok((proof, stats.revision))
    }
}
