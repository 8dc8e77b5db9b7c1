//! Enforces the memory quota. The leader admits a write based on its growth: the bytes that it adds to the store.
//!
//! A write's growth depends on earlier writes, so each write in flight reserves its worst-case growth. If the total
//! would exceed the quota, a new write waits for the earlier ones to finish. Its exact growth is then known.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use mokv_base::types::error::RequestError;
use mokv_store::command::Command;
use tokio::sync::{Mutex, Notify};

use crate::{Node, Readiness};

/// Tracks how many bytes the writes in flight may add to the store. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct InFlight(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    bytes: AtomicU64,
    /// Wakes a waiting write when `bytes` decreases.
    fallen: Notify,
    /// Number of writes waiting for quota. New writes queue behind them to prevent starvation.
    waiting: AtomicUsize,
    queue: Mutex<()>,
}

/// One write's quota reservation, released on drop. Hold it until the write has been applied or has definitely failed.
#[derive(Debug)]
pub(crate) struct Growth {
    in_flight: InFlight,
    bytes: u64,
}

impl Drop for Growth {
    fn drop(&mut self) {
        let Shared { bytes, fallen, waiting, .. } = &*self.in_flight.0;
        bytes.fetch_sub(self.bytes, SeqCst);
        if waiting.load(SeqCst) > 0 {
            fallen.notify_one();
        }
    }
}

/// Guard that decrements the number of waiting writes on drop.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// How full the store is. All fields are in bytes.
#[derive(Debug, Clone, Copy)]
struct Usage {
    used: u64,
    in_flight: u64,
    quota: u64,
    /// How far a single write may take the store beyond the quota.
    slack: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// The write may be proposed. It reserves this many bytes while it is in flight.
    Admit(u64),
    Wait,
    Refuse,
}

impl Usage {
    /// Decides whether a write fits the quota. `at_most` is the number of bytes that the write adds to the store in the
    /// worst case. `now` computes the exact number, assuming that no other write is applied first.
    fn decide(self, at_most: u64, now: impl FnOnce() -> u64) -> Decision {
        let Self { used, in_flight, quota, slack } = self;
        let limit = quota.saturating_add(slack);
        let always_fits = used + in_flight + at_most <= limit;
        if always_fits && used < quota {
            return Decision::Admit(at_most);
        }
        match now() {
            now @ 1.. if used >= quota || used + now > limit => Decision::Refuse,
            _ if always_fits => Decision::Admit(at_most),
            now if in_flight == 0 => Decision::Admit(now.max(1)),
            _ => Decision::Wait,
        }
    }
}

impl Node {
    /// Returns the size of the store at which this node rejects writes that add data.
    ///
    /// The default quota never makes existing data read-only, whether that data comes from its directory, a backup or
    /// the other members. It applies once the node is ready, and leaves the store room to grow by a quarter from there.
    /// While the process exceeds its memory budget, the quota is the store's present size.
    pub fn memory_quota(&self) -> Option<u64> {
        [self.usual_quota(), self.inner.memory_pressure.quota()].into_iter().flatten().min()
    }

    fn usual_quota(&self) -> Option<u64> {
        let (inner, options) = (&*self.inner, self.options());
        options.memory_quota.or(inner.default_quota.get().copied()).or_else(|| {
            let share =
                options.default_memory_quota.filter(|_| inner.health.verdict().readiness == Readiness::Ready)?;
            Some(*inner.default_quota.get_or_init(|| share.max(inner.store.quota_bytes() / 4 * 5)))
        })
    }

    /// Reserves memory quota for `command`. If the store is nearly full, whether `command` fits can depend on earlier
    /// writes, so this call may wait for them to finish.
    pub(crate) async fn admit_growth(&self, command: &Command) -> Result<Option<Growth>, RequestError> {
        match self.try_admit_growth(std::slice::from_ref(command), false) {
            Some(decided) => decided,
            // Box this rarely needed future, because it would otherwise enlarge every write's future.
            None => Box::pin(self.wait_for_growth(command)).await,
        }
    }

    async fn wait_for_growth(&self, command: &Command) -> Result<Option<Growth>, RequestError> {
        let Shared { fallen, waiting, queue, .. } = &*self.inner.in_flight.0;
        waiting.fetch_add(1, SeqCst);
        let _waiting = Waiting(waiting);
        let _turn = queue.lock().await;
        loop {
            match self.try_admit_growth(std::slice::from_ref(command), true) {
                Some(decided) => return decided,
                None => fallen.notified().await,
            }
        }
    }

    /// Tries to reserve memory quota for all of `commands`. Returns `None` if they must wait. Set `is_next` if they are
    /// at the front of the wait queue.
    pub(crate) fn try_admit_growth(
        &self,
        commands: &[Command],
        is_next: bool,
    ) -> Option<Result<Option<Growth>, RequestError>> {
        let (store, limits) = (self.store(), self.limits());
        // Enforce the other voters' quotas too, because each voter holds a full copy of the store.
        let of_voter = self.health().verdict().shortage.of_memory;
        let Some(quota) = of_voter.map(|(_, quota)| quota).or_else(|| self.memory_quota()) else {
            return Some(Ok(None));
        };
        let at_most = commands.iter().map(|command| store.growth_max(command, limits.value_bytes_max)).sum();
        if at_most == 0 {
            return Some(Ok(None));
        }
        // For several commands, use the worst-case size, because one command can change how much the next one adds.
        let now = || if let [command] = commands { store.growth(command) } else { at_most };
        let Shared { bytes: counted, waiting, .. } = &*self.inner.in_flight.0;
        loop {
            // Read the bytes in flight before the store's size. If a write is applied between the two reads, it is then
            // counted twice instead of being missed.
            let in_flight = counted.load(SeqCst);
            let used = of_voter.map_or_else(|| store.quota_bytes(), |(used, _)| used);
            let usage = Usage { used, in_flight, quota, slack: limits.request_bytes_max as u64 };
            match usage.decide(at_most, now) {
                Decision::Refuse => return Some(Err(RequestError::QuotaExceeded { used, quota })),
                Decision::Admit(bytes) if is_next || waiting.load(SeqCst) == 0 => {
                    if counted.compare_exchange(in_flight, in_flight + bytes, SeqCst, SeqCst).is_ok() {
                        return Some(Ok(Some(Growth { in_flight: self.inner.in_flight.clone(), bytes })));
                    }
                }
                Decision::Admit(_) | Decision::Wait => return None,
            }
        }
    }

    /// Returns `(used, quota)` in bytes if the store has reached its memory quota.
    pub(crate) fn over_quota(&self) -> Option<(u64, u64)> {
        let quota = self.memory_quota()?;
        let used = self.inner.store.quota_bytes();
        (used >= quota).then_some((used, quota))
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Admit, Refuse, Wait};
    use super::*;

    fn decide(used: u64, in_flight: u64, at_most: u64, now: u64) -> Decision {
        Usage { used, in_flight, quota: 100, slack: 10 }.decide(at_most, || now)
    }

    #[test]
    fn writes_run_side_by_side_while_all_of_them_must_fit() {
        assert_eq!(decide(50, 30, 30, 5), Admit(30));
        assert_eq!(decide(50, 31, 30, 5), Wait);
        assert_eq!(decide(50, 0, 500, 5), Admit(5), "alone, the exact growth counts");
    }

    #[test]
    fn a_write_that_cannot_fit_is_refused_without_waiting() {
        assert_eq!(decide(100, 5, 1, 1), Refuse);
        assert_eq!(decide(50, 5, 500, 61), Refuse);
        assert_eq!(decide(99, 0, 11, 11), Admit(11), "the last write may use the slack");
    }

    #[test]
    fn a_write_that_adds_nothing_passes_at_any_usage() {
        assert_eq!(decide(100, 5, 5, 0), Admit(5));
        assert_eq!(decide(500, 0, 5, 0), Admit(1), "the next write must see that this one is in flight");
        assert_eq!(decide(500, 1, 5, 0), Wait, "both could count on the same deleted key");
    }
}
