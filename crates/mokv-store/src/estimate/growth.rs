//! Predicts how much a write would add to the store, and whether it would exceed the limits of a prefix.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_proto::internal::{self, PrefixFull, Txn, txn_op};

use crate::access::KeySet;
use crate::command::Op;
use crate::map::size::Size;
use crate::pairs::Pairs;
use crate::prefixes::Prefix;
use crate::scan::KeyRange;
use crate::writes::holds;

/// Maximum memory overhead of a key-value pair, an old version or a lease, in bytes.
const OVERHEAD_BYTES: u64 = 256;

/// Maximum length of a number that an increment stores.
const NUMBER_BYTES: usize = 20;

/// What a command will change.
#[derive(Default)]
struct Changes<'a> {
    /// The keys that the command may write, each with its longest new value.
    written: BTreeMap<&'a Bytes, Cow<'a, [u8]>>,
    /// The keys that it is certain to delete.
    deleted: KeySet,
    /// The keys that the command may write without changing their values. Such a write can still add a version.
    touched: Vec<&'a Bytes>,
    /// The keys that the command may write more than once.
    rewritten: BTreeSet<&'a Bytes>,
}

impl Pairs {
    /// Returns the first prefix limit that `op` would exceed.
    pub(crate) fn full_prefix(&self, op: &Op) -> Option<PrefixFull> {
        if self.prefixes.is_empty() {
            return None;
        }
        let changes = self.changes_of(op);
        let mut grown = BTreeMap::<&Bytes, (&Prefix, Size, Size)>::new();
        for (key, value) in &changes.written {
            let (version_bytes, pushed_out_bytes) = match self.prefixes.versions_to_keep(key) {
                0 => (0, 0),
                keep => self.versions.growth(key, value, self.get(key), keep, changes.is_only_change(key)),
            };
            for prefix in self.prefixes.of_key(key) {
                let (_, added, replaced) =
                    grown.entry(&prefix.rule.prefix).or_insert((prefix, Size::default(), Size::default()));
                *added += Size::of_pair(key, value.len());
                added.value_bytes += version_bytes;
                replaced.value_bytes += pushed_out_bytes;
                *replaced +=
                    self.get(key).filter(|_| !changes.deleted.contains(key)).map(Size::of_record).unwrap_or_default();
            }
        }
        grown.into_values().find_map(|(prefix, added, mut removed)| {
            // Measure the deleted ranges only if the write does not fit without them.
            prefix.exceeded(added, removed)?;
            let keys = KeyRange::prefix(prefix.rule.prefix.clone());
            let ranges: Vec<KeyRange> =
                changes.deleted.ranges().iter().map(|range| keys.clone().within(range)).collect();
            ranges.iter().for_each(|range| removed += self.measure(range, u64::MAX));
            if self.versions.are_distinct {
                prefix.exceeded(added, removed)?;
                let kept: Vec<KeyRange> = ranges.iter().flat_map(|range| self.prefixes.kept_within(range)).collect();
                let written: BTreeSet<&[u8]> = changes.written.keys().map(|key| &key[..]).collect();
                let deleted = kept.iter().flat_map(|range| self.range(range));
                removed.value_bytes += self.versions.freed(&self.prefixes, deleted, |key| written.contains(key));
            }
            prefix.exceeded(added, removed)
        })
    }

    /// Returns the net number of bytes that `op` would add to the current store, or 0 if the store would not grow.
    pub(crate) fn growth(&self, op: &Op) -> u64 {
        if matches!(op, Op::GrantLease(_)) {
            return OVERHEAD_BYTES;
        }
        let memory = |size: Size| size.bytes() + size.keys * OVERHEAD_BYTES;
        let changes = self.changes_of(op);
        let (mut added, mut removed) = (0, 0);
        for (key, value) in &changes.written {
            let old = self.get(key);
            added += memory(Size::of_pair(key, value.len()));
            removed += old.filter(|_| !changes.deleted.contains(key)).map(Size::of_record).map_or(0, memory);
            if let keep @ 1.. = self.prefixes.versions_to_keep(key) {
                let (version_bytes, pushed_out_bytes) =
                    self.versions.growth(key, value, old, keep, changes.is_only_change(key));
                added += version_bytes;
                removed += pushed_out_bytes;
            }
        }
        for range in changes.deleted.ranges() {
            if added > removed {
                removed += memory(self.measure(range, u64::MAX));
            }
        }
        added.saturating_sub(removed)
    }

    fn changes_of<'a>(&'a self, op: &'a Op) -> Changes<'a> {
        let mut changes = Changes::default();
        match op {
            Op::Set(set) if holds(set.condition.as_ref(), self.get(&set.key)) => changes.set(set),
            Op::Increment(increment) => {
                let number = self.incremented(increment).ok();
                changes.written.extend(number.map(|number| (&increment.key, number.to_string().into_bytes().into())));
            }
            Op::Txn(txn) => self.add_branch(txn, txn.planned, &mut changes),
            _ => {}
        }
        for key in changes.touched.iter().filter(|key| self.prefixes.versions_to_keep(key) > 0) {
            if let Some(current) = self.get(key) {
                changes.written.entry(key).or_insert(current.value().into());
            }
        }
        changes
    }

    /// Adds the changes of the branch that the transaction will take.
    fn add_branch<'a>(&self, txn: &'a Txn, is_planned: bool, changes: &mut Changes<'a>) {
        for op in self.branch(txn, is_planned) {
            match &op.op {
                Some(txn_op::Op::Set(set)) => changes.set(set),
                Some(txn_op::Op::Delete(delete)) => changes.deleted.add(KeyRange::key(delete.key.clone())),
                Some(txn_op::Op::DeleteRange(range)) => {
                    changes.deleted.add(KeyRange::of_bounds(&range.start, &range.end));
                }
                Some(txn_op::Op::Txn(nested)) if is_planned || nested.compare.is_empty() => {
                    self.add_branch(nested, is_planned, changes)
                }
                // The branch of this nested transaction depends on the operations before it, so assume the worst.
                Some(txn_op::Op::Txn(nested)) => changes.set_all(nested),
                // Ignore the space that `DeleteKeys` frees. Its transaction never has another write that could use the
                // space.
                Some(txn_op::Op::DeleteKeys(_) | txn_op::Op::Get(_) | txn_op::Op::Scan(_)) | None => {}
            }
        }
    }
}

/// Returns an upper bound on the bytes that `op` adds to the store. The bound holds even if other writes are applied
/// first.
///
/// If a key keeps old versions, a write may also copy the current pair into a version. The closure `kept_bytes` returns
/// the size of that copy, or `None` if the key keeps no versions.
pub(crate) fn growth_max(op: &Op, value_bytes_max: usize, kept_bytes: impl Fn(&[u8]) -> Option<u64>) -> u64 {
    // `value_bytes` is `None` for a write that keeps the key's current value. Assume the largest allowed value in that
    // case, because another write may change the key before this one is applied.
    let of_key = |key: &[u8], value_bytes: Option<usize>| {
        let pair_bytes = |value_bytes: usize| (key.len() + value_bytes) as u64 + OVERHEAD_BYTES;
        let version_bytes =
            kept_bytes(key).map_or(0, |copied| copied + pair_bytes(value_bytes.unwrap_or(value_bytes_max)));
        value_bytes.map_or(0, pair_bytes) + version_bytes
    };
    let of_set = |set: &internal::Set| of_key(&set.key, (!set.keep_value).then_some(set.value.len()));
    match op {
        Op::Set(set) => of_set(set),
        Op::Increment(increment) => of_key(&increment.key, Some(NUMBER_BYTES)),
        Op::Txn(txn) => larger_branch(txn, &of_set),
        Op::GrantLease(_) => OVERHEAD_BYTES,
        // Other commands are exempt from the quota. Opening a session is exempt too, because a client needs a session
        // to delete keys.
        _ => 0,
    }
}

/// Returns how many bytes the larger branch of `txn` adds. `of_set` returns the bytes that one `Set` operation adds.
fn larger_branch(txn: &Txn, of_set: &impl Fn(&internal::Set) -> u64) -> u64 {
    let of_op = |op: &internal::TxnOp| match &op.op {
        Some(txn_op::Op::Set(set)) => of_set(set),
        Some(txn_op::Op::Txn(nested)) => larger_branch(nested, of_set),
        _ => 0,
    };
    txn.then.iter().map(of_op).sum::<u64>().max(txn.otherwise.iter().map(of_op).sum())
}

impl<'a> Changes<'a> {
    /// Returns whether the command writes only one value to `key`, and does not delete it.
    fn is_only_change(&self, key: &Bytes) -> bool {
        !self.rewritten.contains(key) && !self.deleted.contains(key)
    }

    fn set(&mut self, set: &'a internal::Set) {
        if set.keep_value {
            self.touched.push(&set.key);
        } else {
            self.rewritten.extend(self.written.contains_key(&set.key).then_some(&set.key));
            let longest = self.written.entry(&set.key).or_default();
            if set.value.len() >= longest.len() {
                *longest = set.value[..].into();
            }
        }
    }

    /// Adds the sets of both branches, at any depth.
    fn set_all(&mut self, txn: &'a Txn) {
        for op in txn.then.iter().chain(&txn.otherwise) {
            match &op.op {
                Some(txn_op::Op::Set(set)) => self.set(set),
                Some(txn_op::Op::Txn(nested)) => self.set_all(nested),
                _ => {}
            }
        }
    }
}
