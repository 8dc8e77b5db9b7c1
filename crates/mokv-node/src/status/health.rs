//! Connects the node to its health verdict.
//!
//! A node that is partitioned or has fallen behind receives no changes, so its watches would silently go stale. The
//! node ends them instead, and clients resume them on another node. It also disconnects Redis clients, because they
//! have no other way to learn that they should try another node.

use std::time::Duration;

use mokv_base::types::error::RequestError;
use mokv_cluster::health::Host;
use mokv_proto::internal::LogId;
use rand::RngExt;
use tokio::time::sleep;

use crate::{Node, Staleness};

/// Maximum random delay before a stale watch is ended. It keeps the clients from all reconnecting at once.
const SPREAD: Duration = Duration::from_millis(250);

#[tonic::async_trait]
impl Host for Node {
    async fn read_index(&self) -> Option<LogId> {
        self.inner.rounds.any().read_index().await.ok()
    }

    fn awaited_restore(&self) -> Option<String> {
        self.store().awaits_restore(self.options().begins_with_backup).then(|| self.inner.backup.restore_reason())
    }

    fn is_leaving(&self) -> bool {
        self.membership().leave_state.has_begun()
    }

    fn over_quota(&self) -> Option<(u64, u64)> {
        Self::over_quota(self)
    }
}

impl Node {
    /// Returns an error if a load balancer should send clients to another node. A short election causes no error.
    pub fn check_ready(&self) -> Result<(), RequestError> {
        self.inner.leader.refusal().map_or(Ok(()), Err)?;
        self.check_has_data()?;
        let is_lasting = self.is_stopping() || self.staleness(Staleness::NotReady).is_some();
        match self.health().verdict().readiness.reason().filter(|_| is_lasting) {
            Some(reason) => Err(RequestError::Unavailable { reason: reason.into() }),
            None => Ok(()),
        }
    }

    /// Returns whether this node has been unable to serve for longer than an election takes. A shutdown does not count,
    /// because the node keeps serving until it closes its ports.
    pub fn has_outage(&self) -> bool {
        self.staleness(Staleness::NotReady).is_some() && !self.is_stopping()
    }

    /// Returns why this node is stale, or `None` if it is not. Reasons below `least` are ignored.
    pub fn staleness(&self, least: Staleness) -> Option<Staleness> {
        self.health().verdict().staleness.filter(|staleness| *staleness >= least)
    }

    /// Waits until this node's staleness is at least as serious as `least`, and then for a short random delay.
    pub fn until_stale(&self, least: Staleness) -> impl Future<Output = Staleness> + Send + use<> {
        let (mut staleness, tasks) = (self.health().staleness(), self.tasks().clone());
        async move {
            let found = staleness.wait_for(|now| *now >= Some(least)).await.ok().and_then(|now| *now);
            // Wait forever if the node is shutting down, because it will close the stream itself.
            let Some(found) = found else { return std::future::pending().await };
            let delay = SPREAD.mul_f64(tasks.rng().random());
            sleep(delay).await;
            found
        }
    }
}
