//! Matches revisions of unknown origin with the calls that could have created them.
//!
//! For example, two deletes of the same key time out, and the key disappears at revision 7. No client knows which
//! delete succeeded, so the checker may pick either one. Each call can be matched with at most one revision.

use std::collections::{BTreeMap, BTreeSet};

use super::effect::effect;
use super::ledger::{Ledger, Write};
use super::lives::Lives;
use super::real_time::Floor;
use super::timeline::Timeline;
use super::violation::{Violation, describe};
use crate::calls::{Call, Calls, Changes, Fate};
use crate::op::{Op, Set};

/// Returns the gaps in ascending order. A gap is a revision that no known write accounts for.
///
/// A write that timed out or a key that expired can each explain one gap. Returns a violation if a gap is left
/// unexplained.
pub(super) fn gaps(calls: &Calls<'_>, floors: &[Floor], ledger: &Ledger<'_>) -> Result<Vec<u64>, Violation> {
    // Collect a lower bound for the revision of each write with an unknown outcome. For example, a write that started
    // after revision 5 was acknowledged can only have created revision 6 or later.
    let mut loose: Vec<u64> = ledger.loose(calls).into_iter().map(|place| floors[place].revision).collect();
    // An expiring key also creates a revision. Count each key written with a TTL or lease as one more possible write.
    for (call, floor) in calls.list.iter().zip(floors).filter(|(call, _)| !matches!(call.fate, Fate::Failed)) {
        loose.extend(std::iter::repeat_n(floor.revision, call.expiring_writes()));
    }
    loose.sort_unstable();
    let mut gaps = Vec::new();
    for gap in ledger.gaps() {
        gaps.push(gap);
        // Check that there are enough writes to explain the missing revisions so far. For example, if revisions 4 and 7
        // are missing, at least two writes must have started in time to create revision 7.
        //
        // Comparing counts is enough, because a write that started in time for one revision is also in time for all
        // later ones (Hall's theorem).
        if loose.partition_point(|floor| *floor < gap) < gaps.len() {
            return Err(Violation::Gap { revision: gap, highest: ledger.highest });
        }
    }
    Ok(gaps)
}

/// Finds a plausible call for each commit whose origin is still unknown.
///
/// Most commits are easy to trace, because every set writes a unique value. Deletes, increments and `keep_value` writes
/// carry no such value. If one of them times out, this function matches it to a commit by comparing their changes.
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

/// Returns `true` if `call` could be the write that created `revision`. `found` holds the changes committed at that
/// revision.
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
        // Revoking a lease deletes its keys, but the exact keys are unknown here. Fall back to a weaker check: the
        // commit must contain only deletes, and each key must appear in a set request with this lease.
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

/// Pairs each commit with a call that could have produced it, using each call at most once. This is the standard
/// augmenting-path algorithm for bipartite matching.
struct Matching {
    /// For each commit to be matched, the indices of the calls that could have produced it.
    fitting: Vec<Vec<usize>>,
    /// The matches made so far, as a map from call index to commit index.
    taken: BTreeMap<usize, usize>,
}

impl Matching {
    /// Assigns a call to the commit at index `orphan`. Returns `false` if no assignment is possible.
    fn place(&mut self, orphan: usize, tried: &mut BTreeSet<usize>) -> bool {
        let free = self.fitting[orphan].iter().find(|call| !self.taken.contains_key(call));
        if let Some(&call) = free {
            self.taken.insert(call, orphan);
            return true;
        }
        // All suitable calls are already matched to other commits. Try to free one of them by finding a different call
        // for its commit.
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
