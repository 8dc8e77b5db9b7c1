//! The ordered map of live records: an index of pages.
//!
//! Compared with a map that has one entry per key, pages cut the memory overhead to about a third. They also make large
//! range deletes fast, because whole pages are removed without reading their records.

use std::collections::BTreeSet;
use std::mem;
use std::num::NonZeroU64;

use bytes::Bytes;
use itertools::Itertools;
use triomphe::UniqueArc;

use super::key_count::KeyCount;
use super::page::{Page, SharedPage, Totals};
use super::page_index::{PageIndex, Slot};
use super::size::Size;
use crate::record::Stored;
use crate::record::key::Key;
use crate::record::meta::Ends;
use crate::scan::KeyRange;
use crate::time::deadline::{ABSOLUTE, Deadline};

/// Minimum number of records for which prefetching pays off. Smaller maps mostly fit in the CPU cache.
const PREFETCH_RECORDS_MIN: usize = if cfg!(test) { 1 } else { 100_000 };

/// Size of the records that are reallocated in one step, which takes about a millisecond.
const REALLOCATED_BYTES: usize = 1 << 20;

/// Records ordered by key.
#[derive(Default)]
pub(crate) struct RecordMap {
    pages: PageIndex,
    /// Up to two entries per page: the page's earliest relative deadline, and its earliest absolute deadline. Each
    /// entry also holds the page's start key. Absolute deadlines sort last.
    deadlines: BTreeSet<(NonZeroU64, Key)>,
    totals: Totals,
}

impl RecordMap {
    pub(crate) fn totals(&self) -> Totals {
        self.totals
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = &Page> {
        self.pages.covering(&KeyRange::all()).map(|slot| &*slot.page)
    }

    /// Returns the earliest relative and the earliest absolute deadline.
    pub(crate) fn next_deadlines(&self) -> [Option<Deadline>; 2] {
        let first_from = |millis| self.first_from(millis).and_then(|(deadline, _)| Deadline::from_wire(deadline.get()));
        [first_from(1).filter(|first| matches!(first, Deadline::Relative(_))), first_from(ABSOLUTE)]
    }

    /// Returns the first record, in key order, that expires at `deadline`. `deadline` must be one of
    /// [`RecordMap::next_deadlines`].
    pub(crate) fn expiring_at(&self, deadline: Deadline) -> Option<&Stored> {
        let (deadline, start) = self.first_from(deadline.to_wire())?;
        self.pages.find(start.as_slice()).page.expiring_at(*deadline)
    }

    /// Returns the first entry of `deadlines` whose encoded deadline is at least `millis`.
    fn first_from(&self, millis: u64) -> Option<&(NonZeroU64, Key)> {
        self.deadlines.range((NonZeroU64::new(millis)?, Key::new(&[]))..).next()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Stored> {
        self.pages.find(key).page.get(key)
    }

    /// Loads the records of `keys` into the CPU cache, to speed up the writes that follow.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if self.totals.records < PREFETCH_RECORDS_MIN {
            return;
        }
        let keys: Vec<&[u8]> = keys.collect();
        // Prefetch only for random writes. If the first two keys share a page, assume that the writes are sequential.
        if let [first, second, ..] = keys[..]
            && !std::ptr::eq(self.pages.find(first), self.pages.find(second))
        {
            Page::prefetch(&self.pages.find_all(&keys));
        }
    }

    /// Iterates over the records in `range`, in key order.
    pub(crate) fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = &Stored> {
        let slots = (!range.is_empty()).then(|| self.pages.covering(range));
        slots.into_iter().flatten().flat_map(|slot| slot.page.range(range))
    }

    /// Returns the number of records in `range`, without reading the pages between its ends.
    pub(crate) fn count(&self, range: &KeyRange) -> u64 {
        let before = |key: &[u8]| {
            let (page, earlier) = self.pages.find_with_count(key);
            earlier.keys + page.search(key).unwrap_or_else(|index| index)
        };
        let end = range.end().map_or(self.totals.records, |end| before(end));
        end.saturating_sub(before(range.start())) as u64
    }

    /// Like [`RecordMap::count`], but also counts the records that expire.
    /// This scans the pages at both ends of `range`.
    pub(crate) fn count_expiring(&self, range: &KeyRange) -> KeyCount {
        if range.is_empty() {
            return KeyCount::default();
        }
        let before = |key: &[u8]| {
            let (page, mut count) = self.pages.find_with_count(key);
            let ends = page.records()[..page.search(key).unwrap_or_else(|index| index)].iter().map(Stored::ends);
            let expiring = |ends: Ends| usize::from(ends.lease_id != 0) + usize::from(ends.deadline_ms != 0);
            count += ends.map(|ends| KeyCount { keys: 1, expiring: expiring(ends) }).sum();
            count
        };
        let mut count = range.end().map_or(self.totals.count(), |end| before(end));
        count -= before(range.start());
        count
    }

    /// Returns the size of the first `keys_max` records in `range`. Only the first and the last page are read record by
    /// record, so this is much faster than iterating over the range.
    pub(crate) fn measure(&self, range: &KeyRange, keys_max: u64) -> Size {
        let mut size = Size::default();
        let slots = (!range.is_empty()).then(|| self.pages.covering(range));
        for (position, slot) in slots.into_iter().flatten().with_position() {
            let (whole, left) = (Size::of_totals(&slot.page.totals()), keys_max - size.keys);
            if !position.is_first && !position.is_last && whole.keys <= left {
                size += whole;
                continue;
            }
            let records = slot.page.range(range).iter().take(usize::try_from(left).unwrap_or(usize::MAX));
            records.for_each(|record| size += Size::of_record(record));
            if size.keys == keys_max {
                break;
            }
        }
        size
    }

    /// Stores the record that `make` builds from the key's current record. Returns the new and the old record.
    pub(crate) fn put(&mut self, key: &[u8], make: impl FnOnce(Option<&Stored>) -> Stored) -> (Stored, Option<Stored>) {
        let (records, upper) = self.update(key, |page| {
            let position = page.search(key);
            let new = make(position.ok().map(|index| &page.records()[index]));
            let old = page.put(position, new);
            let new = page.records()[position.unwrap_or_else(|index| index)].clone();
            ((new, old), page.split_if_full())
        });
        upper.into_iter().for_each(|page| self.add_page(page));
        records
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Stored> {
        let removed = self.update(key, |page| page.search(key).ok().map(|index| page.remove(index)))?;
        self.merge_if_sparse(key);
        Some(removed)
    }

    /// Removes all records in `range`, and returns them as non-empty pages in key order.
    pub(crate) fn remove_range(&mut self, range: &KeyRange) -> Vec<SharedPage> {
        if range.is_empty() {
            return Vec::new();
        }
        let drain = |page: &mut Page| SharedPage::new(page.drain(page.indexes(range)));
        let mut removed = vec![self.update(range.start(), drain)];
        // The pages between the first and the last page lie completely inside the range.
        let mut inner: Vec<Key> = self.pages.covering(range).skip(1).map(|slot| slot.start.clone()).collect();
        if range.end().is_some() {
            inner.pop();
        }
        // Remove the last page first, because removing a page shifts the pages after it.
        removed.extend(inner.iter().rev().map(|start| self.remove_page(start.as_slice()).shareable()));
        removed[1..].reverse();
        if let Some(end) = range.end() {
            removed.push(self.update(end, drain));
            self.merge_if_sparse(end);
        }
        self.merge_if_sparse(range.start());
        removed.retain(|page| !page.records().is_empty());
        removed
    }

    /// Moves the records of some pages to new allocations, beginning with the page of `key`. Returns where to go on.
    pub(crate) fn reallocate_from(&mut self, key: &Bytes) -> Option<Bytes> {
        let (mut next, mut bytes) = (key.clone(), 0);
        while bytes < REALLOCATED_BYTES {
            bytes += self.pages.update(&next, |_, page| {
                page.reallocate();
                page.totals().bytes
            });
            let rest = KeyRange::all().starting_at(next);
            next = Bytes::copy_from_slice(self.pages.covering(&rest).nth(1)?.start.as_slice());
        }
        Some(next)
    }

    /// Modifies the page that is responsible for `key`, and updates the totals and the deadline index.
    fn update<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Page) -> T) -> T {
        self.pages.update(key, |start, page| {
            self.totals.subtract(page.totals());
            let old_deadlines = page.next_deadlines();
            let result = change(page);
            self.totals.add(page.totals());
            for (old, new) in old_deadlines.into_iter().zip(page.next_deadlines()).filter(|(old, new)| old != new) {
                if let Some(deadline) = old {
                    self.deadlines.remove(&(deadline, start.clone()));
                }
                self.deadlines.extend(new.map(|deadline| (deadline, start.clone())));
            }
            result
        })
    }

    fn add_page(&mut self, page: Page) {
        let start = Key::new(page.first_key());
        self.totals.add(page.totals());
        self.deadlines.extend(page.next_deadlines().into_iter().flatten().map(|deadline| (deadline, start.clone())));
        self.pages.insert(start, page);
    }

    fn remove_page(&mut self, key: &[u8]) -> UniqueArc<Page> {
        let Slot { start, page } = self.pages.remove(key);
        self.totals.subtract(page.totals());
        for deadline in page.next_deadlines().into_iter().flatten() {
            self.deadlines.remove(&(deadline, start.clone()));
        }
        page
    }

    /// Merges the page of `key` into the previous page if it is at most a quarter full.
    fn merge_if_sparse(&mut self, key: &[u8]) {
        let Slot { start, page } = self.pages.find(key);
        if start.as_slice().is_empty() || !page.is_sparse() {
            return;
        }
        let page = UniqueArc::into_inner(self.remove_page(key));
        let upper = self.update(key, |previous| {
            previous.append(page);
            previous.split_if_full()
        });
        upper.into_iter().for_each(|page| self.add_page(page));
    }
}

/// Builds a [`RecordMap`] from records in strictly ascending key order.
#[derive(Default)]
pub(crate) struct RecordMapBuilder {
    pages: Vec<Page>,
    len: usize,
    /// The records of the next page.
    pending: Vec<Stored>,
    pending_bytes: usize,
}

impl RecordMapBuilder {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn first_key(&self) -> Option<&[u8]> {
        self.pages.first().map(Page::first_key).or_else(|| self.pending.first().map(Stored::key))
    }

    /// Returns whether `key` is larger than all keys added so far.
    pub(crate) fn ends_before(&self, key: &[u8]) -> bool {
        let last = self.pending.last().map(Stored::key).or_else(|| self.pages.last().map(Page::last_key));
        last.is_none_or(|last| last < key)
    }

    pub(crate) fn push(&mut self, record: Stored) {
        if Page::is_full_at(self.pending.len() + 1, self.pending_bytes) {
            self.close_page();
        }
        self.len += 1;
        self.pending_bytes += record.heap_bytes();
        self.pending.push(record);
    }

    /// Adds all records of `next`, whose keys must be larger than all keys added so far.
    pub(crate) fn append(&mut self, mut next: Self) {
        self.close_page();
        next.close_page();
        self.len += next.len;
        self.pages.append(&mut next.pages);
    }

    /// Turns the pending records into a page, which includes hashing them.
    pub(crate) fn close_page(&mut self) {
        if !self.pending.is_empty() {
            self.pages.push(Page::new(mem::take(&mut self.pending)));
            self.pending_bytes = 0;
        }
    }

    pub(crate) fn finish(mut self) -> RecordMap {
        self.close_page();
        let mut map = RecordMap::default();
        self.pages.into_iter().for_each(|page| map.add_page(page));
        map
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::record::meta::Meta;

    /// Generates keys with shared prefixes, trailing zeros and equal hints, both shorter and longer than inline keys.
    pub(crate) fn key() -> impl Strategy<Value = Vec<u8>> {
        let part = prop_oneof![Just(vec![0]), Just(vec![1]), Just(vec![255]), Just(vec![1; 11])];
        vec(part, 0..5).prop_map(|parts| parts.concat())
    }

    fn keys<'a>(records: impl Iterator<Item = &'a Stored>) -> Vec<Vec<u8>> {
        records.map(|record| record.key().to_vec()).collect()
    }

    /// Creates a record whose deadline depends on the value's length, so that many records share a deadline. Only
    /// values of one to four bytes get a deadline.
    fn record(key: &[u8], value: &[u8]) -> Stored {
        let deadline_ms = [0, 1, ABSOLUTE + 1, 3, ABSOLUTE + 2].get(value.len()).copied().unwrap_or(0);
        Stored::new(key, value, Meta { ends: Ends { lease_id: 0, deadline_ms }, ..Meta::default() })
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(steps in vec((0..24, key(), key()), 1..200)) {
            let (mut map, mut model) = (RecordMap::default(), BTreeMap::new());
            let value = |record: &Stored| record.value().to_vec();
            for (kind, key, other) in steps {
                let range = KeyRange::of_bounds(&key.clone().into(), &other.clone().into());
                let inside: Vec<Vec<u8>> = model.keys().filter(|key: &&Vec<u8>| range.contains(key)).cloned().collect();
                prop_assert_eq!(&keys(map.range(&range)), &inside);
                prop_assert_eq!(map.count(&range), inside.len() as u64);
                let expiring = map.range(&range).filter(|record| record.ends().deadline_ms > 0).count();
                prop_assert_eq!(map.count_expiring(&range), KeyCount { keys: inside.len(), expiring });
                prop_assert!(keys(map.range(&range).rev()).iter().eq(inside.iter().rev()));
                prop_assert_eq!(map.get(&key).map(value), model.get(&key).cloned());
                match kind {
                    0 => {
                        prop_assert_eq!(keys(map.remove_range(&range).iter().flat_map(|page| page.records())), inside);
                        model.retain(|key, _| !range.contains(key));
                    }
                    1 => {
                        let mut builder = RecordMapBuilder::default();
                        map.range(&KeyRange::all()).for_each(|record| builder.push(record.clone()));
                        map = builder.finish();
                    }
                    2..8 => prop_assert_eq!(map.remove(&key).as_ref().map(value), model.remove(&key)),
                    _ => {
                        let (_, old) = map.put(&key, |_| record(&key, &other));
                        prop_assert_eq!(old.as_ref().map(value), model.insert(key, other));
                    }
                }
                let records = model.iter().map(|(key, value)| record(key, value));
                for (kind, found) in [1..ABSOLUTE, ABSOLUTE..u64::MAX].into_iter().zip(map.next_deadlines()) {
                    let expiring = records.clone().filter(|record| kind.contains(&record.ends().deadline_ms));
                    let next = expiring.min_by_key(|record| record.ends().deadline_ms);
                    let found = found.and_then(|deadline| map.expiring_at(deadline));
                    prop_assert_eq!(found.map(Stored::key), next.as_ref().map(Stored::key));
                }
                prop_assert_eq!(map.totals(), Page::new(records.collect()).totals());
                prop_assert!(map.pages().skip(1).all(|page| !page.records().is_empty()), "empty pages are freed");
            }
        }
    }
}
