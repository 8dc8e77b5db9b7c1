//! Implements etcd's key-value service, `etcdserverpb.KV`.

use mokv_proto::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use mokv_proto::internal::{Condition, Txn, TxnOutcome, condition};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use super::commands::{delete, set};
use super::past::{self, Past};
use super::range::{PAIR_WORK, reserve};
use super::{Etcd, error, pair_of_outcome, range_stream, txn, unexpected};
use crate::rpc::call::bill::Bill;
use crate::rpc::call::caller::{address_of, asker_of};
use crate::rpc::call::outgoing::{Large, Responses};
use crate::store::access::{Asker, Needs};
use crate::store::command::{self, Op, OutcomeResult};
use crate::types::error::RequestError;

/// The handlers of the methods. See `routes.rs`.
impl Etcd {
    pub(in crate::rpc) async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Large<RangeResponse>>, Status> {
        let (deadline, asker) = (self.deadline(request.metadata()), asker_of(request.extensions()));
        // Skip the readiness check for serializable reads, because they must work without contacting other nodes.
        if !request.get_ref().serializable {
            self.ready(deadline).await?;
        }
        self.read(&asker, &Bill::of(request.extensions()), request.into_inner(), deadline).await.map(Response::new)
    }

    pub(in crate::rpc) async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Responses<RangeStreamResponse>>, Status> {
        let (deadline, asker) = self.begin(&request).await?;
        range_stream::begin(self, &asker, &Bill::of(request.extensions()), request.into_inner(), deadline)
            .await
            .map(Response::new)
    }

    pub(in crate::rpc) async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (deadline, asker) = self.begin(&request).await?;
        let bill = Bill::of(request.extensions());
        let mut set = set(request.into_inner(), self.node.limits())?;
        if set.keep_value || set.keep_ttl {
            set.condition = Some(Condition { is: Some(condition::Is::Present(true)) });
        }
        match self.write_charged(&asker, &bill, command::of(Op::Set(set)), deadline).await? {
            OutcomeResult::Set(set) if set.unmet => Err(error::invalid("key not found")),
            OutcomeResult::Set(set) => {
                let header = Some(self.header(set.revision));
                Ok(Response::new(PutResponse { header, prev_kv: set.previous.map(pair_of_outcome) }))
            }
            _ => Err(unexpected()),
        }
    }

    pub(in crate::rpc) async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let (deadline, asker) = self.begin(&request).await?;
        let bill = Bill::of(request.extensions());
        let delete = delete(&request.into_inner())?;
        let (revision, deleted, previous) =
            match self.write_charged(&asker, &bill, command::of(delete), deadline).await? {
                OutcomeResult::Delete(done) => {
                    (done.revision, i64::from(done.existed), done.previous.into_iter().collect::<Vec<_>>())
                }
                OutcomeResult::DeleteRange(done) => (done.revision, done.deleted.cast_signed(), done.previous),
                _ => return Err(unexpected()),
            };
        let work = previous.len() * PAIR_WORK;
        let prev_kvs = bill.compute(work, || previous.into_iter().map(pair_of_outcome).collect()).await?;
        Ok(Response::new(DeleteRangeResponse { header: Some(self.header(revision)), deleted, prev_kvs }))
    }

    pub(in crate::rpc) async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let (deadline, asker) = self.begin(&request).await?;
        let (bill, request) = (Bill::of(request.extensions()), request.into_inner());
        let command = command::of(Op::Txn(txn::check(&request, self.node.limits())?));
        let result_bytes = self.result_bytes(&asker, &bill, &command)?.unwrap_or(0);
        let past = if Past::is_read_by(&request) {
            let past_bytes = Box::pin(Past::bytes(self, &asker, &bill, &request, deadline)).await?;
            reserve(&bill, past_bytes + result_bytes, deadline).await?;
            Box::pin(Past::read(self, &asker, &bill, &request, deadline)).await?
        } else {
            timeout_at(deadline, bill.reserve_result(result_bytes)).await.map_err(|_| error::timed_out())?;
            Past::default()
        };
        let needs = Needs::of_command(&command);
        let outcome = match &command.op {
            Some(Op::Txn(txn)) if needs.write.is_empty() => {
                let is_local = txn::is_serializable(&request.success) && txn::is_serializable(&request.failure);
                self.key_barrier(is_local, deadline).await?;
                let outcome = self.node.store().read_txn(txn);
                self.let_in(&asker, || needs)?;
                let outcome = outcome.map_err(|rejection| error::status(&RequestError::Rejected(rejection)))?;
                past.check(&request, txn, &outcome)?;
                outcome
            }
            Some(Op::Txn(txn)) if !past.is_complete() => {
                self.let_in(&asker, || needs)?;
                Box::pin(self.write_around(&past, &asker, &bill, &request, txn, deadline)).await?
            }
            _ => self.write_txn(&asker, &bill, command, deadline).await?,
        };
        let header = self.header(outcome.revision);
        let work = txn::pairs(&outcome) * PAIR_WORK;
        bill.compute(work, move || txn::response(request, outcome, past.responses(), header)).await.map(Response::new)
    }

    async fn write_txn(
        &self,
        asker: &Asker,
        bill: &Bill,
        txn: command::Command,
        deadline: Instant,
    ) -> Result<TxnOutcome, Status> {
        match self.write(asker, self.node.with_address(txn, bill.payer().address()), deadline).await? {
            OutcomeResult::Txn(outcome) => Ok(outcome),
            _ => Err(unexpected()),
        }
    }

    /// Runs a transaction that reads an unavailable revision in some branch. It first finds out which branches are
    /// taken, and then writes on the condition that they still are.
    async fn write_around(
        &self,
        past: &Past,
        asker: &Asker,
        bill: &Bill,
        request: &TxnRequest,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<TxnOutcome, Status> {
        while Instant::now() < deadline {
            self.key_barrier(false, deadline).await?;
            let taken = self.node.store().read_txn(&past::comparisons(txn));
            let taken = taken.map_err(|rejection| error::status(&RequestError::Rejected(rejection)))?;
            let guards = past.check(request, txn, &taken)?;
            let guarded = guards.wrap(txn.clone()).ok_or_else(|| past.first_error())?;
            let outcome = self.write_txn(asker, bill, command::of(Op::Txn(guarded)), deadline).await?;
            if let Some(outcome) = guards.unwrap(outcome) {
                return Ok(outcome);
            }
        }
        Err(error::timed_out())
    }

    pub(in crate::rpc) async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let ((deadline, asker), address) = (self.begin(&request).await?, address_of(request.extensions()));
        let revision = u64::try_from(request.into_inner().revision).unwrap_or(0);
        match self.write(&asker, self.node.with_address(command::compact(revision), address), deadline).await? {
            OutcomeResult::Compact(done) if !done.unmet => {
                Ok(Response::new(CompactionResponse { header: Some(self.header(done.revision)) }))
            }
            OutcomeResult::Compact(done) if revision > done.revision => Err(error::future()),
            OutcomeResult::Compact(_) => Err(error::compacted()),
            _ => Err(unexpected()),
        }
    }
}
