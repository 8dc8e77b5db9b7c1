//! Records the user, address, keys and revision of each write in the audit log, if `audit-writes` is set.

use bytes::Bytes;
use mokv_proto::internal::{Txn, TxnOutcome, txn_result};
use mokv_store::KeyRange;
use mokv_store::access::{AUDIT, Needs, Principal};
use mokv_store::command::{self, Command, Op, Outcome, OutcomeResult};

use crate::Node;

/// A write that is being proposed. Dropping it writes the entry, so a write is recorded even if its caller hangs up.
pub(crate) struct AuditedWrite<'a> {
    principal: &'a Principal,
    /// The keys and ranges that the write changes, as the entry names them. If this is empty, no entry is written.
    keys: Vec<String>,
    /// How many of `keys` belong to the first branch of a transaction. The others belong to the second.
    then_keys: usize,
    result: &'static str,
    address: String,
    /// The revision that the write created. `None` if it changed nothing or its outcome is unknown.
    revision: Option<u64>,
}

impl<'a> AuditedWrite<'a> {
    /// Call this before the proposal, while a revoked lease still has its keys.
    pub(crate) fn begin(node: &Node, principal: &'a Principal, command: &Command) -> Self {
        let (mut keys, mut then_keys) = (Vec::new(), 0);
        if node.options().audits_writes {
            let needs = Needs::of_command(command);
            keys.extend(needs.write.iter().map(KeyRange::in_words));
            keys.extend(needs.ended_leases.iter().flat_map(|lease_id| keys_of_lease(node, *lease_id)));
            if let Some(Op::Txn(txn)) = &command.op {
                let then = Txn { then: txn.then.clone(), ..Txn::default() };
                then_keys = Needs::of_command(&command::of(Op::Txn(then))).write.len();
            }
        }
        Self { principal, keys, then_keys, result: "unknown", address: command.address.clone(), revision: None }
    }

    pub(crate) fn end(mut self, outcome: &Outcome) {
        self.revision = created_revision(outcome);
        self.result = match &outcome.result {
            Some(OutcomeResult::Rejected(_) | OutcomeResult::PrefixFull(_)) => "refused",
            Some(OutcomeResult::Set(set)) if set.unmet => "refused",
            Some(OutcomeResult::Delete(delete)) if delete.unmet => "refused",
            Some(OutcomeResult::Txn(txn)) => {
                let otherwise = self.keys.split_off(self.then_keys);
                if !txn.succeeded {
                    self.keys = otherwise;
                }
                "ok"
            }
            _ => "ok",
        };
    }

    /// Records nothing, because the write had no effect and is tried again.
    pub(crate) fn cancel(mut self) {
        self.keys.clear();
    }
}

impl Drop for AuditedWrite<'_> {
    fn drop(&mut self) {
        let Self { principal, keys, result, address, revision, .. } = self;
        if !keys.is_empty() {
            tracing::info!(target: AUDIT, user = %principal, address, call = "write", result, revision, detail = keys.join(", "));
        }
    }
}

/// Returns the revision that a write created. A write that changes nothing reports the revision of another write.
fn created_revision(outcome: &Outcome) -> Option<u64> {
    match outcome.result.as_ref()? {
        OutcomeResult::Set(set) => (!set.unmet).then_some(set.revision),
        OutcomeResult::Delete(delete) => (delete.existed && !delete.unmet).then_some(delete.revision),
        OutcomeResult::DeleteRange(range) => (range.deleted > 0).then_some(range.revision),
        OutcomeResult::Increment(increment) => Some(increment.revision),
        OutcomeResult::RevokeLease(revoke) => (revoke.deleted > 0).then_some(revoke.revision),
        OutcomeResult::Txn(txn) => changes_keys(txn).then_some(txn.revision),
        _ => None,
    }
}

fn changes_keys(txn: &TxnOutcome) -> bool {
    txn.results.iter().any(|result| match &result.result {
        Some(txn_result::Result::Set(set)) => !set.unmet,
        Some(txn_result::Result::Delete(delete)) => delete.existed && !delete.unmet,
        Some(txn_result::Result::DeleteRange(range)) => range.deleted > 0,
        Some(txn_result::Result::Txn(nested)) => changes_keys(nested),
        Some(txn_result::Result::Get(_) | txn_result::Result::Scan(_)) | None => false,
    })
}

/// Lists a lease and its keys for the audit log. A long list is cut off, and ends with the number of omitted keys.
fn keys_of_lease(node: &Node, lease_id: u64) -> Vec<String> {
    let keys = node.store().lease_keys(lease_id, Bytes::new()).unwrap_or_default();
    let more = node.store().lease(lease_id).map_or(0, |lease| lease.keys.saturating_sub(keys.len()));
    let named = keys.into_iter().map(|key| KeyRange::key(key).in_words());
    let rest = (more > 0).then(|| format!("and {more} more of the lease's keys"));
    [format!("lease {lease_id}")].into_iter().chain(named).chain(rest).collect()
}
