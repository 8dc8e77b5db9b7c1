//! The store's internal key type, which stores short keys inline.
//!
//! Lookups spend most of their time comparing keys. Two inline keys can be ordered with two integer comparisons,
//! without a function call or a pointer dereference.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;

/// Maximum length of an inline key, in bytes. Chosen so that a [`Key`] is exactly three machine words.
const INLINE_MAX: usize = 22;

/// Size of the inline buffer: the key bytes plus one trailing length byte.
const INLINE_SIZE: usize = INLINE_MAX + 1;

/// A byte string key, ordered lexicographically.
///
/// Invariants: a key is inline if and only if it has at most [`INLINE_MAX`] bytes, and unused inline bytes are zero.
/// Inline keys can therefore be ordered by comparing their whole buffers. If two keys differ only in trailing zeros,
/// the final length byte breaks the tie.
#[derive(Clone)]
pub(crate) enum Key {
    Inline([u8; INLINE_SIZE]),
    Heap(Box<[u8]>),
}

impl Key {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self::inline(bytes).unwrap_or_else(|| Self::Heap(bytes.into()))
    }

    /// Creates an inline key without allocating. Returns `None` if `bytes` is too long.
    pub(crate) fn inline(bytes: &[u8]) -> Option<Self> {
        let mut padded = [0; INLINE_SIZE];
        padded[..INLINE_MAX].get_mut(..bytes.len())?.copy_from_slice(bytes);
        padded[INLINE_MAX] = bytes.len() as u8;
        Some(Self::Inline(padded))
    }

    pub(crate) fn as_slice(&self) -> &[u8] {
        match self {
            Self::Inline(padded) => &padded[..usize::from(padded[INLINE_MAX])],
            Self::Heap(bytes) => bytes,
        }
    }

    /// Returns the number of bytes that the key occupies on the heap.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Inline(_) => 0,
            Self::Heap(bytes) => bytes.len(),
        }
    }
}

/// Converts an inline key to two big-endian integers that sort in the same order as its bytes.
///
/// The integers overlap by one byte, which does not affect the ordering.
fn words(padded: &[u8; INLINE_SIZE]) -> (u128, u64) {
    let (Some(first), Some(last)) = (padded.first_chunk(), padded.last_chunk()) else { unreachable!("too short") };
    (u128::from_be_bytes(*first), u64::from_be_bytes(*last))
}

/// Returns the length of the longest common prefix of `a` and `b`.
pub(crate) fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Inline(a), Self::Inline(b)) => words(a).cmp(&words(b)),
            _ => self.as_slice().cmp(other.as_slice()),
        }
    }
}

impl PartialOrd for Key {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.as_slice().escape_ascii())
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_key_is_three_words() {
        assert_eq!(size_of::<Key>(), 24);
    }

    proptest! {
        #[test]
        fn keys_sort_lexicographically(
            shared in vec(prop_oneof![Just(0), Just(255), any::<u8>()], 0..26),
            a in vec(prop_oneof![Just(0), Just(1), any::<u8>()], 0..6),
            b in vec(prop_oneof![Just(0), Just(1), any::<u8>()], 0..6),
        ) {
            let (a, b) = ([&shared[..], &a].concat(), [&shared[..], &b].concat());
            let key = Key::new(&a);
            prop_assert_eq!(key.as_slice(), &a[..]);
            prop_assert_eq!(key.cmp(&Key::new(&b)), a.cmp(&b));
            prop_assert_eq!(Key::inline(&a).is_some(), a.len() <= INLINE_MAX);
        }
    }
}
