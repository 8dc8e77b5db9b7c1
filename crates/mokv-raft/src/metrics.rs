//! Metrics for Raft proposals, snapshots and heartbeats.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_base::environment::histogram::{Histogram, HistogramSnapshot, latencies};
use mokv_base::environment::lock::Locked;
use tokio::time::Instant;

use crate::types::NodeId;

/// Histogram buckets for the time to apply an entry, ranging from one small write to a very large batch.
const APPLY_BOUNDS: &[Duration] = &[
    Duration::from_micros(5),
    Duration::from_micros(25),
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_millis(1),
    Duration::from_micros(2500),
    Duration::from_millis(10),
    Duration::from_millis(50),
    Duration::from_millis(250),
];

/// Histogram buckets for the time to write a snapshot, ranging from a small store to many gigabytes.
const SNAPSHOT_BOUNDS: &[Duration] = &[
    Duration::from_millis(10),
    Duration::from_millis(100),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(15),
    Duration::from_secs(60),
    Duration::from_secs(300),
];

/// Controls how quickly the estimate of the shortest round-trip time adapts to a slower network. The estimate can rise
/// by about 1/64 with each heartbeat.
const NEAREST_PART: u64 = 64;

/// Raft metrics collected since the node started.
#[derive(Debug)]
pub struct ConsensusMetrics {
    proposed: AtomicU64,
    settled: AtomicU64,
    failed: AtomicU64,
    commits: Histogram,
    applies: Histogram,
    snapshots: Histogram,
    /// For each member, the latest round-trip time and a histogram of round-trip times.
    round_trips: Mutex<BTreeMap<NodeId, (Duration, Histogram)>>,
    /// Shortest recent heartbeat round-trip time in nanoseconds, or 0 before the first response.
    nearest: AtomicU64,
}

impl Default for ConsensusMetrics {
    fn default() -> Self {
        Self {
            proposed: AtomicU64::new(0),
            settled: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            // The buckets cover commit latencies from 250 µs (a single node with a fast disk) to 2.5 s (a cluster that
            // barely responds).
            commits: Histogram::new(latencies(Duration::from_micros(250), Duration::from_millis(2500))),
            applies: Histogram::new(APPLY_BOUNDS),
            snapshots: Histogram::new(SNAPSHOT_BOUNDS),
            round_trips: Mutex::default(),
            nearest: AtomicU64::new(0),
        }
    }
}

/// A point-in-time copy of the Raft metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsensusStats {
    /// Number of writes proposed by this node.
    pub proposed: u64,
    /// Number of proposed writes that are still in flight.
    pub pending: u64,
    /// Number of proposed writes that were rejected or ended with an unknown outcome.
    pub failed: u64,
    /// Latency from proposing a batch of writes until it is committed and applied.
    pub commits: HistogramSnapshot,
    /// Time taken to apply each entry to the store.
    pub applies: HistogramSnapshot,
    /// Time taken to write each snapshot.
    pub snapshots: HistogramSnapshot,
    /// Round-trip time of the latest heartbeat to each member.
    pub round_trips: BTreeMap<NodeId, Duration>,
    /// Round-trip times of all heartbeats to each member.
    pub round_trip_times: BTreeMap<NodeId, HistogramSnapshot>,
}

impl ConsensusMetrics {
    /// Records the proposal of a batch of writes. Returns a guard that tracks the batch's outcome.
    pub fn propose(self: &Arc<Self>, writes: usize) -> Proposed {
        self.proposed.fetch_add(writes as u64, Ordering::Relaxed);
        Proposed { metrics: self.clone(), writes: writes as u64, began: Instant::now(), is_applied: false }
    }

    pub(crate) fn applied(&self, took: Duration) {
        self.applies.observe(took);
    }

    pub(crate) fn wrote_snapshot(&self, took: Duration) {
        self.snapshots.observe(took);
    }

    pub(crate) fn heard(&self, from: NodeId, took: Duration, votes: bool) {
        let mut round_trips = self.round_trips.locked();
        let first = || (took, Histogram::new(latencies(Duration::from_micros(100), Duration::from_millis(2500))));
        let (latest, all) = round_trips.entry(from).or_insert_with(first);
        *latest = took;
        all.observe(took);
        drop(round_trips);
        if !votes {
            return;
        }
        let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX).max(1);
        let nearest = match self.nearest.load(Ordering::Relaxed) {
            0 => took,
            // Let the minimum drift upward, so that the estimate adapts if the network becomes slower.
            before => took.min(before.saturating_add(before / NEAREST_PART + 1)),
        };
        self.nearest.store(nearest, Ordering::Relaxed);
    }

    /// Returns the estimated round-trip time to the nearest voter, or `None` before the first heartbeat response.
    pub fn nearest(&self) -> Option<Duration> {
        Some(self.nearest.load(Ordering::Relaxed)).filter(|nearest| *nearest > 0).map(Duration::from_nanos)
    }

    /// Returns the number of proposed writes that are still in flight.
    pub fn pending(&self) -> u64 {
        // Read the count of finished writes first. In the opposite order, concurrent writes could make it exceed the
        // count of proposed writes.
        let settled = self.settled.load(Ordering::Relaxed);
        self.proposed.load(Ordering::Relaxed).saturating_sub(settled)
    }

    /// Returns the current values of all metrics.
    pub fn stats(&self) -> ConsensusStats {
        let round_trips = self.round_trips.locked();
        ConsensusStats {
            pending: self.pending(),
            proposed: self.proposed.load(Ordering::Relaxed),
            failed: self.failed.load(Ordering::Relaxed),
            commits: self.commits.snapshot(),
            applies: self.applies.snapshot(),
            snapshots: self.snapshots.snapshot(),
            round_trips: round_trips.iter().map(|(id, (latest, _))| (*id, *latest)).collect(),
            round_trip_times: round_trips.iter().map(|(id, (_, all))| (*id, all.snapshot())).collect(),
        }
    }
}

/// Guard that tracks a proposed batch. Dropping it without calling `applied` counts the batch as failed.
#[derive(Debug)]
pub struct Proposed {
    metrics: Arc<ConsensusMetrics>,
    writes: u64,
    began: Instant,
    is_applied: bool,
}

impl Proposed {
    /// Records that the proposal has been applied.
    pub fn applied(mut self) {
        self.is_applied = true;
        self.metrics.commits.observe(self.began.elapsed());
    }
}

impl Drop for Proposed {
    fn drop(&mut self) {
        self.metrics.settled.fetch_add(self.writes, Ordering::Relaxed);
        if !self.is_applied {
            self.metrics.failed.fetch_add(self.writes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposals_are_pending_until_applied_or_dropped() {
        let metrics = Arc::<ConsensusMetrics>::default();
        let counts = || {
            let stats = metrics.stats();
            (stats.proposed, stats.pending, stats.failed, stats.commits.count())
        };
        let (first, second) = (metrics.propose(3), metrics.propose(2));
        assert_eq!(counts(), (5, 5, 0, 0));
        first.applied();
        assert_eq!(counts(), (5, 2, 0, 1));
        drop(second);
        assert_eq!(counts(), (5, 0, 2, 1));
    }
}
