//! A lock-free histogram of durations with fixed buckets. Recording a sample never allocates or blocks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Standard bucket bounds for RPC, commit and sync latencies. Each bound is roughly twice the previous one.
static LATENCIES: [Duration; 15] = [
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2500),
    Duration::from_secs(10),
];

/// Returns the standard latency bucket bounds in the range `from..=to`.
pub fn latencies(from: Duration, to: Duration) -> &'static [Duration] {
    let begin = LATENCIES.partition_point(|step| *step < from);
    let end = LATENCIES.partition_point(|step| *step <= to);
    &LATENCIES[begin..end]
}

/// A histogram of durations with fixed buckets.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [Duration],
    /// Sample count for each bucket, followed by an overflow bucket.
    counts: Box<[AtomicU64]>,
    sum_nanos: AtomicU64,
}

/// A point-in-time copy of a [`Histogram`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HistogramSnapshot {
    /// Inclusive upper bound of each bucket, in ascending order.
    pub bounds: &'static [Duration],
    /// Number of samples in each bucket (not cumulative). The last element counts samples above the highest bound.
    pub counts: Vec<u64>,
    /// Sum of all recorded durations.
    pub sum: Duration,
}

impl Histogram {
    /// Creates an empty histogram. `bounds` are the inclusive upper bounds of the buckets and must be sorted.
    pub fn new(bounds: &'static [Duration]) -> Self {
        debug_assert!(bounds.is_sorted());
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, counts, sum_nanos: AtomicU64::new(0) }
    }

    /// Records one sample.
    pub fn observe(&self, duration: Duration) {
        let bucket = self.bounds.partition_point(|bound| *bound < duration);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Returns the current counts. A concurrently recorded sample may appear in the counts but not yet in the sum.
    pub fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            bounds: self.bounds,
            counts: self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect(),
            sum: Duration::from_nanos(self.sum_nanos.load(Ordering::Relaxed)),
        }
    }
}

impl HistogramSnapshot {
    /// Returns the total number of samples.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_returns_inclusive_range() {
        let steps = |from, to| latencies(Duration::from_micros(from), Duration::from_micros(to));
        assert_eq!(steps(100, 10_000_000), LATENCIES);
        assert_eq!(steps(250, 1000), [250, 500, 1000].map(Duration::from_micros));
        assert!(LATENCIES.is_sorted());
    }

    #[test]
    fn samples_land_in_correct_buckets() {
        static BOUNDS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(10)];
        let histogram = Histogram::new(&BOUNDS);
        for millis in [0, 1, 2, 10, 11, 5000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let snapshot = histogram.snapshot();
        assert_eq!(snapshot.counts, [2, 2, 2]);
        assert_eq!(snapshot.count(), 6);
        assert_eq!(snapshot.sum, Duration::from_millis(5024));
    }
}
