//! The store's responses, as recorded in a history.

use serde::{Deserialize, Serialize};

use crate::op::is_zero;

/// The outcome of a call, as observed by the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case", deny_unknown_fields)]
pub enum Outcome {
    /// The call succeeded.
    Ok {
        /// The response returned by the store.
        answer: Answer,
    },
    /// The call definitely failed and will never take effect.
    Failed {
        /// A human-readable description of the failure.
        reason: String,
    },
    /// The outcome is unknown. The call may already have taken effect, or may still do so later.
    Unknown {
        /// A human-readable description of the error, such as a timeout.
        reason: String,
    },
}

/// The response to a successful call. The variant corresponds to the requested [`Op`](crate::Op).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "snake_case", deny_unknown_fields)]
pub enum Answer {
    /// Response to a set that was applied.
    Set {
        /// The revision of this write.
        revision: u64,
        /// The revision at which the key was most recently created.
        create_revision: u64,
        /// Number of writes to the key since it was created.
        version: u64,
        /// The previous key-value pair, if it was requested and the key existed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        previous: Option<Pair>,
    },
    /// Response to a delete that was executed, whether or not the key existed.
    Delete {
        /// Whether the key existed before the delete.
        existed: bool,
        /// The revision of the delete, or the store's current revision if nothing was deleted.
        revision: u64,
        /// The deleted key-value pair, if it was requested and the key existed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        previous: Option<Pair>,
    },
    /// The write was rejected because a precondition failed. Either its condition was false, or it asked to keep the
    /// value of a key that does not exist.
    Unmet {
        /// The revision at which the condition was evaluated.
        revision: u64,
        /// The revision of the key's last write, or 0 if the key does not exist.
        mod_revision: u64,
    },
    /// Response to a range delete.
    DeleteRange {
        /// Number of keys deleted.
        deleted: u64,
        /// The revision of the delete, or the store's current revision if nothing was deleted.
        revision: u64,
    },
    /// Response to an increment.
    Increment {
        /// The key's value after the increment.
        value: i64,
        /// The revision of this write.
        revision: u64,
        /// The revision at which the key was most recently created.
        create_revision: u64,
        /// Number of writes to the key since it was created.
        version: u64,
    },
    /// Response to a single-key read.
    Get {
        /// The revision at which the key was read.
        revision: u64,
        /// The key-value pair, or `None` if the key does not exist.
        pair: Option<Pair>,
    },
    /// Response to a list request.
    List {
        /// The revision at which the range was read.
        revision: u64,
        /// The matching key-value pairs, in the requested order.
        pairs: Vec<Pair>,
    },
    /// Response to a count request.
    Count {
        /// The revision at which the keys were counted.
        revision: u64,
        /// Number of keys in the range.
        count: u64,
    },
    /// Response to a transaction.
    Txn {
        /// The revision of the transaction, or the store's current revision if nothing was changed.
        revision: u64,
        /// The branch that was taken and the results of its operations.
        done: TxnDone,
    },
    /// Response to a lease grant.
    GrantLease {
        /// ID of the granted lease.
        lease: u64,
        /// The store's revision when the lease was granted.
        revision: u64,
    },
    /// Response to a successful lease revocation.
    RevokeLease {
        /// The revision at which the lease's keys were deleted, or the store's current revision if it had no keys.
        revision: u64,
        /// Number of keys deleted with the lease.
        deleted: u64,
    },
    /// Response to a successful lease keep-alive.
    KeepAlive {
        /// The lease's TTL after the renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// Response to a successful lease lookup.
    GetLease {
        /// The TTL that the lease was granted with, in milliseconds.
        ttl_ms: u64,
        /// Time until the lease expires, in milliseconds.
        remaining_ms: u64,
        /// The keys attached to the lease.
        keys: Vec<String>,
    },
    /// The call referred to a lease that does not exist, and had no effect.
    NoLease,
}

/// The result of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TxnDone {
    /// Whether all comparisons succeeded.
    pub succeeded: bool,
    /// One result for each operation in the executed branch.
    pub results: Vec<TxnResult>,
}

/// A key-value pair and its metadata, as returned by a read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pair {
    /// The key that was read.
    pub key: String,
    /// The key's value. Empty for keys-only reads.
    pub value: String,
    /// The revision at which the key was most recently created.
    pub create_revision: u64,
    /// The revision of the last write to the key.
    pub mod_revision: u64,
    /// Number of writes to the key since it was created, starting at 1.
    pub version: u64,
    /// ID of the lease that the key is attached to, or 0 if there is none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lease: u64,
}

/// The result of one operation in a transaction. The variant corresponds to the requested [`TxnOp`](crate::TxnOp).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case", deny_unknown_fields)]
pub enum TxnResult {
    /// The result of a set operation.
    Set {
        /// The revision at which the key was most recently created.
        create_revision: u64,
        /// Number of writes to the key since it was created.
        version: u64,
        /// The previous key-value pair, if it was requested and the key existed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        previous: Option<Pair>,
    },
    /// The result of a delete operation.
    Delete {
        /// Whether the key existed before the delete.
        existed: bool,
        /// The deleted key-value pair, if it was requested and the key existed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        previous: Option<Pair>,
    },
    /// The result of a range delete.
    DeleteRange {
        /// Number of keys deleted.
        deleted: u64,
    },
    /// The result of a single-key read.
    Get {
        /// The key-value pair, or `None` if the key does not exist.
        pair: Option<Pair>,
    },
    /// The result of a list operation.
    List {
        /// The matching key-value pairs, in the requested order.
        pairs: Vec<Pair>,
        /// Whether the range contains more keys than were returned.
        more: bool,
    },
    /// The result of a nested transaction.
    Txn(TxnDone),
}

impl Answer {
    /// Returns the revision that the call wrote or read, or `None` if the response does not include one.
    pub fn revision(&self) -> Option<u64> {
        match self {
            Self::Set { revision, .. }
            | Self::Delete { revision, .. }
            | Self::Unmet { revision, .. }
            | Self::DeleteRange { revision, .. }
            | Self::Increment { revision, .. }
            | Self::Get { revision, .. }
            | Self::List { revision, .. }
            | Self::Count { revision, .. }
            | Self::Txn { revision, .. }
            | Self::GrantLease { revision, .. }
            | Self::RevokeLease { revision, .. } => Some(*revision),
            Self::KeepAlive { .. } | Self::GetLease { .. } | Self::NoLease => None,
        }
    }
}
