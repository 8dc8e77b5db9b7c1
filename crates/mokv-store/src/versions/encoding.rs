//! How a kept version is stored as a record. Snapshots hold these records, so a change needs a feature level.
//!
//! ```text
//! key     the key, with 0xff after each zero byte; two zero bytes; the revision of the change
//! value   1 byte of flags; time; TTL; lease ID; 2 bytes: length of the user name; the name; the value
//! ```
//!
//! Numbers are big-endian and have 8 bytes unless noted. The records therefore sort by key and then by revision. A
//! deletion has `version` 0. `mod_revision` is the revision at which the record was added.

use bytes::{Buf, BufMut, Bytes};
use itertools::Itertools;

use crate::record::Stored;
use crate::record::meta::Meta;
use crate::scan::KeyRange;

const KEY_END: [u8; 2] = [0, 0];
const REVISION_BYTES: usize = 8;

/// Size of the fields before the user name.
const HEAD_BYTES: usize = 1 + 3 * 8 + 2;

/// Flag: the key was deleted because it expired.
const EXPIRY: u8 = 1;
/// Flag: the write repeated the value of the previous record, so the value is left out.
const REPEAT: u8 = 2;
/// Flag: a dropped write just before this version added or removed the key's TTL or lease. See
/// [`Version::hides_expiry_change`].
const HIDES_EXPIRY_CHANGE: u8 = 4;
/// Flag: the TTL field holds an absolute deadline.
const ABSOLUTE: u8 = 8;
/// Flag: the value is left out, because the key was later set back to it. If the key's values were A, B, A, only the
/// second A is stored.
const SHARED: u8 = 16;
/// Flag: a write just before this version was dropped. See [`Version::hides_write`].
const HIDES_WRITE: u8 = 32;

/// One write or deletion of a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Version {
    /// The revision of the change.
    pub revision: u64,
    /// Unix time of the change in milliseconds, or 0 if it is unknown.
    pub time_ms: u64,
    /// The user who made the change. Empty if the user is unknown.
    pub user: String,
    /// Whether the key was deleted because its TTL or lease expired.
    pub is_expiry: bool,
    /// The value. Empty for a deletion.
    pub value: Bytes,
    /// The revision at which the key was created, or 0 for a deletion.
    pub create_revision: u64,
    /// Number of writes to the key since it was created, or 0 for a deletion.
    pub version: u64,
    /// ID of the key's lease, or 0 if it had none.
    pub lease_id: u64,
    /// The time that the key had left when the version was recorded, or 0 if it had no TTL.
    pub ttl_ms: u64,
    /// The key's absolute deadline as Unix time in milliseconds, or 0 if it had none.
    pub expires_at_ms: u64,
    /// Whether the write left the value unchanged. Of several such writes in a row, only the last is kept.
    pub is_repeat: bool,
    /// Whether a dropped write added or removed the key's TTL or lease between the previous kept version and this one.
    pub hides_expiry_change: bool,
    /// Whether a write between the previous kept version and this one was dropped. This flag is set only if one
    /// transaction changed the key twice. In other cases, a jump in `version` reveals the dropped write.
    pub hides_write: bool,
}

impl Version {
    /// Returns whether the change deleted the key.
    pub fn is_deletion(&self) -> bool {
        self.version == 0
    }

    /// Returns whether the key had a TTL or a lease.
    pub(super) fn expires(&self) -> bool {
        self.ttl_ms > 0 || self.expires_at_ms > 0 || self.lease_id != 0
    }

    /// Returns whether a write between the version `previous` and this one was dropped.
    pub(crate) fn has_dropped_write_after(&self, previous: &Self) -> bool {
        self.hides_write || (self.is_repeat && self.version > previous.version + 1)
    }

    /// Builds the record of this version of `key`, which is added at the revision `added`.
    pub(super) fn encode(&self, key: &[u8], added: u64) -> Stored {
        let user = &self.user.as_bytes()[..self.user.len().min(u16::MAX.into())];
        let mut value = Vec::with_capacity(HEAD_BYTES + user.len() + self.value.len());
        let is_absolute = self.expires_at_ms > 0;
        let flags = [
            (self.is_expiry, EXPIRY),
            (self.is_repeat, REPEAT),
            (self.hides_expiry_change, HIDES_EXPIRY_CHANGE),
            (is_absolute, ABSOLUTE),
            (self.hides_write, HIDES_WRITE),
        ];
        value.put_u8(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum());
        let ttl_ms = if is_absolute { self.expires_at_ms } else { self.ttl_ms };
        [self.time_ms, ttl_ms, self.lease_id].into_iter().for_each(|number| value.put_u64(number));
        value.put_u16(user.len() as u16);
        value.put_slice(user);
        value.put_slice(&self.value);
        let (create_revision, version) = (self.create_revision, self.version);
        let meta = Meta { create_revision, mod_revision: added, version, ..Meta::default() };
        Stored::new(&record_key(key, self.revision), &value, meta)
    }

    /// Decodes a record without copying the value. Returns `None` if the record is malformed.
    pub(super) fn decode(record: &Stored) -> Option<Self> {
        let Meta { create_revision, version, .. } = record.meta();
        record.key().get(..record.key().len().checked_sub(REVISION_BYTES)?)?.strip_suffix(&KEY_END)?;
        let mut rest = Some(Bytes::from_owner(record.clone())).filter(|value| value.len() >= HEAD_BYTES)?;
        let (flags, time_ms, ttl_ms, lease_id) = (rest.get_u8(), rest.get_u64(), rest.get_u64(), rest.get_u64());
        let user_bytes = Some(usize::from(rest.get_u16())).filter(|bytes| *bytes <= rest.len())?;
        let user = String::from_utf8_lossy(&rest.split_to(user_bytes)).into_owned();
        let revision = revision_of(record);
        let [is_expiry, is_repeat, hides_expiry_change, hides_write] =
            [EXPIRY, REPEAT, HIDES_EXPIRY_CHANGE, HIDES_WRITE].map(|flag| flags & flag != 0);
        let (ttl_ms, expires_at_ms) = if flags & ABSOLUTE == 0 { (ttl_ms, 0) } else { (0, ttl_ms) };
        Some(Self {
            revision,
            time_ms,
            user,
            is_expiry,
            value: rest,
            create_revision,
            version,
            lease_id,
            ttl_ms,
            expires_at_ms,
            is_repeat,
            hides_expiry_change,
            hides_write,
        })
    }

    /// Decodes the records of one key, oldest first. Also fills in the values and TTLs that the records leave out.
    pub(super) fn decode_all<'a>(records: impl Iterator<Item = &'a Stored>) -> Vec<Self> {
        let decoded = records.filter_map(|record| Some((Self::decode(record)?, record.value()[0] & SHARED != 0)));
        let (mut versions, are_shared): (Vec<Self>, Vec<bool>) = decoded.unzip();
        let changes: Vec<usize> = versions.iter().positions(|version| !version.is_repeat).collect();
        for (later, _, earlier) in changes.into_iter().rev().tuple_windows() {
            if are_shared[earlier] {
                versions[earlier].value = versions[later].value.clone();
            }
        }
        for at in 0..versions.len() {
            if versions[at].is_repeat && at > 0 {
                versions[at].value = versions[at - 1].value.clone();
            }
            if versions[at].expires_at_ms > 0 {
                let recorded_ms = versions[at..].iter().map(|later| later.time_ms).find(|time_ms| *time_ms > 0);
                versions[at].ttl_ms = versions[at].expires_at_ms.saturating_sub(recorded_ms.unwrap_or(0)).max(1);
            }
        }
        versions
    }
}

/// Returns a copy of `record` without its value, and marks the copy as sharing the value of a later version.
/// `value_bytes` is the value's length, and `added` is the current revision.
pub(super) fn without_value(record: &Stored, value_bytes: usize, added: u64) -> Stored {
    let mut head = record.value()[..record.value().len() - value_bytes].to_vec();
    head[0] |= SHARED;
    Stored::new(record.key(), &head, Meta { mod_revision: added, ..record.meta() })
}

pub(super) fn is_repeat(record: &Stored) -> bool {
    record.value().first().is_some_and(|flags| flags & REPEAT != 0)
}

/// Returns the size of a version's record, as it counts towards the limit of a prefix.
pub(super) fn record_bytes(key: &[u8], user: &str, value_bytes: usize) -> u64 {
    (escaped(key).len() + KEY_END.len() + REVISION_BYTES + HEAD_BYTES + user.len() + value_bytes) as u64
}

/// Returns the revision of the change that `record` describes.
pub(super) fn revision_of(record: &Stored) -> u64 {
    record.key().last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

pub(super) fn is_deletion(record: &Stored) -> bool {
    record.meta().version == 0
}

/// Returns the key that `record` is a version of.
pub(super) fn key_of(record: &Stored) -> Bytes {
    let mut bytes = record.key()[..record.key().len() - KEY_END.len() - REVISION_BYTES].iter().copied();
    let unescaped = std::iter::from_fn(|| {
        let byte = bytes.next()?;
        if byte == 0 {
            bytes.next();
        }
        Some(byte)
    });
    unescaped.collect()
}

/// Returns the range of the records of `key`.
pub(super) fn records_of_key(key: &[u8]) -> KeyRange {
    KeyRange::prefix([&escaped(key)[..], &KEY_END].concat())
}

/// Returns the range of the records of `key` that are older than `revision`.
pub(super) fn records_before(key: &[u8], revision: u64) -> KeyRange {
    records_of_key(key).ending_before(record_key(key, revision))
}

/// Returns the range of the records of all keys in `keys`.
pub(super) fn records_of_range(keys: &KeyRange) -> KeyRange {
    let from = KeyRange::all().starting_at(escaped(keys.start()));
    keys.end().into_iter().fold(from, |range, end| range.ending_before(escaped(end)))
}

fn record_key(key: &[u8], revision: u64) -> Vec<u8> {
    [&escaped(key)[..], &KEY_END, &revision.to_be_bytes()].concat()
}

fn escaped(key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(key.len());
    for byte in key {
        escaped.push(*byte);
        if *byte == 0 {
            escaped.push(0xff);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::map::record_map::tests::key;

    proptest! {
        #[test]
        fn records_decode_and_sort_like_their_keys(key in key(), start in key(), end in key(), revision: u64) {
            let version = Version { revision, user: "ada".into(), value: "v".into(), version: 1, ..Version::default() };
            let record = version.encode(&key, 7);
            prop_assert_eq!(Version::decode(&record), Some(version));
            prop_assert_eq!(key_of(&record), &key);
            prop_assert_eq!(record_bytes(&key, "ada", 1), (record.key().len() + record.value().len()) as u64);
            prop_assert_eq!(records_of_key(&start).contains(record.key()), start == key);
            let keys = KeyRange::of_bounds(&start.into(), &end.into());
            prop_assert_eq!(records_of_range(&keys).contains(record.key()), keys.contains(&key));
        }
    }

    #[test]
    fn the_encoding_stays_the_same() {
        let (user, value) = ("u".into(), "v".into());
        let version = Version { revision: 2, time_ms: 3, ttl_ms: 4, lease_id: 5, user, value, ..Version::default() };
        let record = version.encode(b"a\0", 2);
        assert_eq!(record.key(), b"a\0\xff\0\0\0\0\0\0\0\0\0\x02");
        assert_eq!(record.value(), b"\0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05\0\x01uv");
    }
}
