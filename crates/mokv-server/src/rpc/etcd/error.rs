//! Errors for the etcd API. The messages must match etcd's exactly, because clients identify errors by comparing
//! strings.

use mokv_proto::phrases::ETCD_QUOTA;
use tonic::{Code, Status};

use crate::rpc::call::caller::{CERTIFICATE_REQUIRED, PLAIN_REFUSED};
use crate::store::command::Rejection;
use crate::store::{Compacted, ViewError};
use crate::types::error::RequestError;

/// The prefix of etcd's error messages.
const PREFIX: &str = "etcdserver: ";

/// Creates an error status with etcd's message prefix.
pub(super) fn error(code: Code, text: &str) -> Status {
    Status::new(code, format!("{PREFIX}{text}"))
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

/// The message with which etcd ends a call at its caller's deadline.
const CALLER_GAVE_UP: &str = "context deadline exceeded";

pub(super) fn caller_gave_up() -> Status {
    Status::deadline_exceeded(CALLER_GAVE_UP)
}

pub(super) fn stopping() -> Status {
    error(Code::Unavailable, "server stopped")
}

pub(in crate::rpc) fn too_large() -> Status {
    invalid("request is too large")
}

pub(super) fn compacted() -> Status {
    error(Code::OutOfRange, "mvcc: required revision has been compacted")
}

pub(super) fn future() -> Status {
    error(Code::OutOfRange, "mvcc: required revision is a future revision")
}

pub(super) fn view(error: &ViewError) -> Status {
    match error {
        ViewError::Compacted(Compacted { .. }) => compacted(),
        ViewError::Future { .. } => future(),
    }
}

/// Converts a request error to the equivalent etcd error.
pub(super) fn status(failure: &RequestError) -> Status {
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
            error(Code::ResourceExhausted, crate::rpc::call::status::from_error(failure).message())
        }
        RequestError::Unavailable { reason } => error(Code::Unavailable, reason),
        RequestError::Rejected(Rejection::LeaseNotFound) => error(Code::NotFound, "requested lease not found"),
        RequestError::Rejected(Rejection::LeaseExists) => refused("lease already exists"),
        RequestError::Rejected(Rejection::KeyNotFound) => invalid("key not found"),
        RequestError::Rejected(Rejection::AnswerTooLarge) => invalid(
            "request is too large: its results would exceed 16 MiB. Use smaller ranges, or do not ask for prev_kv",
        ),
        RequestError::Rejected(Rejection::TooManyLeases) => error(Code::ResourceExhausted, "too many requests"),
        RequestError::Unauthenticated(_) => error(Code::Unauthenticated, "invalid auth token"),
        RequestError::PermissionDenied(_) => error(Code::PermissionDenied, "permission denied"),
        RequestError::Refused(reason) => refused(reason),
        RequestError::NotFound(reason) => error(Code::NotFound, reason),
        RequestError::Invalid(reason) => invalid(reason),
        RequestError::Rejected(_) => error(Code::Internal, &failure.to_string()),
    }
}

/// Returns whether a gRPC path belongs to the etcd API.
pub(in crate::rpc) fn is_of_etcd(path: &str) -> bool {
    ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."].iter().any(|package| path.starts_with(package))
}

/// Converts an error from the middleware or from tonic to the equivalent etcd error.
pub(in crate::rpc) fn translated(refusal: &Status) -> Status {
    match refusal.code() {
        _ if refusal.message().starts_with(PREFIX) => refusal.clone(),
        // Keep lock and election errors unchanged, because they have their own format.
        Code::Unknown => refusal.clone(),
        Code::DeadlineExceeded if refusal.message() == CALLER_GAVE_UP => refusal.clone(),
        // Keep mökv's own message for a rejected certificate or missing TLS, because etcd has no equivalent error.
        Code::Unauthenticated
            if [CERTIFICATE_REQUIRED, PLAIN_REFUSED, "your certificate"]
                .iter()
                .any(|start| refusal.message().starts_with(start)) =>
        {
            error(Code::Unauthenticated, refusal.message())
        }
        Code::PermissionDenied => error(Code::PermissionDenied, "permission denied"),
        // etcd reports a bad token as "invalid auth token" and a missing token as "user name is empty".
        Code::Unauthenticated if refusal.message().contains("token") => {
            error(Code::Unauthenticated, "invalid auth token")
        }
        Code::Unauthenticated => invalid("user name is empty"),
        // tonic returns these codes when a request exceeds the size limit.
        Code::OutOfRange | Code::ResourceExhausted => too_large(),
        code => error(code, refusal.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_match_etcd() {
        let text = |failure| status(&failure).message().to_owned();
        assert_eq!(text(RequestError::Rejected(Rejection::LeaseNotFound)), "etcdserver: requested lease not found");
        assert_eq!(text(RequestError::DiskFull), "etcdserver: mvcc: database space exceeded");
        let unknown = status(&RequestError::OutcomeUnknown { reason: "the leader was lost".into() });
        assert_eq!((unknown.code(), unknown.message()), (Code::Unavailable, "etcdserver: request timed out"));
        let large = translated(&Status::out_of_range("decoded message length too large"));
        assert_eq!((large.code(), large.message()), (Code::InvalidArgument, "etcdserver: request is too large"));
        assert_eq!(translated(&compacted()).code(), Code::OutOfRange, "etcd errors should be unchanged");
        assert!(is_of_etcd("/etcdserverpb.KV/Put") && !is_of_etcd("/api.KV/Set"));
    }
}
