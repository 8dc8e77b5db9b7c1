//! The number and total size of a set of key-value pairs.

use std::ops::{AddAssign, SubAssign};

use super::page::Totals;
use crate::record::Stored;

/// The number and total size of a set of key-value pairs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    /// Number of pairs.
    pub keys: u64,
    /// Total length of the keys.
    pub key_bytes: u64,
    /// Total length of the values.
    pub value_bytes: u64,
}

impl Size {
    /// Returns the size of one pair.
    pub fn of_pair(key: &[u8], value_bytes: usize) -> Self {
        Self { keys: 1, key_bytes: key.len() as u64, value_bytes: value_bytes as u64 }
    }

    /// Returns the total length of the keys and values.
    pub fn bytes(&self) -> u64 {
        self.key_bytes + self.value_bytes
    }

    pub(crate) fn of_record(record: &Stored) -> Self {
        let parts = record.parts();
        Self::of_pair(parts.key, parts.value.len())
    }

    pub(crate) fn of_totals(totals: &Totals) -> Self {
        Self { keys: totals.records as u64, key_bytes: totals.key_bytes as u64, value_bytes: totals.value_bytes as u64 }
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.key_bytes += other.key_bytes;
        self.value_bytes += other.value_bytes;
    }
}

impl SubAssign for Size {
    fn sub_assign(&mut self, other: Self) {
        self.keys -= other.keys;
        self.key_bytes -= other.key_bytes;
        self.value_bytes -= other.value_bytes;
    }
}
