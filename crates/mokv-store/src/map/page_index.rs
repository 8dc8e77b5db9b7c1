//! Finds the page that holds a key.
//!
//! The index has two levels: a sorted list of groups, and a sorted list of pages in each group. With millions of keys,
//! this causes fewer cache misses per lookup than a `BTreeMap` of pages.

use std::hint::black_box;

use triomphe::UniqueArc;

use super::hints::Hints;
use super::key_count::KeyCount;
use super::page::Page;
use crate::record::key::Key;
use crate::record::prefetch::prefetch;
use crate::scan::KeyRange;

/// Number of pages at which a group is split. Unit tests use tiny groups, so that a few keys already cause splits.
const GROUP_PAGES_MAX: usize = if cfg!(test) { 4 } else { 256 };

/// A page and the key at which it starts.
pub(crate) struct Slot {
    pub(crate) start: Key,
    /// Stored in a `UniqueArc`, so that a deleted page can be turned into a shared `Arc` without copying it.
    pub(crate) page: UniqueArc<Page>,
}

/// A non-empty list of consecutive pages, with hints for their start keys.
struct Group {
    hints: Hints,
    slots: Vec<Slot>,
    /// Number of records in all pages of the group.
    records: KeyCount,
}

impl Group {
    fn new(mut slots: Vec<Slot>) -> Self {
        slots.shrink_to_fit();
        let hints = Hints::new(slots.iter().map(|slot| slot.start.as_slice()));
        Self { hints, records: records_in(&slots), slots }
    }

    /// Recomputes the hints and frees spare capacity.
    fn rebuild(&mut self) {
        *self = Self::new(std::mem::take(&mut self.slots));
    }

    /// Returns the index of the last page that starts at or before `key`.
    fn slot_of(&self, key: &[u8]) -> usize {
        let candidates = self.hints.candidates(key);
        candidates.start + self.slots[candidates].partition_point(|slot| slot.start.as_slice() <= key) - 1
    }
}

fn records_in(slots: &[Slot]) -> KeyCount {
    slots.iter().map(|slot| slot.page.totals().count()).sum()
}

/// Pages ordered by their start keys.
///
/// A page holds all keys from its start key up to the start key of the next page. The first page starts at the empty
/// key and always exists, so every key belongs to a page.
pub(crate) struct PageIndex {
    /// The start key of each group's first page.
    starts: Vec<Key>,
    groups: Vec<Group>,
}

impl Default for PageIndex {
    fn default() -> Self {
        let first = Slot { start: Key::new(&[]), page: UniqueArc::new(Page::new(Vec::new())) };
        Self { starts: vec![first.start.clone()], groups: vec![Group::new(vec![first])] }
    }
}

impl PageIndex {
    /// Returns the page that `key` belongs to.
    pub(crate) fn find(&self, key: &[u8]) -> &Slot {
        let (group, slot) = self.position(key);
        &self.groups[group].slots[slot]
    }

    /// Returns the page of each key. This is faster than separate lookups, because it does each step for all keys at
    /// once. The CPU can then wait for many cache misses in parallel. Without this, a write takes 6 to 12% longer.
    pub(crate) fn find_all<'a>(&self, keys: &[&'a [u8]]) -> Vec<(&Page, &'a [u8])> {
        let groups: Vec<&Group> = keys.iter().map(|key| &self.groups[self.group_of(key)]).collect();
        for group in &groups {
            black_box((group.slots.len(), group.hints.as_slice().first().copied()));
        }
        for group in &groups {
            prefetch(group.hints.as_slice());
        }
        let slots: Vec<&Slot> = groups.iter().zip(keys).map(|(group, key)| &group.slots[group.slot_of(key)]).collect();
        slots.iter().zip(keys).map(|(slot, key)| (&*slot.page, *key)).collect()
    }

    /// Modifies the page that `key` belongs to. `change` also gets the page's start key.
    pub(crate) fn update<T>(&mut self, key: &[u8], change: impl FnOnce(&Key, &mut Page) -> T) -> T {
        let (number, slot) = self.position(key);
        let group = &mut self.groups[number];
        let Slot { start, page } = &mut group.slots[slot];
        group.records -= page.totals().count();
        let result = change(start, page);
        group.records += page.totals().count();
        result
    }

    /// Returns the page that `key` belongs to, and the number of records in all pages before it.
    pub(crate) fn find_with_count(&self, key: &[u8]) -> (&Page, KeyCount) {
        let (number, slot) = self.position(key);
        let slots = &self.groups[number].slots;
        let in_groups = self.groups[..number].iter().map(|group| group.records);
        (&slots[slot].page, in_groups.chain([records_in(&slots[..slot])]).sum())
    }

    /// Iterates over the pages that cover `range`, including the page of its end key. The range must not be empty.
    pub(crate) fn covering(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = &Slot> + use<'_> {
        let (first_group, first_slot) = self.position(range.start());
        let (last_group, last_slot) = range.end().map_or_else(|| self.last_position(), |end| self.position(end));
        (first_group..=last_group).flat_map(move |group| {
            let slots = &self.groups[group].slots;
            let first = if group == first_group { first_slot } else { 0 };
            let last = if group == last_group { last_slot } else { slots.len() - 1 };
            &slots[first..=last]
        })
    }

    /// Adds a page. Replaces any page that has the same start key.
    pub(crate) fn insert(&mut self, start: Key, page: Page) {
        let (number, previous) = self.position(start.as_slice());
        let group = &mut self.groups[number];
        group.records += page.totals().count();
        if group.slots[previous].start == start {
            group.records -= group.slots[previous].page.totals().count();
            *group.slots[previous].page = page;
            return;
        }
        let has_hint = group.hints.try_insert(previous + 1, start.as_slice());
        group.slots.insert(previous + 1, Slot { start, page: UniqueArc::new(page) });
        let upper = (group.slots.len() >= GROUP_PAGES_MAX).then(|| group.slots.split_off(GROUP_PAGES_MAX / 2));
        if !has_hint || upper.is_some() {
            group.rebuild();
        }
        if let Some(upper) = upper {
            self.starts.insert(number + 1, upper[0].start.clone());
            self.groups.insert(number + 1, Group::new(upper));
        }
    }

    /// Removes the page that `key` belongs to. Panics if that is the first page.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Slot {
        let (number, slot) = self.position(key);
        assert_ne!((number, slot), (0, 0), "the first page cannot be removed");
        let group = &mut self.groups[number];
        group.hints.remove(slot..slot + 1);
        let removed = group.slots.remove(slot);
        group.records -= removed.page.totals().count();
        if group.slots.len() < group.slots.capacity() / 4 {
            group.rebuild();
        }
        if let Some(first) = group.slots.first() {
            self.starts[number].clone_from(&first.start);
        } else {
            self.starts.remove(number);
            self.groups.remove(number);
        }
        removed
    }

    /// Returns the indexes of the group and the slot that `key` belongs to.
    fn position(&self, key: &[u8]) -> (usize, usize) {
        let number = self.group_of(key);
        (number, self.groups[number].slot_of(key))
    }

    fn group_of(&self, key: &[u8]) -> usize {
        let next = match Key::inline(key) {
            Some(key) => self.starts.partition_point(|start| *start <= key),
            None => self.starts.partition_point(|start| start.as_slice() <= key),
        };
        next - 1
    }

    fn last_position(&self) -> (usize, usize) {
        let number = self.groups.len() - 1;
        (number, self.groups[number].slots.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::map::record_map::tests::key;

    proptest! {
        #[test]
        fn finds_the_last_start_at_or_before_a_key(steps in vec((0..5, key(), key()), 1..200)) {
            let (mut index, mut starts) = (PageIndex::default(), BTreeSet::from([Vec::new()]));
            for (kind, key, end) in steps {
                let start = starts.range(..=key.clone()).next_back().expect("the empty key").clone();
                prop_assert_eq!(index.find(&key).start.as_slice(), &start);
                let expected = [&key, &end].map(|key| std::ptr::from_ref::<Page>(&index.find(key).page));
                let pages = index.find_all(&[&key, &end]);
                prop_assert!(pages.iter().map(|(page, _)| std::ptr::from_ref(*page)).eq(expected));
                prop_assert!(pages.iter().map(|(_, key)| *key).eq([&key, &end]));
                if key < end {
                    let range = KeyRange::of_bounds(&key.clone().into(), &end.clone().into());
                    let covering = index.covering(&range).map(|slot| slot.start.as_slice());
                    prop_assert!(covering.eq(starts.range(start.clone()..=end.clone())));
                }
                if kind < 2 && !start.is_empty() {
                    prop_assert_eq!(index.remove(&key).start, Key::new(&start));
                    starts.remove(&start);
                } else {
                    index.insert(Key::new(&key), Page::new(Vec::new()));
                    starts.insert(key.clone());
                }
                for key in [key, end] {
                    let start = starts.range(..=key.clone()).next_back().expect("the empty key");
                    prop_assert_eq!(&index.update(&key, |start, _| start.as_slice().to_vec()), start);
                }
                prop_assert!(index.covering(&KeyRange::all()).map(|slot| slot.start.as_slice()).eq(&starts));
            }
        }
    }
}
