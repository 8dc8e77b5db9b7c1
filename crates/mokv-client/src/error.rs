//! Client error types, and the conversion from gRPC statuses.
//!
//! Errors from a mökv server are classified by the reason in their `google.rpc.ErrorInfo`. Errors from a proxy or the
//! transport are classified by their status code and source.

use std::error::Error as StdError;
use std::{io, iter};

use mokv_proto::phrases::{CANNOT_CONNECT, CONNECTION_LOST, WITHHELD};
use tonic::{Code, ConnectError, Status};
use tonic_types::StatusExt;

/// The error message that tonic produces when a keepalive ping times out.
const PING_UNANSWERED: &str = "http2 error";

/// Error messages that tonic produces for a truncated response, for example when a proxy loses its backend.
const CUT: [&str; 3] =
    ["Unexpected EOF decoding stream.", "Missing response message.", "protocol error: missing grpc-status trailer"];

/// Prefix of the server's error message for [`Error::OutcomeUnknown`].
const UNKNOWN_OUTCOME: &str = "the outcome of the write is unknown: ";

/// The `ErrorInfo` domain that identifies errors from mökv servers.
pub(crate) const DOMAIN: &str = "mokv";

/// The error type for client calls.
///
/// A write that fails with [`Error::OutcomeUnknown`] or [`Error::Unexpected`] may have been applied. All other errors
/// guarantee that the call had no effect and never will.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No node could serve the request before the timeout. The call had no effect and can be retried later.
    #[error("unavailable: {0}")]
    Unavailable(String),

    /// The write may have been applied, or may still be applied later. Read the key to find out, or retry the write if
    /// it is idempotent.
    #[error("the outcome of the write is unknown: {0}")]
    OutcomeUnknown(String),

    /// The leader is out of disk space. The write had no effect and can be retried once space is available.
    #[error("{0}")]
    DiskFull(String),

    /// The store has reached its size quota or its maximum number of leases. The write had no effect. Deletes are still
    /// allowed.
    #[error("{0}")]
    QuotaExceeded(String),

    /// The requested resource, such as a lease or member, does not exist. A missing key is not an error;
    /// [`Client::get`](crate::Client::get) returns `None` instead.
    #[error("{0}")]
    NotFound(String),

    /// The resource to be created already exists, for example a lease with the requested ID.
    #[error("{0}")]
    AlreadyExists(String),

    /// The revision requested by a read or watch has been compacted.
    #[error("{message}")]
    Compacted {
        /// The oldest revision still available on the node, or 0 if the node didn't report it.
        oldest: u64,
        /// The server's error message.
        message: String,
    },

    /// The request is not allowed in the current state of the store or cluster, and had no effect. The message explains
    /// why.
    #[error("{0}")]
    Refused(String),

    /// The client's credentials are missing or invalid. The call had no effect.
    #[error("{0}")]
    Unauthenticated(String),

    /// The authenticated user lacks permission for this request. The call had no effect.
    #[error("{0}")]
    PermissionDenied(String),

    /// The endpoints now belong to a different cluster, because the original one was wiped, restored or replaced. The
    /// call had no effect. Use [`Client::start_over`](crate::Client::start_over) to switch to the new cluster.
    #[error("the endpoints now belong to another cluster: {0}")]
    OtherCluster(String),

    /// The request is invalid. It had no effect and should not be retried.
    #[error("{0}")]
    Invalid(String),

    /// The server sent a response that this client doesn't recognize. This indicates an internal server error or a
    /// version mismatch.
    #[error("unexpected response from the server ({code:?}): {message}")]
    Unexpected {
        /// The gRPC status code.
        code: Code,
        /// The server's error message.
        message: String,
    },
}

impl Error {
    /// Returns whether the request failed because old values cannot be read yet. The cluster first checks its backup
    /// for purges, so that it does not serve a value that was purged.
    pub fn is_withheld(&self) -> bool {
        matches!(self, Self::Compacted { message, .. } | Self::Unavailable(message) if message.contains(WITHHELD))
    }

    /// Converts the status of a failed stream into an `Error`. Streams don't modify data, so all transient failures map
    /// to `Unavailable`.
    pub(crate) fn of_stream(status: &Status) -> Self {
        match Failure::from_status(status) {
            Failure::Final(error) => error,
            Failure::Fault { code, message } => Self::Unexpected { code, message },
            Failure::OtherCluster(reason) => Self::OtherCluster(reason),
            Failure::Unreachable(reason)
            | Failure::NotReady(reason)
            | Failure::Unavailable(reason)
            | Failure::Unknown(reason)
            | Failure::ConnectionLost(reason)
            | Failure::TooManyPings(reason)
            | Failure::TimedOut(reason)
            | Failure::NoSession(reason)
            | Failure::SessionFull(reason) => Self::Unavailable(reason),
        }
    }
}

/// The reason why a single attempt failed. It determines whether the node is healthy and whether the request is safe to
/// retry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The client could not connect to the node. The request had no effect.
    Unreachable(String),
    /// The node has no leader or is shutting down. The request had no effect.
    NotReady(String),
    /// The node is healthy but could not serve this request. The request had no effect.
    Unavailable(String),
    /// The node reported that the outcome is unknown. The request may have taken effect.
    Unknown(String),
    /// The node hit an internal error. The request may have taken effect.
    Fault { code: Code, message: String },
    /// The connection was lost. The request may have taken effect.
    ConnectionLost(String),
    /// The server closed the connection because of too many keepalive pings. The request may have taken effect.
    TooManyPings(String),
    /// The attempt timed out. The request may have taken effect.
    TimedOut(String),
    /// The client's session has expired. The request had no effect, and retrying it in the same session will also fail.
    NoSession(String),
    /// The server can't cache any more responses for this session, so it couldn't deduplicate a retry. The request had
    /// no effect.
    SessionFull(String),
    /// The node belongs to a different cluster. The request had no effect.
    OtherCluster(String),
    /// A permanent error that retrying on another node would not fix. See the wrapped `Error` for whether the request
    /// may have taken effect.
    Final(Error),
}

impl Failure {
    pub(crate) fn late() -> Self {
        Self::TimedOut("no response before the deadline".into())
    }

    pub(crate) fn from_status(status: &Status) -> Self {
        let message = status.message().to_owned();
        let Some(info) = status.get_details_error_info().filter(|info| info.domain == DOMAIN) else {
            return Self::from_code(status);
        };
        match info.reason.as_str() {
            "NO_LEADER" | "UNAVAILABLE" | "READ_TIMEOUT" => Self::NotReady(message),
            // The client connected to the metrics port by mistake. Waiting won't fix that, so treat the node as
            // unreachable.
            "WRONG_PORT" => Self::Unreachable(message),
            "REVISION_NOT_REACHED" | "LIST_TOO_SLOW" | "SAVE_TOO_SLOW" | "TOO_MANY_WATCHES" => {
                Self::Unavailable(message)
            }
            // Strip the server's message prefix, because `Error::OutcomeUnknown` adds the same prefix when displayed.
            "OUTCOME_UNKNOWN" => Self::Unknown(message.trim_start_matches(UNKNOWN_OUTCOME).to_owned()),
            "OTHER_CLUSTER" => Self::OtherCluster(message),
            "SESSION_EXPIRED" => Self::NoSession(message),
            "SESSION_FULL" => Self::SessionFull(message),
            "DISK_FULL" => Self::Final(Error::DiskFull(message)),
            "QUOTA_EXCEEDED" | "TOO_MANY_LEASES" | "PREFIX_FULL" => Self::Final(Error::QuotaExceeded(message)),
            "NOT_FOUND" | "LEASE_NOT_FOUND" => Self::Final(Error::NotFound(message)),
            "LEASE_EXISTS" => Self::Final(Error::AlreadyExists(message)),
            "REFUSED" | "NOT_A_NUMBER" => Self::Final(Error::Refused(message)),
            "UNAUTHENTICATED" => Self::Final(Error::Unauthenticated(message)),
            "PERMISSION_DENIED" => Self::Final(Error::PermissionDenied(message)),
            "INVALID" | "REQUEST_TOO_LARGE" | "TOO_MANY_KEYS" | "FUTURE_REVISION" => {
                Self::Final(Error::Invalid(message))
            }
            "COMPACTED" => {
                let oldest = info.metadata.get("oldest").and_then(|oldest| oldest.parse().ok()).unwrap_or(0);
                Self::Final(Error::Compacted { oldest, message })
            }
            _ => Self::from_code(status),
        }
    }

    /// Classifies a status by its gRPC code. Used for errors without a known mökv reason, such as those from the
    /// transport or a proxy.
    fn from_code(status: &Status) -> Self {
        if is_of_connecting(status) {
            return Self::Unreachable(format!("{CANNOT_CONNECT}: {}", describe(status)));
        }
        let message = message(status);
        match status.code() {
            Code::NotFound => Self::Final(Error::NotFound(message)),
            Code::InvalidArgument | Code::OutOfRange => Self::Final(Error::Invalid(message)),
            Code::FailedPrecondition => Self::Final(Error::Refused(message)),
            Code::AlreadyExists => Self::Final(Error::AlreadyExists(message)),
            Code::Cancelled | Code::DeadlineExceeded => {
                Self::TimedOut(format!("no response before the deadline ({message})"))
            }
            Code::Unavailable => Self::ConnectionLost(message),
            // This is how tonic reports HTTP/2 `ENHANCE_YOUR_CALM`, which proxies send after too many pings.
            Code::ResourceExhausted if status.source().is_some() => Self::TooManyPings(describe(status)),
            // A status only has an underlying error (`source`) if the transport failed, so report a lost connection.
            _ if status.source().is_some() => Self::ConnectionLost(format!("{CONNECTION_LOST}: {}", describe(status))),
            Code::Internal | Code::Unknown if CUT.iter().any(|cut| message.starts_with(cut)) => {
                Self::ConnectionLost("the response was truncated; check that any proxy forwards gRPC trailers".into())
            }
            code @ (Code::Internal | Code::Unknown) => Self::Fault { code, message },
            code => Self::Final(Error::Unexpected { code, message }),
        }
    }
}

/// Returns `true` if the error occurred while connecting, which means that the request was never sent.
fn is_of_connecting(status: &Status) -> bool {
    // Only the error chain distinguishes a connect timeout from other timeouts. For a connect timeout, the second error
    // in the chain is an `io::Error`. For a timeout on an open connection, it is a hyper error.
    let limit = causes(status).nth(1).and_then(|error| error.downcast_ref::<io::Error>());
    limit.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
        || causes(status).any(|error| error.is::<ConnectError>())
}

/// Describes a connection or stream error using its root cause, which has the most specific message.
pub(crate) fn describe(status: &Status) -> String {
    causes(status).last().map_or_else(|| message(status), ToString::to_string)
}

fn message(status: &Status) -> String {
    match status.message() {
        PING_UNANSWERED => "the node accepted the connection but does not answer requests".into(),
        message => message.to_owned(),
    }
}

/// Iterates over the chain of source errors, ending with the root cause.
fn causes(status: &Status) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    iter::successors(status.source(), |&error| error.source())
}

#[cfg(test)]
mod tests {
    use tonic_types::ErrorDetails;

    use super::*;

    fn with_reason(code: Code, reason: &str, domain: &str) -> Status {
        let details = ErrorDetails::with_error_info(reason, domain, [("oldest".to_owned(), "7".to_owned())]);
        Status::with_error_details(code, "m", details)
    }

    #[test]
    fn statuses_are_classified_by_reason() {
        let text = || "m".to_owned();
        let unexpected = |code| Failure::Final(Error::Unexpected { code, message: text() });
        let table = [
            (Code::Unavailable, "NO_LEADER", Failure::NotReady(text())),
            (Code::Unavailable, "UNAVAILABLE", Failure::NotReady(text())),
            (Code::Unavailable, "READ_TIMEOUT", Failure::NotReady(text())),
            (Code::Unavailable, "REVISION_NOT_REACHED", Failure::Unavailable(text())),
            (Code::Aborted, "LIST_TOO_SLOW", Failure::Unavailable(text())),
            (Code::Aborted, "SAVE_TOO_SLOW", Failure::Unavailable(text())),
            (Code::ResourceExhausted, "TOO_MANY_WATCHES", Failure::Unavailable(text())),
            (Code::Unavailable, "OUTCOME_UNKNOWN", Failure::Unknown(text())),
            (Code::Aborted, "SESSION_EXPIRED", Failure::NoSession(text())),
            (Code::ResourceExhausted, "SESSION_FULL", Failure::SessionFull(text())),
            (Code::ResourceExhausted, "DISK_FULL", Failure::Final(Error::DiskFull(text()))),
            (Code::ResourceExhausted, "QUOTA_EXCEEDED", Failure::Final(Error::QuotaExceeded(text()))),
            (Code::ResourceExhausted, "TOO_MANY_LEASES", Failure::Final(Error::QuotaExceeded(text()))),
            (Code::NotFound, "NOT_FOUND", Failure::Final(Error::NotFound(text()))),
            (Code::NotFound, "LEASE_NOT_FOUND", Failure::Final(Error::NotFound(text()))),
            (Code::AlreadyExists, "LEASE_EXISTS", Failure::Final(Error::AlreadyExists(text()))),
            (Code::InvalidArgument, "INVALID", Failure::Final(Error::Invalid(text()))),
            (Code::ResourceExhausted, "REQUEST_TOO_LARGE", Failure::Final(Error::Invalid(text()))),
            (Code::OutOfRange, "FUTURE_REVISION", Failure::Final(Error::Invalid(text()))),
            (Code::OutOfRange, "COMPACTED", Failure::Final(Error::Compacted { oldest: 7, message: text() })),
            (Code::Unauthenticated, "UNAUTHENTICATED", Failure::Final(Error::Unauthenticated(text()))),
            (Code::PermissionDenied, "PERMISSION_DENIED", Failure::Final(Error::PermissionDenied(text()))),
            (Code::FailedPrecondition, "OTHER_CLUSTER", Failure::OtherCluster(text())),
            (Code::FailedPrecondition, "REFUSED", Failure::Final(Error::Refused(text()))),
            (Code::FailedPrecondition, "NOT_A_NUMBER", Failure::Final(Error::Refused(text()))),
            (Code::Aborted, "SEQUENCE_FORGOTTEN", unexpected(Code::Aborted)),
            (Code::Internal, "INTERNAL", Failure::Fault { code: Code::Internal, message: text() }),
        ];
        for (code, reason, expected) in table {
            assert_eq!(Failure::from_status(&with_reason(code, reason, DOMAIN)), expected, "{reason}");
        }
    }

    #[test]
    fn transport_errors_may_hide_an_applied_request() {
        let lost = [
            // A reason from another error domain, such as a proxy's, doesn't guarantee that the request had no effect.
            with_reason(Code::Unavailable, "NO_LEADER", "proxy"),
            Status::unavailable("m"),
            Status::from_error("broken pipe".into()),
        ];
        for status in lost {
            assert!(matches!(Failure::from_status(&status), Failure::ConnectionLost(_)), "{status:?}");
        }
        let cut = Status::internal("Unexpected EOF decoding stream.");
        assert!(matches!(Failure::from_status(&cut), Failure::ConnectionLost(_)));
        for status in [Status::deadline_exceeded("m"), Status::cancelled("m")] {
            assert!(matches!(Failure::from_status(&status), Failure::TimedOut(_)), "{status:?}");
        }
    }

    #[test]
    fn statuses_without_a_reason_are_classified_by_code() {
        let table = [
            (Code::NotFound, Error::NotFound("m".into())),
            (Code::InvalidArgument, Error::Invalid("m".into())),
            (Code::FailedPrecondition, Error::Refused("m".into())),
            (Code::Unimplemented, Error::Unexpected { code: Code::Unimplemented, message: "m".into() }),
        ];
        for (code, expected) in table {
            assert_eq!(Failure::from_status(&Status::new(code, "m")), Failure::Final(expected), "{code:?}");
        }
    }
}
