//! Read consistency levels, and tracking of how stale the local state is.
//!
//! A read index covers every write acknowledged before it was requested. Once a node has applied that index, its state
//! is current as of the time of the request.
//!
//! The readiness check requests a read index every 500 ms, even when there are no reads. A healthy node is therefore
//! rarely more than 500 ms stale, and bounded-staleness reads need no extra round trip.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of read indexes that this node tracks while it has not applied them yet. At the limit, a new index
/// replaces the most recent one.
const PENDING_MAX: usize = 16;

/// Consistency level of a read, ordered from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consistency {
    /// The read is served from this node's state, which may be stale.
    Local,
    /// The leader serves the read under its read lease, which is linearizable if the nodes' clocks run at similar
    /// rates. A node without the lease falls back to `Linearizable`.
    Lease,
    /// The read reflects every write acknowledged before it started.
    Linearizable,
}

/// Freshness requirements of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// The required consistency level.
    pub consistency: Consistency,
    /// Minimum revision that the store must reach before the read is served.
    pub min_revision: u64,
    /// Staleness limit for a [`Consistency::Local`] read. If the local state is older, the read is upgraded to
    /// `Linearizable`.
    pub max_staleness: Option<Duration>,
}

impl Freshness {
    /// A linearizable read with no additional requirements.
    pub const LINEARIZABLE: Self =
        Self { consistency: Consistency::Linearizable, min_revision: 0, max_staleness: None };

    /// Returns the requirements of a local read that must see `revision`.
    pub fn at_least(revision: u64) -> Self {
        Self { consistency: Consistency::Local, min_revision: revision, max_staleness: None }
    }
}

/// Tracks the last time at which the local state was known to be up to date. `P` is a position in the log.
#[derive(Debug)]
pub struct FreshSince<P> {
    /// Commit indexes fetched from the leader that this node may not have applied yet. Each is stored with the time of
    /// its request. Both times and indexes are in ascending order.
    pending: VecDeque<(Instant, P)>,
    since: Option<Instant>,
}

impl<P> Default for FreshSince<P> {
    fn default() -> Self {
        Self { pending: VecDeque::new(), since: None }
    }
}

impl<P: Copy + Ord> FreshSince<P> {
    /// Records the result `index` of a read index request that started at `began`.
    pub fn note_round(&mut self, began: Instant, index: P) {
        // Ignore a late result if a more recent request has already been recorded.
        if self.pending.back().is_some_and(|(last, _)| *last > began) {
            return;
        }
        let index = self.pending.back().map_or(index, |(_, last)| index.max(*last));
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_back();
        }
        self.pending.push_back((began, index));
    }

    /// Returns the last time at which this node is known to have been up to date, or `None` if there is no such time
    /// since startup. `applied` is the node's last applied log position.
    pub fn since(&mut self, applied: P) -> Option<Instant> {
        let covered = self.pending.iter().take_while(|(_, index)| *index <= applied).count();
        let last = self.pending.drain(..covered).next_back().map(|(began, _)| began);
        self.since = self.since.max(last);
        self.since
    }

    /// Returns whether the state at index `applied` is known to be at most `max_staleness` old.
    pub fn is_within(&mut self, max_staleness: Duration, applied: P, now: Instant) -> bool {
        self.since(applied).is_some_and(|since| now.saturating_duration_since(since) <= max_staleness)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn after(start: Instant, millis: u64) -> Instant {
        start + Duration::from_millis(millis)
    }

    #[test]
    fn a_state_is_as_fresh_as_the_last_round_that_it_has_applied() {
        let start = Instant::now();
        let mut fresh = FreshSince::default();
        assert_eq!(fresh.since(100), None, "no read index has been recorded");
        fresh.note_round(after(start, 10), 5);
        fresh.note_round(after(start, 20), 5);
        fresh.note_round(after(start, 30), 9);
        assert_eq!(fresh.since(4), None);
        assert_eq!(fresh.since(5), Some(after(start, 20)), "freshness counts from the start of the request");
        assert_eq!(fresh.since(8), Some(after(start, 20)));
        assert_eq!(fresh.since(9), Some(after(start, 30)));
        assert!(fresh.is_within(Duration::from_millis(70), 9, after(start, 100)));
        assert!(!fresh.is_within(Duration::from_millis(69), 9, after(start, 100)));
    }

    proptest! {
        /// Limiting the number of tracked read indexes may underestimate freshness, but must never overestimate it.
        #[test]
        fn freshness_is_never_overestimated(
            steps in prop::collection::vec((0_u64..20, 0_u64..4, 0_u64..4), 1..200),
        ) {
            let start = Instant::now();
            let (mut fresh, mut rounds) = (FreshSince::default(), Vec::new());
            let (mut now, mut index, mut applied) = (0, 0, 0);
            for (pass, written, progress) in steps {
                (now, index) = (now + pass, index + written);
                fresh.note_round(after(start, now), index);
                rounds.push((after(start, now), index));
                applied = index.min(applied + progress);
                let covered = rounds.iter().filter(|(_, index)| *index <= applied).map(|(began, _)| *began);
                let truth = covered.max();
                let claimed = fresh.since(applied);
                prop_assert!(claimed <= truth);
                // The estimate is exact when the node has applied every entry.
                if applied == index {
                    prop_assert_eq!(claimed, truth);
                }
                prop_assert!(fresh.pending.len() <= PENDING_MAX);
            }
        }
    }
}
