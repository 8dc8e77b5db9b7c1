//! The cursors of `SCAN`. Clients expect a number, so the node remembers the key that each number stands for.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Memory limit for each of the two tables of cursors, used and unused.
const TABLE_BYTES_MAX: usize = 2 << 20;

/// Fixed memory overhead of each cursor, in bytes.
const CURSOR_BYTES: usize = 128;

/// The cursors of one user. When the memory limit is reached, the oldest cursors are evicted.
#[derive(Debug)]
pub(super) struct Cursors {
    last_number: u64,
    unused: Table,
    /// Cursors that were already used, kept in case a client retries. They have their own table, so that a fast scan
    /// does not evict the cursor of a slow scan.
    used: Table,
}

#[derive(Debug, Default)]
struct Table {
    keys: BTreeMap<u64, Bytes>,
    bytes: usize,
}

impl Table {
    fn insert(&mut self, number: u64, key: Bytes) {
        self.bytes += CURSOR_BYTES + key.len();
        self.keys.insert(number, key);
        while self.bytes > TABLE_BYTES_MAX
            && let Some(oldest) = self.keys.keys().next().copied()
        {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, number: u64) -> Option<Bytes> {
        self.keys.remove(&number).inspect(|key| self.bytes -= CURSOR_BYTES + key.len())
    }
}

impl Cursors {
    /// Numbers begin at a random value, so that a cursor of another node is not mistaken for one of this node. They stay
    /// below 2^53, because JavaScript loses precision above.
    pub(super) fn new(random: u64) -> Self {
        Self { last_number: random >> 12, unused: Table::default(), used: Table::default() }
    }

    pub(super) fn add(&mut self, key: &[u8]) -> u64 {
        self.last_number += 1;
        self.unused.insert(self.last_number, Bytes::copy_from_slice(key));
        self.last_number
    }

    pub(super) fn get(&mut self, number: u64) -> Option<Bytes> {
        let key = self.unused.remove(number).or_else(|| self.used.remove(number))?;
        self.used.insert(number, key.clone());
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_scan_leaves_a_paused_one_its_cursor() {
        let mut cursors = Cursors::new(u64::MAX);
        let (paused, first) = (cursors.add(b"paused"), cursors.add(b"first"));
        let mut number = first;
        for _ in 0..TABLE_BYTES_MAX / CURSOR_BYTES {
            assert!(cursors.get(number).is_some());
            number = cursors.add(b"next");
        }
        assert_eq!((cursors.get(paused), cursors.get(first)), (Some("paused".into()), None));
        assert!(number < 1 << 53);
    }
}
