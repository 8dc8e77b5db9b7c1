//! Determines which write created each revision. The mapping must be one-to-one.
//!
//! Some histories record the writes that each node committed. These records must cover every revision, and all nodes
//! must agree on them.
//!
//! Other histories record only what the clients saw. The mapping is then inferred from the responses to writes and
//! reads. A revision whose write remains unknown is called a *gap*.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::violation::{Violation, describe};
use crate::answer::{Answer, Pair, TxnDone, TxnResult};
use crate::calls::{Calls, Changes, Fate, changes_of};
use crate::history::{Event, History};
use crate::op::{Delete, Op, Set, Txn, TxnOp};

/// The write that created one revision.
pub(super) struct Write<'a> {
    /// The changes made at this revision.
    ///
    /// They normally come from a node's commit record or from the response. As a last resort, they are predicted from
    /// the request. A prediction lists every requested delete, even if the key was already missing.
    pub(super) changes: Changes<'a>,
    /// Index of the call that made the write. `None` if the write is an expiry, or if the call has not been identified
    /// yet (see [`super::adoption`]).
    pub(super) call: Option<usize>,
    /// Whether this revision was created by a key or lease expiring. See [`super::lives`].
    pub(super) by_time: bool,
    /// Whether the checker had to guess which call made this write. For example, if two deletes of a key timed out,
    /// either one could have removed it.
    pub(super) is_guess: bool,
}

/// Maps each known revision to the write that created it.
pub(super) struct Ledger<'a> {
    pub(super) writes: BTreeMap<u64, Write<'a>>,
    /// The revision written by each call, indexed like [`Calls::list`].
    revisions: Vec<Option<u64>>,
    /// The highest revision that was written or read.
    pub(super) highest: u64,
    /// Whether the history includes the writes that the nodes committed. If so, the write behind every revision is
    /// known.
    pub(super) complete: bool,
}

/// The write that a node reported applying at one revision.
struct Applied<'a> {
    node: u64,
    changes: Changes<'a>,
    call: Option<u64>,
    by_time: bool,
}

impl<'a> Ledger<'a> {
    pub(super) fn of(history: &'a History, calls: &Calls<'a>) -> Result<Self, Violation> {
        let mut ledger =
            Self { writes: BTreeMap::new(), revisions: vec![None; calls.list.len()], highest: 0, complete: false };
        let commits = commits(history)?;
        let claims = claims(calls)?;
        if commits.is_empty() {
            ledger.take_answers(calls, &claims)?;
            ledger.take_pairs(calls)?;
        } else {
            ledger.complete = true;
            ledger.take_commits(calls, commits, &claims)?;
            ledger.check_commits(calls, &claims)?;
        }
        Ok(ledger)
    }

    /// Returns the revision that a call created, if known. `place` is the index of the call.
    pub(super) fn revision_of(&self, place: usize) -> Option<u64> {
        self.revisions[place]
    }

    /// Returns the indices of the writes that may or may not have been applied. A typical case is a write that timed
    /// out and was never read back.
    pub(super) fn loose(&self, calls: &Calls<'_>) -> Vec<usize> {
        let loose = |place: &usize| {
            let call = &calls.list[*place];
            call.is_unknown() && call.may_write() && self.revisions[*place].is_none()
        };
        (0..calls.list.len()).filter(loose).collect()
    }

    /// Iterates over the revisions that have no known write, in ascending order.
    ///
    /// Avoid collecting this iterator. If a faulty response reports a huge revision, the iterator yields almost every
    /// number below it.
    pub(super) fn gaps(&self) -> impl Iterator<Item = u64> {
        (1..=self.highest).filter(|revision| !self.writes.contains_key(revision))
    }

    /// Records that the call at index `place` created `revision`.
    pub(super) fn settle(&mut self, revision: u64, place: usize) {
        self.revisions[place] = Some(revision);
        if let Some(write) = self.writes.get_mut(&revision) {
            write.call = Some(place);
        }
    }

    fn take_answers(&mut self, calls: &Calls<'a>, claims: &BTreeMap<u64, usize>) -> Result<(), Violation> {
        for (&revision, &place) in claims {
            // Some responses don't reveal what changed. A range delete, for example, returns only a count. Use an empty
            // set of changes for these writes. This is safe, because the affected keys are excluded from the later
            // checks.
            let changes = calls.list[place].answered().and_then(|answered| answered.changes.clone());
            self.add(calls, revision, changes.unwrap_or_default(), place)?;
        }
        self.highest = calls.list.iter().filter_map(|call| call.answered()?.revision).max().unwrap_or(0);
        Ok(())
    }

    /// Uses reads to find the revisions of writes with an unknown outcome.
    ///
    /// For example, `set(k, "a")` times out, and a later read returns "a" with `mod_revision` 7. The write must have
    /// created revision 7.
    fn take_pairs(&mut self, calls: &Calls<'a>) -> Result<(), Violation> {
        for call in &calls.list {
            for pair in call.answered().map(|answered| pairs(answered.answer)).unwrap_or_default() {
                if shows_no_values(call.op) || calls.is_special(&pair.key) {
                    continue;
                }
                let token = calls.token(&pair.value).filter(|token| token.key == pair.key);
                let Some(token) = token else { return Err(phantom(call.id, pair)) };
                let writer = &calls.list[token.call];
                if !writer.is_unknown() {
                    // The write that produced this value has a definite result. Check that it succeeded, and that its
                    // revision equals the `mod_revision` returned by the read.
                    refuse_effect(calls, token.call, pair.mod_revision)?;
                    continue;
                }
                if self.revisions[token.call] != Some(pair.mod_revision) {
                    self.add(calls, pair.mod_revision, branch_changes(writer.op, token.branch), token.call)?;
                }
            }
        }
        self.highest = self.highest.max(self.writes.keys().next_back().copied().unwrap_or(0));
        Ok(())
    }

    fn take_commits(
        &mut self,
        calls: &Calls<'a>,
        commits: BTreeMap<u64, Applied<'a>>,
        claims: &BTreeMap<u64, usize>,
    ) -> Result<(), Violation> {
        for (revision, applied) in commits {
            if revision == 0 {
                return Err(Violation::RevisionZero { call: applied.call });
            }
            self.highest = revision;
            let Applied { changes, by_time, .. } = applied;
            let writer = if by_time { None } else { self.writer(calls, revision, applied.call, &changes)? };
            match writer.or(claims.get(&revision).copied()) {
                Some(place) if by_time => {
                    return Err(Violation::NotCommitted { call: calls.list[place].id, revision });
                }
                Some(place) => {
                    refuse_effect(calls, place, revision)?;
                    self.add(calls, revision, changes, place)?;
                }
                None => drop(self.writes.insert(revision, Write { changes, call: None, by_time, is_guess: !by_time })),
            }
        }
        Ok(())
    }

    /// Checks that the commit events cover every revision and agree with the responses.
    fn check_commits(&self, calls: &Calls<'a>, claims: &BTreeMap<u64, usize>) -> Result<(), Violation> {
        for (&revision, &place) in claims {
            let call = &calls.list[place];
            let Some(write) = self.writes.get(&revision) else {
                return Err(Violation::NotCommitted { call: call.id, revision });
            };
            if let Some(other) = write.call.filter(|other| *other != place) {
                return Err(Violation::RevisionReused { revision, first: calls.list[other].id, second: call.id });
            }
            // Check that the node committed the same changes that it reported to the client. Some responses, such as
            // those to range deletes, lack this detail. The `judge` module checks those writes.
            let said = call.answered().and_then(|answered| answered.changes.as_ref());
            if let Some(said) = said.filter(|said| **said != write.changes) {
                let (expected, found) = (describe(said), describe(&write.changes));
                return Err(Violation::WrongChanges { call: call.id, revision, expected, found });
            }
        }
        if let Some(revision) = self.gaps().next() {
            return Err(Violation::Gap { revision, highest: self.highest });
        }
        for call in &calls.list {
            let revision = call.answered().and_then(|answered| answered.revision);
            if let Some(revision) = revision.filter(|revision| *revision > self.highest) {
                return Err(Violation::Future { call: call.id, revision, highest: self.highest });
            }
        }
        Ok(())
    }

    /// Returns the index of the call that caused a commit, if known.
    ///
    /// The commit may include the call's ID. If it doesn't, the written value identifies the call, because every call
    /// writes a different value.
    fn writer(
        &self,
        calls: &Calls<'a>,
        revision: u64,
        call: Option<u64>,
        changes: &Changes<'a>,
    ) -> Result<Option<usize>, Violation> {
        if let Some(id) = call {
            return Ok(Some(calls.place(id)?));
        }
        let values = || changes.iter().filter_map(|(key, value)| Some((key, value.as_deref()?)));
        if let Some((key, token)) = values().find_map(|(key, value)| Some((key, calls.token(value)?))) {
            // A `keep_value` write commits the key's old value again. For example, call A writes "x", and call B then
            // updates only the TTL. Both commits contain "x", so take care to attribute only the first one to A.
            let is_kept = calls.is_special(key) && self.revisions[token.call].is_some_and(|first| first < revision);
            return Ok((!is_kept).then_some(token.call));
        }
        // Any value in this commit must have come from the store itself, because no client sent it. That is normal for
        // a counter, where the store computes the sum. For an ordinary key, it is a violation.
        match values().find(|(key, _)| !calls.is_special(key)) {
            Some(_) => Err(Violation::Nobody { revision, changes: describe(changes) }),
            None => Ok(None),
        }
    }

    fn add(&mut self, calls: &Calls<'a>, revision: u64, changes: Changes<'a>, place: usize) -> Result<(), Violation> {
        let call = calls.list[place].id;
        if let Some(first) = self.revisions[place] {
            return Err(Violation::DuplicateEffect { call, first, second: revision });
        }
        if let Some(other) =
            self.writes.insert(revision, Write { changes, call: Some(place), by_time: false, is_guess: false })
        {
            // Another call already created this revision, which is a violation. It can't be the same commit reported
            // twice, because duplicates have already been removed.
            let first = other.call.map_or(call, |other| calls.list[other].id);
            return Err(Violation::RevisionReused { revision, first, second: call });
        }
        self.revisions[place] = Some(revision);
        Ok(())
    }
}

/// Maps the revision of each acknowledged write to its call. Fails if two calls report the same revision.
fn claims(calls: &Calls<'_>) -> Result<BTreeMap<u64, usize>, Violation> {
    let mut claims = BTreeMap::new();
    for (place, call) in calls.list.iter().enumerate() {
        let Some(revision) = call.answered().filter(|answered| answered.wrote).and_then(|answered| answered.revision)
        else {
            continue;
        };
        if let Some(first) = claims.insert(revision, place) {
            let first = calls.list[first].id;
            return Err(Violation::RevisionReused { revision, first, second: call.id });
        }
    }
    Ok(claims)
}

/// Collects the commit and expiry events by revision. Fails if two nodes disagree about a revision.
fn commits(history: &History) -> Result<BTreeMap<u64, Applied<'_>>, Violation> {
    let mut commits: BTreeMap<u64, Applied<'_>> = BTreeMap::new();
    for event in &history.events {
        let (node, revision, applied) = match event {
            Event::Commit { node, revision, changes, call } => {
                let changes = changes_of(*node, *revision, changes)?;
                (node, revision, Applied { node: *node, changes, call: *call, by_time: false })
            }
            // Skip expiries that deleted no keys, because they do not create a revision.
            Event::Expiry { node, revision, keys, .. } if !keys.is_empty() => {
                let changes = keys.iter().map(|key| (key.as_str(), None)).collect();
                (node, revision, Applied { node: *node, changes, call: None, by_time: true })
            }
            _ => continue,
        };
        let Some(known) = commits.get_mut(revision) else {
            commits.insert(*revision, applied);
            continue;
        };
        let other_call = known.call.zip(applied.call).is_some_and(|(known, applied)| known != applied);
        if known.changes != applied.changes || known.by_time != applied.by_time || other_call {
            return Err(Violation::NodesDisagree {
                revision: *revision,
                first_node: known.node,
                first: known.describe(),
                second_node: *node,
                second: applied.describe(),
            });
        }
        known.call = known.call.or(applied.call);
    }
    Ok(commits)
}

/// Checks that a call could have written `revision`. Returns a violation if the call failed, changed nothing, or
/// reported a different revision.
fn refuse_effect(calls: &Calls<'_>, place: usize, revision: u64) -> Result<(), Violation> {
    let call = &calls.list[place];
    match &call.fate {
        Fate::Failed => Err(Violation::FailedTookEffect { call: call.id, revision }),
        Fate::Answered(answered) if !answered.wrote => Err(Violation::ViewTookEffect { call: call.id, revision }),
        Fate::Answered(answered) => match answered.revision {
            Some(first) if first != revision => {
                Err(Violation::DuplicateEffect { call: call.id, first, second: revision })
            }
            _ => Ok(()),
        },
        Fate::Unknown => Ok(()),
    }
}

/// Returns `true` if `op` is a keys-only list.
fn shows_no_values(op: &Op) -> bool {
    matches!(op, Op::List(list) if list.keys_only)
}

/// Returns the key-value pairs in a response. For a transaction, the results of list operations are skipped.
pub(super) fn pairs(answer: &Answer) -> Vec<&Pair> {
    match answer {
        Answer::Set { previous, .. } | Answer::Delete { previous, .. } => previous.iter().collect(),
        Answer::Get { pair, .. } => pair.iter().collect(),
        Answer::List { pairs, .. } => pairs.iter().collect(),
        Answer::Txn { done, .. } => {
            let mut pairs = Vec::new();
            pairs_of(done, &mut pairs);
            pairs
        }
        _ => Vec::new(),
    }
}

fn pairs_of<'a>(done: &'a TxnDone, pairs: &mut Vec<&'a Pair>) {
    for result in &done.results {
        match result {
            TxnResult::Set { previous: pair, .. }
            | TxnResult::Delete { previous: pair, .. }
            | TxnResult::Get { pair } => {
                pairs.extend(pair);
            }
            TxnResult::Txn(done) => pairs_of(done, pairs),
            // Skip list results, because they may omit the values.
            TxnResult::List { .. } | TxnResult::DeleteRange { .. } => {}
        }
    }
}

pub(super) fn phantom(call: u64, pair: &Pair) -> Violation {
    Violation::Phantom { call, key: pair.key.clone(), value: pair.value.clone() }
}

/// Predicts the changes that `op` makes from the request alone, assuming that every delete finds its key.
///
/// For a transaction, `branch` selects the operations: `Some(true)` for `then`, and `Some(false)` for `otherwise`.
fn branch_changes<'a>(op: &'a Op, branch: Option<bool>) -> Changes<'a> {
    let put = |set: &'a Set| (set.key.as_str(), Some(Cow::Borrowed(set.value.as_str())));
    match op {
        Op::Set(set) => Changes::from([put(set)]),
        Op::Txn(Txn { then, otherwise, .. }) => {
            let change = |op: &'a TxnOp| match op {
                TxnOp::Set(set) => Some(put(set)),
                TxnOp::Delete(Delete { key, .. }) => Some((key.as_str(), None)),
                // There is no need to predict range deletes or nested transactions. When the checker has to rely on
                // predictions, it skips the keys that these operations write.
                TxnOp::DeleteRange { .. } | TxnOp::Txn(_) => None,
                TxnOp::Get { .. } | TxnOp::List(_) => None,
            };
            (if branch == Some(true) { then } else { otherwise }).iter().filter_map(change).collect()
        }
        _ => Changes::new(),
    }
}

impl Applied<'_> {
    fn describe(&self) -> String {
        match self.call {
            Some(call) => format!("{}, for call {call}", describe(&self.changes)),
            None => describe(&self.changes),
        }
    }
}
