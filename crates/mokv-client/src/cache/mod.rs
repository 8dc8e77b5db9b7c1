//! [`Cache`] answers reads from the program's own memory, with a bound on their staleness.
//!
//! A watch keeps the keys current, but proves nothing about time: a node that is cut off goes on sending progress
//! notifications. So the cache also notes the time and asks for the cluster's revision with a linearizable read. Once
//! the watch has reached that revision, the keys are at least as fresh as the noted time.

mod contents;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use self::contents::Contents;
use crate::client::Client;
use crate::error::Error;
use crate::pair::Pair;
use crate::range::KeyRange;
use crate::watch::Watch;

/// Number of times that the cache checks its freshness during each `max_staleness` period.
const CHECKS_PER_BOUND: u32 = 4;

/// The shortest and the longest interval between freshness checks.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Pause before a failed watch is resumed.
const RESUME_AFTER: Duration = Duration::from_secs(1);

impl Client {
    /// Loads the keys under `prefix` into this program's memory, and keeps them current in the background.
    ///
    /// A read from the cache reflects every write that was acknowledged more than `max_staleness` before it, and every
    /// acknowledged write of this client and its clones at once. If the cache cannot prove that, it asks a server.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
    /// let flags = client.cache("flags/", std::time::Duration::from_secs(1)).await?;
    /// let is_on = flags.get("flags/new-checkout").await?.is_some_and(|pair| pair.value == "on");
    /// # let _ = is_on;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A cache costs one watch, and four small reads within each `max_staleness`. While other keys are being written, a
    /// bound below 300 ms sends many reads to a server, because a watch reports its progress at most every 100 ms.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the keys cannot be listed.
    pub async fn cache(&self, prefix: impl Into<String>, max_staleness: Duration) -> Result<Cache, Error> {
        let prefix = prefix.into();
        let interval = (max_staleness / CHECKS_PER_BOUND).clamp(INTERVAL_MIN, INTERVAL_MAX);
        let (written, began) = (self.shared.own_writes.under(&prefix), Instant::now());
        let mut watch = self.watch_range(KeyRange::prefix(&prefix)).list_first().progress_every(interval).await?;
        if !watch.is_of(self) {
            return Err(Error::OtherCluster(
                "another cluster has replaced the one that this client is bound to".into(),
            ));
        }
        let mut contents = Contents::default();
        let (items, revision) = watch.delivered().await?;
        contents.follow(items, revision);
        contents.prove(began, revision);
        let shared = Arc::new(Shared { client: self.clone(), prefix, contents: RwLock::new(contents) });
        let task = tokio::spawn(shared.clone().keep_current(watch, interval)).abort_handle();
        Ok(Cache { shared, written, max_staleness, _task: Arc::new(Task(task)) })
    }
}

/// The keys under a prefix, in this program's memory. See [`Client::cache`].
///
/// Clones share their contents. Dropping the last one ends the watch. A pair's `revision` and `ttl` are those of the
/// moment at which the cache received it. Keys that are not valid UTF-8 are left out.
#[derive(Debug, Clone)]
pub struct Cache {
    shared: Arc<Shared>,
    /// The revision of the client's last write under the prefix.
    written: Arc<AtomicU64>,
    max_staleness: Duration,
    _task: Arc<Task>,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    prefix: String,
    contents: RwLock<Contents>,
}

/// Ends the background task when dropped.
#[derive(Debug)]
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Cache {
    /// Reads a key, given with its prefix. Returns `None` if it does not exist. A later call never returns an older
    /// state of the key.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the key is outside the prefix. Any other [`Error`] means that the cache could not
    /// prove its bound, and no server answered either.
    pub async fn get(&self, key: &str) -> Result<Option<Pair>, Error> {
        let Shared { client, prefix, .. } = &*self.shared;
        if !key.starts_with(prefix) {
            return Err(Error::Invalid(format!("the key {key:?} does not begin with the cache's prefix {prefix:?}")));
        }
        let (revision, oldest) = self.needs();
        if let Some(pair) = self.shared.read().get(key, revision, oldest) {
            return Ok(pair);
        }
        // Box this rarely needed future, to keep the future of every read small.
        let found = Box::pin(client.get(key).found()).await?;
        self.shared.write().remember(key, &found);
        Ok(found.pair)
    }

    /// Returns all pairs under the prefix as of one revision, sorted by key.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the cache could not prove its bound, and no server answered either.
    pub async fn list(&self) -> Result<Vec<Pair>, Error> {
        let (revision, oldest) = self.needs();
        if let Some(pairs) = self.shared.read().list(revision, oldest) {
            return Ok(pairs);
        }
        let began = Instant::now();
        let mut list = self.shared.client.list(KeyRange::prefix(&self.shared.prefix)).await?;
        let (revision, mut pairs) = (list.revision(), Vec::new());
        while let Some(pair) = list.next().await? {
            pairs.extend(Some(pair).filter(|pair| !pair.key.is_empty()));
        }
        if let Some(revision) = revision {
            let mut contents = self.shared.write();
            contents.replace(pairs.clone(), revision);
            contents.prove(began, revision);
        }
        Ok(pairs)
    }

    /// Returns the two freshness limits of a read: the revision of this client's last write, and now minus
    /// `max_staleness`.
    fn needs(&self) -> (u64, Option<Instant>) {
        (self.written.load(Ordering::Acquire), Instant::now().checked_sub(self.max_staleness))
    }
}

impl Shared {
    fn read(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Contents> {
        self.contents.write().unwrap_or_else(PoisonError::into_inner)
    }

    async fn keep_current(self: Arc<Self>, watch: Watch, interval: Duration) {
        tokio::select! {
            biased;
            () = self.follow(watch) => {}
            () = self.prove(interval) => {}
        }
    }

    /// Applies the watch's events. Stops if the watch reaches a different cluster, so that no foreign keys are cached.
    async fn follow(&self, mut watch: Watch) {
        loop {
            match watch.delivered().await {
                _ if !watch.is_of(&self.client) => return,
                Ok((items, revision)) => self.write().follow(items, revision),
                Err(error) => {
                    tracing::debug!(prefix = self.prefix, %error, "the cache's watch failed; resuming it");
                    sleep(RESUME_AFTER).await;
                }
            }
        }
    }

    /// Asks for the cluster's revision at each `interval`. Never returns.
    async fn prove(&self, interval: Duration) {
        // Only the response's revision matters, so read a key under the prefix that is unlikely to exist.
        let key = format!("{}\u{1}", self.prefix);
        let mut began = Instant::now();
        loop {
            sleep_until(began + interval).await;
            began = Instant::now();
            match self.client.get(&key).found().await {
                Ok(found) => self.write().prove(began, found.revision),
                Err(error) => {
                    tracing::debug!(prefix = self.prefix, %error, "the cache could not check whether it is up to date")
                }
            }
        }
    }
}
