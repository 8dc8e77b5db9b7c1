//! A page: a short, sorted run of records. Pages are the leaves of the [`RecordMap`](super::record_map::RecordMap).

use std::hint::black_box;
use std::num::NonZeroU64;
use std::ops::Range;

use super::hints::Hints;
use super::key_count::KeyCount;
use crate::hash;
use crate::record::pair_ref::PairRef;
use crate::record::prefetch::prefetch;
use crate::record::{RECORD_OVERHEAD_BYTES, Stored};
use crate::scan::KeyRange;
use crate::time::deadline::ABSOLUTE;

/// Maximum number of records in a page. Unit tests use tiny pages, so that a few keys already cause splits and merges.
const RECORDS_MAX: usize = if cfg!(test) { 4 } else { 128 };

/// Size in bytes at which a page is split. A split hashes half of the records, so this bounds its duration.
const BYTES_MAX: usize = 1 << 20;

/// Average memory overhead per record in a page, in bytes. It covers the pointer to the record, four cached key bytes,
/// and a share of the page's own fields and spare capacity.
const SLOT_BYTES: usize = 20;

/// Additional memory overhead of a record that has a TTL, in bytes.
const DEADLINE_BYTES: usize = 12;

/// A page of deleted records, shared by the history and the read views.
pub(crate) type SharedPage = triomphe::Arc<Page>;

/// Sums over a set of records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) records: usize,
    /// Number of records that have a lease.
    pub(crate) leased: usize,
    /// Number of records that have a TTL.
    pub(crate) expiring: usize,
    /// Estimated memory use, in bytes.
    pub(crate) bytes: usize,
    pub(crate) key_bytes: usize,
    pub(crate) value_bytes: usize,
    pub(crate) hash: u128,
}

impl Totals {
    pub(crate) fn of(record: &Stored) -> Self {
        let PairRef { key, value, meta } = record.parts();
        let (leased, expiring) = (usize::from(meta.ends.lease_id != 0), usize::from(meta.ends.deadline_ms != 0));
        let bytes = SLOT_BYTES + expiring * DEADLINE_BYTES + record.heap_bytes();
        let (key_bytes, value_bytes) = (key.len(), value.len());
        // Recompute the hash, because storing it would cost 16 bytes per record.
        Self { records: 1, leased, expiring, bytes, key_bytes, value_bytes, hash: hash::pair(key, value, &meta) }
    }

    pub(crate) fn count(&self) -> KeyCount {
        KeyCount { keys: self.records, expiring: self.leased + self.expiring }
    }

    /// Returns the size of the keys, values and metadata, without any memory overhead.
    pub(crate) fn content_bytes(&self) -> usize {
        self.bytes - self.records * (SLOT_BYTES + RECORD_OVERHEAD_BYTES) - self.expiring * DEADLINE_BYTES
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.records += other.records;
        self.leased += other.leased;
        self.expiring += other.expiring;
        self.bytes += other.bytes;
        self.key_bytes += other.key_bytes;
        self.value_bytes += other.value_bytes;
        self.hash = self.hash.wrapping_add(other.hash);
    }

    pub(crate) fn subtract(&mut self, other: Self) {
        self.records -= other.records;
        self.leased -= other.leased;
        self.expiring -= other.expiring;
        self.bytes -= other.bytes;
        self.key_bytes -= other.key_bytes;
        self.value_bytes -= other.value_bytes;
        self.hash = self.hash.wrapping_sub(other.hash);
    }
}

/// A short list of records in ascending key order.
pub(crate) struct Page {
    hints: Hints,
    records: Vec<Stored>,
    /// The expiry time of each record. To save memory, the list stays empty until a record has a TTL.
    deadlines: Vec<Option<NonZeroU64>>,
    totals: Totals,
    /// A lower bound for the `mod_revision` of all records in the page.
    revision_min: u64,
}

impl Page {
    /// Creates a page from records in strictly ascending key order.
    pub(crate) fn new(records: Vec<Stored>) -> Self {
        let mut totals = Totals::default();
        records.iter().for_each(|record| totals.add(Totals::of(record)));
        let (hints, deadlines) = (Hints::new(std::iter::empty()), Vec::new());
        let mut page = Self { hints, records, deadlines, totals, revision_min: 0 };
        page.reindex();
        page
    }

    /// Returns whether a page with this number of records and bytes is full.
    pub(crate) fn is_full_at(records: usize, bytes: usize) -> bool {
        records >= RECORDS_MAX || (records > 1 && bytes >= BYTES_MAX)
    }

    pub(crate) fn records(&self) -> &[Stored] {
        &self.records
    }

    pub(crate) fn reallocate(&mut self) {
        self.records.iter_mut().for_each(Stored::reallocate);
    }

    pub(crate) fn totals(&self) -> Totals {
        self.totals
    }

    pub(crate) fn revision_min(&self) -> u64 {
        self.revision_min
    }

    /// Returns the earliest relative and the earliest absolute deadline of any record.
    pub(crate) fn next_deadlines(&self) -> [Option<NonZeroU64>; 2] {
        let all = self.deadlines.iter().flatten().copied();
        let is_absolute = |deadline: &NonZeroU64| deadline.get() >= ABSOLUTE;
        [all.clone().min().filter(|first| !is_absolute(first)), all.filter(is_absolute).min()]
    }

    /// Returns the first record that expires at exactly `deadline`.
    pub(crate) fn expiring_at(&self, deadline: NonZeroU64) -> Option<&Stored> {
        self.deadlines.iter().position(|other| *other == Some(deadline)).map(|index| &self.records[index])
    }

    /// Iterates over the records that have a lease.
    pub(crate) fn leased(&self) -> impl Iterator<Item = &Stored> {
        self.records.iter().filter(|record| record.ends().lease_id != 0).take(self.totals.leased)
    }

    /// Returns the smallest key. Panics if the page is empty.
    pub(crate) fn first_key(&self) -> &[u8] {
        self.records[0].key()
    }

    /// Returns the largest key. Panics if the page is empty.
    pub(crate) fn last_key(&self) -> &[u8] {
        self.records[self.records.len() - 1].key()
    }

    /// Returns `Ok` with the index of `key`, or `Err` with the index at which to insert it.
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Range { start, end } = self.hints.candidates(key);
        let found = self.records[start..end].binary_search_by(|record| record.key().cmp(key));
        found.map(|index| start + index).map_err(|index| start + index)
    }

    /// Loads the memory needed to update each key in its page into the CPU cache.
    ///
    /// A single lookup waits for several cache misses in a row. Doing each step for all keys at once lets the CPU wait
    /// for many misses in parallel. Without this, a write takes 36 to 52% longer.
    pub(crate) fn prefetch(lookups: &[(&Self, &[u8])]) {
        for (page, _) in lookups {
            black_box((page.totals, page.records.len(), page.deadlines.len(), page.hints.as_slice().first().copied()));
        }
        for (page, _) in lookups {
            prefetch(page.hints.as_slice());
        }
        let records = lookups.iter().filter_map(|(page, key)| page.records.get(page.hints.candidates(key).start));
        let records: Vec<&Stored> = records.collect();
        for record in &records {
            black_box(record.mod_revision());
        }
        for record in &records {
            record.prefetch();
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Stored> {
        self.search(key).ok().map(|index| &self.records[index])
    }

    /// Returns the indexes of the records whose keys are in `range`.
    pub(crate) fn indexes(&self, range: &KeyRange) -> Range<usize> {
        let index = |key: &[u8]| self.search(key).unwrap_or_else(|index| index);
        let start = index(range.start());
        start..range.end().map_or(self.records.len(), |end| index(end).max(start))
    }

    /// Returns the records whose keys are in `range`.
    pub(crate) fn range(&self, range: &KeyRange) -> &[Stored] {
        &self.records[self.indexes(range)]
    }

    /// Stores a record at the position that [`Page::search`] returned. Returns the record it replaces.
    pub(crate) fn put(&mut self, position: Result<usize, usize>, record: Stored) -> Option<Stored> {
        self.totals.add(Totals::of(&record));
        self.revision_min = self.revision_min.min(record.mod_revision());
        if self.totals.expiring > 0 || !self.deadlines.is_empty() {
            self.deadlines.resize(self.records.len(), None);
            match position {
                Ok(index) => self.deadlines[index] = deadline(&record),
                Err(index) => self.deadlines.insert(index, deadline(&record)),
            }
        }
        match position {
            Ok(index) => {
                self.totals.subtract(Totals::of(&self.records[index]));
                return Some(self.records[index].replace(record));
            }
            Err(index) => {
                self.records.insert(index, record);
                if !self.hints.try_insert(index, self.records[index].key()) {
                    self.reindex();
                }
            }
        }
        None
    }

    pub(crate) fn remove(&mut self, index: usize) -> Stored {
        self.totals.subtract(Totals::of(&self.records[index]));
        self.hints.remove(index..index + 1);
        if !self.deadlines.is_empty() {
            self.deadlines.remove(index);
        }
        self.records.remove(index)
    }

    /// Moves some records to a new page.
    pub(crate) fn drain(&mut self, indexes: Range<usize>) -> Self {
        self.hints.remove(indexes.clone());
        if !self.deadlines.is_empty() {
            self.deadlines.drain(indexes.clone());
        }
        let drained = Self::new(self.records.drain(indexes).collect());
        self.totals.subtract(drained.totals);
        drained
    }

    /// Returns whether the page is at most a quarter full.
    pub(crate) fn is_sparse(&self) -> bool {
        self.records.len() <= RECORDS_MAX / 4 && self.totals.bytes <= BYTES_MAX / 4
    }

    /// If the page is full, moves the upper half of its records to a new page.
    pub(crate) fn split_if_full(&mut self) -> Option<Self> {
        Self::is_full_at(self.records.len(), self.totals.bytes).then(|| {
            let upper = self.drain(self.records.len() / 2..self.records.len());
            self.reindex();
            upper
        })
    }

    /// Appends a page whose keys are all larger than the keys in this page.
    pub(crate) fn append(&mut self, mut next: Self) {
        self.records.append(&mut next.records);
        self.totals.add(next.totals);
        self.reindex();
    }

    /// Recomputes the fields that are derived from the records, except the totals. Also frees spare capacity.
    fn reindex(&mut self) {
        self.records.shrink_to_fit();
        self.deadlines =
            if self.totals.expiring > 0 { self.records.iter().map(deadline).collect() } else { Vec::new() };
        self.hints = Hints::new(self.records.iter().map(Stored::key));
        self.revision_min = self.records.iter().map(Stored::mod_revision).min().unwrap_or(0);
    }
}

fn deadline(record: &Stored) -> Option<NonZeroU64> {
    NonZeroU64::new(record.ends().deadline_ms)
}
