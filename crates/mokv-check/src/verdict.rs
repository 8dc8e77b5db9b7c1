//! Runs the revision checker and the value checker, and combines their results.

use crate::history::History;
use crate::revisions::{RevisionReport, Violation, check_revisions};
use crate::values::{Limits, ValueReport, ValueViolation, check_values};

/// The results of running both consistency checkers on a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The result of the revision-based checker.
    pub revisions: Result<RevisionReport, Violation>,
    /// The result of the value-based linearizability checker.
    pub values: Result<ValueReport, ValueViolation>,
}

/// The overall result of checking a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ruling {
    /// No violation was found.
    Legal,
    /// At least one checker found a violation.
    Illegal,
    /// No violation was found, but the linearizability search hit its limit for some keys.
    GaveUp,
    /// The history is internally inconsistent and could not be checked.
    Malformed,
}

impl Verdict {
    /// Combines the results of both checkers into one overall result.
    pub fn ruling(&self) -> Ruling {
        match (&self.revisions, &self.values) {
            (Err(Violation::Malformed(_)), _) | (_, Err(ValueViolation::Malformed(_))) => Ruling::Malformed,
            (Err(_), _) | (_, Err(_)) => Ruling::Illegal,
            (Ok(_), Ok(values)) if !values.gave_up.is_empty() => Ruling::GaveUp,
            (Ok(_), Ok(_)) => Ruling::Legal,
        }
    }
}

/// Checks a history with both the revision checker and the value checker.
pub fn check(history: &History, limits: Limits) -> Verdict {
    Verdict { revisions: check_revisions(history), values: check_values(history, limits) }
}
