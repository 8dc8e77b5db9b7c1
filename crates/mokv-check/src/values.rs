//! The value checker, which verifies per-key linearizability without relying on revisions.
//!
//! Each key is modelled as a register. The checker searches for an order of the calls in which every read sees the
//! latest write. The order must respect real time: if call A returned before call B started, A comes first. The search
//! uses the Wing and Gong algorithm with Lowe's memoization. It is an independent cross-check of the revision checker.
//!
//! A call with an unknown outcome, such as a timeout, may take effect at any time after it starts, or never.
//!
//! The checker ignores:
//!
//! - Failed calls, local reads and lists.
//! - Keys that can expire.
//! - Keys that are modified by anything other than plain sets and deletes.

use std::collections::{BTreeMap, HashSet};

use crate::answer::Answer;
use crate::calls::{Call, Calls, Fate, Malformed};
use crate::history::History;
use crate::op::{Consistency, Delete, Op, Read, Set};

/// Limits for the linearizability search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of search states to explore per key. Each state uses about 100 bytes of memory.
    pub steps_max: u64,
}

impl Default for Limits {
    /// Returns the default limit. A search of this size takes a few seconds and a few hundred megabytes per key.
    fn default() -> Self {
        Self { steps_max: 2_000_000 }
    }
}

/// Statistics from a run of the value checker that found no violation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ValueReport {
    /// Number of keys verified to be linearizable.
    pub keys: usize,
    /// Number of calls on the verified keys.
    pub calls: usize,
    /// Total number of search states explored.
    pub steps: u64,
    /// Keys for which the search hit its limit without reaching a verdict.
    pub gave_up: Vec<String>,
    /// Number of keys skipped because of unsupported operations, such as transactions, increments or writes with a TTL.
    pub left_out: usize,
}

/// Error returned when a history fails the per-key linearizability check.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueViolation {
    /// The history is malformed. This indicates a bug in the recorder, not in the store.
    #[error("malformed history: {0}")]
    Malformed(#[from] Malformed),
    /// The calls on a key are not linearizable: no valid sequential order of the calls produces the recorded responses.
    #[error(
        "key {key:?} is not linearizable: after ordering {ordered} of {calls} calls, the value is {} and none of \
         the calls {stuck:?} can come next",
        describe(value.as_deref())
    )]
    NotLinearizable {
        /// The key whose history is not linearizable.
        key: String,
        /// Number of successful calls on the key.
        calls: usize,
        /// Number of successful calls that the search managed to put in order in its best attempt.
        ordered: usize,
        /// The key's value at the point where the search got stuck, or `None` if the key did not exist.
        value: Option<String>,
        /// IDs of the calls on which the search got stuck. One of them had to come next, but their responses contradict
        /// the key's value.
        stuck: Vec<u64>,
    },
}

impl ValueViolation {
    /// Returns the IDs of the calls involved in this violation.
    pub fn calls(&self) -> &[u64] {
        match self {
            Self::Malformed(_) => &[],
            Self::NotLinearizable { stuck, .. } => stuck,
        }
    }
}

fn describe(value: Option<&str>) -> String {
    value.map_or_else(|| "absent".to_owned(), |value| format!("{value:?}"))
}

/// Checks that the calls on each key are linearizable, using only values and timestamps.
///
/// # Errors
///
/// Returns the first [`ValueViolation`] found, even if the search gave up on other keys.
pub fn check_values(history: &History, limits: Limits) -> Result<ValueReport, ValueViolation> {
    let calls = Calls::of(history)?;
    let mut report = ValueReport::default();
    for (key, register) in registers(&calls) {
        let Some(register) = register else {
            report.left_out += 1;
            continue;
        };
        let found = register.search(limits);
        report.steps += found.steps;
        match found.end {
            End::Linearized => {
                report.keys += 1;
                report.calls += register.answered.len() + register.unknown.len();
            }
            End::GaveUp => report.gave_up.push(key.to_owned()),
            End::Stuck { ordered, value, stuck } => {
                let (key, calls, value) = (key.to_owned(), register.answered.len(), value.map(str::to_owned));
                return Err(ValueViolation::NotLinearizable { key, calls, ordered, value, stuck });
            }
        }
    }
    Ok(report)
}

/// The operation that a call performs on a single key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action<'a> {
    Set(&'a str),
    /// A delete. The flag is `true` if the key existed. It is `None` if the result is unknown, for example after a
    /// timeout.
    Delete(Option<bool>),
    Get(Option<&'a str>),
}

/// A call on a single key, with its start and end times.
#[derive(Debug, Clone, Copy)]
struct Step<'a> {
    id: u64,
    from: u64,
    /// The time at which the call returned, or `u64::MAX` if its outcome is unknown.
    until: u64,
    action: Action<'a>,
}

/// All calls on one key. Both lists are sorted by start time.
#[derive(Default)]
struct Register<'a> {
    answered: Vec<Step<'a>>,
    unknown: Vec<Step<'a>>,
}

/// One state of the search: the calls that have been put in order so far, and the key's value after them.
#[derive(Clone, PartialEq, Eq, Hash)]
struct State<'a> {
    /// Index of the first successful call that the search still has to put in order.
    first: usize,
    /// Bitset of the calls that the search has already put in order. Bit `i` stands for the call at index `first + i`.
    window: Vec<u64>,
    /// Bitset of the writes that the search assumes were applied. It has one bit for each write with an unknown
    /// outcome, such as a timeout.
    unknown: Vec<u64>,
    value: Option<&'a str>,
}

struct Found<'a> {
    steps: u64,
    end: End<'a>,
}

enum End<'a> {
    Linearized,
    GaveUp,
    Stuck { ordered: usize, value: Option<&'a str>, stuck: Vec<u64> },
}

/// Groups the calls by key. Keys that cannot be checked, such as keys written by a transaction, map to `None`.
fn registers<'a>(calls: &Calls<'a>) -> BTreeMap<&'a str, Option<Register<'a>>> {
    let mut registers: BTreeMap<&str, Option<Register<'_>>> = BTreeMap::new();
    for call in &calls.list {
        if !is_plain(call.op) && !matches!(call.fate, Fate::Failed) {
            let (puts, deletes) = call.may_change();
            registers.extend(puts.into_iter().chain(deletes).map(|key| (key, None)));
            continue;
        }
        let Some((key, step)) = step(call) else { continue };
        let register = registers.entry(key).or_insert_with(|| Some(Register::default()));
        if calls.is_special(key) {
            *register = None;
        } else if let Some(register) = register {
            if step.until == u64::MAX { register.unknown.push(step) } else { register.answered.push(step) }
        }
    }
    for register in registers.values_mut().flatten() {
        register.answered.sort_by_key(|step| step.from);
        register.unknown.sort_by_key(|step| step.from);
        register.drop_unseen();
    }
    registers
}

/// Returns `false` for transactions and conditional writes, and `true` for all other operations.
fn is_plain(op: &Op) -> bool {
    match op {
        Op::Set(Set { condition, .. }) | Op::Delete(Delete { condition, .. }) => condition.is_none(),
        Op::Txn(_) => false,
        // Increments and range deletes need no special case here. The caller filters out their keys separately, using
        // `Calls::is_special`.
        _ => true,
    }
}

/// Converts a call to an operation on a single key. Returns `None` if the value checker ignores the call.
fn step<'a>(call: &Call<'a>) -> Option<(&'a str, Step<'a>)> {
    let answer = match &call.fate {
        Fate::Answered(answered) => Some(answered.answer),
        Fate::Unknown => None,
        Fate::Failed => return None,
    };
    let (key, action) = match (call.op, answer) {
        (Op::Set(Set { key, value, .. }), _) => (key, Action::Set(value)),
        (Op::Delete(Delete { key, .. }), Some(Answer::Delete { existed, .. })) => (key, Action::Delete(Some(*existed))),
        (Op::Delete(Delete { key, .. }), None) => (key, Action::Delete(None)),
        (Op::Get { key, read }, Some(Answer::Get { pair, .. })) if is_fresh(*read) => {
            (key, Action::Get(pair.as_ref().map(|pair| pair.value.as_str())))
        }
        _ => return None,
    };
    let until = if answer.is_some() { call.returned? } else { u64::MAX };
    Some((key, Step { id: call.id, from: call.at, until, action }))
}

/// Returns `true` if the read must observe every write acknowledged before it started.
pub(crate) fn is_fresh(read: Read) -> bool {
    read.consistency != Consistency::Local && read.at_revision == 0
}

impl<'a> Register<'a> {
    /// Speeds up the search by discarding writes that cannot affect the result.
    ///
    /// For example, if `set(k, "a")` timed out and no read returned "a", we can assume that the write never happened.
    /// Keeping the write would double the search space.
    fn drop_unseen(&mut self) {
        let seen: HashSet<&str> = self.answered.iter().filter_map(|step| step.action.seen()).collect();
        // A delete can also observe a write. For example, a set times out, and a later delete reports that the key
        // existed. The set may be the only explanation for that response, so keep all writes in this case.
        let found = self.answered.iter().any(|step| step.action == Action::Delete(Some(true)));
        if !found {
            self.unknown.retain(|step| !matches!(step.action, Action::Set(value) if !seen.contains(value)));
        }
    }

    fn search(&self, limits: Limits) -> Found<'a> {
        let mut start = State { first: 0, window: Vec::new(), unknown: Vec::new(), value: None };
        self.take_reads(&mut start);
        let mut best = (self.ordered(&start), start.clone());
        let mut seen = HashSet::from([start.clone()]);
        let mut open = vec![start];
        let mut steps = 0;
        while let Some(state) = open.pop() {
            if state.first == self.answered.len() {
                return Found { steps, end: End::Linearized };
            }
            steps += 1;
            if steps > limits.steps_max {
                return Found { steps, end: End::GaveUp };
            }
            let ordered = self.ordered(&state);
            if ordered > best.0 {
                best = (ordered, state.clone());
            }
            let next = self.successors(&state);
            // Try successful calls first. They are at the front of `next`, so reverse the list to put them on top of
            // the stack.
            open.extend(next.into_iter().rev().filter(|state| seen.insert(state.clone())));
        }
        let (ordered, state) = best;
        let stuck = self.next_answered(&state).map(|place| self.answered[place].id).collect();
        Found { steps, end: End::Stuck { ordered, value: state.value, stuck } }
    }

    /// Returns the possible next states of the search, one for each write that could come next.
    fn successors(&self, state: &State<'a>) -> Vec<State<'a>> {
        let mut next = Vec::new();
        for place in self.next_answered(state) {
            if let Some(value) = self.answered[place].action.apply(state.value) {
                let mut state = state.clone();
                state.value = value;
                state.take(place);
                next.push(state);
            }
        }
        let deadline = self.deadline(state);
        for (place, step) in self.unknown.iter().enumerate().take_while(|(_, step)| step.from <= deadline) {
            // Skip a write that would leave the value unchanged, such as a timed-out delete of a missing key. It makes
            // no difference whether such a write was applied.
            let changed = step.action.apply(state.value).filter(|value| *value != state.value);
            if let Some(value) = changed.filter(|_| !bit(&state.unknown, place)) {
                let mut state = state.clone();
                state.value = value;
                set_bit(&mut state.unknown, place);
                next.push(state);
            }
        }
        next.iter_mut().for_each(|state| self.take_reads(state));
        next
    }

    /// Appends to the call order every read that can come next and matches the key's current value. A delete of a
    /// missing key counts as a read.
    ///
    /// Reads leave the value unchanged, so placing them early is always safe and needs no backtracking.
    fn take_reads(&self, state: &mut State<'a>) {
        loop {
            let idle = |place: &usize| self.answered[*place].action.apply(state.value) == Some(state.value);
            let Some(place) = self.next_answered(state).find(idle) else { return };
            state.take(place);
        }
    }

    /// Iterates over the successful calls that may be linearized next without violating real-time order.
    ///
    /// For example, if call A returned before call B started, B is excluded until A has been linearized.
    fn next_answered(&self, state: &State<'a>) -> impl Iterator<Item = usize> {
        let deadline = self.deadline(state);
        let (first, window) = (state.first, state.window.clone());
        let begun = self.answered[first..].iter().take_while(move |step| step.from <= deadline);
        begun.enumerate().filter(move |(offset, _)| !bit(&window, *offset)).map(move |(offset, _)| first + offset)
    }

    /// Returns the earliest return time of the successful calls that still have to be put in order. The next call in
    /// the order must have started by this time.
    fn deadline(&self, state: &State<'a>) -> u64 {
        let mut deadline = u64::MAX;
        for (offset, step) in self.answered[state.first..].iter().enumerate() {
            if step.from > deadline {
                break;
            }
            if !bit(&state.window, offset) {
                deadline = deadline.min(step.until);
            }
        }
        deadline
    }

    fn ordered(&self, state: &State<'a>) -> usize {
        state.first + state.window.iter().map(|word| word.count_ones() as usize).sum::<usize>()
    }
}

impl<'a> Action<'a> {
    /// Applies this action to the key's current `value` and returns the new value.
    ///
    /// Returns `None` if the recorded response is impossible, for example if a read returned "a" while the value is
    /// "b".
    fn apply(self, value: Option<&'a str>) -> Option<Option<&'a str>> {
        match self {
            Self::Set(value) => Some(Some(value)),
            Self::Delete(None) => Some(None),
            Self::Delete(Some(existed)) => (existed == value.is_some()).then_some(None),
            Self::Get(expected) => (expected == value).then_some(value),
        }
    }

    fn seen(self) -> Option<&'a str> {
        match self {
            Self::Get(value) => value,
            Self::Set(_) | Self::Delete(_) => None,
        }
    }
}

impl State<'_> {
    fn take(&mut self, place: usize) {
        // Mark the call as ordered. To keep the bitset small, bit 0 stands for the call at index `first`.
        set_bit(&mut self.window, place - self.first);
        // Advance `first` past the calls that are already ordered, and drop their bits. For example, `first = 4, window
        // = 0b1011` becomes `first = 6, window = 0b10`. This gives each state a single representation, so the search
        // can detect duplicates.
        let whole = self.window.iter().take_while(|word| **word == u64::MAX).count();
        let rest = self.window.get(whole).map_or(0, |word| word.trailing_ones() as usize);
        self.shift(whole * 64 + rest);
    }

    fn shift(&mut self, by: usize) {
        self.first += by;
        let (words, bits) = (by / 64, by % 64);
        self.window.drain(..words);
        if bits > 0 {
            for at in 0..self.window.len() {
                let above = self.window.get(at + 1).map_or(0, |word| word << (64 - bits));
                self.window[at] = (self.window[at] >> bits) | above;
            }
        }
        // Remove trailing zero words, so that equal bitsets have the same length.
        while self.window.last() == Some(&0) {
            self.window.pop();
        }
    }
}

fn bit(words: &[u64], at: usize) -> bool {
    words.get(at / 64).is_some_and(|word| word >> (at % 64) & 1 == 1)
}

fn set_bit(words: &mut Vec<u64>, at: usize) {
    if words.len() <= at / 64 {
        words.resize(at / 64 + 1, 0);
    }
    words[at / 64] |= 1 << (at % 64);
}
