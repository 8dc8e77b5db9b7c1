//! Read-only views of the store at the current revision or an older one.
//!
//! To read an older revision, a view starts from the current data and undoes all changes made since that revision.
//! Nothing is copied when the view is created. Instead, the changes are undone each time a chunk is read, which takes
//! tens of nanoseconds per change.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::Shared;
use super::history::{Compacted, Past};
use super::key::Key;
use super::pin::ReadView;
use super::record::{Record, Stored};
use super::scan::{Chunk, ChunkLimit, Found, KeyRange, Order};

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
    /// The changes made between `revision` and the creation of this view, or `None` if there are none. Reads undo these
    /// changes to recover the older values.
    past: Option<Past>,
}

impl View {
    pub(super) fn new(shared: &Arc<Shared>, revision: u64) -> Result<Self, ViewError> {
        let mut state = shared.write();
        let newest = state.pairs.revision();
        let past = match revision {
            0 => None,
            future if future > newest => return Err(ViewError::Future { newest }),
            present if present == newest => None,
            old => Some(state.pairs.past(old)?),
        };
        let revision = if revision == 0 { newest } else { revision };
        Ok(Self { pin: ReadView::locked(shared, &mut state), revision, past })
    }

    /// Returns the revision that this view reads from.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the record for `key` as of the view's revision.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        let range = KeyRange::key(Bytes::copy_from_slice(key));
        let changed = self.past.as_ref().and_then(|past| past.entries(&range).next());
        match changed {
            Some(entry) => entry.old.cloned().map(Record::from),
            None => self.pin.get(key),
        }
    }

    /// Returns the next chunk of pairs in `range`, in ascending key order. See [`ReadView::scan`].
    pub fn scan(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.find(range, limit, Order::Ascending).into()
    }

    /// Returns the next chunk of pairs in `range`, in descending key order. See [`ReadView::scan_back`].
    pub fn scan_back(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.find(range, limit, Order::Descending).into()
    }

    /// Counts the keys in the next chunk of `range`. See [`ReadView::count`].
    pub fn count(&self, range: &KeyRange, limit: ChunkLimit) -> (u64, Option<Bytes>) {
        if self.past.is_none() {
            return self.pin.count(range, limit);
        }
        let found = self.find(range, limit, Order::Ascending);
        (found.pairs.len() as u64, found.next.map(|key| Bytes::copy_from_slice(key.as_slice())))
    }

    fn find(&self, range: &KeyRange, limit: ChunkLimit, order: Order) -> Found {
        let present = self.pin.find(range, limit, order);
        let Some(past) = &self.past else { return present };
        // The scan may have stopped early at the chunk limit. If so, undo changes only for keys up to that point.
        let mut part = Part { range: range.clone(), next: None, order };
        if let Some(next) = present.next {
            part.end_at(next);
        }
        let mut undone: BTreeMap<Key, Option<Stored>> = BTreeMap::new();
        for segment in past.segments() {
            let range = part.range.clone();
            for entry in segment.range(&range) {
                if entry.revision <= self.revision || !part.range.contains(entry.key()) {
                    continue;
                }
                // If a key changed several times after the view's revision, use only the first change. The value before
                // that change is the one that the view must return.
                if let Entry::Vacant(place) = undone.entry(Key::new(entry.key())) {
                    place.insert(entry.old.cloned());
                    if undone.len() > limit.entries_max.max(1) {
                        part.leave_last(&mut undone);
                    }
                }
            }
        }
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

impl Part {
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
