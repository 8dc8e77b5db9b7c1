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

use std::error::Error as _;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use mokv_proto::phrases::METRICS_PORT;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, ErrorInfo, StatusExt};

use crate::node::watches::WatchError;
use crate::node::{CallError, Missing};
use crate::rpc::ConnectionLimit;
use crate::store::command::Rejection;
use crate::store::{Compacted, VISITS_MAX, ViewError};
use crate::types::error::RequestError;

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

/// Maximum number of characters of a key to include in an error message. gRPC sends error messages in headers, which
/// have a size limit.
const SHOWN_CHARS_MAX: usize = 128;

/// Metadata key of an `INVALID` error. Its value is the size limit, in bytes, that a field exceeded.
pub(in crate::rpc) const BYTES_MAX: &str = "bytes_max";

/// Metadata key of an `UNAUTHENTICATED` error. Present if the client must use TLS.
pub(in crate::rpc) const NEEDS_TLS: &str = "needs_tls";

/// Converts the error to a gRPC status. The original error stays available through [`cause`], but is not sent to the
/// client.
impl From<CallError> for Status {
    fn from(error: CallError) -> Self {
        let message = error.to_string();
        let mut status = match &error {
            CallError::Request(error) => from_error(error),
            CallError::View(ViewError::Compacted(Compacted { oldest })) => compacted(*oldest),
            CallError::View(ViewError::Future { newest }) => {
                let details = details("FUTURE_REVISION", [("newest", newest.to_string())]);
                Self::with_error_details(Code::OutOfRange, message, details)
            }
            // Only the changes after `oldest` are kept, so a watch can start at the next revision.
            CallError::Watch(WatchError::Compacted(Compacted { oldest })) => compacted(oldest + 1),
            CallError::Withheld { oldest } => begins_at(*oldest, message),
            CallError::Watch(WatchError::Stopping)
            | CallError::TooManyCalls
            | CallError::TooManyRequests
            | CallError::Stopping => from_error(&RequestError::Unavailable { reason: message }),
            CallError::TooManyWatches(_) => plain(Code::ResourceExhausted, "TOO_MANY_WATCHES", message),
            CallError::Unauthenticated { missing: Missing::Tls, .. } => Self::with_error_details(
                Code::Unauthenticated,
                message,
                details("UNAUTHENTICATED", [(NEEDS_TLS, "true".into())]),
            ),
            CallError::Unauthenticated { .. } => plain(Code::Unauthenticated, "UNAUTHENTICATED", message),
            CallError::RequestTooLarge(_) => plain(Code::ResourceExhausted, "REQUEST_TOO_LARGE", message),
            CallError::TooLong(too_long) => invalid_size(too_long.field, message, Some(too_long.bytes_max)),
            CallError::ReadTooSlow(_) => plain(Code::Aborted, "LIST_TOO_SLOW", message),
            CallError::DeadlineExceeded => plain(Code::DeadlineExceeded, "DEADLINE_EXCEEDED", message),
            CallError::ThreadFailed => internal(message),
        };
        status.set_source(Arc::new(error));
        status
    }
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        CallError::from(error).into()
    }
}

/// Returns the `CallError` that `status` was converted from, if any. A status received over the network has none.
pub(in crate::rpc) fn cause(status: &Status) -> Option<&CallError> {
    successors(status.source(), |&error| error.source()).find_map(|error| error.downcast_ref())
}

/// Converts a request error to the gRPC status that is returned to the client.
fn from_error(error: &RequestError) -> Status {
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

/// Returns an `INVALID_ARGUMENT` error that names the invalid request field.
pub(in crate::rpc) fn invalid(field: impl Into<String>, description: impl Into<String>) -> Status {
    invalid_size(field, description, None)
}

/// Returns an `INVALID_ARGUMENT` error that names the invalid request field. If the field is too long, pass its size
/// limit as `bytes_max` to include the limit in the error.
pub(in crate::rpc) fn invalid_size(
    field: impl Into<String>,
    description: impl Into<String>,
    bytes_max: Option<usize>,
) -> Status {
    let (field, description) = (field.into(), description.into());
    let message = if field.is_empty() { description.clone() } else { format!("{field}: {description}") };
    let mut details = details("INVALID", bytes_max.map(|bytes| (BYTES_MAX, bytes.to_string())));
    details.add_bad_request_violation(field, description);
    Status::with_error_details(Code::InvalidArgument, message, details)
}

/// Returns the error for a key that does not exist at `revision`.
pub(in crate::rpc) fn no_value(key: &str, revision: u64) -> Status {
    let details = details("NOT_FOUND", [("revision", revision.to_string())]);
    Status::with_error_details(Code::NotFound, format!("no value for key: {}", shown(key)), details)
}

/// Returns the error for a request that is addressed to a different cluster.
pub(in crate::rpc) fn other_cluster(ours: &str, meant: &str) -> Status {
    let message = format!(
        "this node is in cluster {ours}, but the request is for cluster {}. Either the cluster was wiped, restored or replaced, or this \
         address now belongs to a different node",
        shown(meant)
    );
    let details = details("OTHER_CLUSTER", [("cluster", ours.to_owned())]);
    Status::with_error_details(Code::FailedPrecondition, message, details)
}

/// Returns the error for a request that specifies a cluster ID before this node has joined a cluster.
pub(in crate::rpc) fn no_cluster() -> Status {
    RequestError::Unavailable { reason: "it has not joined a cluster yet".into() }.into()
}

/// Returns the error for a client that connected after the connection limit was reached.
pub(in crate::rpc) fn too_many_connections(ConnectionLimit { max, cause }: ConnectionLimit) -> Status {
    let reason = format!(
        "the connection limit has been reached: {cause} allows {max}. Raise it, close unused connections or try another node"
    );
    RequestError::Unavailable { reason }.into()
}

/// Returns the error for a gRPC client that connected to the metrics port by mistake.
pub(in crate::rpc) fn metrics_port() -> Status {
    plain(
        Code::Unavailable,
        "WRONG_PORT",
        format!("this is {METRICS_PORT}; clients use 8400 or the configured rpc-port"),
    )
}

/// Returns the error for a pipelined operation that timed out while waiting for earlier operations on the same key.
pub(in crate::rpc) fn turn_missed() -> Status {
    let reason = "the operation timed out waiting for earlier pipelined operations on the same key".into();
    RequestError::Unavailable { reason }.into()
}

/// Returns the error for an operation that this server version does not support.
pub(in crate::rpc) fn unknown_operation() -> Status {
    plain(Code::Unimplemented, "UNIMPLEMENTED", "the operation is not supported by this server version")
}

/// Returns the error for a revision that has been compacted on this node. `oldest` is the oldest revision that is still
/// available.
fn compacted(oldest: u64) -> Status {
    let message =
        format!("the requested revision has been compacted on this node: the oldest available revision is {oldest}");
    begins_at(oldest, message)
}

fn begins_at(oldest: u64, message: String) -> Status {
    Status::with_error_details(Code::OutOfRange, message, details("COMPACTED", [("oldest", oldest.to_string())]))
}

/// Returns the error for a response that could never fit into memory or into a message. `message` names the way out.
pub(in crate::rpc) fn answer_too_large(message: &str) -> Status {
    plain(Code::ResourceExhausted, "ANSWER_TOO_LARGE", message)
}

/// Returns whether a call was refused because its client asked for too much. A full disk or store does not count.
pub(in crate::rpc) fn is_of_limit(status: &Status) -> bool {
    match cause(status) {
        Some(CallError::Request(RequestError::DiskFull | RequestError::QuotaExceeded { .. })) => false,
        Some(
            CallError::Request(RequestError::Rejected(Rejection::AnswerTooLarge))
            | CallError::RequestTooLarge(_)
            | CallError::TooManyCalls
            | CallError::TooManyRequests
            | CallError::ReadTooSlow(_),
        ) => true,
        _ => status.code() == Code::ResourceExhausted,
    }
}

/// Returns the error for a client that stopped reading during a snapshot download.
pub(in crate::rpc) fn save_too_slow(stalled: Duration) -> Status {
    let message =
        format!("the snapshot download stalled for {stalled:?} and was aborted: retry with a faster destination");
    plain(Code::Aborted, "SAVE_TOO_SLOW", message)
}

/// Returns an `INTERNAL` error, which indicates a bug in the server.
pub(in crate::rpc) fn internal(message: impl Into<String>) -> Status {
    plain(Code::Internal, "INTERNAL", message)
}

/// Converts an error generated by tonic to mökv's error format. Returns `None` for any other status.
///
/// tonic reports an oversized message as `OUT_OF_RANGE`, or as `RESOURCE_EXHAUSTED` if it is too large after
/// decompression. It reports a decoding failure, such as a non-UTF-8 key, as `INTERNAL`. Unlike mökv's errors, tonic's
/// errors have no details.
pub(in crate::rpc) fn of_library(status: &Status) -> Option<Status> {
    if !status.details().is_empty() {
        return None;
    }
    match status.code() {
        Code::OutOfRange | Code::ResourceExhausted => {
            Some(plain(Code::ResourceExhausted, "REQUEST_TOO_LARGE", status.message()))
        }
        Code::Internal => {
            let message = format!("the request is malformed: {}", status.message());
            Some(plain(Code::InvalidArgument, "INVALID", message))
        }
        _ => None,
    }
}

/// Formats a key for an error message, truncating it if it is long.
pub(in crate::rpc) fn shown(key: &str) -> String {
    match key.char_indices().nth(SHOWN_CHARS_MAX) {
        None => key.to_owned(),
        Some((cut, _)) => format!("{}... ({} bytes)", &key[..cut], key.len()),
    }
}

fn plain(code: Code, reason: &str, message: impl Into<String>) -> Status {
    Status::with_error_details(code, message, details(reason, []))
}

fn retriable<const N: usize>(reason: &str, message: String, metadata: [(&str, String); N], after: Duration) -> Status {
    let mut details = details(reason, metadata);
    details.set_retry_info(Some(after));
    Status::with_error_details(Code::Unavailable, message, details)
}

fn details<'a>(reason: &str, metadata: impl IntoIterator<Item = (&'a str, String)>) -> ErrorDetails {
    let mut info = ErrorInfo::new(reason, DOMAIN, []);
    info.metadata.extend(metadata.into_iter().map(|(name, value)| (name.to_owned(), value)));
    ErrorDetails::with_error_info(reason, DOMAIN, info.metadata)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the status code, reason and retry hint of every error variant.
    #[test]
    fn every_error_has_its_status() {
        let waited = Duration::from_secs(1);
        let text = || "why".to_owned();
        let table = [
            (RequestError::NoLeader { waited }, Code::Unavailable, "NO_LEADER", true),
            (RequestError::OutcomeUnknown { reason: text() }, Code::Unavailable, "OUTCOME_UNKNOWN", false),
            (RequestError::DiskFull, Code::ResourceExhausted, "DISK_FULL", true),
            (RequestError::QuotaExceeded { used: 2, quota: 1 }, Code::ResourceExhausted, "QUOTA_EXCEEDED", false),
            (RequestError::Unavailable { reason: text() }, Code::Unavailable, "UNAVAILABLE", true),
            (
                RequestError::RevisionNotReached { wanted: 2, reached: 1, waited },
                Code::Unavailable,
                "REVISION_NOT_REACHED",
                true,
            ),
            (RequestError::ReadTimeout { waited }, Code::Unavailable, "READ_TIMEOUT", true),
            (RequestError::Rejected(Rejection::SessionExpired), Code::Aborted, "SESSION_EXPIRED", false),
            (RequestError::Rejected(Rejection::SequenceForgotten), Code::Aborted, "SEQUENCE_FORGOTTEN", false),
            (RequestError::Rejected(Rejection::SessionFull), Code::ResourceExhausted, "SESSION_FULL", false),
            (RequestError::Rejected(Rejection::LeaseNotFound), Code::NotFound, "LEASE_NOT_FOUND", false),
            (RequestError::Rejected(Rejection::LeaseExists), Code::AlreadyExists, "LEASE_EXISTS", false),
            (RequestError::Rejected(Rejection::TooManyLeases), Code::ResourceExhausted, "TOO_MANY_LEASES", false),
            (RequestError::Rejected(Rejection::AnswerTooLarge), Code::ResourceExhausted, "ANSWER_TOO_LARGE", false),
            (RequestError::Rejected(Rejection::KeyNotFound), Code::NotFound, "NOT_FOUND", false),
            (RequestError::Rejected(Rejection::NotANumber), Code::FailedPrecondition, "NOT_A_NUMBER", false),
            (RequestError::Rejected(Rejection::Unspecified), Code::Internal, "INTERNAL", false),
            (RequestError::Refused(text()), Code::FailedPrecondition, "REFUSED", false),
            (RequestError::Unauthenticated(text()), Code::Unauthenticated, "UNAUTHENTICATED", false),
            (RequestError::PermissionDenied(text()), Code::PermissionDenied, "PERMISSION_DENIED", false),
            (RequestError::NotFound(text()), Code::NotFound, "NOT_FOUND", false),
            (RequestError::Invalid(text()), Code::InvalidArgument, "INVALID", false),
        ];
        for (error, code, reason, retry) in table {
            let status = from_error(&error);
            let details = status.get_error_details();
            let info = details.error_info().expect("every error has an ErrorInfo");
            assert_eq!((status.code(), info.reason.as_str(), info.domain.as_str()), (code, reason, DOMAIN), "{error}");
            assert_eq!(details.retry_info().is_some_and(|info| info.retry_delay.is_some()), retry, "{error}");
            assert!(!status.message().is_empty(), "{error:?}");
        }
    }

    #[test]
    fn error_details_include_metadata() {
        let status = from_error(&RequestError::QuotaExceeded { used: 20, quota: 10 });
        let details = status.get_error_details();
        assert_eq!(details.error_info().expect("info").metadata["used"], "20");
        assert_eq!(details.error_info().expect("info").metadata["quota"], "10");
        assert_eq!(details.quota_failure().expect("quota failure").violations[0].subject, "memory");

        let status = from_error(&RequestError::RevisionNotReached { wanted: 7, reached: 5, waited: RETRY_SOON });
        assert_eq!(status.get_error_details().error_info().expect("info").metadata["wanted"], "7");
        for (status, reason, figure) in [
            (Status::from(CallError::View(ViewError::Compacted(Compacted { oldest: 7 }))), "COMPACTED", "oldest"),
            (Status::from(CallError::View(ViewError::Future { newest: 7 })), "FUTURE_REVISION", "newest"),
        ] {
            let details = status.get_error_details();
            let info = details.error_info().expect("info");
            assert_eq!((status.code(), info.reason.as_str()), (Code::OutOfRange, reason));
            assert_eq!(info.metadata[figure], "7");
        }
        assert_eq!(no_value("k", 9).get_error_details().error_info().expect("info").metadata["revision"], "9");
    }

    #[test]
    fn long_key_is_truncated() {
        assert_eq!(no_value("k", 1).message(), "no value for key: k");
        let status = no_value(&"ö".repeat(2000), 1);
        assert_eq!(status.message(), format!("no value for key: {}... (4000 bytes)", "ö".repeat(128)));
    }

    #[test]
    fn tonic_errors_are_converted() {
        let reason = |status: Status| {
            let status = of_library(&status)?;
            Some((status.code(), status.get_error_details().error_info()?.reason.clone()))
        };
        assert_eq!(reason(Status::out_of_range("5 > 4")), Some((Code::ResourceExhausted, "REQUEST_TOO_LARGE".into())));
        assert_eq!(
            reason(Status::resource_exhausted("4")),
            Some((Code::ResourceExhausted, "REQUEST_TOO_LARGE".into()))
        );
        assert_eq!(reason(Status::internal("bad tag")), Some((Code::InvalidArgument, "INVALID".into())));
        assert_eq!(reason(Status::unavailable("x")), None);
        assert_eq!(reason(internal("ours")), None);
    }
}
