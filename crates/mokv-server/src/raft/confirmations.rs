//! Tracks which members have accepted this node as their leader since a linearizable read began.
//!
//! openraft 0.10.0-alpha.37 tracks this too, but credits an acknowledgement with the send time of the *latest* request
//! that ends at the same log entry. That request may be unanswered. An old acknowledgement can then confirm a read on a
//! leader that has been deposed. openraft 0.10.2 corrects this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use super::types::NodeId;

/// The leader's term and the current read round, taken before a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stamp {
    pub(super) term: u64,
    pub(super) round: u64,
}

/// The stamp of the latest request that each member has accepted. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Confirmations {
    round: Arc<AtomicU64>,
    accepted: watch::Sender<BTreeMap<NodeId, Stamp>>,
}

impl Confirmations {
    /// Starts a read round and returns its number. Only requests that are sent from now on can confirm the round.
    pub(super) fn begin_round(&self) -> u64 {
        self.round.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Returns the stamp for a request that the leader of `term` is about to send.
    pub(super) fn stamp(&self, term: u64) -> Stamp {
        Stamp { term, round: self.round.load(Ordering::SeqCst) }
    }

    /// Records that `member` has answered the request with `stamp`, and knew no later term.
    pub(super) fn note(&self, member: NodeId, stamp: Stamp) {
        self.accepted.send_if_modified(|accepted| {
            let is_newer = accepted.get(&member).is_none_or(|known| *known < stamp);
            if is_newer {
                accepted.insert(member, stamp);
            }
            is_newer
        });
    }

    /// Waits until a majority of each set of `voters` has confirmed the round and term of `read`. `leader` counts
    /// without a request.
    pub(super) async fn of_majority(&self, read: Stamp, leader: NodeId, voters: &[BTreeSet<NodeId>]) {
        let is_confirmed = |accepted: &BTreeMap<NodeId, Stamp>| {
            let has_confirmed = |voter: &&NodeId| {
                **voter == leader
                    || accepted.get(voter).is_some_and(|stamp| stamp.term == read.term && stamp.round >= read.round)
            };
            voters.iter().all(|voters| 2 * voters.iter().filter(has_confirmed).count() > voters.len())
        };
        // `wait_for` can't fail, because `self` keeps the sender alive.
        drop(self.accepted.subscribe().wait_for(is_confirmed).await);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_read_needs_later_requests_of_its_term_accepted_by_each_majority() {
        let confirmations = Confirmations::default();
        let earlier = confirmations.stamp(5);
        let read = Stamp { term: 5, round: confirmations.begin_round() };
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        let is_confirmed = |voters| confirmations.of_majority(read, 1, voters).now_or_never().is_some();

        confirmations.note(2, earlier);
        confirmations.note(3, confirmations.stamp(6));
        confirmations.note(4, confirmations.stamp(5));
        assert!(!is_confirmed(&joint[..1]), "an earlier request, another term and another voter should not count");
        confirmations.note(2, confirmations.stamp(5));
        confirmations.note(2, earlier);
        assert!(is_confirmed(&joint[..1]) && !is_confirmed(&joint));
        confirmations.note(5, confirmations.stamp(5));
        assert!(is_confirmed(&joint));
    }
}
