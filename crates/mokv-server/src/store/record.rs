//! Records, which store a key, its value and its metadata in a single allocation.

use bytes::Bytes;
use mokv_proto::internal;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use triomphe::ThinArc;

use super::cluster_time::ClusterTime;
use super::hash;
use super::memory::ALLOCATION_BYTES;
use super::meta::{Ends, Meta};

/// A value and its metadata, as returned to readers. Later writes to the key do not affect it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// The value stored under the key.
    pub value: Bytes,
    /// The revision at which the key was most recently created.
    pub create_revision: u64,
    /// The revision of the last write to the key.
    pub mod_revision: u64,
    /// Number of writes to the key since it was created, starting at 1.
    pub version: u64,
    /// ID of the lease that the key is attached to, or 0 if there is none.
    pub lease_id: u64,
    /// The time at which the key expires, if it has a TTL.
    pub deadline: Option<ClusterTime>,
}

/// A reference-counted record in the store. Cloning copies only the pointer.
///
/// The slice holds the key's length as a varint, then the key, then the value.
///
/// Most keys never expire. To save memory, the lease ID and deadline are appended to the value only if one of them is
/// set.
#[derive(Clone)]
pub(super) struct Stored(ThinArc<Head, u8>);

struct Head {
    create_revision: u64,
    mod_revision: u64,
    /// The key's version. The highest bit is set if expiry settings ([`Ends`]) are stored after the value.
    version: u64,
}

/// Flag bit in the version field that marks a record with a lease or deadline. Real versions never reach this bit.
const HAS_ENDS: u64 = 1 << 63;

/// Size in bytes of the lease ID and deadline stored after a value.
const ENDS_BYTES: usize = 16;

impl Stored {
    /// Creates a record that holds a copy of `key` and `value`.
    pub(super) fn new(key: &[u8], value: &[u8], meta: Meta) -> Self {
        let Meta { create_revision, mod_revision, version, ends } = meta;
        let mut head = Head { create_revision, mod_revision, version };
        let mut slice = Vec::with_capacity(encoded_len_varint(key.len() as u64) + key.len() + value.len() + ENDS_BYTES);
        encode_varint(key.len() as u64, &mut slice);
        slice.extend_from_slice(key);
        slice.extend_from_slice(value);
        if ends != Ends::default() {
            head.version |= HAS_ENDS;
            slice.extend_from_slice([ends.lease_id, ends.deadline_ms].map(u64::to_le_bytes).as_flattened());
        }
        Self(ThinArc::from_header_and_slice(head, &slice))
    }

    /// Returns the key and the bytes that follow it.
    fn split(&self) -> (&[u8], &[u8]) {
        let mut slice = &self.0.slice;
        let key_bytes = decode_varint(&mut slice).expect("a record starts with the length of its key");
        slice.split_at(key_bytes as usize)
    }

    pub(super) fn key(&self) -> &[u8] {
        self.split().0
    }

    pub(super) fn value(&self) -> &[u8] {
        let slice = self.split().1;
        if self.has_ends() { &slice[..slice.len() - ENDS_BYTES] } else { slice }
    }

    pub(super) fn meta(&self) -> Meta {
        let Head { create_revision, mod_revision, .. } = *self.head();
        Meta { create_revision, mod_revision, version: self.version(), ends: self.ends() }
    }

    pub(super) fn create_revision(&self) -> u64 {
        self.head().create_revision
    }

    pub(super) fn mod_revision(&self) -> u64 {
        self.head().mod_revision
    }

    pub(super) fn version(&self) -> u64 {
        self.head().version & !HAS_ENDS
    }

    pub(super) fn ends(&self) -> Ends {
        if !self.has_ends() {
            return Ends::default();
        }
        let (words, _) = self.0.slice[self.0.slice.len() - ENDS_BYTES..].as_chunks();
        let [lease_id, deadline_ms] = [words[0], words[1]].map(u64::from_le_bytes);
        Ends { lease_id, deadline_ms }
    }

    /// Computes the record's contribution to the state hash. It is not cached, which saves 16 bytes per record.
    pub(super) fn hash(&self) -> u128 {
        hash::pair(self.key(), self.value(), &self.meta())
    }

    fn head(&self) -> &Head {
        &self.0.header.header
    }

    pub(super) fn has_ends(&self) -> bool {
        self.head().version & HAS_ENDS != 0
    }

    /// Returns the size of the record's allocation, including the reference count and the length field.
    pub(super) fn heap_bytes(&self) -> usize {
        size_of::<Head>() + 2 * size_of::<usize>() + self.0.slice.len() + ALLOCATION_BYTES
    }

    /// Converts the record to a protobuf pair without copying the value. The value is left empty unless `with_value` is
    /// set.
    pub(super) fn export(&self, with_value: bool) -> internal::Pair {
        let Meta { create_revision, mod_revision, version, ends } = self.meta();
        internal::Pair {
            key: Bytes::copy_from_slice(self.key()),
            value: if with_value { Bytes::from_owner(self.clone()) } else { Bytes::new() },
            create_revision,
            mod_revision,
            version,
            lease_id: ends.lease_id,
            deadline_ms: ends.deadline_ms,
            value_omitted: false,
        }
    }
}

impl AsRef<[u8]> for Stored {
    fn as_ref(&self) -> &[u8] {
        self.value()
    }
}

impl From<Stored> for Record {
    /// Converts a stored record without copying its value.
    fn from(stored: Stored) -> Self {
        let Meta { create_revision, mod_revision, version, ends } = stored.meta();
        Self {
            create_revision,
            mod_revision,
            version,
            lease_id: ends.lease_id,
            deadline: ClusterTime::from_wire(ends.deadline_ms),
            value: Bytes::from_owner(stored),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_stored_only_when_set() {
        let stored = |ends| {
            let meta = Meta { create_revision: 1, mod_revision: 2, version: 3, ends };
            (Stored::new(b"key", b"value", meta), meta)
        };
        let (plain, _) = stored(Ends::default());
        for lease_id in [0, 7, u64::MAX] {
            for deadline_ms in [0, 1, u64::MAX] {
                let ends = Ends { lease_id, deadline_ms };
                let (stored, meta) = stored(ends);
                assert_eq!((stored.value(), stored.meta()), (&b"value"[..], meta));
                let more = if ends == Ends::default() { 0 } else { ENDS_BYTES };
                assert_eq!(stored.heap_bytes(), plain.heap_bytes() + more);
                assert_eq!(stored.hash() == plain.hash(), more == 0);
                let record = Record::from(stored);
                assert_eq!((&record.value[..], record.version, record.lease_id), (&b"value"[..], 3, lease_id));
                assert_eq!(record.deadline, ClusterTime::from_wire(deadline_ms));
            }
        }
    }
}
