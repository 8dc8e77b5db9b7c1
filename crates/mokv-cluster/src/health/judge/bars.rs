//! Keeps the leadership from returning soon to a node that was an unfit leader.

use std::collections::BTreeMap;
use std::time::Duration;

use mokv_base::types::{NodeId, Start};
use tokio::time::Instant;

use crate::health::timing::{PENALTY, PENALTY_MAX};

/// The nodes that were barred from leading. May include this node.
#[derive(Debug, Default)]
pub(in crate::health) struct Bars(BTreeMap<NodeId, Bar>);

#[derive(Debug)]
struct Bar {
    end: Instant,
    /// Identifies the node's process at the time of the bar. A restart lifts the bar.
    start: Option<Start>,
    length: Duration,
}

impl Bars {
    /// Bars the process `start` of `node`.
    pub(in crate::health) fn add(&mut self, node: NodeId, start: Option<Start>, now: Instant) {
        let length = match self.0.remove(&node).filter(|bar| now < bar.end + PENALTY_MAX) {
            None => PENALTY,
            // If the node is still barred, restart the period without doubling it. Otherwise the periods would grow
            // very long while no leader can commit, because the leadership then keeps moving between the voters.
            Some(bar) if now < bar.end && bar.start == start => bar.length,
            Some(bar) => PENALTY_MAX.min(2 * bar.length),
        };
        self.0.insert(node, Bar { end: now + length, start, length });
    }

    /// Returns whether the process `start` of `node` is barred.
    pub(super) fn has(&self, node: NodeId, start: Option<Start>, now: Instant) -> bool {
        self.0.get(&node).is_some_and(|bar| now < bar.end && bar.start == start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_doubles_only_after_it_has_expired() {
        let (mut bars, now) = (Bars::default(), Instant::now());
        bars.add(1, None, now);
        bars.add(1, None, now);
        assert!(bars.has(1, None, now) && !bars.has(1, None, now + PENALTY), "renewing the bar has lengthened it");
        bars.add(1, None, now + PENALTY);
        assert!(bars.has(1, None, now + 2 * PENALTY), "the relapse has not doubled the bar");
        assert!(!bars.has(1, Some(Start { incarnation: 2, number: 7 }), now + PENALTY), "the node has restarted");
    }
}
