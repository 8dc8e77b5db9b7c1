//! Predicts how a command will change the size of the kept versions.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::deleted::DeletedKeys;
use super::encoding::{is_repeat, record_bytes, records_of_key};
use super::{DELETED_KEYS_MAX, Versions, deleted_bytes_max};
use crate::map::size::Size;
use crate::prefixes::Prefixes;
use crate::record::Stored;

impl Versions {
    /// Returns how many bytes a write of `key` would add to its kept versions, and how many it would free.
    /// Set `is_only_change` if the command changes the key only once.
    pub(crate) fn growth(
        &self,
        key: &[u8],
        value: &[u8],
        old: Option<&Stored>,
        keep: u32,
        is_only_change: bool,
    ) -> (u64, u64) {
        let records = records_of_key(key);
        let newest = self.table.map.range(&records).next_back();
        let copied =
            old.filter(|_| newest.is_none() && keep > 1).map_or(0, |old| record_bytes(key, "", old.value().len()));
        let added = |value_bytes| record_bytes(key, &self.command.author.user, value_bytes) + copied;
        // Compare the pointers first, because in a write with `keep_value`, `value` points to the stored value.
        // Otherwise a tiny request could stall the node with a byte-by-byte comparison of a large value.
        let is_same = |current: &[u8]| std::ptr::eq(current, value) || current == value;
        let repeats = is_only_change && old.map(Stored::value).is_some_and(is_same);
        if self.are_distinct && repeats && (newest.is_some() || copied > 0) {
            return (
                added(0),
                newest.filter(|newest| is_repeat(newest)).map_or(0, |repeat| Size::of_record(repeat).bytes()),
            );
        }
        let pushed_out = self.surplus(key, keep - 1).map(|records| self.table.map.measure(&records, u64::MAX).bytes());
        // If the write sets the key back to its previous value (A, B, A), the value A is stored only once. This needs
        // at least three kept versions, because with fewer the write evicts the first A.
        let is_shared = is_only_change && keep > 2 && self.would_revert(key, value);
        (added(if is_shared { 0 } else { value.len() }), pushed_out.unwrap_or(0))
    }

    /// Returns how many bytes of kept versions are freed by deleting the pairs in `deleted`. Returns 0 if the versions
    /// would grow instead, which can happen because each deletion is stored as a version too.
    ///
    /// `is_written(key)` returns whether the same command also writes `key`.
    pub(crate) fn freed<'a>(
        &self,
        prefixes: &Prefixes,
        deleted: impl Iterator<Item = &'a Stored>,
        is_written: impl Fn(&[u8]) -> bool,
    ) -> u64 {
        let (mut freed, mut by_rule) = (0, BTreeMap::<Bytes, Vec<u64>>::new());
        for old in deleted.take(DELETED_KEYS_MAX).filter(|old| !is_written(old.key())) {
            let (key, mut sizes) = (old.key(), self.sizes(old.key()));
            freed += sizes.iter().sum::<u64>();
            sizes.extend(sizes.is_empty().then(|| record_bytes(key, "", old.value().len())));
            sizes.push(record_bytes(key, &self.command.author.user, 0));
            let first_kept = sizes.len().saturating_sub(prefixes.versions_to_keep(key) as usize);
            by_rule.entry(prefixes.longest_of(key)).or_default().extend(&sizes[first_kept..]);
        }
        let added: u64 = by_rule.values().flatten().sum();
        for (rule, new) in by_rule {
            let listed =
                || self.deleted.get(&rule).into_iter().flat_map(DeletedKeys::iter).filter(|(key, _)| !is_written(key));
            let total = listed().map(|(_, bytes)| bytes).sum::<u64>() + new.iter().sum::<u64>();
            let enough = freed + total.saturating_sub(deleted_bytes_max(prefixes, &rule));
            let mut oldest_first = listed().flat_map(|(key, _)| self.sizes(key)).chain(new);
            while freed < enough
                && let Some(evicted) = oldest_first.next()
            {
                freed += evicted;
            }
        }
        freed.saturating_sub(added)
    }

    /// Returns the size of each version of `key`, oldest first.
    /// A write that left the value unchanged counts as part of the previous version.
    fn sizes(&self, key: &[u8]) -> Vec<u64> {
        let mut sizes = Vec::new();
        for record in self.table.map.range(&records_of_key(key)) {
            let repeated = sizes.pop_if(|_| is_repeat(record)).unwrap_or(0);
            sizes.push(repeated + Size::of_record(record).bytes());
        }
        sizes
    }
}
