//! Sorts the key-value pairs of a checkpoint by modification revision.

use bytes::Bytes;

use super::pin::Checkpoint;
use crate::record::Stored;
use crate::scan::{ChunkLimit, KeyRange, Pair};

/// All pairs of a checkpoint, sorted by mod revision and then by key. Takes one pointer per pair, because the records
/// are shared with the store.
pub struct PairsByRevision(Vec<Stored>);

impl PairsByRevision {
    /// Collects and sorts the pairs. This can take seconds, but blocks writers for only one chunk at a time.
    pub fn of(checkpoint: &Checkpoint) -> Self {
        let (mut records, mut rest) = (Vec::with_capacity(checkpoint.keys), Some(KeyRange::all()));
        while let Some(range) = rest {
            let found = checkpoint.scan_borrowed(&range, ChunkLimit::default());
            rest = found.next_key().map(|key| range.starting_at(key));
            records.extend(found.pairs);
        }
        records.sort_unstable_by(|a, b| a.mod_revision().cmp(&b.mod_revision()).then_with(|| a.key().cmp(b.key())));
        Self(records)
    }

    /// Returns the highest mod revision, or 0 if there are no pairs.
    pub fn last_revision(&self) -> u64 {
        self.0.last().map_or(0, Stored::mod_revision)
    }

    /// Returns the pairs, ordered by revision.
    pub fn iter(&self) -> impl Iterator<Item = Pair> {
        self.0.iter().map(|stored| Pair { key: Bytes::copy_from_slice(stored.key()), record: stored.clone().into() })
    }
}
