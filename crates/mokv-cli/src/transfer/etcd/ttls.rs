//! Gives keys that have their own TTL in mökv a lease in etcd, which has no other way to expire a key.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_client::{Client, KeyRange};
use mokv_proto::etcd::etcdserverpb::LeaseGrantRequest;
use mokv_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use tokio::time::Instant;

use super::remote::{Remote, ask};
use crate::exit::Failure;
use crate::output::{counted, note};

/// The keys that expire. Keys that expire in the same second share a lease.
pub(super) struct Ttls {
    listed_at: Instant,
    /// Seconds from `listed_at` until each key expires, rounded up.
    seconds: BTreeMap<Bytes, u64>,
    /// Maps an expiry time, in seconds from `listed_at`, to the ID of the lease that ends then.
    leases: BTreeMap<u64, i64>,
}

impl Ttls {
    /// Lists the TTLs under `prefix` as of `revision`. Uses the native API, because etcd's does not show them.
    pub(super) async fn list(client: &Client, prefix: &str, revision: i64) -> Result<Self, mokv_client::Error> {
        let (listed_at, mut seconds) = (Instant::now(), BTreeMap::new());
        let mut list = client.list(KeyRange::prefix(prefix)).keys_only().at_revision(revision.cast_unsigned()).await?;
        let mut ends = 0;
        while let Some((pair, end)) = list.next_with_end().await? {
            ends += u64::from(end.is_some());
            if let Some(ttl) = pair.ttl {
                let key = if pair.key_bytes.is_empty() { pair.key.into() } else { pair.key_bytes };
                seconds.insert(key, (listed_at.elapsed() + ttl).as_secs() + 1);
            }
        }
        if ends > 0 {
            let keys = counted(ends, "key");
            note(format_args!("etcd has no absolute ends, so {keys} will get a lease. A restart of etcd extends it"));
        }
        Ok(Self { listed_at, seconds, leases: BTreeMap::new() })
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.seconds.contains_key(key)
    }

    /// Returns a lease at the target that expires with `key`, or `None` if the key has no TTL.
    pub(super) async fn lease_for(&mut self, key: &[u8], to: &mut Remote) -> Result<Option<i64>, Failure> {
        let Some(seconds) = self.seconds.get(key).copied() else { return Ok(None) };
        let remaining = seconds.saturating_sub(self.listed_at.elapsed().as_secs());
        match self.leases.get(&seconds) {
            // A lease that is about to end could expire before the key is written.
            Some(lease) if remaining > 1 => Ok(Some(*lease)),
            _ => {
                let request = LeaseGrantRequest { id: 0, ttl: remaining.max(1).cast_signed() };
                let lease = ask!(to, LeaseClient.lease_grant(request)).await?.id;
                self.leases.insert(seconds, lease);
                Ok(Some(lease))
            }
        }
    }
}
