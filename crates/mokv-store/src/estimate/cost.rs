//! Estimates what a command will cost to apply, so that the leader can refuse it before it is in the log.
//!
//! An estimate is an upper bound for the current state. It takes the more expensive branch of each transaction, and
//! assumes that a comparison reads its whole range. Applying a command never depends on the estimate.

pub use mokv_base::types::error::VISITS_MAX;
use mokv_proto::internal::{self, Compare, Txn, TxnOp, compare, txn_op};

use crate::Store;
use crate::command::{Op, Rejection};
use crate::map::size::Size;
use crate::pairs::Pairs;
use crate::record::memory::outcome_pair_bytes;
use crate::scan::KeyRange;
use crate::versions::{DELETED_BYTES_MAX, DELETED_KEYS_MAX};
use crate::writes::txn::{PLANNED_RESULT_BYTES_MAX, TXN_RESULT_BYTES_MAX};

/// Counting this many keys costs as much as visiting one, because whole pages are counted at once.
const COUNTED_PER_VISIT: u64 = 100;

/// Copying or comparing this many bytes costs as much as visiting one key.
const BYTES_PER_VISIT: u64 = 512;

/// Writing a key costs as much as visiting this many.
const VISITS_PER_WRITE: u64 = 8;

/// Deleting one key of a `DeleteKeys` operation costs as much as visiting this many keys.
const VISITS_PER_LISTED_KEY: u64 = 2;

/// Storing one version in a key's version history costs as much as visiting this many keys.
const VISITS_PER_VERSION: u64 = 40;

/// Copying a pair into a result and sending it to another node costs as much as visiting this many keys.
const VISITS_PER_RESULT: u64 = 4;

/// Allowance for the pair by which the result of an `api.KV` transaction may exceed its limit.
const LAST_PAIR_BYTES: usize = 4 << 20;

/// Memory that one pair of a result takes, apart from its key and value.
const RESULT_PAIR_BYTES: u64 = 384;

/// The estimated cost of a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// The work of applying the command. The unit is the work of visiting one key.
    pub visits: u64,
    /// The pairs in the command's result.
    pub result: Size,
    /// Additional key lookups, for recording old versions and for deleting a list of keys. They do not count towards
    /// [`VISITS_MAX`], so they never cause a delete to be refused.
    pub extra_visits: u64,
}

impl Cost {
    /// Returns the memory that the result will take.
    pub fn result_bytes(&self) -> usize {
        usize::try_from(self.result.keys * RESULT_PAIR_BYTES + self.result.bytes()).unwrap_or(usize::MAX)
    }

    /// Returns the work of applying the command and delivering its result. The unit is the work of visiting one key.
    pub fn work(&self) -> u64 {
        self.visits + self.extra_visits + VISITS_PER_RESULT * self.result.keys
    }

    fn add(&mut self, other: Self) {
        self.visits += other.visits;
        self.result += other.result;
    }

    fn of_visits(visits: u64) -> Self {
        Self { visits, ..Self::default() }
    }
}

/// Returns whether the cost of `op` depends on the stored data. If not, the cost is negligible unless
/// versions are kept.
pub(crate) fn varies(op: &Op) -> bool {
    match op {
        Op::Set(set) => set.return_previous || set.keep_value,
        Op::Delete(delete) => delete.return_previous,
        Op::DeleteRange(range) => range.return_previous,
        Op::Txn(_) => true,
        _ => false,
    }
}

/// Returns the number of keys in the `DeleteKeys` operations of `op`.
fn listed_keys(op: &Op) -> u64 {
    let Op::Txn(txn) = op else { return 0 };
    let length = |op: &TxnOp| if let Some(txn_op::Op::DeleteKeys(list)) = &op.op { list.keys.len() as u64 } else { 0 };
    txn.then.iter().map(length).sum()
}

/// Returns the operations of all branches of `txn`, including those of nested transactions.
fn all_operations(txn: &Txn) -> Vec<&txn_op::Op> {
    let ops = txn.then.iter().chain(&txn.otherwise).filter_map(|op| op.op.as_ref());
    ops.flat_map(|op| if let txn_op::Op::Txn(nested) = op { all_operations(nested) } else { vec![op] }).collect()
}

impl Store {
    /// Returns whether the result of an `api.KV` transaction may exceed its size limit, so that values are left out.
    pub fn may_omit_values(&self, txn: &Txn) -> bool {
        let mut size = self.shared.read().pairs.cost_of_txn(txn).unwrap_or_default().result;
        // `size` counts only pairs that are already stored. Add the pairs that the transaction writes and then reads.
        let mut sets = Vec::new();
        for op in all_operations(txn) {
            let read = match op {
                txn_op::Op::Get(get) => KeyRange::key(get.key.clone()),
                txn_op::Op::Scan(scan) => KeyRange::of_bounds(&scan.start, &scan.end),
                txn_op::Op::Set(set) => {
                    sets.push(set);
                    continue;
                }
                _ => continue,
            };
            for set in sets.iter().filter(|set| read.contains(&set.key)) {
                size += Size::of_pair(&set.key, set.value.len());
            }
        }
        size.keys > 1 && size.bytes() + size.keys * outcome_pair_bytes(&[], &[]) as u64 >= TXN_RESULT_BYTES_MAX as u64
    }
}

impl Pairs {
    /// Estimates the cost of `op`. Fails if the command must not be proposed.
    pub(crate) fn cost(&self, op: &Op) -> Result<Cost, Rejection> {
        let mut changed = Size::default();
        match op {
            _ if !self.prefixes.keeps_versions() => {}
            Op::Set(set) => changed = self.kept_key(&set.key),
            Op::Delete(delete) => changed = self.kept_key(&delete.key),
            Op::Increment(increment) => changed = self.kept_key(&increment.key),
            Op::DeleteRange(range) => changed = self.kept_range(range),
            Op::Txn(txn) => changed = self.kept_in_txn(txn),
            Op::RevokeLease(revoke) => {
                changed.keys = self.leases.get(revoke.lease_id).map_or(0, |lease| lease.keys as u64)
            }
            _ => {}
        }
        let version_visits = changed.keys.min(DELETED_KEYS_MAX as u64) * VISITS_PER_VERSION
            + changed.bytes().min(DELETED_BYTES_MAX) / BYTES_PER_VISIT;
        let extra_visits = version_visits + listed_keys(op) * VISITS_PER_LISTED_KEY;
        Ok(Cost { extra_visits, ..self.cost_without_versions(op)? })
    }

    /// Returns the size of `key` and its current value if its versions are kept, and zero otherwise.
    fn kept_key(&self, key: &[u8]) -> Size {
        match self.prefixes.versions_to_keep(key) {
            0 => Size::default(),
            _ => Size::of_pair(key, self.get(key).map_or(0, |current| current.value().len())),
        }
    }

    /// Returns the size of the pairs in `range` whose deletions would be recorded as versions.
    fn kept_range(&self, range: &internal::DeleteRange) -> Size {
        let mut size = Size::default();
        for kept in self.prefixes.kept_within(&KeyRange::of_bounds(&range.start, &range.end)) {
            if size.keys < DELETED_KEYS_MAX as u64 {
                size += self.measure(&kept, DELETED_KEYS_MAX as u64);
            }
        }
        size
    }

    fn kept_in_txn(&self, txn: &Txn) -> Size {
        let mut size = Size::default();
        for op in txn.then.iter().chain(&txn.otherwise) {
            size += match &op.op {
                Some(txn_op::Op::Set(set)) => self.kept_key(&set.key),
                Some(txn_op::Op::Delete(delete)) => self.kept_key(&delete.key),
                Some(txn_op::Op::DeleteRange(range)) => self.kept_range(range),
                Some(txn_op::Op::DeleteKeys(list)) => list.keys.iter().fold(Size::default(), |mut size, key| {
                    size += self.kept_key(key);
                    size
                }),
                Some(txn_op::Op::Txn(nested)) => self.kept_in_txn(nested),
                Some(txn_op::Op::Get(_) | txn_op::Op::Scan(_)) | None => Size::default(),
            };
        }
        size
    }

    fn cost_without_versions(&self, op: &Op) -> Result<Cost, Rejection> {
        let mut estimate = Estimate { pairs: self, is_planned: true, measured: 0 };
        let cost = match op {
            Op::Txn(txn) => return self.cost_of_txn(txn),
            Op::Set(set) => estimate.set(set),
            Op::Delete(delete) => estimate.read(&delete.key, delete.return_previous),
            Op::DeleteRange(range) => estimate.delete_range(range),
            _ => Cost::default(),
        };
        match cost {
            Cost { visits: ..=VISITS_MAX, result, .. } if result.bytes() <= PLANNED_RESULT_BYTES_MAX as u64 => Ok(cost),
            Cost { visits: ..=VISITS_MAX, .. } => Err(Rejection::AnswerTooLarge),
            _ => Err(Rejection::TooManyKeys),
        }
    }

    pub(crate) fn cost_of_txn(&self, txn: &Txn) -> Result<Cost, Rejection> {
        let mut estimate = Estimate { pairs: self, is_planned: txn.planned, measured: 0 };
        let mut cost = estimate.txn(txn);
        if cost.visits > VISITS_MAX || estimate.is_exhausted() {
            return Err(Rejection::TooManyKeys);
        }
        // A transaction limits its own result when it runs. Only then is its branch known.
        let bytes_max = match txn.planned {
            true => PLANNED_RESULT_BYTES_MAX,
            false => TXN_RESULT_BYTES_MAX + LAST_PAIR_BYTES,
        } as u64;
        cost.result.key_bytes = cost.result.key_bytes.min(bytes_max);
        cost.result.value_bytes = cost.result.value_bytes.min(bytes_max - cost.result.key_bytes);
        Ok(cost)
    }
}

struct Estimate<'a> {
    pairs: &'a Pairs,
    /// True for a transaction of etcd's API. Its lists return all their pairs, whereas those of `api.KV` stop at a size
    /// limit.
    is_planned: bool,
    /// Number of keys measured so far, in all branches.
    measured: u64,
}

impl Estimate<'_> {
    /// Number of keys after which the estimate itself would take too long.
    const MEASURED_MAX: u64 = 2 * VISITS_MAX * COUNTED_PER_VISIT;

    fn is_exhausted(&self) -> bool {
        self.measured >= Self::MEASURED_MAX
    }

    fn measure(&mut self, range: &KeyRange, keys_max: u64) -> Size {
        let size = self.pairs.measure(range, keys_max.min(Self::MEASURED_MAX - self.measured));
        self.measured += size.keys;
        size
    }

    fn txn(&mut self, txn: &Txn) -> Cost {
        let mut cost = Cost::default();
        for compare in &txn.compare {
            if cost.visits <= VISITS_MAX {
                cost.visits += self.compare(compare);
            }
        }
        let (then, otherwise) = (self.branch(&txn.then), self.branch(&txn.otherwise));
        let larger = std::cmp::max_by_key(then, otherwise, Cost::result_bytes);
        cost.add(Cost { visits: then.visits.max(otherwise.visits), ..larger });
        cost
    }

    fn compare(&mut self, compare: &Compare) -> u64 {
        let operand_bytes = match &compare.target {
            Some(compare::Target::Value(value)) => value.len() as u64,
            _ => 0,
        };
        let Some(end) = compare.range_end.as_ref().filter(|_| !tests_for_absence(compare)) else { return 1 };
        let size = self.measure(&KeyRange::of_bounds(&compare.key, end), VISITS_MAX + 1);
        size.keys.max(1) + size.value_bytes.min(size.keys * operand_bytes) / BYTES_PER_VISIT
    }

    fn branch(&mut self, ops: &[TxnOp]) -> Cost {
        let (mut cost, mut listed) = (Cost::default(), 0);
        for op in ops {
            if cost.visits > VISITS_MAX {
                break;
            }
            cost.add(match &op.op {
                Some(txn_op::Op::Set(set)) => self.set(set),
                Some(txn_op::Op::Delete(delete)) => {
                    Cost { visits: VISITS_PER_WRITE, ..self.read(&delete.key, delete.return_previous) }
                }
                Some(txn_op::Op::DeleteRange(range)) => self.delete_range(range),
                Some(txn_op::Op::DeleteKeys(_)) => Cost::of_visits(VISITS_PER_WRITE),
                Some(txn_op::Op::Get(get)) => self.read(&get.key, true),
                Some(txn_op::Op::Scan(scan)) => self.scan(scan, &mut listed),
                Some(txn_op::Op::Txn(nested)) => self.txn(nested),
                None => Cost::default(),
            });
        }
        cost
    }

    fn read(&self, key: &[u8], is_returned: bool) -> Cost {
        let record = if is_returned { self.pairs.get(key) } else { None };
        Cost { result: record.map(Size::of_record).unwrap_or_default(), ..Cost::of_visits(1) }
    }

    fn set(&self, set: &internal::Set) -> Cost {
        let copied = self.read(&set.key, set.keep_value).result.value_bytes;
        Cost { visits: VISITS_PER_WRITE + copied / BYTES_PER_VISIT, ..self.read(&set.key, set.return_previous) }
    }

    fn delete_range(&mut self, range: &internal::DeleteRange) -> Cost {
        if !range.return_previous {
            return Cost::of_visits(VISITS_PER_WRITE);
        }
        let result = self.measure(&KeyRange::of_bounds(&range.start, &range.end), VISITS_MAX + 1);
        Cost { result, ..Cost::of_visits(result.keys.max(1)) }
    }

    /// `listed` is the number of pairs that earlier scans of the same branch return.
    fn scan(&mut self, scan: &internal::Scan, listed: &mut u64) -> Cost {
        let range = KeyRange::of_bounds(&scan.start, &scan.end);
        let returned_max = match self.is_planned {
            true => VISITS_MAX + 1,
            false => ((TXN_RESULT_BYTES_MAX / outcome_pair_bytes(&[], &[])) as u64).saturating_sub(*listed),
        };
        let limit = if scan.limit == 0 { returned_max } else { scan.limit.min(returned_max) };
        if scan.ranking.is_some() {
            // A sorted scan visits every key and may return any of them, so estimate with the size of the whole range.
            let all = self.measure(&range, VISITS_MAX + 1);
            return Cost { result: Size { keys: all.keys.min(limit), ..all }, ..Cost::of_visits(all.keys.max(1)) };
        }
        let mut result = self.measure(&range, limit);
        *listed += result.keys;
        if scan.keys_only {
            result.value_bytes = 0;
        }
        let is_counted = scan.count && result.keys == limit;
        let counted = if is_counted { self.measure(&range, u64::MAX).keys } else { 0 };
        Cost { result, ..Cost::of_visits(result.keys.max(1) + counted / COUNTED_PER_VISIT) }
    }
}

/// Returns whether the comparison fails for every existing key, so that it stops at the first key of its range.
fn tests_for_absence(compare: &Compare) -> bool {
    use compare::Target::{CreateRevision, ModRevision, Version};
    let Some(Version(number) | CreateRevision(number) | ModRevision(number)) = compare.target else { return false };
    matches!((compare.operator(), number), (compare::Operator::Equal, 0) | (compare::Operator::Less, 0 | 1))
}
