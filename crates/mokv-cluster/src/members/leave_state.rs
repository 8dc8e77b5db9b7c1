//! Tracks this node's progress in leaving its cluster.
//!
//! A leaving node sets `IdentifyResponse.leaving`, so that the leader does not add it back.

use mokv_base::environment::runtime::Tasks;
use mokv_raft::identity::DataDir;
use tokio::sync::watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Staying,
    Leaving,
    Left,
}

/// Tracks whether this node is leaving or has left its cluster. Cheap to clone.
#[derive(Clone)]
pub struct LeaveState {
    tasks: Tasks,
    data_dir: DataDir,
    pod_uid: Option<String>,
    stage: watch::Sender<Stage>,
}

/// Guard for a leave in progress. Dropping it before [`LeaveState::finish`] cancels the leave.
pub struct Leaving<'a>(&'a LeaveState);

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.stage.send_if_modified(|stage| {
            let is_given_up = *stage == Stage::Leaving;
            if is_given_up {
                *stage = Stage::Staying;
            }
            is_given_up
        });
    }
}

impl LeaveState {
    /// Creates the state for a node that is not leaving. `pod_uid` identifies its Kubernetes pod, if any.
    pub fn new(tasks: Tasks, data_dir: DataDir, pod_uid: Option<String>) -> Self {
        Self { tasks, data_dir, pod_uid, stage: watch::Sender::new(Stage::Staying) }
    }

    /// Marks the node as leaving. Returns `None` if it is already leaving or has left.
    pub fn begin(&self) -> Option<Leaving<'_>> {
        let begun = self.stage.send_if_modified(|stage| {
            let is_first = *stage == Stage::Staying;
            if is_first {
                *stage = Stage::Leaving;
            }
            is_first
        });
        // Create the guard only if this call started the leave. Dropping a second guard would cancel the leave that is
        // already in progress.
        begun.then(|| Leaving(self))
    }

    /// Returns whether the node is leaving or has already left.
    pub fn has_begun(&self) -> bool {
        *self.stage.borrow() != Stage::Staying
    }

    /// Waits until no leave is in progress, then returns whether the node has left.
    pub async fn settled(&self) -> bool {
        let mut stage = self.stage.subscribe();
        // `wait_for` cannot fail, because `self` owns the sender.
        stage.wait_for(|stage| *stage != Stage::Leaving).await.is_ok_and(|stage| *stage == Stage::Left)
    }

    /// Waits until the node has left its cluster.
    pub async fn left(&self) {
        let mut stage = self.stage.subscribe();
        if stage.wait_for(|stage| *stage == Stage::Left).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Records on disk that the node has left its cluster. The write completes even if the caller is cancelled.
    pub async fn finish(&self) {
        if *self.stage.borrow() == Stage::Left {
            return;
        }
        let this = self.clone();
        let finishing = self.tasks.spawn(async move {
            if let Err(error) = this.data_dir.note_left(this.pod_uid.as_deref()).await {
                // Only log the error, because the node has already been removed and must shut down anyway.
                tracing::error!(%error,
                    "left the cluster, but could not write the marker file: move the data directory away before restarting"
                );
            }
            this.stage.send_replace(Stage::Left);
        });
        drop(finishing.await);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_base::environment::runtime::DiskTasks;

    use super::*;

    #[tokio::test]
    async fn leave_is_exclusive_and_can_be_cancelled() {
        let tasks = Tasks::new(1, DiskTasks::Inline);
        let data_dir = DataDir::open(&tasks, Arc::new(SimDisk::default()), "/data".into(), "a").await.expect("new");
        let leave_state = LeaveState::new(tasks, data_dir, None);
        assert!(!leave_state.has_begun());
        drop(leave_state.begin().expect("the first"));
        assert!(!leave_state.has_begun(), "it was given up");

        let leaving = leave_state.begin().expect("again");
        assert!(leave_state.begin().is_none(), "one at a time");
        assert!(leave_state.has_begun(), "a second request does not cancel the first");
        leave_state.finish().await;
        drop(leaving);
        leave_state.left().await;
        assert!(leave_state.has_begun() && leave_state.settled().await);
    }
}
