//! The list of purged keys. A backup still has their earlier values, so every read of a backup consults this list.
//!
//! A restore or a rollback can make a purged value current again. Such a value is called revived. A revived value is
//! not removed at once, because clients may depend on the key. It is purged when it is overwritten or deleted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_proto::internal::{self, Purge, PurgeVersions};
use xxhash_rust::xxh3::xxh3_64;

use crate::scan::KeyRange;
use crate::{Change, hash};

/// Maximum number of keys in the list of purges. If a purge is evicted from the list, clients can no longer read
/// backups from before that purge, because the purged values could not be hidden.
const KEYS_MAX: usize = if cfg!(test) { 8 } else { 10_000 };

/// Maximum total size of the listed keys.
const KEY_BYTES_MAX: usize = 1 << 20;

/// The latest purge of each key.
#[derive(Debug, Clone, Default)]
pub struct Purges {
    by_key: BTreeMap<Bytes, Purge>,
    key_bytes: usize,
    /// The keys whose current value is revived.
    revived: BTreeSet<Bytes>,
    /// The part of the state hash that covers the set of keys in the field `revived`.
    pub(crate) hash: u128,
    /// Number of purges so far.
    pub count: u64,
    /// Unix time in milliseconds of the latest purge that was evicted from the list, or 0.
    pub evicted_ms: u64,
    /// New reads and watches treat revisions before this one as compacted. This hides a purged value that a restore or
    /// a rollback brought back, and that this revision then replaced. 0 if there was no such value.
    pub hidden_before: u64,
}

impl Purges {
    /// Builds the list from its stored form.
    pub fn load(stored: internal::Purges) -> Self {
        let internal::Purges { purges, count, evicted_ms, hidden_before, .. } = stored;
        let mut loaded = Self { count, evicted_ms, hidden_before, ..Self::default() };
        purges.into_iter().for_each(|purge| loaded.insert(purge));
        loaded
    }

    /// Returns the stored form of the list.
    pub fn export(&self) -> internal::Purges {
        let purges = self.by_key.values().cloned().collect();
        let Self { count, evicted_ms, hidden_before, .. } = *self;
        internal::Purges { purges, count, evicted_ms, hidden_before, checksum: 0 }
    }

    /// Records that all values of a key except `current` were purged. If `current` was itself purged earlier and came
    /// back through a restore or a rollback, the entry is marked as `revived`.
    pub(crate) fn add(&mut self, request: &PurgeVersions, current: Option<&[u8]>, revision: u64, time_ms: u64) {
        let (key, value_hash) = (&request.key, current.map(xxh3_64));
        let last = self.remove(key);
        let checked_until_ms = request.before_check.then(|| last.as_ref().map_or(0, covers_until_ms));
        let original_ms = request.original_ms.map(|time_ms| time_ms.max(last.as_ref().map_or(0, purged_by_user_ms)));
        let was_revived = last.is_some_and(|last| last.revived && last.value_hash == value_hash);
        let revived = current.is_some() && (request.revived_hash == value_hash || was_revived);
        self.insert(Purge {
            key: Bytes::copy_from_slice(key),
            value_hash,
            revision,
            time_ms,
            revived,
            checked_until_ms,
            original_ms,
        });
        self.count += 1;
        // Evict the entries marked `revived` last, because they are part of the state hash and must be the same on all
        // nodes. Nodes may differ in which of the other old entries they have.
        while (self.by_key.len() > KEYS_MAX || self.key_bytes > KEY_BYTES_MAX)
            && let Some(oldest) = self.by_key.values().min_by_key(|purge| (purge.revived, purge.time_ms)).cloned()
        {
            self.remove(&oldest.key);
            self.evicted_ms = self.evicted_ms.max(oldest.time_ms);
        }
    }

    fn insert(&mut self, purge: Purge) {
        self.key_bytes += purge.key.len();
        if purge.revived {
            self.revived.insert(purge.key.clone());
            self.hash = self.hash.wrapping_add(hash::revived(&purge.key));
        }
        self.by_key.insert(purge.key.clone(), purge);
    }

    fn remove(&mut self, key: &[u8]) -> Option<Purge> {
        let purge = self.by_key.remove(key)?;
        self.key_bytes -= key.len();
        if self.revived.remove(key) {
            self.hash = self.hash.wrapping_sub(hash::revived(key));
        }
        Some(purge)
    }

    /// Returns the latest purge of each key that holds a purged value again after a restore or a rollback.
    pub fn revived(&self) -> impl Iterator<Item = &Purge> {
        self.revived.iter().filter_map(|key| self.of_key(key))
    }

    /// Returns the keys in `range` whose purged value is current again after a restore or a rollback.
    pub(crate) fn revived_in(&self, range: &KeyRange) -> impl Iterator<Item = &Bytes> {
        (!range.is_empty()).then(|| self.revived.range::<[u8], _>(range.bounds())).into_iter().flatten()
    }

    /// Returns `key` if its purged value is current again after a restore or a rollback.
    pub(crate) fn revived_key(&self, key: &[u8]) -> Option<Bytes> {
        self.revived.get(key).cloned()
    }

    /// Returns whether `new` replaces a purged value of `key` that a restore or a rollback brought back.
    pub(crate) fn replaces_revived(&self, key: &[u8], new: Option<&[u8]>) -> bool {
        self.of_key(key).is_some_and(|purge| purge.revived && purge.value_hash != new.map(xxh3_64))
    }

    /// Returns whether `value`, which was read from a backup, was purged after the backup was taken. `of_copy` holds
    /// the purges that had already happened at the time of the backup.
    pub fn hides(&self, key: &[u8], value: &[u8], of_copy: &Self) -> bool {
        self.of_key(key).is_some_and(|purge| of_copy.of_key(key) != Some(purge) && !spares(purge, value))
    }

    /// Removes the previous value from `change` if that value has been purged.
    pub(crate) fn redact(&self, change: &mut Change) {
        if let Some(purge) = self.of_key(&change.key).filter(|purge| change.revision <= purge.revision) {
            change.old.take_if(|old| !spares(purge, &old.value));
        }
    }

    /// Returns all purges.
    pub fn iter(&self) -> impl Iterator<Item = &Purge> {
        self.by_key.values()
    }

    pub(crate) fn of_key(&self, key: &[u8]) -> Option<&Purge> {
        self.by_key.get(key)
    }
}

/// Returns the cutoff for repeating purges of `purge.key` that a rollback has undone, as Unix time in milliseconds. A
/// purge at or before the cutoff need not be repeated, because `purge` already covers it.
pub(crate) fn covers_until_ms(purge: &Purge) -> u64 {
    purge.checked_until_ms.unwrap_or(purge.time_ms)
}

/// Returns when a user requested `purge`, as Unix time in milliseconds.
/// For a repeated purge, this is the time of the original request.
pub fn purged_by_user_ms(purge: &Purge) -> u64 {
    purge.original_ms.unwrap_or(purge.time_ms)
}

/// Returns whether `purge` left `value` in place, because it was the key's current value at the time.
pub(crate) fn spares(purge: &Purge, value: &[u8]) -> bool {
    purge.value_hash == Some(xxh3_64(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_hides_earlier_values_and_its_eviction_is_recorded() {
        let (before, mut purges) = (Purges::default(), Purges::default());
        let request = |key: &[u8]| PurgeVersions { key: key.to_vec().into(), ..PurgeVersions::default() };
        purges.add(&request(b"k"), Some(b"new"), 2, 10);
        assert!(purges.hides(b"k", b"leaked", &before));
        assert!(!purges.hides(b"k", b"new", &before));
        assert!(!purges.hides(b"k", b"later", &purges));
        (0..KEYS_MAX).for_each(|key| purges.add(&request(&key.to_be_bytes()), None, 3, 20));
        let purges = Purges::load(purges.export());
        assert_eq!((purges.of_key(b"k"), purges.evicted_ms), (None, 10));
    }
}
