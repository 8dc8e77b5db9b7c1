//! Runs the revision checker and the value checker, and combines their results.

use crate::counters::check_counters;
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

/// Checks the values and counters of a history that has no revisions. Returns the verdict and a summary to print.
pub fn check_without_revisions(history: &History, limits: Limits) -> (Ruling, String) {
    match (check_values(history, limits), check_counters(history)) {
        (Err(ValueViolation::Malformed(malformed)), _) => (Ruling::Malformed, malformed.to_string()),
        (Err(violation), _) => (Ruling::Illegal, violation.to_string()),
        (_, Err(violation)) => (Ruling::Illegal, violation.to_string()),
        (Ok(values), _) if !values.gave_up.is_empty() => (Ruling::GaveUp, format!("gave up on {:?}", values.gave_up)),
        (Ok(ValueReport { calls, keys, .. }), Ok(counted)) => {
            (Ruling::Legal, format!("{calls} calls on {keys} plain keys, and {counted} calls on counters"))
        }
    }
}
