//! Detects data directories that were rolled back or copied.
//!
//! On every start, a node increments its *incarnation* and picks a random number. It persists both before contacting
//! any peer, and keeps the most recent numbers in its [`IncarnationHistory`]. A peer that knows an earlier [`Start`]
//! checks that the history has the same number for that incarnation. A counter alone is not enough, because a stale
//! copy that restarts often would overtake the original.
//!
//! [`Starts`] combines the starts recorded in the Raft log with newer ones learned from peers. Every peer call carries
//! the sender's history and the recipient's latest known start, so each side can validate both nodes.
//!
//! Two cases are not detected here:
//!
//! - The copy only contacts peers that have not seen a newer start.
//! - The copy was taken from a running node and is started after that node stops, so it looks like a normal restart.
//!   `mokv_cluster::rejoin_check::RejoinCheck` catches this case if log entries are missing.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use mokv_base::environment::lock::Locked;
use mokv_base::types::NodeId;
pub use mokv_base::types::{HISTORY_MAX, IncarnationHistory, StaleIncarnation, Start};
use mokv_store::Store;
use tokio::sync::watch;

/// Maximum number of nodes whose latest start is remembered in memory until it is recorded in the Raft log. Without a
/// limit, requests from non-members could use unbounded memory.
const HEARD_MAX: usize = 1024;

/// Tracks the most recent start of every node, including this one, to detect nodes that run on an old copy of their
/// data. Clones are cheap and share the same state.
#[derive(Clone)]
pub struct Starts {
    inner: Arc<Inner>,
}

struct Inner {
    node_id: NodeId,
    own: IncarnationHistory,
    /// The replicated store, which holds each member's most recent start as recorded in the Raft log.
    store: Store,
    /// Recent node starts that this node knows about, but that are not yet recorded in the replicated store.
    heard: Mutex<BTreeMap<NodeId, IncarnationHistory>>,
    news: watch::Sender<u64>,
    refused: watch::Sender<Option<String>>,
}

impl Starts {
    /// Creates a tracker of node starts for the local node `node_id`. It begins with the node's own start history,
    /// `own`, and the starts recorded in `store`.
    pub fn new(node_id: NodeId, own: IncarnationHistory, store: Store) -> Self {
        let heard = Mutex::new(BTreeMap::from([(node_id, own.clone())]));
        let (news, refused) = (watch::Sender::default(), watch::Sender::default());
        Self { inner: Arc::new(Inner { node_id, own, store, heard, news, refused }) }
    }

    /// Returns this node's incarnation history.
    pub fn own(&self) -> &IncarnationHistory {
        &self.inner.own
    }

    /// Returns the most recent known process start of the given node.
    pub fn known(&self, node_id: NodeId) -> Option<Start> {
        let recorded = self.inner.store.start_of(node_id);
        let heard = self.heard().get(&node_id).map(IncarnationHistory::start);
        // Use the more recent of the two starts. If their counters are equal, prefer the one from the Raft log, because
        // all nodes agree on it.
        match (recorded, heard) {
            (Some(recorded), Some(heard)) if heard.incarnation > recorded.incarnation => Some(heard),
            (recorded, heard) => recorded.or(heard),
        }
    }

    /// Validates and remembers the incarnation history that a peer sent.
    ///
    /// # Errors
    ///
    /// Returns [`StaleIncarnation`] if the history is older than, or conflicts with, the peer's latest known
    /// incarnation.
    pub fn hear(&self, from: NodeId, incarnations: &IncarnationHistory) -> Result<(), StaleIncarnation> {
        let known = self.known(from);
        if let Some(known) = known {
            incarnations.check_after(known)?;
        }
        if known == Some(incarnations.start()) {
            return Ok(());
        }
        let mut heard = self.heard();
        if heard.len() >= HEARD_MAX {
            let is_newer = |(id, incarnations): (&NodeId, &mut IncarnationHistory)| {
                self.inner.store.start_of(*id) != Some(incarnations.start())
            };
            heard.retain(|id, incarnations| is_newer((id, incarnations)));
        }
        if heard.len() < HEARD_MAX {
            heard.insert(from, incarnations.clone());
        }
        drop(heard);
        self.inner.news.send_modify(|news| *news += 1);
        Ok(())
    }

    /// Checks that this node's start history includes `known`, the last start that peer `by` saw from this node. A
    /// conflict means that this node is running on an old copy of its data, so it is told to shut down.
    pub fn hear_of_self(&self, by: NodeId, known: Start) {
        if let Err(contradiction) = self.inner.own.check_after(known) {
            self.refuse(&old_copy(by, contradiction));
        }
    }

    /// Returns the start history of each node whose latest start is not yet recorded in the Raft log.
    pub fn unrecorded(&self) -> Vec<(NodeId, IncarnationHistory)> {
        let mut heard = self.heard();
        heard.retain(|id, incarnations| {
            let recorded = self.inner.store.start_of(*id);
            recorded.is_none_or(|recorded| recorded.incarnation < incarnations.start().incarnation)
        });
        heard.iter().map(|(id, incarnations)| (*id, incarnations.clone())).collect()
    }

    /// Returns a receiver that is notified when a peer reports a new start, which may need to be recorded in the Raft
    /// log.
    pub fn news(&self) -> watch::Receiver<u64> {
        self.inner.news.subscribe()
    }

    /// Bars this node from participating in the cluster and signals that the process must exit. Only the first reason
    /// is kept.
    pub fn refuse(&self, why: &str) {
        self.inner.refused.send_if_modified(|refused| {
            let is_first = refused.is_none();
            if is_first {
                tracing::error!(node_id = self.inner.node_id, "{why}");
                *refused = Some(why.to_owned());
            }
            is_first
        });
    }

    /// Returns a receiver that yields the reason once this node is barred from participating in the cluster.
    pub fn refused(&self) -> watch::Receiver<Option<String>> {
        self.inner.refused.subscribe()
    }

    fn heard(&self) -> MutexGuard<'_, BTreeMap<NodeId, IncarnationHistory>> {
        self.inner.heard.locked()
    }
}

impl fmt::Debug for Starts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Starts").field("own", &self.inner.own.start()).finish_non_exhaustive()
    }
}

/// Builds the error message for a node that is running on an old or duplicated data directory. `by` is the peer whose
/// records revealed the problem.
pub fn old_copy(by: NodeId, contradiction: StaleIncarnation) -> String {
    let StaleIncarnation { known, found } = contradiction;
    format!(
        "this data directory is an old copy, or another process is running on a copy of it: this node is at {found}, \
         which conflicts with {known} as seen by node {by}. {REMEDY}"
    )
}

/// Advice appended to error messages about a stale data directory.
pub const REMEDY: &str = "This node may have lost votes or acknowledged writes, so it must not vote again: move the data directory away \
     and let the node join as a new member";

#[cfg(test)]
mod tests {
    use mokv_store::{ClusterTime, Position, command};

    use super::*;

    fn incarnations(numbers: &[u64]) -> IncarnationHistory {
        numbers.iter().fold(IncarnationHistory::default(), |incarnations, number| incarnations.next(*number))
    }

    #[test]
    fn history_rejects_newer_or_conflicting_start() {
        let now = incarnations(&[11, 12, 13]);
        for (incarnation, number, is_after) in
            [(0, 0, true), (1, 11, true), (2, 12, true), (3, 13, true), (3, 99, false), (2, 99, false), (4, 14, false)]
        {
            let known = Start { incarnation, number };
            assert_eq!(now.check_after(known).is_ok(), is_after, "{known}");
        }
        // A stale copy is still detected after many restarts.
        let (mut copy, known) = (incarnations(&[11, 12]), now.start());
        for number in 100..100 + HISTORY_MAX as u64 {
            assert!(copy.check_after(known).is_err(), "{copy:?}");
            copy = copy.next(number);
        }
        assert!(IncarnationHistory::default().check_after(Start { incarnation: 1, number: 11 }).is_err());
    }

    #[test]
    fn history_is_bounded_and_round_trips() {
        let long = incarnations(&(1..100).collect::<Vec<_>>());
        assert_eq!((long.start(), long.numbers().len()), (Start { incarnation: 99, number: 99 }, HISTORY_MAX));
        assert_eq!(IncarnationHistory::from_parts(99, long.numbers().to_vec()), Some(long));
        assert_eq!(IncarnationHistory::from_parts(0, vec![]), Some(IncarnationHistory::default()));
        assert_eq!(IncarnationHistory::from_parts(1, vec![]), None);
        assert_eq!(IncarnationHistory::from_parts(1, vec![1, 2]), None);
    }

    #[test]
    fn recorded_incarnation_overrides_observed_one() {
        let store = Store::new();
        let starts = Starts::new(1, incarnations(&[5]), store.clone());
        assert_eq!(starts.known(2), None);
        starts.hear(2, &incarnations(&[11, 12])).expect("the first");
        assert_eq!(starts.known(2), Some(Start { incarnation: 2, number: 12 }));
        assert!(starts.hear(2, &incarnations(&[11])).is_err(), "an older one");
        assert!(starts.hear(2, &incarnations(&[11, 99])).is_err(), "another one");
        assert_eq!(starts.unrecorded().len(), 2);

        let record = |numbers: &[u64]| command::record_start(2, &incarnations(numbers));
        store
            .apply(Position { term: 1, index: 1 }, ClusterTime::default(), &[record(&[11, 13]), record(&[11])])
            .expect("known");
        assert_eq!(starts.known(2), Some(Start { incarnation: 2, number: 13 }), "as all nodes have it");
        assert!(starts.hear(2, &incarnations(&[11, 12])).is_err());
        starts.hear(2, &incarnations(&[11, 13, 14])).expect("the next");
        assert_eq!(starts.unrecorded().len(), 2);
        assert!(starts.refused().borrow().is_none());
    }

    #[test]
    fn node_is_barred_if_peer_knows_newer_incarnation() {
        let starts = Starts::new(1, incarnations(&[5, 6]), Store::new());
        starts.hear_of_self(2, Start { incarnation: 1, number: 5 });
        starts.hear_of_self(2, Start { incarnation: 2, number: 6 });
        assert!(starts.refused().borrow().is_none());
        starts.hear_of_self(2, Start { incarnation: 3, number: 7 });
        assert!(starts.refused().borrow().as_ref().is_some_and(|why| why.contains("old copy")));
    }
}
