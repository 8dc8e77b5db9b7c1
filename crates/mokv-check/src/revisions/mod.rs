//! The revision checker, which verifies a history using the revisions in its responses.
//!
//! Every write has a unique revision, and every read reports the revision it observed. This fixes the order of
//! operations, so no search is needed. The checker verifies that:
//!
//! - The revisions form a valid sequence ([`ledger`], [`adoption`]).
//! - The sequence agrees with real time ([`real_time`]).
//! - The sequence explains every response ([`timeline`], [`effect`], [`judge`]).
//! - No key or lease expires early ([`lives`]).
//! - Watchers receive every event in order ([`watches`]).
//!
//! A history that passes is strictly serializable, which rules out lost updates, write skew and all other anomalies.
//! The check takes O(n log n) time, plus one step per key for each range operation.
//!
//! # With and without commit events
//!
//! If the history has [commit events](crate::Event::Commit), the check is exact.
//!
//! Without commit events, some revisions may not appear in any response. The checker attributes these revisions to
//! writes with an unknown outcome, such as timeouts. It never rejects a valid history, but it can miss some violations:
//!
//! - Each key is considered separately, and one timed-out write may excuse several anomalies. Examples are a missing
//!   key, a skipped version or a failed comparison.
//! - A write that was applied twice can go unnoticed. It is detected only if reads observed both copies, or if there
//!   are more revisions than writes.
//! - A lost write goes unnoticed if its key is never read again and its revision is not reused.
//! - Keys that can expire, or that are modified by anything other than plain sets and deletes, are not checked. For
//!   leases and watches, only ordering is checked.

mod adoption;
mod effect;
mod judge;
mod ledger;
mod lives;
mod real_time;
mod timeline;
mod violation;
mod watches;

pub use violation::{Fact, Violation};

use crate::calls::Calls;
use crate::history::History;
use ledger::Ledger;
use lives::Lives;
use real_time::Floors;
use timeline::Timeline;

/// Statistics from a successful run of the revision checker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevisionReport {
    /// Total number of calls in the history.
    pub calls: usize,
    /// Number of calls that received a successful response.
    pub answered: usize,
    /// Number of writes whose outcome was unknown to the client.
    pub unknown: usize,
    /// Number of writes with an unknown outcome that turned out to have been applied.
    pub unknown_applied: usize,
    /// The highest revision in the history.
    pub revisions: u64,
    /// Number of revisions that the checker could not trace back to a specific write.
    pub gaps: usize,
    /// Whether the history contained commit events.
    pub commits: bool,
}

/// Checks a history for consistency, using the revisions in its responses.
///
/// # Errors
///
/// Returns the first [`Violation`] found.
pub fn check_revisions(history: &History) -> Result<RevisionReport, Violation> {
    let calls = Calls::of(history)?;
    let floors = Floors::of(&calls);
    let mut ledger = Ledger::of(history, &calls)?;
    real_time::check(&calls, &floors, &ledger)?;
    let floors = &floors.of_calls;
    let gaps = if ledger.complete { Vec::new() } else { adoption::gaps(&calls, floors, &ledger)? };
    let mut report = RevisionReport {
        calls: calls.list.len(),
        answered: calls.list.iter().filter(|call| call.answered().is_some()).count(),
        unknown: 0,
        unknown_applied: 0,
        revisions: ledger.highest,
        gaps: gaps.len(),
        commits: ledger.complete,
    };
    let timeline = Timeline::of(&calls, floors, &ledger, gaps)?;
    adoption::adopt(&calls, floors, &mut ledger, &timeline)?;
    let lives = ledger.complete.then(|| Lives::of(&calls, &ledger, &timeline));
    judge::check(&calls, &ledger, &timeline, lives.as_ref())?;
    if let Some(lives) = &lives {
        lives::check(history, &calls, &timeline, lives)?;
    }
    watches::check(&calls, &ledger, &timeline, lives.as_ref())?;
    for (place, call) in calls.list.iter().enumerate() {
        if call.is_unknown() && call.may_write() {
            report.unknown += 1;
            report.unknown_applied += usize::from(ledger.revision_of(place).is_some());
        }
    }
    Ok(report)
}
