//! The earlier versions of a key.

use std::time::Duration;

use mokv_proto::cluster::{PurgeVersionsRequest, PurgeVersionsResponse};
use mokv_proto::inspect::{KeyVersion, ListVersionsRequest};

use crate::client::Client;
use crate::error::Error;
use crate::pair::Pair;
use crate::transport::retry::Effect;
use crate::watch::{Watch, WatchItem};

/// Idle timeout for the watch that replays a key's history. With a short timeout, the node reports its revision more
/// often, and only such a report may show that all past changes have arrived.
const SILENCE: Duration = Duration::from_secs(1);

/// The versions of a key that the cluster still has. See [`Client::history`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct History {
    /// The versions, oldest first. The last one is the key's current state.
    pub versions: Vec<Version>,
    /// Number of versions that the key's prefix keeps, or 0 if it keeps none.
    pub keep_versions: u32,
    /// If changes were compacted, the revision at which the shared history begins. `None` for kept versions.
    pub compacted_before: Option<u64>,
    /// Whether older changes exist but cannot be read yet. They may include purged values, so the cluster must first
    /// check the list of purges in its backup.
    pub is_withheld: bool,
}

/// One write or deletion of a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Version {
    /// The revision of the change.
    pub revision: u64,
    /// The key after the change, or `None` if it was deleted. For a kept version, [`Pair::ttl`] is the time that the
    /// key had left when it was written. Otherwise it is the time that the key would have left now.
    pub pair: Option<Pair>,
    /// Unix time of the change in milliseconds, on the leader's clock. Only kept versions have a time.
    pub time_ms: Option<u64>,
    /// The user who made the change. Only kept versions have a user, and only if the client identified itself.
    pub user: Option<String>,
    /// Whether the key is known to have been deleted because its TTL or lease expired.
    pub expired: bool,
}

impl Client {
    /// Returns the versions of a key.
    ///
    /// If the key has kept versions (see [`Client::set_prefix_rule`]), these are returned. Otherwise the result has all
    /// values that are still in the history that all keys share, including the one that the oldest change replaced.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if a request fails.
    pub async fn history(&self, key: &str) -> Result<History, Error> {
        let kept = self.kept_versions(key).await?;
        if !kept.versions.is_empty() {
            return Ok(kept);
        }
        let now = self.get(key).found().await?;
        let last = now.pair.as_ref().map_or(now.revision, |pair| pair.mod_revision);
        let (mut watch, from, is_withheld) = self.replay(key).await?;
        let mut versions = Vec::new();
        while let Some(item) = watch.next_until(last).await? {
            let WatchItem::Changes(changes) = item else { continue };
            for event in changes.events {
                versions.extend(event.previous.filter(|_| versions.is_empty()).map(Version::of_write));
                versions.push(Version { revision: changes.revision, pair: event.pair, ..Version::default() });
            }
        }
        versions.extend(now.pair.filter(|_| versions.is_empty()).map(Version::of_write));
        Ok(History { versions, is_withheld, compacted_before: (from > 1).then_some(from), ..kept })
    }

    /// Makes the earlier values of a key unreadable, and returns the number of kept versions that were dropped. The
    /// newest version stays.
    ///
    /// This also compacts the history that all keys share, up to the key's last change.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PermissionDenied`] unless the caller has the root role. See [`Error`] for other errors.
    pub async fn purge_versions(&self, key: &str) -> Result<u64, Error> {
        Ok(self.purge(key).await?.purged)
    }

    /// Like [`Client::purge_versions`], but also reports whether the purge has reached the continuous backup.
    ///
    /// # Errors
    ///
    /// Same as [`Client::purge_versions`].
    pub async fn purge(&self, key: &str) -> Result<PurgeVersionsResponse, Error> {
        let answer = self.ask(Effect::Write, |attempt| {
            let request = attempt.request(PurgeVersionsRequest { key: key.to_owned().into() });
            async move { attempt.cluster().purge_versions(request).await }
        });
        answer.await
    }

    async fn kept_versions(&self, key: &str) -> Result<History, Error> {
        let mut history = History::default();
        loop {
            let before_revision = history.versions.last().map_or(0, |oldest| oldest.revision);
            let answer = self.open(self.limit(), |attempt| {
                let asked = ListVersionsRequest { key: key.to_owned(), before_revision, keys_only: false };
                async move { attempt.inspect().list_versions(attempt.request(asked)).await }
            });
            let page = answer.await?.stream.into_inner();
            history.versions.extend(page.versions.into_iter().map(|kept| Version::of_kept(key, kept)));
            if !page.more {
                history.versions.reverse();
                return Ok(History { keep_versions: page.keep_versions, ..history });
            }
        }
    }

    /// Starts watching `key` from the oldest retained revision. Returns the watch, its start revision, and whether
    /// earlier changes exist but cannot be read yet.
    async fn replay(&self, key: &str) -> Result<(Watch, u64, bool), Error> {
        let (mut from, mut is_withheld) = (1, false);
        loop {
            match self.watch(key).from_revision(from).previous().silence(SILENCE).await {
                Ok(watch) => return Ok((watch, from, is_withheld)),
                // Retry from the oldest retained revision. This can repeat if another compaction happens in between.
                Err(error @ Error::Compacted { oldest, .. }) if oldest > from => {
                    (from, is_withheld) = (oldest, error.is_withheld())
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl Version {
    fn of_write(pair: Pair) -> Self {
        let revision = pair.mod_revision;
        Self { revision, pair: Some(Pair { revision, ..pair }), ..Self::default() }
    }

    fn of_kept(key: &str, kept: KeyVersion) -> Self {
        let KeyVersion { revision, deleted, expired, time_ms, user, value, create_revision, version, .. } = kept;
        let pair = (!deleted).then(|| Pair {
            revision,
            create_revision,
            mod_revision: revision,
            version,
            lease_id: Some(kept.lease_id).filter(|id| *id != 0),
            ttl: Some(kept.ttl_ms).filter(|ttl| *ttl != 0).map(Duration::from_millis),
            ..Pair::new(key, value)
        });
        let (time_ms, user) = (Some(time_ms).filter(|time| *time != 0), Some(user).filter(|user| !user.is_empty()));
        Self { revision, pair, time_ms, user, expired }
    }
}
