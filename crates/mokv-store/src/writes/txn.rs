//! Transactions. A transaction evaluates its comparisons, then applies one of its two branches atomically.
//!
//! `api.KV` and the etcd API have different semantics. `Txn::planned` selects the etcd semantics:
//!
//! | | `api.KV` | etcd |
//! |---|---|---|
//! | comparison on a range with no keys | succeeds | evaluated as for a missing key |
//! | comparisons in a nested transaction | see the effects of earlier operations | see the state before the outer transaction |
//! | results exceed the size limit | values and pairs are omitted | the transaction is rejected |

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::{
    self, Compare, DeleteRangeOutcome, GetOutcome, ScanOutcome, Txn, TxnOp, TxnOutcome, TxnResult, compare, txn_op,
    txn_result,
};

use crate::command::Rejection;
use crate::features::{FEATURE_LEVEL, LEASE_BEFORE_KEY, LOGGED_RENEWALS};
use crate::pairs::{Pairs, ranking};
use crate::record::Stored;
use crate::record::memory::outcome_pair_bytes;
use crate::scan::KeyRange;
use crate::time::cluster_time::ClusterTime;

/// Size limit for the results of an `api.KV` transaction, in bytes, including per-pair overhead. It must be the same on
/// all nodes.
///
/// The key-value pair that crosses the limit is still returned in full. After that, range reads return no more pairs,
/// and other operations return keys without their values.
pub const TXN_RESULT_BYTES_MAX: usize = 1 << 20;

/// Tracks how many more bytes a transaction's results may use.
pub(crate) struct ResultBudget {
    bytes_left: usize,
    is_exceeded: bool,
    /// Whether to set `value_omitted` on pairs whose value is dropped because of the size limit.
    marks_omitted: bool,
}

impl ResultBudget {
    fn new(bytes: usize, marks_omitted: bool) -> Self {
        Self { bytes_left: bytes, is_exceeded: false, marks_omitted }
    }

    /// Returns an unlimited budget, for results that must not be truncated.
    pub(crate) fn of_one() -> Self {
        Self::new(usize::MAX, false)
    }

    fn has_room(&mut self) -> bool {
        self.is_exceeded |= self.bytes_left == 0;
        self.bytes_left > 0
    }

    /// Converts a record to a result pair and charges its size to the budget. Omits the value if the budget is
    /// exhausted.
    pub(crate) fn pair(&mut self, stored: &Stored, wants_value: bool) -> internal::Pair {
        let with_value = wants_value && self.has_room();
        let mut pair = stored.export(with_value);
        pair.value_omitted = wants_value && !with_value && self.marks_omitted;
        self.bytes_left = self.bytes_left.saturating_sub(outcome_pair_bytes(&pair.key, &pair.value));
        pair
    }
}

/// Maximum total size of the results of an etcd transaction, in bytes. It is well below the size limit for peer
/// messages, and must be the same on all nodes.
pub const PLANNED_RESULT_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    Kv,
    Etcd,
}

/// The operations that a transaction will execute, as selected by its comparisons.
struct Plan<'a> {
    succeeded: bool,
    steps: Vec<Step<'a>>,
}

enum Step<'a> {
    Do(&'a txn_op::Op),
    /// A nested transaction whose comparisons were evaluated before any operation ran.
    Within(Plan<'a>),
    /// An unknown operation from a newer release.
    Nothing,
}

impl Pairs {
    /// Executes a transaction atomically. A rejected transaction has no effect.
    pub(crate) fn txn(&mut self, txn: &Txn, now: ClusterTime, level: u32) -> Result<TxnOutcome, Rejection> {
        let rules = if txn.planned { Rules::Etcd } else { Rules::Kv };
        let plan = self.plan(txn, rules);
        let mut budget = match rules {
            Rules::Kv if !self.has_leases_of(operations(txn, plan.succeeded)) => return Err(Rejection::LeaseNotFound),
            Rules::Kv => ResultBudget::new(TXN_RESULT_BYTES_MAX, level >= LOGGED_RENEWALS),
            Rules::Etcd if self.check(&plan, level)? > PLANNED_RESULT_BYTES_MAX => {
                return Err(Rejection::AnswerTooLarge);
            }
            Rules::Etcd => ResultBudget::of_one(),
        };
        self.script_time =
            std::cmp::max_by_key(txn.script_time, self.script_time, |time| time.map(|time| time.unix_us));
        let mut outcome = self.carry_out(&plan, now, &mut budget);
        outcome.truncated = budget.is_exceeded;
        set_revision(&mut outcome, self.commit());
        Ok(outcome)
    }

    /// Executes a read-only transaction with etcd semantics. Any write operation is skipped and gets an empty result.
    pub(crate) fn read_txn(&self, txn: &Txn) -> Result<TxnOutcome, Rejection> {
        self.cost_of_txn(txn)?;
        let plan = self.plan(txn, Rules::Etcd);
        if self.check(&plan, FEATURE_LEVEL)? > PLANNED_RESULT_BYTES_MAX {
            return Err(Rejection::AnswerTooLarge);
        }
        let mut outcome = self.read_planned(&plan);
        set_revision(&mut outcome, self.revision());
        Ok(outcome)
    }

    fn read_planned(&self, plan: &Plan<'_>) -> TxnOutcome {
        let results = plan.steps.iter().map(|step| {
            let result = match step {
                Step::Within(plan) => Some(txn_result::Result::Txn(self.read_planned(plan))),
                Step::Do(txn_op::Op::Get(get)) => Some(self.get_in_txn(get, &mut ResultBudget::of_one())),
                Step::Do(txn_op::Op::Scan(scan)) => Some(self.scan_in_txn(scan, &mut ResultBudget::of_one())),
                Step::Do(_) | Step::Nothing => None,
            };
            TxnResult { result }
        });
        TxnOutcome { succeeded: plan.succeeded, revision: 0, results: results.collect(), truncated: false }
    }

    /// Evaluates the comparisons and selects the branch to execute. With etcd semantics, nested transactions are also
    /// evaluated up front.
    fn plan<'a>(&self, txn: &'a Txn, rules: Rules) -> Plan<'a> {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare, rules));
        let steps = operations(txn, succeeded).iter().map(|op| match &op.op {
            Some(txn_op::Op::Txn(txn)) if rules == Rules::Etcd => Step::Within(self.plan(txn, rules)),
            Some(op) => Step::Do(op),
            None => Step::Nothing,
        });
        Plan { succeeded, steps: steps.collect() }
    }

    /// Evaluates the comparisons and returns the operations that they select.
    pub(crate) fn branch<'a>(&self, txn: &'a Txn, is_planned: bool) -> &'a [TxnOp] {
        let rules = if is_planned { Rules::Etcd } else { Rules::Kv };
        operations(txn, txn.compare.iter().all(|compare| self.holds(compare, rules)))
    }

    fn holds(&self, compare: &Compare, rules: Rules) -> bool {
        if mutant!(TxnComparesNothing) {
            return true;
        }
        let Some(end) = &compare.range_end else { return compares(compare, self.get(&compare.key)) };
        let range = KeyRange::of_bounds(&compare.key, end);
        let mut pairs = self.range(&range).peekable();
        if let Some(compare::Target::Unchanged(listed)) = compare.target {
            return self.count_live(&range) == listed.keys
                && pairs.all(|stored| stored.mod_revision() <= listed.revision);
        }
        match pairs.peek() {
            None if rules == Rules::Etcd => compares(compare, None),
            _ => pairs.all(|stored| compares(compare, Some(stored))),
        }
    }

    /// Returns `true` if all leases referenced by `ops` exist. Both branches of a nested transaction are checked,
    /// because its comparisons have not been evaluated yet.
    fn has_leases_of(&self, ops: &[TxnOp]) -> bool {
        ops.iter().all(|op| match &op.op {
            Some(txn_op::Op::Set(set)) => set.lease_id == 0 || self.leases.contains(set.lease_id),
            Some(txn_op::Op::Txn(txn)) => self.has_leases_of(&txn.then) && self.has_leases_of(&txn.otherwise),
            _ => true,
        })
    }

    /// Validates the planned operations and returns the estimated size of their results, in bytes.
    fn check(&self, plan: &Plan<'_>, level: u32) -> Result<usize, Rejection> {
        let mut bytes = 0;
        for step in &plan.steps {
            bytes += match step {
                Step::Within(plan) => self.check(plan, level)?,
                Step::Do(op) => self.check_one(op, level)?,
                Step::Nothing => 0,
            };
        }
        Ok(bytes)
    }

    fn check_one(&self, op: &txn_op::Op, level: u32) -> Result<usize, Rejection> {
        let of_range = |range: &KeyRange, limit: u64, with_values: bool| {
            let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
            let pairs = self.range(range).take(limit);
            let mut bytes = 0;
            for stored in pairs {
                bytes += stored.key().len() + if with_values { stored.value().len() } else { 0 };
                if bytes > PLANNED_RESULT_BYTES_MAX {
                    break;
                }
            }
            bytes
        };
        Ok(match op {
            txn_op::Op::Set(set) => {
                let current = self.get(&set.key);
                let lacks_key = (set.keep_value || set.keep_ttl) && current.is_none();
                let lacks_lease = set.lease_id != 0 && !self.leases.contains(set.lease_id);
                if lacks_lease && (!lacks_key || level >= LEASE_BEFORE_KEY) {
                    return Err(Rejection::LeaseNotFound);
                }
                if lacks_key {
                    return Err(Rejection::KeyNotFound);
                }
                current.filter(|_| set.return_previous).map_or(0, |current| current.value().len())
            }
            txn_op::Op::Delete(delete) => {
                let current = self.get(&delete.key).filter(|_| delete.return_previous);
                current.map_or(0, |current| current.value().len())
            }
            txn_op::Op::DeleteRange(range) if range.return_previous => {
                of_range(&KeyRange::of_bounds(&range.start, &range.end), 0, true)
            }
            txn_op::Op::Get(get) => self.get(&get.key).map_or(0, |current| current.value().len()),
            txn_op::Op::Scan(scan @ internal::Scan { ranking: Some(ranking), .. }) => {
                let bytes =
                    |stored: &Stored| stored.key().len() + if scan.keys_only { 0 } else { stored.value().len() };
                self.ranked(scan, *ranking).into_iter().map(bytes).sum()
            }
            txn_op::Op::Scan(scan) => {
                of_range(&KeyRange::of_bounds(&scan.start, &scan.end), scan.limit, !scan.keys_only)
            }
            txn_op::Op::DeleteRange(_) | txn_op::Op::DeleteKeys(_) | txn_op::Op::Txn(_) => 0,
        })
    }

    fn carry_out(&mut self, plan: &Plan<'_>, now: ClusterTime, budget: &mut ResultBudget) -> TxnOutcome {
        let results = plan.steps.iter().map(|step| {
            let result = match step {
                Step::Within(plan) => Some(txn_result::Result::Txn(self.carry_out(plan, now, budget))),
                Step::Do(op) => Some(self.do_one(op, now, budget)),
                Step::Nothing => None,
            };
            TxnResult { result }
        });
        let results = results.collect();
        TxnOutcome { succeeded: plan.succeeded, revision: 0, results, truncated: false }
    }

    fn do_one(&mut self, op: &txn_op::Op, now: ClusterTime, budget: &mut ResultBudget) -> txn_result::Result {
        match op {
            txn_op::Op::Set(set) => txn_result::Result::Set(self.set_uncommitted(set, now, budget)),
            txn_op::Op::Delete(delete) => txn_result::Result::Delete(self.delete_uncommitted(delete, budget)),
            txn_op::Op::DeleteRange(range) => txn_result::Result::DeleteRange(self.delete_range_uncommitted(range)),
            txn_op::Op::DeleteKeys(list) => {
                let deleted = list.keys.iter().filter(|key| self.remove(key)).count() as u64;
                txn_result::Result::DeleteRange(DeleteRangeOutcome { deleted, ..DeleteRangeOutcome::default() })
            }
            txn_op::Op::Get(get) => self.get_in_txn(get, budget),
            txn_op::Op::Scan(scan) => self.scan_in_txn(scan, budget),
            txn_op::Op::Txn(txn) => {
                let plan = self.plan(txn, Rules::Kv);
                txn_result::Result::Txn(self.carry_out(&plan, now, budget))
            }
        }
    }

    fn get_in_txn(&self, get: &internal::Get, budget: &mut ResultBudget) -> txn_result::Result {
        let pair = self.get(&get.key).map(|stored| budget.pair(stored, true));
        txn_result::Result::Get(GetOutcome { pair })
    }

    fn scan_in_txn(&self, scan: &internal::Scan, budget: &mut ResultBudget) -> txn_result::Result {
        let range = KeyRange::of_bounds(&scan.start, &scan.end);
        let limit = if scan.limit == 0 { u64::MAX } else { scan.limit };
        let count = if scan.count { self.count_live(&range) } else { 0 };
        let mut found = ScanOutcome { count, ..ScanOutcome::default() };
        let mut add = |stored: &Stored| {
            found.more = found.pairs.len() as u64 >= limit || !budget.has_room();
            if !found.more {
                found.pairs.push(budget.pair(stored, !scan.keys_only));
            }
            !found.more
        };
        match (scan.ranking, scan.reverse) {
            (Some(ranking), _) => self.ranked(scan, ranking).into_iter().all(&mut add),
            (None, false) => self.range(&range).all(&mut add),
            (None, true) => self.range(&range).rev().all(&mut add),
        };
        txn_result::Result::Scan(found)
    }

    /// Returns the top `scan.limit` records in the scanned range, ordered by `ranking`. A limit of 0 returns all.
    fn ranked(&self, scan: &internal::Scan, ranking: internal::Ranking) -> Vec<&Stored> {
        let count = usize::try_from(scan.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        ranking::first(self.range(&KeyRange::of_bounds(&scan.start, &scan.end)), ranking, count).collect()
    }
}

/// Returns a copy of `txn` in which every range read has an empty range. Running the copy shows which branches `txn`
/// takes, without the cost of reading the ranges.
pub(crate) fn without_ranges(txn: &Txn) -> Txn {
    let nothing = Bytes::from_static(&[0]);
    let empty = internal::Scan { start: nothing.clone(), end: nothing, ..internal::Scan::default() };
    let emptied = |op: &TxnOp| match &op.op {
        Some(txn_op::Op::Scan(_)) => TxnOp { op: Some(txn_op::Op::Scan(empty.clone())) },
        Some(txn_op::Op::Txn(nested)) => TxnOp { op: Some(txn_op::Op::Txn(without_ranges(nested))) },
        _ => op.clone(),
    };
    let [then, otherwise] = [&txn.then, &txn.otherwise].map(|ops| ops.iter().map(emptied).collect());
    Txn { compare: txn.compare.clone(), then, otherwise, planned: txn.planned, script_time: None }
}

/// Returns the `then` branch if the comparisons succeeded, and the `otherwise` branch if they failed.
fn operations(txn: &Txn, succeeded: bool) -> &[TxnOp] {
    if succeeded { &txn.then } else { &txn.otherwise }
}

/// Evaluates a comparison against a key's record. `current` is `None` if the key does not exist.
fn compares(compare: &Compare, current: Option<&Stored>) -> bool {
    let meta = current.map(|current| current.meta()).unwrap_or_default();
    let ordering = match &compare.target {
        None | Some(compare::Target::Unchanged(_)) => return false,
        Some(compare::Target::Version(version)) => meta.version.cmp(version),
        Some(compare::Target::CreateRevision(revision)) => meta.create_revision.cmp(revision),
        Some(compare::Target::ModRevision(revision)) => meta.mod_revision.cmp(revision),
        Some(compare::Target::LeaseId(lease_id)) => meta.ends.lease_id.cmp(lease_id),
        Some(compare::Target::Value(value)) => match current {
            None => return false,
            Some(current) => current.value().cmp(value),
        },
    };
    match compare.operator() {
        compare::Operator::Equal => ordering.is_eq(),
        compare::Operator::NotEqual => ordering.is_ne(),
        compare::Operator::Greater => ordering.is_gt(),
        compare::Operator::Less => ordering.is_lt(),
    }
}

/// Sets `revision` on a transaction's outcome and on all of its nested results.
fn set_revision(outcome: &mut TxnOutcome, revision: u64) {
    outcome.revision = revision;
    for result in &mut outcome.results {
        match &mut result.result {
            Some(txn_result::Result::Set(set)) => set.revision = revision,
            Some(txn_result::Result::Delete(delete)) => delete.revision = revision,
            Some(txn_result::Result::DeleteRange(range)) => range.revision = revision,
            Some(txn_result::Result::Txn(txn)) => set_revision(txn, revision),
            Some(txn_result::Result::Get(_) | txn_result::Result::Scan(_)) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::internal::{self, Compare, TxnOp, compare};

    use super::*;
    use crate::command::{self, Op, OutcomeResult};
    use crate::{Position, Store};

    fn apply(store: &Store, op: Op) -> OutcomeResult {
        let index = store.stats().applied.map_or(1, |at| at.index + 1);
        let mut outcomes = store
            .apply(Position { term: 1, index }, ClusterTime::default(), &[command::of(op)])
            .expect("a command that is known");
        outcomes.remove(0).result.expect("a result")
    }

    fn set(key: &'static str, more: internal::Set) -> TxnOp {
        TxnOp { op: Some(txn_op::Op::Set(internal::Set { key: key.into(), value: "v".into(), ..more })) }
    }

    fn txn(compare: Vec<Compare>, then: Vec<TxnOp>) -> Txn {
        Txn { compare, then, planned: true, ..Txn::default() }
    }

    fn is_absent(key: &'static str, range_end: Option<&'static str>) -> Compare {
        Compare {
            key: key.into(),
            range_end: range_end.map(Into::into),
            target: Some(compare::Target::CreateRevision(0)),
            ..Compare::default()
        }
    }

    #[test]
    fn nested_comparison_ignores_earlier_writes() {
        let store = Store::new();
        let inner =
            TxnOp { op: Some(txn_op::Op::Txn(txn(vec![is_absent("a", None)], vec![set("b", Default::default())]))) };
        let outer = txn(vec![is_absent("a", Some("z"))], vec![set("a", Default::default()), inner]);
        let OutcomeResult::Txn(outcome) = apply(&store, Op::Txn(outer)) else { panic!("unexpected outcome") };
        let Some(txn_result::Result::Txn(inner)) = &outcome.results[1].result else { panic!("unexpected result") };
        assert!(outcome.succeeded && inner.succeeded, "both the empty range and key `a` should compare as absent");
        assert_eq!((store.revision(), inner.revision), (1, 1));
    }

    #[test]
    fn rejected_txn_has_no_effect() {
        let store = Store::new();
        let refused = |more, reason: Rejection| {
            let ops = vec![set("a", Default::default()), set("b", more)];
            assert_eq!(apply(&store, Op::Txn(txn(vec![], ops))), OutcomeResult::Rejected(reason.into()));
            assert_eq!(store.revision(), 0);
        };
        refused(internal::Set { keep_ttl: true, ..Default::default() }, Rejection::KeyNotFound);
        refused(internal::Set { lease_id: 7, ..Default::default() }, Rejection::LeaseNotFound);
        // This store is below the level `LEASE_BEFORE_KEY`.
        refused(internal::Set { lease_id: 7, keep_value: true, ..Default::default() }, Rejection::KeyNotFound);
    }

    #[test]
    fn txn_with_oversized_result_is_rejected_before_writing() {
        let store = Store::new();
        let value = vec![0; PLANNED_RESULT_BYTES_MAX / 3];
        for key in ["a", "b", "c", "d"] {
            apply(&store, command::set(key, value.clone()).op.expect("an op"));
        }
        let scan =
            |limit| TxnOp { op: Some(txn_op::Op::Scan(internal::Scan { limit, count: true, ..Default::default() })) };
        let all = vec![set("e", Default::default()), scan(0)];
        let refused = apply(&store, Op::Txn(txn(vec![], all)));
        assert_eq!(refused, OutcomeResult::Rejected(Rejection::AnswerTooLarge.into()));
        assert!(store.get(b"e").record.is_none());
        let OutcomeResult::Txn(outcome) = apply(&store, Op::Txn(txn(vec![], vec![scan(2)]))) else { panic!("refused") };
        let Some(txn_result::Result::Scan(found)) = &outcome.results[0].result else { panic!("unexpected result") };
        assert_eq!((found.pairs.len(), found.more, found.count), (2, true, 4));
    }
}
