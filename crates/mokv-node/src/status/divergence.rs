//! Detects a leader whose log lacks an entry that this node has applied.
//!
//! Raft rules this out, unless a voter's disk was rolled back and the startup check missed it. openraft assumes that
//! committed entries match, so this node would continue the leader's log and serve different data than the others.

use std::cmp::Ordering;

use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::{AppendRequest, Epoch, LogId, SnapshotHeader, Vote};
use mokv_store::Position;

use crate::Node;

impl Node {
    /// Returns whether `request` contradicts the applied entries. If it does, the node fails.
    pub(crate) fn fail_if_append_diverges(&self, request: &AppendRequest) -> bool {
        let mut sent = request.prev_log_id.into_iter().chain(request.entries.iter().filter_map(|entry| entry.log_id));
        self.fail_if_diverged(request.vote, |applied| {
            let has_other_epoch = || self.has_other_epoch(applied.index.min(request.epochs_until), &request.epochs);
            sent.any(|entry| contradicts(entry, applied)) || (has_other_epoch() && !mutant!(AppendEpochsIgnored))
        })
    }

    /// Returns whether the snapshot of `header` contradicts the applied entries. If it does, the node fails.
    pub(crate) fn fail_if_snapshot_diverges(&self, header: &SnapshotHeader) -> bool {
        let Some(last) = header.last_log_id.filter(|_| !mutant!(SnapshotNotCompared)) else { return false };
        self.fail_if_diverged(header.vote, |applied| {
            contradicts(last, applied) || self.has_other_epoch(applied.index.min(last.index), &header.epochs)
        })
    }

    /// Returns whether this node has applied a different entry at `index` than the leader with the given epochs.
    fn has_other_epoch(&self, index: u64, leaders_epochs: &[Epoch]) -> bool {
        let (own, _) = self.store().epochs_between(index, index);
        differ_at(index, &own, leaders_epochs)
    }

    /// Fails this node and returns `true` if the log of `leader` lacks the last entry that this node has applied.
    /// `is_missing` does that check.
    ///
    /// This node may then hold the only copy of the writes that the leader lacks. Its data directory is therefore
    /// marked unusable, so that the leader cannot overwrite those writes after a restart.
    fn fail_if_diverged(&self, leader: Option<Vote>, is_missing: impl FnOnce(Position) -> bool) -> bool {
        // Read the applied entry before this node's term. This order ensures that the term used below is not older than
        // the term in which the entry was committed.
        let Some(applied) = self.store().progress().borrow().applied else { return false };
        if !is_missing(applied) {
            return false;
        }
        // Ignore a leader from an earlier term, because it may have entries that were never committed. Raft rejects its
        // request anyway.
        let Some(leader) = leader.filter(|vote| vote.term >= self.raft().term_state().term()) else { return false };
        self.starts().refuse(&format!(
            "the cluster has lost committed writes: this node has applied entry {} of term {}, but the leader {} has a \
             different log. A voter's data directory was probably restored from a copy. Move this node's directory \
             away, and let the node join as a new member. Keep the directory, because it may have the only copy of \
             those writes. To read them, run `mokv recover` on it, and leave the other nodes as they are",
            applied.index,
            applied.term,
            self.raft().name_of(leader.node_id),
        ));
        true
    }
}

/// Returns whether two logs have different entries at `index`. Both logs must reach `index`.
///
/// Each log is given as a list of epochs, which are runs of entries written by one leader process. Terms would not be
/// enough, because the first election after a disk rollback usually reuses a term. Returns `false` if either list has
/// no epoch for `index`.
fn differ_at(index: u64, own: &[Epoch], other: &[Epoch]) -> bool {
    let id_in = |epochs: &[Epoch]| epochs.iter().rfind(|epoch| epoch.index <= index).map(|epoch| epoch.id);
    id_in(own).zip(id_in(other)).is_some_and(|(own, other)| own != other)
}

/// Returns whether the two entries cannot be in the same log, given that terms never decrease along a log.
fn contradicts(entry: LogId, applied: Position) -> bool {
    match entry.term.cmp(&applied.term) {
        Ordering::Less => entry.index >= applied.index,
        Ordering::Equal => false,
        Ordering::Greater => entry.index <= applied.index,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_contradict_if_their_terms_and_indexes_are_in_a_different_order() {
        let at = |term| [9, 10, 11].map(|index| contradicts(LogId { term, index }, Position { term: 5, index: 10 }));
        assert_eq!(at(4), [false, true, true]);
        assert_eq!(at(5), [false, false, false]);
        assert_eq!(at(6), [true, true, false]);
    }

    #[test]
    fn two_logs_differ_from_the_first_epoch_that_they_do_not_share() {
        let epochs = |starts: [(u64, u64); 2]| starts.map(|(index, id)| Epoch { index, id, ..Epoch::default() });
        let own = epochs([(3, 10), (6, 11)]);
        let first_difference = |other| (0..10).find(|index| differ_at(*index, &own, &epochs(other)));
        assert_eq!(first_difference([(3, 10), (6, 11)]), None);
        assert_eq!(first_difference([(3, 10), (6, 12)]), Some(6), "a term was reused");
        assert_eq!(first_difference([(3, 10), (5, 12)]), Some(5));
        assert_eq!(first_difference([(6, 11), (12, 13)]), None, "the other log has dropped its oldest epoch");
        assert!(!differ_at(9, &own, &[]), "the other log has no epochs yet");
    }
}
