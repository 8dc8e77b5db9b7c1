//! Metrics for the Raft log. They can be read at any time.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mokv_base::environment::histogram::{Histogram, HistogramSnapshot, latencies};
use mokv_base::environment::lock::Locked;
use tokio::time::Instant;

/// Metrics collected since the log was opened.
#[derive(Debug)]
pub struct LogMetrics {
    syncs: Histogram,
    /// The duration of the last sync, and when it ended.
    last_sync: Mutex<Option<(Duration, Instant)>>,
    entries_written: AtomicU64,
    bytes_written: AtomicU64,
}

impl LogMetrics {
    pub(super) fn new() -> Self {
        Self {
            // The buckets range from a fast disk to one that is slow enough to trigger an election.
            syncs: Histogram::new(latencies(Duration::from_micros(100), Duration::from_millis(2500))),
            last_sync: Mutex::default(),
            entries_written: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
        }
    }

    pub(super) fn synced(&self, took: Duration) {
        self.syncs.observe(took);
        *self.last_sync.locked() = Some((took, Instant::now()));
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

    /// Returns the duration of the last sync, or zero if that sync ended more than `within` ago.
    pub fn last_sync(&self, within: Duration) -> Duration {
        let last = *self.last_sync.locked();
        last.filter(|(_, ended)| ended.elapsed() < within).map_or(Duration::ZERO, |(took, _)| took)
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
