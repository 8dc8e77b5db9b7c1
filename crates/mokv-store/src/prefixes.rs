//! The rules of prefixes: limits on the number and size of their keys, and how many versions to keep.
//!
//! The state machine enforces the limits, so they are exact however many writes are in flight. A key counts towards every
//! prefix that it begins with.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_proto::inspect::LimitedPrefix;
use mokv_proto::internal::prefix_full::Limit;
use mokv_proto::internal::{PrefixFull, PrefixRule};

use crate::access::KeySet;
use crate::map::record_map::RecordMap;
use crate::map::size::Size;
use crate::record::Stored;
use crate::scan::KeyRange;

/// A prefix that has limits, with the number and size of its pairs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prefix {
    /// The prefix and its limits.
    pub rule: PrefixRule,
    /// The pairs whose keys begin with the prefix.
    pub used: Size,
    /// The kept versions of those keys, and of deleted keys that begin with the prefix.
    pub versions: Size,
}

impl Prefix {
    /// Returns the size that counts towards the prefix's size limit.
    pub fn bytes(&self) -> u64 {
        self.used.bytes() + self.versions.bytes()
    }

    /// Returns whether the number or the size of the keys is limited.
    pub fn has_limit(&self) -> bool {
        self.rule.max_keys > 0 || self.rule.max_bytes > 0
    }

    /// Returns how full the prefix is, in percent of the limit that it is closest to.
    pub fn percent(&self) -> u64 {
        let of = |used: u64, max: u64| (used * 100).checked_div(max).unwrap_or(0);
        of(self.used.keys, self.rule.max_keys).max(of(self.bytes(), self.rule.max_bytes))
    }

    /// Returns the limit that a write would exceed by adding and removing these pairs. A write that adds no more than
    /// it removes is always allowed, even if the prefix is already over its limit.
    pub(crate) fn exceeded(&self, added: Size, removed: Size) -> Option<PrefixFull> {
        let PrefixRule { max_keys, max_bytes, .. } = self.rule;
        let exceeds = |max: u64, used: u64, added: u64, removed: u64| {
            max > 0 && added > removed && used + (added - removed) > max
        };
        let limit = if exceeds(max_keys, self.used.keys, added.keys, removed.keys) && !mutant!(KeyLimitIgnored) {
            Limit::MaxKeys(max_keys)
        } else if exceeds(max_bytes, self.bytes(), added.bytes(), removed.bytes()) {
            Limit::MaxBytes(max_bytes)
        } else {
            return None;
        };
        Some(PrefixFull { prefix: self.rule.prefix.clone(), limit: Some(limit) })
    }
}

impl From<Prefix> for LimitedPrefix {
    fn from(limited: Prefix) -> Self {
        let (keys, bytes) = (limited.used.keys, limited.bytes());
        let (versions, version_bytes) = (limited.versions.keys, limited.versions.bytes());
        let PrefixRule { prefix, max_keys, max_bytes, keep_versions } = limited.rule;
        Self { prefix, keys, bytes, max_keys, max_bytes, keep_versions, versions, version_bytes }
    }
}

/// All prefixes that have a rule.
#[derive(Default)]
pub(crate) struct Prefixes {
    by_prefix: BTreeMap<Bytes, Prefix>,
    /// The distinct lengths of the prefixes. Finding the prefixes of a key takes one lookup per length.
    lengths: BTreeSet<usize>,
    /// The keys whose versions are kept.
    kept: KeySet,
}

impl Prefixes {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Prefix> {
        self.by_prefix.values()
    }

    /// Iterates over the prefixes that `key` begins with, shortest first.
    pub(crate) fn of_key<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Prefix> {
        self.lengths.range(..=key.len()).filter_map(|length| self.by_prefix.get(&key[..*length]))
    }

    /// Returns the longest prefix of `key` that has a rule, or the empty prefix.
    pub(crate) fn longest_of(&self, key: &[u8]) -> Bytes {
        self.of_key(key).last().map(|prefix| prefix.rule.prefix.clone()).unwrap_or_default()
    }

    /// Returns whether any prefix keeps versions.
    pub(crate) fn keeps_versions(&self) -> bool {
        !self.kept.ranges().is_empty()
    }

    /// Returns how many versions of `key` to keep. The longest prefix that keeps versions decides.
    pub(crate) fn versions_to_keep(&self, key: &[u8]) -> u32 {
        if !self.keeps_versions() {
            return 0;
        }
        self.of_key(key).map(|prefix| prefix.rule.keep_versions).filter(|keep| *keep > 0).last().unwrap_or(0)
    }

    /// Returns the parts of `range` whose versions are kept, in key order.
    pub(crate) fn kept_within(&self, range: &KeyRange) -> Vec<KeyRange> {
        self.kept.overlapping(range).iter().map(|kept| kept.clone().within(range)).collect()
    }

    /// Returns the ranges whose versions are not kept.
    pub(crate) fn not_kept(&self) -> Vec<KeyRange> {
        self.kept.gaps().collect()
    }

    /// Replaces the rules, and returns the prefixes whose rules differ. `measure` returns the size of the pairs and of
    /// the versions in a range.
    pub(crate) fn replace(&mut self, rules: &[PrefixRule], measure: impl Fn(&KeyRange) -> (Size, Size)) -> Vec<Bytes> {
        if self.iter().map(|prefix| &prefix.rule).eq(rules) {
            return Vec::new();
        }
        let (mut before, mut changed) = (std::mem::take(self).by_prefix, Vec::new());
        for rule in rules.iter().cloned() {
            let (known, keys) = (before.remove(&rule.prefix), KeyRange::prefix(rule.prefix.clone()));
            if known.as_ref().is_none_or(|known| known.rule != rule) {
                changed.push(rule.prefix.clone());
            }
            let (used, versions) = known.map_or_else(|| measure(&keys), |known| (known.used, known.versions));
            if rule.keep_versions > 0 {
                self.kept.add(keys);
            }
            self.lengths.insert(rule.prefix.len());
            self.by_prefix.insert(rule.prefix.clone(), Prefix { rule, used, versions });
        }
        changed.extend(before.into_keys());
        changed
    }

    /// Updates the sizes after versions of `key` were added or dropped.
    pub(crate) fn note_versions(&mut self, key: &[u8], added: Size, dropped: Size) {
        for length in self.lengths.range(..=key.len()) {
            if let Some(prefix) = self.by_prefix.get_mut(&key[..*length]) {
                prefix.versions += added;
                prefix.versions -= dropped;
            }
        }
    }

    /// Updates the sizes before all versions of the keys in `range` are dropped.
    pub(crate) fn remove_versions(&mut self, range: &KeyRange, measure: impl Fn(&KeyRange) -> Size) {
        self.change_within(range, |prefix, part| prefix.versions -= measure(part));
    }

    /// Updates the sizes after one key was written or deleted.
    pub(crate) fn note_change(&mut self, new: Option<&Stored>, old: Option<&Stored>) {
        let Some(key) = new.or(old).filter(|_| !self.is_empty()).map(Stored::key) else { return };
        for length in self.lengths.range(..=key.len()) {
            if let Some(prefix) = self.by_prefix.get_mut(&key[..*length]) {
                prefix.used += new.map(Size::of_record).unwrap_or_default();
                prefix.used -= old.map(Size::of_record).unwrap_or_default();
            }
        }
    }

    /// Updates the sizes before `range` is deleted from `live`.
    pub(crate) fn remove_range(&mut self, range: &KeyRange, live: &RecordMap) {
        self.change_within(range, |prefix, part| prefix.used -= live.measure(part, u64::MAX));
    }

    /// Calls `change` with each prefix that has keys in `range`, and with the part of `range` that it covers.
    fn change_within(&mut self, range: &KeyRange, mut change: impl FnMut(&mut Prefix, &KeyRange)) {
        let mut visit =
            |prefix: &mut Prefix| change(prefix, &KeyRange::prefix(prefix.rule.prefix.clone()).within(range));
        let start = range.start();
        for length in self.lengths.range(..start.len()) {
            self.by_prefix.get_mut(&start[..*length]).into_iter().for_each(&mut visit);
        }
        let later = self.by_prefix.range_mut(start.clone()..).take_while(|(prefix, _)| range.contains(prefix));
        later.for_each(|(_, prefix)| visit(prefix));
    }
}
