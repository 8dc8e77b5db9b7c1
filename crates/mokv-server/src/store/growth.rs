//! Decides, before a write runs, whether it would exceed the limits of a prefix.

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
        let mut changes = Changes::default();
        match op {
            Op::Set(set) if holds(set.condition.as_ref(), self.get(&set.key)) => changes.set(set),
            Op::Increment(increment) => {
                changes.written.insert(&increment.key, self.incremented(increment).ok()?.to_string().len());
            }
            Op::Txn(txn) => self.add_branch(txn, txn.planned, &mut changes),
            _ => {}
        }
        for key in changes.touched.iter().filter(|key| self.prefixes.versions_to_keep(key) > 0) {
            if let Some(current) = self.get(key) {
                changes.written.entry(key).or_insert(current.value().len());
            }
        }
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
                Some(txn_op::Op::Get(_) | txn_op::Op::Scan(_)) | None => {}
            }
        }
    }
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
