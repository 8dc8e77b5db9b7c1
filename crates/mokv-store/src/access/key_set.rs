//! A set of keys, stored as a list of key ranges.

use std::ops::Range;

use bytes::Bytes;

use crate::KeyRange;

/// A set of keys that a user or role may read or write. The ranges are sorted, and never overlap or touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeySet(Vec<KeyRange>);

impl KeySet {
    /// Adds `range` to the set, merging it with any overlapping or adjacent ranges.
    pub fn add(&mut self, range: KeyRange) {
        if range.is_empty() {
            return;
        }
        let from = self.0.partition_point(|held| held.end().is_some_and(|end| end < range.start()));
        let to = self.0.partition_point(|held| range.end().is_none_or(|end| held.start() <= end));
        let joined = self.0[from..to].iter().fold(range, |joined, held| span(&joined, held));
        self.0.splice(from..to, [joined]);
    }

    /// Removes all keys in `range` from the set.
    pub fn remove(&mut self, range: &KeyRange) {
        let indexes = self.indexes(range);
        let left = self.0[indexes.clone()].iter().flat_map(|held| {
            let before = held.clone().ending_before(range.start().clone());
            let behind = range.end().map(|end| held.clone().starting_at(end.clone()));
            [Some(before), behind].into_iter().flatten().filter(|part| !part.is_empty())
        });
        self.0.splice(indexes, left.collect::<Vec<_>>());
    }

    /// Returns the ranges of the set that share a key with `range`.
    pub(crate) fn overlapping(&self, range: &KeyRange) -> &[KeyRange] {
        &self.0[self.indexes(range)]
    }

    fn indexes(&self, range: &KeyRange) -> Range<usize> {
        if range.is_empty() {
            return 0..0;
        }
        let from = self.0.partition_point(|held| held.end().is_some_and(|end| end <= range.start()));
        from..self.0.partition_point(|held| range.end().is_none_or(|end| held.start() < end))
    }

    /// Returns the ranges of the set in ascending order.
    pub fn ranges(&self) -> &[KeyRange] {
        &self.0
    }

    /// Iterates over the non-empty ranges of keys that are not in the set.
    pub fn gaps(&self) -> impl Iterator<Item = KeyRange> {
        let starts = std::iter::once(Some(Bytes::new())).chain(self.0.iter().map(|range| range.end().cloned()));
        let ends = self.0.iter().map(|range| Some(range.start().clone())).chain([None]);
        let gaps = starts.zip(ends).filter_map(|(start, end)| {
            let gap = KeyRange::all().starting_at(start?);
            Some(end.into_iter().fold(gap, KeyRange::ending_before))
        });
        gaps.filter(|gap| !gap.is_empty())
    }

    /// Returns `true` if the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        let begun = self.0.partition_point(|range| &range.start()[..] <= key);
        begun.checked_sub(1).is_some_and(|last| self.0[last].contains(key))
    }

    /// Returns the first subrange of `range` that the set does not cover, or `None` if `range` is fully covered.
    pub fn first_missing(&self, range: &KeyRange) -> Option<KeyRange> {
        let mut rest = range.clone();
        for held in self.overlapping(range) {
            if rest.is_empty() {
                return None;
            }
            if held.start() > rest.start() {
                return Some(rest.ending_before(held.start().clone()));
            }
            if held.contains(rest.start()) {
                rest = rest.starting_at(held.end()?.clone());
            }
        }
        Some(rest).filter(|rest| !rest.is_empty())
    }
}

/// Returns the smallest range that covers both ranges.
fn span(first: &KeyRange, second: &KeyRange) -> KeyRange {
    let from_start = KeyRange::all().starting_at(first.start().min(second.start()).clone());
    match (first.end(), second.end()) {
        (Some(a), Some(b)) => from_start.ending_before(a.max(b).clone()),
        _ => from_start,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn range(start: u8, end: u8) -> KeyRange {
        let from_start = KeyRange::all().starting_at(vec![start]);
        // An `end` of 9 means that the range has no upper bound.
        if end == 9 { from_start } else { from_start.ending_before(vec![end]) }
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let mut set = KeySet::default();
        set.add(KeyRange::prefix("b"));
        set.add(KeyRange::prefix("d"));
        assert_eq!(set.first_missing(&KeyRange::prefix("")), Some(KeyRange::all().ending_before("b")));
        assert_eq!(set.first_missing(&range(b'b', b'e')), Some(KeyRange::prefix("c")));
        set.add(KeyRange::prefix("c"));
        assert_eq!(set.ranges(), [range(b'b', b'e')]);
        assert_eq!(set.first_missing(&KeyRange::key("c/1")), None);
        assert_eq!(set.first_missing(&KeyRange::all().starting_at("d")), Some(KeyRange::all().starting_at("e")));
    }

    proptest! {
        /// Applies random insertions and removals to a `KeySet` and to a `BTreeSet`, and checks that both agree.
        #[test]
        fn key_set_matches_model(
            steps in prop::collection::vec((any::<bool>(), 0_u8..9, 0_u8..10), 0..12),
            (start, end) in (0_u8..9, 0_u8..10),
        ) {
            let (mut set, mut model) = (KeySet::default(), BTreeSet::new());
            for (adds, start, end) in steps {
                let range = range(start, end);
                match adds {
                    true => {
                        model.extend(start..end);
                        set.add(range);
                    }
                    false => {
                        model.retain(|key| !(start..end).contains(key));
                        set.remove(&range);
                    }
                }
            }
            let touching = set.ranges().windows(2).any(|pair| pair[0].end().is_none_or(|end| end >= pair[1].start()));
            prop_assert!(!touching, "{set:?}");
            for key in 0..9 {
                prop_assert_eq!(set.contains(&[key]), model.contains(&key), "{} in {:?}", key, set);
            }
            let missing = set.first_missing(&range(start, end));
            prop_assert_eq!(missing.is_none(), (start..end).all(|key| model.contains(&key)));
            if let Some(missing) = missing {
                let first = (start..end).find(|key| !model.contains(key)).expect("a key should be missing");
                prop_assert_eq!(&missing.start()[..], &[first]);
            }
        }
    }
}
