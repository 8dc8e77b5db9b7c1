//! Incarnations, which distinguish successive runs of the same node. See [`incarnation`](crate::identity::incarnation)
//! for how they are used.

use std::fmt;

use crate::environment::mutants::mutant;

/// Maximum number of incarnations kept in a node's history.
///
/// If the incarnation that a peer last saw is older than this, the peer cannot verify the history and accepts the node.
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

/// A node's current incarnation and its most recent earlier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IncarnationHistory {
    incarnation: u64,
    /// The random number of each recent incarnation, oldest first. The last entry belongs to the current incarnation.
    numbers: Vec<u64>,
}

/// Error returned when a node's incarnation is older than, or conflicts with, one that was seen before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{found} is older than or conflicts with the previously seen {known}")]
pub struct StaleIncarnation {
    /// The latest incarnation previously seen for this node.
    pub known: Start,
    /// The stale or conflicting incarnation.
    pub found: Start,
}

impl IncarnationHistory {
    /// Rebuilds a history from its stored parts, with `numbers` ordered oldest first. Returns `None` if the length of
    /// `numbers` is inconsistent with `incarnation`.
    pub fn from_parts(incarnation: u64, mut numbers: Vec<u64>) -> Option<Self> {
        if numbers.len() as u64 > incarnation || (numbers.is_empty() && incarnation > 0) {
            return None;
        }
        let older = numbers.len().saturating_sub(HISTORY_MAX);
        Some(Self { incarnation, numbers: numbers.split_off(older) })
    }

    /// Returns the history extended by one new incarnation, identified by the random `number`.
    pub fn next(&self, number: u64) -> Self {
        let older = (self.numbers.len() + 1).saturating_sub(HISTORY_MAX);
        let numbers = self.numbers.iter().skip(older).copied().chain([number]).collect();
        Self { incarnation: self.incarnation + 1, numbers }
    }

    /// Returns the current incarnation.
    pub fn start(&self) -> Start {
        Start { incarnation: self.incarnation, number: self.numbers.last().copied().unwrap_or_default() }
    }

    /// Returns the random number of each recent incarnation, oldest first.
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
            // Accept the node if there is nothing to compare: either no start was recorded yet, or `known` is older
            // than the retained history.
            Some(_) if known.incarnation == 0 => true,
            Some(back) => number(back).is_none_or(|number| number == known.number),
        };
        if is_after { Ok(()) } else { Err(StaleIncarnation { known, found: self.start() }) }
    }
}
