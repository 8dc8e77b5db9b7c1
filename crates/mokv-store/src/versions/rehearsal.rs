//! Applies changes to a private copy of some keys' versions, to measure exactly how much they would add or free.

use std::collections::BTreeSet;

use bytes::Bytes;
use mokv_proto::internal::PrefixRule;

use super::deleted::DeletedKeys;
use super::encoding::{key_of, records_of_key};
use super::{Author, Versions};
use crate::map::size::Size;
use crate::prefixes::Prefixes;
use crate::record::Stored;
use crate::record::meta::Meta;
use crate::time::deadline::Now;

/// Memory overhead of one copied record, in bytes. Excludes the value, which is usually shared with the store.
const RECORD_BYTES: usize = 64;

/// A scratch copy of kept versions, for a dry run of a series of changes.
///
/// A written key's versions are discarded after the write, because they affect no other key. A deleted key's versions
/// stay in the copy, because a later deletion of another key can evict them.
pub(crate) struct Rehearsal {
    versions: Versions,
    prefixes: Prefixes,
    author: Author,
    revision: u64,
    /// The prefixes whose deleted keys have already been copied from the store, with all their versions.
    copied_rules: BTreeSet<Bytes>,
    /// Total size in bytes of the versions that simulated deletions have created. These need extra memory, whereas the
    /// versions that were copied from the store share its memory.
    created_bytes: usize,
}

impl Rehearsal {
    /// Creates an empty copy with the same settings as `real`. All changes are attributed to `user`.
    pub(crate) fn new(real: &Versions, rules: Vec<PrefixRule>, user: String) -> Self {
        let mut prefixes = Prefixes::default();
        prefixes.replace(&rules, |_| Default::default());
        Self {
            versions: Versions {
                are_distinct: real.are_distinct,
                share_values: real.share_values,
                ..Versions::default()
            },
            prefixes,
            author: Author { user, ..Author::default() },
            revision: 0,
            copied_rules: BTreeSet::new(),
            created_bytes: 0,
        }
    }

    /// Returns the records that must still be copied from `real` to simulate the next change of `key`.
    pub(crate) fn missing_records(&mut self, real: &Versions, key: &[u8], is_deletion: bool) -> Vec<Stored> {
        let rule = self.prefixes.longest_of(key);
        let mut keys = Vec::new();
        if is_deletion && self.copied_rules.insert(rule.clone()) {
            keys.extend(real.deleted.get(&rule).into_iter().flat_map(DeletedKeys::iter).map(|(key, _)| &key[..]));
        }
        let is_copied = self.copied_rules.contains(&rule) && matches!(real.newest(key), Some((_, true)));
        keys.extend((!is_copied).then_some(key));
        keys.into_iter().flat_map(|key| Vec::from_iter(real.table.map.range(&records_of_key(key)).cloned())).collect()
    }

    /// Adds the result of [`Rehearsal::missing_records`] to the copy. `revision` is the store's current revision.
    pub(crate) fn copy(&mut self, records: &[Stored], revision: u64) {
        self.revision = self.revision.max(revision);
        for of_key in records.chunk_by(|one, next| key_of(one) == key_of(next)) {
            let key = key_of(&of_key[0]);
            self.versions.unlist(&self.prefixes, &key);
            for record in of_key {
                let replaced = self.versions.table.insert(record);
                self.prefixes.note_versions(&key, Size::of_record(record), replaced);
            }
            self.versions.list(&self.prefixes, &key);
        }
    }

    /// Simulates a write of `key`, or a deletion if `value` is `None`.
    /// Returns the change in the total size of all versions, in bytes.
    pub(crate) fn change(&mut self, key: &[u8], value: Option<&[u8]>, old: Option<&Stored>) -> i64 {
        let before = self.bytes();
        if let Some(old) = old.filter(|_| value.is_none() && self.versions.newest(key).is_none()) {
            self.created_bytes += old.value().len();
        }
        self.revision += 1;
        let meta = Meta { create_revision: self.revision, mod_revision: self.revision, version: 1, ..Meta::default() };
        let new = value.map(|value| Stored::new(key, value, meta));
        self.versions.begin(self.author.clone(), Now::default());
        self.versions.record(&mut self.prefixes, self.revision, new.as_ref(), old);
        self.versions.share_reverted(&mut self.prefixes, self.revision);
        let growth = self.bytes() - before;
        if new.is_some() {
            self.versions.remove(&mut self.prefixes, key, &records_of_key(key));
        }
        drop(self.versions.take_discarded());
        growth
    }

    fn bytes(&self) -> i64 {
        Size::of_totals(&self.versions.totals()).bytes().cast_signed()
    }

    /// Estimates the memory that the copy takes in addition to the store.
    pub(crate) fn memory_bytes(&self) -> usize {
        let totals = self.versions.totals();
        RECORD_BYTES * totals.records + totals.key_bytes + totals.value_bytes.min(self.created_bytes)
    }
}
