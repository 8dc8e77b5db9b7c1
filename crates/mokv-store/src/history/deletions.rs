//! Tracks the revision of the most recent deletion in each key range. A live key records its own last change, but a
//! deleted key leaves no other trace.
//!
//! To bound memory use, nearby ranges are merged when there are too many. A lookup may therefore report a deletion that
//! did not happen, but it never misses one.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use mokv_proto::internal;

use crate::record::key::common_prefix;
use crate::scan::KeyRange;

/// Maximum number of key ranges in the deletion index. Above this limit, half of the ranges are merged with their
/// neighbours.
const PARTS_MAX: usize = 1024;

/// Maximum number of key bytes stored in a range boundary. A longer key is truncated, and its range covers all keys
/// with that prefix.
const BOUND_BYTES_MAX: usize = 64;

/// An index that maps key ranges to the revision of their most recent deletion.
///
/// Invariant: the ranges do not overlap.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deletions {
    /// The ranges that contain deletions, indexed by start key.
    parts: BTreeMap<Bytes, Part>,
    /// The start key and extent of the range last passed to `note_all`. It is cached so that `note` can skip keys that
    /// this range already covers.
    whole: Option<(Bytes, Part)>,
    /// Deletions up to this revision were not tracked, so any key may have been deleted.
    unknown_until: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Part {
    /// Exclusive end of the range, or `None` if the range is unbounded.
    end: Option<Bytes>,
    /// The most recent revision that deleted a key in this range.
    revision: u64,
}

impl Part {
    fn reaches(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < &end[..])
    }
}

impl Deletions {
    /// Creates an empty deletion index that has no information about deletions up to `revision`.
    pub(crate) fn unknown_until(revision: u64) -> Self {
        Self { unknown_until: revision, ..Self::default() }
    }

    /// Loads the deletion index from a snapshot taken at `revision`. If the snapshot has no index, earlier deletions
    /// are treated as unknown.
    pub(crate) fn load(deletions: Option<&internal::Deletions>, revision: u64) -> Self {
        let Some(deletions) = deletions else { return Self::unknown_until(revision) };
        let mut loaded = Self::unknown_until(deletions.unknown_until);
        for part in &deletions.parts {
            let end = (!part.end.is_empty()).then(|| Bytes::copy_from_slice(&part.end));
            loaded.insert(Bytes::copy_from_slice(&part.start), Part { end, revision: part.revision });
        }
        loaded
    }

    /// Exports the deletion index for a snapshot.
    pub(crate) fn export(&self) -> internal::Deletions {
        let parts = self.parts.iter().map(|(start, part)| internal::DeletedPart {
            start: start.clone(),
            end: part.end.clone().unwrap_or_default(),
            revision: part.revision,
        });
        internal::Deletions { parts: parts.collect(), unknown_until: self.unknown_until }
    }

    /// Records that all keys from `first` to `last` were deleted at `revision`. The index must not contain a newer
    /// revision.
    ///
    /// Call this at the start of a large range delete. The `note` call for each key can then return without searching
    /// the index.
    pub(crate) fn note_all(&mut self, first: &[u8], last: &[u8], revision: u64) {
        let start = bound(first).start().clone();
        let whole = Part { end: bound(last).end().cloned(), revision };
        self.insert(start.clone(), whole.clone());
        self.whole = Some((start, whole));
        if self.parts.len() > PARTS_MAX {
            self.join_neighbours();
        }
    }

    /// Records that `key` was deleted at `revision`, unless a newer deletion is already recorded for it.
    ///
    /// A newer one can exist because the deletions of a very large write are indexed ahead of older deletions.
    pub(crate) fn note(&mut self, key: &[u8], revision: u64) {
        if self.whole.as_ref().is_some_and(|(start, whole)| {
            whole.revision == revision && start[..] <= key[..key.len().min(BOUND_BYTES_MAX)] && whole.reaches(key)
        }) {
            return;
        }
        let start = &key[..key.len().min(BOUND_BYTES_MAX)];
        let before = self.parts.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(start))).next_back();
        if let Some((_, part)) = before.filter(|(_, part)| key.len() <= BOUND_BYTES_MAX && part.reaches(key)) {
            part.revision = part.revision.max(revision);
            return;
        }
        let range = bound(key);
        self.insert(range.start().clone(), Part { end: range.end().cloned(), revision });
        if self.parts.len() > PARTS_MAX {
            self.join_neighbours();
        }
    }

    /// Records that any key in `range` may have been deleted at or before `revision`.
    pub(crate) fn note_range(&mut self, range: &KeyRange, revision: u64) {
        self.insert(range.start().clone(), Part { end: range.end().cloned(), revision });
        if self.parts.len() > PARTS_MAX {
            self.join_neighbours();
        }
    }

    /// Returns the revision up to which deletions were not tracked, usually because of a restore.
    pub(crate) fn untracked_until(&self) -> u64 {
        self.unknown_until
    }

    /// Merges another deletion index into this one.
    pub(crate) fn merge(&mut self, others: &Self) {
        self.unknown_until = self.unknown_until.max(others.unknown_until);
        for (start, part) in &others.parts {
            self.insert(start.clone(), part.clone());
        }
        while self.parts.len() > PARTS_MAX {
            self.join_neighbours();
        }
    }

    /// Returns the most recent revision that may have deleted a key in `range`.
    pub(crate) fn last_in(&self, range: &KeyRange) -> u64 {
        let is_before_end = |start: &[u8]| range.end().is_none_or(|end| start < &end[..]);
        // Also check the last entry that starts before `range`, because it may overlap `range`.
        let before = self.parts.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(&range.start()[..]))).next_back();
        let within = self.parts.range::<[u8], _>((Bound::Included(&range.start()[..]), Bound::Unbounded));
        let within = within.take_while(|(start, _)| is_before_end(start));
        let parts = before.filter(|(_, part)| part.reaches(range.start())).into_iter().chain(within);
        parts.map(|(_, part)| part.revision).max().unwrap_or_default().max(self.unknown_until)
    }

    /// Inserts a range, merging it with all existing ranges that it overlaps.
    fn insert(&mut self, mut start: Bytes, mut part: Part) {
        loop {
            let upper = part.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
            let last = self.parts.range::<[u8], _>((Bound::Unbounded, upper)).next_back();
            let Some(other) = last.filter(|(_, other)| other.reaches(&start)).map(|(other, _)| other.clone()) else {
                break;
            };
            if let Some(old) = self.parts.remove(&other) {
                part = join(&part, &old);
                start = start.min(other);
            }
        }
        self.parts.insert(start, part);
    }

    /// Halves the size of the index by merging neighbouring ranges. It picks the neighbours whose start keys share the
    /// longest prefix.
    fn join_neighbours(&mut self) {
        let starts: Vec<&Bytes> = self.parts.keys().collect();
        let mut likeness: Vec<usize> = starts.windows(2).map(|two| common_prefix(two[0], two[1])).collect();
        let joined = PARTS_MAX / 2;
        let (_, least, _) = likeness.select_nth_unstable_by(joined, |a, b| b.cmp(a));
        let (least, mut left) = (*least, joined);
        let mut parts: BTreeMap<Bytes, Part> = BTreeMap::new();
        let mut last: Option<(Bytes, Bytes, Part)> = None;
        for (start, part) in std::mem::take(&mut self.parts) {
            last = Some(match last.take() {
                Some((first, before, old)) if left > 0 && common_prefix(&before, &start) >= least => {
                    left -= 1;
                    (first, start, join(&old, &part))
                }
                other => {
                    parts.extend(other.map(|(first, _, old)| (first, old)));
                    (start.clone(), start, part)
                }
            });
        }
        parts.extend(last.map(|(first, _, old)| (first, old)));
        self.parts = parts;
    }
}

/// Returns the range that represents `key` in the deletion index. Normally the range contains only `key`. A key longer
/// than `BOUND_BYTES_MAX` is truncated, and the range covers all keys with that prefix.
fn bound(key: &[u8]) -> KeyRange {
    match key.get(..BOUND_BYTES_MAX).filter(|start| start.len() < key.len()) {
        Some(start) => KeyRange::prefix(Bytes::copy_from_slice(start)),
        None => KeyRange::key(Bytes::copy_from_slice(key)),
    }
}

fn join(a: &Part, b: &Part) -> Part {
    let end = a.end.as_ref().zip(b.end.as_ref()).map(|(a, b)| a.max(b).clone());
    Part { end, revision: a.revision.max(b.revision) }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn last(deletions: &Deletions, prefix: &str) -> u64 {
        deletions.last_in(&KeyRange::prefix(prefix.to_owned()))
    }

    #[test]
    fn deletions_do_not_affect_other_prefixes() {
        let mut deletions = Deletions::default();
        for n in 0..100_000_u64 {
            deletions.note(format!("sessions/{:05}", n * 7919 % 100_000).as_bytes(), n + 1);
        }
        deletions.note(b"jobs/7", 100_001);
        assert!(deletions.parts.len() <= PARTS_MAX);
        assert_eq!(last(&deletions, "config/"), 0);
        assert_eq!(last(&deletions, "jobs/7"), 100_001);
        assert_eq!((last(&deletions, "jobs/8"), last(&deletions, "zones/")), (0, 0));
        assert_eq!(last(&deletions, "sessions/"), 100_000);
        assert_eq!(last(&deletions, ""), 100_001);
        assert_eq!(Deletions::load(Some(&deletions.export()), 7).export(), deletions.export());
        assert_eq!(Deletions::load(None, 7).last_in(&KeyRange::key("a")), 7, "older snapshots have no deletion index");
    }

    #[test]
    fn range_delete_is_recorded_as_one_range() {
        let mut deletions = Deletions::default();
        deletions.note(b"b", 1);
        deletions.note_all(b"a", b"c", 2);
        for key in ["a", "b", "c"] {
            deletions.note(key.as_bytes(), 2);
        }
        assert_eq!((deletions.parts.len(), last(&deletions, "c"), last(&deletions, "d")), (1, 2, 0));
        deletions.note(b"b", 3);
        deletions.note(b"d", 3);
        assert_eq!((last(&deletions, "b"), last(&deletions, "d"), last(&deletions, "e")), (3, 3, 0));
    }

    #[test]
    fn an_older_deletion_does_not_hide_a_later_one() {
        let mut deletions = Deletions::default();
        deletions.note(b"a", 5);
        deletions.note(b"a", 3);
        assert_eq!(last(&deletions, "a"), 5);
    }

    proptest! {
        #[test]
        fn no_deletion_is_overlooked(
            keys in vec(vec(prop_oneof![0..3_u8, Just(255)], 1..4), 1..60),
            long in any::<bool>(),
            start in vec(0..3_u8, 0..4),
            end in vec(prop_oneof![0..3_u8, Just(255)], 0..4),
        ) {
            // If `long` is set, add a prefix so that some keys exceed `BOUND_BYTES_MAX`.
            let shown = |key: &[u8]| if long { [&[1; BOUND_BYTES_MAX - 2][..], key].concat() } else { key.to_vec() };
            let mut deletions = Deletions::default();
            for (revision, key) in (1..).zip(&keys) {
                deletions.note(&shown(key), revision);
            }
            let range = KeyRange::all().starting_at(shown(&start)).ending_before(shown(&end));
            let newest = (1..).zip(&keys).filter(|(_, key)| range.contains(&shown(key))).map(|(revision, _)| revision).max();
            let found = deletions.last_in(&range);
            prop_assert!(found >= newest.unwrap_or(0));
            prop_assert!(long || range.is_empty() || found == newest.unwrap_or(0), "{found} instead of {newest:?}");
        }
    }
}
