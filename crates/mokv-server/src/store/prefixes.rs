//! Limits on the number and size of the keys under a prefix.
//!
//! The state machine enforces them, so they are exact however many writes are in flight. A key counts towards every
//! prefix that it begins with.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_proto::inspect::LimitedPrefix;
use mokv_proto::internal::prefix_full::Limit;
use mokv_proto::internal::{PrefixFull, PrefixRule};

use super::map::record_map::RecordMap;
use super::map::size::Size;
use super::record::Stored;
use super::scan::KeyRange;

/// A prefix that has limits, with the number and size of its pairs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prefix {
    /// The prefix and its limits.
    pub rule: PrefixRule,
    /// The pairs whose keys begin with the prefix.
    pub used: Size,
}

impl Prefix {
    /// Returns how full the prefix is, in percent of the limit that it is closest to.
    pub fn percent(&self) -> u64 {
        let of = |used: u64, max: u64| (used * 100).checked_div(max).unwrap_or(0);
        of(self.used.keys, self.rule.max_keys).max(of(self.used.bytes(), self.rule.max_bytes))
    }

    /// Returns the limit that a write would exceed by adding and removing these pairs. A write that adds no more than
    /// it removes is always allowed, even if the prefix is already over its limit.
    pub(super) fn exceeded(&self, added: Size, removed: Size) -> Option<PrefixFull> {
        let PrefixRule { max_keys, max_bytes, .. } = self.rule;
        let exceeds = |max: u64, used: u64, added: u64, removed: u64| {
            max > 0 && added > removed && used + (added - removed) > max
        };
        let limit = if exceeds(max_keys, self.used.keys, added.keys, removed.keys) {
            Limit::MaxKeys(max_keys)
        } else if exceeds(max_bytes, self.used.bytes(), added.bytes(), removed.bytes()) {
            Limit::MaxBytes(max_bytes)
        } else {
            return None;
        };
        Some(PrefixFull { prefix: self.rule.prefix.clone(), limit: Some(limit) })
    }
}

impl From<Prefix> for LimitedPrefix {
    fn from(Prefix { rule, used }: Prefix) -> Self {
        let PrefixRule { prefix, max_keys, max_bytes } = rule;
        Self { prefix, keys: used.keys, bytes: used.bytes(), max_keys, max_bytes }
    }
}

/// All prefixes that have limits.
#[derive(Default)]
pub(super) struct Prefixes {
    by_prefix: BTreeMap<Bytes, Prefix>,
    /// The distinct lengths of the prefixes. Finding the prefixes of a key takes one lookup per length.
    lengths: BTreeSet<usize>,
}

impl Prefixes {
    pub(super) fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Prefix> {
        self.by_prefix.values()
    }

    /// Iterates over the prefixes that `key` begins with, shortest first.
    pub(super) fn of_key<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Prefix> {
        self.lengths.range(..=key.len()).filter_map(|length| self.by_prefix.get(&key[..*length]))
    }

    pub(super) fn replace(&mut self, rules: Vec<PrefixRule>, live: &RecordMap) {
        let prefixes = rules.into_iter().map(|rule| {
            let known = self.by_prefix.get(&rule.prefix).map(|prefix| prefix.used);
            let used = known.unwrap_or_else(|| live.measure(&KeyRange::prefix(rule.prefix.clone()), u64::MAX));
            (rule.prefix.clone(), Prefix { rule, used })
        });
        self.by_prefix = prefixes.collect();
        self.lengths = self.by_prefix.keys().map(Bytes::len).collect();
    }

    /// Updates the sizes after one key was written or deleted.
    pub(super) fn note_change(&mut self, new: Option<&Stored>, old: Option<&Stored>) {
        let Some(key) = new.or(old).filter(|_| !self.is_empty()).map(Stored::key) else { return };
        for length in self.lengths.range(..=key.len()) {
            if let Some(prefix) = self.by_prefix.get_mut(&key[..*length]) {
                prefix.used += new.map(Size::of_record).unwrap_or_default();
                prefix.used -= old.map(Size::of_record).unwrap_or_default();
            }
        }
    }

    /// Updates the sizes before `range` is deleted from `live`.
    pub(super) fn remove_range(&mut self, range: &KeyRange, live: &RecordMap) {
        for prefix in self.by_prefix.values_mut() {
            prefix.used -= live.measure(&KeyRange::prefix(prefix.rule.prefix.clone()).within(range), u64::MAX);
        }
    }
}
