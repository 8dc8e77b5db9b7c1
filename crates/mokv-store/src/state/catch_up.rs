//! Lets cluster time catch up with real time after a full stop or a restore.
//!
//! The store records the latest Unix time that can belong to its cluster time, by a majority of the voters' clocks. A
//! catch-up advances cluster time by the difference to the earliest that the current Unix time can be.
//! Keys keep their deadlines, so their TTLs count
//! the stop. The deadlines of leases move along, because their owners could not renew them.
//!
//! The leader decides when to catch up (see `node/leases/catch_up.rs`).

use super::State;
use crate::Store;
use crate::command::BatchTime;
use crate::features::REAL_TIME_TTLS;
use crate::time::deadline::Now;

impl State {
    /// Records the Unix time of a batch, and catches up with that time if the batch says so.
    pub(crate) fn follow_clocks(&mut self, time: BatchTime) {
        if self.feature_level < REAL_TIME_TTLS {
            return;
        }
        if time.catches_up {
            let stopped_ms = self.millis_until(time.majority_ms);
            self.cluster_time = self.cluster_time.after(stopped_ms);
            self.pairs.leases.postpone_all(stopped_ms);
            if self.pairs.awaits_bump {
                self.bump_by_age(time.majority_ms);
            }
        }
        // Record an unknown time too. The batch may start a TTL, which a catch-up from an earlier time would cut short.
        if time.catches_up || time.wall_ms > 0 {
            self.pairs.majority_ms = time.majority_ms.saturating_add(time.doubt_ms);
        }
    }

    /// Returns the time from the recorded Unix time until `unix_ms`, or 0 if no time is recorded.
    fn millis_until(&self, unix_ms: u64) -> u64 {
        if self.pairs.majority_ms == 0 { 0 } else { unix_ms.saturating_sub(self.pairs.majority_ms) }
    }
}

impl Store {
    /// Returns the time of the latest batch. Its Unix time is 0 if none is recorded.
    pub fn logged_time(&self) -> Now {
        let state = self.shared.read();
        Now { cluster_time: state.cluster_time, unix_ms: state.pairs.majority_ms }
    }

    /// Returns the time that the store would have after catching up with `unix_ms`.
    pub fn time_at(&self, unix_ms: u64) -> Now {
        let state = self.shared.read();
        Now { cluster_time: state.cluster_time.after(state.millis_until(unix_ms)), unix_ms }
    }

    /// Returns whether the store has a key whose TTL or absolute end has passed at `now`.
    pub fn has_expired(&self, now: Now) -> bool {
        self.shared.read().pairs.has_expired(now)
    }

    /// Discards the recorded Unix time of a store that is being restored, so that keys keep their remaining TTLs.
    pub fn keep_ttls(&self) {
        self.shared.edit(|state| state.pairs.majority_ms = 0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mokv_proto::internal::{GrantLease, Set};

    use super::*;
    use crate::command::{self, Command, Op};
    use crate::{ClusterTime, Position};

    const START_MS: u64 = 1_800_000_000_000;

    fn apply(store: &Store, time: BatchTime, commands: &[Command]) {
        let at = Position { term: 1, index: store.stats().applied.map_or(0, |at| at.index + 1) };
        store.apply(at, time, commands).expect("known commands");
    }

    fn stamped(majority_ms: u64) -> BatchTime {
        BatchTime { wall_ms: 1, majority_ms, ..ClusterTime::from_millis(100).into() }
    }

    /// Returns a store in which a key and a lease have 10 s left at [`START_MS`].
    fn stopped_at(level: u32) -> Store {
        let store = Store::new();
        apply(&store, BatchTime::default(), &[command::raise_level(level)]);
        let key = Op::Set(Set { key: "k".into(), ttl_ms: 10_000, ..Set::default() });
        let lease = Op::GrantLease(GrantLease { lease_id: 1, ttl_ms: 10_000, ..GrantLease::default() });
        apply(&store, stamped(START_MS), &[key, lease].map(command::of));
        store
    }

    /// Catches up with `unix_ms`, and returns the seconds that the key and the lease have left.
    fn left_at(store: &Store, unix_ms: u64) -> [u64; 2] {
        apply(store, BatchTime::catching_up(unix_ms), &[]);
        let deadlines =
            [store.get(b"k").record.and_then(|key| key.deadline), store.lease(1).map(|lease| lease.deadline.into())];
        deadlines.map(|deadline| deadline.map_or(Duration::MAX, |end| end.remaining(store.logged_time())).as_secs())
    }

    #[test]
    fn a_stop_counts_once_for_keys_and_never_for_leases() {
        let store = stopped_at(REAL_TIME_TTLS);
        apply(&store, BatchTime::default(), &[command::raise_level(REAL_TIME_TTLS)]);
        assert_eq!(left_at(&store, START_MS + 3000), [7, 10], "an entry without a time must not hide the stop");
        assert_eq!(left_at(&store, START_MS + 3000), [7, 10], "a second leader may catch up again");
        assert_eq!(left_at(&store, START_MS - 9000), [7, 10], "the clocks were set back");
        assert_eq!(left_at(&store, START_MS), [0, 10]);
        let leases = &store.shared.read().pairs.leases;
        assert_eq!(leases.recount().0, leases.hash());
    }

    #[test]
    fn a_slow_clock_before_the_stop_does_not_lengthen_it() {
        let store = stopped_at(REAL_TIME_TTLS);
        apply(&store, BatchTime { doubt_ms: 3_600_000, ..stamped(START_MS - 3_600_000) }, &[]);
        assert_eq!(left_at(&store, START_MS + 3000), [7, 10]);
    }

    #[test]
    fn keys_keep_their_ttls_without_a_recorded_time() {
        let [old, kept, unknown] = [REAL_TIME_TTLS - 1, REAL_TIME_TTLS, REAL_TIME_TTLS].map(stopped_at);
        apply(&old, BatchTime::default(), &[command::raise_level(REAL_TIME_TTLS)]);
        kept.keep_ttls();
        apply(&unknown, stamped(0), &[]);
        assert_eq!([old, kept, unknown].map(|store| left_at(&store, START_MS + 3000)), [[10, 10]; 3]);
    }
}
