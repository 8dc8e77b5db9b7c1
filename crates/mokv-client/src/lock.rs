//! Distributed locks. Awaiting a [`Lock`] acquires it and returns a [`LockGuard`]. See [`queue`](crate::queue) for the
//! algorithm.

use std::future::IntoFuture;
use std::time::Duration;
use std::{env, fs, process};

use bytes::Bytes;

use crate::client::{Client, Sent};
use crate::error::Error;
use crate::lease::Lease;
use crate::queue::{self, Backing, QueueEntry};
use crate::txn::Compare;

/// A request to acquire a distributed lock. See [`Client::lock`].
#[derive(Debug, Clone)]
#[must_use = "the lock is not acquired unless awaited"]
pub struct Lock {
    client: Client,
    name: String,
    value: Bytes,
    backing: Backing,
}

impl Client {
    /// Acquires a distributed lock, which only one process can hold at a time. Waiters acquire the lock in FIFO order.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
    /// use mokv_client::{Txn, TxnOp};
    ///
    /// let guard = client.lock("jobs/nightly").await?;
    /// tokio::select! {
    ///     () = guard.lost() => println!("lost the lock; stopping"),
    ///     () = do_the_work() => {
    ///         // This write is applied only if the lock is still held, even if the request is delayed.
    ///         let txn = Txn::new().when(guard.is_held()).then(TxnOp::set("nightly/done", "today"));
    ///         println!("result saved: {}", client.txn(txn).await?.succeeded);
    ///     }
    /// }
    /// guard.unlock().await?;
    /// # Ok(())
    /// # }
    /// # async fn do_the_work() {}
    /// ```
    ///
    /// A process that is paused or disconnected for longer than the TTL loses the lock, and may not notice right away.
    /// Guard writes to this cluster with [`LockGuard::is_held`]. For writes to an external system, pass
    /// [`LockGuard::token`] along and have that system reject outdated tokens.
    ///
    /// The wait is unbounded; use [`tokio::time::timeout`] to limit it. Dropping the future removes the waiter from the
    /// queue in the background. See [`Client::settled`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the waiter loses its lease or key. See [`Error`] for other errors.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        let backing = Backing::Own(queue::TTL);
        Lock { client: self.clone(), name: name.into(), value: holder().into(), backing }
    }
}

/// Returns the hostname and PID of this process, so that operators can identify the lock holder.
fn holder() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").ok().or_else(|| env::var("HOSTNAME").ok());
    let pid = process::id();
    name.map_or_else(|| format!("pid {pid}"), |name| format!("{} pid {pid}", name.trim()))
}

impl Lock {
    /// Sets the lease TTL, which determines how soon the lock is released if this process dies. Defaults to 10 seconds.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.backing = Backing::Own(ttl);
        self
    }

    /// Uses an existing lease for the lock. The lock is lost when the lease ends.
    ///
    /// Locking fails with [`Error::Refused`] if the lease is already holding or waiting for this lock.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.backing = Backing::Given(lease.clone());
        self
    }

    /// Sets the value stored in the lock's key, such as a description of the holder. Defaults to the hostname and PID.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }

    /// Tries to acquire the lock without waiting. Returns `None` if the lock is held or has waiters.
    ///
    /// # Errors
    ///
    /// Same as [`Client::lock`].
    pub async fn try_lock(self) -> Result<Option<LockGuard>, Error> {
        if !queue::places(&self.client, &self.name).await?.is_empty() {
            return Ok(None);
        }
        let place = QueueEntry::take(&self.client, &self.name, self.value, self.backing).await?;
        if place.is_first().await? {
            return Ok(Some(LockGuard { place }));
        }
        // Another process won the race for the lock, so remove our entry from the queue.
        place.leave().await?;
        Ok(None)
    }
}

impl IntoFuture for Lock {
    type Output = Result<LockGuard, Error>;
    type IntoFuture = Sent<LockGuard>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let place = QueueEntry::take(&self.client, &self.name, self.value, self.backing).await?;
            place.wait_until_first().await?;
            Ok(LockGuard { place })
        })
    }
}

/// A guard for an acquired lock.
///
/// Dropping the guard releases the lock in the background. To wait for the release, use [`LockGuard::unlock`] or
/// [`Client::settled`].
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    place: QueueEntry,
}

impl LockGuard {
    /// Returns the fencing token, which is greater than the token of every previous holder.
    ///
    /// An external system can protect itself against stale lock holders by rejecting tokens lower than the highest one
    /// it has seen.
    pub fn token(&self) -> u64 {
        self.place.token()
    }

    /// Returns the key that represents this lock holder in the store.
    pub fn key(&self) -> &str {
        self.place.key()
    }

    /// Returns a condition that makes a [`Txn`](crate::Txn) succeed only if the lock is still held.
    pub fn is_held(&self) -> Compare {
        self.place.is_held()
    }

    /// Returns `true` if the lock may no longer be held. A guard never regains a lost lock.
    pub fn is_lost(&self) -> bool {
        self.place.is_lost()
    }

    /// Waits until the lock is lost. This happens when its lease is lost (see [`Lease::lost`]), or when its key is
    /// deleted or overwritten.
    pub async fn lost(&self) {
        self.place.lost().await;
    }

    /// Waits until the lock is lost or is due to expire within `margin`. Use this to stop work before another process
    /// can acquire the lock.
    pub async fn lost_within(&self, margin: Duration) {
        self.place.lost_within(margin).await;
    }

    /// Returns how long the lock remains held without another lease renewal, provided that its key isn't deleted.
    pub fn certain_for(&self) -> Duration {
        self.place.lease().certain_for()
    }

    /// Releases the lock. Once this method returns, another process can acquire it.
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`]. Even if the call fails, the lock is released when its lease ends.
    pub async fn unlock(self) -> Result<(), Error> {
        self.place.leave().await
    }
}
