//! Records, which store a key, its value and its metadata in a single allocation.

pub(crate) mod key;
pub(crate) mod memory;
pub(crate) mod meta;
pub(crate) mod pair_ref;
pub(crate) mod prefetch;

use std::mem;

use bytes::Bytes;
use mokv_proto::internal;
use triomphe::{Arc, ThinArc};

use self::memory::ALLOCATION_BYTES;
use self::meta::{Ends, Meta};
use self::pair_ref::PairRef;
use self::prefetch::prefetch;
use crate::time::deadline::Deadline;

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
    pub deadline: Option<Deadline>,
}

/// A reference-counted record in the store. Cloning copies only the pointer.
///
/// The header is the `mod_revision`. The slice holds the key's length, the key, the create revision, the version, the
/// lease ID, the deadline and the value. The numbers are varints, because most of them are small or zero.
#[derive(Clone)]
pub(crate) struct Stored(ThinArc<u64, u8>);

/// Fixed memory overhead of a record: its header, reference count and length, plus the allocator's own overhead.
pub(crate) const RECORD_OVERHEAD_BYTES: usize = size_of::<u64>() + 2 * size_of::<usize>() + ALLOCATION_BYTES;

/// Maximum total size of the five varints in a record, in bytes.
const VARINTS_BYTES_MAX: usize = 5 * 10;

/// Maximum size of a record that is overwritten in place, in bytes. Larger records take too long to copy.
const IN_PLACE_BYTES_MAX: usize = 1024;

/// Maximum number of bytes that [`Stored::prefetch`] loads.
const PREFETCHED_BYTES_MAX: usize = 512;

impl Stored {
    /// Creates a record that holds a copy of `key` and `value`.
    pub(crate) fn new(key: &[u8], value: &[u8], meta: Meta) -> Self {
        let mut slice = Vec::with_capacity(VARINTS_BYTES_MAX + key.len() + value.len());
        push_varint(&mut slice, key.len() as u64);
        slice.extend_from_slice(key);
        for number in [meta.create_revision, meta.version, meta.ends.lease_id, meta.ends.deadline_ms] {
            push_varint(&mut slice, number);
        }
        slice.extend_from_slice(value);
        Self(ThinArc::from_header_and_slice(meta.mod_revision, &slice))
    }

    /// Replaces this record with `new`, and returns the old record.
    ///
    /// If possible, this swaps the bytes of the two records instead of their pointers. The live record then keeps its
    /// address, so overwriting random keys does not fragment the heap. Without this, a scan of 2 million keys takes
    /// two to three times as long after 4 million random writes.
    pub(crate) fn replace(&mut self, mut new: Self) -> Self {
        if !self.try_swap_contents(&mut new) {
            mem::swap(self, &mut new);
        }
        new
    }

    /// Swaps the contents of two records in place. Returns `false` without swapping if the records differ in size, are
    /// too large, or are shared.
    fn try_swap_contents(&mut self, other: &mut Self) -> bool {
        let bytes = self.0.slice.len();
        if bytes != other.0.slice.len() || bytes > IN_PLACE_BYTES_MAX {
            return false;
        }
        self.0.with_arc_mut(|one| {
            other.0.with_arc_mut(|other| {
                let (Some(one), Some(other)) = (Arc::get_mut(one), Arc::get_mut(other)) else { return false };
                mem::swap(one.header_mut(), other.header_mut());
                one.slice_mut().swap_with_slice(other.slice_mut());
                true
            })
        })
    }

    /// Moves the record to a new allocation. A shared record stays, because a copy would only add memory.
    pub(crate) fn reallocate(&mut self) {
        if self.0.with_arc(Arc::is_unique) {
            self.0 = ThinArc::from_header_and_slice(self.mod_revision(), &self.0.slice);
        }
    }

    /// Loads the record into the CPU cache, or only its start if it is large.
    pub(crate) fn prefetch(&self) {
        prefetch(&self.0.slice[..self.0.slice.len().min(PREFETCHED_BYTES_MAX)]);
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.split_key().0
    }

    pub(crate) fn value(&self) -> &[u8] {
        self.parts().value
    }

    pub(crate) fn meta(&self) -> Meta {
        self.parts().meta
    }

    pub(crate) fn mod_revision(&self) -> u64 {
        self.0.header.header
    }

    pub(crate) fn ends(&self) -> Ends {
        self.meta().ends
    }

    /// Returns the key, the value and the metadata. This is faster than reading them separately.
    pub(crate) fn parts(&self) -> PairRef<'_> {
        let (key, mut rest) = self.split_key();
        let [create_revision, version, lease_id, deadline_ms] = std::array::from_fn(|_| take_varint(&mut rest));
        let ends = Ends { lease_id, deadline_ms };
        PairRef { key, value: rest, meta: Meta { create_revision, mod_revision: self.mod_revision(), version, ends } }
    }

    /// Returns the key and the bytes that follow it.
    fn split_key(&self) -> (&[u8], &[u8]) {
        #[cfg(test)]
        crate::tests::visits::count_one();
        let mut slice = &self.0.slice;
        let key_bytes = take_varint(&mut slice);
        slice.split_at(key_bytes as usize)
    }

    /// Returns the size of the record's allocation, including the reference count and the length field.
    pub(crate) fn heap_bytes(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.0.slice.len()
    }

    /// Converts the record to a protobuf pair without copying the value. The value is left empty unless `with_value` is
    /// set.
    pub(crate) fn export(&self, with_value: bool) -> internal::Pair {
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

/// Appends a varint to `slice`. This is faster than prost's version, which works with any kind of buffer.
#[inline]
fn push_varint(slice: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        slice.push(number as u8 | 0x80);
        number >>= 7;
    }
    slice.push(number as u8);
}

/// Decodes a varint and advances `slice`. Skips validation, because this module wrote the bytes.
#[inline]
fn take_varint(slice: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0, 0);
    while let Some(byte) = slice.split_off_first() {
        number |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            break;
        }
        shift += 7;
    }
    number
}

impl From<&internal::Pair> for Stored {
    fn from(pair: &internal::Pair) -> Self {
        PairRef::from(pair).into()
    }
}

impl From<PairRef<'_>> for Stored {
    fn from(pair: PairRef<'_>) -> Self {
        Self::new(pair.key, pair.value, pair.meta)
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
            deadline: Deadline::from_wire(ends.deadline_ms),
            value: Bytes::from_owner(stored),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::page::Totals;

    fn stored(value: &[u8], mod_revision: u64) -> Stored {
        Stored::new(b"key", value, Meta { mod_revision, ..Meta::default() })
    }

    #[test]
    fn only_small_records_of_equal_size_are_overwritten_in_place() {
        let large = [7; IN_PLACE_BYTES_MAX];
        let cases: [(&[u8], &[u8], bool); 3] =
            [(b"old", b"new", true), (b"old", b"longer", false), (&large, &large, false)];
        for (old_value, new_value, is_in_place) in cases {
            let mut live = stored(old_value, 1);
            let address = live.key().as_ptr();
            let old = live.replace(stored(new_value, 2));
            assert_eq!((old.value(), old.mod_revision()), (old_value, 1));
            assert_eq!((live.value(), live.mod_revision()), (new_value, 2));
            assert_eq!(live.key().as_ptr() == address, is_in_place);
        }
    }

    #[test]
    fn replacing_a_record_does_not_change_its_clones() {
        let mut live = stored(b"old", 1);
        let reader = live.clone();
        let old = live.replace(stored(b"new", 2));
        assert_eq!([reader.value(), old.value(), live.value()], [b"old", b"old", b"new"]);
    }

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
                let more = 9 * [lease_id, deadline_ms].iter().filter(|number| **number == u64::MAX).count();
                assert_eq!(stored.heap_bytes(), plain.heap_bytes() + more);
                assert_eq!(Totals::of(&stored).hash == Totals::of(&plain).hash, ends == Ends::default());
                let record = Record::from(stored);
                assert_eq!((&record.value[..], record.version, record.lease_id), (&b"value"[..], 3, lease_id));
                assert_eq!(record.deadline, Deadline::from_wire(deadline_ms));
            }
        }
    }
}
