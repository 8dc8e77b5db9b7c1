//! Validates and runs `api.KV` operations for both unary calls and pipelines.
//!
//! A request that fails validation has no effect. Consistency, retries and forwarding to the leader are handled by the
//! node.

use std::time::Duration;

use mokv_node::{Fresh, Freshness, Gate, Limits, Named};
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as OperationResult;
use mokv_proto::{api, internal};
use mokv_store::command::{self, Command, Outcome, OutcomeResult};
use mokv_store::{ChunkLimit, Deadline, KeyRange, Lookup, View};
use tonic::Status;

use super::{convert, txn};
use crate::call::status;

/// An operation that is ready to run. Writes have been validated and converted to commands.
pub(crate) enum Request {
    Get(api::GetRequest),
    Count(api::CountRequest),
    GetLease(api::GetLeaseRequest),
    Write(WriteKind, Command),
}

/// The type of a write, plus any request fields that are echoed in its response.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WriteKind {
    Set,
    Delete,
    DeleteRange,
    Increment,
    Txn,
    OpenSession,
    GrantLease { ttl_ms: u64 },
    RevokeLease,
}

/// Runs key-value operations for one client. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Operations {
    pub(super) gate: Gate,
}

impl Operations {
    pub(crate) fn new(gate: Gate) -> Self {
        Self { gate }
    }

    pub(super) fn limits(&self) -> &Limits {
        self.gate.node().limits()
    }

    /// Validates a write and converts it to a state machine command. Reads are passed through and validated when they
    /// run.
    pub(crate) fn check(&self, operation: Operation) -> Result<Request, Status> {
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
    pub(super) async fn answer(&self, request: Request) -> Result<OperationResult, Status> {
        match request {
            Request::Get(get) => self.get(get).await.map(OperationResult::Get),
            Request::Write(kind, command) => self.to_response(kind, self.gate.write(command).await?),
            // Box these rare operations. Otherwise their state would increase the size of the future for every get and
            // write.
            Request::Count(count) => Box::pin(self.count(count)).await.map(OperationResult::Count),
            Request::GetLease(get) => Box::pin(self.get_lease(get)).await.map(OperationResult::GetLease),
        }
    }

    /// Converts the outcome of a write to its API response.
    pub(super) fn to_response(&self, kind: WriteKind, outcome: Outcome) -> Result<OperationResult, Status> {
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

    async fn get(&self, request: api::GetRequest) -> Result<api::GetResponse, Status> {
        let named = Named::Key(request.key.as_bytes()).at(request.revision);
        let fresh = self.gate.fresh_keys(self.freshness_of(&request)?, named).await?;
        let api::GetRequest { key, revision, .. } = request;
        if revision == 0 {
            return self.look_up(fresh, key);
        }
        let record = Box::pin(self.gate.recall_key(fresh, &key.clone().into(), revision)).await?;
        self.found(key, Lookup { revision, record }, fresh)
    }

    /// Validates a `Get` request and returns its consistency requirements.
    pub(super) fn freshness_of(&self, request: &api::GetRequest) -> Result<Freshness, Status> {
        convert::check_key(&request.key, self.limits())?;
        let api::GetRequest { consistency, min_revision, max_staleness_ms, revision, .. } = *request;
        Ok(convert::freshness_at(revision, convert::freshness(consistency, min_revision, max_staleness_ms)?))
    }

    /// Serves a `Get` of the latest value.
    pub(super) fn look_up(&self, fresh: Fresh, key: String) -> Result<api::GetResponse, Status> {
        let found = self.gate.get(fresh, key.as_bytes())?;
        self.found(key, found, fresh)
    }

    fn found(&self, key: String, found: Lookup, fresh: Fresh) -> Result<api::GetResponse, Status> {
        let Some(record) = found.record else { return Err(status::no_value(&key, found.revision)) };
        let answer = convert::answer(key, record, found.revision, &self.remaining());
        Ok(api::GetResponse { served: convert::served(fresh.level()).into(), ..answer })
    }

    async fn count(&self, request: api::CountRequest) -> Result<api::CountResponse, Status> {
        let api::CountRequest { prefix, start, end, consistency, min_revision, max_staleness_ms, revision } = request;
        let mut range = convert::range(prefix, start, end, self.limits())?;
        let freshness = convert::freshness(consistency, min_revision, max_staleness_ms)?;
        let freshness = convert::freshness_at(revision, freshness);
        let fresh = self.gate.fresh_keys(freshness, Named::Range(&range).at(revision)).await?;
        let view = self.gate.view(fresh, &range, revision).await?;
        let mut count = 0;
        while let Some(rest) = count_chunk(&view, range, &mut count) {
            range = rest;
            self.gate.pause().await?;
        }
        Ok(api::CountResponse { count, revision: view.revision(), served: convert::served(fresh.level()).into() })
    }

    /// Returns a function that converts an expiry time to the remaining TTL.
    pub(crate) fn remaining(&self) -> impl Fn(Deadline) -> Duration + Send + 'static {
        let node = self.gate.node().clone();
        move |deadline| node.remaining(deadline)
    }
}

/// Adds the number of keys in the next chunk of `range` to `count`. Returns the remaining range, if any.
fn count_chunk(view: &View, range: KeyRange, count: &mut u64) -> Option<KeyRange> {
    let (counted, next) = view.count(&range, ChunkLimit::default());
    *count += counted;
    next.map(|next| range.starting_at(next))
}
