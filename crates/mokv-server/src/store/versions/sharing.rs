//! Stores a value only once if a write reverts a key to it (A, B, A), so that an undo fits into a nearly full prefix.
//!
//! Only the newer of the two versions stores the value. This is safe, because a key's versions are always dropped
//! oldest first.

use std::mem;

use super::encoding::{is_repeat, records_of_key, without_value};
use super::{Version, Versions};
use crate::store::map::size::Size;
use crate::store::prefixes::Prefixes;
use crate::store::record::Stored;
use crate::store::scan::KeyRange;

impl Versions {
    /// Returns whether writing `value` would put back the value that `key` had before its last change.
    pub(super) fn would_revert(&self, key: &[u8], value: &[u8]) -> bool {
        self.change_with(key, 1, value).is_some()
    }

    /// For each key that `revision` reverted (A, B, A), removes the value from the older version of A.
    ///
    /// Call this only at the end of a transaction, because until then another operation can change the key again.
    pub(in crate::store) fn share_reverted(&mut self, prefixes: &mut Prefixes, revision: u64) {
        for key in mem::take(&mut self.reverted) {
            let Some(newest) = self.change(&key, 0).and_then(Version::decode) else { continue };
            let Some(older) = self.change_with(&key, 2, &newest.value) else { continue };
            let shared = without_value(older, newest.value.len(), revision);
            // Remove and reinsert instead of overwriting, because only `remove` preserves the old record for a snapshot
            // in progress.
            let dropped = self.table.remove(&KeyRange::key(shared.key().to_vec()));
            self.table.insert(&shared);
            prefixes.note_versions(&key, Size::of_record(&shared), dropped);
        }
    }

    /// Returns the version record of `key` from `age` changes ago, where 0 is the newest. Writes that left the value
    /// unchanged are not counted.
    fn change(&self, key: &[u8], age: usize) -> Option<&Stored> {
        self.table.map.range(&records_of_key(key)).rev().filter(|record| !is_repeat(record)).nth(age)
    }

    /// Like [`Versions::change`], but returns the record only if it stores `value`. Returns `None` if `value` is empty
    /// or value sharing is disabled.
    pub(super) fn change_with(&self, key: &[u8], age: usize, value: &[u8]) -> Option<&Stored> {
        if !self.share_values || value.is_empty() {
            return None;
        }
        self.change(key, age).filter(|record| Version::decode(record).is_some_and(|version| version.value == value))
    }
}
