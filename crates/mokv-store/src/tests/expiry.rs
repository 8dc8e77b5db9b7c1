//! Tests of exact deadlines, and of commands that meet expired keys.

use super::*;
use crate::features::BASE_LEVEL;

fn log_at_level(level: u32) -> Log {
    let mut log = Log::new();
    log.one(command::raise_level(level));
    log
}

fn set_until(key: &str, deadline: Deadline) -> Command {
    let (key, deadline_ms) = (Bytes::copy_from_slice(key.as_bytes()), deadline.to_wire());
    command::of(Op::Set(internal::Set { key, value: "1".into(), deadline_ms, ..Default::default() }))
}

fn relative(millis: u64) -> Deadline {
    ClusterTime::from_millis(millis).into()
}

fn has(log: &Log, key: &str) -> bool {
    log.store.get(key.as_bytes()).record.is_some()
}

#[test]
fn an_absolute_deadline_passes_only_by_the_time_of_the_majority() {
    let mut log = log_at_level(BASE_LEVEL);
    log.apply(&[set_until("token", Deadline::Absolute(5000)), set_until("session", relative(9000))]);
    log.store.replace(reload(&log.checkpoint()).expect("a snapshot"));
    for (cluster_ms, majority_ms, expected) in
        [(8000, 0, [true, true]), (8000, 4999, [true, true]), (8000, 5000, [false, true])]
    {
        (log.cluster_time, log.majority_ms) = (ClusterTime::from_millis(cluster_ms), majority_ms);
        log.one(command::expire_keys());
        assert_eq!([has(&log, "token"), has(&log, "session")], expected, "at {majority_ms}");
    }
    log.majority_ms = 100;
    log.apply(&[set_until("token", Deadline::Absolute(200)), command::expire_keys()]);
    assert!(has(&log, "token"), "the time goes back when the clocks are corrected");
    check_counters(&log.store);
}

#[test]
fn a_backlog_of_relative_deadlines_does_not_delay_an_absolute_one() {
    let mut log = log_at_level(BASE_LEVEL);
    let backlog = (0..2 * EXPIRED_MAX).map(|number| set_until(&number.to_string(), relative(1)));
    log.apply(&backlog.chain([set_until("token", Deadline::Absolute(1))]).collect::<Vec<_>>());
    (log.cluster_time, log.majority_ms) = (ClusterTime::from_millis(1), 1);
    log.one(command::expire_keys());
    assert_eq!((log.store.stats().keys, has(&log, "token")), (EXPIRED_MAX as u64, false));
}

/// Returns a command of each kind that names the key `k`.
fn commands_on_k() -> Vec<Op> {
    use internal::txn_op::Op as Step;
    let (key, (start, end)) = (Bytes::from("k"), KeyRange::key("k").to_bounds());
    let in_txn = |op| internal::Txn { otherwise: vec![internal::TxnOp { op: Some(op) }], ..Default::default() };
    let target = Some(internal::compare::Target::Version(0));
    let compare = vec![internal::Compare { key: key.clone(), target, ..Default::default() }];
    vec![
        Op::Set(internal::Set { key: key.clone(), ..Default::default() }),
        Op::Delete(internal::Delete { key: key.clone(), ..Default::default() }),
        Op::Increment(internal::Increment { key: key.clone(), ..Default::default() }),
        Op::DeleteRange(internal::DeleteRange { start: start.clone(), end: end.clone(), return_previous: false }),
        Op::Txn(internal::Txn { compare, ..Default::default() }),
        Op::Txn(in_txn(Step::Scan(internal::Scan { start, end, ..Default::default() }))),
        Op::Txn(in_txn(Step::Txn(in_txn(Step::Get(internal::Get { key }))))),
    ]
}

#[test]
fn a_command_first_deletes_the_expired_keys_that_it_names() {
    for (op, level) in commands_on_k().into_iter().flat_map(|op| [(op.clone(), LEVEL_11), (op, BASE_LEVEL)]) {
        let mut log = log_at_level(level);
        log.apply(&[set_until("earlier", relative(1)), set_until("k", relative(2))]);
        log.cluster_time = ClusterTime::from_millis(2);
        log.one(command::of(op.clone()));
        assert_eq!(log.store.expired_keys(), u64::from(level == BASE_LEVEL), "{op:?} at level {level}");
        assert!(has(&log, "earlier"));
    }
}

#[test]
fn a_write_to_an_expired_key_creates_it_anew_in_the_next_revision() {
    let mut log = log_at_level(BASE_LEVEL);
    log.one(set_until("k", Deadline::Absolute(7)));
    log.majority_ms = 7;
    log.one(command::set("k", "new"));
    let record = log.store.get(b"k").record.expect("the new key");
    assert_eq!((record.create_revision, record.version, record.deadline), (3, 1, None));
}

#[test]
fn a_key_that_was_renewed_meanwhile_is_not_expired() {
    let mut log = log_at_level(BASE_LEVEL);
    log.apply(&[set_until("renewed", relative(5)), set_until("over", relative(5)), set_until("renewed", relative(50))]);
    log.cluster_time = ClusterTime::from_millis(10);
    log.one(command::expire_named(vec!["renewed".into(), "over".into(), "missing".into()]));
    assert_eq!([has(&log, "renewed"), has(&log, "over")], [true, false]);
}

#[test]
fn the_latest_time_of_a_script_is_replicated_state() {
    let mut log = log_at_level(BASE_LEVEL);
    let time = |unix_us| Some(internal::ScriptTime { unix_us, log_time_ms: 1 });
    let hashes = [9, 8].map(|unix_us| {
        let before = log.store.stats().state_hash;
        log.one(command::of(Op::Txn(internal::Txn { script_time: time(unix_us), ..Default::default() })));
        log.store.stats().state_hash == before
    });
    let copy = Store::new();
    copy.replace(reload(&log.checkpoint()).expect("a snapshot"));
    assert_eq!((copy.script_time(), hashes), (time(9), [false, true]));
    assert!(copy.skip(0, 0) && copy.script_time().is_none(), "a restore forgets it");
}
