//! In-memory state of the log: the disk location of each entry, a cache of recent entries, the vote and the commit
//! position. This module performs no I/O.
//!
//! Invariants:
//! - Entry indexes are consecutive.
//! - `last` is the ID of the last entry, or equals `purged` if there are no entries.
//! - Every unsynced entry is cached, and every uncached entry has a disk location.
//! - All entries below `durable_end` are durable.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use mokv_store::ClusterTime;

use super::segment::RecordLocation;
use crate::types::{self, Entry, LogId, Vote};

/// Upper bound on the bytes that an entry needs in addition to its payload, both on disk and in memory.
pub const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// Estimated size in bytes of one node in a membership entry, assuming a typical name and address.
const MEMBER_BYTES: u64 = 128;

/// Minimum interval between sampled entry timestamps.
const TIMES_APART: Duration = Duration::from_secs(1);

/// Maximum age of a committed entry in the cache, measured against the newest entry. Only a lagging follower still
/// needs older entries.
const CACHED_AGE_MAX: Duration = Duration::from_secs(3);

/// Error returned when an appended entry does not have the next expected index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected log entry {expected}, but found entry {found}")]
pub(super) struct OutOfOrder {
    pub(super) found: u64,
    pub(super) expected: u64,
}

struct Slot {
    term: u64,
    /// Running total of entry sizes since the log was opened, up to and including this entry.
    bytes_end: u64,
    place: Option<RecordLocation>,
}

/// The ID and disk location of a log entry.
#[derive(Clone)]
pub(super) struct Located {
    pub(super) log_id: LogId,
    pub(super) place: RecordLocation,
}

/// The result of a range lookup: locations of older entries to read from disk, followed by newer entries from the
/// cache.
#[derive(Default)]
pub(super) struct Reading {
    pub(super) on_disk: Vec<Located>,
    pub(super) cached: Vec<Entry>,
}

/// The in-memory index and entry cache of the log.
pub(super) struct Tail {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// Log index of the first element of `slots`.
    first: u64,
    slots: VecDeque<Slot>,
    /// Total size in bytes of the entries purged since the log was opened.
    bytes_before: u64,
    /// Cache of the most recent entries.
    cache: VecDeque<Entry>,
    cache_bytes: u64,
    cache_bytes_max: u64,
    durable_end: u64,
    /// Timestamps of a sample of the log entries, as `(log index, timestamp)` in ascending order. The first pair may
    /// belong to a purged entry. It is kept to estimate the age of the oldest remaining entry.
    times: VecDeque<(u64, ClusterTime)>,
}

impl Tail {
    /// Creates an empty log that caches at most `cache_bytes_max` bytes of durable entries.
    pub(super) fn new(cache_bytes_max: u64) -> Self {
        Self {
            vote: None,
            committed: None,
            purged: None,
            last: None,
            first: 0,
            slots: VecDeque::new(),
            bytes_before: 0,
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max,
            durable_end: 0,
            times: VecDeque::new(),
        }
    }

    /// Returns the ID of the last entry, or the last purged ID if the log is empty.
    pub(super) fn last(&self) -> Option<LogId> {
        self.last
    }

    /// Returns the ID of the last purged entry.
    pub(super) fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Returns the index of the first entry, or the next index to append if the log is empty.
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    /// Returns the index one past the last entry.
    pub(super) fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// Returns the index one past the last durable entry.
    pub(super) fn durable_end(&self) -> u64 {
        self.durable_end
    }

    /// Returns `true` if the log is empty and has never been purged. Such a log may start at any index.
    fn is_untouched(&self) -> bool {
        self.last.is_none()
    }

    /// Appends an entry that has not been written to disk yet.
    pub(super) fn append(&mut self, entry: Entry) -> Result<(), OutOfOrder> {
        let index = entry.log_id.index;
        if self.is_untouched() {
            self.first = index;
            self.durable_end = index;
        } else if index != self.end() {
            return Err(OutOfOrder { found: index, expected: self.end() });
        }
        self.remember_time(&entry);
        let bytes = weight(&entry);
        let term = entry.log_id.leader_id.term;
        self.slots.push_back(Slot { term, bytes_end: self.bytes_end() + bytes, place: None });
        self.last = Some(entry.log_id);
        self.cache.push_back(entry);
        self.cache_bytes += bytes;
        self.evict();
        Ok(())
    }

    /// Marks the entries starting at index `first` as durable and records their disk locations. Skips entries that have
    /// since been removed.
    pub(super) fn durable(&mut self, first: u64, places: impl IntoIterator<Item = RecordLocation>) {
        assert!(first <= self.durable_end, "entries become durable in the order of the log");
        for (index, place) in (first..).zip(places) {
            if let Some(slot) = index.checked_sub(self.first).and_then(|at| self.slots.get_mut(at as usize)) {
                slot.place = Some(place);
                self.durable_end = index + 1;
            }
        }
        self.evict();
    }

    /// Removes all entries at or after index `from`.
    pub(super) fn truncate(&mut self, from: u64) {
        let kept = from.saturating_sub(self.first) as usize;
        if kept >= self.slots.len() {
            return;
        }
        let cache_first = self.cache_first();
        self.slots.truncate(kept);
        self.times.truncate(self.times.partition_point(|(index, _)| *index < from));
        self.cache.truncate(self.end().saturating_sub(cache_first) as usize);
        self.cache_bytes = self.bytes_of(self.cache_first()..self.end());
        self.durable_end = self.durable_end.min(self.end());
        self.last = match self.slots.back() {
            Some(slot) => Some(types::log_id(slot.term, self.end() - 1)),
            None => self.purged,
        };
    }

    /// Removes all entries up to and including `upto`, which may be past the end of the log.
    pub(super) fn purge(&mut self, upto: LogId) {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }
        let dropped = (upto.index + 1).saturating_sub(self.first).min(self.slots.len() as u64);
        let cached = self.cache_first()..self.end();
        let bytes_dropped = self.bytes_of(self.first..self.first + dropped);
        self.slots.drain(..dropped as usize);
        self.first += dropped;
        self.bytes_before += bytes_dropped;
        let uncached = self.first.saturating_sub(cached.start).min(self.cache.len() as u64);
        self.cache.drain(..uncached as usize);
        self.cache_bytes = self.bytes_of(self.cache_first()..self.end());
        self.purged = Some(upto);
        if self.slots.is_empty() {
            self.first = upto.index + 1;
            self.last = Some(upto);
            // The log is now empty and may resume at a much later index. Discard the saved timestamps, which could make
            // the next entries look older than they are.
            self.times.clear();
        }
        self.durable_end = self.durable_end.max(upto.index + 1);
        self.times.drain(..self.times_before_first().saturating_sub(1));
    }

    /// Looks up the entries in `range`, up to a total of `bytes_max`. The first entry is included even if it exceeds
    /// the limit.
    pub(super) fn read(&self, range: Range<u64>, bytes_max: u64) -> Reading {
        let range = range.start.max(self.first)..range.end.min(self.end());
        if range.is_empty() {
            return Reading::default();
        }
        let limit = self.bytes_up_to(range.start).saturating_add(bytes_max);
        let slots = self.slots.range((range.start - self.first) as usize..(range.end - self.first) as usize);
        let within = slots.take_while(|slot| slot.bytes_end <= limit).count().max(1) as u64;
        let range = range.start..range.start + within;
        let split = self.cache_first().clamp(range.start, range.end);
        let on_disk = (range.start..split).map(|index| {
            let slot = &self.slots[(index - self.first) as usize];
            let place = slot.place.clone().expect("an uncached entry always has a disk location");
            Located { log_id: types::log_id(slot.term, index), place }
        });
        let cached = (split..range.end).map(|index| self.cache[(index - self.cache_first()) as usize].clone());
        Reading { on_disk: on_disk.collect(), cached: cached.collect() }
    }

    /// Returns `true` if the log contains the given entry, or if `index` has already been purged.
    pub(super) fn has(&self, term: u64, index: u64) -> bool {
        match index.checked_sub(self.first) {
            Some(at) => self.slots.get(at as usize).is_some_and(|slot| slot.term == term),
            None => !self.is_untouched(),
        }
    }

    /// Returns the approximate timestamp of the oldest entry, or `None` if the log is empty.
    ///
    /// The result may be up to one second early. An entry without a timestamp inherits one from the preceding entries.
    pub(super) fn oldest_time(&self) -> Option<ClusterTime> {
        let before = self.times_before_first();
        self.times.get(before.saturating_sub(1)).filter(|_| !self.slots.is_empty()).map(|(_, time)| *time)
    }

    /// Returns the approximate on-disk size, in bytes, of all entries after `index`.
    pub(super) fn bytes_since(&self, index: u64) -> u64 {
        self.bytes_end() - self.bytes_up_to(index.saturating_add(1))
    }

    /// Returns the highest index that can be purged while retaining at least `bytes` of entries, or 0 if the log is too
    /// small.
    pub(super) fn droppable_keeping(&self, bytes: u64) -> u64 {
        let droppable_end = self.bytes_end().saturating_sub(bytes);
        let droppable = self.slots.partition_point(|slot| slot.bytes_end <= droppable_end) as u64;
        if droppable == 0 { 0 } else { self.first + droppable - 1 }
    }

    /// Counts the timestamps in `times` that belong to purged entries or to the oldest remaining entry.
    fn times_before_first(&self) -> usize {
        self.times.partition_point(|(index, _)| *index <= self.first)
    }

    fn remember_time(&mut self, entry: &Entry) {
        let openraft::EntryPayload::Normal(batch) = &entry.payload else { return };
        let time = batch.cluster_time();
        // Skip entries without a timestamp. A newly elected leader can write such entries before it knows the current
        // value of the cluster's clock.
        if time == ClusterTime::default() {
            return;
        }
        if self.times.back().is_none_or(|(_, last)| time >= *last + TIMES_APART) {
            self.times.push_back((entry.log_id.index, time));
        }
    }

    /// Returns the running total of entry sizes up to, but not including, `index`.
    fn bytes_up_to(&self, index: u64) -> u64 {
        match index.saturating_sub(self.first).min(self.slots.len() as u64) {
            0 => self.bytes_before,
            count => self.slots[count as usize - 1].bytes_end,
        }
    }

    fn bytes_end(&self) -> u64 {
        self.slots.back().map_or(self.bytes_before, |slot| slot.bytes_end)
    }

    fn bytes_of(&self, range: Range<u64>) -> u64 {
        self.bytes_up_to(range.end) - self.bytes_up_to(range.start)
    }

    fn cache_first(&self) -> u64 {
        self.end() - self.cache.len() as u64
    }

    /// Returns the index below which all entries are committed and older than [`CACHED_AGE_MAX`].
    fn aged_end(&self) -> u64 {
        let (Some(committed), Some((_, newest))) = (self.committed, self.times.back()) else { return 0 };
        let aged = self.times.iter().rfind(|(_, time)| *time + CACHED_AGE_MAX <= *newest);
        aged.map_or(0, |(index, _)| committed.index.min(*index))
    }

    fn evict(&mut self) {
        let aged_end = self.aged_end();
        for first in self.cache_first()..self.durable_end {
            if first >= aged_end && self.cache_bytes <= self.cache_bytes_max {
                break;
            }
            self.cache_bytes -= self.bytes_of(first..first + 1);
            self.cache.pop_front();
        }
        debug_assert!((self.cache_first()..=self.end()).contains(&self.durable_end), "every unsynced entry is cached");
    }
}

/// Returns the estimated size of `entry` in bytes.
fn weight(entry: &Entry) -> u64 {
    ENTRY_OVERHEAD_BYTES
        + match &entry.payload {
            openraft::EntryPayload::Blank => 0,
            openraft::EntryPayload::Normal(batch) => batch.encoded().len() as u64,
            openraft::EntryPayload::Membership(membership) => MEMBER_BYTES * membership.nodes().count() as u64,
        }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_store::command::{self, Batch};
    use proptest::prelude::*;

    use super::*;
    use crate::log::segment::Segment;

    #[derive(Debug, Clone)]
    enum Step {
        Append {
            len: usize,
        },
        /// Marks all pending entries as durable.
        Durable,
        Truncate {
            back: u64,
        },
        Purge {
            ahead: i64,
        },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => (0..300_usize).prop_map(|len| Step::Append { len }),
            2 => Just(Step::Durable),
            1 => (0..6_u64).prop_map(|back| Step::Truncate { back }),
            1 => (-6..4_i64).prop_map(|ahead| Step::Purge { ahead }),
        ];
        proptest::collection::vec(step, 0..60)
    }

    /// A simple reference model of the log to compare `Tail` against.
    #[derive(Debug, Default)]
    struct Model {
        entries: BTreeMap<u64, Entry>,
        durable: u64,
        purged: Option<LogId>,
        end: u64,
    }

    fn entry(index: u64, len: usize) -> Entry {
        let commands = [command::set("k", vec![0; len])];
        let payload = match len % 3 {
            0 => openraft::EntryPayload::Blank,
            // Leave every fifth entry without a timestamp.
            _ => {
                let time = ClusterTime::from_millis(if index.is_multiple_of(5) { 0 } else { 400 * index });
                openraft::EntryPayload::Normal(Batch::new(&commands, time))
            }
        };
        Entry { log_id: types::log_id(1 + index / 5, index), payload }
    }

    async fn some_place() -> RecordLocation {
        let disk = SimDisk::default();
        let dir = std::path::Path::new("/d");
        mokv_base::environment::disk::Disk::create_dir(&disk, dir).await.expect("directory");
        let segment = Segment::create(&disk, dir, 1, 4096, 1).await.expect("segment");
        RecordLocation { segment: std::sync::Arc::new(segment), offset: 0, bytes: 0 }
    }

    fn step(tail: &mut Tail, model: &mut Model, place: &RecordLocation, step: &Step) {
        match step {
            Step::Append { len } => {
                let entry = entry(model.end, *len);
                model.entries.insert(model.end, entry.clone());
                model.end += 1;
                tail.append(entry).expect("the next entry");
            }
            Step::Durable => {
                tail.durable(model.durable, vec![place.clone(); (model.end - model.durable) as usize]);
                model.durable = model.end;
            }
            Step::Truncate { back } => {
                let from = model.end.saturating_sub(*back).max(model.purged.map_or(0, |purged| purged.index + 1));
                model.entries.retain(|index, _| *index < from);
                model.end = from;
                model.durable = model.durable.min(from);
                tail.truncate(from);
            }
            Step::Purge { ahead } => {
                let index = model.end.saturating_add_signed(*ahead);
                let upto = types::log_id(1 + index / 5, index);
                if model.purged.is_none_or(|purged| purged.index < index) {
                    model.purged = Some(upto);
                    model.entries.retain(|entry, _| *entry > index);
                    model.end = model.end.max(index + 1);
                    model.durable = model.durable.max(index + 1);
                }
                tail.purge(upto);
            }
        }
    }

    fn check(tail: &Tail, model: &Model, range: Range<u64>, bytes_max: u64) -> Result<(), TestCaseError> {
        let last = model.entries.values().last().map(|entry| entry.log_id).or(model.purged);
        prop_assert_eq!((tail.last(), tail.purged()), (last, model.purged));
        if last.is_some() {
            prop_assert_eq!((tail.end(), tail.durable_end()), (model.end, model.durable));
        }
        let cached: u64 = tail.cache.iter().map(weight).sum();
        prop_assert_eq!(tail.cache_bytes, cached);
        prop_assert!(cached <= tail.cache_bytes_max || tail.cache_first() >= tail.durable_end());
        let first = model.entries.values().next().map(|entry| &entry.payload);
        match first {
            None => prop_assert_eq!(tail.oldest_time(), None),
            Some(openraft::EntryPayload::Normal(batch)) if batch.cluster_time() != ClusterTime::default() => {
                let (first, oldest) = (batch.cluster_time(), tail.oldest_time().expect("one"));
                prop_assert!(oldest <= first && first < oldest + TIMES_APART, "{oldest} for {first}");
            }
            Some(_) => {}
        }
        let since: u64 = model.entries.range(range.start + 1..).map(|(_, entry)| weight(entry)).sum();
        prop_assert_eq!(tail.bytes_since(range.start), since);

        let mut bytes = 0;
        let mut expected = model.entries.range(range.clone()).map(|(_, entry)| entry).collect::<Vec<_>>();
        let within = expected.iter().take_while(|entry| {
            bytes += weight(entry);
            bytes <= bytes_max
        });
        expected.truncate(within.count().max(1));
        let reading = tail.read(range, bytes_max);
        let located = reading.on_disk.iter().map(|located| located.log_id);
        let found: Vec<LogId> = located.chain(reading.cached.iter().map(|entry| entry.log_id)).collect();
        prop_assert_eq!(found, expected.iter().map(|entry| entry.log_id).collect::<Vec<_>>());
        prop_assert!(
            expected.iter().rev().zip(reading.cached.iter().rev()).all(|(expected, found)| *expected == found)
        );
        Ok(())
    }

    proptest! {
        #[test]
        fn tail_matches_reference_model(
            steps in steps(),
            cache_bytes_max in prop_oneof![Just(0), 0..2000_u64, Just(u64::MAX)],
            reads in proptest::collection::vec((0..40_u64, 0..20_u64, 0..1500_u64), 60),
        ) {
            let place = futures_executor::block_on(some_place());
            let (mut tail, mut model) = (Tail::new(cache_bytes_max), Model::default());
            for (one, (start, len, bytes_max)) in steps.iter().zip(reads) {
                step(&mut tail, &mut model, &place, one);
                check(&tail, &model, start..start + len, bytes_max)?;
            }
        }
    }

    #[test]
    fn old_entries_leave_the_cache_once_they_are_durable_and_committed() {
        let (mut tail, place) = (Tail::new(u64::MAX), futures_executor::block_on(some_place()));
        // The entries span 16 seconds.
        (1..=40).for_each(|index| tail.append(entry(index, 1)).expect("the next entry"));
        let mut first_cached = |durable: usize, committed: u64| {
            tail.committed = Some(entry(committed, 1).log_id);
            tail.durable(1, vec![place.clone(); durable]);
            tail.read(1..41, u64::MAX).cached[0].log_id.index
        };
        assert_eq!(first_cached(5, 10), 6);
        assert_eq!(first_cached(40, 10), 10);
        assert!((25..=33).contains(&first_cached(40, 40)), "the last three seconds should stay");
    }

    #[test]
    fn an_entry_out_of_order_is_refused() {
        let mut tail = Tail::new(0);
        tail.append(entry(3, 1)).expect("the first entry may have any index");
        for index in [2, 3, 5] {
            assert_eq!(tail.append(entry(index, 1)), Err(OutOfOrder { found: index, expected: 4 }));
        }
    }
}
