//! Detects when this node has had no leader for longer than an election takes.
//!
//! A partitioned node receives no changes, so its watches would silently go stale. The node ends them instead, and
//! clients resume them on another node.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::environment::runtime::Tasks;
use crate::node::Readiness;

/// Returns a channel whose value is `true` while the node has had no leader for longer than `patience`.
pub(super) fn watch(tasks: &Tasks, readiness: watch::Receiver<Readiness>, patience: Duration) -> watch::Receiver<bool> {
    let (publish, leaderless) = watch::channel(false);
    tasks.spawn(publish_leaderless(readiness, patience, publish));
    leaderless
}

async fn publish_leaderless(
    mut readiness: watch::Receiver<Readiness>,
    patience: Duration,
    publish: watch::Sender<bool>,
) {
    let has_none = |now: &Readiness| matches!(now, Readiness::NoLeader(_));
    while readiness.wait_for(has_none).await.is_ok() {
        if timeout(patience, readiness.wait_for(|now| !has_none(now))).await.is_ok() {
            continue;
        }
        publish.send_replace(true);
        if readiness.wait_for(|now| !has_none(now)).await.is_err() {
            return;
        }
        publish.send_replace(false);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::environment::runtime::DiskTasks;

    #[tokio::test(start_paused = true)]
    async fn short_election_does_not_count_as_leaderless() {
        const PATIENCE: Duration = Duration::from_secs(1);
        let (publish, readiness) = watch::channel(Readiness::Ready);
        let mut leaderless = super::watch(&Tasks::new(1, DiskTasks::Inline), readiness, PATIENCE);
        let lose_leader = || publish.send_replace(Readiness::NoLeader("an election".into()));
        for _ in 0..5 {
            lose_leader();
            sleep(PATIENCE / 2).await;
            publish.send_replace(Readiness::Ready);
            sleep(PATIENCE / 2).await;
        }
        assert!(!leaderless.has_changed().expect("the task is running"));
        lose_leader();
        let began = Instant::now();
        leaderless.wait_for(|is_leaderless| *is_leaderless).await.expect("the task is running");
        assert_eq!(began.elapsed(), PATIENCE);
        publish.send_replace(Readiness::Ready);
        leaderless.wait_for(|is_leaderless| !is_leaderless).await.expect("the task is running");
    }
}
