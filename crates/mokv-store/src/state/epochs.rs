//! Divides the log into epochs, so that two copies of the log can be compared even after compaction.
//!
//! An epoch is a run of consecutive entries from one leader. Each term starts a new epoch. Term numbers alone are not
//! unique, because they are reused after a rollback of all disks. Another epoch therefore starts at the term's first
//! entry that has a timestamp or a random number.
//!
//! If two logs contain the same epoch, they agree on that epoch and on everything before it, as far as both logs reach.

use mokv_proto::internal::Epoch;
use xxhash_rust::xxh3::xxh3_64;

use crate::command::{Command, Op};
use crate::{Position, Store};

/// Maximum number of epochs that a store remembers. An epoch is a run of consecutive log entries from one leader.
const EPOCHS_MAX: usize = 512;

impl Store {
    /// Returns the epochs of the log entries `first` to `last`, and the last index that they describe. Indexes after
    /// the last applied entry count as that entry.
    pub fn epochs_between(&self, first: u64, last: u64) -> (Vec<Epoch>, u64) {
        let applied = self.shared.progress.borrow().applied.map_or(0, |applied| applied.index);
        let last = last.min(applied);
        (between(&self.shared.epochs.borrow(), first.min(last), last).to_vec(), last)
    }
}

fn between(epochs: &[Epoch], first: u64, last: u64) -> &[Epoch] {
    let started_by = |index| epochs.partition_point(|epoch| epoch.index <= index);
    &epochs[started_by(first).saturating_sub(1)..started_by(last)]
}

/// Returns a number that tells a log entry apart from another with the same term and index. This is usually the entry's
/// timestamp. A `RecordStart` entry has no timestamp, so its random number is used. Returns 0 if there is neither.
pub(crate) fn nonce(wall_ms: u64, commands: &[Command]) -> u64 {
    match commands.first().and_then(|command| command.op.as_ref()) {
        Some(Op::RecordStart(start)) if wall_ms == 0 => start.numbers.last().copied().unwrap_or(0),
        _ => wall_ms,
    }
}

/// Appends a new epoch to `epochs` if the log entry `at` starts one. An epoch is a run of entries from one leader.
/// `before` holds the store's revision and Unix time just before the entry.
pub(crate) fn advance(epochs: &mut Vec<Epoch>, at: Position, nonce: u64, before: (u64, u64)) {
    let (last, has_nonce) = (epochs.last(), nonce > 0);
    if last.is_some_and(|last| last.term == at.term && (last.has_nonce || !has_nonce)) {
        return;
    }
    let words = [last.map_or(0, |last| last.id), at.term, at.index, nonce];
    let (id, (after_revision, after_ms)) = (xxh3_64(words.map(u64::to_le_bytes).as_flattened()), before);
    epochs.push(Epoch { term: at.term, index: at.index, id, has_nonce, after_revision, after_ms });
    epochs.drain(..epochs.len().saturating_sub(EPOCHS_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_entries_includes_the_epoch_that_began_before_it() {
        let epochs = [3, 6, 9].map(|index| Epoch { index, ..Epoch::default() });
        let starts = |first, last| between(&epochs, first, last).iter().map(|epoch| epoch.index).collect::<Vec<_>>();
        assert_eq!(starts(4, 5), [3]);
        assert_eq!(starts(5, 6), [3, 6]);
        assert_eq!(starts(6, 20), [6, 9]);
        assert_eq!(starts(0, 3), [3]);
        assert!(starts(0, 2).is_empty());
    }
}
