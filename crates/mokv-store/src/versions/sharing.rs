//! Saves space if a key is set back to its previous value. If the key's values were A, B, A, then A is stored only
//! once. This lets an undo succeed in a prefix that is close to its size limit.
//!
//! Only the newer version of A stores the value. This is safe, because a key's versions are always dropped oldest
//! first.

use std::mem;

use super::encoding::{is_repeat, records_of_key, without_value};
use super::{Version, Versions};
use crate::map::size::Size;
use crate::prefixes::Prefixes;
use crate::record::Stored;
use crate::scan::KeyRange;

impl Versions {
    /// Returns whether writing `value` would put back the value that `key` had before its last change.
    pub(super) fn would_revert(&self, key: &[u8], value: &[u8]) -> bool {
        self.change_with(key, 1, value).is_some()
    }

    /// Removes the duplicate value of each key that `revision` set back to its previous value. If the key's values were
    /// A, B, A, only the newer version of A keeps the value.
    ///
    /// Call this only at the end of a transaction, because until then another operation can change the key again.
    pub(crate) fn share_reverted(&mut self, prefixes: &mut Prefixes, revision: u64) {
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

    /// Returns the version record of `key` from `age` changes ago, if that record stores `value`. Returns `None` if
    /// `value` is empty or value sharing is disabled. See [`Versions::change`] for how changes are counted.
    pub(super) fn change_with(&self, key: &[u8], age: usize, value: &[u8]) -> Option<&Stored> {
        if !self.share_values || value.is_empty() {
            return None;
        }
        self.change(key, age).filter(|record| Version::decode(record).is_some_and(|version| version.value == value))
    }
}
