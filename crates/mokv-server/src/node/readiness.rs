//! Determines whether this node is ready to serve requests.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::cluster::bootstrap::BootstrapStatus;
use crate::node::Readiness;
use crate::node::access::awaits_restore;
use crate::node::backup_link::BackupLink;
use crate::node::read_index::ReadIndexBatcher;
use crate::raft::{Leadership, Parts, Raft, Role};
use crate::store::Store;

/// Interval between periodic readiness checks.
const TICK: Duration = Duration::from_millis(500);

/// Timeout for the read index request that probes the leader. A leader with a quorum responds much faster.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The node reports itself as not ready if a single disk write takes longer than this.
const DISK_PATIENCE: Duration = Duration::from_secs(5);

/// The node reports itself as not ready if more than this many committed entries are waiting to be applied.
const READY_LAG_MAX: u64 = 10_000;

/// Spawns a task that publishes the node's readiness, both periodically and when its state changes. If the node is not
/// in a cluster, `bootstrap` supplies the reason.
pub(super) fn watch(
    parts: &Parts,
    reads: ReadIndexBatcher,
    bootstrap: watch::Receiver<BootstrapStatus>,
    draining: watch::Receiver<bool>,
    begins_with_backup: bool,
    backup: BackupLink,
) -> watch::Receiver<Readiness> {
    let (publish, watched) = watch::channel(Readiness::NotReady("the node is starting".into()));
    parts.tasks.spawn(publish_readiness(
        parts.clone(),
        reads,
        bootstrap,
        draining,
        begins_with_backup,
        backup,
        publish,
    ));
    watched
}

async fn publish_readiness(
    parts: Parts,
    reads: ReadIndexBatcher,
    bootstrap: watch::Receiver<BootstrapStatus>,
    mut draining: watch::Receiver<bool>,
    begins_with_backup: bool,
    backup: BackupLink,
    publish: watch::Sender<Readiness>,
) {
    let Parts { raft, log, store, .. } = parts;
    let (mut leadership, mut contact) = (raft.leadership(), raft.leader_contact().comes_back());
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let BootstrapStatus { waits_for, halted, .. } = bootstrap.borrow().clone();
        let draining_now = *draining.borrow_and_update();
        contact.borrow_and_update();
        let mut now = match halted {
            Some(why) => Readiness::NotReady(why),
            None if log.writing_for() > DISK_PATIENCE => Readiness::NotReady(format!(
                "the disk is stalled: a write has been pending for {} s",
                log.writing_for().as_secs()
            )),
            None => readiness(&leadership.borrow_and_update(), &raft, &store, waits_for, draining_now),
        };
        if now == Readiness::Ready && awaits_restore(&store, begins_with_backup) {
            now = Readiness::NotReady(backup.restore_reason());
        }
        // Probe the leader, because a follower keeps reporting a dead leader until a new one is elected.
        if now == Readiness::Ready {
            now = match timeout(PROBE_TIMEOUT, reads.read_index()).await {
                Ok(Ok(at)) if !log.has_room() && !store.progress().borrow().covers(at) => {
                    Readiness::NotReady("the disk is full, so the node is missing recent writes".into())
                }
                Ok(Ok(_)) => now,
                _ => Readiness::NoLeader(format!("no leader has confirmed its leadership within {PROBE_TIMEOUT:?}")),
            };
        }
        publish.send_if_modified(|last| {
            let changed = *last != now;
            if changed {
                *last = now;
            }
            changed
        });
        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            changed = contact.changed() => if changed.is_err() { return },
            changed = draining.changed() => if changed.is_err() { return },
            _ = ticks.tick() => {}
        }
    }
}

fn readiness(
    leadership: &Leadership,
    raft: &Raft,
    store: &Store,
    waits_for: Option<String>,
    draining: bool,
) -> Readiness {
    let not_ready = |why: String| Readiness::NotReady(why);
    if draining {
        return not_ready("the node is stopping".into());
    }
    if let Some(failure) = &leadership.failure {
        return not_ready(failure.clone());
    }
    if leadership.role == Role::Stopped {
        return not_ready("consensus has stopped".into());
    }
    if raft.members().is_empty() {
        let waits_for = waits_for.unwrap_or_else(|| "add it with `mokv member add`".into());
        return not_ready(format!("the node has not joined a cluster: {waits_for}"));
    }
    if leadership.leader.is_none() {
        return Readiness::NoLeader("no leader is known".into());
    }
    if !leadership.is_leader() && !raft.leader_contact().is_there() {
        return Readiness::NoLeader(
            "the leader does not contact this node: it is down or cut off, or uses an old address of this node".into(),
        );
    }
    let lag = raft.progress().committed.saturating_sub(store.stats().applied.map_or(0, |at| at.index));
    if lag > READY_LAG_MAX {
        return not_ready(format!("{lag} committed entries are not applied yet"));
    }
    Readiness::Ready
}
