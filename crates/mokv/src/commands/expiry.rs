//! Works out the TTL or lease that an earlier value gets back, for `mokv undo` and `mokv restore`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mokv_client::{Client, Error, Pair, Version};

/// The TTL that the cluster reports for a value whose time has run out.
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

    /// Returns the expiry that `pair` would have now. `versions` begins with the version of `pair`.
    pub(super) async fn of_listed(client: &Client, mut pair: Pair, versions: &[Version]) -> Result<Self, Error> {
        // Subtract the time since the TTL was recorded. A version without a timestamp was recorded together with the
        // next version, so use that one's timestamp.
        let written =
            versions.iter().find_map(|later| later.time_ms).map(|time_ms| UNIX_EPOCH + Duration::from_millis(time_ms));
        let age = written.and_then(|written| written.elapsed().ok()).unwrap_or_default();
        pair.ttl = pair.ttl.map(|ttl| ttl.saturating_sub(age));
        let mut expiry = Self::of(&pair);
        if let Self::After(_) = expiry {
            // Read the old value to get its absolute expiry time, if any. If its own revision is compacted, read just
            // before the next change.
            let read = |revision| client.get(&pair.key).at_revision(revision).found_with_end();
            let (_, fixed_time) = match read(pair.mod_revision).await {
                Err(Error::Compacted { .. }) => read(versions.get(1).map_or(0, |next| next.revision - 1)).await?,
                found => found?,
            };
            expiry = fixed_time.map_or(expiry, Self::At);
        }
        Ok(expiry)
    }

    /// Returns the expiry that the write of `key` at `revision` would have now, or `None` if that write has left memory.
    /// The write was still current at the revision `current_at`.
    pub(super) async fn of_write(
        client: &Client,
        key: &str,
        revision: u64,
        current_at: u64,
    ) -> Result<Option<Self>, Error> {
        // Try a plain read first, because kept versions omit repeated values. A read that is answered from kept versions
        // reports every TTL as over.
        if let Ok((found, fixed_time)) = client.get(key).at_revision(current_at).found_with_end().await
            && let Some(expiry) = fixed_time.map(Self::At).or(found.pair.as_ref().map(Self::of))
            && !expiry.is_over()
        {
            return Ok(Some(expiry));
        }
        let versions = client.history(key).await?.versions;
        let versions: Vec<Version> = versions.into_iter().skip_while(|version| version.revision != revision).collect();
        let Some(pair) = versions.first().and_then(|version| version.pair.clone()) else { return Ok(None) };
        Self::of_listed(client, pair, &versions).await.map(Some)
    }

    /// Returns the time that is left, unless the key has a lease or never expires.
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

    /// Returns whether the TTL has run out or the lease is gone.
    pub(super) async fn has_ended(self, client: &Client) -> Result<bool, Error> {
        match self {
            Self::WithLease(lease_id) => Ok(client.lease_time(lease_id).await?.is_none()),
            _ => Ok(self.is_over()),
        }
    }
}
