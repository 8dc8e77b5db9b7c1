//! Kept versions: the last changes of each key under a prefix that has `--keep-versions`.
//!
//! Unlike the [`history`](crate::history), kept versions are part of the replicated state, and writes to other keys
//! never push them out. Every limit in this module therefore must be the same on all nodes and in all releases.
//!
//! Invariants:
//!
//! - A key's versions skip no change of its value, and the newest one describes its current state.
//! - A repeat, which is a write of the same value, follows the version that it repeats. It does not count towards the
//!   number of versions to keep.
//! - A key is listed as deleted, under its longest prefix rule, if and only if its newest version is a deletion.

mod coverage;
mod deleted;
mod encoding;
mod forecast;
mod rehearsal;
mod sharing;
mod table;

use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::Itertools;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::units::millis;
use mokv_proto::internal;

pub(crate) use self::coverage::Coverage;
use self::deleted::DeletedKeys;
pub use self::encoding::Version;
use self::encoding::{is_deletion, is_repeat, key_of, records_before, records_of_key, records_of_range, revision_of};
pub(crate) use self::rehearsal::Rehearsal;
use self::table::Table;
pub(crate) use self::table::VersionCursor;
use crate::map::page::{SharedPage, Totals};
use crate::map::record_map::RecordMap;
use crate::map::size::Size;
use crate::prefixes::Prefixes;
use crate::record::{Record, Stored};
use crate::scan::{ChunkLimit, KeyRange};
use crate::time::cluster_time::ClusterTime;
use crate::time::deadline::{Deadline, Now};

/// Maximum number of deleted keys that keep their versions under one prefix rule. One command also records at most
/// this many deletions. The other keys that it deletes lose their versions.
pub(crate) const DELETED_KEYS_MAX: usize = if cfg!(test) { 20 } else { 10_000 };

/// Maximum total size of the versions of deleted keys under one prefix rule. One command also copies at most this much
/// of the values that were written before versions were kept.
pub(crate) const DELETED_BYTES_MAX: u64 = 64 << 20;

/// The kept versions of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptVersions {
    /// The store's revision at the time of the read.
    pub revision: u64,
    /// Number of versions that the key's prefix keeps, or 0 if it keeps none.
    pub keep: u32,
    /// The versions, newest first.
    pub versions: Vec<Version>,
}

impl Version {
    /// Returns the key's record after this change, or `None` for a deletion.
    ///
    /// A version does not store the deadline of a relative TTL, so the record gets `now` as a stand-in for that
    /// deadline.
    pub(crate) fn record(&self, now: ClusterTime) -> Option<Record> {
        let Self { create_revision, revision: mod_revision, version, lease_id, .. } = *self;
        let deadline = match self.expires_at_ms {
            0 => (self.ttl_ms > 0).then_some(now.into()),
            unix_ms => Some(Deadline::Absolute(unix_ms)),
        };
        (!self.is_deletion()).then(|| Record {
            value: self.value.clone(),
            create_revision,
            mod_revision,
            version,
            lease_id,
            deadline,
        })
    }
}

/// What a version records about the command that made the change.
#[derive(Debug, Clone, Default)]
pub(crate) struct Author {
    pub(crate) user: String,
    /// Unix time in milliseconds, or 0 if it is unknown.
    pub(crate) time_ms: u64,
    /// Whether the command deletes expired keys or leases.
    pub(crate) is_expiry: bool,
}

/// The kept versions of all keys.
#[derive(Default)]
pub(crate) struct Versions {
    table: Table,
    /// The deleted keys, by their longest prefix rule. Before the rules are loaded, all are under the empty prefix.
    deleted: BTreeMap<Bytes, DeletedKeys>,
    command: Applying,
    pub(crate) coverage: Coverage,
    /// Whether these rules apply, which they do from [`BASE_LEVEL`](crate::features::BASE_LEVEL) on:
    ///
    /// - Writing the same value again does not evict an older version.
    /// - A version includes the key's absolute deadline.
    /// - Deleting keys can evict versions. Writes in the same transaction may use the space that this frees.
    pub(crate) are_distinct: bool,
    /// Whether a value is stored only once if a key is set back to it. True from the same level on.
    pub(crate) share_values: bool,
    /// Whether the evidence of dropped writes survives if a transaction changes a key twice (see `inherit_drops`).
    /// True from [`BASE_LEVEL`](crate::features::BASE_LEVEL) on.
    pub(crate) mark_drops: bool,
    /// The keys that the current revision may have set back to their previous values. At the end of the transaction,
    /// `share_reverted` removes the duplicate values from their versions.
    reverted: Vec<Bytes>,
}

/// The command that is being applied, and how much work it has caused.
#[derive(Default)]
struct Applying {
    author: Author,
    now: Now,
    deletions: usize,
    copied_bytes: u64,
}

impl Versions {
    /// Sets the author of the versions that the next command creates.
    pub(crate) fn begin(&mut self, author: Author, now: Now) {
        self.command = Applying { author, now, ..Applying::default() };
    }

    /// Records that a key was written or deleted at `revision`, if its prefix keeps versions.
    pub(crate) fn record(
        &mut self,
        prefixes: &mut Prefixes,
        revision: u64,
        new: Option<&Stored>,
        old: Option<&Stored>,
    ) {
        let Some(key) = new.or(old).map(Stored::key) else { return };
        let keep = prefixes.versions_to_keep(key);
        if keep == 0 {
            return;
        }
        let has_versions = self.unlist(prefixes, key);
        self.command.deletions += usize::from(new.is_none());
        if new.is_none() && self.command.deletions > DELETED_KEYS_MAX {
            self.coverage.lost_keys.note(key, revision);
            return self.remove(prefixes, key, &records_of_key(key));
        }
        // If a transaction deletes a key and writes it again, only the write is kept as a version. Record that the
        // deletion has no version.
        if old.is_none() && self.newest(key) == Some((revision, true)) {
            self.coverage.lost_keys.note(key, revision);
        }
        // A value from before the rule has no version yet. Keep it, although its time and user are unknown.
        if let Some(old) = old.filter(|_| !has_versions && keep > 1 && self.command.copied_bytes < DELETED_BYTES_MAX) {
            self.command.copied_bytes += old.value().len() as u64;
            self.insert(prefixes, key, &self.version_of(old), revision);
        }
        let Author { user, time_ms, is_expiry } = self.command.author.clone();
        let change = new.map(|new| self.version_of(new)).unwrap_or_default();
        let mut change = Version { revision, user, time_ms, is_expiry, ..change };
        if self.mark_drops && self.newest(key).is_some_and(|(newest, _)| newest == revision) {
            self.inherit_drops(key, &mut change);
        }
        if self.are_distinct && new.map(Stored::value) == old.map(Stored::value) {
            self.make_repeat(prefixes, key, &mut change);
        }
        self.insert(prefixes, key, &change, revision);
        if self.change_with(key, 2, &change.value).is_some() {
            self.reverted.push(Bytes::copy_from_slice(key));
        }
        if !change.is_repeat && !mutant!(VersionsNeverDropped) {
            self.trim(prefixes, key, keep);
        }
        self.list(prefixes, key);
        if new.is_none() {
            self.evict_deleted(prefixes, &prefixes.longest_of(key));
        }
    }

    /// Prepares `change` to overwrite the newest version of `key`. That version may be the only evidence that earlier
    /// writes were dropped, so this copies the evidence into the flags of `change`.
    fn inherit_drops(&self, key: &[u8], change: &mut Version) {
        let versions = self.table.map.range(&records_of_key(key)).rev().filter_map(Version::decode).next_tuple();
        if let Some((overwritten, previous)) = versions {
            change.hides_write = overwritten.has_dropped_write_after(&previous);
            change.hides_expiry_change = overwritten.hides_expiry_change;
        }
    }

    /// Marks `change` as a repeat, meaning a write that left the value unchanged, and omits its value. Drops the newest
    /// version of `key` if that is also a repeat.
    fn make_repeat(&mut self, prefixes: &mut Prefixes, key: &[u8], change: &mut Version) {
        let last_two: Vec<Stored> = self.table.map.range(&records_of_key(key)).rev().take(2).cloned().collect();
        let mut versions = last_two.iter().filter_map(Version::decode);
        // Do not mark `change` as a repeat if the same transaction has already stored the value in the newest version.
        // `change` will overwrite that version, so the value would be lost.
        let Some(newest) = versions.next().filter(|newest| newest.is_repeat || newest.revision < change.revision)
        else {
            return;
        };
        (change.is_repeat, change.value) = (true, Bytes::new());
        if let Some(repeated) = versions.next().filter(|_| newest.is_repeat) {
            change.hides_expiry_change = newest.hides_expiry_change || newest.expires() != repeated.expires();
            self.remove(prefixes, key, &KeyRange::key(last_two[0].key().to_vec()));
        }
    }

    /// Records that all keys of `live` within `range` are about to be deleted at `revision`.
    pub(crate) fn record_range(&mut self, prefixes: &mut Prefixes, revision: u64, range: &KeyRange, live: &RecordMap) {
        for kept in prefixes.kept_within(range) {
            for old in live.range(&kept) {
                if self.command.deletions >= DELETED_KEYS_MAX {
                    self.coverage.lost_ranges.note_range(&kept, revision);
                    self.remove_keys(prefixes, &kept.clone().starting_at(Bytes::copy_from_slice(old.key())));
                    break;
                }
                self.record(prefixes, revision, None, Some(old));
            }
        }
    }

    /// Drops all versions of `key` except the newest, and returns their number.
    pub(crate) fn purge(&mut self, prefixes: &mut Prefixes, key: &[u8]) -> u64 {
        let before = self.len();
        self.unlist(prefixes, key);
        self.trim(prefixes, key, 1);
        self.list(prefixes, key);
        before - self.len()
    }

    /// Adapts the versions to new rules. `changed` lists the prefixes whose rules were added, changed or removed.
    pub(crate) fn follow_rules(&mut self, prefixes: &mut Prefixes, changed: &[Bytes]) {
        if changed.is_empty() {
            return;
        }
        for keys in prefixes.not_kept() {
            self.remove_keys(prefixes, &keys);
        }
        let is_affected = |rule: &Bytes| changed.iter().any(|other| rule.starts_with(other) || other.starts_with(rule));
        let affected: Vec<Bytes> = self.deleted.keys().filter(|rule| is_affected(rule)).cloned().collect();
        let affected: Vec<DeletedKeys> = affected.iter().filter_map(|rule| self.deleted.remove(rule)).collect();
        for (deleted, bytes) in affected.into_iter().flat_map(DeletedKeys::into_entries) {
            self.deleted.entry(prefixes.longest_of(&deleted.1)).or_default().insert(deleted, bytes);
        }
        for rule in self.deleted.keys().cloned().collect::<Vec<_>>() {
            self.evict_deleted(prefixes, &rule);
        }
    }

    pub(crate) fn records_mut(&mut self) -> &mut RecordMap {
        &mut self.table.map
    }

    /// Returns the versions of `key`, newest first.
    pub(crate) fn of_key(&self, key: &[u8]) -> Vec<Version> {
        Version::decode_all(self.table.map.range(&records_of_key(key))).into_iter().rev().collect()
    }

    /// Returns the first key in `keys` that has versions.
    pub(crate) fn first_key(&self, keys: &KeyRange) -> Option<Bytes> {
        self.table.map.range(&records_of_range(keys)).next().map(key_of)
    }

    /// Returns the number and size of the versions of the keys in `keys`.
    pub(crate) fn measure(&self, keys: &KeyRange) -> Size {
        self.table.map.measure(&records_of_range(keys), u64::MAX)
    }

    pub(crate) fn len(&self) -> u64 {
        self.totals().records as u64
    }

    pub(crate) fn totals(&self) -> Totals {
        self.table.map.totals()
    }

    /// Returns the records that were dropped. Freeing them can be slow, so do that after releasing the store lock.
    pub(crate) fn take_discarded(&mut self) -> Vec<SharedPage> {
        self.table.take_discarded()
    }

    /// Begins to read all records for a snapshot. `revision` must be the store's current revision.
    pub(crate) fn open(&mut self, revision: u64) -> VersionCursor {
        self.table.open(revision)
    }

    /// Returns the cursor's next records, or `None` after the last ones.
    pub(crate) fn read(&self, cursor: &mut VersionCursor, limit: ChunkLimit) -> Option<Vec<Stored>> {
        self.table.read(cursor, limit)
    }

    /// Adds a record from a snapshot or a backup. Returns `false` if it is malformed. After the last record, call
    /// [`Versions::finish_loading`].
    pub(crate) fn load(&mut self, record: &internal::Pair) -> bool {
        let record = Stored::from(record);
        let is_valid = Version::decode(&record).is_some();
        if is_valid {
            self.table.insert(&record);
        }
        is_valid
    }

    /// Lists the deleted keys among the loaded records.
    pub(crate) fn finish_loading(&mut self) {
        let all = KeyRange::all();
        let keys: Vec<Bytes> = self.table.map.range(&all).filter(|record| is_deletion(record)).map(key_of).collect();
        self.deleted.clear();
        keys.iter().for_each(|key| self.list(&Prefixes::default(), key));
    }

    /// Describes the write that made `record`, without its time and user.
    fn version_of(&self, record: &Stored) -> Version {
        let meta = record.meta();
        let remaining = |deadline: Deadline| millis(deadline.remaining(self.command.now)).max(1);
        let deadline = Deadline::from_wire(meta.ends.deadline_ms);
        Version {
            revision: meta.mod_revision,
            value: Bytes::from_owner(record.clone()),
            create_revision: meta.create_revision,
            version: meta.version,
            lease_id: meta.ends.lease_id,
            ttl_ms: deadline.map_or(0, remaining),
            expires_at_ms: deadline.and_then(Deadline::unix_ms).filter(|_| self.are_distinct).unwrap_or(0),
            ..Version::default()
        }
    }

    /// Adds a version. It replaces one of the same revision, so a transaction leaves only its last change of a key.
    fn insert(&mut self, prefixes: &mut Prefixes, key: &[u8], version: &Version, added: u64) {
        let record = version.encode(key, added);
        let replaced = self.table.insert(&record);
        prefixes.note_versions(key, Size::of_record(&record), replaced);
    }

    /// Drops all but the newest `keep` versions of `key`.
    fn trim(&mut self, prefixes: &mut Prefixes, key: &[u8], keep: u32) {
        if let Some(records) = self.surplus(key, keep) {
            self.remove(prefixes, key, &records);
        }
    }

    /// Returns the range of records that are older than the newest `keep` versions of `key`, if there are any.
    fn surplus(&self, key: &[u8], keep: u32) -> Option<KeyRange> {
        let (records, mut left) = (records_of_key(key), keep);
        let newest_dropped = self.table.map.range(&records).rfind(|record| {
            let is_dropped = left == 0;
            left = left.saturating_sub((!is_repeat(record)).into());
            is_dropped
        })?;
        Some(records_before(key, revision_of(newest_dropped) + 1))
    }

    /// Drops `records`, which are versions of `key`.
    fn remove(&mut self, prefixes: &mut Prefixes, key: &[u8], records: &KeyRange) {
        if let Some(deletion) = self.table.map.range(records).rfind(|record| is_deletion(record)) {
            self.coverage.lost_keys.note(key, revision_of(deletion));
        }
        prefixes.note_versions(key, Size::default(), self.table.remove(records));
    }

    /// Drops all versions of the keys in `keys`, a page at a time.
    fn remove_keys(&mut self, prefixes: &mut Prefixes, keys: &KeyRange) {
        let records = records_of_range(keys);
        if self.table.map.range(&records).next().is_none() {
            return;
        }
        prefixes.remove_versions(keys, |keys| self.measure(keys));
        self.table.remove(&records);
        let overlaps = |rule: &Bytes| !KeyRange::prefix(rule.clone()).within(keys).is_empty();
        self.deleted.iter_mut().filter(|(rule, _)| overlaps(rule)).for_each(|(_, listed)| listed.remove_range(keys));
    }

    fn newest(&self, key: &[u8]) -> Option<(u64, bool)> {
        self.table.map.range(&records_of_key(key)).next_back().map(|newest| (revision_of(newest), is_deletion(newest)))
    }

    /// Adds `key` to the deleted keys if its newest version is a deletion.
    fn list(&mut self, prefixes: &Prefixes, key: &[u8]) {
        if let Some((revision, true)) = self.newest(key) {
            let bytes = self.table.map.measure(&records_of_key(key), u64::MAX).bytes();
            let listed = self.deleted.entry(prefixes.longest_of(key)).or_default();
            listed.insert((revision, Bytes::copy_from_slice(key)), bytes);
        }
    }

    /// Removes `key` from the deleted keys. Returns whether it has any versions.
    fn unlist(&mut self, prefixes: &Prefixes, key: &[u8]) -> bool {
        let newest = self.newest(key);
        if let Some((revision, true)) = newest
            && let Some(listed) = self.deleted.get_mut(&prefixes.longest_of(key))
        {
            listed.remove(&(revision, Bytes::copy_from_slice(key)));
        }
        newest.is_some()
    }

    /// Drops the oldest versions of the keys that were deleted first, until the deleted keys of `rule` fit their limits.
    fn evict_deleted(&mut self, prefixes: &mut Prefixes, rule: &Bytes) {
        let bytes_max = deleted_bytes_max(prefixes, rule);
        while let Some(listed) = self.deleted.get_mut(rule)
            && (listed.len() > DELETED_KEYS_MAX || listed.bytes() > bytes_max)
            && let Some(oldest) = listed.oldest().cloned()
        {
            let mut excess = if listed.len() > DELETED_KEYS_MAX { u64::MAX } else { listed.bytes() - bytes_max };
            listed.remove(&oldest);
            let (key, all) = (&oldest.1, records_of_key(&oldest.1));
            let first_kept = self.table.map.range(&all).find(|record| {
                let is_kept = excess == 0 && !is_repeat(record);
                excess = excess.saturating_sub(Size::of_record(record).bytes());
                is_kept
            });
            let dropped = first_kept.map_or(all.clone(), |first| records_before(key, revision_of(first)));
            self.remove(prefixes, key, &dropped);
            self.list(prefixes, key);
        }
    }

    /// Checks the list of deleted keys and the sizes in `prefixes` against the records.
    #[cfg(test)]
    pub(crate) fn check(&self, prefixes: &Prefixes) {
        let mut anew = Self::default();
        for record in self.table.map.range(&KeyRange::all()) {
            assert!(prefixes.versions_to_keep(&key_of(record)) > 0);
            anew.table.insert(record);
        }
        self.table.map.range(&KeyRange::all()).for_each(|record| anew.list(prefixes, &key_of(record)));
        assert!(anew.deleted.iter().eq(self.deleted.iter().filter(|(_, listed)| listed.len() > 0)));
        assert!(self.deleted.values().all(|listed| listed.len() <= DELETED_KEYS_MAX));
        for prefix in prefixes.iter() {
            assert_eq!(prefix.versions, self.measure(&KeyRange::prefix(prefix.rule.prefix.clone())));
        }
    }
}

/// Returns the size limit for the kept versions of deleted keys under the prefix `rule`.
///
/// The result is at most half of the prefix's own size limit. Otherwise the versions of deleted keys could fill the
/// prefix, and deleting keys would free no space.
fn deleted_bytes_max(prefixes: &Prefixes, rule: &[u8]) -> u64 {
    let limits = prefixes.of_key(rule).map(|prefix| prefix.rule.max_bytes).filter(|max| *max > 0);
    limits.map(|max| max / 2).fold(DELETED_BYTES_MAX, u64::min)
}
