//! Determines whether this node is ready to serve requests.

use std::time::Duration;

use mokv_cluster::bootstrap::BootstrapStatus;
use mokv_cluster::etcd_mode::EtcdMode;
use mokv_cluster::failover::CutOff;
use mokv_cluster::feature_level;
use mokv_proto::phrases::DISK_IS_STALLED;
use mokv_raft::room::Shortage;
use mokv_raft::{Parts, RaftRole};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::Readiness;
use crate::backup_link::BackupLink;
use crate::reads::index::ReadIndexBatcher;

/// Interval between periodic readiness checks.
const TICK: Duration = Duration::from_millis(500);

/// Timeout for the read index request that probes the leader. A leader with a quorum responds much faster.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The node reports itself as not ready if a single disk write takes longer than this.
const DISK_PATIENCE: Duration = Duration::from_secs(5);

/// What a node's readiness depends on.
pub(crate) struct ReadinessCheck {
    pub(crate) parts: Parts,
    pub(crate) reads: ReadIndexBatcher,
    /// Says why the node has not joined a cluster yet.
    pub(crate) bootstrap: watch::Receiver<BootstrapStatus>,
    pub(crate) draining: watch::Receiver<bool>,
    pub(crate) cut_off: watch::Receiver<Option<CutOff>>,
    pub(crate) shortage: watch::Receiver<Shortage>,
    pub(crate) begins_with_backup: bool,
    pub(crate) backup: BackupLink,
    pub(crate) etcd: Option<EtcdMode>,
}

impl ReadinessCheck {
    /// Spawns a task that publishes the node's readiness, both periodically and when its state changes.
    pub(crate) fn watch(self) -> watch::Receiver<Readiness> {
        let (publish, watched) = watch::channel(Readiness::NotReady("the node is starting".into()));
        self.parts.tasks.clone().spawn(self.run(publish));
        watched
    }

    async fn run(mut self, publish: watch::Sender<Readiness>) {
        let (mut leadership, mut contact) =
            (self.parts.raft.leadership(), self.parts.raft.leader_contact().comes_back());
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let was_ready = *publish.borrow() == Readiness::Ready;
            let now = self.check(was_ready).await.err().unwrap_or(Readiness::Ready);
            publish.send_if_modified(|last| std::mem::replace(last, now) != *last);
            let changed = tokio::select! {
                biased;
                changed = leadership.changed() => changed,
                changed = contact.changed() => changed,
                changed = self.draining.changed() => changed,
                changed = self.cut_off.changed() => changed,
                _ = ticks.tick() => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Runs the readiness checks in order, and returns the first failure.
    async fn check(&self, was_ready: bool) -> Result<(), Readiness> {
        self.check_member().map_err(Readiness::NotReady)?;
        let Parts { store, caller, .. } = &self.parts;
        caller.check_no_older_member().map_err(Readiness::NotReady)?;
        self.check_leader()?;
        self.check_restored()?;
        self.check_progress(was_ready).await?;
        feature_level::await_base(store, caller, Instant::now() + TICK).await.map_err(Readiness::NotReady)?;
        // Check for a pending restore again, because a new member learns of it only while catching up.
        self.check_restored()?;
        self.check_listed().map_err(Readiness::NotReady)?;
        self.stalled_disk().map_or(Ok(()), |stall| Err(Readiness::NotReady(stall)))
    }

    fn check_restored(&self) -> Result<(), Readiness> {
        match self.parts.store.awaits_restore(self.begins_with_backup) {
            true => Err(Readiness::NotReady(self.backup.restore_reason())),
            false => Ok(()),
        }
    }

    fn check_member(&self) -> Result<(), String> {
        let BootstrapStatus { waits_for, halted, .. } = self.bootstrap.borrow().clone();
        let leadership = self.parts.raft.leadership().borrow().clone();
        let stopping = self.draining.borrow().then(|| "the node is stopping".into());
        let stopped = (leadership.role == RaftRole::Stopped).then(|| "consensus has stopped".into());
        let outside = self.parts.raft.members().is_empty().then(|| {
            let waits_for = waits_for.unwrap_or_else(|| "add it with `mokv member add`".into());
            format!("the node has not joined a cluster: {waits_for}")
        });
        halted.or(stopping).or(leadership.failure).or(stopped).or(outside).map_or(Ok(()), Err)
    }

    /// Checks that this node has finished joining its cluster, so that an operator can safely replace the next member.
    ///
    /// The node must have published its client URLs. A node that was added as a voter must also have been promoted.
    fn check_listed(&self) -> Result<(), String> {
        if self.etcd.is_none() || self.shortage.borrow().of_disk {
            return Ok(());
        }
        let members = self.parts.raft.membership();
        let own = members.get(self.parts.caller.node_id).filter(|own| own.is_voter || own.is_etcd_learner());
        match own.and_then(|own| own.info.etcd.as_ref()?.clients.as_ref()) {
            Some(_) => Ok(()),
            None => Err("the node has not finished joining its cluster".into()),
        }
    }

    fn check_leader(&self) -> Result<(), Readiness> {
        let raft = &self.parts.raft;
        let cut_off = self.cut_off.borrow().clone();
        let why = match cut_off {
            Some(left_out @ CutOff::LeftOut(_)) => return Err(Readiness::Behind(self.with_disk(left_out.to_string()))),
            Some(isolated @ CutOff::Isolated) => isolated.to_string(),
            None if raft.leadership().borrow().leader.is_none() => "no leader is known".into(),
            None if raft.is_leader() || raft.leader_contact().is_there() => return Ok(()),
            None => "the leader does not contact this node: it is down or cut off, or uses an old address of this node"
                .into(),
        };
        Err(Readiness::NoLeader(self.with_disk(why)))
    }

    /// Requests a read index from the leader, and checks that this node applies it in time.
    async fn check_progress(&self, was_ready: bool) -> Result<(), Readiness> {
        let Parts { raft, store, .. } = &self.parts;
        // Probe the leader, because a follower keeps reporting a dead leader until a new one is elected.
        let Ok(Ok(read_index)) = timeout(PROBE_TIMEOUT, self.reads.read_index()).await else {
            self.check_leader()?;
            let why = format!("no leader has confirmed its leadership within {PROBE_TIMEOUT:?}");
            return Err(Readiness::NoLeader(self.with_disk(why)));
        };
        raft.note_read_index(read_index);
        let mut progress = store.progress();
        let has_caught_up = was_ready || timeout(TICK, progress.wait_for(|now| now.covers(read_index))).await.is_ok();
        // If too many voters have full disks to form a quorum, writes are stuck on every node. Stay ready in that case,
        // so that clients can still read.
        let serves_reads = self.shortage.borrow().of_disk && progress.borrow().covers(read_index);
        let why = match raft.is_leader() {
            _ if serves_reads || (has_caught_up && !raft.lag().is_excessive) => return Ok(()),
            true => "the node leads, but its entries are not being committed and applied",
            false if self.parts.log.has_room() => "the node is missing recent writes",
            false => "the disk is full, so the node is missing recent writes",
        };
        // Report `Behind` only if this node has not applied all committed entries. That status ends the clients'
        // watches, which is needless while they are up to date.
        let misses_commits = raft.progress().committed > progress.borrow().applied.map_or(0, |at| at.index);
        let why = self.with_disk(why.into());
        Err(if misses_commits { Readiness::Behind(why) } else { Readiness::NotReady(why) })
    }

    fn stalled_disk(&self) -> Option<String> {
        let pending = self.parts.log.writing_for();
        (pending > DISK_PATIENCE)
            .then(|| format!("{DISK_IS_STALLED}: a write has been pending for {} s", pending.as_secs()))
    }

    /// Returns the reason to report for not being ready. A stalled disk takes precedence over `why`, because it is the
    /// likely root cause.
    fn with_disk(&self, why: String) -> String {
        self.stalled_disk().unwrap_or(why)
    }
}
