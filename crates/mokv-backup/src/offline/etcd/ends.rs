//! Stores the deadlines of keys in an etcd snapshot, in buckets that etcd ignores.
//!
//! etcd's keys have no deadlines, so the snapshot also attaches each such key to a lease. A restore into mökv replaces
//! that lease with the original deadline.
//!
//! The buckets are indexed by the revision at which each key was written. If etcd later overwrites a key, the key gets a
//! new revision, so its old deadline no longer applies.

use std::collections::BTreeMap;

use mokv_base::types::units::millis;
use mokv_store::{ClusterTime, Deadline, Now, Pair};

use super::bolt::Bolt;
use super::bolt_writer::Entries;

/// The bucket of absolute ends, as Unix times in milliseconds.
pub(super) const BUCKET: &str = "mokv_ends";

/// The bucket of remaining TTLs, in milliseconds. Its last entry is the Unix time from which they count.
pub(super) const TTLS_BUCKET: &str = "mokv_ttls";

/// The key of that last entry. It sorts after every encoded revision.
const TIME_KEY: &[u8] = b"\xfftime";

/// Encodes the absolute expiry times of the keys in `changes`. Each item is an encoded revision and its key-value pair.
pub(super) fn write<'a>(changes: impl Iterator<Item = (Vec<u8>, Pair)> + Send + 'a) -> Entries<'a> {
    Box::new(changes.filter_map(|(change, pair)| Some((change, pair.record.deadline?.unix_ms()?.to_be_bytes().into()))))
}

/// Like [`write`], but encodes the TTLs that the keys have left at `now`.
pub(super) fn write_ttls<'a>(changes: impl Iterator<Item = (Vec<u8>, Pair)> + Send + 'a, now: Now) -> Entries<'a> {
    let ttls = changes.filter_map(move |(change, pair)| {
        let deadline = pair.record.deadline.filter(|deadline| deadline.unix_ms().is_none())?;
        Some((change, millis(deadline.remaining(now))))
    });
    Box::new(ttls.chain([(TIME_KEY.to_vec(), now.unix_ms)]).map(|(key, number)| (key, number.to_be_bytes().to_vec())))
}

/// Returns a map from encoded revisions to deadlines, and the Unix time that cluster time 0 stands for. That time is 0
/// if it is unknown. Returns `None` if the file is damaged.
pub(super) fn read<'a>(bolt: &Bolt<'a>) -> Option<(BTreeMap<&'a [u8], Deadline>, u64)> {
    let numbers = |bucket: &str| -> Option<BTreeMap<&'a [u8], u64>> {
        let entries = bolt.bucket(bucket)?.into_iter();
        entries.map(|(key, number)| Some((key, u64::from_be_bytes(number.try_into().ok()?)))).collect()
    };
    let mut ttls = numbers(TTLS_BUCKET)?;
    let time_ms = ttls.remove(TIME_KEY).unwrap_or(0);
    let relative = ttls.into_iter().map(|(change, ttl_ms)| (change, ClusterTime::from_millis(ttl_ms).into()));
    let absolute = numbers(BUCKET)?.into_iter().map(|(change, end)| (change, Deadline::Absolute(end)));
    Some((relative.chain(absolute).collect(), time_ms))
}
