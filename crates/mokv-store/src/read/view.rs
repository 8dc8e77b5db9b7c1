//! Read-only views of the store at the current revision or an older one.
//!
//! To read an older revision, a view starts from the current data and undoes all changes made since that revision.
//! Nothing is copied when the view is created. Instead, each chunk looks up the changes of its own keys in the
//! history's indexes, and undoes those.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools;
use mokv_proto::internal::Ranking;

use super::pin::ReadView;
use crate::Shared;
use crate::history::Compacted;
use crate::history::past::LaterChanges;
use crate::pairs::ranking;
use crate::record::key::Key;
use crate::record::{Record, Stored};
use crate::scan::{Chunk, ChunkLimit, Found, KeyRange, Order, Pair};

/// Error returned when the requested revision cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ViewError {
    /// The requested revision is no longer in the history.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The requested revision is newer than the store's current revision.
    #[error("the requested revision does not exist yet: the current revision is {newest}")]
    Future {
        /// The store's current revision.
        newest: u64,
    },
}

/// A read-only view of all key-value pairs at one revision. Later writes and history eviction do not affect it.
///
/// The view holds a [`ReadView`] and keeps the history it needs in memory until it is dropped.
pub struct View {
    /// The state of the store at the time this view was created.
    pin: ReadView,
    revision: u64,
    /// The keys that the view shows. See [`View::restricted_to`].
    scope: KeyRange,
    /// The changes made between `revision` and the creation of this view, or `None` if there are none. Reads undo these
    /// changes to recover the older values.
    past: Option<LaterChanges>,
}

impl View {
    pub(crate) fn new(shared: &Arc<Shared>, revision: u64) -> Result<Self, ViewError> {
        let mut state = shared.write();
        let newest = state.pairs.revision();
        let past = match revision {
            0 => None,
            future if future > newest => return Err(ViewError::Future { newest }),
            present if present == newest => None,
            old => {
                state.pairs.check_not_hidden(old)?;
                Some(state.pairs.past(old)?)
            }
        };
        let revision = if revision == 0 { newest } else { revision };
        Ok(Self { pin: ReadView::locked(shared, &mut state), revision, scope: KeyRange::all(), past })
    }

    /// Creates a view of the revision that `pin` holds.
    pub(crate) fn latest(pin: ReadView) -> Self {
        Self { revision: pin.revision(), pin, scope: KeyRange::all(), past: None }
    }

    /// Hides all keys outside `range`.
    #[must_use]
    pub fn restricted_to(self, range: &KeyRange) -> Self {
        Self { scope: self.scope.within(range), ..self }
    }

    /// Returns the revision that this view reads from.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether the view keeps a part of the history in memory.
    pub fn is_of_past(&self) -> bool {
        self.past.is_some()
    }

    /// Builds the next batch of the history indexes that this view needs. Returns `true` if more may remain.
    ///
    /// Call this before reading. Otherwise the first read builds all indexes at once, which can take seconds.
    pub fn sort_some(&self) -> bool {
        self.past.as_ref().is_some_and(LaterChanges::sort_some)
    }

    /// Returns the record for `key` as of the view's revision.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        if !self.scope.contains(key) {
            return None;
        }
        let range = KeyRange::key(Bytes::copy_from_slice(key));
        match self.past.iter().flat_map(LaterChanges::spans).find_map(|span| span.first_changes(&range).next()) {
            Some(entry) => entry.old.cloned().map(Record::from),
            None => self.pin.get(key),
        }
    }

    /// Returns the next chunk of pairs in `range`, in ascending key order. See [`ReadView::scan`].
    pub fn scan(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.find(range, limit, Order::Ascending).into()
    }

    /// Scans one chunk and returns only its top `count` pairs, plus the number of pairs scanned. Pairs are skipped
    /// unless `admits` accepts their create revision and mod revision.
    pub fn scan_ranked(
        &self,
        range: &KeyRange,
        (ranking, count): (Ranking, usize),
        admits: impl Fn(u64, u64) -> bool,
    ) -> (Chunk, usize) {
        let Found { pairs, next } = self.find(range, ChunkLimit::default(), Order::Ascending);
        let admitted = pairs.iter().filter(|record| admits(record.meta().create_revision, record.mod_revision()));
        let first = ranking::first(admitted, ranking, count).cloned().collect();
        (Found { pairs: first, next }.into(), pairs.len())
    }

    /// Iterates over the pairs in `range`, in ascending key order, one chunk at a time.
    pub fn chunks(&self, range: KeyRange) -> impl Iterator<Item = Vec<Pair>> {
        let mut rest = Some(range);
        std::iter::from_fn(move || {
            let range = rest.take()?;
            let Chunk { pairs, next } = self.scan(&range, ChunkLimit::default());
            rest = next.map(|next| range.starting_at(next));
            Some(pairs)
        })
    }

    /// Returns the next chunk of pairs in `range`, in descending key order. See [`ReadView::scan_back`].
    pub fn scan_back(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.find(range, limit, Order::Descending).into()
    }

    /// Counts the keys in `range`. Returns the count, and the key to continue from if the count is incomplete.
    ///
    /// One call usually counts the whole range. It counts only one chunk if the history has evicted changes that are
    /// newer than the view. See [`ReadView::count`].
    pub fn count(&self, range: &KeyRange, limit: ChunkLimit) -> (u64, Option<Bytes>) {
        let range = &range.clone().within(&self.scope);
        match (self.pin.count_all(range), &self.past) {
            (Some(count), None) => (count, None),
            (Some(count), Some(past)) => (count.saturating_add_signed(-past.added_keys(range)), None),
            (None, None) => self.pin.count(range, limit),
            (None, Some(_)) => {
                let found = self.find(range, limit, Order::Ascending);
                (found.pairs.len() as u64, found.next_key())
            }
        }
    }

    fn find(&self, range: &KeyRange, limit: ChunkLimit, order: Order) -> Found {
        let range = &range.clone().within(&self.scope);
        let present = self.pin.find(range, limit, order);
        let Some(past) = &self.past else { return present };
        // The scan may have stopped early at the chunk limit. If so, undo changes only for keys up to that point.
        let mut part = Part { range: range.clone(), next: None, order };
        if let Some(next) = &present.next {
            part.end_at(next.clone());
        }
        let undone = part.undo(past, limit);
        if undone.is_empty() {
            return present;
        }
        let mut unchanged = present.pairs;
        unchanged.retain(|record| part.range.contains(record.key()) && !undone.contains_key(record.key()));
        let earlier = order.apply(undone.into_values().flatten()).cloned();
        part.fill(earlier.merge_by(unchanged, |a, b| order.is_before(a.key(), b.key())), limit)
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("revision", &self.revision).finish_non_exhaustive()
    }
}

/// The portion of a key range that one chunk of a scan covers.
struct Part {
    range: KeyRange,
    /// The key to resume from, or `None` if this chunk covers the rest of the range.
    next: Option<Key>,
    order: Order,
}

/// The record that each changed key had at a view's revision, or `None` if it did not exist.
type Undone<'a> = BTreeMap<&'a [u8], Option<&'a Stored>>;

impl Part {
    /// Returns the old records of the keys that have changed since the view's revision. If there are more such keys
    /// than `limit` allows, the key range is shortened.
    fn undo<'a>(&mut self, past: &'a LaterChanges, limit: ChunkLimit) -> Undone<'a> {
        let mut undone = Undone::new();
        for span in past.spans() {
            for change in self.order.apply(span.first_changes(&self.range)) {
                if !self.range.contains(change.key()) {
                    break;
                }
                // Keep only each key's first change, because its old record is the one at the view's revision.
                undone.entry(change.key()).or_insert(change.old);
                if undone.len() > limit.entries_max.max(1) {
                    self.leave_last(&mut undone);
                }
            }
        }
        undone
    }

    fn end_at(&mut self, next: Key) {
        let bound = Bytes::copy_from_slice(next.as_slice());
        let range = self.range.clone();
        self.range = match self.order {
            Order::Ascending => range.ending_before(bound),
            Order::Descending => range.starting_at(bound),
        };
        self.next = Some(next);
    }

    /// Removes the last key in scan order from `undone`, and ends the chunk before that key. The next chunk will read
    /// it.
    fn leave_last(&mut self, undone: &mut Undone<'_>) {
        let last = match self.order {
            Order::Ascending => undone.pop_last(),
            Order::Descending => undone.pop_first(),
        };
        if let Some((key, _)) = last {
            self.end_before(key);
        }
    }

    fn end_before(&mut self, key: &[u8]) {
        self.end_at(match self.order {
            Order::Ascending => Key::new(key),
            Order::Descending => Key::new(&[key, &[0]].concat()),
        });
    }

    /// Builds a chunk from as many of `records` as `limit` allows. They must be in scan order.
    fn fill(mut self, records: impl Iterator<Item = Stored>, limit: ChunkLimit) -> Found {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        for record in records {
            let more = record.key().len() + record.value().len();
            if chunk.len() >= limit.entries_max.max(1) || !limit.has_room(bytes, more) {
                self.end_before(record.key());
                break;
            }
            bytes += more;
            chunk.push(record);
        }
        Found { pairs: chunk, next: self.next }
    }
}
