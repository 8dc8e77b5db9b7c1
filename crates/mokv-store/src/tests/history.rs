//! Tests the change history and historical reads against a model that keeps a full copy of every revision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::history::History;
use crate::history::segment::HistoryEntry;
use crate::record::Stored;
use crate::record::meta::Meta;

type Map = BTreeMap<Bytes, Record>;

/// A store under test, plus a full copy of its contents at every revision.
struct Run {
    log: Log,
    revisions: Vec<Map>,
}

impl Run {
    fn new(history_bytes: u64) -> Self {
        Self { log: Log { store: Store::with_history(history_bytes), ..Log::new() }, revisions: vec![Map::new()] }
    }

    fn now(&self) -> u64 {
        self.revisions.len() as u64 - 1
    }

    /// Applies `commands` and saves a copy of the store at each new revision. The command results are not checked here.
    fn apply(&mut self, commands: &[Command]) {
        for command in commands {
            self.log.apply(std::slice::from_ref(command));
            let revision = self.log.store.revision();
            if revision == self.now() {
                continue;
            }
            assert_eq!(revision, self.now() + 1);
            let mut map = Map::new();
            let pairs = self.log.store.pin();
            let mut rest = KeyRange::all();
            loop {
                let chunk = pairs.scan(&rest, ChunkLimit::default());
                map.extend(chunk.pairs.into_iter().map(|pair| (pair.key, pair.record)));
                let Some(next) = chunk.next else { break };
                rest = rest.starting_at(next);
            }
            self.revisions.push(map);
        }
        check_counters(&self.log.store);
    }

    fn range(&self, revision: u64, range: &KeyRange) -> Vec<Pair> {
        let map = &self.revisions[revision as usize];
        let inside = map.iter().filter(|(key, _)| range.contains(key));
        inside.map(|(key, record)| Pair { key: key.clone(), record: record.clone() }).collect()
    }

    /// Returns the changes that `revision` made within `range`, indexed by key.
    fn changes(&self, revision: u64, range: &KeyRange) -> BTreeMap<Bytes, Change> {
        let (before, after) = (&self.revisions[revision as usize - 1], &self.revisions[revision as usize]);
        let keys = before.keys().chain(after.keys()).filter(|key| range.contains(key));
        let changes = keys.map(|key| {
            let (old, new) = (before.get(key).cloned(), after.get(key).cloned());
            (key.clone(), Change { key: key.clone(), revision, new, old })
        });
        changes.filter(|(_, change)| change.new != change.old).collect()
    }

    /// Reads all changes to `range` after revision `after` and compares them with the model.
    fn check_changes(&self, after: u64, range: &KeyRange, limit: ChunkLimit) {
        let mut came: BTreeMap<u64, BTreeMap<Bytes, Change>> = BTreeMap::new();
        let mut from = Cursor::after(after);
        let mut is_end = false;
        while !is_end {
            let chunk = self.log.store.changes(from, range, limit).expect("the revision should be in the history");
            assert!(chunk.changes.len() <= limit.entries_max.max(1));
            assert!(chunk.next != from || chunk.is_end, "the cursor must advance");
            assert!(chunk.changes.is_sorted_by_key(|change| change.revision));
            let begun = from.revision() + u64::from(from.is_within());
            let last = chunk.next.revision() + u64::from(chunk.next.is_within());
            for change in chunk.changes {
                assert!((begun..=last).contains(&change.revision), "{change:?} from {from:?} to {:?}", chunk.next);
                let twice = came.entry(change.revision).or_default().insert(change.key.clone(), change);
                assert_eq!(twice, None);
            }
            if chunk.next.is_within() {
                assert_eq!(last, from.revision() + 1, "only one revision is split at a time");
            }
            (from, is_end) = (chunk.next, chunk.is_end);
        }
        assert_eq!(from, Cursor::after(after.max(self.now())));
        let expected = (after + 1..=self.now()).map(|revision| (revision, self.changes(revision, range)));
        let expected: BTreeMap<_, _> = expected.filter(|(_, changes)| !changes.is_empty()).collect();
        assert_eq!(came, expected);
    }
}

impl Run {
    /// Checks that a watcher resuming from revision `after` gets `Compacted` if a change in its range was evicted.
    ///
    /// Deletions are tracked approximately, so a false positive is allowed if any key was deleted since `after`.
    fn check_forgotten(&self, after: u64, range: &KeyRange) {
        let oldest = self.log.store.history().oldest;
        let has_missed = (after + 1..=oldest).any(|revision| !self.changes(revision, range).is_empty());
        let deletes = |revision| self.changes(revision, &KeyRange::all()).values().any(|change| change.new.is_none());
        match search(&self.log.store, after, range) {
            Ok(seen) => assert_eq!((seen, has_missed), (oldest, false), "after {after} in {range:?}"),
            Err(forgotten) => {
                assert_eq!(forgotten, Compacted { oldest }, "after {after} in {range:?}");
                assert!(has_missed || (after + 1..=self.now()).any(deletes), "after {after} in {range:?}");
            }
        }
    }
}

/// Runs `search_forgotten` to completion and returns the revision from which a watcher can resume.
fn search(store: &Store, after: u64, range: &KeyRange) -> Result<u64, Compacted> {
    let mut search = store.search_forgotten(after, range)?;
    loop {
        if let Some(seen) = search.step()? {
            return Ok(seen);
        }
    }
}

/// Tracks the progress of a forward scan, a reverse scan and a key count over one view.
struct Reading {
    view: View,
    up: Option<KeyRange>,
    down: Option<KeyRange>,
    count: Option<KeyRange>,
    ascending: Vec<Pair>,
    descending: Vec<Pair>,
    counted: u64,
}

impl Reading {
    fn new(view: View, range: &KeyRange) -> Self {
        let rest = || Some(range.clone());
        let (up, down, count) = (rest(), rest(), rest());
        Self { view, up, down, count, ascending: Vec::new(), descending: Vec::new(), counted: 0 }
    }

    /// Reads the next chunk of each scan. Returns `false` once all scans are complete.
    fn next(&mut self, limit: ChunkLimit) -> bool {
        if let Some(range) = self.up.take() {
            let chunk = self.view.scan(&range, limit);
            assert!(chunk.pairs.len() <= limit.entries_max.max(1));
            self.ascending.extend(chunk.pairs);
            self.up = chunk.next.map(|next| range.starting_at(next));
        }
        if let Some(range) = self.down.take() {
            let chunk = self.view.scan_back(&range, limit);
            assert!(chunk.pairs.len() <= limit.entries_max.max(1));
            self.descending.extend(chunk.pairs);
            self.down = chunk.next.map(|next| range.ending_before(next));
        }
        if let Some(range) = self.count.take() {
            let (count, next) = self.view.count(&range, limit);
            self.counted += count;
            self.count = next.map(|next| range.starting_at(next));
        }
        self.up.is_some() || self.down.is_some() || self.count.is_some()
    }

    fn finish(mut self, run: &Run, range: &KeyRange, limit: ChunkLimit) {
        while self.next(limit) {}
        let expected = run.range(self.view.revision(), range);
        assert_eq!(self.counted, expected.len() as u64);
        assert_eq!(self.ascending, expected);
        self.descending.reverse();
        assert_eq!(self.descending, expected);
        let map = &run.revisions[self.view.revision() as usize];
        for key in KEYS {
            assert_eq!(self.view.get(key.as_bytes()), map.get(key.as_bytes()).cloned());
        }
    }
}

/// A small key set, so that operations often hit the same key. One key is too long to be stored inline, and two differ
/// only by a trailing zero byte.
const KEYS: [&str; 7] = ["a", "a\0", "b", "ba", "c", "a key that is longer than 22 bytes", "d"];

fn keys() -> impl Strategy<Value = Bytes> {
    prop::sample::select(&KEYS[..]).prop_map(Bytes::from)
}

/// Generates random write commands. A command may change several keys, but never changes the same key twice.
fn commands() -> impl Strategy<Value = Command> {
    let txn = |keys: BTreeSet<Bytes>| {
        let set = |key| internal::Set { key, value: "txn".into(), ..Default::default() };
        let then = keys.into_iter().map(|key| internal::TxnOp { op: Some(internal::txn_op::Op::Set(set(key))) });
        Op::Txn(internal::Txn { then: then.collect(), ..Default::default() })
    };
    prop_oneof![
        6 => (keys(), vec(any::<u8>(), 0..40)).prop_map(|(key, value)| command::set(key, value)),
        4 => keys().prop_map(command::delete),
        1 => (keys(), keys())
            .prop_map(|(start, end)| command::of(Op::DeleteRange(internal::DeleteRange { start, end, ..Default::default() }))),
        2 => btree_set(keys(), 0..6).prop_map(move |keys| command::of(txn(keys))),
    ]
}

fn ranges() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        2 => Just(KeyRange::all()),
        1 => keys().prop_map(KeyRange::key),
        1 => keys().prop_map(KeyRange::prefix),
        2 => (keys(), keys()).prop_map(|(start, end)| KeyRange::all().starting_at(start).ending_before(end)),
    ]
}

fn limits() -> impl Strategy<Value = ChunkLimit> {
    (0..5_usize, 0..100_usize).prop_map(|(entries_max, bytes_max)| ChunkLimit { entries_max, bytes_max })
}

#[derive(Debug, Clone)]
enum Step {
    Apply(Vec<Command>),
    /// Opens a view at a random revision.
    View(Index, KeyRange),
    /// Reads the next chunk from an open view.
    Next(Index, ChunkLimit),
    Changes(Index, KeyRange, ChunkLimit),
    /// Takes a snapshot and installs it in the same store.
    Replace,
}

fn steps() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => vec(commands(), 0..12).prop_map(Step::Apply),
        4 => (any::<Index>(), ranges()).prop_map(|(revision, range)| Step::View(revision, range)),
        4 => (any::<Index>(), limits()).prop_map(|(view, limit)| Step::Next(view, limit)),
        3 => (any::<Index>(), ranges(), limits())
            .prop_map(|(after, range, limit)| Step::Changes(after, range, limit)),
        1 => Just(Step::Replace),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    /// Compares historical reads with the model, using a tiny history limit to force frequent evictions.
    #[test]
    fn historical_reads_match_model(history_bytes in 0..6000_u64, steps in vec(steps(), 1..60), limit in limits()) {
        let mut run = Run::new(history_bytes);
        let mut views: Vec<(Reading, KeyRange)> = Vec::new();
        for step in steps {
            let oldest = run.log.store.history().oldest;
            match step {
                Step::Apply(commands) => run.apply(&commands),
                Step::View(revision, range) => {
                    let revision = revision.index(run.revisions.len() + 1) as u64;
                    match run.log.store.view(revision) {
                        Ok(view) => {
                            prop_assert_eq!(view.revision(), if revision == 0 { run.now() } else { revision });
                            prop_assert!(view.revision() >= oldest && view.revision() <= run.now());
                            views.push((Reading::new(view, &range), range));
                        }
                        Err(ViewError::Compacted(compacted)) => {
                            prop_assert_eq!(compacted, Compacted { oldest });
                            prop_assert!(revision > 0 && revision < oldest);
                        }
                        Err(ViewError::Future { newest }) => {
                            prop_assert_eq!(newest, run.now());
                            prop_assert!(revision > newest);
                        }
                    }
                }
                Step::Next(view, limit) if !views.is_empty() => {
                    let view = view.index(views.len());
                    views[view].0.next(limit);
                }
                Step::Next(..) => {}
                Step::Changes(after, range, limit) => {
                    let after = after.index(run.revisions.len() + 1) as u64;
                    match after >= oldest {
                        true => run.check_changes(after, &range, limit),
                        false => {
                            let refused = run.log.store.changes(Cursor::after(after), &range, limit);
                            prop_assert_eq!(refused, Err(Compacted { oldest }));
                            run.check_forgotten(after, &range);
                        }
                    }
                }
                Step::Replace => {
                    run.log.apply(&[]);
                    let loaded = reload(&run.log.checkpoint()).expect("a good snapshot");
                    run.log.store.replace(loaded);
                    // After a snapshot is installed, the history contains at most the changes of the latest revision.
                    let HistoryStats { oldest, large, .. } = run.log.store.history();
                    prop_assert!(large.is_none() && (run.now().saturating_sub(1)..=run.now()).contains(&oldest));
                }
            }
        }
        for (reading, range) in views {
            reading.finish(&run, &range, limit);
        }
        prop_assert_eq!(run.log.store.stats().pins, 0);
    }

    /// Checks that the history always holds the most recent changes, using revisions that each change many keys.
    #[test]
    fn history_keeps_the_most_recent_changes(
        bytes_max in 0..20_000_usize,
        revisions in vec(vec(keys(), 1..30), 0..60),
        from in any::<Index>(),
        limit in limits(),
    ) {
        let mut history = History::new(bytes_max, 0);
        let mut list = Vec::new();
        for (revision, keys) in (1..).zip(&revisions) {
            for key in keys {
                let old = Stored::new(key, b"value", Meta { create_revision: 1, mod_revision: 1, version: 1, ..Meta::default() });
                history.record(HistoryEntry { revision, new: None, old: Some(old) });
                list.push((revision, key.clone()));
            }
            prop_assert_eq!(history.recount(), history.stats());
        }
        let oldest = history.stats().oldest;
        let now = revisions.len() as u64;
        let after = oldest + from.index((now - oldest) as usize + 1) as u64;

        let (mut from, mut came) = (Cursor::after(after), Vec::new());
        loop {
            let chunk: Changes = history.changes(from, &KeyRange::all(), limit, now).expect("the revision should be in the history").into();
            prop_assert!(!chunk.next.is_within() || chunk.next.revision() == from.revision());
            came.extend(chunk.changes.into_iter().map(|change| (change.revision, change.key)));
            prop_assert!(chunk.next != from || chunk.is_end, "the cursor must advance");
            from = chunk.next;
            let up_to = from.revision();
            if !from.is_within() {
                let whole = list.iter().filter(|(revision, _)| *revision > after && *revision <= up_to).count();
                prop_assert_eq!(came.len(), whole, "whole revisions up to {}", up_to);
            }
            if chunk.is_end {
                break;
            }
        }
        let begin = list.partition_point(|(revision, _)| *revision <= after);
        prop_assert_eq!(&came[..], &list[begin..]);
        let past = history.past(after).expect("the revision should be in the history");
        prop_assert_eq!(past.added_keys(&KeyRange::all()), -(list[begin..].len() as i64));
    }
}

#[test]
fn history_stays_close_to_its_size_limit() {
    let mut log = Log { store: Store::with_history(100_000), ..Log::new() };
    for n in 0..10_000 {
        log.one(command::set(format!("key-{}", n % 10), "value"));
        let HistoryStats { bytes, oldest, .. } = log.store.history();
        assert!(bytes <= 100_000);
        assert!(oldest == 0 || bytes > 95_000, "{bytes} bytes since {oldest}");
    }
    assert_eq!(log.store.changes(Cursor::after(1), &KeyRange::all(), ChunkLimit::default()), {
        let oldest = log.store.history().oldest;
        Err(Compacted { oldest })
    });
}

#[test]
fn oversized_change_is_evicted() {
    let mut log = Log { store: Store::with_history(1000), ..Log::new() };
    log.one(command::set("a", vec![0; 2000]));
    log.one(command::set("b", "1"));
    assert_eq!(log.store.history().oldest, 0, "live values do not count towards the history limit");
    log.one(command::delete("a"));
    let (now, age) = (log.cluster_time, Duration::ZERO);
    assert_eq!(log.store.history(), HistoryStats { bytes: 0, oldest: 3, now, age, large: None });
    log.one(command::set("b", "2"));
    let changes = log
        .store
        .changes(Cursor::after(3), &KeyRange::all(), ChunkLimit::default())
        .expect("the revision should be in the history");
    assert_eq!((changes.changes.len(), changes.next, changes.is_end), (1, Cursor::after(4), true));
}

#[test]
fn large_revision_is_exempt_from_limit_until_released() {
    let mut log = Log { store: Store::with_history(100_000), ..Log::new() };
    log.store.hold_large();
    for n in 0..10_000 {
        log.one(command::set(format!("large/{n}"), "value"));
    }
    log.one(command::set("a", "1"));
    let before = log.store.revision();
    let (start, end) = ("large/".into(), "large0".into());
    log.one(command::of(Op::DeleteRange(internal::DeleteRange { start, end, ..Default::default() })));
    log.one(command::set("a", "2"));
    assert_eq!(log.store.history().large, Some(before + 1));
    let read = |store: &Store, after, range| {
        let (mut from, mut count) = (Cursor::after(after), 0);
        loop {
            let chunk = store.changes(from, &range, ChunkLimit::default())?;
            (from, count) = (chunk.next, count + chunk.changes.len());
            if chunk.is_end {
                return Ok(count);
            }
        }
    };
    assert_eq!(read(&log.store, before - 1, KeyRange::all()), Ok(10_002));

    log.store.release_large(before + 1);
    check_counters(&log.store);
    let HistoryStats { bytes, oldest, large, .. } = log.store.history();
    assert!(bytes <= 100_000 && large.is_none());
    assert_eq!(read(&log.store, before, KeyRange::prefix("large/")), Err(Compacted { oldest }));
    assert_eq!(search(&log.store, before, &KeyRange::key("b")), Ok(oldest), "nothing was deleted there");
}

#[test]
fn view_survives_history_eviction() {
    let mut log = Log { store: Store::with_history(2000), ..Log::new() };
    for n in 0..10 {
        log.one(command::set(format!("key-{n}"), "old"));
    }
    log.one(command::delete("key-3"));
    let view = log.store.view(10).expect("the revision should be in the history");
    for n in 0..1000 {
        log.one(command::set(format!("key-{}", n % 10), "new"));
    }
    assert!(log.store.history().oldest > 900);
    let chunk = view.scan(&KeyRange::all(), ChunkLimit::default());
    assert_eq!(chunk.pairs.len(), 10);
    assert!(chunk.pairs.iter().all(|pair| pair.record.value == "old"));
    assert_eq!(view.get(b"key-3").map(|record| record.mod_revision), Some(4));
}

#[test]
fn each_write_in_a_batch_has_its_own_revision() {
    let mut log = Log::new();
    log.apply(&[command::set("a", "1"), command::set("b", "1"), command::delete("a"), command::delete("a")]);
    let limit = ChunkLimit { entries_max: 2, ..ChunkLimit::default() };
    let first =
        log.store.changes(Cursor::after(0), &KeyRange::all(), limit).expect("the revision should be in the history");
    assert_eq!((first.changes.len(), first.next, first.is_end), (2, Cursor::after(2), false));
    let rest = log.store.changes(first.next, &KeyRange::all(), limit).expect("the revision should be in the history");
    let [change] = &rest.changes[..] else { panic!("{rest:?}") };
    assert_eq!((change.revision, change.new.as_ref(), rest.is_end), (3, None, true));
    assert_eq!(change.old.as_ref().map(|old| old.mod_revision), Some(1));
}

/// Applies one overwrite of 1,000 bytes each second, for `seconds`.
fn overwrite_for(log: &mut Log, seconds: u64) {
    for _ in 0..seconds {
        log.cluster_time = log.cluster_time + Duration::from_secs(1);
        log.one(command::set("busy", vec![0; 1000]));
        while log.store.expire_history(log.cluster_time) {}
    }
}

#[test]
fn recent_changes_exceed_the_size_for_five_minutes() {
    let mut log = Log { store: Store::with_history(50_000), ..Log::new() };
    log.store.keep_recent_history(RecentHistory::UpTo(1 << 20));
    overwrite_for(&mut log, 1000);
    let HistoryStats { oldest, age, .. } = log.store.history();
    assert!((695..=700).contains(&oldest), "{oldest}");
    assert_eq!(age, Duration::from_secs(1000 - oldest));

    while log.store.expire_history(log.cluster_time + RECENT_AGE) {}
    assert!((45_000..=50_000).contains(&log.store.history().bytes), "the memory should be given back");
    check_counters(&log.store);
}

#[test]
fn data_pushes_recent_changes_out() {
    let mut log = Log { store: Store::with_history(10_000), ..Log::new() };
    log.store.keep_recent_history(RecentHistory::SharedWithData(100_000));
    overwrite_for(&mut log, 200);
    assert!(log.store.history().bytes > 100_000);
    for number in 0..120 {
        log.one(command::set(format!("data/{number}"), vec![0; 1000]));
        assert!(log.store.history().bytes + log.store.data_bytes().min(100_000) <= 110_000);
    }
    assert!(log.store.history().bytes > 5000, "the history should keep its own size");
}
