//! Serves a transaction's reads at past revisions. They are served locally and do not go through the Raft log.
//!
//! A read of an unavailable revision fails the transaction, with no effect, but only if its branch is taken.

use std::collections::VecDeque;

use mokv_node::{CallError, Fresh, Gate, HeldView};
use mokv_proto::etcd::etcdserverpb::request_op::Request as Asked;
use mokv_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, RequestOp, TxnRequest};
use mokv_proto::internal::{Txn, TxnOp, TxnOutcome, txn_op, txn_result};
use tokio::task::yield_now;
use tonic::Status;

use super::range;
use super::range::{RangeSurvey, collect, view};

/// Maximum number of guards. Each nests the transaction one level deeper, and protobuf decoders limit the depth.
const GUARDS_MAX: usize = 16;

/// The results of the reads in all branches, in request order. An error means that the revision is unavailable.
#[derive(Default)]
pub(super) struct PastReads(Vec<Result<RangeResponse, Status>>);

/// The nested transactions whose comparisons kept a transaction away from an unavailable revision, outermost first.
/// Each has only its comparisons, and comes with their result.
pub(super) struct Guards(Vec<(Txn, bool)>);

/// A transaction's read that failed because it asked for a compacted or future revision.
pub(super) struct FailedRead {
    pub(super) error: Status,
    /// The part of the transaction that comes before the read.
    before: Box<Txn>,
}

impl FailedRead {
    /// Returns the transaction reduced to its comparisons and puts, up to the failed read. It is used to check whether
    /// one of those puts would have failed first.
    pub(super) fn earlier_puts(&self) -> Txn {
        filtered(&self.before, |op| matches!(op, txn_op::Op::Set(_)))
    }
}

impl From<FailedRead> for Status {
    fn from(read: FailedRead) -> Self {
        read.error
    }
}

impl PastReads {
    pub(super) fn is_read_by(request: &TxnRequest) -> bool {
        !reads_of_past(&request.success).is_empty() || !reads_of_past(&request.failure).is_empty()
    }

    /// Returns the memory that [`PastReads::read`] needs. A read of an unavailable revision needs none.
    pub(super) async fn bytes(gate: &Gate, request: &TxnRequest) -> Result<usize, Status> {
        let mut bytes = 0;
        for request in [reads_of_past(&request.success), reads_of_past(&request.failure)].concat() {
            let keys = range(&request.key, &request.range_end);
            let view = match view(gate, Fresh::LOCAL, &keys, request.revision).await {
                Err(CallError::View(_)) => continue,
                view => view?,
            };
            let view = HeldView::new(gate.node().clone(), view, None);
            bytes += RangeSurvey::bytes_to_collect(gate, &view, keys, request).await?;
            // Stop measuring, because the response is already too large to be sent.
            if bytes > gate.node().account().single_bytes_max() {
                break;
            }
            yield_now().await;
        }
        Ok(bytes)
    }

    /// Performs the reads, before the transaction runs.
    pub(super) async fn read(gate: &Gate, request: &TxnRequest) -> Result<Self, Status> {
        let mut found = Vec::new();
        for request in [reads_of_past(&request.success), reads_of_past(&request.failure)].concat() {
            let keys = range(&request.key, &request.range_end);
            let view = match view(gate, Fresh::LOCAL, &keys, request.revision).await {
                Err(unavailable @ CallError::View(_)) => {
                    found.push(Err(unavailable.into()));
                    continue;
                }
                view => view?,
            };

            let view = HeldView::new(gate.node().clone(), view, None);
            found.push(Ok(collect(gate, &view, keys, request).await?));
            gate.pause().await?;
        }
        Ok(Self(found))
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.iter().all(Result::is_ok)
    }

    /// Fails if the branches that `outcome` took read an unavailable revision. Otherwise returns what has to stay the
    /// same for that to hold. `outcome` is that of `txn`, or of its [`comparisons`].
    pub(super) fn check(&self, request: &TxnRequest, txn: &Txn, outcome: &TxnOutcome) -> Result<Guards, FailedRead> {
        let mut guards = Guards(Vec::new());
        follow(&self.0, request, txn, outcome, &mut guards)?;
        Ok(guards)
    }

    /// Returns one response for each read. That of an unavailable revision is empty.
    pub(super) fn responses(self) -> VecDeque<RangeResponse> {
        self.0.into_iter().map(Result::unwrap_or_default).collect()
    }

    /// Returns the error of the first unavailable revision.
    pub(super) fn first_error(&self) -> Status {
        self.0.iter().find_map(|read| read.clone().err()).unwrap_or_else(super::unexpected)
    }
}

/// Follows the branches that were taken. `reads` are those of `request`.
fn follow(
    reads: &[Result<RangeResponse, Status>],
    request: &TxnRequest,
    txn: &Txn,
    outcome: &TxnOutcome,
    guards: &mut Guards,
) -> Result<(), FailedRead> {
    if reads.iter().all(Result::is_ok) {
        return Ok(());
    }
    guards.0.push((Txn { compare: txn.compare.clone(), ..Txn::default() }, outcome.succeeded));
    let (of_success, of_failure) = reads.split_at(reads_of_past(&request.success).len());
    let (ops, meant, mut reads) = match outcome.succeeded {
        true => (&request.success, &txn.then, of_success),
        false => (&request.failure, &txn.otherwise, of_failure),
    };
    let mut nested = outcome.results.iter().filter_map(|done| match &done.result {
        Some(txn_result::Result::Txn(nested)) => Some(nested),
        _ => None,
    });
    let failed = |index: usize, error: Status, nested: Option<Txn>| {
        let ops = meant[..index].iter().cloned().chain(nested.map(as_op)).collect();
        FailedRead { error, before: Box::new(one_branch(txn, outcome.succeeded, ops)) }
    };
    for (index, (op, meant)) in ops.iter().zip(meant).enumerate() {
        let own;
        (own, reads) = reads.split_at(reads_of_past(std::slice::from_ref(op)).len());
        match (&op.request, &meant.op, own) {
            (Some(Asked::RequestTxn(request)), Some(txn_op::Op::Txn(txn)), _) => {
                let outcome = nested.next().ok_or_else(|| failed(index, super::unexpected(), None))?;
                follow(own, request, txn, outcome, guards)
                    .map_err(|read| failed(index, read.error, Some(*read.before)))?;
            }
            (_, _, [Err(unavailable)]) => return Err(failed(index, unavailable.clone(), None)),
            _ => {}
        }
    }
    Ok(())
}

/// Returns `txn` without its reads and writes. Running it shows which branches `txn` would take.
pub(super) fn comparisons(txn: &Txn) -> Txn {
    filtered(txn, |_| false)
}

/// Returns `txn` with all its nested transactions, but only the reads and writes that pass `keep`.
fn filtered(txn: &Txn, keep: fn(&txn_op::Op) -> bool) -> Txn {
    let branch = |ops: &[TxnOp]| {
        let kept = ops.iter().filter_map(|op| match op.op.as_ref()? {
            txn_op::Op::Txn(nested) => Some(as_op(filtered(nested, keep))),
            other => keep(other).then(|| op.clone()),
        });
        kept.collect()
    };
    Txn {
        compare: txn.compare.clone(),
        then: branch(&txn.then),
        otherwise: branch(&txn.otherwise),
        planned: txn.planned,
        script_time: None,
    }
}

/// Builds a transaction with the comparisons of `txn` and a single branch. `ops` is the success branch if `holds` is
/// true, and the failure branch otherwise.
fn one_branch(txn: &Txn, holds: bool, ops: Vec<TxnOp>) -> Txn {
    let (then, otherwise) = if holds { (ops, Vec::new()) } else { (Vec::new(), ops) };
    Txn { compare: txn.compare.clone(), then, otherwise, planned: true, script_time: None }
}

fn as_op(txn: Txn) -> TxnOp {
    TxnOp { op: Some(txn_op::Op::Txn(txn)) }
}

impl Guards {
    /// Nests `txn` in one transaction for each guard, so that it runs only if all comparisons have the same results
    /// again. Returns `None` if that would be nested too deeply to decode.
    pub(super) fn wrap(&self, txn: Txn) -> Option<Txn> {
        let wrapped =
            self.0.iter().rev().fold(txn, |inner, (guard, holds)| {
                one_branch(guard, *holds, vec![as_op(Txn { planned: false, ..inner })])
            });
        (self.0.len() <= GUARDS_MAX).then_some(wrapped)
    }

    /// Returns the outcome of the wrapped transaction, or `None` if a guard kept it from running.
    pub(super) fn unwrap(&self, outcome: TxnOutcome) -> Option<TxnOutcome> {
        self.0.iter().try_fold(outcome, |mut outer, _| match outer.results.pop()?.result? {
            txn_result::Result::Txn(inner) => Some(TxnOutcome { revision: outer.revision, ..inner }),
            _ => None,
        })
    }
}

pub(super) fn reads_of_past(ops: &[RequestOp]) -> Vec<&RangeRequest> {
    let reads = ops.iter().map(|op| match &op.request {
        Some(Asked::RequestRange(range)) if range.revision > 0 => vec![range],
        Some(Asked::RequestTxn(txn)) => [reads_of_past(&txn.success), reads_of_past(&txn.failure)].concat(),
        _ => Vec::new(),
    });
    reads.flatten().collect()
}
