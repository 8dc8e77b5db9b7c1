//! Keeps the memory that the process really holds close to what the node counts, and within its budget.
//!
//! The allocator may hold far more than the node uses, and slow readers keep old values alive. All nodes hold the same
//! data, so the kernel would kill all of them at once.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mokv_base::problems::{Problem, Tracker};
use mokv_raft::RaftRole;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::Node;

/// Interval between two measurements while the store changes, and while it does not.
const BUSY_INTERVAL: Duration = Duration::from_millis(25);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Pause after each step of defragmenting, in which reads and writes get the store's lock.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// Time for which the process may exceed its budget before growing writes are rejected. It lets the remedies take effect.
const GRACE: Duration = Duration::from_millis(500);

/// Growth of the uncounted memory that never starts defragmenting, unless the budget is small.
const WASTE_BYTES_MIN: u64 = 64 << 20;

/// What the rest of the node learns about a shortage of memory.
#[derive(Debug)]
pub(crate) struct MemoryPressure {
    /// The store's size at which growing writes are rejected, because the process exceeds its budget.
    quota: AtomicU64,
    slow_readers: Notify,
}

impl Default for MemoryPressure {
    fn default() -> Self {
        Self { quota: u64::MAX.into(), slow_readers: Notify::new() }
    }
}

impl MemoryPressure {
    pub(crate) fn quota(&self) -> Option<u64> {
        Some(self.quota.load(Relaxed)).filter(|quota| *quota < u64::MAX)
    }
}

impl Node {
    /// Completes when a reader must give up its view of the store, because the node needs the memory of the old values.
    pub fn until_views_must_close(&self) -> impl Future<Output = ()> + Send + use<> {
        let node = self.clone();
        async move { node.inner.memory_pressure.slow_readers.notified().await }
    }
}

/// One measurement, in bytes.
#[derive(Debug, Clone, Copy)]
struct Usage {
    resident: u64,
    /// What the store, the history, the log's cache and the clients should take.
    counted: u64,
    /// The part of `counted` that only open views need.
    retained: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Remedies {
    close_views: bool,
    defragment: bool,
    reject_growth: bool,
}

/// Decides on the remedies.
struct Judge {
    budget: u64,
    /// The least uncounted memory since the last defragmenting. Another would not free that.
    waste_min: u64,
    over_since: Option<Instant>,
}

impl Judge {
    fn new(budget: Option<u64>) -> Self {
        Self { budget: budget.unwrap_or(u64::MAX), waste_min: u64::MAX, over_since: None }
    }

    fn judge(&mut self, usage: Usage, is_defragmenting: bool, now: Instant) -> Remedies {
        let (Usage { resident, counted, retained }, small) = (usage, self.budget / 16);
        let (is_tight, waste) = (resident > self.budget - 3 * small, resident.saturating_sub(counted));
        self.waste_min = if is_defragmenting { u64::MAX } else { self.waste_min.min(waste) };
        // Allow waste in proportion to the data, so that defragmenting costs no more than the writes that caused it.
        let allowed = if is_tight { small } else { (counted / 4).max(WASTE_BYTES_MIN.min(small)) };
        self.over_since = (resident > self.budget).then(|| self.over_since.unwrap_or(now));
        Remedies {
            close_views: resident > self.budget - small && retained > small,
            defragment: waste.saturating_sub(self.waste_min) > allowed,
            reject_growth: self.over_since.is_some_and(|since| now - since >= GRACE),
        }
    }
}

fn measure(node: &Node) -> Option<Usage> {
    let (store, resident) = (node.store(), node.tasks().anonymous_bytes()?);
    let of_clients: usize = node.account().stats().iter().map(|part| part.used).sum();
    let of_caches = store.history().bytes + node.options().log.cache_bytes_max;
    let counted = store.stats().memory_bytes + of_caches + of_clients as u64;
    Some(Usage { resident, counted, retained: store.retained_bytes() as u64 })
}

/// Measures the process and applies the remedies, until the node stops. Returns at once if there is nothing to measure.
///
/// This must run on the consensus thread. That allocates the records, and only the thread that owns a page of the
/// allocator can free it at once.
pub(crate) async fn run(node: Node) {
    let (options, pressure, mut progress) = (node.options(), &node.inner.memory_pressure, node.store().progress());
    let (mut judge, mut problem, mut steps) = (Judge::new(options.memory_budget), Tracker::new(Problem::Memory), None);
    while let Some(usage) = measure(&node) {
        let (remedies, next) = (judge.judge(usage, steps.is_some(), Instant::now()), Instant::now() + BUSY_INTERVAL);
        if remedies.close_views {
            pressure.slow_readers.notify_waiters();
        }
        // The leader follows only the quotas of voters.
        let may_reject = options.fits_budget && node.raft().leadership().borrow().role != RaftRole::Learner;
        if remedies.reject_growth && may_reject {
            pressure.quota.fetch_min(node.store().quota_bytes().max(1), Relaxed);
        } else {
            pressure.quota.store(u64::MAX, Relaxed);
        }
        problem.set(remedies.reject_growth.then(|| over_budget(usage, judge.budget, may_reject)));
        if remedies.defragment {
            tracing::debug!(?usage, "defragmenting the store");
            steps = Some(node.store().defragment());
        }
        while Instant::now() < next && steps.as_mut().is_some_and(|steps| steps.next().is_some()) {
            sleep(STEP_PAUSE).await;
        }
        if Instant::now() < next {
            steps = None;
            sleep(BUSY_INTERVAL).await;
            drop(timeout(IDLE_INTERVAL, progress.changed()).await);
        }
    }
}

fn over_budget(usage: Usage, budget: u64, rejects_growth: bool) -> String {
    let [resident, counted, budget] = [usage.resident, usage.counted, budget].map(|bytes| bytes.div_ceil(1 << 20));
    let effect = if rejects_growth { "Writes that add data are rejected" } else { "The kernel may kill it" };
    format!(
        "the process holds {resident} MiB, which exceeds its memory-budget of {budget} MiB. Its data, history and clients \
         need {counted} MiB. {effect}: raise the budget or the memory limit, delete keys, or restart the node"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(resident: u64, counted: u64, retained: u64) -> Usage {
        Usage { resident: resident << 20, counted: counted << 20, retained: retained << 20 }
    }

    #[test]
    fn only_waste_that_has_grown_since_the_last_time_starts_defragmenting() {
        let (mut judge, now) = (Judge::new(None), Instant::now());
        let mut defragments = |resident, is_running| judge.judge(usage(resident, 1000, 0), is_running, now).defragment;
        assert_eq!([1100, 1350, 1351].map(|resident| defragments(resident, false)), [false, false, true]);
        assert!(!defragments(1400, true));
        // That has freed nothing, so the waste has another cause.
        assert_eq!([1400, 1650, 1651].map(|resident| defragments(resident, false)), [false, false, true]);
    }

    #[test]
    fn views_close_only_if_they_retain_much_and_memory_is_short() {
        let mut judge = Judge::new(Some(1600 << 20));
        let mut closes = |resident, kept| judge.judge(usage(resident, 1200, kept), false, Instant::now()).close_views;
        assert_eq!([closes(1500, 500), closes(1501, 100), closes(1501, 101)], [false, false, true]);
    }

    #[test]
    fn growth_is_rejected_while_the_process_stays_over_its_budget() {
        let (mut judge, start) = (Judge::new(Some(100 << 20)), Instant::now());
        let rejects = [(101, 0), (100, 1), (101, 2), (101, 3), (100, 4)]
            .map(|(resident, step)| judge.judge(usage(resident, 50, 0), false, start + step * GRACE).reject_growth);
        assert_eq!(rejects, [false, false, false, true, false]);
    }
}
