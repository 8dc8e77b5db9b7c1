//! The loop that `mokv pull` and `mokv run` share. It compares the newest state of a prefix with what is in service.
//!
//! A watch only signals that something has changed. The keys are then listed, so the revisions in between are skipped.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::mem::{self, Discriminant};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::{Client, Error, KeyRange, WatchItem};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::exit::Failure;
use crate::output::note;
use crate::output::pair::line_key_of;

/// Delay before the next attempt to reach the cluster, and the shortest interval between comparisons of unchanged keys.
const INTERVAL: Duration = Duration::from_secs(1);

/// Ratio of idle time to the time spent comparing files. It limits the CPU use for a large directory.
const REST_PER_COMPARISON: u32 = 50;

/// Ratio of idle time to the time spent listing keys. It limits the load on the cluster for a busy prefix.
const REST_PER_LISTING: u32 = 10;

/// Interval at which a lasting problem is reported again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The keys under a prefix at one revision.
#[derive(Debug, Default)]
pub(super) struct Keys {
    /// The values, by their keys without the prefix.
    pub(super) values: BTreeMap<String, Bytes>,
    pub(super) revision: u64,
    /// The keys that were left out because they are not UTF-8.
    pub(super) skipped: BTreeSet<Bytes>,
}

impl Keys {
    /// Lists the keys. Warns of each skipped key, unless it was skipped `before`.
    pub(super) async fn read(client: &Client, prefix: &str, before: &Self) -> Result<Self, Error> {
        let mut list = client.list(KeyRange::prefix(prefix)).await?;
        let mut keys = Self { revision: list.revision().unwrap_or_default(), ..Self::default() };
        while let Some(pair) = list.next().await? {
            if let Some(name) = pair.key.strip_prefix(prefix).filter(|_| pair.key_bytes.is_empty()) {
                keys.values.insert(name.to_owned(), pair.value);
                continue;
            }
            if !before.skipped.contains(&pair.key_bytes) {
                note(format_args!("warning: skipped the key {}, because it is not UTF-8", line_key_of(&pair)));
            }
            keys.skipped.insert(pair.key_bytes);
        }
        Ok(keys)
    }
}

/// Follows the keys under a prefix in the background. After the first listing, it retries every error.
pub(super) struct Follower {
    newest: watch::Receiver<Arc<Keys>>,
    task: JoinHandle<Error>,
}

impl Follower {
    /// Reads the keys, and waits for as long as the cluster is unreachable.
    pub(super) async fn start(client: Client, prefix: &str) -> Result<Self, Failure> {
        let (sender, newest) = watch::channel(Arc::default());
        let source = Source {
            client,
            prefix: prefix.to_owned(),
            newest: sender,
            lineage: BTreeSet::new(),
            problems: HashMap::new(),
        };
        let mut follower = Self { newest, task: tokio::spawn(source.run()) };
        match follower.newest.changed().await {
            Ok(()) => Ok(follower),
            Err(_) => Err((&mut follower.task).await.map_or_else(Failure::error, Failure::from)),
        }
    }

    pub(super) fn newest(&mut self) -> Arc<Keys> {
        self.newest.borrow_and_update().clone()
    }

    /// Calls `compare` with the newest keys until it returns a difference. It is called immediately, after each change,
    /// and periodically. This method is cancel safe.
    pub(super) async fn next_difference<T>(&mut self, mut compare: impl FnMut(&Arc<Keys>) -> Option<T>) -> T {
        loop {
            let began = Instant::now();
            if let Some(difference) = compare(&self.newest()) {
                return difference;
            }
            let pause = (REST_PER_COMPARISON * began.elapsed()).clamp(INTERVAL, REMINDER_INTERVAL);
            if let Ok(changed) = timeout(pause, self.newest.changed()).await {
                changed.expect("the task never ends after the first listing");
            }
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The task that keeps a [`Follower`] up to date.
struct Source {
    /// The client of the cluster that was last followed.
    client: Client,
    prefix: String,
    newest: watch::Sender<Arc<Keys>>,
    /// IDs of the followed cluster and of those that it was restored from. Empty before the first listing.
    lineage: BTreeSet<String>,
    /// The time at which each kind of error was last reported.
    problems: HashMap<Discriminant<Error>, Instant>,
}

/// Where a cluster answers, compared with the followed one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Probably at an endpoint that the followed cluster never had. That cluster may only be down, and this one a test copy.
    Beside,
    /// At one of the followed cluster's endpoints. Its other nodes may only be down.
    AtEndpoint,
    /// At one of the followed cluster's endpoints, and every other address has been taken over, too.
    Everywhere,
}

impl Source {
    /// Returns only if the first listing fails although the cluster is available.
    async fn run(mut self) -> Error {
        let (mut client, mut place) = (self.client.clone(), Place::AtEndpoint);
        loop {
            let Err(error) = self.follow(&client, place).await;
            let is_replaced = matches!(error, Error::OtherCluster(_));
            let is_gone = is_replaced || matches!(error, Error::Unavailable(_));
            if self.lineage.is_empty() && !is_gone {
                return error;
            }
            self.report(&error);
            sleep(INTERVAL).await;
            // Alternate between the followed cluster and whichever cluster answers now, which may be a restored one.
            if !is_gone || client.cluster_id() != self.client.cluster_id() {
                (client, place) = (self.client.clone(), Place::AtEndpoint);
                continue;
            }
            (client, place) = match self.client.successor().await {
                Ok(successor) => (successor, if is_replaced { Place::Everywhere } else { Place::AtEndpoint }),
                Err(_) => (self.client.start_over(), Place::Beside),
            };
        }
    }

    fn report(&mut self, error: &Error) {
        let kind = mem::discriminant(error);
        let is_due = self.problems.get(&kind).is_none_or(|reported| reported.elapsed() >= REMINDER_INTERVAL);
        // Another cluster is reported by the next attempt, unless it is a restored one.
        if is_due && !matches!(error, Error::OtherCluster(_)) {
            note(format_args!("warning: cannot follow the keys: {error}; still trying"));
            self.problems.insert(kind, Instant::now());
        }
    }

    async fn follow(&mut self, client: &Client, place: Place) -> Result<Infallible, Error> {
        let mut watch = client.watch_range(KeyRange::prefix(&self.prefix)).keys_only().list_on_reconnect().await?;
        loop {
            let before = self.newest.borrow().clone();
            if matches!(watch.next().await?, WatchItem::Changes(changes) if changes.revision <= before.revision) {
                continue;
            }
            let began = Instant::now();
            let keys = Keys::read(client, &self.prefix, &before).await?;
            self.check_cluster(client, place).await?;
            self.client = client.clone();
            if !mem::take(&mut self.problems).is_empty() {
                note("following the keys again");
            }
            if keys.revision < before.revision {
                note(format_args!(
                    "warning: the cluster went back from revision {} to {}",
                    before.revision, keys.revision
                ));
            }
            self.newest.send_replace(Arc::new(keys));
            sleep(INTERVAL.min(REST_PER_LISTING * began.elapsed())).await;
        }
    }

    /// Fails unless the client's cluster is the one that was followed so far, or was restored from the same data and has
    /// taken its place.
    async fn check_cluster(&mut self, client: &Client, place: Place) -> Result<(), Error> {
        let id = client.cluster_id().unwrap_or_default().to_owned();
        let (is_known, is_replaced) = (self.lineage.contains(&id), place == Place::Everywhere);
        if is_known && (is_replaced || self.client.cluster_id() == Some(&id)) {
            return Ok(());
        }
        // Check the place again, because the cluster may have started a moment after the first check.
        let is_successor = |successor: Client| successor.cluster_id() == Some(&id);
        if place == Place::Beside && !self.lineage.is_empty() && !self.client.successor().await.is_ok_and(is_successor)
        {
            return Err(Error::Refused(format!(
                "the cluster does not answer, so the old values stay in use. Another cluster ({id}) answers at an endpoint \
                 that the first one never had. To follow that one, restart this command"
            )));
        }
        let status = client.status().await?;
        // Ignore the response if it came from a node of a different cluster.
        let ancestors = if status.cluster_id == id { status.restored_from } else { Vec::new() };
        if !is_known && ancestors.iter().any(|ancestor| self.lineage.contains(ancestor)) {
            note(format_args!("the cluster was restored, and now has the ID {id}"));
        } else if self.lineage.is_empty() || (is_replaced && self.newest.borrow().values.is_empty()) {
            // Accept any cluster while the prefix is empty, because no file or variable can be lost.
            self.lineage.clear();
        } else {
            return Err(Error::Refused(format!(
                "another cluster ({id}) now answers at these addresses, so the old values stay in use. Bring the first cluster \
                 back or restore it, or restart this command to follow the new one"
            )));
        }
        self.lineage.extend(ancestors.into_iter().chain([id]));
        Ok(())
    }
}
