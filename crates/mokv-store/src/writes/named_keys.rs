//! Lists the individual keys that a command refers to, so that the expired ones can be deleted before the command runs.
//!
//! Key ranges are ignored, except for a range that can hold only one key.

use bytes::Bytes;
use mokv_proto::internal::{Txn, txn_op};

use crate::command::Op;
use crate::scan::KeyRange;

/// Returns the individual keys that `op` refers to. The result may contain duplicates.
pub fn named_keys(op: &Op) -> Vec<Bytes> {
    match op {
        Op::Set(set) => vec![set.key.clone()],
        Op::Delete(delete) => vec![delete.key.clone()],
        Op::Increment(increment) => vec![increment.key.clone()],
        Op::DeleteRange(range) => only_key(&range.start, &range.end).into_iter().collect(),
        Op::Txn(txn) => named_in_txn(txn),
        _ => Vec::new(),
    }
}

/// Returns the individual keys that `txn` refers to, in its comparisons and in both branches.
pub fn named_in_txn(txn: &Txn) -> Vec<Bytes> {
    let compared = txn.compare.iter().filter_map(|compare| match &compare.range_end {
        None => Some(compare.key.clone()),
        Some(end) => only_key(&compare.key, end),
    });
    let mut keys: Vec<Bytes> = compared.collect();
    for op in txn.then.iter().chain(&txn.otherwise).filter_map(|op| op.op.as_ref()) {
        match op {
            txn_op::Op::Set(set) => keys.push(set.key.clone()),
            txn_op::Op::Delete(delete) => keys.push(delete.key.clone()),
            txn_op::Op::DeleteKeys(list) => keys.extend_from_slice(&list.keys),
            txn_op::Op::Get(get) => keys.push(get.key.clone()),
            txn_op::Op::DeleteRange(range) => keys.extend(only_key(&range.start, &range.end)),
            txn_op::Op::Scan(scan) => keys.extend(only_key(&scan.start, &scan.end)),
            txn_op::Op::Txn(nested) => keys.extend(named_in_txn(nested)),
        }
    }
    keys
}

fn only_key(start: &Bytes, end: &Bytes) -> Option<Bytes> {
    KeyRange::of_bounds(start, end).only_key().cloned()
}
