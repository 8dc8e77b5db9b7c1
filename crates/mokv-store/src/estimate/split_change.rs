//! Predicts whether a bulk change that is split across several transactions would stay within the prefix limits.
//!
//! The prediction is exact if no other client writes under those prefixes, and if the change is applied in this order:
//! deletions, then writes that need no extra space, then all other writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_proto::internal::PrefixFull;

use crate::Store;
use crate::map::size::Size;
use crate::prefixes::Prefix;
use crate::versions::Rehearsal;

/// Adds up the deletions and writes of a bulk change, to predict whether it would exceed a prefix's limits.
pub struct SplitChange {
    store: Store,
    versions: Rehearsal,
    /// The prefixes that have a limit.
    limited: BTreeMap<Bytes, Usage>,
}

/// The effect of a change on one prefix.
struct Usage {
    before: Prefix,
    /// The keys and bytes that the writes add. A prefix limit can reject only writes that add keys or bytes.
    added: Size,
    /// The net number of keys and bytes added by deletions, and by writes that need no extra space. Usually negative.
    other_keys: i64,
    other_bytes: i64,
}

impl SplitChange {
    /// Starts an empty change by `user`.
    pub fn new(store: &Store, user: String) -> Self {
        let pairs = &store.shared.read().pairs;
        let rules = pairs.prefixes.iter().map(|prefix| prefix.rule.clone()).collect();
        let limited = pairs.prefixes.iter().filter(|prefix| prefix.has_limit()).map(|prefix| {
            let usage = Usage { before: prefix.clone(), added: Size::default(), other_keys: 0, other_bytes: 0 };
            (prefix.rule.prefix.clone(), usage)
        });
        let versions = Rehearsal::new(&pairs.versions, rules, user);
        Self { store: store.clone(), versions, limited: limited.collect() }
    }

    /// Returns whether a prefix limit applies to any key under `prefix`.
    pub fn has_limits(&self, prefix: &[u8]) -> bool {
        self.limited.keys().any(|limited| limited.starts_with(prefix) || prefix.starts_with(limited))
    }

    /// Adds a write of `key` to the change, or a deletion if `value` is `None`. Returns `true` for a write that
    /// increases the size of a limited prefix.
    ///
    /// Add each key only once, and add all deletions first. The first deletion under a prefix can be slow, because it
    /// copies the kept versions of the prefix's deleted keys.
    pub fn add(&mut self, key: &[u8], value: Option<&[u8]>) -> bool {
        let state = self.store.shared.read();
        let (old, revision) = (state.pairs.get(key).cloned(), state.pairs.revision());
        let rules = state.pairs.prefixes.of_key(key).filter(|prefix| prefix.has_limit());
        let rules: Vec<Bytes> = rules.map(|prefix| prefix.rule.prefix.clone()).collect();
        if rules.is_empty() || (old.is_none() && value.is_none()) {
            return false;
        }
        let records = self.versions.missing_records(&state.pairs.versions, key, value.is_none());
        drop(state);

        self.versions.copy(&records, revision);
        let new_size = value.map(|value| Size::of_pair(key, value.len())).unwrap_or_default();
        let old_size = old.as_ref().map(Size::of_record).unwrap_or_default();
        let pair_bytes = new_size.bytes().cast_signed() - old_size.bytes().cast_signed();
        let bytes = pair_bytes + self.versions.change(key, value, old.as_ref());
        let grows = value.is_some() && bytes > 0;
        for rule in rules {
            let Some(usage) = self.limited.get_mut(&rule) else { continue };
            usage.added.keys += u64::from(old.is_none());
            usage.other_keys -= i64::from(value.is_none());
            match grows {
                true => usage.added.value_bytes += bytes.unsigned_abs(),
                false => usage.other_bytes += bytes,
            }
        }
        grows
    }

    /// Returns the first prefix limit that the change would exceed.
    pub fn full_prefix(&self) -> Option<PrefixFull> {
        self.limited.values().find_map(|Usage { before, added, other_keys, other_bytes }| {
            let used = Size {
                keys: before.used.keys.saturating_add_signed(*other_keys),
                key_bytes: 0,
                value_bytes: before.bytes().saturating_add_signed(*other_bytes),
            };
            Prefix { rule: before.rule.clone(), used, versions: Size::default() }.exceeded(*added, Size::default())
        })
    }

    /// Returns whether all writes and deletions of the change together increase the size of the data under `prefix`.
    /// `prefix` must have a limit.
    pub fn grows(&self, prefix: &[u8]) -> bool {
        self.limited.get(prefix).is_some_and(|usage| usage.added.bytes().cast_signed() + usage.other_bytes > 0)
    }

    /// Estimates the memory that this value takes.
    pub fn memory_bytes(&self) -> usize {
        let rules: usize = self.limited.keys().map(|prefix| prefix.len() + size_of::<Usage>()).sum();
        rules + self.versions.memory_bytes()
    }
}
