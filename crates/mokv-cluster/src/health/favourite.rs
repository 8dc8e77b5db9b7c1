//! Avoids split votes during fast failover by having each node support only one candidate at a time. A split vote would
//! delay the failover by a full election timeout.

use mokv_raft::types::NodeId;
use tokio::time::Instant;

use super::timing::ASK_TIMEOUT;

/// Tracks the candidate that this node currently supports.
#[derive(Debug)]
pub(super) struct Favourite {
    me: NodeId,
    /// The supported candidate, which may be this node, and the time at which it was chosen.
    decided: Option<(NodeId, Instant)>,
    /// The time at which this node last requested pre-votes. If two nodes compete, the lower node ID wins.
    asking: Option<Instant>,
}

impl Favourite {
    pub(super) fn new(me: NodeId) -> Self {
        Self { me, decided: None, asking: None }
    }

    fn decided(&self, now: Instant) -> Option<NodeId> {
        self.decided.filter(|(_, since)| now - *since < ASK_TIMEOUT).map(|(node, _)| node)
    }

    /// Decides whether to grant `candidate` a pre-vote. If it is granted, other candidates are rejected for a short
    /// time.
    ///
    /// `is_ahead` is `true` if the candidate's log is newer than this node's. Such a candidate would never vote for
    /// this node, so this node abandons its own campaign.
    pub(super) fn is(&mut self, candidate: NodeId, is_ahead: bool, now: Instant) -> bool {
        let is_asking = self.asking.is_some_and(|since| now - since < ASK_TIMEOUT);
        let is_it = match self.decided(now) {
            Some(decided) => decided == candidate,
            None => !is_asking || is_ahead || candidate < self.me,
        };
        if is_it {
            self.decided = Some((candidate, now));
        }
        is_it
    }

    /// Returns whether this node may request pre-votes. It may not while it supports another candidate.
    pub(super) fn may_ask(&mut self, now: Instant) -> bool {
        let may_ask = self.decided(now).is_none_or(|decided| decided == self.me);
        self.asking = may_ask.then_some(now);
        may_ask
    }

    /// Returns whether this node may start an election after winning the pre-vote. If so, other candidates are rejected
    /// for a short time.
    pub(super) fn may_stand(&mut self, now: Instant) -> bool {
        let me = self.me;
        let may_stand = self.decided(now).is_none_or(|decided| decided == me);
        if may_stand {
            self.decided = Some((me, now));
        }
        may_stand
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_node_id_wins_a_tie() {
        let now = Instant::now();
        let (mut one, mut two) = (Favourite::new(1), Favourite::new(2));
        assert!(one.may_ask(now) && two.may_ask(now));
        assert!(two.is(1, false, now) && !one.is(2, false, now));
        assert!(one.may_stand(now) && !two.may_stand(now) && !two.may_ask(now));
        let later = now + ASK_TIMEOUT;
        assert!(two.may_ask(later) && one.is(2, false, later) && two.may_stand(later), "the first one has failed");
    }

    #[test]
    fn first_supported_candidate_keeps_priority() {
        let now = Instant::now();
        let (mut one, mut two) = (Favourite::new(1), Favourite::new(2));
        assert!(two.may_ask(now) && one.is(2, false, now) && two.may_stand(now));
        assert!(!one.may_ask(now) && !one.may_stand(now));
        assert!(!two.is(1, false, now));
    }

    #[test]
    fn the_longer_log_goes_first() {
        let now = Instant::now();
        let mut one = Favourite::new(1);
        assert!(one.may_ask(now) && one.is(2, true, now) && !one.may_stand(now));
    }
}
