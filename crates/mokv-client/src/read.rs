//! The [`Get`] and [`Count`] requests. For streaming range reads, see [`List`](crate::List).

use std::future::IntoFuture;
use std::time::{Duration, SystemTime};

use mokv_proto::api::{Consistency, CountRequest, GetRequest};

use crate::client::{Client, Sent};
use crate::error::Error;
use crate::pair::{CountResult, GetResult, Pair, end_of};
use crate::range::KeyRange;
use crate::transport::operation::{Answer, Operation, mismatch};

/// Generates the builder methods that all read requests share.
macro_rules! read_options {
    () => {
        /// Sets the consistency level of the read. Defaults to [`Consistency::Linearizable`].
        pub fn consistency(mut self, consistency: Consistency) -> Self {
            self.request.consistency = consistency.into();
            self
        }

        /// Reads from the node's local state, which contains only committed data but may be stale. In a
        /// [`CausalSession`](crate::CausalSession), the result is never older than the session's earlier reads and
        /// writes.
        pub fn local(self) -> Self {
            self.consistency(Consistency::Local)
        }

        /// Requires the read to be served at `revision` or later.
        pub fn min_revision(mut self, revision: u64) -> Self {
            self.request.min_revision = revision;
            self
        }

        /// Sets an approximate limit on how stale a [`Self::local`] read may be. A node that can't meet the limit
        /// checks with the leader first.
        pub fn max_staleness(mut self, staleness: Duration) -> Self {
            // Send at least 1 ms, because the API treats 0 as "no limit".
            self.request.max_staleness_ms = crate::duration::millis(staleness).max(1);
            self
        }

        /// Reads at the given revision instead of the latest one. The read fails with [`Error::Compacted`] if the
        /// revision has been compacted.
        pub fn at_revision(mut self, revision: u64) -> Self {
            self.request.revision = revision;
            self
        }

        /// Overrides the client's timeout for this call. The timeout includes all retries.
        pub fn timeout(mut self, timeout: Duration) -> Self {
            self.client.timeout = timeout;
            self
        }
    };
}
pub(crate) use read_options;

impl Client {
    /// Reads a key. The request resolves to `None` if the key doesn't exist.
    ///
    /// By default, the read is linearizable: it reflects every write that was acknowledged to any client before the
    /// call.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub fn get(&self, key: impl Into<String>) -> Get {
        Get { client: self.clone(), request: GetRequest { key: key.into(), ..GetRequest::default() } }
    }

    /// Counts the keys in a range.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub fn count(&self, range: KeyRange) -> Count {
        Count { client: self.clone(), request: range.into_count() }
    }
}

/// A request to read a key. See [`Client::get`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct Get {
    client: Client,
    request: GetRequest,
}

impl Get {
    read_options!();

    /// Sends the request and returns the full result, which includes the store revision and consistency level even if
    /// the key doesn't exist.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn found(self) -> Result<GetResult, Error> {
        Ok(self.found_with_end().await?.0)
    }

    /// Like [`Get::found`], but also returns the key's [absolute end](crate::Set::expires_at), if it has one.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn found_with_end(mut self) -> Result<(GetResult, Option<SystemTime>), Error> {
        let asked = self.request.consistency();
        self.request.min_revision = self.client.seen().max(self.request.min_revision);
        match self.client.operate(Operation::Get(self.request)).await? {
            Answer::Get(answer) => {
                let end = end_of(&answer);
                let found = GetResult::from(answer);
                // A "not found" response doesn't include a consistency level, so report the requested one.
                let served = if found.pair.is_none() { asked } else { found.served };
                Ok((GetResult { served, ..found }, end))
            }
            _ => Err(mismatch()),
        }
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Pair>, Error>;
    type IntoFuture = Sent<Option<Pair>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.found().await?.pair) })
    }
}

/// A request to count the keys in a range. See [`Client::count`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct Count {
    client: Client,
    request: CountRequest,
}

impl Count {
    read_options!();
}

impl IntoFuture for Count {
    type Output = Result<CountResult, Error>;
    type IntoFuture = Sent<CountResult>;

    fn into_future(mut self) -> Self::IntoFuture {
        self.request.min_revision = self.client.seen().max(self.request.min_revision);
        Box::pin(async move {
            match self.client.operate(Operation::Count(self.request)).await? {
                Answer::Count(answer) => Ok(answer.into()),
                _ => Err(mismatch()),
            }
        })
    }
}
