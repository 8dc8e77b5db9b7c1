//! Implements etcd's key-value service, `etcdserverpb.KV`.

use mokv_base::types::error::RequestError;
use mokv_node::{Gate, Named};
use mokv_proto::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest,
};
use mokv_proto::internal::{Condition, Txn, TxnOutcome, condition};
use mokv_store::access::Needs;
use mokv_store::command::{self, Op, OutcomeResult, Rejection};
use tonic::{Request, Response, Status};

use super::commands::{delete, set};
use super::large_txn::TxnPiece;
use super::past::{self, PastReads};
use super::range::{PAIR_WORK, reserve};
use super::{Etcd, error, fresh_keys, pair_of_outcome, range_stream, txn, unexpected, write};
use crate::call::outgoing::{Large, Responses};

/// The handlers of the methods. See `routes.rs`.
impl Etcd {
    pub(crate) async fn range(&self, request: Request<RangeRequest>) -> Result<Response<Large<RangeResponse>>, Status> {
        // Skip the readiness check for serializable reads, because they must work without contacting other nodes.
        let gate = if request.get_ref().serializable { self.gate(&request) } else { self.begin(&request).await? };
        self.read(&gate, request.into_inner()).await.map(Response::new)
    }

    pub(crate) async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Responses<RangeStreamResponse>>, Status> {
        let gate = self.begin(&request).await?;
        range_stream::begin(self, gate, request.into_inner()).await.map(Response::new)
    }

    pub(crate) async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let gate = self.begin(&request).await?;

        let mut set = set(request.into_inner(), self.node.limits())?;
        if set.keep_value || set.keep_ttl {
            set.condition = Some(Condition { is: Some(condition::Is::Present(true)) });
        }
        match write(&gate, command::of(Op::Set(set))).await? {
            OutcomeResult::Set(set) if set.unmet => Err(error::invalid("key not found")),
            OutcomeResult::Set(set) => {
                let header = Some(self.header(set.revision));
                Ok(Response::new(PutResponse { header, prev_kv: set.previous.map(pair_of_outcome) }))
            }
            _ => Err(unexpected()),
        }
    }

    pub(crate) async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let gate = self.begin(&request).await?;

        let delete = delete(&request.into_inner())?;
        let (revision, deleted, previous) = match write(&gate, command::of(delete)).await? {
            OutcomeResult::Delete(done) => {
                (done.revision, i64::from(done.existed), done.previous.into_iter().collect::<Vec<_>>())
            }
            OutcomeResult::DeleteRange(done) => (done.revision, done.deleted.cast_signed(), done.previous),
            _ => return Err(unexpected()),
        };
        let work = previous.len() * PAIR_WORK;
        let prev_kvs = gate.budget().compute(work, || previous.into_iter().map(pair_of_outcome).collect()).await?;
        Ok(Response::new(DeleteRangeResponse { header: Some(self.header(revision)), deleted, prev_kvs }))
    }

    pub(crate) async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<Large<TxnPiece>>, Status> {
        let gate = self.begin(&request).await?;
        let request = request.into_inner();
        let command = command::of(Op::Txn(txn::check(&request, self.node.limits())?));
        let Some(Op::Txn(txn)) = &command.op else { return Err(unexpected()) };
        let is_read = Needs::of_txn(txn).write.is_empty();
        if is_read && !gate.is_small(&command) {
            return Box::pin(self.read_large_txn(&gate, &request, txn)).await.map(Response::new);
        }
        let result_bytes = gate.result_bytes(&command)?;
        let past = if PastReads::is_read_by(&request) {
            reserve(&gate, Box::pin(PastReads::bytes(&gate, &request)).await? + result_bytes).await?;
            Box::pin(PastReads::read(&gate, &request)).await?
        } else {
            gate.reserve_result(result_bytes).await?;
            PastReads::default()
        };
        let outcome = if is_read {
            let outcome = match gate.read_txn(fresh_keys(&gate, txn::is_local(&request), Named::Txn(txn)).await?, txn) {
                // The data has grown since the size check above, and the results are too large to build at once. Stream
                // them instead.
                Err(RequestError::Rejected(Rejection::AnswerTooLarge | Rejection::TooManyKeys)) => {
                    return Box::pin(self.read_large_txn(&gate, &request, txn)).await.map(Response::new);
                }
                outcome => outcome?,
            };
            past.check(&request, txn, &outcome)?;
            outcome
        } else if past.is_complete() {
            write_txn(&gate, command).await?
        } else {
            Box::pin(write_around(&gate, &past, &request, txn)).await?
        };
        let header = self.header(outcome.revision);
        let work = txn::pairs(&outcome) * PAIR_WORK;
        let response = gate.budget().compute(work, move || txn::response(request, outcome, past.responses(), header));
        Ok(Response::new(Large::Whole(TxnPiece::Txn(response.await?))))
    }

    pub(crate) async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let gate = self.begin(&request).await?;
        let revision = u64::try_from(request.into_inner().revision).unwrap_or(0);
        match write(&gate, command::compact(revision)).await? {
            OutcomeResult::Compact(done) if !done.unmet => {
                Ok(Response::new(CompactionResponse { header: Some(self.header(done.revision)) }))
            }
            OutcomeResult::Compact(done) if revision > done.revision => Err(error::future()),
            OutcomeResult::Compact(_) => Err(error::compacted()),
            _ => Err(unexpected()),
        }
    }
}

async fn write_txn(gate: &Gate, txn: command::Command) -> Result<TxnOutcome, Status> {
    match write(gate, txn).await? {
        OutcomeResult::Txn(outcome) => Ok(outcome),
        _ => Err(unexpected()),
    }
}

/// Runs a write transaction in which some branch reads an unavailable revision, such as a compacted one. The
/// transaction must fail only if that branch is taken.
///
/// First evaluates the comparisons without writing, to see which branches are taken. Then commits the transaction on
/// the condition that the same branches are still taken. Starts over if they are not.
async fn write_around(gate: &Gate, past: &PastReads, request: &TxnRequest, txn: &Txn) -> Result<TxnOutcome, Status> {
    gate.require(|| Needs::of_txn(txn))?;
    loop {
        let fresh = fresh_keys(gate, false, Named::Txn(txn)).await?;
        let taken = gate.read_txn(fresh, &past::comparisons(txn))?;
        let guards = match past.check(request, txn, &taken) {
            Ok(guards) => guards,
            Err(read) => {
                // A read has failed, but etcd returns the error of the first failing operation. So check whether an
                // earlier put would fail too.
                gate.read_txn(fresh, &read.earlier_puts())?;
                return Err(read.error);
            }
        };
        let guarded = guards.wrap(txn.clone()).ok_or_else(|| past.first_error())?;
        if let Some(outcome) = guards.unwrap(write_txn(gate, command::of(Op::Txn(guarded))).await?) {
            return Ok(outcome);
        }
        gate.pause().await?;
    }
}
