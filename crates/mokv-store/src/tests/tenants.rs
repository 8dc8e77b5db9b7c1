//! Tests the limits that keep one client from hurting the others: costs, prefix limits, and shares.

use mokv_proto::internal::compare::{Operator, Target};
use mokv_proto::internal::prefix_full::Limit;
use mokv_proto::internal::txn_op::Op as Step;
use proptest::prelude::*;

use super::*;
use crate::access::Rules;
use crate::features::TENANT_LIMITS;

impl Log {
    fn with_limits() -> Self {
        let mut log = Self::new();
        log.one(command::raise_level(TENANT_LIMITS));
        log
    }

    pub(super) fn set_rules(&mut self, enforced: bool, edit: impl FnOnce(&mut Rules)) {
        let access = self.store.access();
        let mut rules = access.rules().clone();
        edit(&mut rules);
        let new = internal::Access { enforced, rules: rules.encode().expect("small"), ..Default::default() };
        self.one(Command { access_version: access.version(), ..command::set_access(access.version(), new) });
    }

    fn limit(&mut self, prefix: &'static str, keys: u64, bytes: u64) {
        self.set_rules(false, |rules| rules.set_prefix(&prefix.into(), Some(keys), Some(bytes), None).expect("valid"));
    }

    pub(super) fn refusal(&mut self, command: Command) -> Option<(Bytes, Limit)> {
        let OutcomeResult::PrefixFull(full) = self.one(command) else { return None };
        Some((full.prefix, full.limit?))
    }
}

fn set(key: &str, value: &str) -> Step {
    Step::Set(internal::Set { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() })
}

fn delete_range(start: &str, end: &str, return_previous: bool) -> internal::DeleteRange {
    internal::DeleteRange { start: start.to_owned().into(), end: end.to_owned().into(), return_previous }
}

fn body(compare: Vec<internal::Compare>, steps: Vec<Step>, planned: bool) -> Txn {
    let then = steps.into_iter().map(|step| internal::TxnOp { op: Some(step) }).collect();
    Txn { compare, then, otherwise: Vec::new(), planned, script_time: None }
}

fn txn(steps: Vec<Step>) -> Command {
    command::of(Op::Txn(body(Vec::new(), steps, false)))
}

#[test]
fn full_prefix_refuses_only_what_would_grow_it() {
    let mut log = Log::with_limits();
    log.apply(&[command::set("a/1", "xx"), command::set("a/2", "xx")]);
    log.limit("a/", 2, 12);
    let (keys, bytes) = (Some(("a/".into(), Limit::MaxKeys(2))), Some(("a/".into(), Limit::MaxBytes(12))));
    let increment = command::of(Op::Increment(internal::Increment { key: "a/3".into(), delta: 1, ttl_ms: 0 }));
    assert_eq!(log.refusal(command::set("a/3", "")), keys);
    assert_eq!(log.refusal(increment), keys);
    assert_eq!(log.refusal(command::set("a/1", "xxxxx")), bytes);
    assert_eq!(log.refusal(txn(vec![set("b", "1"), Step::Txn(body(Vec::new(), vec![set("a/3", "")], false))])), keys);
    assert_eq!(log.store.revision(), 2, "a refused write should have no effect");

    let unmet = Some(internal::Condition { is: Some(internal::condition::Is::Present(true)) });
    let if_present = internal::Set { key: "a/3".into(), condition: unmet, ..Default::default() };
    assert_eq!(log.refusal(command::of(Op::Set(if_present))), None);
    assert_eq!(log.refusal(command::set("a/1", "xxxx")), None);
    assert_eq!(log.refusal(command::set("a", "elsewhere")), None);
    assert_eq!(log.refusal(txn(vec![set("a/3", "x"), Step::DeleteRange(delete_range("a/2", "a/3", false))])), None);

    log.limit("a/", 1, 1);
    assert_eq!(log.refusal(command::set("a/1", "y")), None, "a prefix over its limit may shrink");
    log.set_rules(false, |rules| rules.remove_prefix(b"a/").expect("a rule"));
    assert_eq!(log.refusal(command::set("a/4", "x")), None);
}

#[test]
fn prefix_limits_survive_a_snapshot() {
    let mut log = Log::with_limits();
    log.limit("a/", 1, 0);
    log.one(command::set("a/1", "x"));
    let mut loaded = Log { index: log.index, ..Log::new() };
    loaded.store.replace(reload(&log.checkpoint()).expect("a snapshot"));
    assert_eq!(loaded.refusal(command::set("a/2", "x")), Some(("a/".into(), Limit::MaxKeys(1))));
}

fn step() -> impl Strategy<Value = Step> {
    let key = || "[ab]{1,4}";
    prop_oneof![
        4 => (key(), "x{0,9}").prop_map(|(key, value)| set(&key, &value)),
        1 => key().prop_map(|key| Step::Delete(internal::Delete { key: key.into(), ..Default::default() })),
        1 => (key(), "[ab]{0,4}").prop_map(|(start, end)| Step::DeleteRange(delete_range(&start, &end, false))),
    ]
}

proptest! {
    #[test]
    fn nested_prefixes_are_counted_exactly_and_never_overflow(
        txns in prop::collection::vec((prop::collection::vec(step(), 1..5), any::<bool>()), 1..60),
    ) {
        let mut log = Log::with_limits();
        for (prefix, keys, bytes) in [("a", 9, 0), ("ab", 3, 25), ("b", 0, 60)] {
            log.limit(prefix, keys, bytes);
        }
        for (steps, planned) in txns {
            log.one(command::of(Op::Txn(body(Vec::new(), steps, planned))));
            check_counters(&log.store);
            for Prefix { rule, used, .. } in log.store.prefixes() {
                let is_within = |used, max| max == 0 || used <= max;
                prop_assert!(is_within(used.keys, rule.max_keys) && is_within(used.bytes(), rule.max_bytes), "{rule:?}");
            }
        }
    }
}

#[test]
fn command_that_would_visit_too_many_keys_is_refused() {
    let mut log = Log::new();
    log.apply(&(0..30_000).map(|number| command::set(format!("k/{number:05}"), "v")).collect::<Vec<_>>());
    log.one(command::set("large", vec![0; 4 << 20]));
    let range = |operator: Operator, target| internal::Compare {
        key: "k/".into(),
        range_end: Some("k0".into()),
        operator: operator.into(),
        target: Some(target),
    };
    let (unchanged, absent) =
        (range(Operator::Less, Target::ModRevision(1 << 40)), range(Operator::Equal, Target::Version(0)));
    let scan = |limit| Step::Scan(internal::Scan { start: "k/".into(), limit, count: true, ..Default::default() });
    let copy = Step::Set(internal::Set { key: "large".into(), keep_value: true, ..Default::default() });
    let nested = Step::Txn(body(vec![unchanged.clone(); 2], Vec::new(), true));
    let previous = Step::DeleteRange(delete_range("k/", "k0", true));
    for (name, compare, steps, is_allowed) in [
        ("three comparisons", vec![unchanged.clone(); 3], vec![], true),
        ("four comparisons", vec![unchanged.clone(); 4], vec![], false),
        ("nested comparisons", vec![unchanged; 2], vec![nested], false),
        ("tests for an empty range", vec![absent; 128], vec![], true),
        ("pages", vec![], vec![scan(10); 128], true),
        ("whole ranges", vec![], vec![scan(0); 4], false),
        ("previous values", vec![], vec![previous; 4], false),
        ("range deletes", vec![], vec![Step::DeleteRange(delete_range("k/", "k0", false)); 128], true),
        ("kept values", vec![], vec![copy; 128], false),
    ] {
        let txn = body(compare, steps, true);
        let refusal = (!is_allowed).then_some(Rejection::TooManyKeys);
        assert_eq!(log.store.read_txn(&txn).err(), refusal, "{name}");
        assert_eq!(log.store.cost(&command::of(Op::Txn(txn))).err(), refusal, "{name}");
    }
}

#[test]
fn expensive_entry_that_is_already_in_the_log_is_applied() {
    let mut log = Log::with_limits();
    log.apply(&(0..5).map(|number| command::set(format!("k{number}"), vec![0; 4 << 20])).collect::<Vec<_>>());
    let delete = command::of(Op::DeleteRange(delete_range("k", "l", true)));
    assert_eq!(log.store.cost(&delete), Err(Rejection::AnswerTooLarge));
    assert!(matches!(log.one(delete), OutcomeResult::DeleteRange(done) if done.previous.len() == 5));
}

fn open(log: &mut Log, owner: &str) -> u64 {
    let open = command::of(Op::OpenSession(internal::OpenSession { client_id: 0, owner: owner.into() }));
    let OutcomeResult::OpenSession(opened) = log.one(Command { access_version: log.store.access().version(), ..open })
    else {
        panic!("no session");
    };
    opened.client_id
}

#[test]
fn upgrade_evicts_the_largest_sessions_and_keeps_them_small() {
    let mut log = Log::new();
    log.one(command::raise_level(TENANT_LIMITS - 1));
    log.one(command::set("large", vec![0; 1 << 20]));
    let small = open(&mut log, "");
    let write = of_session(small, 1, 1, command::set("k", "v"));
    let first = log.one(write.clone());
    let read_in_sessions = |log: &mut Log| {
        for _ in 0..100 {
            let read = txn(vec![Step::Get(internal::Get { key: "large".into() })]);
            let client_id = open(log, "");
            log.one(of_session(client_id, 1, 1, read));
        }
    };
    read_in_sessions(&mut log);
    assert!(log.store.data_bytes() > 100 << 20, "older entries should apply as before");
    log.one(command::raise_level(TENANT_LIMITS));
    for _ in 0..2 {
        assert!(log.store.data_bytes() < (CACHED_BYTES_MAX + (2 << 20)) as u64, "{}", log.store.data_bytes());
        check_counters(&log.store);
        read_in_sessions(&mut log);
    }
    assert_eq!(log.one(write), first, "the small session should still recognize a retry");
}

#[test]
fn user_who_opens_too_many_sessions_evicts_only_its_own() {
    let mut log = Log::with_limits();
    log.set_rules(true, |_| {});
    let (quiet, first_of_noisy) = (open(&mut log, "quiet"), open(&mut log, "noisy"));
    (0..SESSIONS_MAX).for_each(|_| _ = open(&mut log, "noisy"));
    assert!(log.store.session_owner(quiet).is_some() && log.store.session_owner(first_of_noisy).is_none());
    check_counters(&log.store);
}

#[test]
fn last_fifth_of_the_leases_is_kept_for_other_users() {
    let mut log = Log::with_limits();
    log.set_rules(true, |_| {});
    let grant = |owner: &str| {
        let grant = internal::GrantLease { lease_id: 0, ttl_ms: 1000, owner: owner.into() };
        Command { access_version: 1, ..command::of(Op::GrantLease(grant)) }
    };
    log.apply(&vec![grant("noisy"); FEW_LEASES_MAX]);
    assert_eq!(log.store.stats().leases, 80_000);
    log.apply(&vec![grant("quiet"); 2000]);
    assert_eq!(log.store.stats().leases, 81_000);
    assert_eq!(log.one(grant("noisy")), rejected(Rejection::TooManyLeases));
}

#[test]
fn leader_limits_leases_from_the_base_level_on() {
    let mut log = Log::with_limits();
    log.set_rules(true, |_| {});
    log.one(command::raise_level(features::BASE_LEVEL));
    let grant = |owner: &str| internal::GrantLease { lease_id: 0, ttl_ms: 1000, owner: owner.into() };
    let noisy = Command { access_version: 1, ..command::of(Op::GrantLease(grant("noisy"))) };
    log.apply(&vec![noisy; FEW_LEASES_MAX + 1]);
    assert_eq!(log.store.stats().leases, 100_001, "applying has no limit");
    let room = |owner, max| log.store.check_lease_room(&grant(owner), max);
    assert_eq!((room("noisy", 200_000), room("noisy", 110_000)), (Ok(()), Err(Rejection::LeaseShareUsed)));
    assert_eq!((room("quiet", 110_000), room("quiet", 100_000)), (Ok(()), Err(Rejection::TooManyLeases)));
}

#[test]
fn lease_is_within_a_set_only_if_all_its_keys_are() {
    let mut log = Log::new();
    log.one(command::grant_lease(7, std::time::Duration::from_secs(1)));
    for key in ["a/1", "c/1"] {
        log.one(command::of(Op::Set(internal::Set { key: key.into(), lease_id: 7, ..Default::default() })));
    }
    for (prefixes, is_within) in
        [(&["a/", "c/"][..], true), (&[""], true), (&["a/"], false), (&["b", "c"], false), (&[], false)]
    {
        let mut set = KeySet::default();
        prefixes.iter().for_each(|prefix| set.add(KeyRange::prefix(*prefix)));
        assert_eq!(log.store.has_lease_within(7, &set), is_within, "{prefixes:?}");
    }
}

proptest! {
    #[test]
    fn view_of_the_past_reads_the_same_as_a_view_that_was_opened_then(
        txns in prop::collection::vec(prop::collection::vec(step(), 1..4), 2..40),
        (start, entries_max, back) in ("[ab]{0,2}", 1..6usize, 0..40usize),
    ) {
        let mut log = Log { store: Store::with_history(1 << 20), ..Log::new() };
        log.one(command::set("first", ""));
        let (earlier, later) = txns.split_at(txns.len().saturating_sub(back));
        earlier.iter().for_each(|steps| _ = log.one(txn(steps.clone())));
        let (plain, range) = (log.store.pin(), KeyRange::prefix(start));
        later.iter().for_each(|steps| _ = log.one(txn(steps.clone())));
        let indexed = log.store.view(plain.revision()).expect("a remembered revision");
        let limit = ChunkLimit { entries_max, ..ChunkLimit::default() };
        let pairs = scan_all(|range| plain.scan(range, ChunkLimit::default()), range.clone());
        prop_assert_eq!(&scan_all(|range| indexed.scan(range, limit), range.clone()), &pairs);
        prop_assert_eq!(indexed.count(&range, limit), (pairs.len() as u64, None));
        prop_assert_eq!(indexed.scan_back(&range, ChunkLimit::default()), plain.scan_back(&range, ChunkLimit::default()));
        for key in pairs.iter().map(|pair| &pair.key) {
            prop_assert!(log.store.trace(key, plain.revision()).is_none_or(|traced| traced == plain.get(key)));
        }
        prop_assert!(pairs.iter().all(|pair| indexed.get(&pair.key) == plain.get(&pair.key)));
    }
}
