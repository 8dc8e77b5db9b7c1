//! Metrics for the Raft log. All values are atomics and can be read at any time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::environment::histogram::{Histogram, HistogramSnapshot, latencies};

/// Metrics collected since the log was opened.
#[derive(Debug)]
pub struct LogMetrics {
    syncs: Histogram,
    entries_written: AtomicU64,
    bytes_written: AtomicU64,
}

impl LogMetrics {
    pub(super) fn new() -> Self {
        Self {
            // The buckets range from a fast disk to one that is slow enough to trigger an election.
            syncs: Histogram::new(latencies(Duration::from_micros(100), Duration::from_millis(2500))),
            entries_written: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
        }
    }

    pub(super) fn synced(&self, took: Duration) {
        self.syncs.observe(took);
    }

    pub(super) fn wrote(&self, bytes: usize) {
        self.bytes_written.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn group(&self, entries: usize) {
        self.entries_written.fetch_add(entries as u64, Ordering::Relaxed);
    }

    /// Returns the histogram of sync latencies, with one sample per sync.
    pub fn syncs(&self) -> HistogramSnapshot {
        self.syncs.snapshot()
    }

    /// Returns the number of entries written and synced to disk.
    pub fn entries_written(&self) -> u64 {
        self.entries_written.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes of records written to segment files.
    pub fn bytes_written(&self) -> u64 {
        self.bytes_written.load(Ordering::Relaxed)
    }
}
