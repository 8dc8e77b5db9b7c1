//! Helpers for writing small histories concisely.
//!
//! A typical test defines a `story` closure that builds a history from one parameter. It then checks that the correct
//! value is accepted and a wrong value is rejected.

use std::ops::Range;

use mokv_check::{
    Answer, Change, Compare, Comparison, Delete, Event, History, Limits, Op, Outcome, Pair, Read, Set, Target, Txn,
    TxnDone, TxnOp, TxnResult, ValueViolation, Violation, check_revisions, check_values,
};

/// Builds the events for a completed call.
pub(crate) fn call(id: u64, during: Range<u64>, op: Op, result: Outcome) -> Vec<Event> {
    let began = Event::Call { id, client: id, at: during.start, op };
    vec![began, Event::Return { id, at: during.end, result }]
}

/// Builds the event for a call that never returned.
pub(crate) fn pending(id: u64, at: u64, op: Op) -> Vec<Event> {
    vec![Event::Call { id, client: id, at, op }]
}

/// Builds a commit event on node 1, without a call ID.
pub(crate) fn commit(revision: u64, changes: &[Change]) -> Vec<Event> {
    vec![Event::Commit { node: 1, revision, changes: changes.to_vec(), call: None }]
}

pub(crate) fn commit_of(call: u64, revision: u64, changes: &[Change]) -> Vec<Event> {
    vec![Event::Commit { node: 1, revision, changes: changes.to_vec(), call: Some(call) }]
}

pub(crate) fn put(key: &str, value: &str) -> Change {
    Change::Put { key: key.into(), value: value.into() }
}

pub(crate) fn gone(key: &str) -> Change {
    Change::Delete { key: key.into() }
}

pub(crate) fn set(key: &str, value: &str) -> Op {
    Op::set(key, value)
}

pub(crate) fn delete(key: &str) -> Op {
    Op::delete(key)
}

pub(crate) fn get(key: &str) -> Op {
    Op::Get { key: key.into(), read: Read::linearizable() }
}

pub(crate) fn get_local(key: &str, min_revision: u64) -> Op {
    Op::Get { key: key.into(), read: Read::local(min_revision) }
}

pub(crate) fn list(prefix: &str) -> Op {
    Op::list(prefix, Read::linearizable())
}

pub(crate) fn txn(compare: &[Compare], then: &[TxnOp], otherwise: &[TxnOp]) -> Op {
    Op::Txn(Txn { compare: compare.to_vec(), then: then.to_vec(), otherwise: otherwise.to_vec() })
}

pub(crate) fn is_absent(key: &str) -> Compare {
    equal(key, Target::Version(0))
}

pub(crate) fn equal(key: &str, target: Target) -> Compare {
    Compare { key: key.into(), range_end: None, is: Comparison::Equal, target }
}

/// Builds the result of a set inside a transaction.
pub(crate) fn txn_wrote(create_revision: u64, version: u64) -> TxnResult {
    TxnResult::Set { create_revision, version, previous: None }
}

pub(crate) fn txn_set(key: &str, value: &str) -> TxnOp {
    TxnOp::Set(Set { key: key.into(), value: value.into(), ..Set::default() })
}

pub(crate) fn txn_delete(key: &str) -> TxnOp {
    TxnOp::Delete(Delete { key: key.into(), ..Delete::default() })
}

pub(crate) fn txn_get(key: &str) -> TxnOp {
    TxnOp::Get { key: key.into() }
}

/// Builds the response to a successful set.
pub(crate) fn wrote(revision: u64, create_revision: u64, version: u64) -> Outcome {
    Outcome::Ok { answer: Answer::Set { revision, create_revision, version, previous: None } }
}

/// Builds the response to a delete of an existing key.
pub(crate) fn deleted(revision: u64) -> Outcome {
    Outcome::Ok { answer: Answer::Delete { existed: true, revision, previous: None } }
}

/// Builds the response to a delete of a missing key.
pub(crate) fn found_nothing(revision: u64) -> Outcome {
    Outcome::Ok { answer: Answer::Delete { existed: false, revision, previous: None } }
}

/// Builds the response to a get that found `pair`.
pub(crate) fn saw(revision: u64, pair: Pair) -> Outcome {
    Outcome::Ok { answer: Answer::Get { revision, pair: Some(pair) } }
}

/// Builds the response to a get of a missing key.
pub(crate) fn saw_none(revision: u64) -> Outcome {
    Outcome::Ok { answer: Answer::Get { revision, pair: None } }
}

/// Builds the response to a list request.
pub(crate) fn listed(revision: u64, pairs: &[Pair]) -> Outcome {
    Outcome::Ok { answer: Answer::List { revision, pairs: pairs.to_vec() } }
}

/// Builds the response to a transaction.
pub(crate) fn done(succeeded: bool, revision: u64, results: &[TxnResult]) -> Outcome {
    Outcome::Ok { answer: Answer::Txn { revision, done: TxnDone { succeeded, results: results.to_vec() } } }
}

pub(crate) fn failed() -> Outcome {
    Outcome::Failed { reason: "refused".into() }
}

pub(crate) fn unknown() -> Outcome {
    Outcome::Unknown { reason: "timeout".into() }
}

/// Builds a key-value pair. `versions` is `[create_revision, mod_revision, version]`.
pub(crate) fn pair(key: &str, value: &str, versions: [u64; 3]) -> Pair {
    let [create_revision, mod_revision, version] = versions;
    Pair { key: key.into(), value: value.into(), create_revision, mod_revision, version, ..Pair::default() }
}

pub(crate) fn history(parts: &[Vec<Event>]) -> History {
    History::from(parts.concat())
}

/// Asserts that both checkers accept the history.
#[track_caller]
pub(crate) fn assert_legal(parts: &[Vec<Event>]) {
    let history = history(parts);
    if let Err(violation) = check_revisions(&history) {
        panic!("rejected by the revision checker: {violation}");
    }
    match check_values(&history, Limits::default()) {
        Ok(report) => assert_eq!(report.gave_up, [""; 0]),
        Err(violation) => panic!("rejected by the value checker: {violation}"),
    }
}

/// Asserts that the revision checker rejects the history, and returns the violation.
#[track_caller]
pub(crate) fn refused(parts: &[Vec<Event>]) -> Violation {
    check_revisions(&history(parts)).expect_err("the revision checker should reject the history")
}

/// Asserts that the value checker rejects the history. Returns the key and the calls that could not be linearized.
#[track_caller]
pub(crate) fn unordered(parts: &[Vec<Event>]) -> (String, Vec<u64>) {
    match check_values(&history(parts), Limits::default()) {
        Err(ValueViolation::NotLinearizable { key, stuck, .. }) => (key, stuck),
        other => panic!("not rejected by the value checker: {other:?}"),
    }
}
