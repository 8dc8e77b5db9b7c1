//! The counter checker, which verifies increments without relying on revisions.
//!
//! It checks keys that are only read or incremented by 1, with three rules:
//! - No two increments return the same value.
//! - A call never returns a lower value than a call that finished before it started.
//! - A value never exceeds the number of increments started so far.

use std::collections::{BTreeMap, BTreeSet};

use crate::answer::Answer;
use crate::calls::{Call, Calls, Fate, Malformed};
use crate::history::History;
use crate::op::Op;
use crate::values::is_fresh;

/// Error returned when a counter lost an increment, or counted one twice.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CounterViolation {
    /// The history is malformed. This indicates a bug in the recorder, not in the store.
    #[error("malformed history: {0}")]
    Malformed(#[from] Malformed),
    /// A call returned a value that is impossible in any order of the calls.
    #[error("call {call} on counter {key:?} returned {value}, but {reason}")]
    Impossible {
        /// The counter's key.
        key: String,
        /// The ID of the call.
        call: u64,
        /// The value that it returned.
        value: String,
        /// Why that cannot be.
        reason: String,
    },
}

/// Checks all counters, and returns the number of answered calls on them.
///
/// # Errors
///
/// Returns the first [`CounterViolation`] found.
pub fn check_counters(history: &History) -> Result<usize, CounterViolation> {
    let calls = Calls::of(history)?;
    let (mut by_key, mut counters, mut others) = (BTreeMap::<&str, Vec<_>>::new(), BTreeSet::new(), BTreeSet::new());
    for call in calls.list.iter().filter(|call| !matches!(call.fate, Fate::Failed)) {
        match call.op {
            Op::Increment { key, delta: 1, ttl_ms: 0 } => {
                counters.insert(key.as_str());
                by_key.entry(key).or_default().push(call);
            }
            Op::Get { key, read } if is_fresh(*read) => by_key.entry(key).or_default().push(call),
            Op::DeleteRange { .. } | Op::Txn(_) => return Ok(0),
            _ => {
                let (puts, deletes) = call.may_change();
                others.extend(puts.into_iter().chain(deletes));
            }
        }
    }
    counters.difference(&others).map(|key| check_counter(key, &by_key[key])).sum()
}

fn check_counter(key: &str, calls: &[&Call<'_>]) -> Result<usize, CounterViolation> {
    // If one call starts at the moment when another ends, sort the start first, so that they count as concurrent.
    let ends = calls.iter().filter_map(|call| Some((call.returned?, true, *call)));
    let mut events: Vec<_> = calls.iter().map(|call| (call.at, false, *call)).chain(ends).collect();
    events.sort_by_key(|(at, is_end, _)| (*at, *is_end));
    let (mut begun, mut highest, mut answered) = (0, 0, 0);
    let (mut lowest_possible, mut given) = (BTreeMap::new(), BTreeSet::new());
    for (_, is_end, call) in events {
        let increments = matches!(call.op, Op::Increment { .. });
        if !is_end {
            begun += i64::from(increments);
            lowest_possible.insert(call.id, highest + i64::from(increments));
            continue;
        }
        let Fate::Answered(answer) = &call.fate else { continue };
        let text = match answer.answer {
            Answer::Increment { value, .. } => value.to_string(),
            Answer::Get { pair: Some(pair), .. } => pair.value.clone(),
            _ => "0".to_owned(),
        };
        let lowest = lowest_possible.get(&call.id).copied().unwrap_or_default();
        let reason = match text.parse::<i64>() {
            Err(_) => "that is not a number".to_owned(),
            Ok(value) if value < lowest => format!("earlier calls show that it must be at least {lowest}"),
            Ok(value) if value > begun => format!("only {begun} increments had begun"),
            Ok(value) if increments && !given.insert(value) => "so did another increment".to_owned(),
            Ok(value) => {
                (highest, answered) = (highest.max(value), answered + 1);
                continue;
            }
        };
        return Err(CounterViolation::Impossible { key: key.to_owned(), call: call.id, value: text, reason });
    }
    Ok(answered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Event, Outcome};

    /// Checks increments that are given by their start, their end and their result. `None` is an unknown outcome.
    fn check(increments: &[(u64, u64, Option<i64>)]) -> Result<usize, String> {
        let mut events = Vec::new();
        for (id, (from, until, value)) in (1..).zip(increments) {
            let answer = value.map(|value| Answer::Increment { value, revision: 0, create_revision: 0, version: 0 });
            let result = answer.map_or(Outcome::Unknown { reason: String::new() }, |answer| Outcome::Ok { answer });
            events.push(Event::Call {
                id,
                client: id,
                at: *from,
                op: Op::Increment { key: "n".into(), delta: 1, ttl_ms: 0 },
            });
            events.push(Event::Return { id, at: *until, result });
        }
        check_counters(&History { events }).map_err(|violation| violation.to_string())
    }

    #[test]
    fn lost_and_repeated_increments_are_found() {
        assert_eq!(check(&[(0, 5, Some(2)), (1, 2, Some(1)), (6, 7, None), (8, 9, Some(4))]), Ok(3));
        for (increments, reason) in [
            ([(0, 5, Some(1)), (1, 2, Some(1))], "so did another"),
            ([(0, 1, Some(1)), (2, 3, Some(1))], "at least 2"),
            ([(0, 1, None), (2, 3, Some(3))], "only 2 increments"),
        ] {
            assert!(check(&increments).is_err_and(|violation| violation.contains(reason)), "{reason}");
        }
    }
}
