//! The counters that all callers and watchers of a benchmark share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::latencies::Latencies;

/// Counters shared by all callers and watchers.
pub(super) struct Tally {
    pub(super) start: Instant,
    pub(super) reads: AtomicU64,
    pub(super) writes: AtomicU64,
    pub(super) transactions: AtomicU64,
    pub(super) events: AtomicU64,
    pub(super) failed: AtomicU64,
    /// Set to stop the callers early.
    pub(super) is_over: AtomicBool,
    first_failure: Mutex<Option<String>>,
    latencies: Mutex<Latencies>,
}

impl Tally {
    pub(super) fn new(duration: Duration) -> Self {
        let start = Instant::now();
        Self {
            start,
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            transactions: AtomicU64::new(0),
            events: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
            first_failure: Mutex::default(),
            latencies: Mutex::new(Latencies::new(start, duration)),
        }
    }

    /// Ends the run early.
    pub(super) fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    pub(super) fn fail(&self, error: String) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        self.first_failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
    }

    pub(super) fn first_failure(&self) -> Option<String> {
        self.first_failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn latencies(&self) -> MutexGuard<'_, Latencies> {
        self.latencies.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of completed calls plus the number of received events.
    pub(super) fn count(&self) -> u64 {
        let counts = [&self.reads, &self.writes, &self.transactions, &self.events];
        counts.map(|count| count.load(Ordering::Relaxed)).iter().sum()
    }
}
