//! The earlier versions of a key.

use std::time::Duration;

use mokv_proto::cluster::{PurgeVersionsRequest, PurgeVersionsResponse};
use mokv_proto::inspect::{KeyVersion, ListVersionsRequest, ListVersionsResponse};

use crate::client::Client;
use crate::error::Error;
use crate::pair::Pair;
use crate::transport::retry::Effect;

/// The versions of a key that the cluster still has. See [`Client::history`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct History {
    /// The versions, oldest first. The last one is the key's current state.
    pub versions: Vec<Version>,
    /// Number of versions that the key's prefix keeps, or 0 if it keeps none.
    pub keep_versions: u32,
    /// If changes were compacted, the revision at which the shared history begins. `None` if the oldest version
    /// is a kept one.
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
    /// Whether this is a kept version. The others come from the history that all keys share.
    pub is_kept: bool,
}

impl Client {
    /// Returns the versions of a key.
    ///
    /// These are its kept versions (see [`Client::set_prefix_rule`]), and all older values that are still in the history
    /// that all keys share, including the one that the oldest change replaced.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if a request fails.
    pub async fn history(&self, key: &str) -> Result<History, Error> {
        let mut versions = Vec::<Version>::new();
        let last_page = loop {
            let before_revision = versions.last().map_or(0, |oldest| oldest.revision);
            let answer = self.open(self.limit(), |attempt| {
                let asked = ListVersionsRequest { key: key.to_owned(), before_revision, keys_only: false };
                async move { attempt.inspect().list_versions(attempt.request(asked)).await }
            });
            let mut page = answer.await?.stream.into_inner();
            versions.extend(page.versions.drain(..).map(|listed| Version::new(key, listed)));
            if !page.more {
                break page;
            }
        };
        let ListVersionsResponse { keep_versions, history_from, withheld: is_withheld, .. } = last_page;
        if history_from == 0 && versions.is_empty() {
            return Err(Error::Refused(
                "the node's release lists only kept versions: upgrade it, or use a client of its release".into(),
            ));
        }
        versions.reverse();
        let is_compacted = history_from > 1 && versions.first().is_none_or(|oldest| !oldest.is_kept);
        Ok(History { versions, keep_versions, compacted_before: is_compacted.then_some(history_from), is_withheld })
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
}

impl Version {
    fn new(key: &str, listed: KeyVersion) -> Self {
        let KeyVersion { revision, deleted, expired, time_ms, user, value, create_revision, version, .. } = listed;
        let pair = (!deleted).then(|| Pair {
            revision,
            create_revision,
            mod_revision: revision,
            version,
            lease_id: Some(listed.lease_id).filter(|id| *id != 0),
            ttl: Some(listed.ttl_ms).filter(|ttl| *ttl != 0).map(Duration::from_millis),
            ..Pair::new(key, value)
        });
        let (time_ms, user) = (Some(time_ms).filter(|time| *time != 0), Some(user).filter(|user| !user.is_empty()));
        Self { revision, pair, time_ms, user, expired, is_kept: !listed.from_history }
    }
}
