//! The changes made since an old revision. A view undoes them to read that revision.

use std::sync::Arc;

use super::deletions::Deletions;
use super::index::{SORTED_AT_ONCE, Span, spans};
use super::segment::HistorySegment;
use crate::scan::KeyRange;

/// All changes made after a given revision. Whole segments are shared with the history instead of being copied.
pub(crate) struct LaterChanges {
    /// Oldest first.
    pub(super) segments: Vec<Arc<HistorySegment>>,
    pub(super) after: u64,
}

impl LaterChanges {
    /// Iterates over the changes in spans, oldest first. A `Span` is one segment or a group of segments.
    pub(crate) fn spans(&self) -> impl Iterator<Item = Span<'_>> {
        spans(&self.segments)
    }

    /// Builds the next batch of missing key indexes. Returns `true` if more may remain.
    pub(crate) fn sort_some(&self) -> bool {
        let mut sorted = 0;
        self.spans().any(|span| {
            sorted += span.sort();
            sorted >= SORTED_AT_ONCE
        })
    }

    /// Returns the number of keys created in `range` minus the number deleted.
    pub(crate) fn added_keys(&self, range: &KeyRange) -> i64 {
        self.spans().map(|span| span.added_keys(range)).sum()
    }

    /// Builds an index of the keys deleted by the first revision after `self.after`.
    pub(crate) fn first_deletions(&self) -> Deletions {
        let mut deletions = Deletions::default();
        let first = self.after + 1;
        for segment in self.segments.iter().take_while(|segment| segment.first_revision() <= Some(first)) {
            segment.note_deletions(&mut deletions, |revision| revision == first);
        }
        deletions
    }
}
