//! Tests kept versions against a plain model, and their limits.

use std::collections::BTreeMap;

use mokv_proto::internal::txn_op::Op as TxnStep;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::features::BASE_LEVEL;
use crate::versions::DELETED_KEYS_MAX;

const PREFIXES: [&str; 3] = ["a", "a\0", "b"];
const KEYS: [&str; 6] = ["a", "a\0", "a\0\0", "ab", "b1", "c"];

impl Log {
    fn keeping(prefix: &'static str, keep: u32) -> Self {
        let mut log = Self::new();
        log.one(command::raise_level(LEVEL_11));
        log.keep(prefix, keep, 0);
        log
    }

    fn keep(&mut self, prefix: &'static str, keep: u32, max_bytes: u64) {
        self.set_rules(false, |rules| match (keep, max_bytes) {
            (0, 0) => drop(rules.remove_prefix(prefix.as_bytes())),
            _ => rules.set_prefix(&prefix.into(), None, Some(max_bytes), Some(keep)).expect("valid"),
        });
    }

    /// Returns the values of a key's versions, oldest first. A deletion is `None`.
    fn values(&self, key: &str) -> Vec<Option<Bytes>> {
        let versions = self.store.versions(key.as_bytes()).versions.into_iter().rev();
        versions.map(|kept| (!kept.is_deletion()).then_some(kept.value)).collect()
    }
}

fn delete_range(start: &'static str, end: &'static str) -> Command {
    command::of(Op::DeleteRange(internal::DeleteRange { start: start.into(), end: end.into(), return_previous: false }))
}

/// Returns a transaction that sets keys, or deletes those that have no value.
fn txn_of(writes: impl Iterator<Item = (&'static str, Option<Bytes>)>) -> Command {
    let then = writes.map(|(key, value)| match value {
        Some(value) => TxnStep::Set(internal::Set { key: key.into(), value, ..Default::default() }),
        None => TxnStep::Delete(internal::Delete { key: key.into(), ..Default::default() }),
    });
    let then = then.map(|op| internal::TxnOp { op: Some(op) }).collect();
    command::of(Op::Txn(Txn { then, ..Txn::default() }))
}

#[derive(Debug, Clone)]
enum Step {
    /// A transaction that sets keys, or deletes those that have no value.
    Write(Vec<(&'static str, Option<u8>)>),
    DeleteRange(&'static str, &'static str),
    Keep(&'static str, u32),
    Purge(&'static str),
    BeginSnapshot,
    ContinueSnapshot,
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || proptest::sample::select(&KEYS[..]);
    prop_oneof![
        8 => vec((key(), proptest::option::weighted(0.7, any::<u8>())), 1..4).prop_map(Step::Write),
        1 => (key(), key()).prop_map(|(start, end)| Step::DeleteRange(start, end)),
        2 => (proptest::sample::select(&PREFIXES[..]), 0..4u32).prop_map(|(prefix, keep)| Step::Keep(prefix, keep)),
        1 => key().prop_map(Step::Purge),
        1 => Just(Step::BeginSnapshot),
        3 => Just(Step::ContinueSnapshot),
        1 => Just(Step::Restart),
    ]
}

#[derive(Default)]
struct Model {
    keep: BTreeMap<&'static str, u32>,
    live: BTreeMap<&'static str, Bytes>,
    versions: BTreeMap<&'static str, Vec<Option<Bytes>>>,
}

impl Model {
    fn keep_of(&self, key: &str) -> usize {
        let longest = self.keep.iter().rfind(|(prefix, keep)| **keep > 0 && key.starts_with(**prefix));
        longest.map_or(0, |(_, keep)| *keep as usize)
    }

    /// Applies the writes of one revision.
    fn write(&mut self, writes: impl IntoIterator<Item = (&'static str, Option<Bytes>)>) {
        let mut changed = BTreeMap::new();
        for (key, value) in writes {
            let old = match value.clone() {
                Some(value) => self.live.insert(key, value),
                None => self.live.remove(key),
            };
            if old.is_some() || value.is_some() {
                changed.entry(key).or_insert((old, None)).1 = value;
            }
        }
        for (key, (old, new)) in changed {
            let (keep, versions) = (self.keep_of(key), self.versions.entry(key).or_default());
            versions.extend(old.filter(|_| versions.is_empty()).map(Some));
            versions.push(new);
            versions.drain(..versions.len().saturating_sub(keep));
        }
    }
}

/// Checks that the kept versions give the recorded state of each revision, or no answer.
fn check_past(store: &Store, states: &BTreeMap<u64, BTreeMap<&str, Bytes>>) {
    for (revision, state) in states.iter().rev().take(12) {
        for range in PREFIXES.map(KeyRange::prefix).into_iter().chain(KEYS.map(KeyRange::key)) {
            let Some((found, _)) = store.kept_chunk(&range, &(*revision..=*revision), ChunkLimit::default()) else {
                continue;
            };
            for key in KEYS.into_iter().filter(|key| range.contains(key.as_bytes())) {
                let value = match found.iter().find(|(found, _)| found == key) {
                    Some((_, PastState::Purged)) => continue,
                    Some((_, PastState::Present(record))) => Some(&record.value),
                    Some((_, PastState::Absent)) | None => None,
                };
                assert_eq!(value, state.get(key), "{key:?} at revision {revision}");
            }
        }
    }
}

/// A snapshot whose versions are being read while the store changes.
struct Saving(Checkpoint, Loader);

impl Saving {
    fn begin(log: &Log) -> Self {
        let checkpoint = log.checkpoint();
        let mut loader = Loader::new(checkpoint.head("cluster")).expect("a head");
        let pairs = scan_all(|range| checkpoint.scan(range, ChunkLimit::default()), KeyRange::all());
        pairs.into_iter().for_each(|pair| loader.push_pair(pair).expect("sorted"));
        Self(checkpoint, loader)
    }

    /// Reads two more versions. After the last one, checks the state hash and returns `None`.
    fn go_on(mut self) -> Option<Self> {
        let Some(versions) = self.0.next_versions(ChunkLimit { entries_max: 2, ..ChunkLimit::default() }) else {
            self.1.finish().expect("the state at the checkpoint");
            return None;
        };
        versions.iter().for_each(|version| self.1.push_version(version).expect("well-formed"));
        Some(self)
    }
}

proptest! {
    #[test]
    fn versions_match_the_model_and_survive_snapshots(steps in vec(step(), 1..80)) {
        let (mut log, mut saving) = (Log::keeping("a", 3), None);
        let mut model = Model { keep: BTreeMap::from([("a", 3)]), ..Model::default() };
        let mut states = BTreeMap::new();
        for step in steps {
            match step {
                Step::Write(writes) => {
                    let writes: Vec<_> = writes.into_iter().map(|(key, value)| (key, value.map(|byte| Bytes::from(vec![byte])))).collect();
                    log.one(txn_of(writes.iter().cloned()));
                    model.write(writes);
                }
                Step::DeleteRange(start, end) => {
                    log.one(delete_range(start, end));
                    model.write(KEYS.into_iter().filter(|key| (start..end).contains(key)).map(|key| (key, None)));
                }
                Step::Keep(prefix, keep) => {
                    log.keep(prefix, keep, 0);
                    model.keep.insert(prefix, keep);
                    let dropped: Vec<_> = KEYS.into_iter().filter(|key| model.keep_of(key) == 0).collect();
                    model.versions.retain(|key, _| !dropped.contains(key));
                }
                Step::Purge(key) => {
                    log.one(command::purge_versions(key));
                    let versions = model.versions.entry(key).or_default();
                    versions.drain(..versions.len().saturating_sub(1));
                }
                Step::BeginSnapshot => saving = saving.or_else(|| Some(Saving::begin(&log))),
                Step::ContinueSnapshot => saving = saving.and_then(Saving::go_on),
                Step::Restart => log.store.replace(reload(&log.checkpoint()).expect("a whole snapshot")),
            }
            check_counters(&log.store);
            states.insert(log.store.revision(), model.live.clone());
            check_past(&log.store, &states);
            for key in KEYS {
                prop_assert_eq!(log.values(key), model.versions.get(key).cloned().unwrap_or_default(), "{:?}", key);
            }
        }
        while let Some(unfinished) = saving {
            saving = unfinished.go_on();
        }
    }

    #[test]
    fn shared_values_read_like_copies_and_survive_snapshots(steps in vec(step(), 1..120)) {
        let mut logs = [(); 2].map(|()| {
            let mut log = Log::keeping("a", 6);
            log.one(command::raise_level(BASE_LEVEL));
            log
        });
        let mut saving = None;
        for step in steps {
            // The first store keeps copies. Loading the rules resets this.
            logs[0].store.shared.write().pairs.versions.share_values = false;
            for log in &mut logs {
                match step.clone() {
                    // Two values are enough to make many writes put an earlier one back.
                    Step::Write(writes) => {
                        log.one(txn_of(writes.into_iter().map(|(key, byte)| (key, byte.map(|byte| vec![byte % 2; 50].into())))));
                    }
                    Step::DeleteRange(start, end) => drop(log.one(delete_range(start, end))),
                    Step::Keep(prefix, keep) => log.keep(prefix, 2 + keep, 0),
                    Step::Purge(key) => drop(log.one(command::purge_versions(key))),
                    Step::Restart => log.store.replace(reload(&log.checkpoint()).expect("a whole snapshot")),
                    Step::BeginSnapshot | Step::ContinueSnapshot => {}
                }
                check_counters(&log.store);
            }
            saving = saving.and_then(Saving::go_on).or_else(|| Some(Saving::begin(&logs[1])));
            for key in KEYS.map(str::as_bytes) {
                prop_assert_eq!(logs[0].store.versions(key), logs[1].store.versions(key));
            }
        }
    }

    #[test]
    fn a_write_of_a_shared_value_is_refused_only_if_it_exceeds_the_limit(sizes in vec(1..4usize, 1..40), keep in 1..6u32) {
        let [mut limited, mut free] = [900, 0].map(|max_bytes| {
            let mut log = Log::keeping("a", keep);
            log.one(command::raise_level(BASE_LEVEL));
            log.keep("a", keep, max_bytes);
            log
        });
        for size in sizes {
            let write = command::set("a", vec![1; 100 * size]);
            free.one(write.clone());
            let is_refused = limited.refusal(write).is_some();
            prop_assert_eq!(is_refused, free.store.prefixes()[0].bytes() > 900);
            if is_refused {
                break;
            }
        }
    }

    #[test]
    fn no_write_takes_a_prefix_over_its_limit(writes in vec((0..6usize, 0..120usize, any::<bool>()), 1..60), level in prop::sample::select(vec![LEVEL_11, BASE_LEVEL])) {
        let mut log = Log::keeping("a", 3);
        log.one(command::raise_level(level));
        log.keep("a", 3, 700);
        for (key, bytes, keep_value) in writes {
            let set = internal::Set { key: KEYS[key].into(), value: vec![1; bytes].into(), keep_value, ..Default::default() };
            let write = if bytes < 20 { command::delete(KEYS[key]) } else { command::of(Op::Set(set)) };
            let before = log.store.prefixes()[0].bytes();
            let is_refused = log.refusal(Command { user: "ada".into(), ..write }).is_some();
            let after = log.store.prefixes()[0].bytes();
            prop_assert!(if bytes < 20 { !is_refused } else { after <= before.max(700) }, "{before} to {after}");
            check_counters(&log.store);
        }
    }
}

#[test]
fn a_version_has_its_time_user_and_ttl_and_is_part_of_the_hash() {
    let written_by = |user: &str, time_ms| {
        let mut log = Log::keeping("a", 5);
        let set = internal::Set { key: "a".into(), value: "1".into(), ttl_ms: 50, ..Default::default() };
        let at = log.next();
        let write = Command { user: user.into(), ..command::of(Op::Set(set)) };
        log.store
            .apply(at, command::BatchTime { wall_ms: time_ms, ..log.cluster_time.into() }, &[write])
            .expect("known");
        log
    };
    let hash = |log: &Log| log.store.stats().state_hash;
    let mut log = written_by("ada", 7);
    assert_eq!(hash(&log), hash(&written_by("ada", 7)));
    assert!(hash(&log) != hash(&written_by("bob", 7)) && hash(&log) != hash(&written_by("ada", 8)));

    log.cluster_time = ClusterTime::from_millis(50);
    log.one(command::expire_keys());
    let created = Version { revision: 1, time_ms: 7, user: "ada".into(), ttl_ms: 50, ..Version::default() };
    let created = Version { value: "1".into(), create_revision: 1, version: 1, ..created };
    assert_eq!(
        log.store.versions(b"a").versions,
        [Version { revision: 2, is_expiry: true, ..Version::default() }, created]
    );
}

#[test]
fn a_record_is_exact_unless_a_dropped_repeat_may_have_replaced_it() {
    let mut log = Log::keeping("a", 5);
    log.one(command::raise_level(BASE_LEVEL));
    // Revision 2 is the only write of `a` that is dropped.
    let writes = [("a", "1"), ("a", "1"), ("a", "1"), ("b", ""), ("a", "2"), ("b", ""), ("a", "2"), ("b", "")];
    log.apply(&writes.map(|(key, value)| command::set(key, value)));
    let written_at =
        |revision| log.store.exact_record(b"a", revision).map(|record| record.expect("a key").mod_revision);
    assert_eq!(
        [1, 2, 3, 4, 5, 6, 7, 8].map(written_at),
        [Some(1), None, Some(3), Some(3), Some(5), Some(5), Some(7), Some(7)]
    );
    assert_eq!(log.store.kept_record(b"a", 2).flatten().expect("a record").value, "1");
}

#[test]
fn a_transaction_that_changes_a_key_twice_hides_a_dropped_repeat_only_under_the_old_rules() {
    let ends: [&[Option<&str>]; 3] = [&[None], &[Some("2")], &[None, Some("1"), Some("1")]];
    for (level, end, repeats) in itertools::iproduct!([LEVEL_11, BASE_LEVEL], ends, [true, false]) {
        let mut log = Log::keeping("a", 5);
        log.one(command::raise_level(level));
        log.apply(&[command::set("a", "1"), command::set(if repeats { "a" } else { "b" }, "1")]);
        log.one(txn_of([Some("1")].iter().chain(end).map(|value| ("a", value.map(Bytes::from)))));
        log.store.replace(reload(&log.checkpoint()).expect("a whole snapshot"));
        let is_refused = log.store.exact_record(b"a", 2).is_none();
        assert_eq!(is_refused, repeats && level == BASE_LEVEL, "level {level}, {end:?}, repeats: {repeats}");
    }
}

#[test]
fn a_repeated_value_pushes_out_a_version_only_under_the_old_rules() {
    for (level, expected) in [(LEVEL_11, &["bad", "bad"][..]), (BASE_LEVEL, &["good", "bad", "bad"])] {
        let mut log = Log::keeping("a", 2);
        log.apply(&[command::raise_level(level), command::set("a", "good")]);
        let renew = internal::Set { key: "a".into(), keep_value: true, ttl_ms: 50, ..Default::default() };
        for _ in 0..5 {
            log.apply(&[command::set("a", "bad"), command::of(Op::Set(renew.clone()))]);
            log.store.replace(reload(&log.checkpoint()).expect("a whole snapshot"));
        }
        assert_eq!(log.values("a").into_iter().flatten().collect::<Vec<_>>(), expected);
        assert_eq!(log.store.versions(b"a").versions[0].revision, log.store.revision());
        log.apply(&[command::set("a", "1"), command::set("a", "2")]);
        assert_eq!(log.values("a").len(), 2);
        check_counters(&log.store);
    }
}

#[test]
fn an_undo_needs_room_for_a_second_copy_only_under_the_old_rules() {
    for (level, fits) in [(LEVEL_11, false), (BASE_LEVEL, true)] {
        let mut log = Log::keeping("a", 5);
        log.one(command::raise_level(level));
        log.keep("a", 5, 3500);
        log.apply(&[1, 2].map(|byte| command::set("a", vec![byte; 1000])));
        assert_eq!(log.refusal(command::set("a", vec![1; 1000])).is_none(), fits);
    }
}

#[test]
fn a_huge_delete_records_a_bounded_number_of_versions() {
    let mut log = Log::keeping("a", 5);
    log.keep("b", 5, 0);
    log.apply(&[command::set("b", "other prefix"), command::delete("b")]);
    let key = |number: usize| format!("a{number:03}");
    log.apply(&(0..10 * DELETED_KEYS_MAX).map(|number| command::set(key(number), "v")).collect::<Vec<_>>());
    let delete = delete_range("a", "b");
    assert!(log.store.cost(&delete).expect("a delete is never too expensive").extra_visits > 0);
    log.one(delete);
    check_counters(&log.store);
    let kept = [Some("v".into()), None];
    assert_eq!((log.values(&key(0)), log.values(&key(DELETED_KEYS_MAX))), (kept.to_vec(), Vec::new()));
    assert_eq!(log.store.prefixes()[0].versions.keys, 2 * DELETED_KEYS_MAX as u64);

    // One more deleted key pushes out the one that was deleted first, but only under its own prefix.
    log.apply(&[command::set("ax", "v"), command::delete("ax")]);
    assert_eq!(
        (log.values(&key(0)), log.values(&key(1)), log.values("ax")),
        (Vec::new(), kept.to_vec(), kept.to_vec())
    );
    assert_eq!(log.values("b").len(), 2);
}

#[test]
fn a_transaction_that_replaces_a_key_is_accepted_if_the_result_fits() {
    for (keep, bytes, fits) in [(1, 400, true), (1, 500, false), (5, 300, true), (5, 400, false)] {
        let mut log = Log::keeping("a", keep);
        log.one(command::raise_level(BASE_LEVEL));
        log.keep("a", keep, 1000);
        log.apply(&[command::set("a1", vec![1; 400]), command::set("a1", vec![2; 200])]);
        let delete = TxnStep::Delete(internal::Delete { key: "a1".into(), ..Default::default() });
        let set = TxnStep::Set(internal::Set { key: "a2".into(), value: vec![3; bytes].into(), ..Default::default() });
        let then = [delete, set].map(|op| internal::TxnOp { op: Some(op) }).into();
        assert_eq!(log.refusal(command::of(Op::Txn(Txn { then, ..Txn::default() }))).is_none(), fits, "{keep} {bytes}");
        assert!(log.store.prefixes()[0].bytes() <= 1000);
    }
}

#[test]
fn deleted_keys_cannot_fill_a_prefix() {
    let mut log = Log::keeping("a", 5);
    log.keep("a", 5, 2000);
    for number in 0..100 {
        assert_eq!(log.refusal(command::set(format!("a{number}"), vec![0; 400])), None, "write {number}");
        log.one(command::delete(format!("a{number}")));
    }
    assert_eq!(log.values("a99").len(), 2);
    check_counters(&log.store);
}

#[test]
fn versions_count_as_memory_and_other_keys_pay_nothing() {
    let (mut keeping, mut plain) = (Log::keeping("a", 5), Log::new());
    let mut difference = |key: &'static str| {
        let [with, without] = [&mut keeping, &mut plain].map(|log| {
            log.apply(&vec![command::set(key, vec![0; 1000]); 9]);
            log.store.data_bytes()
        });
        with - without
    };
    assert_eq!(difference("b"), 0);
    assert!((5000..6000).contains(&difference("a")));
}

#[test]
fn a_purged_value_cannot_be_read_from_the_history_or_a_snapshot() {
    for key in ["a", "not kept"] {
        let mut log = Log::keeping("a", 5);
        log.apply(&[command::set(key, "secret"), command::set(key, "new")]);
        assert!(log.store.view(1).is_ok());
        log.one(command::purge_versions(key));
        assert!(log.store.view(1).is_err() && log.checkpoint().head("cluster").last_changes.is_none());
        let kept = log.store.kept_chunk(&KeyRange::key(key), &(1..=1), ChunkLimit::default());
        assert_eq!(kept, Some((vec![(key.into(), PastState::Purged)], None)));
    }
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "5000..6000")]
fn planted_versions_never_dropped() {
    mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::VersionsNeverDropped));
    versions_count_as_memory_and_other_keys_pay_nothing();
}

#[test]
fn the_write_that_replaces_a_revived_value_purges_it_only_under_the_new_rules() {
    let writes = [command::set("a", "new"), txn_of([("a", None)].into_iter()), delete_range("a", "b")];
    for (level, write) in itertools::iproduct!([LEVEL_11, BASE_LEVEL], writes) {
        let mut log = Log::keeping("a", 5);
        log.one(command::raise_level(level));
        log.one(command::set("a", "leaked"));
        log.one(command::repeat_purge("a".into(), Some(b"leaked"), None));
        // The mark survives a write of the same value, a plain purge, a full list of purges and a restart.
        log.one(command::set("a", "leaked"));
        (b'a'..=b'z').for_each(|key| drop(log.one(command::purge_versions(vec![key]))));
        log.store.replace(reload(&log.checkpoint()).expect("a whole snapshot"));
        log.one(write);
        assert_eq!(log.values("a").contains(&Some("leaked".into())), level < BASE_LEVEL);
        // A mark that arrives after the write does not apply to the new value.
        log.one(command::repeat_purge("a".into(), Some(b"leaked"), None));
        let kept = log.values("a").len();
        log.one(command::set("a", "newer"));
        assert_eq!(log.values("a").len(), kept + 1, "later writes purge nothing");
        check_counters(&log.store);
    }
}

/// Returns changes of distinct keys. There are more keys than can keep their versions after a deletion.
fn changes() -> impl Strategy<Value = Vec<(String, Option<Bytes>)>> {
    let key = (proptest::sample::select(&["a", "ab"][..]), 0..2 * DELETED_KEYS_MAX);
    let value = (0..3usize).prop_map(|kind| Bytes::from(vec![7; kind * 150]));
    proptest::collection::btree_map(key, proptest::option::of(value), 0..4 * DELETED_KEYS_MAX).prop_map(|changes| {
        changes.into_iter().map(|((prefix, number), value)| (format!("{prefix}{number}"), value)).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_split_change_is_predicted_exactly(
        earlier in vec(changes(), 1..5),
        mut last in changes(),
        keeps in [0..5u32, 0..5u32],
        is_kept_from_start: bool,
        percent in 60..160u64,
    ) {
        let command = |key: &String, value: &Option<Bytes>| {
            let key = Bytes::from(key.clone());
            let op = match value.clone() {
                Some(value) => Op::Set(internal::Set { key, value, ..Default::default() }),
                None => Op::Delete(internal::Delete { key, ..Default::default() }),
            };
            Command { user: "ada".into(), ..command::of(op) }
        };
        let mut log = Log::new();
        log.one(command::raise_level(BASE_LEVEL));
        log.keep("a", if is_kept_from_start { 4 } else { 0 }, 0);
        earlier.iter().flatten().for_each(|(key, value)| drop(log.one(command(key, value))));
        let used = log.store.prefixes().first().map_or(10_000, Prefix::bytes);
        log.keep("a", keeps[0], 1 + used * percent / 100);
        log.keep("ab", keeps[1], 0);

        last.sort_by_key(|(_, value)| value.is_some());
        let mut change = SplitChange::new(&log.store, "ada".into());
        let (growing, others): (Vec<_>, Vec<_>) =
            last.iter().partition(|(key, value)| change.add(key.as_bytes(), value.as_deref()));
        let mut refusal = None;
        for (grows, (key, value)) in others.iter().map(|one| (false, one)).chain(growing.iter().map(|one| (true, one))) {
            let before = log.store.prefixes()[0].bytes();
            refusal = refusal.or(log.store.full_prefix(&command(key, value)));
            log.one(command(key, value));
            if refusal.is_none() && value.is_some() {
                prop_assert_eq!(log.store.prefixes()[0].bytes() > before, grows, "{}", key);
            }
        }
        prop_assert_eq!(change.full_prefix(), refusal);
    }
}
