//! The ordered map of live key-value pairs, plus the old records that read views still need.
//!
//! Each write that changes data creates one revision, no matter how many keys it touches. Overwritten and deleted
//! records are passed to [`Superseded`], which keeps them only if a read view needs them. When no view is open, a write
//! updates just one map entry.

pub(crate) mod ranking;
pub(crate) mod superseded;
pub(crate) mod tracked;

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools;
use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::{self, CompactOutcome, PurgeVersions};

use self::superseded::{Collected, Superseded, SupersededRecord};
use self::tracked::Tracked;
use crate::history::deletions::Deletions;
use crate::history::past::LaterChanges;
use crate::history::segment::HistoryEntry;
use crate::history::{Compacted, Cursor, Forgotten, Found as FoundChanges, History, HistoryStats};
use crate::leases::Leases;
use crate::leases::attached_keys::AttachedKeys;
use crate::map::key_count::KeyCount;
use crate::map::page::{Page, SharedPage};
use crate::map::record_map::RecordMap;
use crate::map::size::Size;
use crate::prefixes::Prefixes;
use crate::record::Stored;
use crate::record::key::Key;
use crate::record::meta::{Ends, Meta};
use crate::scan::{ChunkLimit, Found, KeyRange, Order};
use crate::time::deadline::{Deadline, Now};
use crate::timeline::Timeline;
use crate::versions::{Coverage, Versions};

/// Maximum number of keys from one range delete that are added to the deletion index individually. Larger deletes are
/// recorded as a single range.
const NOTED_ONE_BY_ONE_MAX: usize = 256;

/// Size limit for including the latest revision's changes in a snapshot, in bytes. Larger change sets are omitted.
const LAST_CHANGES_BYTES_MAX: usize = 1 << 20;

/// Minimum number of pages for which a range delete is processed page by page instead of key by key.
const BULK_PAGES_MIN: usize = if cfg!(test) { 3 } else { 32 };

/// When a lease is revoked, its keys are removed as a range if at least this many of them are adjacent.
const ADJACENT_KEYS_MIN: usize = if cfg!(test) { 16 } else { 8192 };

/// Maximum number of changes that [`Pairs::trace`] undoes before it gives up.
const TRACED_CHANGES_MAX: usize = 32;

/// A key and the record that it had at some revision.
type KeyAtRevision<'a> = (&'a [u8], Option<&'a Stored>);

/// The key-value data, together with its leases, kept versions, history and current revision.
///
/// Invariants:
///
/// - A key is attached to a lease if and only if its record refers to that lease.
/// - Every lease that a record refers to exists.
#[derive(Default)]
pub(crate) struct Pairs {
    live: RecordMap,
    pub(crate) leases: Leases,
    pub(crate) prefixes: Prefixes,
    pub(crate) versions: Versions,
    pub(crate) timeline: Timeline,
    /// Set only while a backup is read.
    pub(crate) tracked: Option<Tracked>,
    superseded: Superseded,
    pub(crate) history: History,
    revision: u64,
    /// The revision of the last compaction requested through the etcd API.
    compacted: u64,
    /// The latest time that the `TIME` command has returned to a Redis script.
    pub(crate) script_time: Option<internal::ScriptTime>,
    /// The Unix time in milliseconds, by a majority of the voters' clocks, that belongs to the store's cluster time.
    /// It is 0 if it is unknown.
    pub(crate) majority_ms: u64,
    /// Whether the next catch-up must raise the revision by the age of the restored data.
    pub(crate) awaits_bump: bool,
    /// Whether the write in progress has changed any key.
    is_changed: bool,
    /// The keys that the write in progress has set or deleted while they held a revived value. A revived value is a
    /// purged value that a restore or a rollback brought back.
    touched_revived: Vec<Bytes>,
    /// The keys that the current command has purged.
    pub(crate) purged_keys: BTreeSet<Bytes>,
}

impl Pairs {
    /// Builds the pairs from the records of a snapshot taken at `revision`. If a record refers to an unknown lease,
    /// returns that lease's ID as the error.
    pub(crate) fn from_records(
        live: RecordMap,
        revision: u64,
        leases: Leases,
        deletions: Deletions,
    ) -> Result<Self, u64> {
        let history = History::default().anew(revision, deletions);
        let mut loaded = Self { leases, history, revision, ..Self::default() };
        for record in live.pages().flat_map(Page::leased) {
            let lease_id = record.ends().lease_id;
            if !loaded.leases.attach(lease_id, &Key::new(record.key())) {
                return Err(lease_id);
            }
        }
        Ok(Self { live, ..loaded })
    }

    /// Creates empty pairs at `revision`. All earlier revisions count as compacted.
    pub(crate) fn empty_at(revision: u64, leases: Leases) -> Self {
        let history = History::default().anew(revision, Deletions::unknown_until(revision));
        let mut pairs = Self { leases, history, revision, compacted: revision, ..Self::default() };
        pairs.load_timeline(None);
        pairs
    }

    /// Returns pairs at the same revision that have no records and no past. They take over the leases.
    pub(crate) fn without_records(&mut self) -> Self {
        let Self { compacted, script_time, majority_ms, awaits_bump, .. } = *self;
        let empty = Self::empty_at(self.revision, mem::take(&mut self.leases));
        Self { timeline: self.timeline.clone(), compacted, script_time, majority_ms, awaits_bump, ..empty }
    }

    pub(crate) fn live_mut(&mut self) -> &mut RecordMap {
        &mut self.live
    }

    /// Loads two things from a snapshot or a backup: the list of past restores and purges (`Timeline`), and the record
    /// of where the keys' version histories are incomplete (`Coverage`).
    pub(crate) fn load_timeline(&mut self, stored: Option<internal::Timeline>) {
        self.versions.coverage = Coverage::load(stored.as_ref(), self.deletions());
        self.timeline = Timeline::load(stored, self.deletions().untracked_until());
    }

    pub(crate) fn export_timeline(&self) -> internal::Timeline {
        let Timeline { last_ms, gaps, purges } = self.timeline.clone();
        internal::Timeline { last_ms, gaps, purges: Some(purges.export()), ..self.versions.coverage.export() }
    }

    /// Returns the greatest key, if there is one.
    pub(crate) fn last_key(&self) -> Option<&[u8]> {
        self.live.range(&KeyRange::all()).next_back().map(Stored::key)
    }

    /// Adds a record from a backup, with its original revisions. Returns `false` and changes nothing unless the key is
    /// greater than all others and its lease exists.
    pub(crate) fn append(&mut self, record: Stored) -> bool {
        let (key, lease_id) = (Key::new(record.key()), record.ends().lease_id);
        let fits = self.last_key().is_none_or(|last| last < record.key())
            && (lease_id == 0 || self.leases.attach(lease_id, &key));
        if fits {
            self.live.put(key.as_slice(), |_| record);
        }
        fits
    }

    /// Restores the compacted revision and the latest revision's changes from a snapshot.
    pub(crate) fn load_past(&mut self, compacted: u64, last_changes: Option<&internal::LastChanges>) {
        self.compacted = compacted;
        let Some(last) = last_changes.filter(|_| self.revision > 0) else { return };
        let changes = last.changes.iter().map(|change| {
            let new = self.get(&change.key).filter(|new| new.mod_revision() == self.revision).cloned();
            HistoryEntry { revision: self.revision, new, old: change.previous.as_ref().map(Stored::from) }
        });
        let changes: Vec<HistoryEntry> = changes.collect();
        // If a transaction created a key and deleted it again, the snapshot lacks the created record. Treat that
        // revision as compacted, because its changes can't be reproduced.
        if changes.iter().any(|entry| entry.new.is_none() && entry.old.is_none()) {
            return;
        }
        self.history.begin_with(self.revision, changes);
    }

    /// Returns the changes made by the latest revision, or `None` if they were evicted or are too large for a snapshot.
    pub(crate) fn last_changes(&self) -> Option<internal::LastChanges> {
        self.check_not_hidden(self.revision.saturating_sub(1)).ok()?;
        let changes = self.history.of_revision(self.revision, LAST_CHANGES_BYTES_MAX)?;
        let changes = changes.into_iter().map(|entry| internal::LastChange {
            key: Bytes::copy_from_slice(entry.as_ref().key()),
            previous: entry.old.map(|old| old.export(true)),
        });
        Some(internal::LastChanges { changes: changes.collect() })
    }

    pub(crate) fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Marks all revisions before `revision` as compacted.
    ///
    /// `revision` must exist and be newer than the last compaction. If it is not, nothing changes and the result has
    /// `unmet` set.
    pub(crate) fn compact(&mut self, revision: u64) -> CompactOutcome {
        let unmet = revision <= self.compacted || revision > self.revision;
        if !unmet {
            self.compacted = revision;
        }
        CompactOutcome { unmet, revision: self.revision }
    }

    /// Sets the initial revision of a store that has no writes yet. A `revision` of 0 is treated as 1.
    pub(crate) fn begin_revisions(&mut self, revision: u64) {
        if self.revision <= 1 {
            self.revision = revision.max(1);
        }
    }

    /// Advances the current revision by `revisions`. Must not be called while a read view is open.
    pub(crate) fn skip_revisions(&mut self, revisions: u64) {
        debug_assert_eq!(self.pins(), 0, "cannot skip revisions while a read view is open");
        self.timeline.skip(self.revision, self.revision);
        self.skip_further(self.revision + revisions);
    }

    /// Extends the range of revisions that the latest restore has skipped, up to `revision`.
    pub(crate) fn skip_further(&mut self, revision: u64) {
        assert!(revision >= self.revision, "a restore never gives out a revision twice");
        if let Some(gap) = self.timeline.gaps.last_mut() {
            gap.until_revision = revision;
        }
        self.revision = revision;
        // Reset the history, because the changes in the skipped revisions are unknown. Watchers that saw those
        // revisions must list their keys again.
        self.history = self.history.anew(self.revision, Deletions::unknown_until(self.revision));
    }

    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.live.prefetch(keys);
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Stored> {
        self.live.get(key)
    }

    /// Inserts or overwrites a key. The change becomes part of the revision created by the next `commit`.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], ends: Ends) -> Meta {
        let mod_revision = self.revision + 1;
        let (new, old) = self.live.put(key, |old| {
            let (create_revision, version) = match old.map(Stored::meta) {
                Some(old) => (old.create_revision, old.version + 1),
                None => (mod_revision, if mutant!(VersionLivesOn) { 2 } else { 1 }),
            };
            Stored::new(key, value, Meta { create_revision, mod_revision, version, ends })
        });
        let meta = new.meta();
        self.changed(Some(new), old);
        meta
    }

    /// Removes a key as part of the revision created by the next `commit`. Returns `false` if the key does not exist.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        let Some(old) = self.live.remove(key) else { return false };
        self.changed(None, Some(old));
        true
    }

    /// Removes all keys in `range` as part of the write in progress. Returns the number of removed keys.
    pub(crate) fn remove_range(&mut self, range: &KeyRange) -> usize {
        let pages = self.remove_pages(range);
        let leased: usize = pages.iter().map(|page| page.totals().leased).sum();
        // Visit either every lease or every leased key, whichever is cheaper.
        if leased > self.leases.len() / 2 {
            self.leases.detach_range(range);
        } else {
            for old in pages.iter().flat_map(|page| page.leased()) {
                self.leases.detach(old.ends().lease_id, &Key::new(old.key()));
            }
        }
        self.pages_removed(pages)
    }

    /// Removes the keys of a revoked lease as part of the write in progress.
    ///
    /// Removing a range is much faster than removing single keys. So this first tries all keys as one range, and then
    /// each chunk of keys.
    pub(crate) fn remove_attached(&mut self, keys: &AttachedKeys) {
        if self.remove_if_adjacent(keys.iter()) {
            return;
        }
        for chunk in &keys.iter().chunks(ADJACENT_KEYS_MIN) {
            let chunk: Vec<&Key> = chunk.collect();
            if !self.remove_if_adjacent(chunk.iter().copied()) {
                for key in chunk {
                    self.remove(key.as_slice());
                }
            }
        }
    }

    /// Removes `keys` as one range, if there are many and no other key lies between them. Returns whether they were
    /// removed. The keys must be sorted and exist in the store.
    fn remove_if_adjacent<'a>(
        &mut self,
        mut keys: impl DoubleEndedIterator<Item = &'a Key> + ExactSizeIterator,
    ) -> bool {
        let count = keys.len();
        if count < ADJACENT_KEYS_MIN {
            return false;
        }
        let (Some(first), Some(last)) = (keys.next(), keys.next_back()) else { return false };
        let range = KeyRange::spanning(first.as_slice(), last.as_slice());
        let has_other_keys = self.live.range(&range).nth(count).is_some();
        if !has_other_keys {
            let pages = self.remove_pages(&range);
            self.pages_removed(pages);
        }
        !has_other_keys
    }

    fn remove_pages(&mut self, range: &KeyRange) -> Vec<SharedPage> {
        self.touched_revived.extend(self.timeline.purges.revived_in(range).cloned());
        self.prefixes.remove_range(range, &self.live);
        self.versions.record_range(&mut self.prefixes, self.revision + 1, range, &self.live);
        self.live.remove_range(range)
    }

    /// Replaces the prefix rules, and measures the prefixes that are new.
    pub(crate) fn set_prefixes(&mut self, rules: &[internal::PrefixRule]) {
        let measure = |keys: &KeyRange| (self.live.measure(keys, u64::MAX), self.versions.measure(keys));
        let changed = self.prefixes.replace(rules, measure);
        self.versions.follow_rules(&mut self.prefixes, &changed);
    }

    /// Records which key ranges start keeping versions after a change to the prefix rules. `not_kept` lists the ranges
    /// that kept no versions before the change.
    pub(crate) fn begin_keeping(&mut self, not_kept: &[KeyRange]) {
        for range in not_kept.iter().flat_map(|range| self.prefixes.kept_within(range)) {
            let last_deletion = self.history.deletions().last_in(&range);
            self.versions.coverage.begin(&range, last_deletion, (self.revision, self.timeline.last_ms));
        }
    }

    /// Makes the earlier values of a key unreadable, and returns the number of kept versions that were dropped.
    pub(crate) fn purge(&mut self, request: &PurgeVersions) -> u64 {
        let key = &request.key;
        let last_deletion = || self.deletions().last_in(&KeyRange::key(key.clone()));
        self.history.forget_until(self.get(key).map_or_else(last_deletion, Stored::mod_revision));
        self.purge_versions(request)
    }

    /// Like [`Pairs::purge`], but does not compact the change history.
    fn purge_versions(&mut self, request: &PurgeVersions) -> u64 {
        let key = &request.key;
        let current = self.live.get(key).map(Stored::value);
        Arc::make_mut(&mut self.timeline.purges).add(request, current, self.revision, self.timeline.last_ms);
        self.purged_keys.insert(key.clone());
        let dropped = self.versions.purge(&mut self.prefixes, key);
        debug_assert!(
            self.versions.of_key(key).iter().all(|kept| kept.is_deletion() || Some(&kept.value[..]) == current),
            "a purge leaves no earlier value among the kept versions"
        );
        dropped
    }

    /// Purges each revived value that the last revision replaced or deleted. A revived value is a purged value that a
    /// restore or a rollback brought back.
    fn purge_replaced(&mut self) {
        while let Some(key) = self.touched_revived.pop() {
            if self.timeline.purges.replaces_revived(&key, self.get(&key).map(Stored::value)) {
                let original_ms = self.timeline.purges.of_key(&key).and_then(|purge| purge.original_ms);
                self.purge_versions(&PurgeVersions { key, original_ms, ..PurgeVersions::default() });
                // Earlier revisions contain the purged value, so hide them from new readers. Do not evict the history,
                // because running watches still need the current revision.
                Arc::make_mut(&mut self.timeline.purges).hidden_before = self.revision;
            }
        }
    }

    /// Fails with `Compacted` if a read at `revision` could expose a purged value. That can happen if a restore or a
    /// rollback made the value current again for a while.
    pub(crate) fn check_not_hidden(&self, revision: u64) -> Result<(), Compacted> {
        match self.timeline.purges.hidden_before {
            before if revision < before => Err(Compacted { oldest: before.max(self.history.stats().oldest) }),
            _ => Ok(()),
        }
    }

    /// Returns the number of live pairs in `range`.
    pub(crate) fn count_live(&self, range: &KeyRange) -> u64 {
        self.live.count(range)
    }

    /// Returns the number of live pairs in `range`, and how many of them expire.
    pub(crate) fn count_expiring(&self, range: &KeyRange) -> KeyCount {
        self.live.count_expiring(range)
    }

    /// Returns the size of the first `keys_max` live pairs in `range`.
    pub(crate) fn measure(&self, range: &KeyRange, keys_max: u64) -> Size {
        self.live.measure(range, keys_max)
    }

    /// Updates the read views and the history after pages of keys were deleted. Returns the number of keys.
    fn pages_removed(&mut self, pages: Vec<SharedPage>) -> usize {
        let revision = self.revision + 1;
        let count = pages.iter().map(|page| page.records().len()).sum();
        let is_bulk = pages.len() >= BULK_PAGES_MIN;
        if is_bulk || count > NOTED_ONE_BY_ONE_MAX {
            self.history.note_deletions(revision, pages[0].first_key(), pages[pages.len() - 1].last_key());
        }
        if is_bulk {
            self.is_changed = true;
            self.history.record_deleted(revision, &pages);
            self.superseded.keep_pages(pages, revision);
        } else {
            for old in pages.iter().flat_map(|page| page.records()) {
                self.record_change(HistoryEntry { revision, new: None, old: Some(old.clone()) });
            }
        }
        count
    }

    /// Finishes the current write and returns the resulting revision. The revision is incremented only if a key
    /// changed.
    pub(crate) fn commit(&mut self) -> u64 {
        if mem::take(&mut self.is_changed) || mutant!(NothingTakesRevision) {
            self.revision += 1;
            self.versions.share_reverted(&mut self.prefixes, self.revision);
            self.purge_replaced();
            if let Some(tracked) = &mut self.tracked {
                tracked.note(self.live.get(&tracked.key), self.revision);
            }
        }
        self.revision
    }

    /// Returns whether every change so far belongs to a finished write. See [`Pairs::commit`].
    pub(crate) fn is_committed(&self) -> bool {
        !self.is_changed && self.touched_revived.is_empty()
    }

    /// Updates the prefixes, versions, leases, read views and history after a key was written or deleted.
    fn changed(&mut self, new: Option<Stored>, old: Option<Stored>) {
        let entry = HistoryEntry { revision: self.revision + 1, new, old };
        self.touched_revived.extend(self.timeline.purges.revived_key(entry.as_ref().key()));
        self.prefixes.note_change(entry.new.as_ref(), entry.old.as_ref());
        if self.prefixes.keeps_versions() {
            self.versions.record(&mut self.prefixes, entry.revision, entry.new.as_ref(), entry.old.as_ref());
        }
        let [lease_id, old_lease_id] =
            [&entry.new, &entry.old].map(|record| record.as_ref().map_or(0, |record| record.ends().lease_id));
        if lease_id != old_lease_id {
            // Lease ID 0 means "no lease". Both calls ignore it.
            let key = Key::new(entry.as_ref().key());
            let is_attached = self.leases.attach(lease_id, &key);
            debug_assert!(is_attached || lease_id == 0, "every lease that a record refers to exists");
            self.leases.detach(old_lease_id, &key);
        }
        self.record_change(entry);
    }

    /// Adds a change to the history, and keeps the old record for read views.
    fn record_change(&mut self, entry: HistoryEntry) {
        self.is_changed = true;
        if let Some(old) = &entry.old {
            self.superseded.keep(old.clone(), entry.revision);
        }
        self.history.record(entry);
    }

    /// Returns the first key that expires at `deadline`, or `None` if the deadline has not passed. `deadline` must be
    /// one of [`Pairs::next_deadlines`].
    pub(crate) fn due(&self, deadline: Deadline, now: Now) -> Option<Key> {
        let is_due = deadline.has_passed(now) || mutant!(ExpireEarly);
        is_due.then(|| self.live.expiring_at(deadline)).flatten().map(|record| Key::new(record.key()))
    }

    /// Returns the earliest relative and the earliest absolute deadline of any key.
    pub(crate) fn next_deadlines(&self) -> [Option<Deadline>; 2] {
        self.live.next_deadlines()
    }

    /// Iterates over the live pairs in `range`, in key order.
    pub(crate) fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = &Stored> {
        self.live.range(range)
    }

    /// Returns the record that `key` had at `revision`. A read view must be open at that revision.
    pub(crate) fn get_at(&self, revision: u64, key: &[u8]) -> Option<&Stored> {
        debug_assert!(revision <= self.revision, "no view is ahead of the store");
        let removed = self.superseded.removed_after(revision).filter_map(|removed| removed.get(key));
        let present = self.get(key).into_iter().chain(removed).find(|record| record.mod_revision() <= revision);
        present.or_else(|| SupersededRecord::at(self.superseded.of(key), revision))
    }

    /// Returns the record that `key` had at `revision`, by undoing the key's changes one by one.
    ///
    /// Returns `Some(None)` if the key did not exist, and `None` if the search gives up or the revision is unavailable.
    pub(crate) fn trace(&self, key: &Bytes, revision: u64) -> Option<Option<&Stored>> {
        if revision > self.revision || self.history.check(revision).and(self.check_not_hidden(revision)).is_err() {
            return None;
        }
        let mut record = self.get(key);
        for _ in 0..TRACED_CHANGES_MAX {
            match record {
                Some(found) if found.mod_revision() <= revision => return Some(record),
                Some(newer) => record = self.history.change_at(newer.mod_revision(), key)?.old,
                None => return (self.deletions().last_in(&KeyRange::key(key.clone())) <= revision).then_some(None),
            }
        }
        None
    }

    /// Returns the next chunk of pairs in `range` as they were at `revision`. If that is a past revision, a read view
    /// must be open at it.
    pub(crate) fn scan(&self, revision: u64, range: &KeyRange, limit: ChunkLimit, order: Order) -> Found {
        let mut found = Found { pairs: Vec::new(), next: None };
        if range.is_empty() {
            return found;
        }
        let (mut bytes, mut last) = (0, None);
        for (looked_at, (key, record)) in self.merged(revision, range, order).enumerate() {
            let record = if mutant!(ListOfAnotherRevision) { self.get(key).or(record) } else { record };
            let more = record.map_or(0, |record| key.len() + record.value().len());
            if looked_at >= limit.entries_max.max(1) || !limit.has_room(bytes, more) {
                found.next = match order {
                    Order::Ascending => Some(Key::new(key)),
                    Order::Descending => last.map(Key::new),
                };
                break;
            }
            last = Some(key);
            bytes += more;
            found.pairs.extend(record.cloned());
        }
        found
    }

    /// Counts the keys that existed in `range` at `revision`. A read view must be open at that revision.
    ///
    /// Visits at most `keys_max` keys, then returns the count and the key to resume from.
    pub(crate) fn count(&self, revision: u64, range: &KeyRange, keys_max: usize) -> (u64, Option<Key>) {
        let mut count = 0;
        if range.is_empty() {
            return (count, None);
        }
        for (looked_at, (key, record)) in self.merged(revision, range, Order::Ascending).enumerate() {
            if looked_at >= keys_max.max(1) {
                return (count, Some(Key::new(key)));
            }
            count += u64::from(record.is_some());
        }
        (count, None)
    }

    /// Iterates over the keys in `range`, including deleted keys that are still kept for read views. `range` must not
    /// be empty.
    ///
    /// Yields each key with its record at `revision`, or with `None` if the key did not exist then.
    fn merged<'a>(
        &'a self,
        revision: u64,
        range: &'a KeyRange,
        order: Order,
    ) -> impl Iterator<Item = KeyAtRevision<'a>> {
        let visible = move |record: &'a Stored| (record.key(), (record.mod_revision() <= revision).then_some(record));
        let is_before = move |a: &KeyAtRevision<'a>, b: &KeyAtRevision<'a>| order.is_before(a.0, b.0);
        let versions = order.apply(self.superseded.range(range.bounds()));
        let versions = versions.map(move |(key, versions)| (key.as_slice(), SupersededRecord::at(versions, revision)));
        let removed =
            self.superseded.removed_after(revision).map(move |pages| order.apply(pages.range(range)).map(visible));
        let past = versions.merge_by(removed.kmerge_by(is_before), is_before);
        let all = order.apply(self.live.range(range)).map(visible).merge_by(past, is_before);
        all.coalesce(|a, b| if a.0 == b.0 { Ok((a.0, a.1.or(b.1))) } else { Err((a, b)) })
    }

    /// Returns the next chunk of changes in `range`. See [`History::changes`].
    pub(crate) fn changes(&self, from: Cursor, range: &KeyRange, limit: ChunkLimit) -> Result<FoundChanges, Compacted> {
        self.history.changes(from, range, limit, self.revision)
    }

    /// Returns all changes made after `revision`.
    pub(crate) fn past(&self, revision: u64) -> Result<LaterChanges, Compacted> {
        self.history.past(revision)
    }

    pub(crate) fn history_stats(&self) -> HistoryStats {
        self.history.stats()
    }

    /// Carries over the history settings, such as the size limit, when a snapshot is installed. `self` is the
    /// snapshot's data, and `before` is the data being replaced.
    pub(crate) fn succeed(&mut self, before: &Self) {
        let last_changes = self.history.of_revision(self.revision, usize::MAX);
        self.history = before.history.anew(self.revision, self.history.deletions().clone());
        last_changes.into_iter().for_each(|changes| self.history.begin_with(self.revision, changes));
    }

    /// Clears the change history and sets its size limit to `bytes_max`.
    pub(crate) fn remember(&mut self, bytes_max: usize) {
        self.history = History::new(bytes_max, self.revision);
    }

    /// Returns the index of all key deletions.
    pub(crate) fn deletions(&self) -> &Deletions {
        self.history.deletions()
    }

    /// Returns an index of the key ranges affected by old deletions that are no longer in the change history.
    pub(crate) fn forgotten_deletions(&self) -> &Deletions {
        self.history.forgotten_deletions()
    }

    /// Temporarily exempts very large revisions from the history's size limit, so that watchers have time to read them.
    /// See [`Store::hold_large`](crate::Store::hold_large).
    pub(crate) fn hold_large(&mut self) {
        self.history.hold_large();
    }

    /// Stops exempting a very large revision from the history's size limit. Returns any segments that are evicted as a
    /// result. The caller should drop them after releasing the store lock.
    pub(crate) fn release_large(&mut self, revision: u64, deletions: &Deletions) -> Forgotten {
        self.history.release_large(revision, deletions)
    }

    /// Pins the current revision and returns it. The revision stays readable until [`Pairs::release`] is called.
    pub(crate) fn pin(&mut self) -> u64 {
        debug_assert!(self.is_committed(), "no reader sees a part of a write");
        self.superseded.pin(self.revision);
        self.revision
    }

    /// Unregisters a read view that was registered with [`Pairs::pin`].
    ///
    /// If this was the last open view, returns all old records so that the caller can drop them outside the lock. If
    /// other views remain, call [`Pairs::collect`] to free the records that they do not need.
    pub(crate) fn release(&mut self, revision: u64) -> Option<Superseded> {
        self.superseded.release(revision);
        (!self.superseded.is_pinned()).then(|| mem::take(&mut self.superseded))
    }

    /// Removes a batch of old records that no read view needs any more. See [`Superseded::collect`].
    pub(crate) fn collect(&mut self, handles_max: usize) -> Option<Collected> {
        self.superseded.collect(handles_max)
    }

    pub(crate) fn pins(&self) -> usize {
        self.superseded.pins()
    }

    pub(crate) fn len(&self) -> usize {
        self.live.totals().records
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn hash(&self) -> u128 {
        self.live.totals().hash
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.data_bytes() + self.superseded.memory_bytes()
    }

    /// Returns the memory used by live pairs, leases and kept versions, excluding old records kept for read views.
    pub(crate) fn data_bytes(&self) -> usize {
        self.live.totals().bytes + self.leases.memory_bytes() + self.versions.totals().bytes
    }

    pub(crate) fn content_bytes(&self) -> usize {
        self.live.totals().content_bytes() + self.versions.totals().content_bytes()
    }

    /// Recomputes [`Pairs::hash`] and [`Pairs::memory_bytes`] from scratch and checks the invariants.
    #[cfg(test)]
    pub(crate) fn recount(&self) -> (u128, usize) {
        let leases = self.leases.reload();
        let mut copy = crate::map::record_map::RecordMapBuilder::default();
        self.range(&KeyRange::all()).for_each(|record| copy.push(record.clone()));
        let anew = Self::from_records(copy.finish(), self.revision, leases, self.deletions().clone());
        let anew = anew.expect("every referenced lease should exist");
        assert_eq!(self.leases.recount(), (self.leases.hash(), self.leases.memory_bytes()));
        assert_eq!(anew.next_deadlines(), self.next_deadlines());
        assert!(anew.leases.iter().eq(self.leases.iter()));
        assert!(anew.leases.iter().all(|lease| anew.leases.keys(lease.id) == self.leases.keys(lease.id)));
        for prefix in self.prefixes.iter() {
            let mut size = Size::default();
            self.range(&KeyRange::prefix(prefix.rule.prefix.clone()))
                .for_each(|record| size += Size::of_record(record));
            assert_eq!(prefix.used, size, "{:?}", prefix.rule);
        }
        assert_eq!(self.history.recount(), self.history.stats());
        self.versions.check(&self.prefixes);
        (anew.hash(), anew.memory_bytes() + self.superseded.recount() + self.versions.totals().bytes)
    }
}
