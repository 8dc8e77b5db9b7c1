//! The list of purged keys. A backup still has their earlier values, so every read of a backup consults this list.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_proto::internal::{self, Purge};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of listed keys. Once a purge is evicted from the list, clients cannot read backups older than it.
const KEYS_MAX: usize = if cfg!(test) { 8 } else { 10_000 };

/// Maximum total size of the listed keys.
const KEY_BYTES_MAX: usize = 1 << 20;

/// The latest purge of each key.
#[derive(Debug, Clone, Default)]
pub(crate) struct Purges {
    by_key: BTreeMap<Bytes, Purge>,
    /// Number of purges so far.
    pub(crate) count: u64,
    /// Unix time in milliseconds of the latest purge that was evicted from the list, or 0.
    pub(crate) evicted_ms: u64,
}

impl Purges {
    pub(crate) fn load(stored: internal::Purges) -> Self {
        let by_key = stored.purges.into_iter().map(|purge| (purge.key.clone(), purge)).collect();
        Self { by_key, count: stored.count, evicted_ms: stored.evicted_ms }
    }

    pub(crate) fn export(&self) -> internal::Purges {
        let purges = self.by_key.values().cloned().collect();
        internal::Purges { purges, count: self.count, evicted_ms: self.evicted_ms, checksum: 0 }
    }

    /// Records that all values of `key` other than `current` were purged.
    pub(super) fn add(&mut self, key: &[u8], current: Option<&[u8]>, revision: u64, time_ms: u64) {
        let purge = Purge { key: Bytes::copy_from_slice(key), value_hash: current.map(xxh3_64), revision, time_ms };
        self.by_key.insert(purge.key.clone(), purge);
        self.count += 1;
        while (self.by_key.len() > KEYS_MAX || self.by_key.keys().map(Bytes::len).sum::<usize>() > KEY_BYTES_MAX)
            && let Some(oldest) = self.by_key.values().min_by_key(|purge| purge.time_ms).cloned()
        {
            self.by_key.remove(&oldest.key);
            self.evicted_ms = self.evicted_ms.max(oldest.time_ms);
        }
    }

    /// Returns whether `value`, which was read from a backup, has been purged. `of_copy` lists the purges that the
    /// backup already includes.
    pub(crate) fn hides(&self, key: &[u8], value: &[u8], of_copy: &Self) -> bool {
        self.of_key(key)
            .is_some_and(|purge| of_copy.of_key(key) != Some(purge) && purge.value_hash != Some(xxh3_64(value)))
    }

    /// Returns the purges that are missing from `other`.
    pub(crate) fn missing_from(&self, other: &Self) -> impl Iterator<Item = &Purge> {
        let is_missing = |purge: &&Purge| other.of_key(&purge.key).is_none_or(|known| known.time_ms < purge.time_ms);
        self.by_key.values().filter(is_missing)
    }

    pub(super) fn of_key(&self, key: &[u8]) -> Option<&Purge> {
        self.by_key.get(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_hides_earlier_values_and_its_eviction_is_recorded() {
        let (before, mut purges) = (Purges::default(), Purges::default());
        purges.add(b"k", Some(b"new"), 2, 10);
        assert!(purges.hides(b"k", b"leaked", &before));
        assert!(!purges.hides(b"k", b"new", &before));
        assert!(!purges.hides(b"k", b"later", &purges));
        (0..KEYS_MAX).for_each(|key| purges.add(&key.to_be_bytes(), None, 3, 20));
        let purges = Purges::load(purges.export());
        assert_eq!((purges.of_key(b"k"), purges.evicted_ms), (None, 10));
    }
}
