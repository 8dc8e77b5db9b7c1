//! The consistency violations that the revision checker can report.

use std::borrow::Cow;
use std::fmt;

use crate::calls::{Changes, Malformed};

/// A consistency violation found in a history. Calls are identified by their IDs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// The history is malformed. This indicates a bug in the recorder, not in the store.
    #[error("malformed history: {0}")]
    Malformed(#[from] Malformed),
    /// A write reported revision 0, which is reserved for the empty store.
    #[error("a write reported revision 0, but revisions start at 1 (call {})", OrUnknown(*call))]
    RevisionZero {
        /// ID of the call that made the write, if known.
        call: Option<u64>,
    },
    /// Two different writes have the same revision.
    #[error("revision {revision} was assigned to two writes, call {first} and call {second}")]
    RevisionReused {
        /// The revision that was used twice.
        revision: u64,
        /// ID of the first call with this revision.
        first: u64,
        /// ID of the second call with this revision.
        second: u64,
    },
    /// A write was applied twice, or at a different revision than its response reported.
    #[error("the write from call {call} appears at two revisions, {first} and {second}")]
    DuplicateEffect {
        /// ID of the call that made the write.
        call: u64,
        /// The first revision at which the write appeared.
        first: u64,
        /// The second revision at which the write appeared.
        second: u64,
    },
    /// No write in the history can account for a revision.
    #[error("no recorded write could have created revision {revision} (the highest revision is {highest})")]
    Gap {
        /// The lowest revision without a matching write.
        revision: u64,
        /// The highest revision in the history.
        highest: u64,
    },
    /// Two nodes applied different writes at the same revision.
    #[error("at revision {revision} node {first_node} applied [{first}], but node {second_node} applied [{second}]")]
    NodesDisagree {
        /// The revision on which the nodes disagree.
        revision: u64,
        /// ID of the first node that reported the revision.
        first_node: u64,
        /// Description of the write that the first node applied.
        first: String,
        /// ID of the node that reported the conflicting write. This can equal `first_node`, because a node may report a
        /// revision twice.
        second_node: u64,
        /// Description of the write that the second node applied.
        second: String,
    },
    /// A write was acknowledged, but no node applied it.
    #[error("the write of call {call} was acknowledged at revision {revision}, but no node applied it")]
    NotCommitted {
        /// ID of the call whose write was lost.
        call: u64,
        /// The revision reported in the response.
        revision: u64,
    },
    /// A write was reported as failed, but was applied anyway.
    #[error("call {call} was reported as failed, but its write was applied at revision {revision}")]
    FailedTookEffect {
        /// ID of the call that was reported as failed.
        call: u64,
        /// The revision at which the write was applied.
        revision: u64,
    },
    /// A call modified the store, although its response reported no change.
    #[error("call {call} reported no change, but its write was applied at revision {revision}")]
    ViewTookEffect {
        /// ID of the call that reported no change.
        call: u64,
        /// The revision at which the write was applied.
        revision: u64,
    },
    /// A node applied a write that no recorded call could have produced.
    #[error("a node applied [{changes}] at revision {revision}, but no recorded call could have made this change")]
    Nobody {
        /// The revision of the unexplained write.
        revision: u64,
        /// Description of the changes that were applied.
        changes: String,
    },
    /// A write made different changes than were requested.
    #[error("call {call} made the wrong changes at revision {revision}: expected [{expected}], found [{found}]")]
    WrongChanges {
        /// ID of the call that made the write.
        call: u64,
        /// The revision of the write.
        revision: u64,
        /// Description of the expected changes.
        expected: String,
        /// Description of the actual changes.
        found: String,
    },
    /// A read returned a value that was never written to that key.
    #[error("call {call} read {key:?} = {value:?}, but that value was never written to the key")]
    Phantom {
        /// ID of the call that read the value.
        call: u64,
        /// The key that was read.
        key: String,
        /// The unexpected value.
        value: String,
    },
    /// A read returned stale data. Some client had already seen a newer revision before the read started.
    #[error(
        "stale read: call {call} saw revision {revision}, but it started after call {by} had received revision {floor}"
    )]
    Stale {
        /// ID of the call that made the stale read.
        call: u64,
        /// The revision that the read observed.
        revision: u64,
        /// The highest revision that any client had received before the read started.
        floor: u64,
        /// ID of the call that had received the newer revision.
        by: u64,
    },
    /// A write was ordered before a call that had already returned. For example, a read returns revision 7, and a write
    /// that starts afterwards is assigned revision 6.
    #[error(
        "call {call} wrote revision {revision}, but it started after call {by} had already received revision {floor}"
    )]
    BeforeItsCall {
        /// ID of the call that made the write.
        call: u64,
        /// The revision of the write.
        revision: u64,
        /// The highest revision that any client had received before the write started.
        floor: u64,
        /// ID of the earlier call whose response contained the revision in `floor`.
        by: u64,
    },
    /// A read observed an older revision than its `min_revision`.
    #[error("call {call} saw revision {revision}, but requested revision {min_revision} or later")]
    BelowMinimum {
        /// ID of the call that made the read.
        call: u64,
        /// The revision that the read observed.
        revision: u64,
        /// The minimum revision that the read requested.
        min_revision: u64,
    },
    /// A read observed a revision that no node ever applied.
    #[error("call {call} saw revision {revision}, but the highest applied revision is {highest}")]
    Future {
        /// ID of the call that made the read.
        call: u64,
        /// The revision that the read observed.
        revision: u64,
        /// The highest revision that any node applied.
        highest: u64,
    },
    /// A read requested a specific revision, but observed a different one.
    #[error("call {call} saw revision {revision}, but requested revision {asked}")]
    OtherRevision {
        /// ID of the call that made the read.
        call: u64,
        /// The revision that the read observed.
        revision: u64,
        /// The revision that the read requested.
        asked: u64,
    },
    /// A key expired before its TTL had elapsed.
    #[error(
        "key {key:?} expired at {at} us (revision {revision}), but the TTL set by call {call} lasts until {until} us"
    )]
    KeyEndsEarly {
        /// The key that expired early.
        key: String,
        /// The revision at which the key was deleted.
        revision: u64,
        /// ID of the call that set the TTL.
        call: u64,
        /// The time at which the expiry was observed, in microseconds.
        at: u64,
        /// The earliest time at which the key was allowed to expire, in microseconds.
        until: u64,
    },
    /// An expiry deleted the wrong set of keys.
    #[error("the expiry at revision {revision} deleted the wrong keys: expected [{expected}], found [{found}]")]
    WrongExpiry {
        /// The revision of the expiry.
        revision: u64,
        /// Description of the keys that should have been deleted.
        expected: String,
        /// Description of the keys that were actually deleted.
        found: String,
    },
    /// A lease expired before its TTL had elapsed.
    #[error(
        "lease {lease} expired at {at} us (revision {revision}), but call {call} granted or renewed it until {until} us"
    )]
    LeaseEndsEarly {
        /// ID of the lease that expired early.
        lease: u64,
        /// The revision at which the lease expired.
        revision: u64,
        /// ID of the call that granted or renewed the lease.
        call: u64,
        /// The time at which the expiry was observed, in microseconds.
        at: u64,
        /// The earliest time at which the lease was allowed to expire, in microseconds.
        until: u64,
    },
    /// A lease was reported as not found while it should still have been alive.
    #[error("lease {lease} ended early: call {call} did not find it, but the TTL set by call {by} had not elapsed")]
    LeaseMissing {
        /// ID of the call that received the "not found" response.
        call: u64,
        /// ID of the lease that was reported as not found.
        lease: u64,
        /// ID of the successful grant or keep-alive call that should have kept the lease alive.
        by: u64,
    },
    /// A lease was reported as alive after it had expired or been revoked.
    #[error("call {call} found lease {lease} alive, although it had expired or been revoked at {ended} us")]
    LeaseLivesOn {
        /// ID of the call that saw the lease as alive.
        call: u64,
        /// ID of the expired or revoked lease.
        lease: u64,
        /// The time by which the lease was known to have ended, in microseconds.
        ended: u64,
    },
    /// A watcher missed an event, or received a duplicate or unexpected one.
    #[error("watch {watch} received the wrong events for revision {revision}: expected [{expected}], found [{found}]")]
    WrongEvents {
        /// ID of the affected watch.
        watch: u64,
        /// The first revision with incorrect events.
        revision: u64,
        /// Description of the events that the watcher should have received.
        expected: String,
        /// Description of the events that the watcher actually received.
        found: String,
    },
    /// A watcher received revisions out of order. This includes an event that is newer than its response, such as an
    /// event for revision 8 in a response for revision 7.
    #[error("watch {watch} received revision {revision} out of order, after reaching revision {progress}")]
    WatchOutOfOrder {
        /// ID of the affected watch.
        watch: u64,
        /// The revision that arrived out of order.
        revision: u64,
        /// The revision that the watch had already reached.
        progress: u64,
    },
    /// A response does not match the state reconstructed from the history.
    #[error(
        "call {call} at revision {revision} returned the wrong {fact} for key {key:?}: expected {expected}, found {found}"
    )]
    Mismatch {
        /// ID of the call that received the incorrect response.
        call: u64,
        /// The revision reported in the response.
        revision: u64,
        /// The key that the response was wrong about.
        ///
        /// If a transaction took the wrong branch, this is the key of its first comparison. If a list is out of order,
        /// this is the first misplaced key.
        key: String,
        /// The part of the response that is incorrect.
        fact: Fact,
        /// The expected value, derived from the preceding writes.
        expected: String,
        /// The value found in the response.
        found: String,
    },
}

/// Identifies the part of a response that failed a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fact {
    /// The key's value, or its absence.
    Value,
    /// The revision of the key's last write.
    ModRevision,
    /// The revision at which the key was created.
    CreateRevision,
    /// The number of writes since the key was created.
    Version,
    /// Whether the key existed before a delete.
    Existed,
    /// The branch that a transaction took.
    Branch,
    /// The key's position in a list. Listed keys must be sorted, unique, and within the requested range and limit.
    Order,
    /// The lease that the key is attached to.
    Lease,
    /// Whether the write's condition was met.
    Condition,
    /// The number of keys in a range. The error identifies the range by its start key.
    Count,
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Value => "value",
            Self::ModRevision => "mod_revision",
            Self::CreateRevision => "create_revision",
            Self::Version => "version",
            Self::Existed => "`existed` flag",
            Self::Branch => "transaction branch",
            Self::Order => "list position",
            Self::Lease => "lease",
            Self::Condition => "condition result",
            Self::Count => "range count",
        })
    }
}

impl Violation {
    /// Returns the IDs of the calls involved in this violation.
    pub fn calls(&self) -> Vec<u64> {
        match self {
            Self::Malformed(_)
            | Self::Gap { .. }
            | Self::NodesDisagree { .. }
            | Self::Nobody { .. }
            | Self::WrongExpiry { .. } => Vec::new(),
            Self::WrongEvents { watch, .. } | Self::WatchOutOfOrder { watch, .. } => vec![*watch],
            Self::LeaseMissing { call, by, .. } => vec![*call, *by],
            Self::RevisionZero { call } => call.iter().copied().collect(),
            Self::RevisionReused { first, second, .. } => vec![*first, *second],
            Self::Stale { call, by, .. } | Self::BeforeItsCall { call, by, .. } => vec![*call, *by],
            Self::DuplicateEffect { call, .. }
            | Self::NotCommitted { call, .. }
            | Self::FailedTookEffect { call, .. }
            | Self::ViewTookEffect { call, .. }
            | Self::WrongChanges { call, .. }
            | Self::Phantom { call, .. }
            | Self::BelowMinimum { call, .. }
            | Self::OtherRevision { call, .. }
            | Self::KeyEndsEarly { call, .. }
            | Self::LeaseEndsEarly { call, .. }
            | Self::LeaseLivesOn { call, .. }
            | Self::Future { call, .. }
            | Self::Mismatch { call, .. } => vec![*call],
        }
    }

    /// Returns the revisions involved in this violation.
    pub fn revisions(&self) -> Vec<u64> {
        match self {
            Self::Malformed(_) | Self::Phantom { .. } | Self::LeaseMissing { .. } | Self::LeaseLivesOn { .. } => {
                Vec::new()
            }
            Self::RevisionZero { .. } => vec![0],
            Self::DuplicateEffect { first, second, .. } => vec![*first, *second],
            Self::Stale { revision, floor, .. } | Self::BeforeItsCall { revision, floor, .. } => {
                vec![*revision, *floor]
            }
            Self::RevisionReused { revision, .. }
            | Self::Gap { revision, .. }
            | Self::NodesDisagree { revision, .. }
            | Self::NotCommitted { revision, .. }
            | Self::FailedTookEffect { revision, .. }
            | Self::ViewTookEffect { revision, .. }
            | Self::Nobody { revision, .. }
            | Self::WrongChanges { revision, .. }
            | Self::BelowMinimum { revision, .. }
            | Self::OtherRevision { revision, .. }
            | Self::KeyEndsEarly { revision, .. }
            | Self::WrongExpiry { revision, .. }
            | Self::LeaseEndsEarly { revision, .. }
            | Self::WrongEvents { revision, .. }
            | Self::WatchOutOfOrder { revision, .. }
            | Self::Future { revision, .. }
            | Self::Mismatch { revision, .. } => vec![*revision],
        }
    }
}

/// Formats a set of changes for use in an error message.
pub(super) fn describe(changes: &Changes<'_>) -> String {
    if changes.is_empty() {
        return "nothing".to_owned();
    }
    let one = |(key, value): (&&str, &Option<Cow<'_, str>>)| match value {
        Some(value) => format!("{key:?} = {value:?}"),
        None => format!("{key:?} deleted"),
    };
    changes.iter().map(one).collect::<Vec<_>>().join(", ")
}

struct OrUnknown(Option<u64>);

impl fmt::Display for OrUnknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(call) => write!(f, "{call}"),
            None => f.write_str("unknown"),
        }
    }
}
