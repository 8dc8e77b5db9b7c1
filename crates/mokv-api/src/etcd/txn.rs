//! Validates etcd transactions, converts them to state machine commands, and builds their responses.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use mokv_node::Limits;
use mokv_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mokv_proto::etcd::etcdserverpb::request_op::Request as Asked;
use mokv_proto::etcd::etcdserverpb::response_op::Response as OperationResponse;
use mokv_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeResponse, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse,
};
use mokv_proto::internal::compare::{Operator, Target};
use mokv_proto::internal::txn_op::Op as Meant;
use mokv_proto::internal::txn_result::Result as Outcome;
use mokv_proto::internal::{self, TxnOutcome, TxnResult};
use mokv_store::command::Op;
use tonic::Status;

use super::commands::{delete, set};
use super::past::reads_of_past;
use super::range::arrange;
use super::walk::{Filter, looked_at, ranking_of};
use super::{error, pair_of_outcome, range};

/// Maximum nesting depth of transactions. Protobuf decoders allow only 100 levels of nested messages, and each
/// transaction uses several levels.
const DEPTH_MAX: usize = 16;

/// Validates an etcd transaction and converts it to the state machine's format.
pub(super) fn check(request: &TxnRequest, limits: &Limits) -> Result<internal::Txn, Status> {
    let mut txn = translate(request, limits, limits.txn_operations_max, DEPTH_MAX)?;
    Writes::of(&request.success)?;
    Writes::of(&request.failure)?;
    txn.planned = true;
    Ok(txn)
}

/// Converts an etcd transaction and its nested transactions to the internal format.
///
/// The `compare`, `success` and `failure` lists may each have up to `parts` items. For nested transactions, the limit
/// is reduced by the length of the longest list.
fn translate(request: &TxnRequest, limits: &Limits, parts: usize, depth: usize) -> Result<internal::Txn, Status> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(left) = parts.checked_sub(longest).filter(|_| depth > 0) else {
        return Err(error::invalid("too many operations in txn request"));
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(error::invalid("key is not provided"));
    }
    let translated = |ops: &[RequestOp]| -> Result<Vec<_>, Status> {
        ops.iter().map(|op| operation(op, limits, left, depth - 1)).collect()
    };
    let compare = request.compare.iter().map(comparison).collect::<Result<_, _>>()?;
    let (then, otherwise) = (translated(&request.success)?, translated(&request.failure)?);
    Ok(internal::Txn { compare, then, otherwise, planned: false, script_time: None })
}

fn operation(op: &RequestOp, limits: &Limits, left: usize, depth: usize) -> Result<internal::TxnOp, Status> {
    let op = match &op.request {
        Some(Asked::RequestRange(range)) => Meant::Scan(scan(range)?),
        Some(Asked::RequestPut(put)) => Meant::Set(set(put.clone(), limits)?),
        Some(Asked::RequestDeleteRange(range)) => match delete(range)? {
            Op::Delete(delete) => Meant::Delete(delete),
            Op::DeleteRange(delete) => Meant::DeleteRange(delete),
            _ => return Err(super::unexpected()),
        },
        Some(Asked::RequestTxn(txn)) => Meant::Txn(translate(txn, limits, left, depth)?),
        None => return Err(error::invalid("key not found")),
    };
    Ok(internal::TxnOp { op: Some(op) })
}

/// Converts a `Range` request within a transaction to a scan. Reads at past revisions are served separately, outside
/// the state machine, so they get an empty scan as a placeholder.
fn scan(request: &RangeRequest) -> Result<internal::Scan, Status> {
    super::range::check(request)?;
    let (start, end) = match request.revision {
        ..=0 => range(&request.key, &request.range_end).to_bounds(),
        _ => (request.key.clone(), request.key.clone()),
    };
    let (ranking, limit) = match ranking_of(request).filter(|_| Filter::of(request) == Filter::default()) {
        Some((ranking, count)) => (Some(ranking), count as u64),
        None if request.count_only => (None, 1),
        None => (None, looked_at(request)),
    };
    // A keys-only request can skip the values only if it sorts by key. Otherwise the values may be needed for sorting.
    let keys_only = request.count_only || (request.keys_only && request.sort_target == 0);
    Ok(internal::Scan { start, end, limit, keys_only, reverse: false, count: true, ranking })
}

fn comparison(compare: &Compare) -> Result<internal::Compare, Status> {
    let mut operator = match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => Operator::Equal,
        Ok(CompareResult::Greater) => Operator::Greater,
        Ok(CompareResult::Less) => Operator::Less,
        Ok(CompareResult::NotEqual) => Operator::NotEqual,
        Err(_) => return Err(error::invalid("unknown comparison operator")),
    };
    // Versions and revisions are never negative, so a comparison with a negative number has a fixed result. Rewrite it
    // as `!= u64::MAX` (always true) or `== u64::MAX` (always false).
    let mut number = |number: i64| {
        u64::try_from(number).unwrap_or_else(|_| {
            let holds = matches!(operator, Operator::Greater | Operator::NotEqual);
            operator = if holds { Operator::NotEqual } else { Operator::Equal };
            u64::MAX
        })
    };
    // A request can supply the wrong kind of operand, such as a lease ID in a version comparison. In that case, compare
    // with zero or an empty value.
    let target = match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(version))) => Target::Version(number(*version)),
        (Ok(CompareTarget::Version), _) => Target::Version(0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(revision))) => {
            Target::CreateRevision(number(*revision))
        }
        (Ok(CompareTarget::Create), _) => Target::CreateRevision(0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(revision))) => Target::ModRevision(number(*revision)),
        (Ok(CompareTarget::Mod), _) => Target::ModRevision(0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(lease))) => Target::LeaseId(lease.cast_unsigned()),
        (Ok(CompareTarget::Lease), _) => Target::LeaseId(0),
        (Ok(CompareTarget::Value), Some(TargetUnion::Value(value))) => Target::Value(value.clone()),
        (Ok(CompareTarget::Value), _) => Target::Value(Bytes::new()),
        (Err(_), _) => return Err(error::invalid("unknown comparison target")),
    };
    let range_end = match &compare.range_end[..] {
        [] => None,
        [0] => Some(Bytes::new()),
        _ => Some(compare.range_end.clone()),
    };
    Ok(internal::Compare { key: compare.key.clone(), range_end, operator: operator.into(), target: Some(target) })
}

/// The keys written by one transaction branch, used to detect duplicate writes. A branch may not put a key twice, or
/// both put and delete it.
///
/// Like etcd, the check ignores two cases:
/// - One nested transaction puts a key and a later one deletes it.
/// - The delete covers a range with no upper bound.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Vec<(&'a Bytes, &'a Bytes)>,
}

impl<'a> Writes<'a> {
    fn of(ops: &'a [RequestOp]) -> Result<Self, Status> {
        let mut writes = Self::default();
        for op in ops {
            if let Some(Asked::RequestDeleteRange(delete)) = &op.request {
                writes.deletes.push((&delete.key, &delete.range_end));
            }
        }
        for op in ops {
            let Some(Asked::RequestTxn(txn)) = &op.request else { continue };
            let (then, otherwise) = (Self::of(&txn.success)?, Self::of(&txn.failure)?);
            // The two branches may put the same key, because only one of them runs.
            let either: BTreeSet<_> = then.puts.union(&otherwise.puts).copied().collect();
            either.into_iter().try_for_each(|key| writes.put(key))?;
            writes.deletes.extend(then.deletes.into_iter().chain(otherwise.deletes));
        }
        for op in ops {
            if let Some(Asked::RequestPut(put)) = &op.request {
                writes.put(&put.key)?;
            }
        }
        Ok(writes)
    }

    fn put(&mut self, key: &'a Bytes) -> Result<(), Status> {
        let is_deleted = self.deletes.iter().any(|(start, end)| match end.is_empty() {
            true => *start == key,
            false => *start <= key && key < *end,
        });
        match !is_deleted && self.puts.insert(key) {
            true => Ok(()),
            false => Err(error::invalid("duplicate key given in txn request")),
        }
    }
}

/// Returns whether all operations are serializable reads, which this node can serve without contacting other nodes.
pub(super) fn is_local(request: &TxnRequest) -> bool {
    is_serializable(&request.success) && is_serializable(&request.failure)
}

fn is_serializable(ops: &[RequestOp]) -> bool {
    ops.iter().all(|op| match &op.request {
        Some(Asked::RequestRange(range)) => range.serializable,
        Some(Asked::RequestTxn(txn)) => is_local(txn),
        _ => false,
    })
}

/// Builds the etcd response for a transaction. Operations before the first write report the old revision, and all
/// others report the new revision.
pub(super) fn response(
    request: TxnRequest,
    outcome: TxnOutcome,
    past: VecDeque<RangeResponse>,
    header: ResponseHeader,
) -> TxnResponse {
    let after = outcome.revision;
    let before = after - u64::from(outcome.results.iter().any(has_written));
    let succeeded = outcome.succeeded;
    let responses = ResponseBuilder { past, seen: before, after }.list_done(request, outcome);
    TxnResponse { header: Some(header), succeeded, responses }
}

/// Returns the number of pairs in the ranges of a result.
pub(super) fn pairs(outcome: &TxnOutcome) -> usize {
    let pairs = outcome.results.iter().map(|result| match &result.result {
        Some(Outcome::Scan(found)) => found.pairs.len(),
        Some(Outcome::DeleteRange(range)) => range.previous.len(),
        Some(Outcome::Txn(nested)) => pairs(nested),
        _ => 0,
    });
    pairs.sum()
}

fn has_written(result: &TxnResult) -> bool {
    match &result.result {
        Some(Outcome::Set(set)) => !set.unmet,
        Some(Outcome::Delete(delete)) => delete.existed,
        Some(Outcome::DeleteRange(range)) => range.deleted > 0,
        Some(Outcome::Txn(txn)) => txn.results.iter().any(has_written),
        Some(Outcome::Get(_) | Outcome::Scan(_)) | None => false,
    }
}

struct ResponseBuilder {
    past: VecDeque<RangeResponse>,
    /// The revision to report in the next operation's response.
    seen: u64,
    /// The store's revision after the transaction.
    after: u64,
}

impl ResponseBuilder {
    /// Builds the responses for the branch that was taken, and discards the read results of the other branch.
    fn list_done(&mut self, request: TxnRequest, outcome: TxnOutcome) -> Vec<ResponseOp> {
        let TxnRequest { success, failure, .. } = request;
        if !outcome.succeeded {
            self.pass_over(&success);
        }
        let (done, other) = if outcome.succeeded { (success, failure) } else { (failure, Vec::new()) };
        let responses = done.into_iter().zip(outcome.results).map(|(op, result)| self.one(op, result)).collect();
        self.pass_over(&other);
        responses
    }

    fn pass_over(&mut self, ops: &[RequestOp]) {
        for _ in reads_of_past(ops) {
            self.past.pop_front();
        }
    }

    fn one(&mut self, op: RequestOp, result: TxnResult) -> ResponseOp {
        let is_txn = matches!(op.request, Some(Asked::RequestTxn(_)));
        if !is_txn && has_written(&result) {
            self.seen = self.after;
        }
        let header = Some(ResponseHeader { revision: self.seen.cast_signed(), ..ResponseHeader::default() });
        let pairs = |pairs: Vec<internal::Pair>| pairs.into_iter().map(pair_of_outcome).collect::<Vec<_>>();
        let told = match (op.request, result.result) {
            (Some(Asked::RequestRange(range)), _) if range.revision > 0 => {
                OperationResponse::ResponseRange(RangeResponse { header, ..self.past.pop_front().unwrap_or_default() })
            }
            (Some(Asked::RequestRange(range)), Some(Outcome::Scan(found))) => {
                let count = found.count.cast_signed();
                let (kvs, more) =
                    if range.count_only { (Vec::new(), false) } else { arrange(pairs(found.pairs), &range) };
                OperationResponse::ResponseRange(RangeResponse { header, kvs, more, count })
            }
            (_, Some(Outcome::Set(set))) => {
                OperationResponse::ResponsePut(PutResponse { header, prev_kv: set.previous.map(pair_of_outcome) })
            }
            (_, Some(Outcome::Delete(done))) => {
                let prev_kvs = pairs(done.previous.into_iter().collect());
                OperationResponse::ResponseDeleteRange(DeleteRangeResponse {
                    header,
                    deleted: done.existed.into(),
                    prev_kvs,
                })
            }
            (_, Some(Outcome::DeleteRange(done))) => {
                let (deleted, prev_kvs) = (done.deleted.cast_signed(), pairs(done.previous));
                OperationResponse::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
            }
            (Some(Asked::RequestTxn(txn)), Some(Outcome::Txn(outcome))) => {
                let succeeded = outcome.succeeded;
                let responses = self.list_done(txn, outcome);
                OperationResponse::ResponseTxn(TxnResponse {
                    header: Some(ResponseHeader::default()),
                    succeeded,
                    responses,
                })
            }
            _ => return ResponseOp { response: None },
        };
        ResponseOp { response: Some(told) }
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;

    fn put(key: &'static str) -> RequestOp {
        RequestOp { request: Some(Asked::RequestPut(PutRequest { key: key.into(), ..Default::default() })) }
    }

    fn delete(key: &'static str, range_end: &'static str) -> RequestOp {
        let delete = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        RequestOp { request: Some(Asked::RequestDeleteRange(delete)) }
    }

    fn within(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        RequestOp { request: Some(Asked::RequestTxn(TxnRequest { success, failure, ..Default::default() })) }
    }

    fn refusal(success: Vec<RequestOp>) -> Option<String> {
        let request = TxnRequest { success, ..Default::default() };
        check(&request, &Limits::default()).err().map(|status| status.message().to_owned())
    }

    #[test]
    fn duplicate_key_check_matches_etcd() {
        let twice = Some("etcdserver: duplicate key given in txn request".to_owned());
        for (ops, expected) in [
            (vec![put("a"), put("b"), delete("c", "")], None),
            (vec![put("a"), put("a")], twice.clone()),
            (vec![delete("a", ""), put("a")], twice.clone()),
            (vec![put("b"), delete("a", "c")], twice.clone()),
            (vec![delete("a", "c"), delete("b", "")], None),
            (vec![put("b"), delete("a", "\0")], None),
            (vec![within(vec![put("a")], vec![put("a")])], None),
            (vec![within(vec![put("a")], vec![]), within(vec![], vec![put("a")])], twice.clone()),
            (vec![within(vec![put("a")], vec![]), within(vec![delete("a", "")], vec![])], None),
            (vec![within(vec![delete("a", "")], vec![]), put("a")], twice),
        ] {
            assert_eq!(refusal(ops.clone()), expected, "{ops:?}");
        }
    }

    #[test]
    fn operation_limit_includes_nested_transactions() {
        let keys: Vec<&'static str> = (0..128).map(|n| &*format!("{n}").leak()).collect();
        let puts = |count: usize| keys.iter().take(count).map(|key| put(key)).collect::<Vec<_>>();
        let many = Some("etcdserver: too many operations in txn request".to_owned());
        assert_eq!(refusal(puts(128)), None);
        assert_eq!(refusal([puts(128), vec![delete("x", "")]].concat()), many);
        assert_eq!(refusal(vec![within(puts(127), vec![])]), None);
        assert_eq!(refusal(vec![within(puts(128), vec![])]), many);
    }
}
