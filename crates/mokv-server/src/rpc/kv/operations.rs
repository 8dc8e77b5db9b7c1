//! Validates and runs `api.KV` operations for both unary calls and pipelines.
//!
//! A request that fails validation has no effect. Consistency, retries and forwarding to the leader are handled by the
//! node.

use std::time::Duration;

use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as OperationResult;
use mokv_proto::{api, internal};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{convert, txn};
use crate::node::{Consistency, Freshness, Limits, Node};
use crate::rpc::call::bill::Bill;
use crate::rpc::call::status;
use crate::store::access::{Asker, Needs};
use crate::store::command::{self, Command, Outcome, OutcomeResult};
use crate::store::{ChunkLimit, ClusterTime, KeyRange, Lookup, View};
use crate::types::error::RequestError;

/// An operation that is ready to run. Writes have been validated and converted to commands.
pub(in crate::rpc) enum Request {
    Get(api::GetRequest),
    Count(api::CountRequest),
    GetLease(api::GetLeaseRequest),
    Write(WriteKind, Command),
}

/// The type of a write, plus any request fields that are echoed in its response.
#[derive(Debug, Clone, Copy)]
pub(in crate::rpc) enum WriteKind {
    Set,
    Delete,
    DeleteRange,
    Increment,
    Txn,
    OpenSession,
    GrantLease { ttl_ms: u64 },
    RevokeLease,
}

/// Runs key-value operations on a node. Cheap to clone.
#[derive(Clone)]
pub(in crate::rpc) struct Operations {
    node: Node,
}

impl Operations {
    pub(in crate::rpc) fn new(node: Node) -> Self {
        Self { node }
    }

    pub(in crate::rpc) fn node(&self) -> &Node {
        &self.node
    }

    pub(in crate::rpc) fn limits(&self) -> &Limits {
        self.node.limits()
    }

    /// Returns the memory to reserve for the result of a request, if it needs any. Fails if it is too expensive.
    pub(super) fn result_bytes(&self, bill: &Bill, asker: &Asker, request: &Request) -> Result<Option<usize>, Status> {
        match request {
            Request::Write(_, command) => {
                bill.result_bytes(&self.node, asker, command).map_err(|error| status::from_error(&error))
            }
            Request::GetLease(get) if get.keys => Ok(Some(self.lease_page_bytes(get.lease_id))),
            Request::Get(_) | Request::Count(_) | Request::GetLease(_) => Ok(None),
        }
    }

    /// Validates a write and converts it to a state machine command. Reads are passed through and validated when they
    /// run.
    pub(in crate::rpc) fn check(&self, operation: Operation) -> Result<Request, Status> {
        let limits = self.limits();
        let (kind, command) = match operation {
            Operation::Get(get) => return Ok(Request::Get(get)),
            Operation::Count(count) => return Ok(Request::Count(count)),
            Operation::GetLease(get) => return Ok(Request::GetLease(get)),
            Operation::Set(set) => (WriteKind::Set, convert::set(set, limits)?),
            Operation::Delete(delete) => (WriteKind::Delete, convert::delete(delete, limits)?),
            Operation::DeleteRange(range) => (WriteKind::DeleteRange, convert::delete_range(range, limits)?),
            Operation::Increment(increment) => (WriteKind::Increment, convert::increment(increment, limits)?),
            Operation::Txn(txn) => (WriteKind::Txn, txn::txn(txn, limits)?),
            Operation::OpenSession(_) => (WriteKind::OpenSession, command::open_session()),
            Operation::GrantLease(grant) => {
                (WriteKind::GrantLease { ttl_ms: grant.ttl_ms }, convert::grant_lease(grant)?)
            }
            Operation::RevokeLease(revoke) => (WriteKind::RevokeLease, convert::revoke_lease(revoke)?),
        };
        Ok(Request::Write(kind, command))
    }

    /// Runs a request returned by `check`.
    pub(in crate::rpc) async fn answer(
        &self,
        asker: &Asker,
        bill: &Bill,
        request: Request,
        deadline: Instant,
    ) -> Result<OperationResult, Status> {
        match request {
            Request::Get(get) => self.get(asker, bill, get, deadline).await.map(OperationResult::Get),
            Request::Write(kind, command) => {
                let command = self.node.with_address(command, bill.payer().address());
                let written = self.node.write(asker, command, deadline).await;
                self.to_response(kind, written)
            }
            // Box these rare operations. Otherwise their state would increase the size of the future for every get and
            // write.
            Request::Count(count) => {
                Box::pin(self.count(asker, bill, count, deadline)).await.map(OperationResult::Count)
            }
            Request::GetLease(get) => {
                Box::pin(self.get_lease(asker, get, deadline)).await.map(OperationResult::GetLease)
            }
        }
    }

    /// Converts the outcome of a write to its API response.
    pub(super) fn to_response(
        &self,
        kind: WriteKind,
        written: Result<Outcome, RequestError>,
    ) -> Result<OperationResult, Status> {
        let outcome = written.map_err(|error| status::from_error(&error))?;
        let result = outcome.result.ok_or_else(|| status::internal("the state machine returned no result"))?;
        Ok(match (kind, result) {
            (WriteKind::Set, OutcomeResult::Set(set)) => {
                OperationResult::Set(convert::set_response(set, &self.remaining()))
            }
            (WriteKind::Delete, OutcomeResult::Delete(delete)) => {
                OperationResult::Delete(convert::delete_response(delete, &self.remaining()))
            }
            (WriteKind::DeleteRange, OutcomeResult::DeleteRange(range)) => {
                OperationResult::DeleteRange(convert::delete_range_response(range))
            }
            (WriteKind::Increment, OutcomeResult::Increment(increment)) => {
                OperationResult::Increment(convert::increment_response(increment))
            }
            (WriteKind::Txn, OutcomeResult::Txn(txn)) => {
                let mut answer = txn::txn_response(txn, &self.remaining())?;
                txn::shorten(&mut answer, self.limits().answer_bytes_max());
                OperationResult::Txn(answer)
            }
            (WriteKind::OpenSession, OutcomeResult::OpenSession(opened)) => {
                OperationResult::OpenSession(api::OpenSessionResponse { client_id: opened.client_id })
            }
            (WriteKind::GrantLease { ttl_ms }, OutcomeResult::GrantLease(granted)) => {
                let internal::GrantLeaseOutcome { lease_id, revision, .. } = granted;
                OperationResult::GrantLease(api::GrantLeaseResponse { lease_id, ttl_ms, revision })
            }
            (WriteKind::RevokeLease, OutcomeResult::RevokeLease(revoked)) => {
                OperationResult::RevokeLease(api::RevokeLeaseResponse {
                    revision: revoked.revision,
                    deleted: revoked.deleted,
                })
            }
            // The result belongs to a different kind of write. This happens when a client reuses a request ID: the
            // write is treated as a retry and gets the earlier write's cached result.
            _ => {
                let description =
                    "this sequence number was already used for another write; use a new one for each write";
                return Err(status::invalid("request_id.sequence", description));
            }
        })
    }

    async fn get(
        &self,
        asker: &Asker,
        bill: &Bill,
        request: api::GetRequest,
        deadline: Instant,
    ) -> Result<api::GetResponse, Status> {
        let freshness = self.freshness_of(&request)?;
        let served = self.read_barrier(freshness, deadline).await?;
        if request.revision == 0 {
            return self.look_up(asker, request.key, served);
        }
        let record = match Box::pin(self.view(asker, bill, &KeyRange::key(request.key.clone()), request.revision)).await
        {
            Ok(view) => view.get(request.key.as_bytes()),
            // The revision has been compacted, but a kept version may still say what the key held then.
            Err(compacted) if compacted.code() == Code::OutOfRange => {
                let kept = self.node.store().versions(request.key.as_bytes());
                self.let_in(asker, || Needs::read(KeyRange::key(request.key.clone())))?;
                kept.at(request.revision, self.node.store().cluster_time()).ok_or(compacted)?
            }
            Err(status) => return Err(status),
        };
        self.found(request.key, Lookup { revision: request.revision, record }, served)
    }

    /// Validates a `Get` request and returns its consistency requirements.
    pub(super) fn freshness_of(&self, request: &api::GetRequest) -> Result<Freshness, Status> {
        convert::check_key(&request.key, self.limits())?;
        let api::GetRequest { consistency, min_revision, max_staleness_ms, revision, .. } = *request;
        Ok(convert::freshness_at(revision, convert::freshness(consistency, min_revision, max_staleness_ms)?))
    }

    /// Serves a `Get` of the latest value from the local store. The caller must first wait until the store is up to date enough for the
    /// requested consistency level.
    pub(in crate::rpc) fn look_up(
        &self,
        asker: &Asker,
        key: String,
        served: Consistency,
    ) -> Result<api::GetResponse, Status> {
        self.node.read_sample().note(key.as_bytes());
        let found = self.node.store().get(key.as_bytes());
        self.node.let_read(asker, key.as_bytes()).map_err(|error| status::from_error(&error))?;
        self.found(key, found, served)
    }

    fn found(&self, key: String, found: Lookup, served: Consistency) -> Result<api::GetResponse, Status> {
        let Some(record) = found.record else { return Err(status::no_value(&key, found.revision)) };
        let answer = convert::answer(key, record, found.revision, &self.remaining());
        Ok(api::GetResponse { served: convert::served(served).into(), ..answer })
    }

    async fn count(
        &self,
        asker: &Asker,
        bill: &Bill,
        request: api::CountRequest,
        deadline: Instant,
    ) -> Result<api::CountResponse, Status> {
        let api::CountRequest { prefix, start, end, consistency, min_revision, max_staleness_ms, revision } = request;
        let mut range = convert::range(prefix, start, end, self.limits())?;
        let freshness = convert::freshness(consistency, min_revision, max_staleness_ms)?;
        let freshness = convert::freshness_at(revision, freshness);
        let served = self.read_barrier(freshness, deadline).await?;
        let view = self.view(asker, bill, &range, revision).await?;
        let mut count = 0;
        while let Some(rest) = count_chunk(&view, range, &mut count) {
            range = rest;
            if Instant::now() >= deadline {
                return Err(status::deadline_exceeded());
            }
            tokio::task::yield_now().await;
        }
        Ok(api::CountResponse { count, revision: view.revision(), served: convert::served(served).into() })
    }

    pub(in crate::rpc) async fn read_barrier(
        &self,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<Consistency, Status> {
        self.node.key_barrier(freshness, deadline).await.map_err(|error| status::from_error(&error))
    }

    /// Checks the caller's permissions against this node's current access rules.
    ///
    /// Call this after reading the data. Otherwise a caller could see a value that was written after its permission was
    /// revoked.
    pub(in crate::rpc) fn let_in(&self, asker: &Asker, needs: impl FnOnce() -> Needs) -> Result<(), Status> {
        self.node.let_in(asker, needs).map(drop).map_err(|error| status::from_error(&error))
    }

    /// Returns a view of `range` at `revision`, where 0 means the latest. Fails if the caller may not read `range`.
    pub(in crate::rpc) async fn view(
        &self,
        asker: &Asker,
        bill: &Bill,
        range: &KeyRange,
        revision: u64,
    ) -> Result<View, Status> {
        let view = self.node.store().view(revision).map_err(|error| status::no_view(&error));
        self.let_in(asker, || Needs::read(range.clone()))?;
        bill.index(view?, range).await
    }

    /// Returns a function that converts an expiry time to the remaining TTL.
    pub(in crate::rpc) fn remaining(&self) -> impl Fn(ClusterTime) -> Duration + Send + 'static {
        let node = self.node.clone();
        move |deadline| node.remaining(deadline)
    }
}

/// Adds the number of keys in the next chunk of `range` to `count`. Returns the remaining range, if any.
fn count_chunk(view: &View, range: KeyRange, count: &mut u64) -> Option<KeyRange> {
    let (counted, next) = view.count(&range, ChunkLimit::default());
    *count += counted;
    next.map(|next| range.starting_at(next))
}
