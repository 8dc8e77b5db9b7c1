//! Detects when this node stops receiving changes. A short gap, such as an election, is ignored.
//!
//! A node that is partitioned or has fallen behind receives no changes, so its watches would silently go stale. The
//! node ends them instead, and clients resume them on another node. It also disconnects Redis clients, because they
//! have no other way to learn that they should try another node.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::error::RequestError;
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::{Node, Readiness};

/// Maximum random delay before a stale watch is ended. It keeps the clients from all reconnecting at once.
const SPREAD: Duration = Duration::from_millis(250);

/// Reason why this node cannot serve, ordered from the least to the most serious effect on watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Staleness {
    /// This node cannot serve some calls, but its watches are up to date.
    NotReady,
    /// This node has no leader. The other nodes may have none either.
    NoLeader,
    /// This node is not receiving the cluster's latest changes.
    Behind,
}

impl Staleness {
    fn of(readiness: &Readiness) -> Option<Self> {
        match readiness {
            Readiness::NoLeader(_) => Some(Self::NoLeader),
            Readiness::Behind(_) => Some(Self::Behind).filter(|_| !mutant!(StaleWatchStaysOpen)),
            Readiness::NotReady(_) => Some(Self::NotReady),
            Readiness::Ready => None,
        }
    }
}

impl Node {
    /// Returns an error if a load balancer should send clients to another node. A short election causes no error.
    pub fn check_ready(&self) -> Result<(), RequestError> {
        self.inner.leader.refusal().map_or(Ok(()), Err)?;
        self.check_has_data()?;
        let is_lasting = self.is_stopping() || self.staleness(Staleness::NotReady).is_some();
        match self.inner.readiness.borrow().reason().filter(|_| is_lasting) {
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
        self.inner.staleness.borrow().filter(|staleness| *staleness >= least)
    }

    /// Waits until this node's staleness is at least as serious as `least`, and then for a short random delay.
    pub fn until_stale(&self, least: Staleness) -> impl Future<Output = Staleness> + Send + use<> {
        let (mut staleness, tasks) = (self.inner.staleness.clone(), self.tasks().clone());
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

/// Returns a channel that says why the node is stale. Staleness is reported only after it has lasted for `patience`.
pub(crate) fn watch(
    tasks: &Tasks,
    readiness: watch::Receiver<Readiness>,
    patience: Duration,
) -> watch::Receiver<Option<Staleness>> {
    let (publish, staleness) = watch::channel(None);
    tasks.spawn(publish_staleness(readiness, patience, publish));
    staleness
}

async fn publish_staleness(
    mut readiness: watch::Receiver<Readiness>,
    patience: Duration,
    publish: watch::Sender<Option<Staleness>>,
) {
    while readiness.wait_for(|now| Staleness::of(now).is_some()).await.is_ok() {
        let recovered = timeout(patience, readiness.wait_for(|now| Staleness::of(now).is_none())).await;
        if recovered.is_ok_and(|recovered| recovered.is_ok()) {
            continue;
        }
        loop {
            let staleness = Staleness::of(&readiness.borrow_and_update());
            publish.send_replace(staleness);
            if staleness.is_none() || readiness.changed().await.is_err() {
                break;
            }
        }
        if readiness.has_changed().is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use mokv_base::environment::runtime::DiskTasks;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn short_election_does_not_count_as_stale() {
        const PATIENCE: Duration = Duration::from_secs(1);
        let (publish, readiness) = watch::channel(Readiness::Ready);
        let mut staleness = super::watch(&Tasks::new(1, DiskTasks::Inline), readiness, PATIENCE);
        let lose_leader = || publish.send_replace(Readiness::NoLeader("an election".into()));
        for _ in 0..5 {
            lose_leader();
            sleep(PATIENCE / 2).await;
            publish.send_replace(Readiness::Ready);
            sleep(PATIENCE / 2).await;
        }
        assert!(!staleness.has_changed().expect("the task is running"));
        lose_leader();
        let began = Instant::now();
        staleness.wait_for(|now| *now == Some(Staleness::NoLeader)).await.expect("the task is running");
        publish.send_replace(Readiness::Behind("a full disk".into()));
        staleness.wait_for(|now| *now == Some(Staleness::Behind)).await.expect("the task is running");
        assert_eq!(began.elapsed(), PATIENCE);
        publish.send_replace(Readiness::Ready);
        staleness.wait_for(Option::is_none).await.expect("the task is running");

        publish.send_replace(Readiness::NotReady("consensus has stopped".into()));
        drop(publish);
        staleness.wait_for(|now| *now == Some(Staleness::NotReady)).await.expect("the last state is published");
        assert!(staleness.changed().await.is_err(), "the task ends with the readiness check");
    }
}
