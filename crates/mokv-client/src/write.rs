//! Write requests: [`Set`], [`Delete`], [`DeleteRange`] and [`Increment`].

use std::future::IntoFuture;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use mokv_proto::api::condition::Is;
use mokv_proto::api::{Condition, DeleteRangeRequest, DeleteRequest, IncrementRequest, SetRequest};

use crate::client::{Client, Sent};
use crate::duration::ttl_millis;
use crate::error::Error;
use crate::pair::{DeleteRangeResult, DeleteResult, IncrementResult, SetResult};
use crate::range::KeyRange;
use crate::transport::operation::{Answer, Operation, mismatch};

impl Client {
    /// Sets a key to a value. When the call succeeds, the write has been persisted on a majority of the voters.
    ///
    /// The value can be a literal, [`String`], [`Vec<u8>`] or [`Bytes`], and is not copied. For borrowed values, use
    /// [`Client::set_copy`].
    ///
    /// # Errors
    ///
    /// See [`Error`]. If the error is [`Error::OutcomeUnknown`], the write may have taken effect.
    pub fn set(&self, key: impl Into<String>, value: impl Into<Bytes>) -> Set {
        let request = SetRequest { key: key.into(), value: value.into(), ..SetRequest::default() };
        Set { client: self.clone(), request }
    }

    /// Like [`Client::set`], but accepts any bytes as the key.
    pub fn set_binary(&self, key: impl Into<Vec<u8>>, value: impl Into<Bytes>) -> Set {
        let mut set = self.set("", value);
        match String::from_utf8(key.into()) {
            Ok(text) => set.request.key = text,
            Err(binary) => set.request.key_bytes = binary.into_bytes().into(),
        }
        set
    }

    /// Sets a key to a copy of a borrowed value.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client, name: &str) -> Result<(), mokv_client::Error> {
    /// client.set_copy("name", name).await?;
    /// client.set_copy("header", &[1, 2, 3]).if_absent().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`].
    pub fn set_copy(&self, key: impl Into<String>, value: impl AsRef<[u8]>) -> Set {
        self.set(key, Bytes::copy_from_slice(value.as_ref()))
    }

    /// Replaces a key's TTL or lease without changing its value. If the request sets neither, the key no longer
    /// expires.
    ///
    /// If the key doesn't exist, [`SetResult::ok`](crate::SetResult::ok) is `false`.
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`].
    pub fn touch(&self, key: impl Into<String>) -> Set {
        let request = SetRequest { key: key.into(), keep_value: true, ..SetRequest::default() };
        Set { client: self.clone(), request }
    }

    /// Deletes a key. Deleting a missing key is not an error; check
    /// [`DeleteResult::existed`](crate::DeleteResult::existed) to see whether the key existed.
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`].
    pub fn delete(&self, key: impl Into<String>) -> Delete {
        Delete { client: self.clone(), request: DeleteRequest { key: key.into(), ..DeleteRequest::default() } }
    }

    /// Atomically deletes all keys in a range.
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`].
    pub fn delete_range(&self, range: KeyRange) -> DeleteRange {
        DeleteRange { client: self.clone(), request: range.into_delete() }
    }

    /// Atomically adds `delta` to a counter that is stored as a decimal string. A missing key is treated as 0.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the value is not a 64-bit signed integer or the result would overflow. See
    /// [`Client::set`] for other errors.
    pub fn increment(&self, key: impl Into<String>, delta: i64) -> Increment {
        let request = IncrementRequest { key: key.into(), delta, ..IncrementRequest::default() };
        Increment { client: self.clone(), request }
    }
}

/// A request to set a key. See [`Client::set`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct Set {
    client: Client,
    pub(crate) request: SetRequest,
}

impl Set {
    /// Makes the key expire `ttl` after this write. The minimum is one millisecond. The key never expires early, even
    /// if the leader changes.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl_ms = ttl_millis(ttl);
        self.request.expires_at_ms = 0;
        self
    }

    /// Makes the key expire at the wall-clock time `end`, as seen by a majority of the voters. Unlike a TTL, this
    /// deadline is not postponed while the cluster is stopped.
    pub fn expires_at(mut self, end: SystemTime) -> Self {
        self.request.expires_at_ms = ttl_millis(end.duration_since(UNIX_EPOCH).unwrap_or_default());
        self
    }

    /// Attaches the key to a lease. The key is deleted when the lease expires or is revoked.
    pub fn lease(mut self, lease_id: u64) -> Self {
        self.request.lease_id = lease_id;
        self
    }

    /// Preserves the key's existing TTL or lease. By default, setting a key clears them.
    pub fn keep_ttl(mut self) -> Self {
        self.request.keep_ttl = true;
        self
    }

    /// Sets the key only if it doesn't exist. If it exists, [`SetResult::ok`] is `false`.
    pub fn if_absent(self) -> Self {
        self.condition(Is::Absent(true))
    }

    /// Sets the key only if it already exists. If it doesn't, [`SetResult::ok`] is `false`.
    pub fn if_present(self) -> Self {
        self.condition(Is::Present(true))
    }

    /// Sets the key only if it was last modified at `mod_revision`. On a mismatch, [`SetResult::ok`] is `false`.
    pub fn if_revision(self, mod_revision: u64) -> Self {
        self.condition(Is::ModRevision(mod_revision))
    }

    fn condition(mut self, is: Is) -> Self {
        self.request.condition = Some(Condition { is: Some(is) });
        self
    }

    /// Includes the previous key-value pair in the result.
    pub fn previous(mut self) -> Self {
        self.request.return_previous = true;
        self
    }

    /// Overrides the client's timeout for this call. The timeout includes all retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }
}

impl IntoFuture for Set {
    type Output = Result<SetResult, Error>;
    type IntoFuture = Sent<SetResult>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { client, request } = self;
        Box::pin(async move {
            match client.operate(Operation::Set(request)).await? {
                Answer::Set(answer) => Ok(answer.into()),
                _ => Err(mismatch()),
            }
        })
    }
}

/// A request to delete a key. See [`Client::delete`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct Delete {
    client: Client,
    request: DeleteRequest,
}

impl Delete {
    /// Requires the key to exist. If it doesn't, [`DeleteResult::ok`] is `false`.
    pub fn if_present(self) -> Self {
        self.condition(Is::Present(true))
    }

    /// Deletes the key only if it was last modified at `mod_revision`. On a mismatch, [`DeleteResult::ok`] is `false`.
    pub fn if_revision(self, mod_revision: u64) -> Self {
        self.condition(Is::ModRevision(mod_revision))
    }

    fn condition(mut self, is: Is) -> Self {
        self.request.condition = Some(Condition { is: Some(is) });
        self
    }

    /// Includes the deleted key-value pair in the result.
    pub fn previous(mut self) -> Self {
        self.request.return_previous = true;
        self
    }

    /// Overrides the client's timeout for this call. The timeout includes all retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }
}

impl IntoFuture for Delete {
    type Output = Result<DeleteResult, Error>;
    type IntoFuture = Sent<DeleteResult>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            match self.client.operate(Operation::Delete(self.request)).await? {
                Answer::Delete(answer) => Ok(answer.into()),
                _ => Err(mismatch()),
            }
        })
    }
}

/// A request to delete a range of keys. See [`Client::delete_range`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct DeleteRange {
    client: Client,
    request: DeleteRangeRequest,
}

impl DeleteRange {
    /// Overrides the client's timeout for this call. The timeout includes all retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }
}

impl IntoFuture for DeleteRange {
    type Output = Result<DeleteRangeResult, Error>;
    type IntoFuture = Sent<DeleteRangeResult>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            match self.client.operate(Operation::DeleteRange(self.request)).await? {
                Answer::DeleteRange(answer) => Ok(answer.into()),
                _ => Err(mismatch()),
            }
        })
    }
}

/// A request to increment a counter. See [`Client::increment`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct Increment {
    client: Client,
    request: IncrementRequest,
}

impl Increment {
    /// Sets the TTL to use if this increment creates the key. An existing key keeps its current expiry.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl_ms = ttl_millis(ttl);
        self
    }

    /// Overrides the client's timeout for this call. The timeout includes all retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }
}

impl IntoFuture for Increment {
    type Output = Result<IncrementResult, Error>;
    type IntoFuture = Sent<IncrementResult>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { client, request } = self;
        Box::pin(async move {
            match client.operate(Operation::Increment(request)).await? {
                Answer::Increment(answer) => Ok(answer.into()),
                _ => Err(mismatch()),
            }
        })
    }
}
