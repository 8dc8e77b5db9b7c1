//! Cluster time: the clock by which keys and leases expire. The leader advances it, and followers estimate it.
//!
//! A new leader resumes from the last timestamp in the log and adds the time elapsed on its monotonic clock. Cluster
//! time pauses while there is no leader, so a leader change cannot make a TTL expire early. Wall clocks count only after
//! a full stop or a restore, before the clock starts (see `catch_up.rs`).
//!
//! A timestamp is only valid in the term in which it was taken ([`LeaderStamp::term`]), because an old leader's clock keeps
//! running during an election. [`Raft::propose`](mokv_raft::Raft::propose) enforces this rule.

use std::sync::{Arc, Mutex, MutexGuard};

use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_raft::Leadership;
use mokv_store::{ClusterTime, Progress, Store};
use tokio::sync::watch;
use tokio::time::Instant;

/// A cluster timestamp taken by the leader of a given term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderStamp {
    /// The leader's term. The timestamp is not valid in any other term.
    pub term: u64,
    /// The cluster time on the leader's clock.
    pub cluster_time: ClusterTime,
}

/// Computes cluster time. The caller passes in the current instant, which keeps this type deterministic.
#[derive(Debug, Default)]
pub struct ClusterClock {
    /// Starting point of the clock in this node's most recent term as leader.
    base: Option<Base>,
    /// The latest applied cluster time, and the local instant at which it was first observed.
    applied: Option<(ClusterTime, Instant)>,
}

#[derive(Debug, Clone, Copy)]
struct Base {
    term: u64,
    cluster_time: ClusterTime,
    since: Instant,
}

impl ClusterClock {
    /// Returns the current cluster time, or `None` if this node is not the leader.
    ///
    /// A new leader also returns `None` until it has applied an entry from its own term. Before that, it may not have
    /// seen the previous leader's last timestamp.
    ///
    /// `leads` is the current term if this node is the leader. `cluster_time` returns the store's latest timestamp.
    pub fn stamp(
        &mut self,
        leads: Option<u64>,
        applied_term: u64,
        cluster_time: impl FnOnce() -> ClusterTime,
        now: Instant,
    ) -> Option<LeaderStamp> {
        let term = leads?;
        let base = match self.base.filter(|base| base.term == term) {
            Some(base) => base,
            None if applied_term == term => *self.base.insert(Base { term, cluster_time: cluster_time(), since: now }),
            None => return None,
        };
        let passed = now.saturating_duration_since(base.since);
        let passed = if mutant!(LogTimeRunsFast) { 2 * passed } else { passed };
        Some(LeaderStamp { term, cluster_time: base.cluster_time + passed })
    }

    /// Records the cluster time of the most recently applied entry.
    pub fn note_applied(&mut self, cluster_time: ClusterTime, now: Instant) {
        if self.applied.is_none_or(|(last, _)| last != cluster_time) {
            self.applied = Some((cluster_time, now));
        }
    }

    /// Estimates the current cluster time by adding the elapsed local time to the last applied timestamp. Cluster time
    /// pauses while there is no leader, so the estimate is too high during an election.
    pub fn guess(&self, now: Instant) -> ClusterTime {
        self.applied.map_or_else(ClusterTime::default, |(cluster_time, since)| {
            cluster_time + now.saturating_duration_since(since)
        })
    }
}

/// How far a node's clock has got since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Cluster time may have to catch up, so the node gives out no timestamps.
    #[default]
    Stopped,
    /// Cluster time runs, but the store may still have keys that expired during the stop.
    Running,
    /// The keys that expired before the start are deleted.
    CaughtUp,
}

/// A shared handle to a node's cluster clock. Cheap to clone.
#[derive(Clone)]
pub struct SharedClusterClock {
    inner: Arc<Inner>,
}

struct Inner {
    clock: Mutex<ClusterClock>,
    phase: watch::Sender<Phase>,
    leadership: watch::Receiver<Leadership>,
    progress: watch::Receiver<Progress>,
    store: Store,
}

impl SharedClusterClock {
    /// Creates a clock that follows the node's leadership state and store.
    pub fn new(leadership: watch::Receiver<Leadership>, store: Store) -> Self {
        let progress = store.progress();
        let phase = watch::Sender::default();
        Self { inner: Arc::new(Inner { clock: Mutex::default(), phase, leadership, progress, store }) }
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.inner.phase.borrow()
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.inner.phase.send_replace(phase);
    }

    /// Waits until the clock has reached the phase `wanted`.
    pub(crate) async fn reach(&self, wanted: Phase) {
        drop(self.inner.phase.subscribe().wait_for(|phase| *phase >= wanted).await);
    }

    fn clock(&self) -> MutexGuard<'_, ClusterClock> {
        self.inner.clock.locked()
    }

    /// Returns the current cluster time if the clock has started, and this node is the leader and has applied an entry
    /// from its own term.
    pub fn stamp(&self) -> Option<LeaderStamp> {
        if self.phase() == Phase::Stopped {
            return None;
        }
        let leads = Some(self.inner.leadership.borrow()).filter(|now| now.is_leader()).map(|now| now.term);
        let applied_term = self.inner.progress.borrow().applied.map_or(0, |at| at.term);
        // Read `applied_term` first and the store's time second. In the opposite order, a new leader could start its
        // clock from an outdated time.
        self.clock().stamp(leads, applied_term, || self.inner.store.cluster_time(), Instant::now())
    }

    /// Updates the clock from the store. Call this soon after each entry is applied, to keep
    /// [`SharedClusterClock::now`] accurate.
    pub fn note_applied(&self) {
        self.clock().note_applied(self.inner.store.cluster_time(), Instant::now());
    }

    /// Returns the current cluster time. On a follower, the result is an estimate.
    pub fn now(&self) -> ClusterTime {
        let now = match self.stamp() {
            Some(stamp) => stamp.cluster_time,
            None => self.clock().guess(Instant::now()),
        };
        // Never return a time earlier than the store's time, or a newly written key could report more time remaining
        // than its TTL.
        now.max(self.inner.store.cluster_time())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mokv_raft::RaftRole;
    use mokv_store::{Position, command};
    use proptest::prelude::*;

    use super::*;

    fn ms(millis: u64) -> ClusterTime {
        ClusterTime::from_millis(millis)
    }

    /// Test helper that drives a clock using milliseconds since the start of the test.
    struct Script {
        clock: ClusterClock,
        start: Instant,
    }

    impl Script {
        fn new() -> Self {
            Self { clock: ClusterClock::default(), start: Instant::now() }
        }

        fn at(&self, millis: u64) -> Instant {
            self.start + Duration::from_millis(millis)
        }

        fn stamp(&mut self, leads: Option<u64>, applied_term: u64, cluster_time: u64, now: u64) -> Option<u64> {
            let now = self.at(now);
            self.clock.stamp(leads, applied_term, || ms(cluster_time), now).map(|stamp| stamp.cluster_time.as_millis())
        }
    }

    #[test]
    fn leader_resumes_from_last_logged_time() {
        let mut script = Script::new();
        assert_eq!(script.stamp(None, 1, 500, 0), None, "a follower");
        assert_eq!(script.stamp(Some(2), 1, 500, 10), None, "entries from earlier terms may not be applied yet");
        assert_eq!(script.stamp(Some(2), 2, 700, 20), Some(700));
        assert_eq!(script.stamp(Some(2), 2, 700, 120), Some(800));
        assert_eq!(script.stamp(Some(2), 2, 800, 130), Some(810), "the leader's own entries don't reset the clock");
    }

    #[test]
    fn reelected_leader_skips_time_between_terms() {
        let mut script = Script::new();
        assert_eq!(script.stamp(Some(2), 2, 700, 0), Some(700));
        assert_eq!(script.stamp(None, 2, 700, 1_000), None);
        assert_eq!(script.stamp(Some(4), 3, 750, 9_000), None);
        assert_eq!(script.stamp(Some(4), 4, 750, 9_100), Some(750));
        assert_eq!(script.stamp(Some(4), 4, 750, 9_200), Some(850));
    }

    #[test]
    fn followers_estimate_from_local_clock() {
        let mut script = Script::new();
        assert_eq!(script.clock.guess(script.at(0)), ms(0));
        let mut note = |cluster_time, now| {
            let now = script.start + Duration::from_millis(now);
            script.clock.note_applied(ms(cluster_time), now);
            script.clock.guess(now + Duration::from_millis(100)).as_millis()
        };
        assert_eq!(note(500, 0), 600);
        assert_eq!(note(500, 200), 800, "the estimate advances between entries");
        assert_eq!(note(550, 300), 650, "there was no leader for a while");
    }

    #[test]
    fn remaining_time_never_exceeds_ttl() {
        let follower = Leadership { role: RaftRole::Follower, leader: None, term: 1, leader_changes: 0, failure: None };
        let (_leadership, leadership) = watch::channel(follower);
        let store = Store::new();
        let clock = SharedClusterClock::new(leadership, store.clone());
        clock.note_applied();
        let write = command::set("k", "v");
        store.apply(Position { term: 1, index: 1 }, ms(5_000), &[write]).expect("applied");
        // The remaining time must be correct even before `note_applied` is called for the new entry.
        assert!(ms(6_000).saturating_duration_since(clock.now()) <= Duration::from_secs(1));
    }

    proptest! {
        /// Across leader changes, cluster time never goes backwards and never advances faster than real time.
        #[test]
        fn cluster_time_never_runs_faster_than_real_time(
            steps in prop::collection::vec((0_usize..3, 0_u64..500, any::<bool>(), any::<bool>()), 1..200),
        ) {
            let start = Instant::now();
            let mut clocks = [ClusterClock::default(), ClusterClock::default(), ClusterClock::default()];
            // The replicated cluster time, and the real time at which it was last updated.
            let (mut cluster_time, mut stamped_at) = (ClusterTime::default(), 0);
            let (mut term, mut leader, mut now) = (1, 0, 0);
            for (node, pass, elect, has_applied) in steps {
                now += pass;
                if elect {
                    (term, leader) = (term + 1, node);
                }
                let applied_term = if has_applied { term } else { term - 1 };
                let at = start + Duration::from_millis(now);
                for (node, clock) in clocks.iter_mut().enumerate() {
                    let leads = (node == leader).then_some(term);
                    let Some(stamp) = clock.stamp(leads, applied_term, || cluster_time, at) else { continue };
                    prop_assert_eq!((node, stamp.term), (leader, term));
                    prop_assert!(stamp.cluster_time >= cluster_time, "cluster time went backwards");
                    let passed = stamp.cluster_time.saturating_duration_since(cluster_time);
                    prop_assert!(passed <= Duration::from_millis(now - stamped_at), "cluster time ran faster than real time");
                    (cluster_time, stamped_at) = (stamp.cluster_time, now);
                }
            }
        }
    }
}
