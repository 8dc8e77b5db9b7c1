//! The ordered map of live records: a `BTreeMap` of pages.
//!
//! Pages need about a third of the memory of one map entry per key. They also make large range deletes fast, because
//! whole pages are removed without reading their records.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Bound::{Excluded, Included, Unbounded};

use super::key::Key;
use super::page::{Page, Totals};
use super::record::Stored;
use super::scan::KeyRange;

const FIRST_PAGE: &str = "the first page starts at the empty key";

/// Records ordered by key.
///
/// Each page is stored under a start key, and holds all keys from there up to the start key of the next page. The first
/// page starts at the empty key and always exists.
pub(super) struct RecordMap {
    pages: BTreeMap<Key, Page>,
    totals: Totals,
}

impl Default for RecordMap {
    fn default() -> Self {
        Self { pages: BTreeMap::from([(Key::new(&[]), Page::new(Vec::new()))]), totals: Totals::default() }
    }
}

impl RecordMap {
    pub(super) fn totals(&self) -> Totals {
        self.totals
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = &Page> {
        self.pages.values()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Stored> {
        self.page_of(key).1.get(key)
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
    pub(super) fn remove_range(&mut self, range: &KeyRange) -> Vec<Page> {
        if range.is_empty() {
            return Vec::new();
        }
        let drain = |page: &mut Page| page.drain(page.indexes(range));
        let mut removed = vec![self.update(range.start(), drain)];
        // The pages between the first and the last page lie completely inside the range.
        let last = range.end().map(|end| self.page_of(end).0.clone());
        let after_first =
            self.pages.range::<[u8], _>((Excluded(&range.start()[..]), Unbounded)).map(|(start, _)| start);
        let inner: Vec<Key> =
            after_first.take_while(|start| last.as_ref().is_none_or(|last| *start < last)).cloned().collect();
        for page in inner.iter().filter_map(|start| self.pages.remove(start)) {
            self.totals.subtract(page.totals());
            removed.push(page);
        }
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
        pages.next_back().expect(FIRST_PAGE)
    }

    /// Modifies the page that is responsible for `key`, and updates the totals.
    fn update<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Page) -> T) -> T {
        let (_, page) = self.pages.range_mut(..=Key::new(key)).next_back().expect(FIRST_PAGE);
        self.totals.subtract(page.totals());
        let result = change(page);
        self.totals.add(page.totals());
        result
    }

    fn add_page(&mut self, page: Page) {
        self.totals.add(page.totals());
        self.pages.insert(Key::new(page.first_key()), page);
    }

    /// Merges the page of `key` into the previous page if it is at most a quarter full.
    fn merge_if_sparse(&mut self, key: &[u8]) {
        let (start, page) = self.page_of(key);
        if start.as_slice().is_empty() || !page.is_sparse() {
            return;
        }
        let page = self.pages.remove(&start.clone()).expect("the page was just found");
        self.totals.subtract(page.totals());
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
    map: RecordMap,
    /// The records of the next page.
    pending: Vec<Stored>,
    pending_bytes: usize,
}

impl RecordMapBuilder {
    pub(super) fn len(&self) -> usize {
        self.map.totals.records + self.pending.len()
    }

    pub(super) fn last_key(&self) -> Option<&[u8]> {
        self.pending.last().map(Stored::key)
    }

    pub(super) fn push(&mut self, record: Stored) {
        if Page::is_full_at(self.pending.len() + 1, self.pending_bytes) {
            self.map.add_page(Page::new(mem::take(&mut self.pending)));
            self.pending_bytes = 0;
        }
        self.pending_bytes += record.heap_bytes();
        self.pending.push(record);
    }

    pub(super) fn finish(mut self) -> RecordMap {
        if !self.pending.is_empty() {
            self.map.add_page(Page::new(self.pending));
        }
        self.map
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::store::meta::Meta;

    /// Generates keys with shared prefixes, trailing zeros and equal hints, both shorter and longer than inline keys.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let part = prop_oneof![Just(vec![0]), Just(vec![1]), Just(vec![255]), Just(vec![1; 11])];
        vec(part, 0..5).prop_map(|parts| parts.concat())
    }

    fn keys<'a>(records: impl Iterator<Item = &'a Stored>) -> Vec<Vec<u8>> {
        records.map(|record| record.key().to_vec()).collect()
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
                        prop_assert_eq!(keys(map.remove_range(&range).iter().flat_map(Page::records)), inside);
                        model.retain(|key, _| !range.contains(key));
                    }
                    1 => {
                        let mut builder = RecordMapBuilder::default();
                        map.range(&KeyRange::all()).for_each(|record| builder.push(record.clone()));
                        map = builder.finish();
                    }
                    2..8 => prop_assert_eq!(map.remove(&key).as_ref().map(value), model.remove(&key)),
                    _ => {
                        let (_, old) = map.put(&key, |_| Stored::new(&key, &other, Meta::default()));
                        prop_assert_eq!(old.as_ref().map(value), model.insert(key, other));
                    }
                }
                let records = model.iter().map(|(key, value)| Stored::new(key, value, Meta::default()));
                prop_assert_eq!(map.totals(), Page::new(records.collect()).totals());
                prop_assert!(map.pages().skip(1).all(|page| !page.records().is_empty()), "empty pages are freed");
            }
        }
    }
}
