//! Tracks suspected nodes and the deadlines at which they are declared dead.
//!
//! As described in the Lifeguard paper, the timeout starts long because the reporting node may itself be faulty. The
//! timeout then shrinks logarithmically as more nodes confirm the suspicion.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::wire::Text;

/// Parameters of the timeout after which a suspected node is declared dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Patience {
    /// Timeout once enough peers have confirmed the suspicion.
    pub(super) min: Duration,
    /// Timeout while no peer has confirmed the suspicion.
    pub(super) max: Duration,
    /// Number of confirmations needed to reduce the timeout to its minimum.
    pub(super) expected: u32,
}

impl Patience {
    /// Computes the suspicion timeout parameters for a cluster of the given size.
    pub(super) fn new(mult: u32, max_mult: u32, probe_interval: Duration, nodes: usize) -> Self {
        let scale = (nodes.max(1) as f64).log10().max(1.0);
        let min = probe_interval.mul_f64(f64::from(mult) * scale);
        // Don't wait for confirmations if the cluster has too few nodes to provide them. The suspect and the node that
        // reported it can't confirm, which leaves `nodes - 2` candidates.
        let expected = mult.saturating_sub(2);
        let others = nodes.saturating_sub(2);
        let expected = if others < expected as usize { 0 } else { expected };
        Self { min, max: min * max_mult, expected }
    }

    /// Returns the suspicion timeout for the given number of confirmations.
    pub(super) fn timeout(&self, confirmations: u32) -> Duration {
        if confirmations >= self.expected {
            return self.min;
        }
        let share = f64::from(confirmations + 1).ln() / f64::from(self.expected + 1).ln();
        (self.max - (self.max - self.min).mul_f64(share)).max(self.min)
    }
}

/// Timeout state of one suspected node.
#[derive(Debug)]
struct Suspicion {
    since: Duration,
    patience: Patience,
    /// Names of all nodes that reported the suspicion, including the original reporter.
    accusers: BTreeSet<Text>,
}

impl Suspicion {
    fn confirmations(&self) -> u32 {
        u32::try_from(self.accusers.len() - 1).unwrap_or(u32::MAX)
    }

    fn deadline(&self) -> Duration {
        self.since + self.patience.timeout(self.confirmations())
    }
}

/// The set of currently suspected nodes.
///
/// Invariant: `deadlines` contains exactly one entry for each node in `by_node`, with that node's current deadline.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    by_node: BTreeMap<Text, Suspicion>,
    deadlines: BTreeSet<(Duration, Text)>,
}

impl Suspicions {
    /// Starts the suspicion timer for `node`, which must not already be suspected.
    pub(super) fn begin(&mut self, now: Duration, node: Text, accuser: Text, patience: Patience) {
        debug_assert!(!self.by_node.contains_key(&node), "the node is already suspected");
        let suspicion = Suspicion { since: now, patience, accusers: BTreeSet::from([accuser]) };
        self.deadlines.insert((suspicion.deadline(), node.clone()));
        self.by_node.insert(node, suspicion);
    }

    /// Returns `true` if `node` is currently suspected.
    pub(super) fn contains(&self, node: &Text) -> bool {
        self.by_node.contains_key(node)
    }

    /// Records that `accuser` also suspects `node`, which shortens the suspicion timeout.
    ///
    /// Returns `false` if the node is not suspected, the accuser was already counted, or no more confirmations are
    /// needed.
    pub(super) fn confirm(&mut self, node: &Text, accuser: &Text) -> bool {
        let Some(suspicion) = self.by_node.get_mut(node) else { return false };
        if suspicion.confirmations() >= suspicion.patience.expected || suspicion.accusers.contains(accuser) {
            return false;
        }
        self.deadlines.remove(&(suspicion.deadline(), node.clone()));
        suspicion.accusers.insert(accuser.clone());
        self.deadlines.insert((suspicion.deadline(), node.clone()));
        true
    }

    /// Cancels the suspicion timer of a node that has refuted the suspicion or has been declared dead.
    pub(super) fn end(&mut self, node: &Text) {
        if let Some(suspicion) = self.by_node.remove(node) {
            self.deadlines.remove(&(suspicion.deadline(), node.clone()));
        }
        debug_assert_eq!(self.by_node.len(), self.deadlines.len());
    }

    /// Returns a node whose suspicion timeout has expired, if there is one.
    pub(super) fn expired(&self, now: Duration) -> Option<Text> {
        self.deadlines.first().filter(|(deadline, _)| *deadline <= now).map(|(_, node)| node.clone())
    }

    /// Returns the earliest suspicion deadline, or `None` if no node is suspected.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Extends all suspicion deadlines by the given duration.
    pub(super) fn postpone(&mut self, by: Duration) {
        for suspicion in self.by_node.values_mut() {
            suspicion.since += by;
        }
        self.deadlines = self.by_node.iter().map(|(node, suspicion)| (suspicion.deadline(), node.clone())).collect();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn seconds(n: f64) -> Duration {
        Duration::from_secs_f64(n)
    }

    /// Asserts that two durations differ by less than a microsecond, to allow for floating-point rounding.
    fn assert_close(a: Duration, b: Duration) {
        assert!(a.abs_diff(b) < Duration::from_micros(1), "{a:?} != {b:?}");
    }

    #[test]
    fn suspicion_timeout_grows_with_cluster_size() {
        let patience = |nodes| Patience::new(4, 6, SECOND, nodes);
        assert_eq!(patience(1), Patience { min: 4 * SECOND, max: 24 * SECOND, expected: 0 });
        assert_eq!(patience(3), Patience { min: 4 * SECOND, max: 24 * SECOND, expected: 0 });
        assert_eq!(patience(4), Patience { min: 4 * SECOND, max: 24 * SECOND, expected: 2 });
        assert_eq!(patience(10), Patience { min: 4 * SECOND, max: 24 * SECOND, expected: 2 });
        assert_close(patience(100).min, 8 * SECOND);
        assert_close(patience(100).max, 48 * SECOND);
    }

    #[test]
    fn confirmations_shorten_timeout() {
        let patience = Patience { min: 4 * SECOND, max: 24 * SECOND, expected: 2 };
        assert_eq!(patience.timeout(0), 24 * SECOND);
        assert_close(patience.timeout(1), seconds(24.0 - 20.0 * 2f64.ln() / 3f64.ln()));
        assert_eq!(patience.timeout(2), 4 * SECOND);
        assert_eq!(patience.timeout(3), 4 * SECOND);
        // If no confirmations are expected, the minimum timeout applies from the start.
        assert_eq!(Patience { expected: 0, ..patience }.timeout(0), 4 * SECOND);
    }

    #[test]
    fn duplicate_and_excess_confirmations_are_ignored() {
        let (node, text) = (Text::from("n"), |t: &str| Text::from(t));
        let mut suspicions = Suspicions::default();
        assert!(!suspicions.confirm(&node, &text("a")));
        suspicions.begin(SECOND, node.clone(), text("a"), Patience { min: 4 * SECOND, max: 24 * SECOND, expected: 2 });
        assert_eq!(suspicions.next_deadline(), Some(25 * SECOND));
        assert!(!suspicions.confirm(&node, &text("a")), "the first accuser should not count as a confirmation");
        assert!(suspicions.confirm(&node, &text("b")));
        assert!(!suspicions.confirm(&node, &text("b")));
        assert!(suspicions.confirm(&node, &text("c")));
        assert!(!suspicions.confirm(&node, &text("d")), "excess confirmations should be ignored");
        assert_eq!(suspicions.next_deadline(), Some(5 * SECOND));
        assert_eq!(suspicions.expired(seconds(4.9)), None);
        assert_eq!(suspicions.expired(5 * SECOND), Some(node.clone()));
        suspicions.postpone(SECOND);
        assert_eq!(suspicions.expired(5 * SECOND), None);
        assert_eq!(suspicions.next_deadline(), Some(6 * SECOND));
        suspicions.end(&node);
        assert_eq!(suspicions.next_deadline(), None);
    }

    proptest! {
        /// For any cluster size, the suspicion timeout stays between `min` and `max` and never increases with more
        /// confirmations.
        #[test]
        fn timeouts_fall_and_stay_within_their_bounds(
            nodes in 1usize..2_000_000, mult in 1u32..20, max_mult in 1u32..20, interval_ms in 1u64..10_000,
        ) {
            let patience = Patience::new(mult, max_mult, Duration::from_millis(interval_ms), nodes);
            let mut last = patience.max;
            for confirmations in 0..mult + 3 {
                let timeout = patience.timeout(confirmations);
                prop_assert!(patience.min <= timeout && timeout <= last, "{confirmations}: {timeout:?} of {patience:?}");
                last = timeout;
            }
            prop_assert_eq!(patience.timeout(patience.expected), patience.min);
            if patience.expected > 0 {
                prop_assert_eq!(patience.timeout(0), patience.max);
            }
        }
    }
}
