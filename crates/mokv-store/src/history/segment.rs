//! Segments, the units in which the history stores and evicts changes.

use std::hint::black_box;
use std::sync::OnceLock;

use super::deletions::Deletions;
use crate::ClusterTime;
use crate::map::page::SharedPage;
use crate::record::Stored;
use crate::record::memory::vec_entry_bytes;

/// Maximum index memory per change, in bytes. A change is in two indexes: one for its segment, and one for its group of
/// segments. Each index lists the change at most twice.
const INDEX_BYTES: usize = 4 * size_of::<ChangeOffset>();

/// The position of a change in a segment or a group of segments. The high bits select the segment, and the low bits the change.
#[derive(Clone, Copy)]
pub(super) struct ChangeOffset(pub(super) u16);

/// An index of the changes in a segment or group of segments. Each list is sorted by key.
pub(super) struct KeyIndex {
    /// The first change of each key.
    pub(super) first: Box<[ChangeOffset]>,
    pub(super) creations: Box<[ChangeOffset]>,
    pub(super) deletions: Box<[ChangeOffset]>,
}

/// A change to one key. `R` is an owned or a borrowed record. At least one of `new` and `old` is set.
#[derive(Clone, Copy)]
pub(crate) struct HistoryEntry<R = Stored> {
    pub(crate) revision: u64,
    pub(crate) new: Option<R>,
    pub(crate) old: Option<R>,
}

impl HistoryEntry {
    pub(crate) fn as_ref(&self) -> HistoryEntry<&Stored> {
        HistoryEntry { revision: self.revision, new: self.new.as_ref(), old: self.old.as_ref() }
    }

    /// Returns the memory used by this history entry, its indexes and its old record, in bytes.
    ///
    /// The new record is left out to avoid counting it twice. It is either still live, or is the old record of a later
    /// entry.
    pub(crate) fn bytes(&self) -> usize {
        vec_entry_bytes(size_of::<Self>()) + INDEX_BYTES + self.old.as_ref().map_or(0, Stored::heap_bytes)
    }
}

impl<'a> HistoryEntry<&'a Stored> {
    pub(crate) fn key(self) -> &'a [u8] {
        self.new.or(self.old).expect("a change has a new or an old record").key()
    }

    pub(crate) fn cloned(self) -> HistoryEntry {
        HistoryEntry { revision: self.revision, new: self.new.cloned(), old: self.old.cloned() }
    }

    /// Returns the combined size of the key and both values, which counts towards the chunk limit.
    pub(crate) fn content_bytes(self) -> usize {
        let value = |record: Option<&Stored>| record.map_or(0, |record| record.value().len());
        self.key().len() + value(self.new) + value(self.old)
    }
}

/// A block of consecutive changes in the history.
///
/// The individual changes in `entries` come first. They may be followed by `deleted`, a whole page of keys that a range
/// delete removed.
#[derive(Default)]
pub(crate) struct HistorySegment {
    /// Sequence number of the first change in this segment.
    pub(crate) first: u64,
    pub(crate) entries: Vec<HistoryEntry>,
    /// The revision of a large range delete, and one of the pages that it removed.
    pub(crate) deleted: Option<(u64, SharedPage)>,
    pub(crate) bytes: usize,
    /// The time of the segment's newest change, read from the history's clock.
    pub(super) time: ClusterTime,
    /// Sequence number among the history's full segments. `None` for the open segment and for partial copies.
    pub(super) number: Option<u64>,
    pub(super) index: OnceLock<KeyIndex>,
    /// The key index for the group of segments that starts with this segment.
    pub(super) group_index: OnceLock<KeyIndex>,
}

impl HistorySegment {
    /// Copies the changes after `revision`.
    pub(super) fn copy_after(&self, revision: u64) -> Self {
        let begin = self.entries.partition_point(|entry| entry.revision <= revision);
        let deleted = self.deleted.clone().filter(|(deleted_at, _)| *deleted_at > revision);
        Self { entries: self.entries[begin..].to_vec(), deleted, time: self.time, ..Self::default() }
    }

    /// Loads the records into the CPU cache. Call this before dropping the segment.
    ///
    /// Dropping a record decrements its reference count atomically, so the CPU waits for one cache miss at a time. The
    /// plain reads in this function let those cache misses overlap. Without them, a write takes 9 to 11% longer.
    pub(crate) fn prefetch(&self) {
        for record in self.entries.iter().flat_map(|entry| [&entry.new, &entry.old]).flatten() {
            black_box(record.mod_revision());
        }
        // New records will soon reuse the memory of the old records, so load all of that memory into the CPU cache too.
        self.entries.iter().filter_map(|entry| entry.old.as_ref()).for_each(Stored::prefetch);
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len() + self.deleted.as_ref().map_or(0, |(_, page)| page.records().len())
    }

    /// Returns the change at `index`. Panics if the index is out of bounds.
    pub(crate) fn get(&self, index: usize) -> HistoryEntry<&Stored> {
        match (&self.deleted, index.checked_sub(self.entries.len())) {
            (Some((revision, page)), Some(index)) => {
                HistoryEntry { revision: *revision, new: None, old: Some(&page.records()[index]) }
            }
            _ => self.entries[index].as_ref(),
        }
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = HistoryEntry<&Stored>> {
        (0..self.len()).map(|index| self.get(index))
    }

    pub(crate) fn first_revision(&self) -> Option<u64> {
        self.iter().next().map(|entry| entry.revision)
    }

    pub(crate) fn last_revision(&self) -> Option<u64> {
        self.iter().next_back().map(|entry| entry.revision)
    }

    /// Adds this segment's deletions to `index`, limited to the revisions that `is_wanted` accepts.
    pub(crate) fn note_deletions(&self, index: &mut Deletions, is_wanted: impl Fn(u64) -> bool) {
        for entry in self.entries.iter().filter(|entry| entry.new.is_none() && is_wanted(entry.revision)) {
            index.note(entry.as_ref().key(), entry.revision);
        }
        if let Some((revision, page)) = self.deleted.as_ref().filter(|(revision, _)| is_wanted(*revision)) {
            index.note_all(page.first_key(), page.last_key(), *revision);
        }
    }
}
