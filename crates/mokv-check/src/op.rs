//! Client requests, as recorded in a history.

use serde::{Deserialize, Serialize};

/// An operation that a client requests from the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum Op {
    /// Sets a key to a value.
    Set(Set),
    /// Deletes a key. Deleting a missing key succeeds but does not create a revision.
    Delete(Delete),
    /// Atomically deletes all keys in a range. No revision is created if the range has no keys.
    DeleteRange {
        /// The range of keys to delete.
        range: Range,
    },
    /// Adds `delta` to a key's value, which is stored as a decimal string. A missing key counts as 0.
    Increment {
        /// The key to increment.
        key: String,
        /// The amount to add. May be negative.
        delta: i64,
        /// TTL in milliseconds, applied only if the increment creates the key. 0 means no expiry.
        #[serde(default, skip_serializing_if = "is_zero")]
        ttl_ms: u64,
    },
    /// Reads a single key.
    Get {
        /// The key to read.
        key: String,
        /// The consistency requirements for the read.
        read: Read,
    },
    /// Lists the key-value pairs in a range, sorted by key.
    List(List),
    /// Counts the keys in a range.
    Count {
        /// The range of keys to count.
        range: Range,
        /// The consistency requirements for the read.
        read: Read,
    },
    /// Evaluates comparisons, then atomically executes one of two branches.
    Txn(Txn),
    /// Grants a lease. This leaves the store's revision unchanged. The only lease operation that creates a revision is
    /// a revocation that deletes keys.
    GrantLease {
        /// The lease's time to live, in milliseconds.
        ttl_ms: u64,
        /// The requested lease ID, or 0 to let the store choose one.
        lease: u64,
    },
    /// Revokes a lease and deletes its keys.
    RevokeLease {
        /// ID of the lease to revoke.
        lease: u64,
    },
    /// Renews a lease.
    KeepAlive {
        /// ID of the lease to renew.
        lease: u64,
    },
    /// Looks up a lease's TTL and attached keys.
    GetLease {
        /// ID of the lease to look up.
        lease: u64,
    },
}

/// A request to set a key to a value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Set {
    /// The key to write.
    pub key: String,
    /// The value to write. Ignored if `keep_value` is set.
    ///
    /// Every write must use a different value, so that the checker can tell which write a read observed.
    pub value: String,
    /// The key's time to live in milliseconds, or 0 for no expiry.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ttl_ms: u64,
    /// ID of the lease to attach the key to, or 0 for none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lease: u64,
    /// An optional precondition. If it fails, nothing is written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    /// Whether to keep the key's existing TTL or lease. If `false`, the key gets the TTL or lease given in this
    /// request, if any.
    #[serde(default, skip_serializing_if = "is_false")]
    pub keep_ttl: bool,
    /// Whether to keep the key's existing value. If the key does not exist, nothing is written.
    #[serde(default, skip_serializing_if = "is_false")]
    pub keep_value: bool,
    /// Whether to return the previous key-value pair in the response.
    #[serde(default, skip_serializing_if = "is_false")]
    pub previous: bool,
}

/// A request to delete a single key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Delete {
    /// The key to delete.
    pub key: String,
    /// An optional precondition. If it fails, nothing is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    /// Whether to return the deleted key-value pair in the response.
    #[serde(default, skip_serializing_if = "is_false")]
    pub previous: bool,
}

/// A precondition that must hold for a write to take effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The key must not exist.
    Absent,
    /// The key must exist.
    Present,
    /// The key must have been last modified at this revision.
    ModRevision(u64),
}

/// A range of keys. A key is in the range if it matches the prefix and lies within both bounds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Range {
    /// The prefix that keys must start with.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    /// Inclusive start of the range.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub start: String,
    /// Exclusive end of the range. An empty string means that there is no upper bound.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub end: String,
}

/// A request to list the key-value pairs in a range.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct List {
    /// The range of keys to list.
    pub range: Range,
    /// Maximum number of pairs to return, or 0 for no limit.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub limit: u64,
    /// Whether to return the keys in descending order.
    #[serde(default, skip_serializing_if = "is_false")]
    pub reverse: bool,
    /// Whether to omit the values from the response.
    #[serde(default, skip_serializing_if = "is_false")]
    pub keys_only: bool,
    /// The consistency requirements for the read. Ignored inside a transaction.
    pub read: Read,
}

/// The consistency requirements for a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Read {
    /// The consistency level of the read.
    pub consistency: Consistency,
    /// The minimum revision that the read must observe.
    pub min_revision: u64,
    /// Maximum staleness of a local read in milliseconds, or 0 for no limit.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub max_staleness_ms: u64,
    /// The exact revision to read at, or 0 to let the store choose the revision.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub at_revision: u64,
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// The read observes every write that was acknowledged before the read started.
    #[default]
    Linearizable,
    /// The read is linearizable, provided that the nodes' clocks run at similar rates.
    Lease,
    /// The read observes a consistent but possibly stale state.
    Local,
}

/// A transaction, which evaluates its comparisons and then executes one of two branches.
///
/// Operations run in order, and each one sees the effects of the earlier ones. A branch must not write the same key
/// twice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Txn {
    /// The comparisons that decide which branch is executed.
    pub compare: Vec<Compare>,
    /// The operations to execute if all comparisons succeed.
    pub then: Vec<TxnOp>,
    /// The operations to execute if any comparison fails.
    pub otherwise: Vec<TxnOp>,
}

/// One operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum TxnOp {
    /// Sets a key unconditionally.
    Set(Set),
    /// Deletes a key unconditionally.
    Delete(Delete),
    /// Deletes all keys in a range.
    DeleteRange {
        /// The range of keys to delete.
        range: Range,
    },
    /// Reads a single key.
    Get {
        /// The key to read.
        key: String,
    },
    /// Lists the key-value pairs in a range.
    List(List),
    /// A nested transaction.
    Txn(Txn),
}

/// A transaction comparison on a single key, or on every key in a range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Compare {
    /// The key to compare, or the start of the range if `range_end` is set.
    pub key: String,
    /// Exclusive end of the range, or `None` to compare a single key. An empty string means that there is no upper
    /// bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range_end: Option<String>,
    /// The comparison operator.
    pub is: Comparison,
    /// The field to compare and the value to compare it with.
    pub target: Target,
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the variant names are self-explanatory")]
pub enum Comparison {
    Equal,
    Greater,
    Less,
    NotEqual,
}

/// The field that a comparison reads, and the value to compare it with.
///
/// For a missing key, all numeric fields are 0 and any comparison of the value fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// Compares the number of writes since the key was created.
    Version(u64),
    /// Compares the revision at which the key was created.
    CreateRevision(u64),
    /// Compares the revision of the key's last write.
    ModRevision(u64),
    /// Compares the key's value.
    Value(String),
    /// Compares the ID of the lease that the key is attached to.
    Lease(u64),
}

impl Op {
    /// Creates an unconditional set with default options.
    pub fn set(key: impl Into<String>, value: impl Into<String>) -> Self {
        Self::Set(Set { key: key.into(), value: value.into(), ..Set::default() })
    }

    /// Creates an unconditional delete with default options.
    pub fn delete(key: impl Into<String>) -> Self {
        Self::Delete(Delete { key: key.into(), ..Delete::default() })
    }

    /// Creates a request that lists all keys starting with `prefix`.
    pub fn list(prefix: impl Into<String>, read: Read) -> Self {
        Self::List(List { range: Range::prefix(prefix), read, ..List::default() })
    }

    /// Returns the consistency requirements of a get, list or count. Returns `None` for other operations.
    pub fn read(&self) -> Option<Read> {
        match self {
            Self::Get { read, .. } | Self::Count { read, .. } | Self::List(List { read, .. }) => Some(*read),
            _ => None,
        }
    }
}

impl Range {
    /// Returns the range of all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..Self::default() }
    }

    /// Returns `true` if the range contains `key`.
    pub fn contains(&self, key: &str) -> bool {
        key.starts_with(&self.prefix) && *key >= *self.start && (self.end.is_empty() || *key < *self.end)
    }

    /// Returns the inclusive lower bound of the range, taking the prefix into account.
    pub(crate) fn first(&self) -> &str {
        self.prefix.as_str().max(&self.start)
    }
}

impl Compare {
    /// Returns `true` if this comparison applies to `key`.
    pub(crate) fn has(&self, key: &str) -> bool {
        match &self.range_end {
            None => *key == *self.key,
            Some(end) => *key >= *self.key && (end.is_empty() || *key < **end),
        }
    }
}

impl Comparison {
    /// Evaluates the operator with `found` on the left and `target` on the right.
    pub fn holds<T: Ord + ?Sized>(self, found: &T, target: &T) -> bool {
        match self {
            Self::Equal => found == target,
            Self::Greater => found > target,
            Self::Less => found < target,
            Self::NotEqual => found != target,
        }
    }
}

impl Read {
    /// Returns the options for a linearizable read.
    pub fn linearizable() -> Self {
        Self::default()
    }

    /// Returns the options for a local read, which may be stale but must observe at least `min_revision`.
    pub fn local(min_revision: u64) -> Self {
        Self { consistency: Consistency::Local, min_revision, ..Self::default() }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes the field by reference")]
pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes the field by reference")]
pub(crate) fn is_false(flag: &bool) -> bool {
    !flag
}
