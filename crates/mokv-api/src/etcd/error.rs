//! Errors for the etcd API. The messages must match etcd's exactly, because clients identify errors by comparing
//! strings.

use std::error::Error;
use std::sync::Arc;

use mokv_base::types::error::RequestError;
use mokv_node::watches::WatchError;
use mokv_node::{CallError, Missing};
use mokv_proto::phrases::ETCD_QUOTA;
use mokv_store::ViewError;
use mokv_store::command::Rejection;
use tonic::{Code, Status};

use crate::call::status::cause;

/// The prefix of etcd's error messages.
const PREFIX: &str = "etcdserver: ";

/// Marks a status that has already been translated to an etcd error.
#[derive(Debug, thiserror::Error)]
#[error("an error of the etcd API")]
struct Translated(#[source] Option<CallError>);

fn finished(mut status: Status, cause: Option<CallError>) -> Status {
    status.set_source(Arc::new(Translated(cause)));
    status
}

/// Creates an error status with etcd's message prefix.
pub(super) fn error(code: Code, text: &str) -> Status {
    finished(Status::new(code, format!("{PREFIX}{text}")), None)
}

pub(super) fn invalid(text: &str) -> Status {
    error(Code::InvalidArgument, text)
}

pub(super) fn refused(text: &str) -> Status {
    error(Code::FailedPrecondition, text)
}

pub(super) fn timed_out() -> Status {
    error(Code::Unavailable, "request timed out")
}

/// Returns the error that etcd sends when the client's deadline expires.
pub(super) fn caller_gave_up() -> Status {
    finished(Status::deadline_exceeded("context deadline exceeded"), None)
}

pub(crate) fn too_large() -> Status {
    finished(invalid("request is too large"), Some(CallError::RequestTooLarge(String::new())))
}

pub(super) fn compacted() -> Status {
    error(Code::OutOfRange, "mvcc: required revision has been compacted")
}

pub(super) fn future() -> Status {
    error(Code::OutOfRange, "mvcc: required revision is a future revision")
}

/// Converts a request error to the equivalent etcd error.
fn status(failure: &RequestError) -> Status {
    match failure {
        RequestError::NoLeader { .. } => error(Code::Unavailable, "no leader"),
        // Report these errors as timeouts, which etcd clients do not retry automatically for writes. Retrying a write
        // whose outcome is unknown could apply it twice.
        RequestError::OutcomeUnknown { .. }
        | RequestError::ReadTimeout { .. }
        | RequestError::RevisionNotReached { .. } => timed_out(),
        RequestError::DiskFull | RequestError::QuotaExceeded { .. } => error(Code::ResourceExhausted, ETCD_QUOTA),
        RequestError::PrefixFull(reason) => error(Code::ResourceExhausted, reason),
        RequestError::Rejected(Rejection::TooManyKeys) => {
            error(Code::ResourceExhausted, Status::from(failure.clone()).message())
        }
        RequestError::Unavailable { reason } => error(Code::Unavailable, reason),
        RequestError::Rejected(Rejection::LeaseNotFound) => error(Code::NotFound, "requested lease not found"),
        RequestError::Rejected(Rejection::LeaseExists) => refused("lease already exists"),
        RequestError::Rejected(Rejection::KeyNotFound) => invalid("key not found"),
        RequestError::Rejected(Rejection::AnswerTooLarge) => invalid(
            "request is too large: its results would exceed 16 MiB. Use smaller ranges, or do not ask for prev_kv",
        ),
        RequestError::Rejected(Rejection::TooManyLeases | Rejection::LeaseShareUsed) => {
            error(Code::ResourceExhausted, "too many requests")
        }
        RequestError::Unauthenticated(_) => error(Code::Unauthenticated, "invalid auth token"),
        RequestError::PermissionDenied(_) => error(Code::PermissionDenied, "permission denied"),
        RequestError::Refused(reason) => refused(reason),
        RequestError::NotFound(reason) => error(Code::NotFound, reason),
        RequestError::Invalid(reason) => invalid(reason),
        RequestError::Rejected(_) => error(Code::Internal, &failure.to_string()),
    }
}

/// Returns whether a gRPC path belongs to the etcd API.
pub(crate) fn is_of_etcd(path: &str) -> bool {
    ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."].iter().any(|package| path.starts_with(package))
}

/// Translates an error to etcd's status code and message. Every error of the etcd API passes through here before it is
/// sent.
pub(crate) fn translated(refusal: Status) -> Status {
    if refusal.source().is_some_and(<dyn Error>::is::<Translated>) {
        return refusal;
    }
    match (cause(&refusal), refusal.code()) {
        (Some(cause), code) => finished(of_cause(&cause, code), Some(cause)),
        // Pass lock and election errors through unchanged, because etcd sends them without the `etcdserver:` prefix.
        (None, Code::Unknown) => refusal,
        (None, code) => error(code, refusal.message()),
    }
}

/// Converts `cause` to the equivalent etcd error. If etcd has no equivalent, uses `code`, which is the error's status
/// code in the native API.
fn of_cause(cause: &CallError, code: Code) -> Status {
    match cause {
        CallError::Request(failure) => status(failure),
        CallError::View(ViewError::Compacted(_))
        | CallError::Watch(WatchError::Compacted(_))
        | CallError::Withheld { .. } => compacted(),
        CallError::View(ViewError::Future { .. }) => future(),
        CallError::Watch(WatchError::Stopping) | CallError::Stopping => error(Code::Unavailable, "server stopped"),
        CallError::TooManyWatches(_) => error(Code::ResourceExhausted, "too many requests"),
        CallError::Unauthenticated { missing: Missing::Token, .. } => {
            error(Code::Unauthenticated, "invalid auth token")
        }
        CallError::Unauthenticated { missing: Missing::Login, .. } => invalid("user name is empty"),
        CallError::RequestTooLarge(_) | CallError::TooLong(_) => too_large(),
        CallError::DeadlineExceeded => timed_out(),
        // etcd has no such errors.
        CallError::Unauthenticated { .. }
        | CallError::TooManyCalls
        | CallError::TooManyRequests
        | CallError::ReadTooSlow(_)
        | CallError::ThreadFailed => error(code, &cause.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_match_etcd() {
        let text = |failure| status(&failure).message().to_owned();
        assert_eq!(text(RequestError::Rejected(Rejection::LeaseNotFound)), "etcdserver: requested lease not found");
        assert_eq!(text(RequestError::Rejected(Rejection::TooManyLeases)), "etcdserver: too many requests");
        assert_eq!(text(RequestError::DiskFull), "etcdserver: mvcc: database space exceeded");
        let unknown = status(&RequestError::OutcomeUnknown { reason: "the leader was lost".into() });
        assert_eq!((unknown.code(), unknown.message()), (Code::Unavailable, "etcdserver: request timed out"));
        let large = translated(CallError::RequestTooLarge("it has 9 MiB".into()).into());
        assert_eq!((large.code(), large.message()), (Code::InvalidArgument, "etcdserver: request is too large"));
        assert_eq!(translated(compacted()).code(), Code::OutOfRange, "etcd errors should be unchanged");
        assert!(is_of_etcd("/etcdserverpb.KV/Put") && !is_of_etcd("/api.KV/Set"));
    }
}
