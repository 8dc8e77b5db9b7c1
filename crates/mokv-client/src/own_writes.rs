//! Tells a client's caches about its own writes, so that they never hide one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};

use mokv_proto::api::txn_op::Op;
use mokv_proto::api::{DeleteRangeRequest, TxnRequest};

use crate::transport::operation::Operation;

/// The prefixes that a client caches, each with the revision of the client's last write under it.
#[derive(Debug, Default)]
pub(crate) struct OwnWrites(RwLock<Vec<(String, Weak<AtomicU64>)>>);

impl OwnWrites {
    /// Returns a number that rises to the revision of each later write that may have changed a key under `prefix`.
    pub(crate) fn under(&self, prefix: &str) -> Arc<AtomicU64> {
        let revision = Arc::default();
        let mut prefixes = self.0.write().unwrap_or_else(PoisonError::into_inner);
        prefixes.retain(|(_, revision)| revision.strong_count() > 0);
        prefixes.push((prefix.to_owned(), Arc::downgrade(&revision)));
        revision
    }

    /// Records that the cluster has acknowledged `write` at `revision`.
    pub(crate) fn note(&self, write: &Operation, revision: u64) {
        let prefixes = self.0.read().unwrap_or_else(PoisonError::into_inner);
        for written in
            prefixes.iter().filter(|(prefix, _)| may_change(write, prefix)).filter_map(|(_, to)| to.upgrade())
        {
            written.fetch_max(revision, Ordering::AcqRel);
        }
    }
}

fn may_change(write: &Operation, prefix: &str) -> bool {
    match write {
        Operation::Set(set) => set.any_key().starts_with(prefix.as_bytes()),
        Operation::Delete(delete) => delete.key.starts_with(prefix),
        Operation::Increment(increment) => increment.key.starts_with(prefix),
        Operation::DeleteRange(range) => may_overlap(range, prefix),
        Operation::Txn(txn) => txn_may_change(txn, prefix),
        // The client does not know which keys the lease had.
        Operation::RevokeLease(_) => true,
        Operation::Get(_)
        | Operation::Count(_)
        | Operation::OpenSession(_)
        | Operation::GrantLease(_)
        | Operation::GetLease(_) => false,
    }
}

fn txn_may_change(txn: &TxnRequest, prefix: &str) -> bool {
    txn.then.iter().chain(&txn.otherwise).filter_map(|op| op.op.as_ref()).any(|op| match op {
        Op::Set(set) => set.any_key().starts_with(prefix.as_bytes()),
        Op::Delete(delete) => delete.key.starts_with(prefix),
        Op::DeleteRange(range) => may_overlap(range, prefix),
        Op::Txn(txn) => txn_may_change(txn, prefix),
        Op::Get(_) | Op::List(_) => false,
    })
}

fn may_overlap(range: &DeleteRangeRequest, prefix: &str) -> bool {
    range.prefix.starts_with(prefix) || prefix.starts_with(&range.prefix)
}
