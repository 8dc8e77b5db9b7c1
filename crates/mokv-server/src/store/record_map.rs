//! The ordered map of live records: a `BTreeMap` of pages.
//!
//! Pages need about a third of the memory of one map entry per key. They also make large range deletes fast, because
//! whole pages are removed without reading their records.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::num::NonZeroU64;
use std::ops::Bound::{Excluded, Included, Unbounded};

use triomphe::UniqueArc;

use super::key::Key;
use super::page::{Page, SharedPage, Totals};
use super::record::Stored;
use super::scan::KeyRange;

const FIRST_PAGE: &str = "the first page starts at the empty key";

/// Minimum number of records for which prefetching pays off. Smaller maps mostly fit in the CPU cache.
const PREFETCH_RECORDS_MIN: usize = if cfg!(test) { 1 } else { 100_000 };

/// Records ordered by key.
///
/// Each page is stored under a start key, and holds all keys from there up to the start key of the next page. The first
/// page starts at the empty key and always exists.
pub(super) struct RecordMap {
    /// `UniqueArc` lets a range delete pass pages to the history without copying them.
    pages: BTreeMap<Key, UniqueArc<Page>>,
    /// One `(earliest expiry time, start key)` entry for each page that contains a key with a TTL.
    deadlines: BTreeSet<(NonZeroU64, Key)>,
    totals: Totals,
}

impl Default for RecordMap {
    fn default() -> Self {
        let pages = BTreeMap::from([(Key::new(&[]), UniqueArc::new(Page::new(Vec::new())))]);
        Self { pages, deadlines: BTreeSet::new(), totals: Totals::default() }
    }
}

impl RecordMap {
    pub(super) fn totals(&self) -> Totals {
        self.totals
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = &Page> {
        self.pages.values().map(|page| &**page)
    }

    /// Returns the record whose TTL expires first. Ties go to the smallest key.
    pub(super) fn next_expiring(&self) -> Option<&Stored> {
        let (deadline, start) = self.deadlines.first()?;
        self.pages[start].expiring_at(*deadline)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Stored> {
        self.page_of(key).1.get(key)
    }

    /// Loads the records of `keys` into the CPU cache, to speed up the writes that follow.
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if self.totals.records < PREFETCH_RECORDS_MIN {
            return;
        }
        let mut lookups: Vec<(&Page, &[u8])> = Vec::new();
        for key in keys {
            let page = self.page_of(key).1;
            // Two consecutive keys in one page suggest sequential writes. Those rarely miss the cache, so skip the rest.
            if lookups.last().is_some_and(|(last, _)| std::ptr::eq(*last, page)) {
                break;
            }
            lookups.push((page, key));
        }
        Page::prefetch(&lookups);
    }

    /// Iterates over the records in `range`, in key order.
    pub(super) fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = &Stored> {
        let pages = (!range.is_empty()).then(|| {
            let start = Included(self.page_of(range.start()).0.as_slice());
            self.pages.range::<[u8], _>((start, range.end().map_or(Unbounded, |end| Excluded(&end[..]))))
        });
        pages.into_iter().flatten().flat_map(|(_, page)| page.range(range))
    }

    /// Stores the record that `make` builds from the key's current record. Returns the new and the old record.
    pub(super) fn put(&mut self, key: &[u8], make: impl FnOnce(Option<&Stored>) -> Stored) -> (Stored, Option<Stored>) {
        let (records, upper) = self.update(key, |page| {
            let position = page.search(key);
            let new = make(position.ok().map(|index| &page.records()[index]));
            let old = page.put(position, new.clone());
            ((new, old), page.split_if_full())
        });
        upper.into_iter().for_each(|page| self.add_page(page));
        records
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Stored> {
        let removed = self.update(key, |page| page.search(key).ok().map(|index| page.remove(index)))?;
        self.merge_if_sparse(key);
        Some(removed)
    }

    /// Removes all records in `range`, and returns them as non-empty pages in key order.
    pub(super) fn remove_range(&mut self, range: &KeyRange) -> Vec<SharedPage> {
        if range.is_empty() {
            return Vec::new();
        }
        let drain = |page: &mut Page| SharedPage::new(page.drain(page.indexes(range)));
        let mut removed = vec![self.update(range.start(), drain)];
        // The pages between the first and the last page lie completely inside the range.
        let last = range.end().map(|end| self.page_of(end).0.clone());
        let after_first =
            self.pages.range::<[u8], _>((Excluded(&range.start()[..]), Unbounded)).map(|(start, _)| start);
        let inner: Vec<Key> =
            after_first.take_while(|start| last.as_ref().is_none_or(|last| *start < last)).cloned().collect();
        removed.extend(inner.into_iter().map(|start| self.remove_page(start).shareable()));
        if let Some(end) = range.end() {
            removed.push(self.update(end, drain));
            self.merge_if_sparse(end);
        }
        self.merge_if_sparse(range.start());
        removed.retain(|page| !page.records().is_empty());
        removed
    }

    /// Returns the page that is responsible for `key`, along with the page's start key.
    fn page_of(&self, key: &[u8]) -> (&Key, &Page) {
        let mut pages = match Key::inline(key) {
            Some(key) => self.pages.range(..=key),
            None => self.pages.range::<[u8], _>((Unbounded, Included(key))),
        };
        let (start, page) = pages.next_back().expect(FIRST_PAGE);
        (start, page)
    }

    /// Modifies the page that is responsible for `key`, and updates the totals and the deadline index.
    fn update<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Page) -> T) -> T {
        let (start, page) = self.pages.range_mut(..=Key::new(key)).next_back().expect(FIRST_PAGE);
        self.totals.subtract(page.totals());
        let old_deadline = page.next_deadline();
        let result = change(page);
        self.totals.add(page.totals());
        let new_deadline = page.next_deadline();
        if new_deadline != old_deadline {
            if let Some(deadline) = old_deadline {
                self.deadlines.remove(&(deadline, start.clone()));
            }
            self.deadlines.extend(new_deadline.map(|deadline| (deadline, start.clone())));
        }
        result
    }

    fn add_page(&mut self, page: Page) {
        let start = Key::new(page.first_key());
        self.totals.add(page.totals());
        self.deadlines.extend(page.next_deadline().map(|deadline| (deadline, start.clone())));
        self.pages.insert(start, UniqueArc::new(page));
    }

    fn remove_page(&mut self, start: Key) -> UniqueArc<Page> {
        let page = self.pages.remove(&start).expect("the page was just found");
        self.totals.subtract(page.totals());
        if let Some(deadline) = page.next_deadline() {
            self.deadlines.remove(&(deadline, start));
        }
        page
    }

    /// Merges the page of `key` into the previous page if it is at most a quarter full.
    fn merge_if_sparse(&mut self, key: &[u8]) {
        let (start, page) = self.page_of(key);
        if start.as_slice().is_empty() || !page.is_sparse() {
            return;
        }
        let page = UniqueArc::into_inner(self.remove_page(start.clone()));
        let upper = self.update(key, |previous| {
            previous.append(page);
            previous.split_if_full()
        });
        upper.into_iter().for_each(|page| self.add_page(page));
    }
}

/// Builds a [`RecordMap`] from records in strictly ascending key order.
#[derive(Default)]
pub(super) struct RecordMapBuilder {
    pages: Vec<Page>,
    len: usize,
    /// The records of the next page.
    pending: Vec<Stored>,
    pending_bytes: usize,
}

impl RecordMapBuilder {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn first_key(&self) -> Option<&[u8]> {
        self.pages.first().map(Page::first_key).or_else(|| self.pending.first().map(Stored::key))
    }

    /// Returns whether `key` is larger than all keys added so far.
    pub(super) fn ends_before(&self, key: &[u8]) -> bool {
        let last = self.pending.last().map(Stored::key).or_else(|| self.pages.last().map(Page::last_key));
        last.is_none_or(|last| last < key)
    }

    pub(super) fn push(&mut self, record: Stored) {
        if Page::is_full_at(self.pending.len() + 1, self.pending_bytes) {
            self.close_page();
        }
        self.len += 1;
        self.pending_bytes += record.heap_bytes();
        self.pending.push(record);
    }

    /// Adds all records of `next`, whose keys must be larger than all keys added so far.
    pub(super) fn append(&mut self, mut next: Self) {
        self.close_page();
        next.close_page();
        self.len += next.len;
        self.pages.append(&mut next.pages);
    }

    /// Turns the pending records into a page, which includes hashing them.
    pub(super) fn close_page(&mut self) {
        if !self.pending.is_empty() {
            self.pages.push(Page::new(mem::take(&mut self.pending)));
            self.pending_bytes = 0;
        }
    }

    pub(super) fn finish(mut self) -> RecordMap {
        self.close_page();
        let mut map = RecordMap::default();
        self.pages.into_iter().for_each(|page| map.add_page(page));
        map
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::store::meta::{Ends, Meta};

    /// Generates keys with shared prefixes, trailing zeros and equal hints, both shorter and longer than inline keys.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let part = prop_oneof![Just(vec![0]), Just(vec![1]), Just(vec![255]), Just(vec![1; 11])];
        vec(part, 0..5).prop_map(|parts| parts.concat())
    }

    fn keys<'a>(records: impl Iterator<Item = &'a Stored>) -> Vec<Vec<u8>> {
        records.map(|record| record.key().to_vec()).collect()
    }

    /// Creates a record. Values of up to three bytes get a TTL, so that many records have the same deadline or none.
    fn record(key: &[u8], value: &[u8]) -> Stored {
        let deadline_ms = if value.len() < 4 { value.len() as u64 } else { 0 };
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
                let expiring = records.clone().filter(|record| record.ends().deadline_ms > 0);
                let next = expiring.min_by_key(|record| record.ends().deadline_ms);
                prop_assert_eq!(map.next_expiring().map(Stored::key), next.as_ref().map(Stored::key));
                prop_assert_eq!(map.totals(), Page::new(records.collect()).totals());
                prop_assert!(map.pages().skip(1).all(|page| !page.records().is_empty()), "empty pages are freed");
            }
        }
    }
}
