//! The deleted keys that still have kept versions, in the order in which they lose them.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::scan::KeyRange;

/// A deleted key, preceded by the revision of its deletion.
pub(super) type Deleted = (u64, Bytes);

/// The deleted keys of one prefix rule, oldest deletion first.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DeletedKeys {
    /// The total size of each key's versions.
    by_age: BTreeMap<Deleted, u64>,
    bytes: u64,
}

impl DeletedKeys {
    pub(super) fn len(&self) -> usize {
        self.by_age.len()
    }

    /// Returns the total size of the versions of all keys.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn insert(&mut self, deleted: Deleted, bytes: u64) {
        self.bytes += bytes;
        self.bytes -= self.by_age.insert(deleted, bytes).unwrap_or(0);
    }

    pub(super) fn remove(&mut self, deleted: &Deleted) {
        self.bytes -= self.by_age.remove(deleted).unwrap_or(0);
    }

    pub(super) fn remove_range(&mut self, keys: &KeyRange) {
        self.by_age.retain(|(_, key), _| !keys.contains(key));
        self.bytes = self.by_age.values().sum();
    }

    pub(super) fn oldest(&self) -> Option<&Deleted> {
        self.by_age.keys().next()
    }

    /// Iterates over the deleted keys, oldest deletion first. Each key comes with the total size of its versions.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, u64)> {
        self.by_age.iter().map(|((_, key), bytes)| (key, *bytes))
    }

    pub(super) fn into_entries(self) -> impl Iterator<Item = (Deleted, u64)> {
        self.by_age.into_iter()
    }
}
