//! Metrics for the Raft log. All values are atomics and can be read at any time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::environment::histogram::{Histogram, HistogramSnapshot, latencies};
use crate::types::units::micros;

/// Metrics collected since the log was opened.
#[derive(Debug)]
pub struct LogMetrics {
    syncs: Histogram,
    last_sync_us: AtomicU64,
    entries_written: AtomicU64,
    bytes_written: AtomicU64,
}

impl LogMetrics {
    pub(super) fn new() -> Self {
        Self {
            // The buckets range from a fast disk to one that is slow enough to trigger an election.
            syncs: Histogram::new(latencies(Duration::from_micros(100), Duration::from_millis(2500))),
            last_sync_us: AtomicU64::new(0),
            entries_written: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
        }
    }

    pub(super) fn synced(&self, took: Duration) {
        self.syncs.observe(took);
        self.last_sync_us.store(micros(took), Ordering::Relaxed);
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

    /// Returns the duration of the last sync that has ended.
    pub fn last_sync(&self) -> Duration {
        Duration::from_micros(self.last_sync_us.load(Ordering::Relaxed))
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
