//! Exports the change history at shutdown, and imports it again at the next start.
//!
//! Changes are exported newest first, so that a truncated export is still useful. Only the old record of each change is
//! stored. Its new record is the old record of the key's next change, or is in the snapshot if there is no next change.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools;
use mokv_proto::internal::saved_change::Before;
use mokv_proto::internal::{SavedChange, SavedChanges, SavedHistory};

use super::History;
use super::past::LaterChanges;
use super::segment::HistoryEntry;
use crate::record::Stored;
use crate::record::key::Key;
use crate::{ClusterTime, Shared, Store};

/// Approximate size in bytes of one chunk of exported changes.
const CHUNK_BYTES: usize = 1 << 20;

/// A point-in-time copy of the history. It is cheap, because it shares its segments with the store.
pub struct HistoryCopy {
    past: LaterChanges,
    revision: u64,
    since: ClusterTime,
    now: ClusterTime,
}

impl HistoryCopy {
    /// Returns the header of the export.
    pub fn head(&self, start: u64) -> SavedHistory {
        let (oldest_time_ms, time_ms) = (self.since.as_millis(), self.now.as_millis());
        SavedHistory { start, revision: self.revision, oldest: self.past.after, oldest_time_ms, time_ms }
    }

    /// Iterates over the changes in chunks, newest first. An empty chunk marks the end.
    pub fn chunks(&self) -> impl Iterator<Item = SavedChanges> {
        let chunks = self.past.segments.iter().rev().flat_map(|segment| {
            segment.iter().rev().batching(|entries| {
                let (mut changes, mut bytes) = (Vec::new(), 0);
                while let Some(entry) = (bytes < CHUNK_BYTES).then(|| entries.next()).flatten() {
                    bytes += entry.content_bytes();
                    changes.push(export(entry));
                }
                (!changes.is_empty()).then(|| SavedChanges { time_ms: segment.time.as_millis(), changes })
            })
        });
        chunks.chain([SavedChanges::default()])
    }
}

fn export(entry: HistoryEntry<&Stored>) -> SavedChange {
    let created = || Before::CreatedKey(Bytes::copy_from_slice(entry.key()));
    let before = entry.old.map_or_else(created, |old| Before::Previous(old.export(true)));
    SavedChange { revision: entry.revision, before: Some(before) }
}

/// Error returned when a saved change is inconsistent with the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a change at revision {revision} does not match the snapshot")]
pub struct Mismatch {
    revision: u64,
}

/// Imports a saved history into a store that has just loaded its snapshot. No log entry may be applied during the
/// import.
pub struct HistoryLoader {
    shared: Arc<Shared>,
    head: SavedHistory,
    /// The snapshot's revision. Later changes come from the log.
    revision: u64,
    /// The oldest record of each key that the import has seen so far. `None` if the key did not exist at that point.
    before: BTreeMap<Key, Option<Stored>>,
    /// Newest first.
    changes: Vec<(HistoryEntry, ClusterTime)>,
    bytes_left: usize,
    is_complete: bool,
}

impl HistoryLoader {
    /// Adds the next chunk. Returns `false` if no more are needed, because the history is complete or full.
    ///
    /// # Errors
    ///
    /// Fails if a change is inconsistent with the snapshot. The loader must then be dropped.
    pub fn push(&mut self, chunk: &SavedChanges) -> Result<bool, Mismatch> {
        self.is_complete = chunk.changes.is_empty();
        let state = self.shared.read();
        for SavedChange { revision, before } in chunk.changes.iter().filter(|change| change.revision <= self.revision) {
            let (revision, mismatch) = (*revision, Mismatch { revision: *revision });
            let (key, old) = match before.as_ref().ok_or(mismatch)? {
                Before::Previous(pair) => (&pair.key, Some(Stored::from(pair))),
                Before::CreatedKey(key) => (key, None),
            };
            let new = self.before.insert(Key::new(key), old.clone()).unwrap_or_else(|| state.pairs.get(key).cloned());
            let is_in_order = self.changes.last().is_none_or(|(later, _)| revision <= later.revision);
            if !is_in_order || !new.as_ref().map_or(old.is_some(), |new| new.mod_revision() == revision) {
                return Err(mismatch);
            }
            let entry = HistoryEntry { revision, new, old };
            self.bytes_left = self.bytes_left.saturating_sub(entry.bytes());
            self.changes.push((entry, ClusterTime::from_millis(chunk.time_ms)));
        }
        Ok(!self.is_complete && self.bytes_left > 0)
    }

    /// Replaces the store's history with the changes imported so far.
    pub fn finish(self) {
        let (oldest, since) = match self.changes.last() {
            _ if self.is_complete => (self.head.oldest, ClusterTime::from_millis(self.head.oldest_time_ms)),
            // The oldest revision may be incomplete.
            Some((entry, time)) => (entry.revision, *time),
            None => return,
        };
        drop(self.before);
        let history = &mut self.shared.write().pairs.history;
        let mut longer = History { since, ..history.anew(oldest, history.deletions.clone()) };
        for (entry, time) in self.changes.into_iter().rev() {
            longer.now = time;
            longer.record(entry);
        }
        if longer.oldest < history.oldest {
            *history = History { now: history.now, ..longer };
        }
    }
}

impl Store {
    /// Returns a copy of the history for saving, or `None` if the history is empty.
    pub fn copy_history(&self) -> Option<HistoryCopy> {
        let pairs = &self.shared.read().pairs;
        let History { oldest, since, now, .. } = pairs.history;
        let past = pairs.history.past(oldest).ok().filter(|past| !past.segments.is_empty())?;
        Some(HistoryCopy { past, revision: pairs.revision(), since, now })
    }

    /// Restores the history's clock and starts importing a saved history. Returns `None` if the saved revisions do not
    /// include the store's current revision.
    pub fn load_history(&self, head: SavedHistory) -> Option<HistoryLoader> {
        let mut state = self.shared.write();
        let (revision, data_bytes) = (state.pairs.revision(), state.data_bytes());
        let history = &mut state.pairs.history;
        drop(history.fit(data_bytes));
        history.advance_to(ClusterTime::from_millis(head.time_ms));
        // Until the import finishes, the history starts at the snapshot, whose time is unknown. Assume the latest
        // possible time, so that the history's age is never overstated.
        history.since =
            ClusterTime::from_millis(if revision <= head.oldest { head.oldest_time_ms } else { head.time_ms });
        (head.oldest < revision && revision <= head.revision).then(|| HistoryLoader {
            shared: self.shared.clone(),
            head,
            revision,
            before: BTreeMap::new(),
            changes: Vec::new(),
            bytes_left: history.bytes_max,
            is_complete: false,
        })
    }
}
