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
