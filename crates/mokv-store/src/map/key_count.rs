//! A number of keys.

use std::iter::Sum;
use std::ops::{AddAssign, SubAssign};

/// The total number of keys, and the number of keys that have a TTL or a lease.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyCount {
    /// Number of all keys.
    pub keys: usize,
    /// Number of keys that have a TTL or a lease.
    pub expiring: usize,
}

impl AddAssign for KeyCount {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.expiring += other.expiring;
    }
}

impl SubAssign for KeyCount {
    fn sub_assign(&mut self, other: Self) {
        self.keys -= other.keys;
        self.expiring -= other.expiring;
    }
}

impl Sum for KeyCount {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        let mut sum = Self::default();
        counts.for_each(|count| sum += count);
        sum
    }
}
