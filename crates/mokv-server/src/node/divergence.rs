//! Detects a leader whose log lacks an entry that this node has applied.
//!
//! Raft rules this out, unless a voter's disk was rolled back and the startup check missed it. openraft assumes that
//! committed entries match, so this node would continue the leader's log and serve different data than the others.

use std::cmp::Ordering;

use mokv_proto::internal::{AppendRequest, LogId};

use super::Node;
use crate::store::Position;

impl Node {
    /// Returns whether `request` contradicts the applied entries. If it does, the node fails.
    ///
    /// The data directory may hold the only copy of the lost writes. It is marked unusable, because the leader could
    /// overwrite them with a snapshot after a restart.
    pub(super) fn fail_if_diverged(&self, request: &AppendRequest) -> bool {
        // Read the applied entry before the term, so that the term is at least that of the leader that committed it.
        let Some(applied) = self.store().progress().borrow().applied else { return false };
        let mut sent = request.prev_log_id.into_iter().chain(request.entries.iter().filter_map(|entry| entry.log_id));
        let Some(entry) = sent.find(|entry| contradicts(*entry, applied)) else { return false };
        // An outdated leader may have entries that were never committed. Raft rejects its request.
        let Some(leader) = request.vote.filter(|vote| vote.term >= self.raft().term_state().term()) else {
            return false;
        };
        self.starts().refuse(&format!(
            "the cluster has lost committed writes: this node has applied entry {} of term {}, but the leader {} has \
             entry {} of term {}. A voter's data directory was probably restored from a copy. Move this node's directory \
             away, and let the node join as a new member. Keep the directory, because it may have the only copy of \
             those writes. To read them, run `mokv recover` on it, and leave the other nodes as they are",
            applied.index,
            applied.term,
            self.raft().name_of(leader.node_id),
            entry.index,
            entry.term,
        ));
        true
    }
}

/// Returns whether no log can contain both entries. Terms never decrease along a log.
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
}
