//! The set of keys that are attached to one lease.

use std::collections::{BTreeSet, btree_set};
use std::mem;

use crate::record::key::Key;
use crate::record::memory::{map_entry_bytes, map_node_bytes};
use crate::scan::KeyRange;

const ENTRY_BYTES: usize = map_entry_bytes(size_of::<Key>());
/// Fixed memory overhead of a non-empty set, in bytes. It is significant because most leases have only one key.
const SET_BYTES: usize = map_node_bytes(size_of::<Key>());

/// [`AttachedKeys::remove_range`] splits the set when it removes at least `1 / SPLIT_FRACTION` of the keys.
const SPLIT_FRACTION: usize = 8;

/// An ordered set of keys that tracks its memory use.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AttachedKeys {
    keys: BTreeSet<Key>,
    /// Total size of the keys that are too long to be stored inline.
    heap_bytes: usize,
}

impl AttachedKeys {
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Iterates over the keys in ascending order.
    pub(crate) fn iter(&self) -> btree_set::Iter<'_, Key> {
        self.keys.iter()
    }

    /// Iterates over the keys in `range`, which must not be empty.
    pub(crate) fn range(&self, range: &KeyRange) -> btree_set::Range<'_, Key> {
        self.keys.range::<[u8], _>(range.bounds())
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        if self.keys.is_empty() { 0 } else { SET_BYTES + self.len() * ENTRY_BYTES + self.heap_bytes }
    }

    pub(crate) fn insert(&mut self, key: &Key) {
        if self.keys.insert(key.clone()) {
            self.heap_bytes += key.heap_bytes();
        }
    }

    pub(crate) fn remove(&mut self, key: &Key) {
        if self.keys.remove(key) {
            self.heap_bytes -= key.heap_bytes();
        }
        if self.keys.is_empty() {
            // Replace the set to free its memory, because an emptied `BTreeSet` keeps its root node allocated.
            self.keys = BTreeSet::new();
        }
    }

    /// Removes the keys in `range`. If they are a large part of the set, returns them for the caller to free later.
    pub(crate) fn remove_range(&mut self, range: &KeyRange) -> Option<Self> {
        if range.contains(self.keys.first()?.as_slice()) && range.contains(self.keys.last()?.as_slice()) {
            return Some(mem::take(self));
        }
        let inside = self.range(range);
        let (count, heap_bytes) =
            inside.clone().fold((0, 0), |(count, bytes), key| (count + 1, bytes + key.heap_bytes()));
        // Splitting the set costs time proportional to its whole size, so remove a small range key by key.
        if count < self.len() / SPLIT_FRACTION || count == 0 {
            inside.cloned().collect::<Vec<_>>().iter().for_each(|key| self.remove(key));
            return None;
        }
        let mut keys = self.keys.split_off(&range.start()[..]);
        if let Some(end) = range.end() {
            self.keys.append(&mut keys.split_off(&end[..]));
        }
        self.heap_bytes -= heap_bytes;
        Some(Self { keys, heap_bytes })
    }
}
