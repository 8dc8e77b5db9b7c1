//! The ordered map of live key-value pairs, plus the old records that read views still need.
//!
//! Each write that changes data creates one revision, no matter how many keys it touches. Overwritten and deleted
//! records are passed to [`Superseded`], which keeps them only if a read view needs them. When no view is open, a write
//! updates just one map entry.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::{self, Peekable};
use std::mem;
use std::ops::Bound;

use bytes::Bytes;
use mokv_proto::internal::{self, CompactOutcome};

use super::cluster_time::ClusterTime;
use super::deletions::Deletions;
use super::history::{Compacted, Cursor, Forgotten, Found as FoundChanges, History, HistoryStats, Past};
use super::key::Key;
use super::leases::Leases;
use super::memory::map_entry_bytes;
use super::meta::{Ends, Meta};
use super::record::Stored;
use super::scan::{ChunkLimit, Found, KeyRange, Order};
use super::superseded::{Superseded, Version};
use crate::environment::mutants::mutant;

/// Maximum number of keys from one range delete that are added to the deletion index individually. Larger deletes are
/// recorded as a single range.
const NOTED_ONE_BY_ONE_MAX: usize = 256;

/// Size limit for including the latest revision's changes in a snapshot, in bytes. Larger change sets are omitted.
const LAST_CHANGES_BYTES_MAX: usize = 1 << 20;

const ENTRY_BYTES: usize = map_entry_bytes(size_of::<Key>() + size_of::<Stored>());
const DEADLINE_BYTES: usize = map_entry_bytes(size_of::<(u64, Key)>());

/// The key-value data, together with its leases, deadlines, history and current revision.
///
/// Invariants:
///
/// - `deadlines` contains `(deadline, key)` if and only if the key's record has that deadline.
/// - A key is attached to a lease if and only if its record refers to that lease.
/// - Every lease that a record refers to exists.
#[derive(Default)]
pub(super) struct Pairs {
    live: BTreeMap<Key, Stored>,
    deadlines: BTreeSet<(u64, Key)>,
    pub(super) leases: Leases,
    superseded: Superseded,
    history: History,
    revision: u64,
    /// The revision of the last compaction requested through the etcd API.
    compacted: u64,
    /// Whether the write in progress has changed any key.
    is_changed: bool,
    /// Sum of the hashes of all live records.
    hash: u128,
    /// Estimated memory used by the live pairs and their entries in `deadlines`, in bytes.
    memory_bytes: usize,
}

impl Pairs {
    /// Builds the map from a snapshot taken at `revision`. `pairs` must be in strictly ascending key order.
    ///
    /// If a key refers to a missing lease, returns that lease's ID as the error.
    pub(super) fn from_sorted(
        pairs: Vec<(Key, Stored)>,
        revision: u64,
        leases: Leases,
        deletions: Deletions,
    ) -> Result<Self, u64> {
        let history = History::default().anew(revision, deletions);
        let mut loaded = Self { leases, history, revision, ..Self::default() };
        for (key, record) in &pairs {
            loaded.hash = loaded.hash.wrapping_add(record.hash());
            loaded.memory_bytes += pair_bytes(key, record);
            let ends = record.ends();
            if ends.lease_id != 0 && !loaded.leases.contains(ends.lease_id) {
                return Err(ends.lease_id);
            }
            loaded.bind(key, ends);
        }
        loaded.live = pairs.into_iter().collect();
        Ok(loaded)
    }

    /// Restores the compacted revision and the latest revision's changes from a snapshot.
    pub(super) fn load_past(&mut self, compacted: u64, last_changes: Option<&internal::LastChanges>) {
        self.compacted = compacted;
        let Some(last) = last_changes.filter(|_| self.revision > 0) else { return };
        let stored = |pair: &internal::Pair| {
            let ends = Ends { lease_id: pair.lease_id, deadline_ms: pair.deadline_ms };
            let internal::Pair { create_revision, mod_revision, version, .. } = *pair;
            Stored::new(&pair.key, &pair.value, Meta { create_revision, mod_revision, version, ends })
        };
        let changes = last.changes.iter().map(|change| {
            let new = self.get(&change.key).filter(|new| new.mod_revision() == self.revision).cloned();
            (Key::new(&change.key), new, change.previous.as_ref().map(stored))
        });
        let changes = changes.collect();
        self.history.begin_with(self.revision, changes);
    }

    /// Returns the changes made by the latest revision, or `None` if they were evicted or are too large for a snapshot.
    pub(super) fn last_changes(&self) -> Option<internal::LastChanges> {
        let changes = self.history.of_revision(self.revision, LAST_CHANGES_BYTES_MAX)?;
        let changes = changes.into_iter().map(|(key, _, old)| internal::LastChange {
            key: Bytes::copy_from_slice(key.as_slice()),
            previous: old.map(|old| old.export(key.as_slice(), true)),
        });
        Some(internal::LastChanges { changes: changes.collect() })
    }

    pub(super) fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Marks all revisions before `revision` as compacted. The outcome is `unmet` if `revision` is already compacted or
    /// does not exist yet.
    pub(super) fn compact(&mut self, revision: u64) -> CompactOutcome {
        let unmet = revision <= self.compacted || revision > self.revision;
        if !unmet {
            self.compacted = revision;
        }
        CompactOutcome { unmet, revision: self.revision }
    }

    /// Sets the initial revision of a store that has no writes yet. A `revision` of 0 is treated as 1.
    pub(super) fn begin_revisions(&mut self, revision: u64) {
        if self.revision <= 1 {
            self.revision = revision.max(1);
        }
    }

    /// Advances the current revision by `revisions`. Must not be called while a read view is open.
    pub(super) fn skip_revisions(&mut self, revisions: u64) {
        debug_assert_eq!(self.pins(), 0, "cannot skip revisions while a read view is open");
        self.revision += revisions;
        // Reset the history, because the changes in the skipped revisions are unknown. Watchers that saw those
        // revisions must list their keys again.
        self.history = self.history.anew(self.revision, Deletions::unknown_until(self.revision));
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Stored> {
        match Key::inline(key) {
            Some(key) => self.live.get(&key),
            None => self.live.get(key),
        }
    }

    /// Inserts or overwrites a key. The change becomes part of the revision created by the next `commit`.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], ends: Ends) -> Meta {
        let mod_revision = self.revision + 1;
        let place = Key::new(key);
        let (new, old) = match self.live.entry(place.clone()) {
            Entry::Vacant(vacant) => {
                let version = if mutant!(VersionLivesOn) { 2 } else { 1 };
                let meta = Meta { create_revision: mod_revision, mod_revision, version, ends };
                (vacant.insert(Stored::new(key, value, meta)).clone(), None)
            }
            Entry::Occupied(mut occupied) => {
                let (create_revision, version) = (occupied.get().create_revision(), occupied.get().version() + 1);
                let new = Stored::new(key, value, Meta { create_revision, mod_revision, version, ends });
                let old = occupied.insert(new.clone());
                (new, Some(old))
            }
        };
        self.changed(&place, Some(&new), old);
        new.meta()
    }

    /// Removes a key as part of the revision created by the next `commit`. Returns `false` if the key does not exist.
    pub(super) fn remove(&mut self, key: &[u8]) -> bool {
        let removed = match Key::inline(key) {
            Some(key) => self.live.remove_entry(&key),
            None => self.live.remove_entry(key),
        };
        let Some((key, old)) = removed else { return false };
        self.changed(&key, None, Some(old));
        true
    }

    /// Removes `keys` as part of the current write. They must be sorted and include every live key between the first
    /// and the last.
    pub(super) fn remove_all(&mut self, keys: &[Key]) {
        if let [first, _, .., last] = keys
            && keys.len() > NOTED_ONE_BY_ONE_MAX
        {
            self.history.note_deletions(self.revision + 1, first, last);
        }
        for key in keys {
            self.remove(key.as_slice());
        }
    }

    /// Finishes the current write and returns the resulting revision. The revision is incremented only if a key
    /// changed.
    pub(super) fn commit(&mut self) -> u64 {
        if mem::take(&mut self.is_changed) || mutant!(NothingTakesRevision) {
            self.revision += 1;
        }
        self.revision
    }

    /// Updates the history, state hash, memory usage and expiry indexes after a key changes. Called for every change.
    fn changed(&mut self, key: &Key, new: Option<&Stored>, old: Option<Stored>) {
        self.is_changed = true;
        self.history.record(self.revision + 1, key, new, old.as_ref());
        if let Some(new) = new {
            self.hash = self.hash.wrapping_add(new.hash());
            self.memory_bytes += pair_bytes(key, new);
            self.bind(key, new.ends());
        }
        if let Some(old) = old {
            self.hash = self.hash.wrapping_sub(old.hash());
            self.memory_bytes -= pair_bytes(key, &old);
            self.unbind(key, old.ends(), new.map(Stored::ends).unwrap_or_default());
            self.superseded.keep(key, old, self.revision + 1);
        }
    }

    /// Attaches `key` to its lease and adds it to the deadline index, as specified by `ends`.
    fn bind(&mut self, key: &Key, ends: Ends) {
        if ends.lease_id != 0 {
            self.leases.attach(ends.lease_id, key);
        }
        if ends.deadline_ms != 0 && self.deadlines.insert((ends.deadline_ms, key.clone())) {
            self.memory_bytes += DEADLINE_BYTES + key.heap_bytes();
        }
    }

    /// Removes the key's old lease and deadline (`ends`) from the indexes, unless the new record (`now`) still uses
    /// them.
    fn unbind(&mut self, key: &Key, ends: Ends, now: Ends) {
        if ends.lease_id != 0 && ends.lease_id != now.lease_id {
            self.leases.detach(ends.lease_id, key);
        }
        if ends.deadline_ms != 0
            && ends.deadline_ms != now.deadline_ms
            && self.deadlines.remove(&(ends.deadline_ms, key.clone()))
        {
            self.memory_bytes -= DEADLINE_BYTES + key.heap_bytes();
        }
    }

    /// Returns the key with the earliest deadline, if that deadline is at or before `now`.
    pub(super) fn due(&self, now: ClusterTime) -> Option<Key> {
        let (deadline_ms, key) = self.deadlines.first()?;
        (*deadline_ms <= now.as_millis() || mutant!(ExpireEarly)).then(|| key.clone())
    }

    /// Returns the earliest expiry time of any key with a TTL.
    pub(super) fn next_deadline(&self) -> Option<ClusterTime> {
        self.deadlines.first().map(|(deadline_ms, _)| ClusterTime::from_millis(*deadline_ms))
    }

    /// Iterates over the live pairs in `range`, in key order.
    pub(super) fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = (&Key, &Stored)> {
        let bounds = bounds(range);
        // Skip empty ranges, because `BTreeMap::range` panics if the start is greater than the end.
        let present = (!range.is_empty()).then(|| self.live.range::<[u8], _>(bounds));
        present.into_iter().flatten()
    }

    /// Returns the record for `key` as of `revision`, which must be pinned.
    pub(super) fn get_at(&self, revision: u64, key: &[u8]) -> Option<&Stored> {
        let present = self.get(key).filter(|record| record.mod_revision() <= revision);
        present.or_else(|| Version::at(self.superseded.of(key), revision))
    }

    /// Returns the next chunk of pairs in `range` as of `revision`, which must be pinned.
    pub(super) fn scan(&self, revision: u64, range: &KeyRange, limit: ChunkLimit, order: Order) -> Found {
        let mut found = Found { pairs: Vec::new(), next: None };
        if range.is_empty() {
            return found;
        }
        let (mut bytes, mut last) = (0, None::<&Key>);
        for (looked_at, (key, live, versions)) in self.merged(range, order).enumerate() {
            let present = live.filter(|record| record.mod_revision() <= revision || mutant!(ListOfAnotherRevision));
            let record = present.or_else(|| Version::at(versions, revision));
            let more = record.map_or(0, |record| key.as_slice().len() + record.value().len());
            if looked_at >= limit.entries_max.max(1) || !limit.has_room(bytes, more) {
                found.next = match order {
                    Order::Ascending => Some(key.clone()),
                    Order::Descending => last.cloned(),
                };
                break;
            }
            last = Some(key);
            bytes += more;
            found.pairs.extend(record.map(|record| (key.clone(), record.clone())));
        }
        found
    }

    /// Counts the keys in `range` as of the pinned `revision`, visiting at most `keys_max` keys. Returns the count and
    /// the key to resume from.
    pub(super) fn count(&self, revision: u64, range: &KeyRange, keys_max: usize) -> (u64, Option<&Key>) {
        let mut count = 0;
        if range.is_empty() {
            return (count, None);
        }
        for (looked_at, (key, live, versions)) in self.merged(range, Order::Ascending).enumerate() {
            if looked_at >= keys_max.max(1) {
                return (count, Some(key));
            }
            let is_present = live.is_some_and(|record| record.mod_revision() <= revision);
            count += u64::from(is_present || Version::at(versions, revision).is_some());
        }
        (count, None)
    }

    /// Iterates over the keys in `range`, yielding each key's live record and its older versions. `range` must not be
    /// empty.
    fn merged(&self, range: &KeyRange, order: Order) -> impl Iterator<Item = (&Key, Option<&Stored>, &[Version])> {
        let bounds = bounds(range);
        let mut live = order.apply(self.live.range::<[u8], _>(bounds)).peekable();
        let mut past = order.apply(self.superseded.range(bounds)).peekable();
        iter::from_fn(move || {
            let key = match (live.peek(), past.peek()) {
                (Some((present, _)), Some((superseded, _))) => order.first(*present, *superseded),
                (present, superseded) => present.map(|(key, _)| *key).or(superseded.map(|(key, _)| *key))?,
            };
            let versions = take(&mut past, key).map_or(&[][..], Vec::as_slice);
            Some((key, take(&mut live, key), versions))
        })
    }

    /// Returns the next chunk of changes in `range`. See [`History::changes`].
    pub(super) fn changes(&self, from: Cursor, range: &KeyRange, limit: ChunkLimit) -> Result<FoundChanges, Compacted> {
        self.history.changes(from, range, limit, self.revision)
    }

    /// Returns all changes made after `revision`.
    pub(super) fn past(&self, revision: u64) -> Result<Past, Compacted> {
        self.history.past(revision)
    }

    pub(super) fn history_stats(&self) -> HistoryStats {
        self.history.stats()
    }

    /// Copies the history settings from `before`, the state that this newly loaded snapshot replaces.
    pub(super) fn succeed(&mut self, before: &Self) {
        let last_changes = self.history.of_revision(self.revision, usize::MAX);
        self.history = before.history.anew(self.revision, self.history.deletions().clone());
        last_changes.into_iter().for_each(|changes| self.history.begin_with(self.revision, changes));
    }

    /// Clears the change history and sets its size limit to `bytes_max`.
    pub(super) fn remember(&mut self, bytes_max: usize) {
        self.history = History::new(bytes_max, self.revision);
    }

    /// Returns the index of all key deletions.
    pub(super) fn deletions(&self) -> &Deletions {
        self.history.deletions()
    }

    /// Returns the index of deletions that have been evicted from the history.
    pub(super) fn forgotten_deletions(&self) -> &Deletions {
        self.history.forgotten_deletions()
    }

    /// Keeps large revisions in the history until they are released. See
    /// [`Store::hold_large`](super::Store::hold_large).
    pub(super) fn hold_large(&mut self) {
        self.history.hold_large();
    }

    /// Allows a large revision to be evicted from the history. Returns the evicted segments, which the caller should
    /// drop outside the lock.
    pub(super) fn release_large(&mut self, revision: u64, deletions: &Deletions) -> Forgotten {
        self.history.release_large(revision, deletions)
    }

    /// Pins the current revision and returns it. The revision stays readable until [`Pairs::release`] is called.
    pub(super) fn pin(&mut self) -> u64 {
        self.superseded.pin(self.revision);
        self.revision
    }

    /// Releases a pin taken with [`Pairs::pin`].
    ///
    /// If no pins remain, returns all retained old records so that the caller can drop them outside the lock.
    /// Otherwise, call [`Pairs::collect`] to free the unneeded ones.
    pub(super) fn release(&mut self, revision: u64) -> Option<Superseded> {
        self.superseded.release(revision);
        (!self.superseded.is_pinned()).then(|| mem::take(&mut self.superseded))
    }

    /// Removes a batch of old records that no read view needs any more. See [`Superseded::collect`].
    pub(super) fn collect(&mut self, handles_max: usize) -> Option<Vec<Stored>> {
        self.superseded.collect(handles_max)
    }

    pub(super) fn pins(&self) -> usize {
        self.superseded.pins()
    }

    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn hash(&self) -> u128 {
        self.hash
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.data_bytes() + self.superseded.memory_bytes()
    }

    /// Returns the memory used by live pairs and leases, excluding old records kept for read views.
    pub(super) fn data_bytes(&self) -> usize {
        self.memory_bytes + self.leases.memory_bytes()
    }

    /// Recomputes [`Pairs::hash`] and [`Pairs::memory_bytes`] from scratch and checks the invariants.
    #[cfg(test)]
    pub(super) fn recount(&self) -> (u128, usize) {
        let leases = Leases::load(self.leases.next_id(), &self.leases.export()).expect("leases");
        let copies = self.live.iter().map(|(key, r)| (key.clone(), Stored::new(key.as_slice(), r.value(), r.meta())));
        let anew = Self::from_sorted(copies.collect(), self.revision, leases, self.deletions().clone());
        let anew = anew.expect("every referenced lease should exist");
        assert_eq!(self.leases.recount(), (self.leases.hash(), self.leases.memory_bytes()));
        assert_eq!(anew.deadlines, self.deadlines);
        assert!(anew.leases.iter().eq(self.leases.iter()));
        assert!(anew.leases.iter().all(|lease| anew.leases.keys(lease.id) == self.leases.keys(lease.id)));
        assert_eq!(self.history.recount(), self.history.stats());
        (anew.hash, anew.memory_bytes() + self.superseded.recount())
    }
}

fn bounds(range: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let end = range.end().map_or(Bound::Unbounded, |end| Bound::Excluded(end.as_ref()));
    (Bound::Included(range.start().as_ref()), end)
}

/// Consumes the next item and returns its value if the item's key equals `key`.
fn take<'a, V>(items: &mut Peekable<impl Iterator<Item = (&'a Key, &'a V)>>, key: &Key) -> Option<&'a V> {
    items.next_if(|(next, _)| *next == key).map(|(_, item)| item)
}

fn pair_bytes(key: &Key, record: &Stored) -> usize {
    ENTRY_BYTES + key.heap_bytes() + record.heap_bytes()
}
