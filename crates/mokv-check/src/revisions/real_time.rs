//! Checks that the order of revisions agrees with real time.
//!
//! The *floor* of a call is the highest revision that any client had received before the call started. There are three
//! rules:
//!
//! - A linearizable read must observe its floor or a later revision.
//! - A read that allows stale data uses an earlier floor. With a staleness limit of 5 s, it uses the floor from 5 s
//!   before the read started.
//! - A write must create a revision above its floor, even if its outcome is unknown.
//!
//! The last rule also catches reads and watches that see the future. For example, a read returns revision 7 before the
//! write of revision 6 has started. The write's floor is then 7, so revision 6 breaks the rule.

use super::ledger::Ledger;
use super::violation::Violation;
use crate::calls::{Call, Calls};
use crate::op::{Consistency, Read};

/// The highest revision that any client had received by a given time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Floor {
    pub(super) revision: u64,
    /// ID of the call or watch that received the revision. Only valid if `revision` is greater than 0.
    pub(super) by: u64,
}

/// Tracks the highest revision received by any client over time.
pub(super) struct Floors {
    /// One `(time, revision)` entry for each time that the highest revision seen by clients increased. Sorted by time.
    steps: Vec<(u64, Floor)>,
    /// For each call in [`Calls::list`], the highest revision that any client had received before the call started.
    pub(super) of_calls: Vec<Floor>,
}

impl Floors {
    pub(super) fn of(calls: &Calls<'_>) -> Self {
        let answers = calls.list.iter().filter_map(|call| {
            let (revision, at) = (call.answered()?.revision?, call.returned?);
            Some((at, Floor { revision, by: call.id }))
        });
        let told = calls.watches.iter().flat_map(|watching| {
            let floor = |revision| Floor { revision, by: watching.id };
            watching.seen.iter().map(move |(at, seen)| (*at, floor(seen.revision)))
        });
        let mut moments: Vec<(u64, Floor)> = answers.chain(told).collect();
        moments.sort_by_key(|(at, floor)| (*at, floor.revision));
        let mut floors = Self { steps: Vec::new(), of_calls: Vec::new() };
        for (at, floor) in moments {
            if floors.steps.last().map_or(0, |(_, last)| last.revision) < floor.revision {
                floors.steps.push((at, floor));
            }
        }
        floors.of_calls = calls.list.iter().map(|call| floors.at(call.at)).collect();
        floors
    }

    /// Returns the highest revision that any client received strictly before `time`.
    ///
    /// Responses at exactly `time` are excluded, because events in the same microsecond could have happened in either
    /// order.
    pub(super) fn at(&self, time: u64) -> Floor {
        let before = self.steps.partition_point(|(at, _)| *at < time);
        before.checked_sub(1).map_or_else(Floor::default, |last| self.steps[last].1)
    }
}

/// Checks that revisions agree with real time. For example, a write that starts after a client has seen revision 7 must
/// get revision 8 or higher. Calls with an unknown revision are skipped.
pub(super) fn check(calls: &Calls<'_>, floors: &Floors, ledger: &Ledger<'_>) -> Result<(), Violation> {
    for (place, (call, floor)) in calls.list.iter().zip(&floors.of_calls).enumerate() {
        if let Some(revision) = ledger.revision_of(place) {
            check_write(call, revision, *floor)?;
        } else if let Some(revision) = call.answered().and_then(|answered| answered.revision) {
            check_view(calls, floors, call, revision, *floor)?;
        }
    }
    for watching in calls.watches.iter().filter(|watching| !watching.watch.local && watching.watch.start_revision == 0)
    {
        let floor = floors.at(watching.at);
        if let Some((_, seen)) = watching.seen.first().filter(|(_, seen)| seen.revision < floor.revision) {
            return Err(stale(watching.id, seen.revision, floor));
        }
    }
    Ok(())
}

fn check_write(call: &Call<'_>, revision: u64, floor: Floor) -> Result<(), Violation> {
    if revision == 0 {
        return Err(Violation::RevisionZero { call: Some(call.id) });
    }
    if revision <= floor.revision {
        return Err(Violation::BeforeItsCall { call: call.id, revision, floor: floor.revision, by: floor.by });
    }
    Ok(())
}

/// Checks that a read is as fresh as its consistency level requires.
///
/// This also covers writes that changed nothing, such as a delete of a missing key. They must be as fresh as a
/// linearizable read.
fn check_view(
    calls: &Calls<'_>,
    floors: &Floors,
    call: &Call<'_>,
    revision: u64,
    floor: Floor,
) -> Result<(), Violation> {
    let Read { consistency, min_revision, max_staleness_ms, at_revision } = call.op.read().unwrap_or_default();
    if at_revision > 0 {
        return match revision == at_revision {
            true => Ok(()),
            false => Err(Violation::OtherRevision { call: call.id, revision, asked: at_revision }),
        };
    }
    if revision < min_revision {
        return Err(Violation::BelowMinimum { call: call.id, revision, min_revision });
    }
    let floor = match consistency {
        Consistency::Linearizable | Consistency::Lease => floor,
        Consistency::Local if max_staleness_ms == 0 => return Ok(()),
        Consistency::Local => floors.at(call.at.saturating_sub(calls.clocks.most(max_staleness_ms))),
    };
    if revision < floor.revision {
        return Err(stale(call.id, revision, floor));
    }
    Ok(())
}

fn stale(call: u64, revision: u64, floor: Floor) -> Violation {
    Violation::Stale { call, revision, floor: floor.revision, by: floor.by }
}
