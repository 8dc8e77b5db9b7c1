//! Tests that a purge also removes the values that sessions have cached for retries.

use mokv_proto::internal::txn_op::Op as Step;

use super::rules::open;
use super::*;
use crate::features::BASE_LEVEL;

fn with_secret(level: u32) -> Log {
    let mut log = Log::new();
    log.apply(&[command::raise_level(level), command::set("key", "leaked"), command::set("other", "leaked")]);
    log
}

fn body(step: Step) -> internal::Txn {
    internal::Txn { then: vec![internal::TxnOp { op: Some(step) }], ..Default::default() }
}

fn get(key: &'static str) -> Step {
    Step::Get(internal::Get { key: key.into() })
}

fn replace() -> internal::Set {
    internal::Set { key: "key".into(), value: "new".into(), return_previous: true, ..Default::default() }
}

/// Applies `op` in a new session. Returns the command, for a retry, and its result.
fn in_session(log: &mut Log, op: Op) -> (Command, OutcomeResult) {
    let command = of_session(open(log), 1, 1, command::of(op));
    (command.clone(), log.one(command))
}

#[test]
fn a_purge_evicts_sessions_with_the_old_value_only_under_the_new_rules() {
    let delete = internal::Delete { key: "key".into(), return_previous: true, ..Default::default() };
    let range = internal::DeleteRange { start: "k".into(), end: "l".into(), return_previous: true };
    let steps = [
        Step::Set(replace()),
        Step::Delete(delete.clone()),
        Step::DeleteRange(range.clone()),
        Step::Scan(internal::Scan::default()),
        Step::Txn(body(get("key"))),
        get("key"),
    ];
    let mut ops = vec![Op::Set(replace()), Op::Delete(delete), Op::DeleteRange(range)];
    ops.extend(steps.map(body).map(Op::Txn));
    for (level, op) in itertools::iproduct!([LEVEL_11, BASE_LEVEL], ops) {
        let mut log = with_secret(level);
        let (retry, first) = in_session(&mut log, op.clone());
        log.apply(&[command::set("key", "newer"), command::purge_versions("key")]);
        let expected = if level < BASE_LEVEL { first } else { rejected(Rejection::SessionExpired) };
        assert_eq!(log.one(retry), expected, "{op:?} at level {level}");
        check_counters(&log.store);
    }
}

#[test]
fn a_purge_keeps_sessions_without_a_purged_value() {
    let mut log = with_secret(BASE_LEVEL);
    let keys_only = Step::Scan(internal::Scan { keys_only: true, ..Default::default() });
    let plain_write = Step::Set(internal::Set { return_previous: false, ..replace() });
    let sent = [get("other"), keys_only, plain_write, get("key")].map(|step| in_session(&mut log, Op::Txn(body(step))));
    log.one(command::purge_versions("key"));
    // The purge is over, so replacing the value that it spared evicts nothing.
    log.one(command::set("key", "newer"));
    for (retry, first) in sent {
        assert_eq!(log.one(retry), first);
    }
}

#[test]
fn the_write_that_replaces_a_revived_value_evicts_sessions_with_that_value() {
    let mut log = with_secret(BASE_LEVEL);
    log.one(command::repeat_purge("key".into(), Some(b"leaked"), None));
    let sent = [Op::Txn(body(get("key"))), Op::Set(replace())].map(|op| in_session(&mut log, op));
    for (retry, first) in sent {
        assert!(!matches!(first, OutcomeResult::Rejected(_)), "{first:?}");
        assert_eq!(log.one(retry), rejected(Rejection::SessionExpired));
    }
}

#[test]
fn the_upgrade_evicts_sessions_with_a_value_that_was_purged_under_the_old_rules() {
    let mut log = with_secret(LEVEL_11);
    let [(purged, _), (current, first)] =
        [Op::Set(replace()), Op::Txn(body(get("other")))].map(|op| in_session(&mut log, op));
    log.apply(&[command::purge_versions("key"), command::raise_level(BASE_LEVEL)]);
    assert_eq!(log.one(purged), rejected(Rejection::SessionExpired));
    // Only the first entry that reaches the level evicts sessions.
    log.apply(&[command::set("other", "new"), command::raise_level(BASE_LEVEL)]);
    assert_eq!(log.one(current), first);
}
