//! What `mokv pull` and `mokv run` share: a copy of the keys under a prefix that follows their changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use mokv_client::{Client, Error, KeyRange, Pair, Watch, WatchItem};
use tokio::time::sleep;

use crate::exit::Failure;
use crate::output::note;
use crate::output::pair::line_key_of;

/// Delay before the next attempt to reach the cluster.
const RETRY: Duration = Duration::from_secs(1);

/// The keys under a prefix at one revision.
#[derive(Debug, Default)]
pub(super) struct Keys {
    /// The values, by their keys without the prefix.
    pub(super) values: BTreeMap<String, Bytes>,
    pub(super) revision: u64,
    /// Number of keys that were left out because they are not UTF-8.
    pub(super) skipped: usize,
}

impl Keys {
    /// Reads the keys once.
    pub(super) async fn read(client: &Client, prefix: &str) -> Result<Self, Failure> {
        let list = client.list(KeyRange::prefix(prefix)).await?;
        Ok(Self::of(list.revision().unwrap_or_default(), list.all().await?, prefix))
    }

    fn of(revision: u64, pairs: Vec<Pair>, prefix: &str) -> Self {
        let mut keys = Self { revision, ..Self::default() };
        pairs.into_iter().for_each(|pair| drop(keys.insert(pair, prefix)));
        keys
    }

    /// Adds a pair and returns its name, unless it is skipped.
    fn insert(&mut self, pair: Pair, prefix: &str) -> Option<String> {
        let Some(name) = pair.key.strip_prefix(prefix).filter(|_| pair.key_bytes.is_empty()) else {
            note(format_args!("warning: skipped the key {}, because it is not UTF-8", line_key_of(&pair)));
            self.skipped += 1;
            return None;
        };
        self.values.insert(name.to_owned(), pair.value);
        Some(name.to_owned())
    }
}

/// A copy of the keys under a prefix that is updated one revision at a time.
pub(super) struct Follower {
    pub(super) keys: Keys,
    prefix: String,
    watch: Watch,
    /// Whether the loss of the connection has been reported.
    is_cut_off: bool,
}

impl Follower {
    /// Reads the keys, and waits for as long as the cluster is unreachable.
    pub(super) async fn start(client: &Client, prefix: &str) -> Result<Self, Failure> {
        let mut is_cut_off = false;
        let watch = loop {
            match client.watch_range(KeyRange::prefix(prefix)).list_first().await {
                Ok(watch) => break watch,
                Err(error) => wait_after(error, &mut is_cut_off).await?,
            }
        };
        let mut follower = Self { keys: Keys::default(), prefix: prefix.to_owned(), watch, is_cut_off };
        follower.next().await?;
        Ok(follower)
    }

    /// Waits for the next revision that changes a key, and returns the names that changed. If changes were missed, it
    /// skips to the newest revision, and the result may be empty. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<BTreeSet<String>, Failure> {
        let item = loop {
            match self.watch.next().await {
                Ok(item) => break item,
                Err(error) => wait_after(error, &mut self.is_cut_off).await?,
            }
        };
        self.is_cut_off = false;
        match item {
            WatchItem::Listed { revision, pairs, .. } => {
                let before = std::mem::replace(&mut self.keys, Keys::of(revision, pairs, &self.prefix)).values;
                let names = before.keys().chain(self.keys.values.keys());
                Ok(names.filter(|name| before.get(*name) != self.keys.values.get(*name)).cloned().collect())
            }
            WatchItem::Changes(changes) => {
                self.keys.revision = changes.revision;
                let changed = changes.events.into_iter().filter_map(|event| match event.pair {
                    Some(pair) => self.keys.insert(pair, &self.prefix),
                    None => Some(self.keys.values.remove_entry(event.key.strip_prefix(&self.prefix)?)?.0),
                });
                Ok(changed.collect())
            }
        }
    }
}

/// Waits before a retry if the cluster is only unavailable, and reports that once. Any other error is returned.
async fn wait_after(error: Error, is_reported: &mut bool) -> Result<(), Failure> {
    if !matches!(error, Error::Unavailable(_)) {
        return Err(error.into());
    }
    if !std::mem::replace(is_reported, true) {
        note(format_args!("{error}; still trying"));
    }
    sleep(RETRY).await;
    Ok(())
}
