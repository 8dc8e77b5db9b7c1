//! Estimates for the store's memory accounting.
//!
//! The store cannot measure allocator overhead or unused space in B-tree nodes, so it uses these estimates.
//! `mokv-bench` compares them with the actual resident set size.

use mokv_proto::internal::{Pair, TxnOutcome, TxnResult, txn_result};

use crate::command::{Outcome, OutcomeResult};

/// Estimated overhead per allocation: an 8-byte header, plus 8 bytes of padding on average for 16-byte alignment.
pub(crate) const ALLOCATION_BYTES: usize = 16;

/// Estimates the memory used by one `BTreeMap` entry of `size` bytes.
///
/// On average, 7 of a node's 11 slots are in use. The added constant covers node headers and child pointers.
pub(crate) const fn map_entry_bytes(size: usize) -> usize {
    size * 11 / 7 + 6
}

/// Estimates the memory used by the root node of a `BTreeMap`. The first insert allocates all 11 slots.
pub(crate) const fn map_node_bytes(size: usize) -> usize {
    size * 11 + ALLOCATION_BYTES
}

/// Estimates the memory used by one element of a growing `Vec`, whose buffer is 75% full on average.
pub(crate) const fn vec_entry_bytes(size: usize) -> usize {
    size * 4 / 3
}

/// Fixed overhead charged for each pair or result in an outcome, in bytes.
///
/// The state machine uses this value to enforce size limits, so it must be the same on all nodes.
const OUTCOME_PART_BYTES: usize = 128;

/// Returns the number of bytes charged for a key-value pair in an outcome.
pub(crate) fn outcome_pair_bytes(key: &[u8], value: &[u8]) -> usize {
    OUTCOME_PART_BYTES + key.len() + value.len()
}

/// Estimates the heap size of an outcome, including returned pairs and transaction results.
pub(crate) fn outcome_bytes(outcome: &Outcome) -> usize {
    match &outcome.result {
        Some(OutcomeResult::Set(set)) => pair_bytes(set.previous.as_ref()),
        Some(OutcomeResult::Delete(delete)) => pair_bytes(delete.previous.as_ref()),
        Some(OutcomeResult::Txn(txn)) => txn_bytes(txn),
        _ => 0,
    }
}

fn txn_bytes(txn: &TxnOutcome) -> usize {
    let held = |result: &TxnResult| match &result.result {
        Some(txn_result::Result::Set(set)) => pair_bytes(set.previous.as_ref()),
        Some(txn_result::Result::Delete(delete)) => pair_bytes(delete.previous.as_ref()),
        Some(txn_result::Result::Get(got)) => pair_bytes(got.pair.as_ref()),
        Some(txn_result::Result::Scan(scan)) => pair_bytes(&scan.pairs),
        Some(txn_result::Result::Txn(txn)) => txn_bytes(txn),
        Some(txn_result::Result::DeleteRange(_)) | None => 0,
    };
    txn.results.iter().map(|result| OUTCOME_PART_BYTES + held(result)).sum()
}

fn pair_bytes<'a>(pairs: impl IntoIterator<Item = &'a Pair>) -> usize {
    pairs.into_iter().map(|pair| outcome_pair_bytes(&pair.key, &pair.value)).sum()
}
