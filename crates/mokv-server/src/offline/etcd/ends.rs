//! Stores the absolute expiry times of keys in an etcd snapshot, in a bucket that etcd ignores.
//!
//! etcd has no expiry times, so the snapshot also attaches each such key to a lease. A restore into mökv replaces that
//! lease with the original expiry time.
//!
//! The bucket is indexed by the revision at which each key was written. If etcd later overwrites a key, the key gets a
//! new revision, so its old expiry time no longer applies.

use std::collections::BTreeMap;

use super::bolt::Bolt;
use super::bolt_writer::Entries;
use crate::store::{Deadline, Pair};

pub(super) const BUCKET: &str = "mokv_ends";

/// Encodes the absolute expiry times of the keys in `changes`. Each item is an encoded revision and its key-value pair.
pub(super) fn write<'a>(changes: impl Iterator<Item = (Vec<u8>, Pair)> + Send + 'a) -> Entries<'a> {
    Box::new(changes.filter_map(|(change, pair)| Some((change, pair.record.deadline?.unix_ms()?.to_be_bytes().into()))))
}

/// Returns a map from encoded revisions to expiry times, or `None` if the file is damaged.
pub(super) fn read<'a>(bolt: &Bolt<'a>) -> Option<BTreeMap<&'a [u8], Deadline>> {
    let decode = |end: &[u8]| end.try_into().ok().map(u64::from_be_bytes).map(Deadline::Absolute);
    bolt.bucket(BUCKET)?.into_iter().map(|(change, end)| Some((change, decode(end)?))).collect()
}
