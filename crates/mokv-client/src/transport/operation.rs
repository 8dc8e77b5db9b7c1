//! Helpers for the operation and response types that the [`pipeline`](crate::transport::pipeline) and unary RPCs share.

use std::time::Duration;

use mokv_proto::api::kv_client::KvClient;
use mokv_proto::api::{Consistency, GetResponse, RequestId, pipeline_operation, pipeline_result};
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

use crate::error::Error;
use crate::transport::cluster_channel::ClusterChannel;

pub(crate) use pipeline_operation::Operation;
/// The response to an operation. Errors are converted to a [`Status`] before they reach the caller.
pub(crate) use pipeline_result::Result as Answer;

/// Returns the operation's name for use in tracing spans.
pub(crate) fn name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Get(_) => "get",
        Operation::Set(_) => "set",
        Operation::Delete(_) => "delete",
        Operation::DeleteRange(_) => "delete_range",
        Operation::Increment(_) => "increment",
        Operation::Txn(_) => "txn",
        Operation::Count(_) => "count",
        Operation::OpenSession(_) => "open_session",
        Operation::GrantLease(_) => "grant_lease",
        Operation::RevokeLease(_) => "revoke_lease",
        Operation::GetLease(_) => "get_lease",
    }
}

/// Returns the request ID field that is used to deduplicate a write, or `None` if the operation is safe to retry
/// without one.
pub(crate) fn request_id(operation: &mut Operation) -> Option<&mut Option<RequestId>> {
    match operation {
        Operation::Set(request) => Some(&mut request.request_id),
        Operation::Delete(request) => Some(&mut request.request_id),
        Operation::DeleteRange(request) => Some(&mut request.request_id),
        Operation::Increment(request) => Some(&mut request.request_id),
        Operation::Txn(request) => Some(&mut request.request_id),
        Operation::GrantLease(request) => Some(&mut request.request_id),
        Operation::RevokeLease(request) => Some(&mut request.request_id),
        // These operations are safe to retry without an ID. At worst, a retried `OpenSession` leaves an unused session
        // behind, which the cluster eventually evicts.
        Operation::Get(_) | Operation::Count(_) | Operation::OpenSession(_) | Operation::GetLease(_) => None,
    }
}

/// Returns whether the operation is a read that the leader may serve from its read lease.
pub(crate) fn is_lease_read(operation: &Operation) -> bool {
    match operation {
        Operation::Get(request) => request.consistency() == Consistency::Lease,
        Operation::Count(request) => request.consistency() == Consistency::Lease,
        _ => false,
    }
}

/// Returns the store revision of a response, or 0 if the response doesn't include one.
pub(crate) fn revision(answer: &Answer) -> u64 {
    match answer {
        Answer::Get(answer) => answer.revision,
        Answer::Set(answer) => answer.revision,
        Answer::Delete(answer) => answer.revision,
        Answer::DeleteRange(answer) => answer.revision,
        Answer::Increment(answer) => answer.revision,
        Answer::Txn(answer) => answer.revision,
        Answer::Count(answer) => answer.revision,
        Answer::GrantLease(answer) => answer.revision,
        Answer::RevokeLease(answer) => answer.revision,
        Answer::OpenSession(_) | Answer::GetLease(_) | Answer::Error(_) => 0,
    }
}

/// Sends an operation as a unary RPC with the given timeout.
pub(crate) async fn unary(
    mut kv: KvClient<ClusterChannel>,
    operation: Operation,
    timeout: Duration,
) -> Result<Answer, Status> {
    Ok(match operation {
        Operation::Get(message) => Answer::Get(kv.get(request(message, timeout)).await?.into_inner()),
        Operation::Set(message) => Answer::Set(kv.set(request(message, timeout)).await?.into_inner()),
        Operation::Delete(message) => Answer::Delete(kv.delete(request(message, timeout)).await?.into_inner()),
        Operation::DeleteRange(message) => {
            Answer::DeleteRange(kv.delete_range(request(message, timeout)).await?.into_inner())
        }
        Operation::Increment(message) => Answer::Increment(kv.increment(request(message, timeout)).await?.into_inner()),
        Operation::Txn(message) => Answer::Txn(kv.txn(request(message, timeout)).await?.into_inner()),
        Operation::Count(message) => Answer::Count(kv.count(request(message, timeout)).await?.into_inner()),
        Operation::OpenSession(message) => {
            Answer::OpenSession(kv.open_session(request(message, timeout)).await?.into_inner())
        }
        Operation::GrantLease(message) => {
            Answer::GrantLease(kv.grant_lease(request(message, timeout)).await?.into_inner())
        }
        Operation::RevokeLease(message) => {
            Answer::RevokeLease(kv.revoke_lease(request(message, timeout)).await?.into_inner())
        }
        Operation::GetLease(message) => Answer::GetLease(kv.get_lease(request(message, timeout)).await?.into_inner()),
    })
}

fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Converts a `NotFound` status into an empty `Get` response. Returns `None` for any other status.
pub(crate) fn absence(status: &Status) -> Option<Answer> {
    if status.code() != Code::NotFound {
        return None;
    }
    let info = status.get_details_error_info();
    let revision = info.and_then(|info| info.metadata.get("revision")?.parse().ok()).unwrap_or(0);
    Some(Answer::Get(GetResponse { revision, ..GetResponse::default() }))
}

/// Returns the error for a response whose type doesn't match the request.
pub(crate) fn mismatch() -> Error {
    Error::Unexpected { code: Code::Ok, message: "the response type does not match the request".into() }
}
