//! Finds old values in a command's outcome. A value is old if its key has since been changed or deleted.
//!
//! Sessions cache outcomes for retries. A purge must therefore also remove a key's old values from those caches.

use mokv_proto::internal::{Pair, TxnOutcome, txn_result};

use crate::Store;
use crate::command::{Outcome, OutcomeResult};
use crate::pairs::Pairs;

impl Store {
    /// Returns whether `outcome` was produced at or before `revision`, and contains a value that has since been
    /// overwritten or deleted.
    pub fn has_old_value_until(&self, outcome: &Outcome, revision: u64) -> bool {
        let created_at = match &outcome.result {
            Some(OutcomeResult::Set(set)) => set.revision,
            Some(OutcomeResult::Delete(delete)) => delete.revision,
            Some(OutcomeResult::DeleteRange(range)) => range.revision,
            Some(OutcomeResult::Txn(txn)) => txn.revision,
            _ => return false,
        };
        created_at <= revision && self.shared.read().pairs.has_old_value(outcome, |_| true)
    }
}

impl Pairs {
    /// Returns whether `outcome` contains a value that has since been overwritten or deleted. Checks only the keys for
    /// which `is_wanted` returns `true`.
    pub(crate) fn has_old_value(&self, outcome: &Outcome, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
        let is_current = |pair: &Pair| self.get(&pair.key).is_some_and(|stored| stored.value() == pair.value);
        let is_old = |pair: &Pair| is_wanted(&pair.key) && !pair.value.is_empty() && !is_current(pair);
        match &outcome.result {
            Some(OutcomeResult::Set(set)) => set.previous.iter().any(is_old),
            Some(OutcomeResult::Delete(delete)) => delete.previous.iter().any(is_old),
            Some(OutcomeResult::DeleteRange(range)) => range.previous.iter().any(is_old),
            Some(OutcomeResult::Txn(txn)) => has_pair(txn, &is_old),
            _ => false,
        }
    }
}

fn has_pair(txn: &TxnOutcome, matches: &impl Fn(&Pair) -> bool) -> bool {
    txn.results.iter().filter_map(|step| step.result.as_ref()).any(|result| match result {
        txn_result::Result::Set(set) => set.previous.iter().any(matches),
        txn_result::Result::Delete(delete) => delete.previous.iter().any(matches),
        txn_result::Result::DeleteRange(range) => range.previous.iter().any(matches),
        txn_result::Result::Get(got) => got.pair.iter().any(matches),
        txn_result::Result::Scan(scan) => scan.pairs.iter().any(matches),
        txn_result::Result::Txn(nested) => has_pair(nested, matches),
    })
}
