//! Indexes a recorded history for the checkers.
//!
//! This module pairs each call with its response, maps each unique value to the call that wrote it, and groups watch
//! responses by watch. An error here indicates a bug in the recorder, not in the store.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use crate::answer::{Answer, Outcome, TxnDone, TxnResult};
use crate::history::{Change, Event, History};
use crate::op::{Delete, Op, Range, Set, Txn, TxnOp};
use crate::watch::{Seen, Watch};

/// The changes made by one write. Maps each key to its new value, or to `None` if the key was deleted.
pub(crate) type Changes<'a> = BTreeMap<&'a str, Option<Cow<'a, str>>>;

/// Error returned when a recorded history is internally inconsistent and cannot be checked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// Two calls have the same ID.
    #[error("two calls have the id {call}")]
    DuplicateCall {
        /// The duplicated call ID.
        call: u64,
    },
    /// An event refers to a call that is not in the history.
    #[error("an event refers to call {call}, which is not in the history")]
    NoSuchCall {
        /// ID of the missing call.
        call: u64,
    },
    /// A call has more than one return event.
    #[error("call {call} returned twice")]
    ReturnedTwice {
        /// ID of the call that returned twice.
        call: u64,
    },
    /// A call's return time is earlier than its start time.
    #[error("the return time of call {call} is earlier than its start time")]
    ReturnedEarly {
        /// ID of the call with inconsistent timestamps.
        call: u64,
    },
    /// A response does not match the requested operation.
    #[error("the response to call {call} does not match the requested operation")]
    WrongKind {
        /// ID of the call with the mismatched response.
        call: u64,
    },
    /// The same value is written twice. Values must be unique, so that each one identifies its write.
    #[error("the value {value:?} is written twice, by calls {first} and {second}: values have to be unique")]
    ReusedValue {
        /// The duplicated value.
        value: String,
        /// ID of the first call that writes the value.
        first: u64,
        /// ID of the second call that writes the value. Equal to `first` if both writes are in the same transaction.
        second: u64,
    },
    /// One branch of a transaction writes the same key twice.
    #[error("the transaction in call {call} writes key {key:?} twice")]
    WrittenTwice {
        /// ID of the call that contains the transaction.
        call: u64,
        /// The key that is written twice.
        key: String,
    },
    /// A commit event lists the same key twice.
    #[error("the commit of revision {revision} on node {node} changes {key:?} twice")]
    ChangedTwice {
        /// ID of the node that reported the commit.
        node: u64,
        /// The revision of the commit.
        revision: u64,
        /// The key that is listed twice.
        key: String,
    },
}

/// A recorded call, together with its timing and outcome.
pub(crate) struct Call<'a> {
    pub(crate) id: u64,
    pub(crate) at: u64,
    pub(crate) op: &'a Op,
    /// The time at which the call returned, or `None` if it never did.
    pub(crate) returned: Option<u64>,
    pub(crate) fate: Fate<'a>,
}

/// The outcome of a recorded call.
pub(crate) enum Fate<'a> {
    Answered(Answered<'a>),
    Failed,
    /// The call returned with an unknown outcome, or never returned.
    Unknown,
}

/// A successful response, together with the changes that the call made to the store.
pub(crate) struct Answered<'a> {
    pub(crate) answer: &'a Answer,
    /// The revision that the call wrote or read, or `None` if the response does not include one.
    pub(crate) revision: Option<u64>,
    /// Whether the call changed any key. A call that changed nothing is checked like a read.
    pub(crate) wrote: bool,
    /// The changes made by the call, if the request and response reveal them. For example, this is `None` when a range
    /// delete removed keys, because the response contains only a count.
    pub(crate) changes: Option<Changes<'a>>,
}

/// A recorded watch and the responses it received, in order.
pub(crate) struct Watching<'a> {
    pub(crate) id: u64,
    pub(crate) at: u64,
    pub(crate) watch: &'a Watch,
    pub(crate) seen: Vec<(u64, &'a Seen)>,
}

/// The origin of a value: which call wrote it, and to which key. Each value is written only once in a history.
pub(crate) struct Token<'a> {
    /// Index of the writing call in [`Calls::list`].
    pub(crate) call: usize,
    pub(crate) key: &'a str,
    /// The transaction branch that writes the value, where `true` means `then` and `false` means `otherwise`. `None` if
    /// the write is not part of a transaction.
    pub(crate) branch: Option<bool>,
}

/// An index of all calls and watches in a history.
pub(crate) struct Calls<'a> {
    pub(crate) list: Vec<Call<'a>>,
    pub(crate) watches: Vec<Watching<'a>>,
    pub(crate) clocks: Clocks,
    places: BTreeMap<u64, usize>,
    tokens: BTreeMap<&'a str, Token<'a>>,
    pub(crate) special: Special<'a>,
}

/// The speeds of the fastest and slowest node clocks, as percentages of real time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clocks {
    fastest: u64,
    slowest: u64,
}

/// Keys whose changes can't be tracked from client responses alone. Examples are keys with a TTL, counters, and keys
/// covered by a range delete.
///
/// These keys are checked only if the history also records the writes that the nodes applied.
#[derive(Clone, Default)]
pub(crate) struct Special<'a> {
    keys: BTreeSet<&'a str>,
    ranges: Vec<&'a Range>,
}

impl Clocks {
    /// Returns the shortest real time, in microseconds, that a timer of `milliseconds` can take on any node. This is
    /// the time on the node with the fastest clock.
    pub(crate) fn least(self, milliseconds: u64) -> u64 {
        milliseconds.saturating_mul(1000 * 100) / self.fastest
    }

    /// Returns the longest real time, in microseconds, that a timer of `milliseconds` can take on any node. This is the
    /// time on the node with the slowest clock.
    pub(crate) fn most(self, milliseconds: u64) -> u64 {
        milliseconds.saturating_mul(1000 * 100).div_ceil(self.slowest)
    }
}

impl<'a> Calls<'a> {
    /// Builds the index by matching each call and watch in `history` with its responses.
    pub(crate) fn of(history: &'a History) -> Result<Self, Malformed> {
        let mut calls = Self {
            list: Vec::new(),
            watches: Vec::new(),
            clocks: Clocks { fastest: 100, slowest: 100 },
            places: BTreeMap::new(),
            tokens: BTreeMap::new(),
            special: Special::default(),
        };
        let mut watches = BTreeMap::new();
        for event in &history.events {
            match event {
                Event::Call { id, at, op, .. } => {
                    calls.add(Call { id: *id, at: *at, op, returned: None, fate: Fate::Unknown })?;
                }
                Event::Watch { id, at, watch, .. } => {
                    if watches.insert(*id, calls.watches.len()).is_some() {
                        return Err(Malformed::DuplicateCall { call: *id });
                    }
                    calls.watches.push(Watching { id: *id, at: *at, watch, seen: Vec::new() });
                }
                Event::Clocks { fastest_percent, slowest_percent } => {
                    calls.clocks = Clocks { fastest: (*fastest_percent).max(1), slowest: (*slowest_percent).max(1) };
                }
                Event::Return { .. }
                | Event::Commit { .. }
                | Event::Expiry { .. }
                | Event::CatchUp { .. }
                | Event::Seen { .. }
                | Event::Unwatch { .. } => {}
            }
        }
        if let Some(call) = watches.keys().find(|id| calls.places.contains_key(id)) {
            return Err(Malformed::DuplicateCall { call: *call });
        }
        for event in &history.events {
            match event {
                Event::Return { id, at, result } => {
                    let place = calls.place(*id)?;
                    calls.list[place].end(*at, result)?;
                }
                Event::Seen { id, at, seen } => {
                    let place = watches.get(id).ok_or(Malformed::NoSuchCall { call: *id })?;
                    let watching = &mut calls.watches[*place];
                    if *at < watching.seen.last().map_or(watching.at, |(last, _)| *last) {
                        return Err(Malformed::ReturnedEarly { call: *id });
                    }
                    watching.seen.push((*at, seen));
                }
                _ => {}
            }
        }
        calls.special = Special::of(&calls.list);
        Ok(calls)
    }

    /// Returns the index in [`Calls::list`] of the call with the given ID.
    pub(crate) fn place(&self, id: u64) -> Result<usize, Malformed> {
        self.places.get(&id).copied().ok_or(Malformed::NoSuchCall { call: id })
    }

    /// Looks up the write that produces `value`.
    pub(crate) fn token(&self, value: &str) -> Option<&Token<'a>> {
        self.tokens.get(value)
    }

    /// Returns `true` if the history uses `key` for more than plain sets and deletes, for example with a TTL or an
    /// increment.
    pub(crate) fn is_special(&self, key: &str) -> bool {
        self.special.has(key)
    }

    fn add(&mut self, call: Call<'a>) -> Result<(), Malformed> {
        let (id, op, place) = (call.id, call.op, self.list.len());
        if self.places.insert(id, place).is_some() {
            return Err(Malformed::DuplicateCall { call: id });
        }
        self.list.push(call);
        match op {
            Op::Set(set) => self.add_token(set, place, None),
            Op::Txn(txn) => {
                for (ops, branch) in [(&txn.then, true), (&txn.otherwise, false)] {
                    Written::default().add(ops).map_err(|key| Malformed::WrittenTwice { call: id, key })?;
                    self.add_branch(place, ops, branch)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn add_branch(&mut self, place: usize, ops: &'a [TxnOp], branch: bool) -> Result<(), Malformed> {
        for op in ops {
            match op {
                TxnOp::Set(set) => self.add_token(set, place, Some(branch))?,
                TxnOp::Txn(Txn { then, otherwise, .. }) => {
                    self.add_branch(place, then, branch)?;
                    self.add_branch(place, otherwise, branch)?;
                }
                TxnOp::Delete(_) | TxnOp::DeleteRange { .. } | TxnOp::Get { .. } | TxnOp::List(_) => {}
            }
        }
        Ok(())
    }

    fn add_token(&mut self, set: &'a Set, call: usize, branch: Option<bool>) -> Result<(), Malformed> {
        if set.keep_value {
            return Ok(());
        }
        let (value, second) = (set.value.as_str(), self.list[call].id);
        match self.tokens.insert(value, Token { call, key: &set.key, branch }) {
            None => Ok(()),
            Some(old) => Err(Malformed::ReusedValue { value: value.to_owned(), first: self.list[old.call].id, second }),
        }
    }
}

/// The keys and ranges written by one transaction branch, used to detect duplicate writes.
#[derive(Default)]
struct Written<'a> {
    keys: BTreeSet<&'a str>,
    ranges: Vec<&'a Range>,
}

impl<'a> Written<'a> {
    /// Adds the writes in `ops`. If a key is written twice, returns that key as the error.
    fn add(&mut self, ops: &'a [TxnOp]) -> Result<(), String> {
        for op in ops {
            match op {
                TxnOp::Set(Set { key, .. }) | TxnOp::Delete(Delete { key, .. }) => {
                    let is_deleted = self.ranges.iter().any(|range| range.contains(key));
                    if is_deleted || !self.keys.insert(key) {
                        return Err(key.clone());
                    }
                }
                TxnOp::DeleteRange { range } => {
                    if let Some(key) = self.keys.iter().find(|key| range.contains(key)) {
                        return Err((*key).to_owned());
                    }
                    self.ranges.push(range);
                }
                TxnOp::Txn(Txn { then, otherwise, .. }) => {
                    self.add(then)?;
                    self.add(otherwise)?;
                }
                TxnOp::Get { .. } | TxnOp::List(_) => {}
            }
        }
        Ok(())
    }
}

impl<'a> Special<'a> {
    /// Returns `true` if `key` is one of the listed keys or falls within one of the ranges.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.keys.contains(key) || self.ranges.iter().any(|range| range.contains(key))
    }

    fn of(calls: &[Call<'a>]) -> Self {
        let mut special = Self::default();
        for call in calls.iter().filter(|call| !matches!(call.fate, Fate::Failed)) {
            match call.op {
                Op::Set(set) => special.add_set(set),
                Op::DeleteRange { range } => special.ranges.push(range),
                Op::Increment { key, .. } => drop(special.keys.insert(key)),
                Op::Txn(txn) => special.add_txn(txn, false),
                _ => {}
            }
        }
        special
    }

    fn add_set(&mut self, set: &'a Set) {
        if set.ttl_ms > 0 || set.lease > 0 || set.keep_ttl || set.keep_value {
            self.keys.insert(&set.key);
        }
    }

    fn add_txn(&mut self, txn: &'a Txn, is_within: bool) {
        for op in txn.then.iter().chain(&txn.otherwise) {
            match op {
                TxnOp::Set(Set { key, .. }) | TxnOp::Delete(Delete { key, .. }) if is_within => {
                    self.keys.insert(key);
                }
                TxnOp::Set(set) => self.add_set(set),
                TxnOp::DeleteRange { range } => self.ranges.push(range),
                TxnOp::Txn(txn) => self.add_txn(txn, true),
                TxnOp::Delete(_) | TxnOp::Get { .. } | TxnOp::List(_) => {}
            }
        }
    }
}

impl<'a> Call<'a> {
    /// Returns the call's response, or `None` if the call did not succeed.
    pub(crate) fn answered(&self) -> Option<&Answered<'a>> {
        match &self.fate {
            Fate::Answered(answered) => Some(answered),
            Fate::Failed | Fate::Unknown => None,
        }
    }

    /// Returns `true` if it is unknown whether the call took effect.
    pub(crate) fn is_unknown(&self) -> bool {
        matches!(self.fate, Fate::Unknown)
    }

    /// Returns `true` if the call can modify keys and thus create a revision.
    pub(crate) fn may_write(&self) -> bool {
        match self.op {
            Op::Set(_) | Op::Delete(_) | Op::DeleteRange { .. } | Op::Increment { .. } | Op::RevokeLease { .. } => true,
            Op::Txn(Txn { then, otherwise, .. }) => then.iter().chain(otherwise).any(may_write),
            Op::Get { .. }
            | Op::List(_)
            | Op::Count { .. }
            | Op::GrantLease { .. }
            | Op::KeepAlive { .. }
            | Op::GetLease { .. } => false,
        }
    }

    /// Returns two lists: the keys that the call may set, and the keys that it may delete. Range deletes and lease
    /// revocations are ignored, because they don't name individual keys.
    pub(crate) fn may_change(&self) -> (Vec<&'a str>, Vec<&'a str>) {
        let (mut puts, mut deletes) = (Vec::new(), Vec::new());
        match self.op {
            Op::Set(Set { key, .. }) | Op::Increment { key, .. } => puts.push(key.as_str()),
            Op::Delete(Delete { key, .. }) => deletes.push(key.as_str()),
            Op::Txn(txn) => {
                txn.each(&mut |op| match op {
                    TxnOp::Set(Set { key, .. }) => puts.push(key),
                    TxnOp::Delete(Delete { key, .. }) => deletes.push(key),
                    _ => {}
                });
            }
            _ => {}
        }
        (puts, deletes)
    }

    /// Returns `true` if the call may modify `key`. Always `true` for a lease revocation, because any key could be
    /// attached to the lease.
    pub(crate) fn may_touch(&self, key: &str) -> bool {
        let (puts, deletes) = self.may_change();
        let mut is_in_range = false;
        match self.op {
            Op::DeleteRange { range } => is_in_range = range.contains(key),
            Op::RevokeLease { .. } => is_in_range = true,
            Op::Txn(txn) => {
                txn.each(&mut |op| is_in_range |= matches!(op, TxnOp::DeleteRange { range } if range.contains(key)));
            }
            _ => {}
        }
        is_in_range || puts.contains(&key) || deletes.contains(&key)
    }

    /// Returns all set operations in the call, including those in both branches of a transaction.
    pub(crate) fn sets(&self) -> Vec<&'a Set> {
        let mut sets = Vec::new();
        match self.op {
            Op::Set(set) => sets.push(set),
            Op::Txn(txn) => txn.each(&mut |op| {
                if let TxnOp::Set(set) = op {
                    sets.push(set);
                }
            }),
            _ => {}
        }
        sets
    }

    /// Counts the writes in this call that have a TTL or a lease. For a transaction, both branches are counted.
    pub(crate) fn expiring_writes(&self) -> usize {
        match self.op {
            Op::Increment { ttl_ms, .. } => usize::from(*ttl_ms > 0),
            _ => self.sets().into_iter().filter(|set| set.ttl_ms > 0 || set.lease > 0).count(),
        }
    }

    fn end(&mut self, at: u64, result: &'a Outcome) -> Result<(), Malformed> {
        if self.returned.replace(at).is_some() {
            return Err(Malformed::ReturnedTwice { call: self.id });
        }
        if at < self.at {
            return Err(Malformed::ReturnedEarly { call: self.id });
        }
        self.fate = match result {
            Outcome::Ok { answer } => {
                let said = said(self.op, answer).ok_or(Malformed::WrongKind { call: self.id })?;
                Fate::Answered(said)
            }
            Outcome::Failed { .. } => Fate::Failed,
            Outcome::Unknown { .. } => Fate::Unknown,
        };
        Ok(())
    }
}

impl Txn {
    /// Calls `visit` for every operation in both branches, including those of nested transactions.
    pub(crate) fn each<'a>(&'a self, visit: &mut impl FnMut(&'a TxnOp)) {
        for op in self.then.iter().chain(&self.otherwise) {
            visit(op);
            if let TxnOp::Txn(within) = op {
                within.each(visit);
            }
        }
    }
}

fn may_write(op: &TxnOp) -> bool {
    match op {
        TxnOp::Set(_) | TxnOp::Delete(_) | TxnOp::DeleteRange { .. } => true,
        TxnOp::Txn(Txn { then, otherwise, .. }) => then.iter().chain(otherwise).any(may_write),
        TxnOp::Get { .. } | TxnOp::List(_) => false,
    }
}

/// Converts a commit event's changes to a map. Fails if a key appears twice.
pub(crate) fn changes_of(node: u64, revision: u64, list: &[Change]) -> Result<Changes<'_>, Malformed> {
    let mut changes = Changes::new();
    for change in list {
        let (key, value) = match change {
            Change::Put { key, value } => (key, Some(Cow::Borrowed(value.as_str()))),
            Change::Delete { key } => (key, None),
        };
        if changes.insert(key, value).is_some() {
            return Err(Malformed::ChangedTwice { node, revision, key: key.clone() });
        }
    }
    Ok(changes)
}

/// Derives a call's changes from its response. Returns `None` if the response does not match the operation.
fn said<'a>(op: &'a Op, answer: &'a Answer) -> Option<Answered<'a>> {
    let mut said = Said::default();
    match (op, answer) {
        (Op::Set(set), Answer::Set { .. }) => said.set(set),
        (Op::Set(set), Answer::Unmet { .. }) => (set.condition.is_some() || set.keep_value).then_some(())?,
        (Op::Delete(delete), Answer::Delete { existed, .. }) => said.delete(&delete.key, *existed),
        (Op::Delete(delete), Answer::Unmet { .. }) => delete.condition.is_some().then_some(())?,
        (Op::DeleteRange { .. }, Answer::DeleteRange { deleted, .. })
        | (Op::RevokeLease { .. }, Answer::RevokeLease { deleted, .. }) => said.some(*deleted),
        (Op::Increment { key, .. }, Answer::Increment { value, .. }) => {
            said.wrote = true;
            said.changes.insert(key, Some(Cow::Owned(value.to_string())));
        }
        (Op::Get { key, .. }, Answer::Get { pair, .. }) => {
            pair.as_ref().is_none_or(|pair| pair.key == *key).then_some(())?;
        }
        (Op::Txn(txn), Answer::Txn { done, .. }) => said.txn(txn, done)?,
        (Op::List(_), Answer::List { .. })
        | (Op::Count { .. }, Answer::Count { .. })
        | (Op::GrantLease { .. }, Answer::GrantLease { .. })
        | (Op::KeepAlive { .. }, Answer::KeepAlive { .. })
        | (Op::GetLease { .. }, Answer::GetLease { .. })
        | (
            Op::Set(_) | Op::Txn(_) | Op::RevokeLease { .. } | Op::KeepAlive { .. } | Op::GetLease { .. },
            Answer::NoLease,
        ) => {}
        _ => return None,
    }
    let changes = said.is_exact.then_some(said.changes);
    Some(Answered { answer, revision: answer.revision(), wrote: said.wrote, changes })
}

/// Accumulates the changes that a response implies.
struct Said<'a> {
    wrote: bool,
    is_exact: bool,
    changes: Changes<'a>,
}

impl Default for Said<'_> {
    fn default() -> Self {
        Self { wrote: false, is_exact: true, changes: Changes::new() }
    }
}

impl<'a> Said<'a> {
    fn set(&mut self, set: &'a Set) {
        self.wrote = true;
        match set.keep_value {
            true => self.is_exact = false,
            false => drop(self.changes.insert(&set.key, Some(Cow::Borrowed(set.value.as_str())))),
        }
    }

    fn delete(&mut self, key: &'a str, existed: bool) {
        if existed {
            self.wrote = true;
            self.changes.insert(key, None);
        }
    }

    /// Records a bulk delete, where `deleted` is the number of keys removed. The response contains only this count, so
    /// the exact keys are unknown.
    fn some(&mut self, deleted: u64) {
        if deleted > 0 {
            (self.wrote, self.is_exact) = (true, false);
        }
    }

    fn txn(&mut self, txn: &'a Txn, done: &'a TxnDone) -> Option<()> {
        let ops = if done.succeeded { &txn.then } else { &txn.otherwise };
        (ops.len() == done.results.len()).then_some(())?;
        for (op, result) in ops.iter().zip(&done.results) {
            match (op, result) {
                (TxnOp::Set(set), TxnResult::Set { .. }) => self.set(set),
                (TxnOp::Delete(delete), TxnResult::Delete { existed, .. }) => self.delete(&delete.key, *existed),
                (TxnOp::DeleteRange { .. }, TxnResult::DeleteRange { deleted }) => self.some(*deleted),
                (TxnOp::Get { key }, TxnResult::Get { pair }) => {
                    pair.as_ref().is_none_or(|pair| pair.key == *key).then_some(())?;
                }
                (TxnOp::List(_), TxnResult::List { .. }) => {}
                (TxnOp::Txn(txn), TxnResult::Txn(done)) => self.txn(txn, done)?,
                _ => return None,
            }
        }
        Some(())
    }
}
