//! Deduplicates recent events and queries, because gossip delivers each message several times.

use std::collections::BTreeMap;

use crate::wire::serf::LamportTime;

/// Size of the deduplication window, in Lamport clock ticks. Older messages are treated as already delivered.
const TIMES_MAX: u64 = 512;

/// Maximum size of the deduplication buffer, in bytes. A byte limit is needed because peers can send any number of
/// events with the same timestamp.
const BYTES_MAX: usize = 1 << 20;

/// Estimated memory overhead per entry, in bytes.
const ENTRY_BYTES: usize = 64;

/// An event or query that can be stored in the deduplication buffer.
pub(super) trait Entry: PartialEq {
    /// Returns the size of the entry's contents, in bytes.
    fn bytes(&self) -> usize;
}

/// A deduplication buffer of recently seen messages, indexed by Lamport time.
///
/// Invariants: no entry is older than `min`. The `bytes` field is the total size of all entries and never exceeds
/// [`BYTES_MAX`].
#[derive(Debug)]
pub(super) struct Recent<T> {
    entries: BTreeMap<LamportTime, Vec<T>>,
    bytes: usize,
    /// Oldest Lamport time that is still accepted.
    min: LamportTime,
}

impl<T: Entry> Recent<T> {
    pub(super) fn new() -> Self {
        Self { entries: BTreeMap::new(), bytes: 0, min: 0 }
    }

    /// Evicts all entries older than `time`, and rejects such entries from now on.
    pub(super) fn ignore_before(&mut self, time: LamportTime) {
        while let Some(oldest) = self.entries.first_entry()
            && *oldest.key() < time
        {
            self.bytes -= oldest.get().iter().map(cost).sum::<usize>();
            oldest.remove();
        }
        self.min = self.min.max(time);
    }

    /// Records a message and returns `true` if it is new and should be delivered. The local `clock` must be greater
    /// than the message's `time`.
    ///
    /// When the buffer is full, the oldest messages are evicted. Duplicates of those can no longer be detected, so all
    /// messages of that age are rejected. A late message may be lost, but no message is delivered twice.
    pub(super) fn admit(&mut self, clock: LamportTime, time: LamportTime, entry: T) -> bool {
        debug_assert!(clock > time || clock == LamportTime::MAX);
        self.ignore_before(clock.saturating_sub(TIMES_MAX));
        if time < self.min {
            return false;
        }
        if self.entries.get(&time).is_some_and(|told| told.contains(&entry)) {
            return false;
        }
        let cost = cost(&entry);
        if cost > BYTES_MAX {
            return false;
        }
        while self.bytes + cost > BYTES_MAX {
            match self.entries.first_key_value() {
                Some((&oldest, _)) if oldest < time => self.ignore_before(oldest + 1),
                _ => return false,
            }
        }
        self.entries.entry(time).or_default().push(entry);
        self.bytes += cost;
        true
    }

    /// Iterates over the entries grouped by Lamport time, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (LamportTime, &[T])> {
        self.entries.iter().map(|(time, told)| (*time, told.as_slice()))
    }
}

fn cost<T: Entry>(entry: &T) -> usize {
    entry.bytes() + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::serf::clock::Clock;

    impl Entry for usize {
        fn bytes(&self) -> usize {
            *self
        }
    }

    fn admit(recent: &mut Recent<usize>, clock: &mut Clock, time: LamportTime, entry: usize) -> bool {
        assert!(clock.witness(time));
        recent.admit(clock.time(), time, entry)
    }

    #[test]
    fn duplicates_are_rejected() {
        let (mut recent, mut clock) = (Recent::new(), Clock::new());
        assert!(admit(&mut recent, &mut clock, 5, 1));
        assert!(!admit(&mut recent, &mut clock, 5, 1));
        assert!(admit(&mut recent, &mut clock, 5, 2), "a different entry with the same time should be admitted");
        assert!(admit(&mut recent, &mut clock, 6, 1), "the same entry with a different time should be admitted");
        assert!(admit(&mut recent, &mut clock, 4, 1), "a late entry within the window should be admitted");
    }

    #[test]
    fn entries_older_than_window_are_rejected() {
        let (mut recent, mut clock) = (Recent::new(), Clock::new());
        assert!(admit(&mut recent, &mut clock, 1000, 1));
        assert!(!admit(&mut recent, &mut clock, 1001 - 513, 1));
        assert!(admit(&mut recent, &mut clock, 1001 - 512, 1));
    }

    #[test]
    fn entries_before_cutoff_are_rejected() {
        let (mut recent, mut clock) = (Recent::new(), Clock::new());
        assert!(admit(&mut recent, &mut clock, 10, 1));
        recent.ignore_before(20);
        assert!(!admit(&mut recent, &mut clock, 19, 1));
        assert!(admit(&mut recent, &mut clock, 20, 1));
        recent.ignore_before(5);
        assert!(!admit(&mut recent, &mut clock, 19, 1), "the cutoff should never move backwards");
    }

    #[test]
    fn evicted_entries_are_not_admitted_again() {
        let (mut recent, mut clock) = (Recent::new(), Clock::new());
        let half = BYTES_MAX / 2;
        assert!(admit(&mut recent, &mut clock, 1, half - 100));
        assert!(admit(&mut recent, &mut clock, 2, half - 100));
        assert!(admit(&mut recent, &mut clock, 3, half - 100));
        assert!(!admit(&mut recent, &mut clock, 1, half - 100));
        assert!(!admit(&mut recent, &mut clock, 4, BYTES_MAX), "an oversized entry should be rejected");
        assert!(admit(&mut recent, &mut clock, 4, 7));
    }

    proptest! {
        /// Every small entry within the deduplication window is admitted exactly once, regardless of arrival order. The
        /// buffer's byte count stays accurate throughout.
        #[test]
        fn recent_entries_are_admitted_exactly_once(
            events in prop::collection::vec((0..2000_u64, 0..4_usize), 0..400),
        ) {
            let (mut recent, mut clock) = (Recent::new(), Clock::new());
            let mut told = BTreeSet::new();
            for (time, entry) in events {
                let is_new = admit(&mut recent, &mut clock, time, entry);
                let is_recent = time + TIMES_MAX >= clock.time();
                prop_assert_eq!(is_new, is_recent && told.insert((time, entry)));
                let bytes: usize = recent.iter().flat_map(|(_, all)| all).map(cost).sum();
                prop_assert_eq!(bytes, recent.bytes);
                prop_assert!(recent.iter().count() as u64 <= TIMES_MAX);
            }
        }

        #[test]
        fn byte_limit_holds_for_large_entries(
            events in prop::collection::vec((0..600_u64, 0..BYTES_MAX / 3), 0..100),
        ) {
            let (mut recent, mut clock) = (Recent::new(), Clock::new());
            let mut told = BTreeSet::new();
            for (time, entry) in events {
                if admit(&mut recent, &mut clock, time, entry) {
                    prop_assert!(told.insert((time, entry)));
                }
                prop_assert!(recent.bytes <= BYTES_MAX);
            }
        }
    }
}
