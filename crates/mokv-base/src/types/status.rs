//! Converts errors to gRPC statuses with `google.rpc` details.
//!
//! Every status contains a human-readable message and an `ErrorInfo` with the domain [`DOMAIN`] and a machine-readable
//! reason. `RetryInfo` is present if and only if the request had no effect and a retry may succeed. Messages never
//! contain values, and long keys are truncated.
//!
//! | reason | code | more details | effect |
//! |---|---|---|---|
//! | `NO_LEADER` | `UNAVAILABLE` | `RetryInfo` | none |
//! | `UNAVAILABLE` | `UNAVAILABLE` | `RetryInfo` | none |
//! | `READ_TIMEOUT` | `UNAVAILABLE` | `RetryInfo` | none |
//! | `REVISION_NOT_REACHED` | `UNAVAILABLE` | `RetryInfo`; metadata `wanted`, `reached` | none |
//! | `OUTCOME_UNKNOWN` | `UNAVAILABLE` | | **unknown** |
//! | `DISK_FULL` | `RESOURCE_EXHAUSTED` | `RetryInfo` | none |
//! | `QUOTA_EXCEEDED` | `RESOURCE_EXHAUSTED` | `QuotaFailure`; metadata `used`, `quota` | none |
//! | `PREFIX_FULL` | `RESOURCE_EXHAUSTED` | | none |
//! | `TOO_MANY_KEYS` | `RESOURCE_EXHAUSTED` | | none |
//! | `SESSION_FULL` | `RESOURCE_EXHAUSTED` | | none |
//! | `TOO_MANY_LEASES` | `RESOURCE_EXHAUSTED` | | none |
//! | `ANSWER_TOO_LARGE` | `RESOURCE_EXHAUSTED` | | none |
//! | `REQUEST_TOO_LARGE` | `RESOURCE_EXHAUSTED` | | none |
//! | `SESSION_EXPIRED` | `ABORTED` | | none |
//! | `SEQUENCE_FORGOTTEN` | `ABORTED` | | none now; perhaps earlier |
//! | `INVALID` | `INVALID_ARGUMENT` | `BadRequest` naming the field; metadata `bytes_max` if it is too long | none |
//! | `REFUSED` | `FAILED_PRECONDITION` | | none |
//! | `OTHER_CLUSTER` | `FAILED_PRECONDITION` | metadata `cluster`: this node's cluster ID | none |
//! | `NOT_A_NUMBER` | `FAILED_PRECONDITION` | | none |
//! | `UNAUTHENTICATED` | `UNAUTHENTICATED` | metadata `needs_tls` | none |
//! | `PERMISSION_DENIED` | `PERMISSION_DENIED` | | none |
//! | `NOT_FOUND` | `NOT_FOUND` | of a key: metadata `revision` | none |
//! | `LEASE_NOT_FOUND` | `NOT_FOUND` | | none |
//! | `LEASE_EXISTS` | `ALREADY_EXISTS` | | none |
//! | `FUTURE_REVISION` | `OUT_OF_RANGE` | metadata `newest` | none |
//! | `UNIMPLEMENTED` | `UNIMPLEMENTED` | | none |
//! | `COMPACTED` | `OUT_OF_RANGE` | metadata `oldest`: the oldest available revision | none |
//! | `TOO_MANY_WATCHES` | `RESOURCE_EXHAUSTED` | | none |
//! | `LIST_TOO_SLOW` | `ABORTED` | | none |
//! | `SAVE_TOO_SLOW` | `ABORTED` | | none |
//! | `DEADLINE_EXCEEDED` | `DEADLINE_EXCEEDED` | | none |
//! | `INTERNAL` | `INTERNAL` | | unknown: a bug |

use std::sync::Arc;
use std::time::Duration;

use mokv_proto::internal::Rejection;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, ErrorInfo, StatusExt};

use super::error::{RequestError, VISITS_MAX};

/// The `domain` field of every `google.rpc.ErrorInfo` that the server returns.
pub const DOMAIN: &str = "mokv";

/// Suggested retry delay when there is no leader. An election takes one or two seconds, so clients need only a few
/// retries.
const RETRY_ELECTION: Duration = Duration::from_millis(250);

/// Suggested retry delay for errors that usually clear quickly, such as overload or a read timeout.
const RETRY_SOON: Duration = Duration::from_millis(100);

/// Suggested retry delay when the disk is full. The delay is long because freeing space requires a snapshot or operator
/// action.
const RETRY_DISK: Duration = Duration::from_secs(5);

/// Converts the error to a gRPC status. The error stays available as the source, but is not sent to the client.
impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        let mut status = from_error(&error);
        status.set_source(Arc::new(error));
        status
    }
}

/// Converts a request error to the gRPC status that is returned to the client.
pub fn from_error(error: &RequestError) -> Status {
    let message = error.to_string();
    match error {
        RequestError::NoLeader { .. } => retriable("NO_LEADER", message, [], RETRY_ELECTION),
        RequestError::Unavailable { .. } => retriable("UNAVAILABLE", message, [], RETRY_SOON),
        RequestError::ReadTimeout { .. } => retriable("READ_TIMEOUT", message, [], RETRY_SOON),
        RequestError::RevisionNotReached { wanted, reached, .. } => {
            let metadata = [("wanted", wanted.to_string()), ("reached", reached.to_string())];
            retriable("REVISION_NOT_REACHED", message, metadata, RETRY_SOON)
        }
        RequestError::OutcomeUnknown { .. } => plain(Code::Unavailable, "OUTCOME_UNKNOWN", message),
        RequestError::DiskFull => {
            let mut details = details("DISK_FULL", []);
            details.set_retry_info(Some(RETRY_DISK));
            Status::with_error_details(Code::ResourceExhausted, message, details)
        }
        RequestError::QuotaExceeded { used, quota } => {
            let mut details = details("QUOTA_EXCEEDED", [("used", used.to_string()), ("quota", quota.to_string())]);
            details.add_quota_failure_violation("memory", message.clone());
            Status::with_error_details(Code::ResourceExhausted, message, details)
        }
        RequestError::PrefixFull(_) => plain(Code::ResourceExhausted, "PREFIX_FULL", message),
        RequestError::Rejected(rejection) => rejected(*rejection),
        RequestError::Refused(_) => plain(Code::FailedPrecondition, "REFUSED", message),
        RequestError::Unauthenticated(reason) => plain(Code::Unauthenticated, "UNAUTHENTICATED", reason),
        RequestError::PermissionDenied(reason) => plain(Code::PermissionDenied, "PERMISSION_DENIED", reason),
        RequestError::NotFound(_) => plain(Code::NotFound, "NOT_FOUND", message),
        RequestError::Invalid(_) => plain(Code::InvalidArgument, "INVALID", message),
    }
}

fn rejected(rejection: Rejection) -> Status {
    match rejection {
        Rejection::SessionExpired => plain(
            Code::Aborted,
            "SESSION_EXPIRED",
            "the session is unknown: it was evicted or never opened. Open another one. If this was a retry, read the key \
             to see whether an earlier attempt took effect",
        ),
        Rejection::SequenceForgotten => plain(
            Code::Aborted,
            "SEQUENCE_FORGOTTEN",
            "the response to this request ID was discarded. Read the key to see whether the write took effect",
        ),
        Rejection::SessionFull => plain(
            Code::ResourceExhausted,
            "SESSION_FULL",
            "the session has too many unacknowledged responses: advance first_unanswered as responses arrive",
        ),
        Rejection::LeaseNotFound => plain(Code::NotFound, "LEASE_NOT_FOUND", "there is no such lease"),
        Rejection::LeaseExists => plain(Code::AlreadyExists, "LEASE_EXISTS", "a lease with this ID already exists"),
        Rejection::TooManyLeases => plain(
            Code::ResourceExhausted,
            "TOO_MANY_LEASES",
            "the cluster has reached its limit of leases, which is one for each 256 bytes of memory-quota: revoke \
             unused leases, or raise the quota",
        ),
        Rejection::LeaseShareUsed => plain(
            Code::ResourceExhausted,
            "TOO_MANY_LEASES",
            "your user's share of the cluster's leases is used up: revoke unused leases, or raise the quota",
        ),
        Rejection::TooManyKeys => plain(
            Code::ResourceExhausted,
            "TOO_MANY_KEYS",
            format!("the request would visit more than {VISITS_MAX} keys in one step: use smaller ranges or a limit"),
        ),
        Rejection::NotANumber => plain(
            Code::FailedPrecondition,
            "NOT_A_NUMBER",
            "cannot increment: the value is not a 64-bit signed integer, or the result would overflow",
        ),
        Rejection::AnswerTooLarge => answer_too_large("the response would be too large: read fewer keys per request"),
        Rejection::KeyNotFound => {
            plain(Code::NotFound, "NOT_FOUND", "cannot keep the current value because the key does not exist")
        }
        // Neither rejection should ever reach a client. `AccessChanged` means that the access rules changed during the
        // write, and the node handles it by checking permissions again.
        Rejection::AccessChanged | Rejection::Unspecified => {
            internal("the state machine refused the write without a reason")
        }
    }
}

/// Returns the error for a response that could never fit into memory or into a message. `message` names the way out.
pub fn answer_too_large(message: &str) -> Status {
    plain(Code::ResourceExhausted, "ANSWER_TOO_LARGE", message)
}

/// Returns an `INTERNAL` error, which indicates a bug in the server.
pub fn internal(message: impl Into<String>) -> Status {
    plain(Code::Internal, "INTERNAL", message)
}

/// Returns a status whose only detail is its `reason`.
pub fn plain(code: Code, reason: &str, message: impl Into<String>) -> Status {
    Status::with_error_details(code, message, details(reason, []))
}

fn retriable<const N: usize>(reason: &str, message: String, metadata: [(&str, String); N], after: Duration) -> Status {
    let mut details = details(reason, metadata);
    details.set_retry_info(Some(after));
    Status::with_error_details(Code::Unavailable, message, details)
}

/// Returns the `ErrorInfo` that every status has.
pub fn details<'a>(reason: &str, metadata: impl IntoIterator<Item = (&'a str, String)>) -> ErrorDetails {
    let mut info = ErrorInfo::new(reason, DOMAIN, []);
    info.metadata.extend(metadata.into_iter().map(|(name, value)| (name.to_owned(), value)));
    ErrorDetails::with_error_info(reason, DOMAIN, info.metadata)
}
