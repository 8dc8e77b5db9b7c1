//! The loop that `mokv pull` and `mokv run` use to keep files or environment variables in step with a prefix.
//!
//! The watch only signals that something has changed. The loop then lists the keys, skipping intermediate revisions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::mem::{self, Discriminant};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mokv_cli::exit::Failure;
use mokv_cli::output::note;
use mokv_cli::output::pair::line_key_of;
use mokv_client::messages::StatusResponse;
use mokv_client::{Client, Error, KeyRange, OtherCluster, WatchItem};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// Delay before retrying an unreachable cluster. While no key changes, it is also the minimum interval between two
/// comparisons of the keys with the files or variables.
const INTERVAL: Duration = Duration::from_secs(1);

/// Factor for the pause between two comparisons of the files with the keys. The pause is the duration of the last
/// comparison times this factor, within fixed bounds. This limits the CPU use for a large directory.
const REST_PER_COMPARISON: u32 = 50;

/// Factor for the pause between two listings of the keys. The pause is the duration of the last listing times this
/// factor, but at most `INTERVAL`. This limits the load on the cluster for a busy prefix.
const REST_PER_LISTING: u32 = 10;

/// Interval at which the warning about a persistent problem is repeated.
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
    /// Lists the keys under `prefix`. Skips non-UTF-8 keys, and warns about each one that is not in `before.skipped`.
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

/// Watches the keys under a prefix in the background. Once the first listing has succeeded, it retries on any error.
pub(super) struct Follower {
    newest: watch::Receiver<Arc<Keys>>,
    task: JoinHandle<Error>,
}

impl Follower {
    /// Starts the background task and waits for the first listing. Keeps waiting while the cluster is unreachable.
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

    /// Calls `compare` with the newest keys until it returns `Some`. Calls happen immediately, after each change, and
    /// periodically. This method is cancel safe.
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
    /// The client for the cluster that is being watched. `switch` replaces it.
    client: Client,
    prefix: String,
    newest: watch::Sender<Arc<Keys>>,
    /// IDs of the watched cluster and of the clusters that it was restored from. Empty before the first listing.
    lineage: BTreeSet<String>,
    /// The time at which each kind of error was last reported.
    problems: HashMap<Discriminant<Error>, Instant>,
}

impl Source {
    /// Watches the keys. After the first successful listing, retries on every error. Before it, retries only if the
    /// cluster is unreachable or was replaced, and returns any other error.
    async fn run(mut self) -> Error {
        loop {
            let Err(error) = self.follow().await;
            let is_gone = matches!(error, Error::OtherCluster(_) | Error::Unavailable(_));
            if self.lineage.is_empty() && !is_gone {
                return error;
            }
            let switched = if is_gone { self.switch(error).await } else { Err(error) };
            if let Err(error) = switched {
                self.report(&error);
                sleep(INTERVAL).await;
            }
        }
    }

    fn report(&mut self, error: &Error) {
        let kind = mem::discriminant(error);
        if self.problems.get(&kind).is_none_or(|reported| reported.elapsed() >= REMINDER_INTERVAL) {
            note(format_args!("warning: cannot follow the keys: {error}; still trying"));
            self.problems.insert(kind, Instant::now());
        }
    }

    async fn follow(&mut self) -> Result<Infallible, Error> {
        let client = &self.client;
        let mut watch = client.watch_range(KeyRange::prefix(&self.prefix)).keys_only().list_on_reconnect().await?;
        loop {
            let before = self.newest.borrow().clone();
            if matches!(watch.next().await?, WatchItem::Changes(changes) if changes.revision <= before.revision) {
                continue;
            }
            let began = Instant::now();
            let keys = Keys::read(client, &self.prefix, &before).await?;
            if self.lineage.is_empty() {
                let (status, id) = (client.status().await?, client.cluster_id().unwrap_or_default().to_owned());
                // Ignore the response if it came from a node of a different cluster.
                self.lineage = if status.cluster_id == id { lineage_of(&status) } else { BTreeSet::from([id]) };
            }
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

    /// Looks for a cluster that has replaced the followed cluster, and switches to it. Returns an error for the user if
    /// there is no such cluster. `error` is the failure that prompted the search.
    async fn switch(&mut self, error: Error) -> Result<(), Error> {
        let mut others = self.client.other_clusters().await.map_err(|refusal| {
            Error::Unauthenticated(format!("{error}. The cluster may have been restored, but {refusal}"))
        })?;
        others.retain(|other| other.status.ready);
        others.sort_by_key(|other| Reverse((other.is_in_place, self.is_restored(other))));
        let Some(other) = others.into_iter().next() else { return Err(error) };
        let id = &other.status.cluster_id;
        // An unrelated cluster may now answer at all of the old cluster's addresses. Switching to it is harmless if the
        // prefix had no keys in the old cluster, because then there are no files or variables to lose.
        let is_harmless = matches!(error, Error::OtherCluster(_)) && self.newest.borrow().values.is_empty();
        if other.is_in_place && self.is_restored(&other) {
            note(format_args!("the cluster was restored, and now has the ID {id}"));
            self.lineage.extend(lineage_of(&other.status));
        } else if self.lineage.is_empty() {
            // Accept any cluster, because no keys have been read yet. The first listing sets `lineage`.
        } else if other.is_in_place && is_harmless {
            self.lineage = lineage_of(&other.status);
        } else if other.is_in_place {
            return Err(Error::Refused(format!(
                "another cluster ({id}) now answers at these addresses, so the old values stay in use. Bring the cluster \
                 {} back or restore it, or restart this command to follow the one that answers",
                self.client.cluster_id().unwrap_or_default()
            )));
        } else {
            return Err(Error::Refused(format!(
                "the cluster does not answer, so the old values stay in use. Another cluster ({id}) answers at an endpoint \
                 that the first one never had. To follow that one, restart this command"
            )));
        }
        self.client = other.client;
        Ok(())
    }

    /// Returns whether the other cluster is a successor of the watched cluster. A successor is not in `lineage` itself,
    /// but was restored from a cluster that is.
    fn is_restored(&self, OtherCluster { status, .. }: &OtherCluster) -> bool {
        !self.lineage.contains(&status.cluster_id)
            && status.restored_from.iter().any(|ancestor| self.lineage.contains(ancestor))
    }
}

/// Returns the ID of a node's cluster, and the IDs of the clusters that it was restored from.
fn lineage_of(status: &StatusResponse) -> BTreeSet<String> {
    status.restored_from.iter().chain([&status.cluster_id]).cloned().collect()
}
