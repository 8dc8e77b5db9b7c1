//! An ordered history of recent changes, each stored with the record it replaced.
//!
//! Watches read their events from the history, and reads at older revisions use it to undo newer changes. When the
//! history exceeds its size, whole revisions are evicted, oldest first. Recent changes may exceed that size (see
//! [`limit`]). The history is not replicated. A restarted node rebuilds it from the log and from what it has
//! [`saved`]. Installing a snapshot resets it.
//!
//! Changes are stored in segments, which become immutable and shared once full. A reader clones the segment pointers
//! under the store lock and then reads without the lock. Eviction frees one segment at a time.
//!
//! A single revision, such as a big range delete, can exceed the size limit. Such a revision is kept until watchers
//! have had time to read it, and does not count towards the limit until then.

pub(crate) mod deletions;
pub(crate) mod index;
pub(crate) mod limit;
pub(crate) mod past;
pub(crate) mod saved;
pub(crate) mod segment;

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::deletions::Deletions;
use self::index::GROUP_SEGMENTS;
use self::limit::{RECENT_AGE, RecentHistory};
use self::past::LaterChanges;
use self::segment::{HistoryEntry, HistorySegment};
use crate::ClusterTime;
use crate::map::page::SharedPage;
use crate::record::{Record, Stored};
use crate::scan::{ChunkLimit, KeyRange};

/// Default size limit of the change history, in bytes. This holds a few hundred thousand small changes.
pub const HISTORY_BYTES: u64 = 64 << 20;

/// Maximum number of changes per history segment. Freeing a full segment takes tens of microseconds.
const SEGMENT_CHANGES_MAX: usize = 512;

/// Number of segments into which the history's size limit is divided. A segment is closed once it has used its share.
/// The history evicts whole segments, so this keeps each eviction small.
const SEGMENT_PART: usize = 32;

/// A revision counts as large if it takes up more than `1 / LARGE_PART` of the history's size limit.
const LARGE_PART: usize = 4;

/// Limits the extra memory used to keep very large writes until watchers have read them. Together, these writes may use
/// this multiple of the history's size limit. The newest one is kept even if it is larger.
const LARGE_TIMES_MAX: usize = 4;

/// Maximum number of history segments that a watcher skips at once, when they hold no changes to its keys.
const SKIPPED_SEGMENTS_MAX: usize = 32 * GROUP_SEGMENTS;

/// Maximum number of expired segments to evict while holding the store's lock.
const EXPIRED_SEGMENTS_MAX: usize = 4;

/// A change to a single key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The key that changed.
    pub key: Bytes,
    /// The revision at which the change was made.
    pub revision: u64,
    /// The record after the change, or `None` if the key was deleted.
    pub new: Option<Record>,
    /// The record before the change, or `None` if the key did not exist or its value was purged.
    pub old: Option<Record>,
}

/// A reader's position in the change history. A cursor does not prevent unread changes from being evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The last revision that has been read completely.
    after: u64,
    /// Sequence number of the next unread change, if the reader stopped in the middle of a revision.
    within: Option<u64>,
}

impl Cursor {
    /// Creates a cursor positioned at the first change after `revision`.
    pub fn after(revision: u64) -> Self {
        Self { after: revision, within: None }
    }

    /// Returns the last revision that has been read completely.
    pub fn revision(self) -> u64 {
        self.after
    }

    /// Returns `true` if the cursor is in the middle of a partially read revision.
    pub fn is_within(self) -> bool {
        self.within.is_some()
    }
}

/// A chunk of changes read from the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The changes, oldest first. An empty list does not mean that the reader has caught up. Each read examines a
    /// limited number of changes, and all of them may be outside the requested key range.
    pub changes: Vec<Change>,
    /// The position at which the next read continues. A chunk normally ends between two revisions. A revision is split
    /// only if it is too large for one chunk.
    pub next: Cursor,
    /// `true` if the reader has caught up with the store's current revision.
    pub is_end: bool,
}

/// Error returned when the requested revision is no longer in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("revisions before {oldest} have been compacted")]
pub struct Compacted {
    /// The oldest revision that can still be read. All later changes are in the history.
    pub oldest: u64,
}

/// Statistics about the change history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryStats {
    /// Estimated memory used by the history, in bytes, not counting live records.
    pub bytes: u64,
    /// The oldest revision that can still be read.
    pub oldest: u64,
    /// The current time on the history's clock, which is used to timestamp changes.
    pub now: ClusterTime,
    /// How far back in time the history reaches. This is a lower bound, because it excludes the node's downtime.
    pub age: Duration,
    /// The oldest revision that is exempt from the history's size limit, if any. Very large revisions are exempt so
    /// that watchers have time to read them. See [`Store::hold_large`](crate::Store::hold_large).
    pub large: Option<u64>,
}

impl From<HistoryEntry> for Change {
    fn from(entry: HistoryEntry) -> Self {
        Self {
            key: Bytes::copy_from_slice(entry.as_ref().key()),
            revision: entry.revision,
            new: entry.new.map(Record::from),
            old: entry.old.map(Record::from),
        }
    }
}

/// Evicted history segments. They are returned to the caller so that they can be freed outside the store lock.
pub(crate) struct Forgotten {
    segments: Vec<Arc<HistorySegment>>,
}

impl Drop for Forgotten {
    fn drop(&mut self) {
        for segment in self.segments.drain(..) {
            segment.prefetch();
            drop(segment);
        }
    }
}

/// A size-limited history of recent changes.
///
/// Invariants:
///
/// - Changes are numbered consecutively, and their revisions never decrease.
/// - Every change after revision `oldest` is present.
/// - Only the open segment may be empty.
pub(crate) struct History {
    full: VecDeque<Arc<HistorySegment>>,
    open: HistorySegment,
    bytes: usize,
    /// The configured size in bytes. Changes that fit within it are kept regardless of their age.
    size: usize,
    recent: RecentHistory,
    /// The current memory limit in bytes, including the extra memory for recent changes.
    bytes_max: usize,
    oldest: u64,
    /// The time of the revision `oldest`.
    since: ClusterTime,
    /// The node-local clock that timestamps changes. It is never behind cluster time.
    ///
    /// Cluster time would make changes look too young. After a restart or a leader change, it resumes from the last log
    /// entry, and so omits any idle time since that entry.
    now: ClusterTime,
    /// The newest revision and the number of bytes recorded for it so far.
    newest: (u64, usize),
    holds_large: bool,
    /// Very large revisions that are temporarily exempt from the size limit, so that watchers have time to read them.
    /// Each entry is `(revision, bytes)`, oldest first.
    large: VecDeque<(u64, usize)>,
    large_bytes: usize,
    /// Index of all deletions. In contrast, `forgotten_deletions` covers only deletions that were evicted from the
    /// history.
    deletions: Deletions,
    forgotten_deletions: Deletions,
    /// The revision last released with `release_large`. That call already indexed the revision's deleted keys in
    /// `forgotten_deletions`, so eviction can skip this step.
    released: Option<u64>,
}

impl History {
    /// Creates an empty history that starts at `revision` and holds up to `size` bytes.
    pub(crate) fn new(size: usize, revision: u64) -> Self {
        let deletions = Deletions::unknown_until(revision);
        Self {
            full: VecDeque::new(),
            open: HistorySegment::default(),
            bytes: 0,
            size,
            recent: RecentHistory::Off,
            bytes_max: size,
            oldest: revision,
            since: ClusterTime::default(),
            now: ClusterTime::default(),
            newest: (revision, 0),
            holds_large: false,
            large: VecDeque::new(),
            large_bytes: 0,
            forgotten_deletions: deletions.clone(),
            deletions,
            released: None,
        }
    }

    /// Creates an empty history with the same settings, starting at `revision`. `deletions` describes the keys deleted
    /// up to that revision.
    pub(crate) fn anew(&self, revision: u64, deletions: Deletions) -> Self {
        let forgotten_deletions = deletions.clone();
        let Self { holds_large, recent, bytes_max, now, .. } = *self;
        let empty = Self::new(self.size, revision);
        Self { holds_large, recent, bytes_max, now, since: now, deletions, forgotten_deletions, ..empty }
    }

    /// Advances the history's clock to `now`, unless it is ahead already.
    pub(crate) fn advance_to(&mut self, now: ClusterTime) {
        self.now = self.now.max(now);
    }

    /// Sets the extra memory for recent changes. It takes effect at the next call of [`History::fit`].
    pub(crate) fn keep_recent(&mut self, recent: RecentHistory) {
        self.recent = recent;
    }

    /// Recomputes the memory limit for the given data size, and evicts the changes that no longer fit.
    pub(crate) fn fit(&mut self, data_bytes: usize) -> Forgotten {
        self.bytes_max = self.recent.bytes_max(self.size, data_bytes);
        self.forget_surplus()
    }

    /// Evicts a few expired segments if the history exceeds its configured size. Returns `None` if nothing was evicted.
    pub(crate) fn expire(&mut self, now: ClusterTime) -> Option<Forgotten> {
        self.advance_to(now);
        let mut segments = Vec::new();
        while segments.len() < EXPIRED_SEGMENTS_MAX
            && self.bytes - self.large_bytes > self.size
            && self.full.front().is_some_and(|oldest| oldest.time + RECENT_AGE <= self.now)
        {
            segments.extend(self.forget());
        }
        (!segments.is_empty()).then_some(Forgotten { segments })
    }

    /// Returns the changes made by `revision`, which must be the newest revision. Returns `None` if they were evicted
    /// or exceed `bytes_max`.
    pub(crate) fn of_revision(&self, revision: u64, bytes_max: usize) -> Option<Vec<HistoryEntry>> {
        if revision <= self.oldest || (self.newest.0 == revision && self.newest.1 > bytes_max) {
            return None;
        }
        let segments = self.full.iter().rev().map(|segment| &**segment);
        let entries = [&self.open].into_iter().chain(segments).flat_map(|segment| segment.iter().rev());
        let entries = entries.take_while(|entry| entry.revision == revision);
        let mut changes: Vec<_> = entries.map(HistoryEntry::cloned).collect();
        changes.reverse();
        Some(changes)
    }

    /// Initializes an empty history with `changes`, which were all made at `revision`.
    pub(crate) fn begin_with(&mut self, revision: u64, changes: Vec<HistoryEntry>) {
        (self.oldest, self.newest) = (revision - 1, (revision - 1, 0));
        changes.into_iter().for_each(|entry| self.record(entry));
    }

    /// Returns the index of all key deletions.
    pub(crate) fn deletions(&self) -> &Deletions {
        &self.deletions
    }

    /// Returns the index of deletions that have been evicted from the history.
    pub(crate) fn forgotten_deletions(&self) -> &Deletions {
        &self.forgotten_deletions
    }

    /// Records in the deletion index that all keys from `first` to `last` were deleted. This does not add any changes
    /// to the history, so the caller must also call [`record`](Self::record) for each key.
    pub(crate) fn note_deletions(&mut self, revision: u64, first: &[u8], last: &[u8]) {
        self.deletions.note_all(first, last, revision);
    }

    pub(crate) fn hold_large(&mut self) {
        self.holds_large = true;
    }

    /// Stops exempting a very large revision from the size limit, then evicts old changes until the history fits.
    ///
    /// `revision` is the oldest exempt revision, and `deletions` must cover all keys that it deleted.
    ///
    /// Returns the evicted segments. Freeing them can be slow, so drop them after releasing the store lock.
    pub(crate) fn release_large(&mut self, revision: u64, deletions: &Deletions) -> Forgotten {
        if revision > self.oldest {
            self.forgotten_deletions.merge(deletions);
            self.released = Some(revision);
        }
        self.count_large_after(revision);
        self.forget_surplus()
    }

    /// Ends the exemption from the history's size limit for all large revisions up to and including `revision`.
    fn count_large_after(&mut self, revision: u64) {
        while let Some((_, bytes)) = self.large.front().filter(|(large, _)| *large <= revision) {
            self.large_bytes -= bytes;
            self.large.pop_front();
        }
    }

    /// Appends a change to the history. The records are reference-counted, so no values are copied.
    pub(crate) fn record(&mut self, entry: HistoryEntry) {
        let revision = entry.revision;
        if entry.new.is_none() {
            self.deletions.note(entry.as_ref().key(), revision);
        }
        if revision <= self.oldest {
            // The write in progress is so large that its first changes have already been evicted. A partial revision is
            // useless to readers, so discard this change too. Only remember whether it deleted the key.
            if entry.new.is_none() {
                self.forgotten_deletions.note(entry.as_ref().key(), revision);
            }
            return;
        }
        debug_assert!(self.open.last_revision() <= Some(revision), "the history is in the order of revisions");
        let bytes = entry.bytes();
        self.open.entries.push(entry);
        self.grow(revision, bytes);
        drop(self.forget_surplus());
    }

    /// Records the deletion of every key in `pages`, without reading the records. The caller must first pass the
    /// deleted range to [`History::note_deletions`].
    pub(crate) fn record_deleted(&mut self, revision: u64, pages: &[SharedPage]) {
        for page in pages {
            if revision <= self.oldest {
                self.forgotten_deletions.note_all(page.first_key(), page.last_key(), revision);
            } else {
                self.open.deleted = Some((revision, page.clone()));
                self.grow(revision, page.totals().bytes);
            }
        }
        // Evict only after the last page. An earlier check would evict history for a delete that turns out to be so
        // large that it does not count toward the size limit.
        drop(self.forget_surplus());
    }

    /// Adds `bytes` to the history's size after a change was appended.
    fn grow(&mut self, revision: u64, bytes: usize) {
        self.open.bytes += bytes;
        self.open.time = self.now;
        self.bytes += bytes;
        let is_full = self.open.bytes >= self.size / SEGMENT_PART;
        if is_full || self.open.deleted.is_some() || self.open.entries.len() >= SEGMENT_CHANGES_MAX {
            self.seal();
        }
        self.newest = (revision, if self.newest.0 == revision { self.newest.1 + bytes } else { bytes });
        if self.holds_large && self.newest.1 > self.size / LARGE_PART {
            let is_known = self.large.back().is_some_and(|(large, _)| *large == revision);
            self.large_bytes += if is_known { bytes } else { self.newest.1 };
            self.large.truncate(self.large.len() - usize::from(is_known));
            self.large.push_back(self.newest);
            while self.large.len() > 1 && self.large_bytes > LARGE_TIMES_MAX * self.size {
                self.count_large_after(self.large[0].0);
            }
        }
    }

    /// Evicts all changes up to and including `revision`, so that the records they replaced can no longer be read.
    pub(crate) fn forget_until(&mut self, revision: u64) {
        while self.oldest < revision && self.bytes > 0 {
            self.forget();
        }
    }

    fn forget_surplus(&mut self) -> Forgotten {
        let mut forgotten = Vec::new();
        while self.bytes - self.large_bytes > self.bytes_max {
            forgotten.extend(self.forget());
        }
        Forgotten { segments: forgotten }
    }

    fn seal(&mut self) {
        let next = self.open.first + self.open.len() as u64;
        let number = self.full.back().and_then(|last| last.number).map_or(0, |last| last + 1);
        let full = mem::replace(&mut self.open, HistorySegment { first: next, ..HistorySegment::default() });
        self.full.push_back(Arc::new(HistorySegment { number: Some(number), ..full }));
    }

    /// Evicts the oldest segment from the history.
    ///
    /// A revision can span several segments. Once any of its changes is evicted, the whole revision becomes unreadable.
    fn forget(&mut self) -> Option<Arc<HistorySegment>> {
        if self.full.is_empty() {
            self.seal();
        }
        let segment = self.full.pop_front()?;
        self.bytes -= segment.bytes;
        self.since = self.since.max(segment.time);
        let before = self.oldest;
        self.oldest = segment.last_revision().unwrap_or(before).max(before);
        if self.oldest > before {
            let rest = [&*segment].into_iter().chain(self.full.iter().map(|segment| &**segment)).chain([&self.open]);
            let is_evicted =
                |revision| (before + 1..=self.oldest).contains(&revision) && self.released != Some(revision);
            for segment in rest.take_while(|segment| segment.first_revision() <= Some(self.oldest)) {
                segment.note_deletions(&mut self.forgotten_deletions, is_evicted);
            }
        }
        self.count_large_after(self.oldest);
        Some(segment)
    }

    /// Returns the next chunk of changes in `range`, bounded by `limit`. `now` is the store's current revision.
    pub(crate) fn changes(
        &self,
        from: Cursor,
        range: &KeyRange,
        limit: ChunkLimit,
        now: u64,
    ) -> Result<Found, Compacted> {
        self.check(from.after)?;
        let mut found = Found { entries: Vec::new(), next: Cursor::after(now.max(from.after)), is_end: true };
        let (mut bytes, mut first, mut last, mut whole) = (0, None, None, 0);
        for (looked_at, (number, entry)) in self.unseen(from).enumerate() {
            let revision = entry.revision;
            if last != Some(revision) {
                // A new revision starts here. Save the position, so that the chunk can be cut at a revision boundary.
                whole = found.entries.len();
            }
            let is_wanted = range.contains(entry.key());
            let more = if is_wanted { entry.content_bytes() } else { 0 };
            if looked_at >= limit.entries_max.max(1) || !limit.has_room(bytes, more) {
                let splits = last == Some(revision) && first == last;
                if !splits {
                    found.entries.truncate(whole);
                }
                found.next = Cursor { after: revision - 1, within: splits.then_some(number) };
                found.is_end = false;
                break;
            }
            if is_wanted {
                bytes += more;
                found.entries.push(entry.cloned());
            }
            first = first.or(Some(revision));
            last = Some(revision);
        }
        Ok(found)
    }

    /// Returns all changes after `revision`. Full segments are shared instead of being copied.
    pub(crate) fn past(&self, revision: u64) -> Result<LaterChanges, Compacted> {
        self.check(revision)?;
        let mut segments: Vec<_> = self.full_after(revision).cloned().collect();
        if let Some(first) = segments.first_mut().filter(|first| first.first_revision() <= Some(revision)) {
            *first = Arc::new(first.copy_after(revision));
        }
        if self.open.last_revision() > Some(revision) {
            segments.push(Arc::new(self.open.copy_after(revision)));
        }
        Ok(LaterChanges { segments, after: revision })
    }

    /// Returns up to `SKIPPED_SEGMENTS_MAX` segments that hold changes after `revision`, oldest first. Leaves out the
    /// segment that is still being filled. Returns no segments if `revision` was evicted.
    pub(crate) fn segments_after(&self, revision: u64) -> Vec<Arc<HistorySegment>> {
        let count = if revision >= self.oldest { SKIPPED_SEGMENTS_MAX } else { 0 };
        self.full_after(revision).take(count).cloned().collect()
    }

    fn full_after(&self, revision: u64) -> impl Iterator<Item = &Arc<HistorySegment>> {
        self.full.range(self.full.partition_point(|segment| segment.last_revision() <= Some(revision))..)
    }

    /// Returns the first change that `revision` made to `key`. Searches at most `SEGMENT_CHANGES_MAX` changes, so it
    /// can miss the key in a larger revision.
    pub(crate) fn change_at(&self, revision: u64, key: &[u8]) -> Option<HistoryEntry<&Stored>> {
        let changes = self.unseen(Cursor::after(revision - 1)).map(|(_, entry)| entry).take(SEGMENT_CHANGES_MAX);
        changes.take_while(|entry| entry.revision == revision).find(|entry| entry.key() == key)
    }

    pub(crate) fn check(&self, after: u64) -> Result<(), Compacted> {
        match after >= self.oldest {
            true => Ok(()),
            false => Err(Compacted { oldest: self.oldest }),
        }
    }

    pub(crate) fn stats(&self) -> HistoryStats {
        let large = self.large.front().map(|(revision, _)| *revision);
        let age = self.now.saturating_duration_since(self.since);
        HistoryStats { bytes: self.bytes as u64, oldest: self.oldest, now: self.now, age, large }
    }

    /// Iterates over the changes after `cursor`, together with their sequence numbers.
    fn unseen(&self, cursor: Cursor) -> impl Iterator<Item = (u64, HistoryEntry<&Stored>)> {
        let seen = move |number: u64, entry: HistoryEntry<&Stored>| match cursor.within {
            Some(next) => number < next,
            None => entry.revision <= cursor.after,
        };
        let is_seen = |segment: &HistorySegment| {
            let last = segment.iter().next_back();
            last.is_none_or(|last| seen(segment.first + segment.len() as u64 - 1, last))
        };
        let begin = self.full.partition_point(|segment| is_seen(segment));
        let segments = self.full.range(begin..).map(|segment| &**segment).chain([&self.open]);
        segments.flat_map(move |segment| {
            let number = |place: usize| segment.first + place as u64;
            // Skip changes that were already read. Only the first segment can contain any.
            let begin = partition_point(segment.len(), |place| seen(number(place), segment.get(place)));
            (begin..segment.len()).map(move |place| (number(place), segment.get(place)))
        })
    }

    /// Recomputes [`History::stats`] from scratch and checks the invariants.
    #[cfg(test)]
    pub(crate) fn recount(&self) -> HistoryStats {
        let segments: Vec<&HistorySegment> = self.full.iter().map(|segment| &**segment).chain([&self.open]).collect();
        for pair in segments.windows(2) {
            assert!(pair[0].len() > 0);
            assert_eq!(pair[0].first + pair[0].len() as u64, pair[1].first);
            assert!(pair[1].iter().next().is_none_or(|next| pair[0].last_revision() <= Some(next.revision)));
        }
        assert!(self.bytes - self.large_bytes <= self.bytes_max);
        assert_eq!(self.large_bytes, self.large.iter().map(|(_, bytes)| bytes).sum::<usize>());
        let pages = segments.iter().flat_map(|segment| &segment.deleted).map(|(_, page)| page.totals().bytes);
        let bytes =
            segments.iter().flat_map(|segment| &segment.entries).map(HistoryEntry::bytes).chain(pages).sum::<usize>();
        HistoryStats { bytes: bytes as u64, ..self.stats() }
    }
}

impl Default for History {
    fn default() -> Self {
        Self::new(HISTORY_BYTES as usize, 0)
    }
}

/// Like [`slice::partition_point`], but searches the indexes `0..len`.
fn partition_point(len: usize, before: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, len);
    while low < high {
        let middle = low.midpoint(high);
        if before(middle) { low = middle + 1 } else { high = middle }
    }
    low
}

/// Changes collected while holding the store lock. They are converted to [`Changes`] after the lock is released.
pub(crate) struct Found {
    entries: Vec<HistoryEntry>,
    next: Cursor,
    is_end: bool,
}

impl From<Found> for Changes {
    fn from(found: Found) -> Self {
        let changes = found.entries.into_iter().map(Change::from).collect();
        Self { changes, next: found.next, is_end: found.is_end }
    }
}
