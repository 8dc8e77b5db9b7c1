//! Stops a node, either gracefully or after a fatal error.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_cluster::bootstrap::BootstrapStatus;
use mokv_raft::identity::IdentityError;
use tokio::time::{Instant, timeout};

use crate::Node;

/// Timeout for recording on disk that the cluster has rejected this node.
const REFUSAL_NOTED_MAX: Duration = Duration::from_secs(1);

impl Node {
    /// Waits for a fatal error and returns its description. The caller must then exit the process.
    ///
    /// A fatal error is a Raft failure, a log failure, a leader that lacks applied entries, or rejection by peers
    /// because the data directory is an outdated copy.
    pub async fn failed(&self) -> String {
        let mut leadership = self.inner.raft.leadership();
        let mut log = self.inner.log.status();
        let consensus = async {
            let failed = leadership.wait_for(|now| now.failure.is_some()).await;
            failed.map_or_else(|_| "Raft stopped unexpectedly".into(), |now| now.failure.clone().unwrap_or_default())
        };
        // Watch the log directly, because Raft only notices a log failure on its next log operation, which may never
        // happen.
        let log = async {
            let failed = log.wait_for(|now| now.failure.is_some() && !mutant!(LogFailureIgnored)).await;
            failed.ok().and_then(|now| now.failure.as_ref().map(ToString::to_string))
        };
        tokio::select! {
            biased;
            why = self.refused() => why,
            why = consensus => why,
            Some(why) = log => why,
            else => "the log writer stopped unexpectedly".into(),
        }
    }

    /// Waits until this node is barred from its cluster, for example because it runs on an old copy of its data.
    /// Returns the reason, and saves it to disk so that later starts fail without contacting the peers.
    async fn refused(&self) -> String {
        let mut refused = self.starts().refused();
        // `wait_for` cannot fail, because `self` owns the sender.
        let why = refused.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default();
        match timeout(REFUSAL_NOTED_MAX, self.inner.data_dir.refuse(&why)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "failed to record on disk that the cluster rejected this node"),
            Err(_) => tracing::error!("timed out recording on disk that the cluster rejected this node"),
        }
        why
    }

    /// Marks the node as not ready and, if it is the leader, tries to transfer leadership. The node keeps serving
    /// requests and forwards them to the new leader.
    pub async fn hand_over(&self, grace: Duration) {
        self.health().hand_over_and_stop(grace).await;
    }

    /// Returns whether the node is shutting down, meaning that [`Node::hand_over`] has been called.
    pub fn is_stopping(&self) -> bool {
        self.health().is_stopping()
    }

    /// Completes when this node must abandon its cluster, after which the caller runs [`Node::dissolve`]. This happens
    /// when a single-node cluster that has never been written to discovers another cluster.
    pub async fn must_dissolve(&self) {
        let mut outlook = self.inner.bootstrap.outlook();
        if outlook.wait_for(|outlook: &BootstrapStatus| outlook.must_dissolve).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until this node needs a different name because another node uses the same one, which makes this node
    /// invisible to its peers. This only applies before the node has joined a cluster.
    pub async fn needs_name(&self) {
        let mut outlook = self.inner.bootstrap.outlook();
        if outlook.wait_for(|outlook: &BootstrapStatus| outlook.needs_name).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Stops Raft and resets the data directory, so that the node can join another cluster as a new node. If a write was
    /// applied in the meantime, the directory is left unchanged. The caller must then call [`Node::shutdown`].
    ///
    /// # Errors
    ///
    /// Returns an error if a disk operation fails. The directory then keeps its old identity.
    pub async fn dissolve(&self) -> Result<(), IdentityError> {
        self.inner.raft.shutdown().await;
        // Reset the data directory only if no client has written to the store. Raft has stopped, so all acknowledged
        // writes are visible here and no more can arrive.
        match self.inner.store.stats().is_taken() {
            true => Ok(()),
            false => self.inner.data_dir.start_anew().await,
        }
    }

    /// Shuts down Raft, then the log, then all remaining tasks. All acknowledged writes are on disk.
    pub async fn shutdown(&self) {
        self.close_log().await;
        self.end().await;
    }

    /// Like [`Node::shutdown`], but also saves the change history for the next start. Saving stops at `deadline`.
    pub async fn shutdown_for_restart(&self, deadline: Instant) {
        self.close_log().await;
        // Without a snapshot there is nothing to save, because the next start rebuilds the history from the log.
        if self.inner.snapshots.latest().is_some() {
            self.inner.history_file.save(self.store(), deadline).await;
        }
        self.end().await;
    }

    async fn close_log(&self) {
        self.inner.raft.shutdown().await;
        if let Err(error) = self.inner.log.close().await {
            tracing::error!(%error, "the log was not closed cleanly");
        }
    }

    async fn end(&self) {
        self.journal().saved().await;
        self.inner.tasks.abort();
        self.inner.data_dir.close().await;
    }
}
