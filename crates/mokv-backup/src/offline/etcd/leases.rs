//! Reads and writes the leases in an etcd snapshot. etcd has no per-key TTLs, so a key with a TTL is attached to a
//! lease.

use std::collections::BTreeSet;

use itertools::Itertools;
use mokv_base::types::units::millis;
use mokv_proto::internal;
use mokv_store::{Checkpoint, Now, PairsByRevision, Record};
use prost::Message;

use super::bolt::Bolt;
use super::bolt_writer::Entries;

/// The longest TTL that etcd allows, in seconds. A longer TTL overflows in etcd, so the lease expires immediately.
const TTL_SECONDS_MAX: u64 = 9_000_000_000;

/// The lowest ID for leases that are generated from key TTLs. It is far above the IDs that mökv assigns.
pub(super) const TTL_IDS_START: u64 = 1 << 62;

#[derive(Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_seconds: i64,
    /// The lease's owner. This field is a mökv extension that etcd ignores.
    #[prost(string, tag = "1000")]
    owner: String,
}

/// Returns the leases, or `None` if the file is damaged. Each gets its full TTL, as after a restart of etcd.
pub(super) fn read(bolt: &Bolt<'_>) -> Option<Vec<internal::Lease>> {
    let convert = |Lease { id, ttl_seconds, owner }| {
        let ttl_ms = ttl_seconds.unsigned_abs().saturating_mul(1000);
        internal::Lease { lease_id: id.cast_unsigned(), ttl_ms, deadline_ms: ttl_ms, owner, renewed_in_memory: false }
    };
    Some(super::decode_all(bolt, "lease")?.into_iter().map(convert).collect())
}

/// The leases that replace the TTLs of keys. Keys that expire in the same second share a lease.
pub(super) struct TtlLeases {
    now: Now,
    /// Base for the IDs of the generated leases. The lease with a TTL of `n` seconds has the ID `base_id + n`.
    base_id: u64,
    seconds: BTreeSet<u64>,
}

impl TtlLeases {
    pub(super) fn new(checkpoint: &Checkpoint, pairs: &PairsByRevision, now: Now) -> Self {
        // Find an unused range of IDs for the generated leases, with one ID per possible TTL. A fixed range could
        // collide with existing leases, because clients can choose their own lease IDs.
        let ids = checkpoint.leases().map(|lease| lease.lease_id);
        let base_id =
            ids.fold(TTL_IDS_START, |base, id| if id <= base + TTL_SECONDS_MAX { base.max(id) } else { base });
        let mut seconds = BTreeSet::new();
        // Many keys share a TTL. `extend` inserts directly into the set, while `collect` would first build a large
        // vector.
        seconds.extend(pairs.iter().filter_map(|pair| seconds_left(&pair.record, now)));
        Self { now, base_id, seconds }
    }

    /// Returns the ID of the lease that a key has in etcd, or 0 if the key never expires.
    pub(super) fn lease_of(&self, record: &Record) -> u64 {
        seconds_left(record, self.now).map_or(record.lease_id, |seconds| self.base_id + seconds)
    }
}

fn seconds_left(record: &Record, now: Now) -> Option<u64> {
    record.deadline.map(|deadline| to_seconds(millis(deadline.remaining(now))))
}

fn to_seconds(ttl_ms: u64) -> u64 {
    ttl_ms.div_ceil(1000).clamp(1, TTL_SECONDS_MAX)
}

/// Encodes the leases for etcd's `lease` bucket.
pub(super) fn write<'a>(checkpoint: &'a Checkpoint, ttls: &'a TtlLeases) -> Entries<'a> {
    let granted = checkpoint.leases().map(|lease| (lease.lease_id, to_seconds(lease.ttl_ms), lease.owner));
    let added = ttls.seconds.iter().map(|seconds| (ttls.base_id + seconds, *seconds, String::new()));
    Box::new(granted.merge(added).map(|(id, seconds, owner)| {
        let lease = Lease { id: id.cast_signed(), ttl_seconds: seconds.cast_signed(), owner };
        (id.to_be_bytes().into(), lease.encode_to_vec())
    }))
}

/// Adds a warning to `notes` for each way in which the exported leases and TTLs will behave differently in etcd.
pub(super) fn note_losses(checkpoint: &Checkpoint, ttls: &TtlLeases, notes: &mut Vec<String>) {
    if !ttls.seconds.is_empty() {
        notes.push("in etcd, keys with a TTL of their own get a lease instead, which starts at the restore".into());
    }
    if checkpoint.leases().any(|lease| !lease.owner.is_empty()) {
        notes.push("etcd ignores the owners of leases, and checks only the permissions on their keys".into());
    }
    if let Some(lease) = checkpoint.leases().find(|lease| lease.lease_id >= i64::MAX.cast_unsigned()) {
        let id = lease.lease_id;
        notes.push(format!("etcd 3.4 does not load lease {id:x} or any with a higher ID, so their keys never expire"));
    }
}
