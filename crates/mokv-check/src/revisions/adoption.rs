//! Assigns unattributed revisions to calls with an unknown outcome.
//!
//! If no response or commit event identifies the call behind a revision, it must have been a call whose outcome is
//! unknown. Any assignment that gives each such revision a different call is valid, because no client observed which
//! call it really was.

use std::collections::{BTreeMap, BTreeSet};

use super::effect::effect;
use super::ledger::{Ledger, Write};
use super::lives::Lives;
use super::real_time::Floor;
use super::timeline::Timeline;
use super::violation::{Violation, describe};
use crate::calls::{Call, Calls, Changes, Fate};
use crate::op::{Op, Set};

/// Returns the revisions that no response accounts for (gaps), in ascending order. Fails if calls with an unknown
/// outcome cannot explain all of them.
///
/// A call can fill any gap above the highest revision acknowledged before the call started. A call that fits one gap
/// therefore fits all later gaps. By Hall's theorem, an assignment exists if and only if at least n calls fit the n-th
/// gap, for every n.
pub(super) fn gaps(calls: &Calls<'_>, floors: &[Floor], ledger: &Ledger<'_>) -> Result<Vec<u64>, Violation> {
    let mut loose: Vec<u64> = ledger.loose(calls).into_iter().map(|place| floors[place].revision).collect();
    // Each write with a TTL or lease can explain one more revision, created when the key expires.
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

/// Assigns each unattributed commit to a call with an unknown outcome that could have produced it. These commits have
/// no unique value to identify the call: they are deletes, increments or `keep_value` sets.
///
/// Plain deletes can be assigned greedily in revision order, because a delete that fits one commit also fits all later
/// deletions of that key. Whether a transaction fits depends on the state, so an earlier choice may have to be revised.
/// Bipartite matching with augmenting paths finds an assignment whenever one exists.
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
        // A key's lease is unknown if its last write is unattributed. Accept the revocation if each deleted key could
        // have been attached to this lease.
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

/// A bipartite matching between unattributed commits ("orphans") and calls, built one commit at a time.
struct Matching {
    /// For each unattributed commit, the calls that could have produced it.
    fitting: Vec<Vec<usize>>,
    /// Maps each assigned call to the index of its commit.
    taken: BTreeMap<usize, usize>,
}

impl Matching {
    /// Assigns a call to the unattributed commit `orphan`, reassigning other commits if no candidate is free. Returns
    /// `false` if that is impossible.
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
