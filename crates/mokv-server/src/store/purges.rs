//! The list of purged keys. A backup still has their earlier values, so every read of a backup consults this list.

use std::collections::BTreeMap;

use mokv_proto::internal::{self, Purge};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of listed keys. Beyond it, no backup from before the oldest listed purge can be read.
const KEYS_MAX: usize = if cfg!(test) { 8 } else { 10_000 };

/// The latest purge of each key.
#[derive(Debug, Clone, Default)]
pub(crate) struct Purges {
    by_key_hash: BTreeMap<u64, Purge>,
    /// Number of purges so far.
    pub(crate) count: u64,
    /// Unix time in milliseconds of the latest purge that was evicted from the list, or 0.
    pub(crate) evicted_ms: u64,
}

impl Purges {
    pub(crate) fn load(stored: internal::Purges) -> Self {
        let by_key_hash = stored.purges.into_iter().map(|purge| (purge.key_hash, purge)).collect();
        Self { by_key_hash, count: stored.count, evicted_ms: stored.evicted_ms }
    }

    pub(crate) fn export(&self) -> internal::Purges {
        let purges = self.by_key_hash.values().copied().collect();
        internal::Purges { purges, count: self.count, evicted_ms: self.evicted_ms }
    }

    /// Records that all values of `key` other than `current` were purged.
    pub(super) fn add(&mut self, key: &[u8], current: Option<&[u8]>, revision: u64, time_ms: u64) {
        let purge = Purge { key_hash: xxh3_64(key), value_hash: current.map(xxh3_64), revision, time_ms };
        self.by_key_hash.insert(purge.key_hash, purge);
        self.count += 1;
        if self.by_key_hash.len() > KEYS_MAX
            && let Some(oldest) = self.by_key_hash.values().min_by_key(|purge| purge.time_ms).copied()
        {
            self.by_key_hash.remove(&oldest.key_hash);
            self.evicted_ms = self.evicted_ms.max(oldest.time_ms);
        }
    }

    /// Returns the purge that removed `value`, which `key` has in a copy of the store that knows the purges `of_copy`.
    pub(crate) fn hiding(&self, key: &[u8], value: &[u8], of_copy: &Self) -> Option<&Purge> {
        self.of_key(key).filter(|purge| of_copy.of_key(key) != Some(purge) && purge.value_hash != Some(xxh3_64(value)))
    }

    pub(super) fn of_key(&self, key: &[u8]) -> Option<&Purge> {
        self.by_key_hash.get(&xxh3_64(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_hides_earlier_values_and_its_eviction_is_recorded() {
        let (before, mut purges) = (Purges::default(), Purges::default());
        purges.add(b"k", Some(b"new"), 2, 10);
        assert!(purges.hiding(b"k", b"leaked", &before).is_some());
        assert!(purges.hiding(b"k", b"new", &before).is_none());
        assert!(purges.hiding(b"k", b"later", &purges).is_none());
        (0..KEYS_MAX).for_each(|key| purges.add(&key.to_be_bytes(), None, 3, 20));
        let purges = Purges::load(purges.export());
        assert_eq!((purges.of_key(b"k"), purges.evicted_ms), (None, 10));
    }
}
