//! Read-only views of the store at the current revision or an older one.
//!
//! To read an older revision, a view starts from the current data and undoes all changes made since that revision.
//! Nothing is copied when the view is created. Instead, the changes are undone each time a chunk is read, which takes
//! tens of nanoseconds per change. If there are many, [`View::index`] sorts them once, and chunks become fast.

use std::any::Any;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::pin::ReadView;
use crate::store::Shared;
use crate::store::history::segment::Entry as Change;
use crate::store::history::{Compacted, Past};
use crate::store::record::key::Key;
use crate::store::record::{Record, Stored};
use crate::store::scan::{Chunk, ChunkLimit, Found, KeyRange, Order, Pair};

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
    past: Option<Undo>,
    /// Dropped with the view. See [`View::keep`].
    kept: Option<Box<dyn Any + Send + Sync>>,
}

enum Undo {
    History(Past),
    /// The first change of each key in the range that the view was indexed for, in key order.
    Index(Vec<Change>),
}

impl View {
    pub(in crate::store) fn new(shared: &Arc<Shared>, revision: u64) -> Result<Self, ViewError> {
        let mut state = shared.write();
        let newest = state.pairs.revision();
        let past = match revision {
            0 => None,
            future if future > newest => return Err(ViewError::Future { newest }),
            present if present == newest => None,
            old => Some(Undo::History(state.pairs.past(old)?)),
        };
        let revision = if revision == 0 { newest } else { revision };
        Ok(Self { pin: ReadView::locked(shared, &mut state), revision, scope: KeyRange::all(), past, kept: None })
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

    /// Returns the number of changes that each read goes through.
    pub fn unsorted_changes(&self) -> usize {
        match &self.past {
            Some(Undo::History(past)) => past.segments().map(|segment| segment.len()).sum(),
            Some(Undo::Index(_)) | None => 0,
        }
    }

    /// Sorts the changes within `range`, and returns the memory that they take. Afterwards, only that range may be
    /// read.
    pub fn index(&mut self, range: &KeyRange) -> usize {
        let Some(Undo::History(past)) = &self.past else { return 0 };
        let mut changes: Vec<Change> = past.entries(range).map(Change::cloned).collect();
        // Use a stable sort, so that a key's first change stays first even if a transaction changed the key twice.
        changes.sort_by(|a, b| a.as_ref().key().cmp(b.as_ref().key()));
        changes.dedup_by(|later, first| later.as_ref().key() == first.as_ref().key());
        changes.shrink_to_fit();
        let bytes = size_of_val(&changes[..]);
        self.past = Some(Undo::Index(changes));
        bytes
    }

    /// Keeps `value` for as long as the view exists, such as a reservation for its index.
    pub fn keep(&mut self, value: impl Any + Send + Sync) {
        self.kept = Some(Box::new(value));
    }

    /// Returns the record for `key` as of the view's revision.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        if !self.scope.contains(key) {
            return None;
        }
        let range = KeyRange::key(Bytes::copy_from_slice(key));
        let changed = match &self.past {
            Some(Undo::History(past)) => past.entries(&range).next(),
            Some(Undo::Index(changes)) => within(changes, &range).first().map(Change::as_ref),
            None => None,
        };
        match changed {
            Some(entry) => entry.old.cloned().map(Record::from),
            None => self.pin.get(key),
        }
    }

    /// Returns the next chunk of pairs in `range`, in ascending key order. See [`ReadView::scan`].
    pub fn scan(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.find(range, limit, Order::Ascending).into()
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

    /// Counts the keys in the next chunk of `range`. See [`ReadView::count`].
    pub fn count(&self, range: &KeyRange, limit: ChunkLimit) -> (u64, Option<Bytes>) {
        if self.past.is_none() {
            return self.pin.count(&range.clone().within(&self.scope), limit);
        }
        let found = self.find(range, limit, Order::Ascending);
        (found.pairs.len() as u64, found.next.map(|key| Bytes::copy_from_slice(key.as_slice())))
    }

    fn find(&self, range: &KeyRange, limit: ChunkLimit, order: Order) -> Found {
        let range = &range.clone().within(&self.scope);
        let present = self.pin.find(range, limit, order);
        let Some(past) = &self.past else { return present };
        // The scan may have stopped early at the chunk limit. If so, undo changes only for keys up to that point.
        let mut part = Part { range: range.clone(), next: None, order };
        if let Some(next) = present.next {
            part.end_at(next);
        }
        let undone = match past {
            Undo::History(past) => part.undo_history(past, self.revision, limit),
            Undo::Index(changes) => part.undo_index(changes, limit),
        };
        let mut pairs: BTreeMap<Key, Stored> =
            present.pairs.into_iter().map(|record| (Key::new(record.key()), record)).collect();
        pairs.retain(|key, _| part.range.contains(key.as_slice()));
        for (key, old) in undone {
            match old {
                Some(record) => drop(pairs.insert(key, record)),
                None => drop(pairs.remove(&key)),
            }
        }
        part.fill(pairs, limit)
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
type Undone = BTreeMap<Key, Option<Stored>>;

/// Returns those of the sorted `changes` that lie in `range`.
fn within<'a>(changes: &'a [Change], range: &KeyRange) -> &'a [Change] {
    let from = &changes[changes.partition_point(|change| change.as_ref().key() < &range.start()[..])..];
    &from[..from.partition_point(|change| range.contains(change.as_ref().key()))]
}

impl Part {
    /// Finds the keys that changed after `revision`. Shortens the part if there are more than `limit` allows.
    fn undo_history(&mut self, past: &Past, revision: u64, limit: ChunkLimit) -> Undone {
        let mut undone = Undone::new();
        for segment in past.segments() {
            let range = self.range.clone();
            for entry in segment.range(&range) {
                if entry.revision <= revision || !self.range.contains(entry.key()) {
                    continue;
                }
                // If a key changed several times after the view's revision, use only the first change. The value before
                // that change is the one that the view must return.
                if let Entry::Vacant(place) = undone.entry(Key::new(entry.key())) {
                    place.insert(entry.old.cloned());
                    if undone.len() > limit.entries_max.max(1) {
                        self.leave_last(&mut undone);
                    }
                }
            }
        }
        undone
    }

    /// Like [`Part::undo_history`], for a view that has an index.
    fn undo_index(&mut self, changes: &[Change], limit: ChunkLimit) -> Undone {
        let keys_max = limit.entries_max.max(1);
        let first = self.order.apply(within(changes, &self.range).iter()).take(keys_max.saturating_add(1));
        let mut undone: Undone = first.map(|change| (Key::new(change.as_ref().key()), change.old.clone())).collect();
        if undone.len() > keys_max {
            self.leave_last(&mut undone);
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

    /// Shortens the chunk by one key. Removes the key that the scan would return last from the map `of`, so that the
    /// next chunk starts with that key.
    fn leave_last<V>(&mut self, of: &mut BTreeMap<Key, V>) {
        let last = match self.order {
            Order::Ascending => of.pop_last(),
            Order::Descending => of.pop_first(),
        };
        if let Some((key, _)) = last {
            self.end_before(&key);
        }
    }

    fn end_before(&mut self, key: &Key) {
        self.end_at(match self.order {
            Order::Ascending => key.clone(),
            Order::Descending => Key::new(&[key.as_slice(), &[0]].concat()),
        });
    }

    /// Builds a chunk from as many of `pairs` as `limit` allows.
    fn fill(mut self, pairs: BTreeMap<Key, Stored>, limit: ChunkLimit) -> Found {
        let order = self.order;
        let mut chunk = Vec::with_capacity(pairs.len().min(limit.entries_max.max(1)));
        let mut bytes = 0;
        for (key, record) in order.apply(pairs.into_iter()) {
            let more = key.as_slice().len() + record.value().len();
            if chunk.len() >= limit.entries_max.max(1) || !limit.has_room(bytes, more) {
                self.end_before(&key);
                break;
            }
            bytes += more;
            chunk.push(record);
        }
        Found { pairs: chunk, next: self.next }
    }
}
