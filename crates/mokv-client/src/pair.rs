//! Result types for key-value operations.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use mokv_proto::api::{
    Consistency, CountResponse, DeleteRangeResponse, DeleteResponse, GetResponse, IncrementResponse, SetResponse,
};

/// A key-value pair and its metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pair {
    /// The key. Empty if the key is not valid UTF-8, in which case `key_bytes` is set.
    pub key: String,
    /// The raw key, set only if it is not valid UTF-8. Such keys can be written through the etcd API.
    pub key_bytes: Bytes,
    /// The value. Empty if the request was for keys only.
    pub value: Bytes,
    /// The store revision at which the pair was read.
    pub revision: u64,
    /// The revision at which the key was most recently created.
    pub create_revision: u64,
    /// The revision at which the key was last modified.
    pub mod_revision: u64,
    /// Number of writes to the key since it was created. A new key has version 1.
    pub version: u64,
    /// ID of the lease that the key is attached to, if any.
    pub lease_id: Option<u64>,
    /// Approximate time until the key expires, if it was set with a TTL.
    pub ttl: Option<Duration>,
}

impl Pair {
    /// Creates a pair with the given key and value, and default metadata. This is mainly useful in tests.
    ///
    /// ```
    /// use mokv_client::Pair;
    ///
    /// let read = Pair { version: 3, ..Pair::new("greeting", "hello") };
    /// assert_eq!((read.value.as_ref(), read.ttl), ("hello".as_bytes(), None));
    /// ```
    pub fn new(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: value.into(), ..Self::default() }
    }
}

impl From<GetResponse> for Pair {
    fn from(found: GetResponse) -> Self {
        Self {
            key: found.key,
            key_bytes: found.key_bytes,
            value: found.value,
            revision: found.revision,
            create_revision: found.create_revision,
            mod_revision: found.mod_revision,
            version: found.version,
            lease_id: Some(found.lease_id).filter(|id| *id != 0),
            ttl: Some(found.ttl_ms).filter(|ttl| *ttl != 0).map(Duration::from_millis),
        }
    }
}

/// Returns the key's absolute expiry time, if it has one. This is not a field of [`Pair`], because adding a field would
/// break programs that construct a `Pair`.
pub(crate) fn end_of(found: &GetResponse) -> Option<SystemTime> {
    (found.expires_at_ms > 0).then(|| UNIX_EPOCH + Duration::from_millis(found.expires_at_ms))
}

/// The result of reading a single key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GetResult {
    /// The key-value pair, or `None` if the key doesn't exist.
    pub pair: Option<Pair>,
    /// The store revision at which the key was read, or 0 if the server didn't report it.
    pub revision: u64,
    /// The consistency level at which the read was served. It is normally at least as strong as the requested level.
    /// With the server setting `read-lease-reads: all`, a linearizable request may be served as a lease read.
    pub served: Consistency,
}

impl From<GetResponse> for GetResult {
    fn from(found: GetResponse) -> Self {
        let (revision, served) = (found.revision, found.served());
        // Valid keys are never empty, so an empty key in the response means "not found".
        Self { pair: (!found.key.is_empty()).then(|| found.into()), revision, served }
    }
}

/// The result of setting a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SetResult {
    /// Whether the key was written. This is `false` only if the request's condition failed.
    pub ok: bool,
    /// The revision of this write, or the current store revision if nothing was written.
    pub revision: u64,
    /// The revision at which the key was created, or 0 if the key doesn't exist.
    pub create_revision: u64,
    /// The revision of the key's latest modification, or 0 if the key doesn't exist. If this write succeeded, it is the
    /// latest modification.
    pub mod_revision: u64,
    /// Number of writes to the key since it was created, or 0 if the key doesn't exist.
    pub version: u64,
    /// The previous key-value pair, if it was requested and the key existed.
    pub previous: Option<Pair>,
}

impl From<SetResponse> for SetResult {
    fn from(answer: SetResponse) -> Self {
        Self {
            ok: answer.ok,
            revision: answer.revision,
            create_revision: answer.create_revision,
            mod_revision: answer.mod_revision,
            version: answer.version,
            previous: answer.previous.map(Pair::from),
        }
    }
}

/// The result of deleting a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteResult {
    /// `false` if the request's condition failed, in which case nothing was deleted.
    pub ok: bool,
    /// Whether the key existed before the request.
    pub existed: bool,
    /// The revision of the deletion, or the current store revision if nothing was deleted.
    pub revision: u64,
    /// The revision at which the key was last modified, or 0 if the key doesn't exist. Only set if the condition
    /// failed.
    pub mod_revision: u64,
    /// The previous key-value pair, if it was requested and the key existed.
    pub previous: Option<Pair>,
}

impl From<DeleteResponse> for DeleteResult {
    fn from(answer: DeleteResponse) -> Self {
        Self {
            ok: answer.ok,
            existed: answer.existed,
            revision: answer.revision,
            mod_revision: answer.mod_revision,
            previous: answer.previous.map(Pair::from),
        }
    }
}

/// The result of deleting a range of keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeleteRangeResult {
    /// Number of keys that were deleted.
    pub deleted: u64,
    /// The revision of the deletion, or the current store revision if nothing was deleted.
    pub revision: u64,
}

impl From<DeleteRangeResponse> for DeleteRangeResult {
    fn from(answer: DeleteRangeResponse) -> Self {
        Self { deleted: answer.deleted, revision: answer.revision }
    }
}

/// The result of incrementing a counter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IncrementResult {
    /// The value of the counter after the increment.
    pub value: i64,
    /// The revision at which the increment was applied.
    pub revision: u64,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// Number of writes to the key since it was created.
    pub version: u64,
}

impl From<IncrementResponse> for IncrementResult {
    fn from(answer: IncrementResponse) -> Self {
        Self {
            value: answer.value,
            revision: answer.revision,
            create_revision: answer.create_revision,
            version: answer.version,
        }
    }
}

/// The result of counting the keys in a range.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CountResult {
    /// Number of keys in the range.
    pub count: u64,
    /// The store revision at which the keys were counted.
    pub revision: u64,
    /// The consistency level at which the read was served. See [`GetResult::served`].
    pub served: Consistency,
}

impl From<CountResponse> for CountResult {
    fn from(answer: CountResponse) -> Self {
        Self { count: answer.count, revision: answer.revision, served: answer.served() }
    }
}
