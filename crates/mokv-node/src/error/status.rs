//! Converts a [`CallError`] to a gRPC status, and back. [`mokv_base::types::status`] lists all statuses.

use std::error::Error as _;
use std::iter::successors;
use std::sync::Arc;

use mokv_base::types::error::RequestError;
use mokv_base::types::status::{details, from_error, internal, plain};
use mokv_store::{Compacted, ViewError};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::{CallError, Missing};
use crate::watches::WatchError;

/// Metadata key of an `INVALID` error. Its value is the size limit, in bytes, that a field exceeded.
pub const BYTES_MAX: &str = "bytes_max";

/// Metadata key of an `UNAUTHENTICATED` error. Present if the client must use TLS.
pub const NEEDS_TLS: &str = "needs_tls";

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

/// Returns the `CallError` that `status` was converted from, if any. A status received over the network has none.
pub fn cause(status: &Status) -> Option<CallError> {
    successors(status.source(), |&error| error.source()).find_map(|error| {
        error.downcast_ref().cloned().or_else(|| error.downcast_ref().cloned().map(CallError::Request))
    })
}

/// Returns an `INVALID_ARGUMENT` error that names the invalid request field. If the field is too long, pass its size
/// limit as `bytes_max` to include the limit in the error.
pub fn invalid_size(field: impl Into<String>, description: impl Into<String>, bytes_max: Option<usize>) -> Status {
    let (field, description) = (field.into(), description.into());
    let message = if field.is_empty() { description.clone() } else { format!("{field}: {description}") };
    let mut details = details("INVALID", bytes_max.map(|bytes| (BYTES_MAX, bytes.to_string())));
    details.add_bad_request_violation(field, description);
    Status::with_error_details(Code::InvalidArgument, message, details)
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
