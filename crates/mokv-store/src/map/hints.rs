//! Speeds up searches in a short, sorted list of keys.
//!
//! Comparing a key usually causes a cache miss. To avoid that, [`Hints`] stores the common prefix of the keys, and for
//! each key a hint: the four bytes after the prefix. A search compares hints first, and reads a key only if the hints
//! are equal.

use std::ops::Range;

use crate::record::key::{Key, common_prefix};

/// A compact index of a sorted list of keys. It does not store the full keys.
///
/// It holds the prefix that all keys share. For each key, it also holds the four bytes that follow the prefix.
pub(crate) struct Hints {
    prefix: Key,
    hints: Vec<u32>,
}

impl Hints {
    /// Computes the hints of `keys`, which must be in ascending order.
    pub(crate) fn new<'a>(keys: impl DoubleEndedIterator<Item = &'a [u8]> + Clone) -> Self {
        let first = keys.clone().next().unwrap_or_default();
        let shared = common_prefix(first, keys.clone().next_back().unwrap_or_default());
        Self { prefix: Key::new(&first[..shared]), hints: keys.map(|key| hint(&key[shared..])).collect() }
    }

    pub(crate) fn as_slice(&self) -> &[u32] {
        &self.hints
    }

    /// Returns the range of indexes where `key` may be. Keys before that range are smaller than `key`, and keys after
    /// it are larger.
    pub(crate) fn candidates(&self, key: &[u8]) -> Range<usize> {
        let prefix = self.prefix.as_slice();
        let Some(rest) = key.strip_prefix(prefix) else {
            let index = if key < prefix { 0 } else { self.hints.len() };
            return index..index;
        };
        let wanted = hint(rest);
        // A linear scan is faster here than a binary search, which would wait for one cache miss after another.
        let start = self.hints.iter().map(|hint| u32::from(*hint < wanted)).sum::<u32>() as usize;
        start..start + self.hints[start..].iter().take_while(|hint| **hint == wanted).count()
    }

    /// Inserts the hint for a new key. Returns `false` if the key lacks the common prefix. The caller must then
    /// recompute all hints.
    #[must_use]
    pub(crate) fn try_insert(&mut self, index: usize, key: &[u8]) -> bool {
        let Some(rest) = key.strip_prefix(self.prefix.as_slice()) else { return false };
        self.hints.insert(index, hint(rest));
        true
    }

    pub(crate) fn remove(&mut self, indexes: Range<usize>) {
        self.hints.drain(indexes);
    }
}

/// Reads the first four of `bytes` as a big-endian number. Shorter input is padded with zeros.
fn hint(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|index| bytes.get(index).copied().unwrap_or(0)))
}
