//! Finds the changes of a key range in the history, without reading the changes of other keys.
//!
//! Each segment has an index that sorts its changes by key. So does each group of [`GROUP_SEGMENTS`] segments. Indexes
//! are built by the first reader that needs them, so writes are not slowed down. A group's index is stored in its first
//! segment, and is freed when that segment is evicted.

use std::sync::{Arc, OnceLock};

use itertools::Itertools;

use super::segment::{ChangeOffset, HistoryEntry, HistorySegment, KeyIndex};
use crate::record::Stored;
use crate::scan::KeyRange;

/// Number of segments that share a group index. Building that index takes about 2 ms.
pub(super) const GROUP_SEGMENTS: usize = 16;

/// Number of changes that a reader indexes before it lets other tasks run.
pub(super) const SORTED_AT_ONCE: usize = 4096;

/// Number of `ChangeOffset` values reserved for each segment of a group. It must be at least the number of changes in a
/// segment, counting one change for each key that a range delete removed.
const PLACES_PER_SEGMENT: usize = (1 << u16::BITS) / GROUP_SEGMENTS;

/// One segment or one group of segments, together with its index.
#[derive(Clone, Copy)]
pub(crate) struct Span<'a> {
    segments: &'a [Arc<HistorySegment>],
    index: &'a OnceLock<KeyIndex>,
}

/// Splits consecutive segments into [`Span`]s, in order. Each complete group of segments becomes one span. Every other
/// segment becomes a span of its own.
pub(super) fn spans(mut segments: &[Arc<HistorySegment>]) -> impl Iterator<Item = Span<'_>> {
    std::iter::from_fn(move || {
        let first = segments.first()?;
        let is_aligned = first.number.is_some_and(|number| number.is_multiple_of(GROUP_SEGMENTS as u64));
        let is_group = is_aligned && segments.get(GROUP_SEGMENTS - 1).is_some_and(|last| last.number.is_some());
        let (len, index) = if is_group { (GROUP_SEGMENTS, &first.group_index) } else { (1, &first.index) };
        Some(Span { segments: segments.split_off(..len)?, index })
    })
}

/// Returns the revision up to which a watcher of `range` can skip `segments`, because none of its keys changed. Returns
/// 0 if nothing can be skipped. The search limits its work, so it may stop well before the first change in `range`.
pub(crate) fn unchanged_until(segments: &[Arc<HistorySegment>], range: &KeyRange) -> u64 {
    let (mut revision, mut sorted) = (0, 0);
    for span in spans(segments) {
        if sorted >= SORTED_AT_ONCE {
            break;
        }
        sorted += span.sort();
        if span.first_changes(range).next().is_some() {
            break;
        }
        // Subtract one, because the changes of this span's last revision may continue in the next span.
        revision = span.segments.last().and_then(|last| last.last_revision()).map_or(revision, |last| last - 1);
    }
    revision
}

impl<'a> Span<'a> {
    /// Builds the index if it is missing. Returns the number of changes indexed, or 0 if the index already existed.
    pub(super) fn sort(self) -> usize {
        if self.index.get().is_some() {
            return 0;
        }
        self.index();
        self.segments.iter().map(|segment| segment.len()).sum()
    }

    /// Iterates over the first change of each key in `range`, in key order.
    pub(crate) fn first_changes(
        self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = HistoryEntry<&'a Stored>> + use<'a> {
        self.within(&self.index().first, range).iter().map(move |place| self.get(*place))
    }

    /// Returns the number of keys created in `range` minus the number deleted.
    pub(super) fn added_keys(self, range: &KeyRange) -> i64 {
        let KeyIndex { creations, deletions, .. } = self.index();
        self.within(creations, range).len() as i64 - self.within(deletions, range).len() as i64
    }

    fn index(self) -> &'a KeyIndex {
        self.index.get_or_init(|| {
            let mut changes = Vec::with_capacity(self.segments.iter().map(|segment| segment.len()).sum());
            for (start, segment) in (0..).step_by(PLACES_PER_SEGMENT).zip(self.segments) {
                changes.extend(
                    (start..).zip(segment.iter()).map(|(place, entry)| (entry.key(), ChangeOffset(place as u16))),
                );
            }
            // The sort is stable, so the changes of a key stay in their order.
            changes.sort_by_key(|(key, _)| *key);
            let places = changes.iter().map(|(_, place)| *place);
            KeyIndex {
                first: changes.iter().dedup_by(|a, b| a.0 == b.0).map(|(_, place)| *place).collect(),
                creations: places.clone().filter(|place| self.get(*place).old.is_none()).collect(),
                deletions: places.filter(|place| self.get(*place).new.is_none()).collect(),
            }
        })
    }

    fn get(self, place: ChangeOffset) -> HistoryEntry<&'a Stored> {
        let place = usize::from(place.0);
        self.segments[place / PLACES_PER_SEGMENT].get(place % PLACES_PER_SEGMENT)
    }

    /// Returns the entries of `places` whose keys are in `range`. `places` must be sorted by key.
    fn within(self, places: &'a [ChangeOffset], range: &KeyRange) -> &'a [ChangeOffset] {
        let is_before_start = |place: &ChangeOffset| self.get(*place).key() < &range.start()[..];
        let is_before_end = |place: &ChangeOffset| range.end().is_none_or(|end| self.get(*place).key() < &end[..]);
        // Check both ends first, because many spans hold only keys of other prefixes.
        if places.last().is_none_or(is_before_start) || !places.first().is_some_and(is_before_end) {
            return &[];
        }
        let from = &places[places.partition_point(is_before_start)..];
        &from[..from.partition_point(is_before_end)]
    }
}
