//! Tests of exact deadlines, and of commands that meet expired keys.

use super::*;
use crate::store::features::TIMELY_EXPIRY;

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
    let mut log = log_at_level(TIMELY_EXPIRY);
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
    let mut log = log_at_level(TIMELY_EXPIRY);
    let backlog = (0..2 * EXPIRED_MAX).map(|number| set_until(&number.to_string(), relative(1)));
    log.apply(&backlog.chain([set_until("token", Deadline::Absolute(1))]).collect::<Vec<_>>());
    (log.cluster_time, log.majority_ms) = (ClusterTime::from_millis(1), 1);
    log.one(command::expire_keys());
    assert_eq!((log.store.stats().keys, has(&log, "token")), (EXPIRED_MAX as u64, false));
}
