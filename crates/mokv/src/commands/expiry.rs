//! Determines which TTL or lease to set when `mokv undo` or `mokv restore` restores an earlier value.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mokv_client::{Client, Error, KeyRange, Pair, Recalled, Version};

/// The TTL that the cluster reports for a value that has already expired.
const TTL_OVER: Duration = Duration::from_millis(1);

/// When a key expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    Never,
    After(Duration),
    At(SystemTime),
    WithLease(u64),
}

impl Expiry {
    pub(super) fn of(pair: &Pair) -> Self {
        pair.lease_id.map(Self::WithLease).or(pair.ttl.map(Self::After)).unwrap_or(Self::Never)
    }

    /// Returns when the old value `pair` expires, with its TTL reduced by the time that has passed. `versions` is the
    /// key's history, starting at the version that wrote `pair`.
    pub(super) async fn of_listed(client: &Client, mut pair: Pair, versions: &[Version]) -> Result<Self, Error> {
        // Subtract the time that has passed since the TTL was recorded, which is usually the time of the write. A value
        // from before `--keep-versions` was enabled has no write time. Its TTL was recorded at the key's next change,
        // so use the time of that change. The TTL of a version from the shared history is up to date already.
        let mut kept = versions.iter().take_while(|version| version.is_kept);
        let written = kept.find_map(|later| later.time_ms).map(|time_ms| UNIX_EPOCH + Duration::from_millis(time_ms));
        let age = written.and_then(|written| written.elapsed().ok()).unwrap_or_default();
        pair.ttl = pair.ttl.map(|ttl| ttl.saturating_sub(age));
        let mut expiry = Self::of(&pair);
        if let Self::After(_) = expiry {
            // Read the old value to find out whether it had an absolute expiry time. First try the last revision before
            // the value was replaced, because that revision is the least likely to be compacted.
            let read = |revision| client.get(&pair.key).at_revision(revision).found_with_end();
            let latest = read(versions.get(1).map_or(0, |next| next.revision - 1)).await;
            let is_same =
                |found: &Option<Pair>| found.as_ref().is_some_and(|found| found.mod_revision == pair.mod_revision);
            let (_, fixed_time) = match latest {
                Ok(found) if is_same(&found.0.pair) => found,
                latest => match read(pair.mod_revision).await {
                    Err(Error::Compacted { .. }) => latest?,
                    found => found?,
                },
            };
            expiry = fixed_time.map_or(expiry, Self::At);
        }
        Ok(expiry)
    }

    /// Returns the lease or remaining TTL of the value that was written to `key` at `mod_revision`. Returns `None` if
    /// the cluster no longer has that information.
    pub(super) async fn recall(
        client: &Client,
        key: &str,
        mod_revision: u64,
        past: &Recalled,
    ) -> Result<Option<Self>, Error> {
        if past.rolled_back {
            return Ok(None);
        }
        // `past.revision` is exact only if the old value was looked up by revision. After a lookup by time, it may be
        // too low.
        let exact_revision = (past.time_ms == 0).then_some(past.revision);
        // Try the store's change history first, because it has every TTL renewal. Use `list`, because `get` would fall
        // back to the key's kept versions, which may have an outdated TTL.
        if let Some(revision) = exact_revision
            && let Ok(mut list) = client.list(KeyRange::key(key)).at_revision(revision).await
            && let Ok(Some((pair, fixed_time))) = list.next_with_end().await
        {
            return Ok(Some(fixed_time.map_or(Self::of(&pair), Self::At)));
        }
        let versions = client.history(key).await?.versions;
        let versions: Vec<Version> =
            versions.into_iter().skip_while(|version| version.revision != mod_revision).collect();
        let Some(pair) = versions.first().and_then(|version| version.pair.clone()) else { return Ok(None) };
        // Of several TTL renewals in a row, only the last is kept as a version. If renewals were dropped, one of them
        // may have changed the expiry before the requested moment. So give up, unless that moment is the write itself.
        let next = versions.get(1).and_then(|next| next.pair.as_ref());
        let lacks_renewals = next.is_some_and(|next| next.value == pair.value && next.version > pair.version + 1);
        if lacks_renewals && exact_revision != Some(mod_revision) {
            return Ok(None);
        }
        Self::of_listed(client, pair, &versions).await.map(Some)
    }

    /// Returns the remaining TTL, or `None` if the key has a lease or never expires.
    pub(super) fn ttl(self) -> Option<Duration> {
        match self {
            Self::After(ttl) => Some(ttl),
            Self::At(time) => Some(time.duration_since(SystemTime::now()).unwrap_or(TTL_OVER)),
            Self::Never | Self::WithLease(_) => None,
        }
    }

    /// Returns whether the TTL has run out.
    pub(super) fn is_over(self) -> bool {
        self.ttl().is_some_and(|ttl| ttl <= TTL_OVER)
    }
}
