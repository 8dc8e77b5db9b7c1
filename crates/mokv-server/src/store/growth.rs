//! Says, before a write runs, what it would add to the store, and whether it would exceed the limits of a prefix.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_proto::internal::{self, PrefixFull, Txn, txn_op};

use super::access::KeySet;
use super::command::Op;
use super::map::size::Size;
use super::pairs::Pairs;
use super::prefixes::Prefix;
use super::scan::KeyRange;
use super::writes::holds;

/// Memory that a pair, a kept version or a lease takes apart from its key and value, at most.
const OVERHEAD_BYTES: u64 = 256;

/// Maximum length of a number that an increment stores.
const NUMBER_BYTES: usize = 20;

/// What a command will change.
#[derive(Default)]
struct Changes<'a> {
    /// The keys that it may write, each with the length of its new value.
    written: BTreeMap<&'a Bytes, usize>,
    /// The keys that it is certain to delete.
    deleted: KeySet,
    /// The keys that it may write without changing their values. Each such write still adds a kept version.
    touched: Vec<&'a Bytes>,
}

impl Pairs {
    /// Returns the first prefix limit that `op` would exceed.
    pub(super) fn full_prefix(&self, op: &Op) -> Option<PrefixFull> {
        if self.prefixes.is_empty() {
            return None;
        }
        let changes = self.changes_of(op);
        let mut grown = BTreeMap::<&Bytes, (&Prefix, Size, Size)>::new();
        for (key, value_bytes) in &changes.written {
            let (version_bytes, pushed_out_bytes) = match self.prefixes.versions_to_keep(key) {
                0 => (0, 0),
                keep => self.versions.growth(key, *value_bytes, self.get(key), keep),
            };
            for prefix in self.prefixes.of_key(key) {
                let (_, added, replaced) =
                    grown.entry(&prefix.rule.prefix).or_insert((prefix, Size::default(), Size::default()));
                *added += Size::of_pair(key, *value_bytes);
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
            changes
                .deleted
                .ranges()
                .iter()
                .for_each(|range| removed += self.measure(&keys.clone().within(range), u64::MAX));
            prefix.exceeded(added, removed)
        })
    }

    /// Returns the bytes that `op` would add to the store as it is now, or 0 if it frees as much as it takes.
    pub(super) fn growth(&self, op: &Op) -> u64 {
        if matches!(op, Op::GrantLease(_)) {
            return OVERHEAD_BYTES;
        }
        let memory = |size: Size| size.bytes() + size.keys * OVERHEAD_BYTES;
        let changes = self.changes_of(op);
        let (mut added, mut removed) = (0, 0);
        for (key, value_bytes) in &changes.written {
            let old = self.get(key);
            added += memory(Size::of_pair(key, *value_bytes));
            removed += old.filter(|_| !changes.deleted.contains(key)).map(Size::of_record).map_or(0, memory);
            if let keep @ 1.. = self.prefixes.versions_to_keep(key) {
                let (version_bytes, pushed_out_bytes) = self.versions.growth(key, *value_bytes, old, keep);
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

    fn changes_of<'a>(&self, op: &'a Op) -> Changes<'a> {
        let mut changes = Changes::default();
        match op {
            Op::Set(set) if holds(set.condition.as_ref(), self.get(&set.key)) => changes.set(set),
            Op::Increment(increment) => {
                let number = self.incremented(increment).ok();
                changes.written.extend(number.map(|number| (&increment.key, number.to_string().len())));
            }
            Op::Txn(txn) => self.add_branch(txn, txn.planned, &mut changes),
            _ => {}
        }
        for key in changes.touched.iter().filter(|key| self.prefixes.versions_to_keep(key) > 0) {
            if let Some(current) = self.get(key) {
                changes.written.entry(key).or_insert(current.value().len());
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
                // A list of keys is deleted in a transaction of its own, so no write needs the space that it frees.
                Some(txn_op::Op::DeleteKeys(_) | txn_op::Op::Get(_) | txn_op::Op::Scan(_)) | None => {}
            }
        }
    }
}

/// Returns the most that `op` can add to the store, whatever other writes do before it. `kept_bytes` returns the size
/// of a key's current pair if its versions are kept, because the first version copies that pair.
pub(super) fn growth_max(op: &Op, value_bytes_max: usize, kept_bytes: impl Fn(&[u8]) -> Option<u64>) -> u64 {
    // If a write keeps the current value, `value_bytes` is `None`. Assume the largest value then, because another write
    // may replace it first.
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
        // Other commands are exempt from the quota. That includes opening a session, which a client needs to delete
        // keys.
        _ => 0,
    }
}

/// Adds up the sets of each branch, and returns the larger sum.
fn larger_branch(txn: &Txn, of_set: &impl Fn(&internal::Set) -> u64) -> u64 {
    let of_op = |op: &internal::TxnOp| match &op.op {
        Some(txn_op::Op::Set(set)) => of_set(set),
        Some(txn_op::Op::Txn(nested)) => larger_branch(nested, of_set),
        _ => 0,
    };
    txn.then.iter().map(of_op).sum::<u64>().max(txn.otherwise.iter().map(of_op).sum())
}

impl<'a> Changes<'a> {
    fn set(&mut self, set: &'a internal::Set) {
        if set.keep_value {
            self.touched.push(&set.key);
        } else {
            let longest = self.written.entry(&set.key).or_default();
            *longest = set.value.len().max(*longest);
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
