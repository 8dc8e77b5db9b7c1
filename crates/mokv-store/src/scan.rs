//! Key ranges, limits and result types for range scans.

use std::iter;
use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use mokv_proto::internal;

use crate::record::key::Key;
use crate::record::pair_ref::PairRef;
use crate::record::{Record, Stored};
use crate::time::deadline::Deadline;

/// Maximum number of characters of a key to show in a message.
const SHOWN_CHARS_MAX: usize = 128;

/// A range of keys with an inclusive start and an optional exclusive end. The range may be empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyRange {
    start: Bytes,
    end: Option<Bytes>,
}

impl KeyRange {
    /// Returns the range that contains every key.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the range of all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        // To get the exclusive end, strip trailing 0xff bytes and increment the last remaining byte. If no byte
        // remains, the range is unbounded.
        let end = start.iter().rposition(|byte| *byte != u8::MAX).map(|last| {
            let mut end = start[..=last].to_vec();
            end[last] += 1;
            end.into()
        });
        Self { start, end }
    }

    /// Returns the range that contains only `key`.
    pub fn key(key: impl Into<Bytes>) -> Self {
        let start = key.into();
        let end = Some([&start[..], &[0]].concat().into());
        Self { start, end }
    }

    /// Returns the range from `first` to `last`, including both.
    pub fn spanning(first: &[u8], last: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(first), ..Self::key(Bytes::copy_from_slice(last)) }
    }

    /// Creates a range from the bounds stored in commands and snapshots. An empty `end` means that there is no upper
    /// bound.
    pub fn of_bounds(start: &Bytes, end: &Bytes) -> Self {
        Self { start: start.clone(), end: (!end.is_empty()).then(|| end.clone()) }
    }

    /// Returns the start and end of the range. The end is empty if the range is unbounded.
    pub fn to_bounds(&self) -> (Bytes, Bytes) {
        (self.start.clone(), self.end.clone().unwrap_or_default())
    }

    /// Narrows the range to keys greater than or equal to `key`.
    #[must_use]
    pub fn starting_at(mut self, key: impl Into<Bytes>) -> Self {
        self.start = self.start.max(key.into());
        self
    }

    /// Narrows the range to keys less than `key`.
    #[must_use]
    pub fn ending_before(mut self, key: impl Into<Bytes>) -> Self {
        let key = key.into();
        self.end = Some(match self.end.take() {
            Some(end) => end.min(key),
            None => key,
        });
        self
    }

    /// Narrows the range to the keys that are also in `other`.
    #[must_use]
    pub fn within(self, other: &Self) -> Self {
        let narrowed = self.starting_at(other.start.clone());
        match &other.end {
            Some(end) => narrowed.ending_before(end.clone()),
            None => narrowed,
        }
    }

    /// Returns the inclusive start of the range.
    pub fn start(&self) -> &Bytes {
        &self.start
    }

    /// Returns the exclusive end of the range, or `None` if the range is unbounded.
    pub fn end(&self) -> Option<&Bytes> {
        self.end.as_ref()
    }

    /// Returns the range as bounds for `BTreeMap::range`, which panics if the start is greater than the end.
    pub(crate) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(&self.start[..]), self.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Returns the key if this is a single-key range, such as one created by [`KeyRange::key`].
    pub fn only_key(&self) -> Option<&Bytes> {
        let end = self.end.as_ref()?.strip_suffix(&[0])?;
        (end == self.start).then_some(&self.start)
    }

    /// Returns `true` if the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// Returns a human-readable description of the range for use in messages.
    pub fn in_words(&self) -> String {
        let shown = |key: &Bytes| {
            let text = String::from_utf8_lossy(key);
            match text.char_indices().nth(SHOWN_CHARS_MAX) {
                Some((end, _)) => format!("{:?}...", &text[..end]),
                None => format!("{text:?}"),
            }
        };
        match (&self.start, &self.end) {
            (_, Some(_)) if self.only_key().is_some() => format!("the key {}", shown(&self.start)),
            (start, None) if start.is_empty() => "all keys".into(),
            _ if *self == Self::prefix(self.start.clone()) => {
                format!("the keys that begin with {}", shown(&self.start))
            }
            (start, None) => format!("the keys from {} on", shown(start)),
            (start, Some(end)) if start.is_empty() => format!("the keys before {}", shown(end)),
            (start, Some(end)) => format!("the keys from {} to before {}", shown(start), shown(end)),
        }
    }

    /// Returns `true` if the range cannot contain any key.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }
}

/// The direction of a range scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending,
    Descending,
}

impl Order {
    /// Iterates over `items` in this direction. `items` must be sorted in ascending order.
    pub(crate) fn apply<I: DoubleEndedIterator>(self, mut items: I) -> impl Iterator<Item = I::Item> {
        iter::from_fn(move || match self {
            Self::Ascending => items.next(),
            Self::Descending => items.next_back(),
        })
    }

    /// Returns whether key `a` comes before key `b` in this order.
    pub(crate) fn is_before(self, a: &[u8], b: &[u8]) -> bool {
        match self {
            Self::Ascending => a < b,
            Self::Descending => a > b,
        }
    }
}

/// Size limits for one chunk of a scan. They bound how long the scan can block writers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkLimit {
    /// Maximum number of keys to visit per chunk. A value of 0 is treated as 1.
    pub entries_max: usize,
    /// Maximum total size of the keys and values in a chunk, in bytes. A larger pair is returned in a chunk of its own.
    pub bytes_max: usize,
}

impl ChunkLimit {
    /// Returns `true` if `more` bytes fit into a chunk that already has `held` bytes. An empty chunk accepts any size.
    pub(crate) fn has_room(&self, held: usize, more: usize) -> bool {
        held == 0 || held + more <= self.bytes_max
    }
}

impl Default for ChunkLimit {
    /// Returns limits at which reading one chunk takes about 0.1 ms.
    fn default() -> Self {
        Self { entries_max: 1000, bytes_max: 256 * 1024 }
    }
}

/// A key and its record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    /// The key that the record is stored under.
    pub key: Bytes,
    /// The key's value and metadata.
    pub record: Record,
}

impl From<Pair> for internal::Pair {
    fn from(pair: Pair) -> Self {
        Self {
            key: pair.key,
            value: pair.record.value,
            create_revision: pair.record.create_revision,
            mod_revision: pair.record.mod_revision,
            version: pair.record.version,
            lease_id: pair.record.lease_id,
            deadline_ms: pair.record.deadline.map_or(0, Deadline::to_wire),
            value_omitted: false,
        }
    }
}

/// One chunk of results from a range scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The pairs, in scan order. An empty list does not mean that the scan is complete. Each chunk examines a limited
    /// number of keys, and all of them may be newer than the revision being read.
    pub pairs: Vec<Pair>,
    /// The key to resume from, or `None` if the scan is complete. Pass it to [`KeyRange::starting_at`] for a forward
    /// scan, or to [`KeyRange::ending_before`] for a reverse scan.
    pub next: Option<Bytes>,
}

/// Scan results collected while holding the store lock. Iterate over them or convert them to a [`Chunk`] after
/// releasing the lock.
pub struct Found {
    pub(crate) pairs: Vec<Stored>,
    /// The key to resume from, or `None` if the scan is complete. See [`Chunk::next`].
    pub(crate) next: Option<Key>,
}

impl Found {
    /// Iterates over the pairs in scan order.
    pub fn iter(&self) -> impl Iterator<Item = PairRef<'_>> {
        self.pairs.iter().map(Stored::parts)
    }

    /// Returns the key to resume from, or `None` if the scan is complete.
    pub fn next_key(&self) -> Option<Bytes> {
        self.next.as_ref().map(|key| Bytes::copy_from_slice(key.as_slice()))
    }
}

impl From<Found> for Chunk {
    fn from(found: Found) -> Self {
        let next = found.next_key();
        // Copy all keys into one shared buffer to avoid an allocation per key.
        let mut keys = BytesMut::with_capacity(found.pairs.iter().map(|stored| stored.key().len()).sum());
        let pairs = found.pairs.into_iter().map(|stored| {
            keys.extend_from_slice(stored.key());
            Pair { key: keys.split().freeze(), record: stored.into() }
        });
        Self { pairs: pairs.collect(), next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_ends_at_next_prefix() {
        assert_eq!(KeyRange::prefix("ab").end(), Some(&Bytes::from("ac")));
        assert_eq!(KeyRange::prefix(&b"a\xff\xff"[..]).end(), Some(&Bytes::from("b")));
        assert_eq!(KeyRange::prefix(&b"\xff"[..]).end(), None);
        assert_eq!(KeyRange::prefix(""), KeyRange::all());
    }

    #[test]
    fn single_key_range_contains_only_that_key() {
        let range = KeyRange::key("a");
        assert_eq!(range.only_key(), Some(&Bytes::from("a")));
        assert!(range.contains(b"a") && !range.contains(b"a\0") && !range.contains(b""));
        for other in [KeyRange::prefix("a"), KeyRange::all(), KeyRange::prefix("a").ending_before("a\0\0")] {
            assert_eq!(other.only_key(), None);
        }
    }

    #[test]
    fn ranges_have_readable_descriptions() {
        let words = [
            (KeyRange::all(), "all keys"),
            (KeyRange::key("a"), "the key \"a\""),
            (KeyRange::prefix("a/"), "the keys that begin with \"a/\""),
            (KeyRange::all().starting_at("a"), "the keys from \"a\" on"),
            (KeyRange::all().ending_before("b"), "the keys before \"b\""),
            (KeyRange::all().starting_at("a").ending_before("c"), "the keys from \"a\" to before \"c\""),
        ];
        for (range, expected) in words {
            assert_eq!(range.in_words(), expected);
        }
        assert!(KeyRange::key("ö".repeat(2000)).in_words().len() < 300);
    }

    #[test]
    fn ranges_only_get_narrower() {
        let range = KeyRange::prefix("b").starting_at("a").ending_before("z");
        assert_eq!(range, KeyRange::prefix("b"));
        let range = range.starting_at("ba").ending_before("bb");
        assert_eq!((range.start().as_ref(), range.end()), (&b"ba"[..], Some(&Bytes::from("bb"))));
        assert!(!range.is_empty());
        assert!(range.contains(b"ba") && range.contains(b"baa"));
        assert!(!range.contains(b"b") && !range.contains(b"bb") && KeyRange::all().contains(b""));
        assert!(range.starting_at("bb").is_empty());
    }
}
