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

/// Returns the revisions that have no known write ("gaps"), in ascending order.
///
/// Each gap needs a possible cause, such as a write that timed out. Fails if there are too few causes.
pub(super) fn gaps(calls: &Calls<'_>, floors: &[Floor], ledger: &Ledger<'_>) -> Result<Vec<u64>, Violation> {
    // Collect a lower bound for the revision of each write with an unknown outcome. For example, a write that started
    // after revision 5 was acknowledged can only have created revision 6 or later.
    let mut loose: Vec<u64> = ledger.loose(calls).into_iter().map(|place| floors[place].revision).collect();
    // A key that expires creates a revision too. Add one possible expiry for each key written with a TTL or lease.
    for (call, floor) in calls.list.iter().zip(floors).filter(|(call, _)| !matches!(call.fate, Fate::Failed)) {
        loose.extend(std::iter::repeat_n(floor.revision, call.expiring_writes()));
    }
    loose.sort_unstable();
    let mut gaps = Vec::new();
    for gap in ledger.gaps() {
        gaps.push(gap);
        // Each gap needs its own write: the third gap, for example, needs three writes that started early enough.
        // Counting is sufficient, because a write that fits one gap also fits every later gap (Hall's theorem).
        if loose.partition_point(|floor| *floor < gap) < gaps.len() {
            return Err(Violation::Gap { revision: gap, highest: ledger.highest });
        }
    }
    Ok(gaps)
}

/// Matches each commit of unknown origin with a call that could have made it, such as a delete that timed out.
///
/// Most commits contain a unique value that identifies their call. This function handles the rest: deletes, increments
/// and writes with `keep_value`.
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
        // We don't know exactly which keys the revoked lease held. Accept the match if every change deletes a key that
        // some call tried to attach to this lease.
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

/// A bipartite matching between commits and the calls that could have produced them. It is built one commit at a time,
/// using augmenting paths.
struct Matching {
    /// For each commit to be matched, the indices of the calls that could have produced it.
    fitting: Vec<Vec<usize>>,
    /// Maps each assigned call to the index of its commit.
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
        // Every candidate call is taken, so try to free one. For example, this commit needs call A, which is assigned
        // to commit 1. If call B also fits commit 1, assign B to commit 1 and use A here.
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
