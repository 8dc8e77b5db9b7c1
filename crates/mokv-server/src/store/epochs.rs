//! Fingerprints the history of the log, in a form that outlasts the log's compaction.
//!
//! If all disks are rolled back, the cluster uses terms and indexes a second time. Only the times of the entries differ.
//! An epoch therefore begins with each term, and again with the term's first entry that has a time. One process writes all
//! entries of an epoch, so two logs with the same epoch are equal until one of them begins the next.

use mokv_proto::internal::Epoch;
use xxhash_rust::xxh3::xxh3_64;

use super::Position;

/// Maximum number of epochs that a store remembers.
const EPOCHS_MAX: usize = 512;

/// Adds an epoch if the entry `at` begins one. `wall_ms` is the entry's time or 0, and `before` is the revision and the time
/// before the entry.
pub(super) fn advance(epochs: &mut Vec<Epoch>, at: Position, wall_ms: u64, before: (u64, u64)) {
    let (last, is_timed) = (epochs.last(), wall_ms > 0);
    if last.is_some_and(|last| last.term == at.term && (last.is_timed || !is_timed)) {
        return;
    }
    let words = [last.map_or(0, |last| last.id), at.term, at.index, wall_ms];
    let (id, (after_revision, after_ms)) = (xxh3_64(words.map(u64::to_le_bytes).as_flattened()), before);
    epochs.push(Epoch { term: at.term, index: at.index, id, is_timed, after_revision, after_ms });
    epochs.drain(..epochs.len().saturating_sub(EPOCHS_MAX));
}
