//! Divides a node's memory budget among the stored data, the change history, the log cache and the clients.

use mokv_store::{FEW_LEASES_MAX, RecentHistory};

/// Bytes of memory that a node needs even with an empty store, for its code, connections and in-flight requests.
const BASE: u64 = 32 << 20;

/// Bytes of memory that a busy node needs in addition to [`BASE`]. The change history leaves this much free when it
/// grows into the memory set aside for data.
///
/// This margin is not part of `BASE`, because a larger `BASE` would shrink the data quota of existing clusters.
const BUSY_MARGIN: u64 = 24 << 20;

/// By default, the change history and the log cache each get at most `1 / CACHE_PART` of the memory budget.
const CACHE_PART: u64 = 16;

/// Default size of the change history in bytes. A small memory budget reduces it.
const HISTORY: u64 = 64 << 20;

/// Maximum size in bytes to which the history may grow to keep recent changes, if the node has no memory budget.
const RECENT_HISTORY: u64 = 1 << 30;

/// Minimum size in bytes of the change history and of the log cache. Each should be able to hold the largest request,
/// so that it is not evicted before it is read.
const CACHE_MIN: u64 = 4 << 20;

/// Maximum size of the log cache in bytes. The cache only needs to hold the entries that are currently being
/// replicated. Older entries are read from disk when a lagging follower needs them.
const LOG_CACHE: u64 = 8 << 20;

/// Number of copies of the data that must fit in memory. The second is a copy from the backup, or the old values that the store
/// keeps while it writes a snapshot.
const STATES: u64 = 2;

/// Minimum memory for the calls of clients in bytes, even if that exceeds the budget.
const ACCOUNT_MIN: u64 = 32 << 20;

/// The budget allows one client connection for this many bytes. An idle connection takes about a quarter of that.
const BUDGET_PER_CONNECTION: u64 = 128 << 10;

/// Number of client connections that even the smallest budget allows.
const CONNECTIONS_MIN: u64 = 1024;

/// A node allows one lease for this many bytes of its memory quota. A lease without keys uses about half as much.
const QUOTA_PER_LEASE: u64 = 256;

/// Returns how many client connections a node with this much `memory` can hold.
pub(in crate::server) fn connections_max(memory: u64) -> usize {
    usize::try_from((memory / BUDGET_PER_CONNECTION).max(CONNECTIONS_MIN)).unwrap_or(usize::MAX)
}

/// Returns how large the old and the new data may be together, if a node with this much `memory` is to hold both while it
/// installs a snapshot. The rest is for clients, and for what the allocator adds.
pub(in crate::server) fn copies_max(memory: u64) -> u64 {
    memory / 3
}

/// Returns the default quota on a machine with `memory` bytes: 40%, which leaves room for a second copy of the data.
pub(super) fn quota_of_machine(memory: u64) -> u64 {
    memory / 5 * 2
}

/// Memory limits for the components of a node, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryPlan {
    /// Normal size of the change history. If `history-size` is set, this is also its limit. If not, the history may
    /// grow larger to keep recent changes.
    pub history: u64,
    /// Maximum size of the cache of recent log entries.
    pub log_cache: u64,
    /// Maximum size of the stored data, or `None` for no limit.
    pub quota: Option<u64>,
}

impl MemoryPlan {
    /// Derives the memory limits from `budget`. Explicit `history` and `quota` values are used as given, even if they
    /// exceed the budget. A quota of 0 means no limit.
    pub(super) fn new(budget: Option<u64>, history: Option<u64>, quota: Option<u64>) -> Self {
        let cache = budget.map_or(u64::MAX, |budget| (budget / CACHE_PART).max(CACHE_MIN));
        let (history, log_cache) = (history.unwrap_or(HISTORY.min(cache)), LOG_CACHE.min(cache));
        // Always leave some memory for data, even if the budget is tiny.
        let left = budget.map(|budget| budget.saturating_sub(BASE + history + log_cache).max(CACHE_MIN));
        let quota = quota.or(left.map(|left| left / STATES)).filter(|quota| *quota > 0);
        Self { history, log_cache, quota }
    }

    /// Returns the part of `budget` that is available for the store and one copy of it. This is a little more than
    /// twice the quota, because writes in flight can exceed the quota.
    pub(in crate::server) fn states(&self, budget: u64) -> u64 {
        budget.saturating_sub(BASE / 2 + self.history + self.log_cache).max(STATES * CACHE_MIN)
    }

    /// Returns how many bytes the calls of clients may use. The budget leaves room for a second copy of the store, and
    /// clients borrow that room, because the copy exists only while a snapshot is written or a backup is read.
    pub(in crate::server) fn account(&self, budget: u64) -> usize {
        let left = budget.saturating_sub(BASE + self.history + self.log_cache);
        let room = left.saturating_sub(self.quota.unwrap_or(left / STATES));
        usize::try_from(room.max(ACCOUNT_MIN)).unwrap_or(usize::MAX)
    }

    /// Returns the maximum number of leases for a node with `memory` bytes of memory.
    pub(in crate::server) fn leases_max(&self, memory: u64) -> usize {
        let for_data = self.quota.unwrap_or(memory / STATES);
        usize::try_from(for_data / QUOTA_PER_LEASE).unwrap_or(usize::MAX).max(FEW_LEASES_MAX)
    }

    /// Returns how much extra memory the history may use to keep the changes of the last five minutes.
    ///
    /// With a memory budget, the history may borrow the unused part of the data quota, minus a margin of up to
    /// [`BUSY_MARGIN`].
    pub(in crate::server) fn recent_history(&self, budget: Option<u64>) -> RecentHistory {
        let Some(budget) = budget else { return RecentHistory::UpTo(RECENT_HISTORY) };
        let for_data = budget.saturating_sub(BASE + self.history + self.log_cache) / STATES;
        let shared = for_data.saturating_sub(BUSY_MARGIN);
        RecentHistory::SharedWithData(self.quota.map_or(shared, |quota| quota.min(shared)))
    }

    /// Returns true if two copies of a full store could exceed `budget`.
    pub(in crate::server) fn is_tight(&self, budget: u64) -> bool {
        let data = self.quota.unwrap_or(u64::MAX).saturating_mul(STATES);
        data.saturating_add(BASE + self.history + self.log_cache) > budget
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn limits_fit_within_budget() {
        for budget in [64, 115, 512, 4096, 1 << 20].map(|mib| mib * MIB) {
            let plan = MemoryPlan::new(Some(budget), None, None);
            let quota = plan.quota.expect("a quota");
            assert!(2 * quota + plan.history + plan.log_cache + BASE <= budget && quota > budget / 8, "{plan:?}");
            assert!(!plan.is_tight(budget), "{plan:?}");
            let shared = quota.saturating_sub(24 * MIB);
            assert_eq!(plan.recent_history(Some(budget)), RecentHistory::SharedWithData(shared));
        }
        assert_eq!(MemoryPlan::new(Some(1), None, None).quota, Some(CACHE_MIN / 2));
    }

    #[test]
    fn explicit_limits_override_budget() {
        let plan = MemoryPlan::new(None, None, None);
        assert_eq!(plan, MemoryPlan { history: HISTORY, log_cache: LOG_CACHE, quota: None });
        let plan = MemoryPlan::new(Some(1024 * MIB), Some(256 * MIB), Some(600 * MIB));
        assert_eq!((plan.history, plan.quota), (256 * MIB, Some(600 * MIB)));
        let unlimited = MemoryPlan::new(Some(1024 * MIB), None, Some(0));
        assert_eq!(unlimited.quota, None);
        assert!(plan.is_tight(1024 * MIB) && unlimited.is_tight(1024 * MIB));
    }
}
