//! Typed errors for client calls. Each API converts them to its own error format.

pub mod status;

use mokv_base::types::error::RequestError;
use mokv_proto::phrases::WITHHELD;
use mokv_store::ViewError;

use crate::limits::TooLong;
use crate::watches::{TooManyWatchers, WatchError};

/// Why a client's call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The cluster refused the request, or did not complete it.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The revision to read is compacted, or does not exist yet.
    #[error(transparent)]
    View(#[from] ViewError),
    /// A watch cannot go on.
    #[error(transparent)]
    Watch(#[from] WatchError),
    /// A watch would miss changes below the node's [floor](crate::backup_link::Floor). Clients handle this error like a
    /// compaction.
    #[error("revisions before {oldest} count as compacted, because {WITHHELD}")]
    Withheld {
        /// The oldest revision that the client can request instead.
        oldest: u64,
    },
    /// The node or the user has reached its limit on watches.
    #[error(transparent)]
    TooManyWatches(#[from] TooManyWatchers),
    /// The client is not authenticated.
    #[error("{reason}")]
    Unauthenticated {
        /// What the client must bring.
        missing: Missing,
        /// Explains what is wrong.
        reason: String,
    },
    /// The request exceeds `max-request-bytes`, or has too many elements to decode.
    #[error("{0}")]
    RequestTooLarge(String),
    /// A field of the request is too long.
    #[error(transparent)]
    TooLong(#[from] TooLong),
    /// The memory for open calls and watches is used up.
    #[error(
        "it has no memory left for more open calls and watches: close some, use another node, or raise memory-budget"
    )]
    TooManyCalls,
    /// The node has no free memory for the request or its result.
    #[error("it has no memory left for more large requests: send fewer at a time, or raise memory-budget")]
    TooManyRequests,
    /// The client read a long response too slowly, so the node closed the response's view of the store.
    #[error("the list was aborted because {0}: retry from the last key received")]
    ReadTooSlow(String),
    /// The node closed the stream because it is shutting down. Unanswered operations had no effect.
    #[error("it is stopping")]
    Stopping,
    /// The call's deadline has passed.
    #[error("the request deadline was exceeded")]
    DeadlineExceeded,
    /// The thread that ran a part of the call panicked, or could not start.
    #[error("the thread for this request failed")]
    ThreadFailed,
}

impl CallError {
    /// See [`RequestError::is_temporary`].
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Request(error) if error.is_temporary())
    }
}

/// What an unauthenticated client lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    /// A TLS connection.
    Tls,
    /// A valid certificate.
    Certificate,
    /// The client sent a token, but the token is invalid.
    Token,
    /// Any credential.
    Login,
}
