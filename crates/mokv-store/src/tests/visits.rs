//! Tests the cost of reads by counting the records that they visit, instead of measuring time.

use std::cell::Cell;

use super::long_history::resume;
use super::*;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
}

/// Counts one read of a record's key or value.
pub(crate) fn count_one() {
    VISITS.set(VISITS.get() + 1);
}

/// Returns how many records `read` visits on this thread.
fn visits<T>(read: impl FnOnce() -> T) -> u64 {
    let before = VISITS.get();
    read();
    VISITS.get() - before
}

/// Like [`visits`], but runs `read` once beforehand, so that the history's indexes are already built.
fn repeated_visits<T>(read: impl Fn() -> T) -> u64 {
    read();
    visits(read)
}

fn key(number: u64) -> Bytes {
    format!("list/{number:06}").into()
}

/// Returns a store with `keys` keys in `list/`, and its revision.
fn list_of(keys: u64) -> (Log, u64) {
    let mut log = Log::new();
    log.apply(&(0..keys).map(|number| command::set(key(number), "old")).collect::<Vec<_>>());
    (log, keys)
}

/// Changes keys on both sides of `list/`, so that a read cannot rule out an index by its first and last key.
fn change_others(log: &mut Log, changes: u64) {
    let other = |number: u64| format!("{}/{}", ["a", "z"][number as usize % 2], number % 1000);
    log.apply(&(0..changes).map(|number| command::set(other(number), "")).collect::<Vec<_>>());
}

#[test]
fn page_and_its_count_do_not_visit_the_rest_of_the_list() {
    let [small, large] = [1000, 30_000].map(|keys| {
        let (mut log, revision) = list_of(keys);
        log.apply(&[command::delete(key(3)), command::set(key(keys), "new"), command::set(key(7), "new")]);
        visits(|| {
            let (view, list) = (log.store.view(revision).expect("a view"), KeyRange::prefix("list/"));
            assert_eq!(view.scan(&list, ChunkLimit { entries_max: 100, ..ChunkLimit::default() }).pairs.len(), 100);
            assert_eq!(view.count(&list, ChunkLimit::default()), (keys, None));
        })
    });
    assert!(large < 2 * small, "{small} visits for the small list, and {large} for the large one");
}

#[test]
fn page_does_not_visit_the_changes_of_other_keys() {
    let (mut log, revision) = list_of(100);
    change_others(&mut log, 100_000);
    let list = KeyRange::prefix("list/");
    let page = || {
        let view = log.store.view(revision).expect("a view");
        assert_eq!(view.scan(&list, ChunkLimit::default()).pairs.len(), 100);
        assert_eq!(view.count(&list, ChunkLimit::default()), (100, None));
    };
    let visits = repeated_visits(page);
    assert!(visits < 5000, "{visits}");
}

#[test]
fn old_record_of_a_key_is_found_through_its_own_changes() {
    let (mut log, revision) = list_of(100);
    for value in ["newer", "newest"] {
        change_others(&mut log, 50_000);
        log.apply(&[command::set(key(1), value), command::set(key(100), value)]);
    }
    for (number, value) in [(0, Some("old")), (1, Some("old")), (100, None), (101, None)] {
        let visits = visits(|| {
            let record = log.store.trace(&key(number), revision).expect("no view should be needed");
            assert_eq!(record.map(|record| record.value), value.map(Bytes::from));
        });
        assert!(visits < 50, "{visits} for key {number}");
    }
}

#[test]
fn resumed_watch_does_not_visit_the_changes_of_other_keys() {
    let (mut log, revision) = list_of(100);
    change_others(&mut log, 200_000);
    log.one(command::set(key(1), "new"));
    for range in [KeyRange::key(key(1)), KeyRange::prefix("list/")] {
        let watch = || assert_eq!(resume(&log.store, revision, &range, ChunkLimit::default()).len(), 1);
        // Warm up several times, because each run builds only some of the indexes.
        (0..10).for_each(|_| watch());
        let visits = visits(watch);
        assert!(visits < 5000, "{visits} for {range:?}");
    }
}

#[test]
fn transaction_returns_only_the_first_waiters_of_a_queue() {
    let (mut log, _) = list_of(1000);
    log.apply(&[command::delete(key(0)), command::set(key(0), "last")]);
    let ranking = Some(internal::Ranking { by: internal::ranking::By::CreateRevision.into(), descending: false });
    let scan = internal::Scan { limit: 2, count: true, ranking, ..Default::default() };
    let then = vec![internal::TxnOp { op: Some(internal::txn_op::Op::Scan(scan)) }];
    let txn = command::of(Op::Txn(internal::Txn { then, planned: true, ..Default::default() }));
    assert_eq!(log.store.cost(&txn).map(|cost| (cost.visits, cost.result.keys)), Ok((1000, 2)));
    let OutcomeResult::Txn(mut outcome) = log.one(txn) else { panic!("the transaction should run") };
    let Some(internal::txn_result::Result::Scan(found)) = outcome.results.remove(0).result else { panic!("no scan") };
    assert_eq!((found.pairs.into_iter().map(|pair| pair.key).collect(), found.count), (vec![key(1), key(2)], 1000));
}
