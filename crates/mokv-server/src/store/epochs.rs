//! Fingerprints the history of the log, in a form that outlasts the log's compaction.
//!
//! If all disks are rolled back, the cluster uses terms and indexes a second time. An epoch therefore begins with each
//! term, and again with the term's first entry that has a nonce: a number that no other history has there. One process writes
//! all entries of an epoch, so two logs with the same epoch are equal until one of them begins the next.

use mokv_proto::internal::Epoch;
use xxhash_rust::xxh3::xxh3_64;

use super::Position;
use super::command::{Command, Op};

/// Maximum number of epochs that a store remembers.
const EPOCHS_MAX: usize = 512;

/// Returns the nonce of a log entry: its wall-clock time, or else the random number of a member's start, or else 0.
pub(super) fn nonce(wall_ms: u64, commands: &[Command]) -> u64 {
    match commands.first().and_then(|command| command.op.as_ref()) {
        Some(Op::RecordStart(start)) if wall_ms == 0 => start.numbers.last().copied().unwrap_or(0),
        _ => wall_ms,
    }
}

/// Adds an epoch if the entry `at` begins one. `before` is the revision and the time before the entry.
pub(super) fn advance(epochs: &mut Vec<Epoch>, at: Position, nonce: u64, before: (u64, u64)) {
    let (last, has_nonce) = (epochs.last(), nonce > 0);
    if last.is_some_and(|last| last.term == at.term && (last.has_nonce || !has_nonce)) {
        return;
    }
    let words = [last.map_or(0, |last| last.id), at.term, at.index, nonce];
    let (id, (after_revision, after_ms)) = (xxh3_64(words.map(u64::to_le_bytes).as_flattened()), before);
    epochs.push(Epoch { term: at.term, index: at.index, id, has_nonce, after_revision, after_ms });
    epochs.drain(..epochs.len().saturating_sub(EPOCHS_MAX));
}
