//! Works out which call created a revision when the history does not record it.
//!
//! Such a revision must come from a call with an unknown outcome, such as a write that timed out. No client saw which
//! call it really was, so it is enough to find a different plausible call for each revision.

use std::collections::{BTreeMap, BTreeSet};

use super::effect::effect;
use super::ledger::{Ledger, Write};
use super::lives::Lives;
use super::real_time::Floor;
use super::timeline::Timeline;
use super::violation::{Violation, describe};
use crate::calls::{Call, Calls, Changes, Fate};
use crate::op::{Op, Set};

/// Returns the gaps in the history, in ascending order. A gap is a revision with no known write. Fails unless each gap
/// can be matched to its own call with an unknown outcome, such as a write that timed out.
///
/// A call is a candidate for every gap above the highest revision that was acknowledged before the call started.
/// Candidates for one gap are thus also candidates for all later gaps. It is therefore enough to check that the first
/// gap has at least one candidate, the second at least two, and so on (Hall's theorem).
pub(super) fn gaps(calls: &Calls<'_>, floors: &[Floor], ledger: &Ledger<'_>) -> Result<Vec<u64>, Violation> {
    let mut loose: Vec<u64> = ledger.loose(calls).into_iter().map(|place| floors[place].revision).collect();
    // Count each write with a TTL or lease as a possible cause of one more revision, because the key's expiry also
    // creates a revision.
    for (call, floor) in calls.list.iter().zip(floors).filter(|(call, _)| !matches!(call.fate, Fate::Failed)) {
        loose.extend(std::iter::repeat_n(floor.revision, call.expiring_writes()));
    }
    loose.sort_unstable();
    let mut gaps = Vec::new();
    for gap in ledger.gaps() {
        gaps.push(gap);
        if loose.partition_point(|floor| *floor < gap) < gaps.len() {
            return Err(Violation::Gap { revision: gap, highest: ledger.highest });
        }
    }
    Ok(gaps)
}

/// Finds a plausible call for each commit whose origin is unknown. The candidates are the calls with an unknown
/// outcome, such as writes that timed out.
///
/// Most commits can be traced to their call by the unique value they wrote. Deletes, increments and writes with
/// `keep_value` have no such value, so they are matched here.
///
/// Taking the first free candidate would work for plain deletes, which also match every later deletion of their key. A
/// transaction's effect depends on the state, however, so an earlier choice may have to be undone. This function
/// therefore uses bipartite matching with augmenting paths, which finds a solution whenever one exists.
pub(super) fn adopt<'a>(
    calls: &Calls<'a>,
    floors: &[Floor],
    ledger: &mut Ledger<'a>,
    timeline: &Timeline<'a>,
) -> Result<(), Violation> {
    let lives = Lives::of(calls, ledger, timeline);
    let is_orphan = |write: &&Write<'_>| write.call.is_none() && !write.by_time;
    let writes = ledger.writes.iter().filter(|(_, write)| is_orphan(write));
    let orphans: Vec<(u64, &Changes<'_>)> = writes.map(|(revision, write)| (*revision, &write.changes)).collect();
    let loose = ledger.loose(calls);
    let fitting = |(revision, changes): &(u64, &Changes<'_>)| -> Vec<usize> {
        let fits = |place: &&usize| {
            let call = &calls.list[**place];
            let touches = || changes.keys().next().is_some_and(|key| call.may_touch(key));
            floors[**place].revision < *revision
                && touches()
                && may_be(call, calls, timeline, &lives, *revision, changes)
        };
        loose.iter().filter(fits).copied().collect()
    };
    let mut matching = Matching { fitting: orphans.iter().map(fitting).collect(), taken: BTreeMap::new() };
    for (orphan, (revision, changes)) in orphans.iter().enumerate() {
        if !matching.place(orphan, &mut BTreeSet::new()) {
            return Err(Violation::Nobody { revision: *revision, changes: describe(changes) });
        }
    }
    let found: Vec<(u64, usize)> = matching.taken.iter().map(|(call, orphan)| (orphans[*orphan].0, *call)).collect();
    for (revision, place) in found {
        ledger.settle(revision, place);
    }
    Ok(())
}

/// Returns `true` if `call` could have produced the changes `found` at `revision`.
fn may_be<'a>(
    call: &Call<'a>,
    calls: &Calls<'a>,
    timeline: &Timeline<'a>,
    lives: &Lives<'a>,
    revision: u64,
    found: &Changes<'_>,
) -> bool {
    match (effect(call, timeline, Some(lives), revision), call.op) {
        (Some(effect), _) => effect == *found,
        // The keys attached to this lease are not known exactly, because some writes have not been traced to a call.
        // Accept the revocation as a match if each deleted key could have been attached to the lease.
        (None, Op::RevokeLease { lease }) => {
            found.iter().all(|(key, value)| value.is_none() && may_have(calls, key, *lease))
        }
        (None, _) => timeline.complete,
    }
}

/// Returns `true` if any call in the history attaches `key` to `lease`.
fn may_have(calls: &Calls<'_>, key: &str, lease: u64) -> bool {
    let is_it = |set: &Set| set.key == key && set.lease == lease;
    calls.list.iter().any(|call| call.sets().into_iter().any(is_it))
}

/// Pairs each commit of unknown origin with a call that could have produced it. This is a bipartite matching, built one
/// commit at a time.
struct Matching {
    /// For each commit to be matched, the indices of the calls that could have produced it.
    fitting: Vec<Vec<usize>>,
    /// Maps each assigned call to the index of its commit.
    taken: BTreeMap<usize, usize>,
}

impl Matching {
    /// Finds a call for the commit at index `orphan`. If all candidate calls are taken, tries to free one by matching
    /// its commit with a different call. Returns `false` if no call can be freed.
    fn place(&mut self, orphan: usize, tried: &mut BTreeSet<usize>) -> bool {
        let free = self.fitting[orphan].iter().find(|call| !self.taken.contains_key(call));
        if let Some(&call) = free {
            self.taken.insert(call, orphan);
            return true;
        }
        for at in 0..self.fitting[orphan].len() {
            let call = self.fitting[orphan][at];
            if tried.insert(call) && self.place(self.taken[&call], tried) {
                self.taken.insert(call, orphan);
                return true;
            }
        }
        false
    }
}
