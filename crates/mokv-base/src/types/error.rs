//! Request errors. Each variant documents whether the request had an effect and whether it can be retried.

use std::time::Duration;

use mokv_proto::internal::Rejection;
use mokv_proto::phrases::{DISK_FULL, QUOTA};

/// Maximum number of keys that one command may visit. Visiting them takes about 5 ms.
pub const VISITS_MAX: u64 = 100_000;

/// Error returned when a read or write request fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// No leader was found before the timeout. The request had no effect and can be retried.
    #[error("no leader after {waited:?}: the cluster has lost quorum, or an election is in progress")]
    NoLeader {
        /// Time spent waiting for a leader.
        waited: Duration,
    },

    /// The leader was lost or the request timed out while the write was in flight. The write may or may not be applied.
    ///
    /// Retrying is safe only if the write has a request ID. Without one, it could be applied twice.
    #[error("the outcome of the write is unknown: {reason}")]
    OutcomeUnknown {
        /// A description of the failure that interrupted the write.
        reason: String,
    },

    /// The leader or a majority of voters is out of disk space. The write had no effect. Writes resume once space is
    /// freed. Reads still work, unless they name a key that has expired.
    #[error(
        "the leader or a majority of voters is {DISK_FULL}: writes, and reads of expired keys, resume automatically once space is freed"
    )]
    DiskFull,

    /// The store has reached its memory quota. The write had no effect. Deletes are still accepted.
    #[error(
        "{QUOTA} exceeded on a voter ({used} of {quota} bytes used): delete keys, or raise memory-quota or the memory limit"
    )]
    QuotaExceeded {
        /// Current size of the store, in bytes.
        used: u64,
        /// The memory quota, in bytes.
        quota: u64,
    },

    /// The write would exceed a limit of a prefix, and had no effect. The message names the prefix.
    #[error("{0}")]
    PrefixFull(String),

    /// The node is shutting down or overloaded. The request had no effect and can be retried later or on another node.
    #[error("the node is temporarily unavailable: {reason}")]
    Unavailable {
        /// The reason the node is unavailable.
        reason: String,
    },

    /// This node did not reach `min_revision` before the timeout. Retry later or on another node.
    #[error("timed out after {waited:?} waiting for revision {wanted}: this node is at revision {reached}")]
    RevisionNotReached {
        /// The minimum revision that the caller requested.
        wanted: u64,
        /// The revision that the node has applied so far.
        reached: u64,
        /// Time spent waiting for the revision.
        waited: Duration,
    },

    /// A quorum did not confirm the linearizable read before the timeout. The read can be retried.
    #[error("the read was not confirmed by a majority after {waited:?}")]
    ReadTimeout {
        /// Time spent waiting for the quorum.
        waited: Duration,
    },

    /// The state machine rejected the write. The rejection is deterministic, so the write had no effect on any node.
    #[error("the write was refused: {0:?}")]
    Rejected(Rejection),

    /// The cluster's current state does not allow the request, so it had no effect. The message explains what must
    /// change first.
    #[error("{0}")]
    Refused(String),

    /// The caller could not be authenticated. The request had no effect.
    #[error("{0}")]
    Unauthenticated(String),

    /// The caller lacks a required permission. The request had no effect.
    #[error("{0}")]
    PermissionDenied(String),

    /// The request refers to something that does not exist, and had no effect.
    #[error("{0}")]
    NotFound(String),

    /// The request is invalid and had no effect. It should not be retried.
    #[error("{0}")]
    Invalid(String),
}

impl RequestError {
    /// Returns whether the request had no effect, and failed only because the node or the cluster cannot serve it now.
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::NoLeader { .. } | Self::Unavailable { .. } | Self::ReadTimeout { .. })
    }
}
