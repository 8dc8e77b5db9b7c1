//! Tests for range deletes that remove whole pages.

use super::*;

fn fill(log: &mut Log, prefix: &str, value: &'static str) {
    log.apply(&(0..100).map(|n| command::set(format!("{prefix}{n:02}"), value)).collect::<Vec<_>>());
}

fn delete(log: &mut Log, prefix: &'static str) {
    let (start, end) = KeyRange::prefix(prefix).to_bounds();
    log.one(command::of(Op::DeleteRange(internal::DeleteRange { start, end, ..Default::default() })));
    check_counters(&log.store);
}

fn pairs(view: &View) -> Vec<internal::Pair> {
    scan_all(|range| view.scan(range, ChunkLimit { entries_max: 7, ..ChunkLimit::default() }), KeyRange::all())
}

#[test]
fn open_views_and_past_reads_see_the_deleted_keys() {
    let (mut log, mut views) = (Log::new(), Vec::new());
    for (value, prefix) in [("first", "a"), ("second", "a4"), ("third", "")] {
        fill(&mut log, "a", value);
        let view = log.store.view(0).expect("the current revision");
        views.push((value, pairs(&view), view));
        delete(&mut log, prefix);
    }
    for (value, expected, open) in views {
        for view in [log.store.view(open.revision()).expect("a revision in the history"), open] {
            assert_eq!(pairs(&view), expected);
            assert_eq!(view.get(b"a45").expect("a deleted key").value, value);
            let backwards = view.scan_back(&KeyRange::all(), ChunkLimit::default()).pairs;
            assert!(backwards.into_iter().rev().map(internal::Pair::from).eq(expected.iter().cloned()));
        }
        check_counters(&log.store);
    }
    assert_eq!(log.store.stats().memory_bytes, 0);
}

#[test]
fn watchers_get_one_event_per_deleted_key() {
    let mut log = Log::new();
    fill(&mut log, "a", "old");
    delete(&mut log, "a");
    let found = log.store.changes(Cursor::after(100), &KeyRange::all(), ChunkLimit::default()).expect("changes");
    assert!(found.changes.iter().all(|change| change.revision == 101 && change.new.is_none()));
    assert!(found.changes.into_iter().map(|change| change.key).eq((0..100).map(|n| format!("a{n:02}"))));
}

#[test]
fn an_old_view_does_not_keep_pages_that_only_newer_views_needed() {
    let mut log = Log::new();
    let _old = log.store.pin();
    fill(&mut log, "a", "value");
    let newer = log.store.pin();
    delete(&mut log, "a");
    assert!(log.store.stats().memory_bytes > 0);
    drop(newer);
    assert_eq!(log.store.stats().memory_bytes, 0);
}

#[test]
fn evicted_range_deletes_are_reported_to_watchers_as_compacted() {
    for history_bytes in [1, 2_000, 10_000] {
        let mut log = Log { store: Store::with_history(history_bytes), ..Log::new() };
        fill(&mut log, "a", "value");
        delete(&mut log, "a");
        (0..3).for_each(|_| fill(&mut log, "b", "value"));
        for n in 0..100 {
            assert!(log.store.search_forgotten(100, &KeyRange::key(format!("a{n:02}"))).is_err(), "key {n}");
        }
        assert!(log.store.search_forgotten(100, &KeyRange::prefix("c")).is_ok());
    }
}

#[test]
fn a_very_large_delete_evicts_no_history_while_it_is_applied() {
    let mut log = Log { store: Store::with_history(10_000), ..Log::new() };
    log.store.hold_large();
    (0..3).for_each(|_| fill(&mut log, "a", "value"));
    let oldest = log.store.history().oldest;
    assert!(oldest > 0, "the history should be full");
    delete(&mut log, "a");
    assert_eq!(log.store.history().oldest, oldest);
}

/// Grants the leases 1 to `leases`, and attaches the keys `a00…` to `a99…` to them. `lease_of` picks each key's lease.
fn with_leases(leases: u64, lease_of: impl Fn(u64) -> u64) -> Log {
    let mut log = Log::new();
    for lease_id in 1..=leases {
        log.one(command::of(Op::GrantLease(internal::GrantLease { lease_id, ttl_ms: 1000, ..Default::default() })));
    }
    for n in 0..100 {
        let set = internal::Set { key: long_key(n), lease_id: lease_of(n), ..Default::default() };
        log.one(command::of(Op::Set(set)));
    }
    log
}

/// Returns a key that is too long to be stored inline.
fn long_key(n: u64) -> Bytes {
    format!("a{n:02}{:30}", "").into()
}

#[test]
fn a_range_delete_detaches_exactly_its_keys_from_their_leases() {
    for (leases, prefix) in [(3, "a"), (3, "a0"), (3, "a1"), (3, "a4"), (3, "a05"), (3, "a9"), (300, "a"), (300, "a4")]
    {
        let lease_of = |n| if n < 10 { 1 } else { 2 + n % 2 };
        let mut log = with_leases(leases, lease_of);
        delete(&mut log, prefix);
        for lease in 1..=3 {
            let attached = (0..100).filter(|n| lease_of(*n) == lease).map(long_key);
            let left = attached.filter(|key| !key.starts_with(prefix.as_bytes()));
            assert_eq!(
                log.store.lease_keys(lease, Bytes::new()),
                Some(left.collect()),
                "{leases} leases, prefix {prefix}"
            );
        }
    }
}

#[test]
fn revoking_a_large_lease_deletes_exactly_its_keys() {
    // Key 100 does not exist, so the lease has all keys in that case.
    for spared in 0..=100 {
        let mut log = with_leases(1, |n| u64::from(n != spared));
        let view = log.store.view(0).expect("the current revision");
        let before = pairs(&view);
        log.one(command::of(Op::RevokeLease(internal::RevokeLease { lease_id: 1 })));
        check_counters(&log.store);

        let found = log.store.changes(Cursor::after(100), &KeyRange::all(), ChunkLimit::default()).expect("changes");
        assert!(found.changes.iter().all(|change| change.revision == 101 && change.new.is_none()));
        let deleted = (0..100).filter(|n| *n != spared).map(long_key);
        assert!(found.changes.into_iter().map(|change| change.key).eq(deleted), "key {spared} should be spared");
        assert_eq!(log.store.stats().keys, u64::from(spared < 100));
        assert_eq!(pairs(&view), before);
    }
}
