//! Incarnations, which distinguish successive runs of the same node. See `mokv_raft::identity::incarnation`
//! for how they are used.

use std::fmt;

use crate::environment::mutants::mutant;

/// Maximum number of its own recent starts that a node remembers.
///
/// Peers check this history to detect an old copy of a data directory. If the last start that a peer saw has dropped
/// out of the history, the peer accepts the node without the check.
pub const HISTORY_MAX: usize = 32;

/// Identifies one run of a node's process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Start {
    /// A counter that is incremented each time the node starts. It is 0 if no start has been recorded yet.
    pub incarnation: u64,
    /// A random number chosen at startup. It distinguishes two runs that started from copies of the same data
    /// directory.
    pub number: u64,
}

impl fmt::Display for Start {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "incarnation {} (start {:016x})", self.incarnation, self.number)
    }
}

/// A node's start history: how many times it has started, and a random number that identifies each recent start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IncarnationHistory {
    incarnation: u64,
    /// The random numbers that the node picked at its recent starts, oldest first. The last one identifies the current
    /// run.
    numbers: Vec<u64>,
}

/// Error returned when a node's start history contradicts a start that was seen earlier. This means that the node's
/// data directory was rolled back or copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{found} is older than or conflicts with the previously seen {known}")]
pub struct StaleIncarnation {
    /// The most recent start that was previously seen from this node.
    pub known: Start,
    /// The stale or conflicting incarnation.
    pub found: Start,
}

impl IncarnationHistory {
    /// Rebuilds a start history from the start counter, `incarnation`, and the random numbers of the recent starts,
    /// oldest first.
    ///
    /// Returns `None` if there are more numbers than starts, or if there are starts but no numbers.
    pub fn from_parts(incarnation: u64, mut numbers: Vec<u64>) -> Option<Self> {
        if numbers.len() as u64 > incarnation || (numbers.is_empty() && incarnation > 0) {
            return None;
        }
        let older = numbers.len().saturating_sub(HISTORY_MAX);
        Some(Self { incarnation, numbers: numbers.split_off(older) })
    }

    /// Returns a copy of the history with one more node start added. `number` is the random number that identifies the
    /// new start.
    pub fn next(&self, number: u64) -> Self {
        let older = (self.numbers.len() + 1).saturating_sub(HISTORY_MAX);
        let numbers = self.numbers.iter().skip(older).copied().chain([number]).collect();
        Self { incarnation: self.incarnation + 1, numbers }
    }

    /// Returns the current incarnation.
    pub fn start(&self) -> Start {
        Start { incarnation: self.incarnation, number: self.numbers.last().copied().unwrap_or_default() }
    }

    /// Returns the random numbers that the node picked at its recent starts, oldest first.
    pub fn numbers(&self) -> &[u64] {
        &self.numbers
    }

    /// Checks that the current incarnation is either `known` or a successor of it.
    ///
    /// # Errors
    ///
    /// Returns [`StaleIncarnation`] if the current incarnation is older than `known`, or if the two histories have
    /// diverged.
    pub fn check_after(&self, known: Start) -> Result<(), StaleIncarnation> {
        let back = self.incarnation.checked_sub(known.incarnation);
        let number = |back: u64| self.numbers.iter().nth_back(usize::try_from(back).ok()?).copied();
        let is_after = match back {
            _ if mutant!(IncarnationIgnored) => true,
            None => false,
            // Accept the node if the random numbers cannot be compared. This happens if no earlier start is known, or
            // if the known start is too old to be in the history.
            Some(_) if known.incarnation == 0 => true,
            Some(back) => number(back).is_none_or(|number| number == known.number),
        };
        if is_after { Ok(()) } else { Err(StaleIncarnation { known, found: self.start() }) }
    }
}
