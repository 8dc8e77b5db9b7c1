//! Tests that the reader reads what the writer writes. `mokv/tests/etcd/snapshot.rs` gives the files to a real etcd.

use mokv_store::access::{BACKUP, ROOT};
use mokv_store::{ClusterTime, Deadline, KeyRange, Now, Store};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::bolt_writer::{Entries, NewEntry, Nodes, head};
use super::leases::TTL_IDS_START;
use super::*;

pub(super) const BCRYPT: &str = "$2a$10$......................ABCDEFGHIJKLMNOPQRSTUVWXYZabcd.";
const ARGON2: &str = "$argon2id$v=19$m=19456,t=2,p=1$c29tZSBzYWx0$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const NOW_MS: u64 = 1500;

fn store_of(state: Loaded) -> Store {
    let store = Store::new();
    store.replace(state);
    store
}

fn store(revision: u64, pairs: &[internal::Pair], leases: &[internal::Lease], rules: &Rules) -> Store {
    let access = internal::Access { version: 1, rules: rules.encode().expect("small rules"), ..Default::default() };
    store_of(Loaded::of_other_store(revision, pairs.to_vec(), leases, access).expect("a valid state"))
}

fn export(store: &Store, members: &[SnapshotMember]) -> EtcdExport {
    EtcdExport::prepare(
        store.checkpoint().expect("a state"),
        members.to_vec(),
        None,
        Now { cluster_time: ClusterTime::from_millis(NOW_MS), unix_ms: 0 },
    )
}

fn file(export: &EtcdExport) -> Vec<u8> {
    export.pieces().collect::<Vec<_>>().concat()
}

fn database(bucket: &'static str, entries: &[NewEntry]) -> Vec<u8> {
    let nodes = || Nodes::new(BTreeMap::from([(bucket, Box::new(entries.iter().cloned()) as Entries<'_>)]));
    [head(nodes().measure())].into_iter().chain(nodes()).collect::<Vec<_>>().concat()
}

fn with_checksum(database: &[u8]) -> Vec<u8> {
    [database, digest(&SHA256, database).as_ref()].concat()
}

/// Returns the access rules of a file that has only `entry`.
pub(super) fn rules_in(bucket: &'static str, entry: &impl Message) -> Rules {
    let file = with_checksum(&database(bucket, &[("name".into(), entry.encode_to_vec())]));
    store_of(convert(&file).expect("a valid file").state).access().rules().clone()
}

fn plain_pair(key: impl Into<Bytes>, value_bytes: usize, mod_revision: u64) -> internal::Pair {
    let (key, value) = (key.into(), (0..value_bytes).map(|at| at as u8).collect());
    internal::Pair { key, value, create_revision: 1, mod_revision, version: mod_revision / 2 + 1, ..Default::default() }
}

prop_compose! {
    fn any_data()(
        leases in btree_map(
            prop_oneof![1..9_u64, TTL_IDS_START..TTL_IDS_START + 4, 1_u64..],
            (1..9999_u64, "[a-b]?"),
            1..6,
        ),
        pairs in btree_map(
            vec(any::<u8>(), 1..6),
            (prop_oneof![9 => 0..300_usize, 1 => 0..40_000_usize], 1..50_u64, 0..4, any::<Index>()),
            0..120,
        ),
    ) -> (Vec<internal::Pair>, Vec<internal::Lease>) {
        let leases = leases.into_iter().map(|(lease_id, (seconds, owner))| {
            let ttl_ms = seconds * 1000;
            internal::Lease { lease_id, ttl_ms, deadline_ms: ttl_ms, owner, renewed_in_memory: false }
        });
        let leases: Vec<_> = leases.collect();
        let pairs = pairs.into_iter().map(|(key, (value_bytes, revision, expiry, index))| internal::Pair {
            lease_id: if expiry == 1 { index.get(&leases).lease_id } else { 0 },
            deadline_ms: match expiry {
                2 => 1 + index.index(9000) as u64,
                3 => Deadline::Absolute(index.index(20_000) as u64).to_wire(),
                _ => 0,
            },
            ..plain_pair(key, value_bytes, revision)
        });
        (pairs.collect(), leases)
    }
}

prop_compose! {
    fn any_rules()(
        roles in btree_map("[q-s]", vec((vec(0..3_u8, 1..3), vec(0..3_u8, 0..3), 1..4), 0..5), 0..3),
        users in btree_map("[a-c]", (select(vec![None, Some(BCRYPT), Some(ARGON2)]), vec(any::<Index>(), 0..3)), 0..3),
        is_on in any::<bool>(),
    ) -> Rules {
        let mut rules = Rules::default();
        for (name, grants) in &roles {
            rules.add_role(name).expect("a new role");
            for (start, end, kind) in grants.clone() {
                let keys = KeyRange::of_bounds(&start.into(), &end.into());
                if !keys.is_empty() {
                    rules.set_permission(name, &keys, (kind != 1, kind != 2), true).expect("a valid permission");
                }
            }
        }
        let names: Vec<String> = roles.into_keys().chain([ROOT.into()]).collect();
        for (name, (hash, roles)) in users {
            let roles: Vec<_> = roles.iter().map(|index| index.get(&names).clone()).collect();
            rules.add_user(&name, hash.map(String::from), &roles).expect("a new user");
        }
        if is_on {
            rules.set_mode(Mode::On);
        }
        rules
    }
}

prop_compose! {
    fn any_members()(
        members in btree_map(any::<u64>(), (".{0,3}", vec(".{1,9}", 0..3), any::<bool>()), 0..4),
    ) -> Vec<SnapshotMember> {
        let member = |(id, (name, peer_urls, is_learner))| SnapshotMember { id, name, peer_urls, is_learner };
        members.into_iter().map(member).collect()
    }
}

proptest! {
    #[test]
    fn reader_reads_what_the_writer_writes(
        (pairs, leases) in any_data(),
        rules in any_rules(),
        members in any_members(),
        deletions in 0..3_u64,
    ) {
        let revision = pairs.iter().map(|pair| pair.mod_revision).max().unwrap_or(1) + deletions;
        let export = export(&store(revision, &pairs, &leases, &rules), &members);
        let file = file(&export);
        prop_assert_eq!(file.len(), export.database_bytes() as usize + SHA256_OUTPUT_LEN);
        let bolt = Bolt::open(&file).expect("a database");
        for name in ["auth", "authRoles", "authUsers", "key", "lease", "members", "meta", ends::BUCKET] {
            prop_assert!(bolt.bucket(name).expect("a bucket").is_sorted_by(|a, b| a.0 < b.0), "{}", name);
        }
        let (last_change, _) = bolt.bucket("key").expect("a bucket").pop().expect("a change");
        prop_assert!(last_change.starts_with(&revision.to_be_bytes()));

        let mut read = convert(&file).expect("a valid file");
        read.members.sort_by_key(|member| member.id);
        prop_assert_eq!(read.members, members);
        let store = store_of(read.state);
        prop_assert_eq!((store.revision(), store.stats().keys), (revision, pairs.len() as u64));
        prop_assert_eq!(store.access().rules().clone(), rules);
        let mut added: BTreeMap<_, _> = store.lease_table().export().map(|lease| (lease.lease_id, lease)).collect();
        for lease in leases {
            prop_assert_eq!(added.remove(&lease.lease_id), Some(lease));
        }
        prop_assert!(added.keys().all(|id| store.lease(*id).is_some_and(|lease| lease.keys > 0)));
        let view = store.view(0).expect("a view");
        for (found, mut expected) in view.chunks(KeyRange::all()).flatten().map(internal::Pair::from).zip(pairs) {
            if let Some(Deadline::Relative(_)) = Deadline::from_wire(expected.deadline_ms) {
                let left_ms = expected.deadline_ms.saturating_sub(NOW_MS).max(1);
                prop_assert!((left_ms..left_ms + 1000).contains(&added[&found.lease_id].ttl_ms));
                (expected.lease_id, expected.deadline_ms) = (found.lease_id, 0);
            }
            prop_assert_eq!(found, expected);
        }
    }

    /// Long keys give a tree of several levels.
    #[test]
    fn deep_trees_keep_their_entries(sizes in vec((1..9000_usize, 0..5000_usize), 0..100)) {
        let entries: Vec<_> = (0..=u8::MAX).zip(sizes).map(|(n, (key, value))| (vec![n; key], vec![!n; value])).collect();
        let database = database("key", &entries);
        let found = Bolt::open(&database).and_then(|bolt| bolt.bucket("key")).expect("a bucket");
        prop_assert!(found.into_iter().eq(entries.iter().map(|(key, value)| (&key[..], &value[..]))));
    }
}

#[test]
fn what_etcd_cannot_hold_is_named_and_grants_nothing() {
    let mut rules = Rules::default();
    assert_eq!(export(&store(1, &[], &[], &rules), &[]).notes(), [""; 0]);
    rules.add_role("none").expect("a new role");
    // Written as it is, the end of this range would mean "all keys" in etcd.
    rules.set_permission("none", &KeyRange::all().ending_before(vec![0]), (true, true), true).expect("a permission");
    rules.add_user("admin", Some(ARGON2.into()), &[ROOT.into()]).expect("a new user");
    rules.add_user("job", Some(BCRYPT.into()), &[BACKUP.into(), "none".into()]).expect("a new user");
    rules.set_prefix(&"a".into(), Some(1), None, None).expect("a limit");
    rules.set_mode(Mode::On);
    let export = export(&store(1, &[], &[], &rules), &[]);
    let notes = export.notes().join("\n");
    for text in ["hashes of these users: admin.", "lose it: job", "permissions stay on", "limits of prefixes"] {
        assert!(notes.contains(text), "{text:?} is missing in:\n{notes}");
    }
    let access = store_of(convert(&file(&export)).expect("a valid file").state).access();
    let rights = access.rules().rights("job").expect("the user");
    assert!(access.rules().mode() == Mode::On && !rights.is_root && rights.read.ranges().is_empty(), "{rights:?}");
    assert!(rights.may_back_up, "a restore into mökv should keep the role");
}

#[test]
fn pieces_are_small_and_ignore_later_writes() {
    let pairs: Vec<_> = (1..=3000).map(|n| plain_pair(format!("{n:04}"), 500, n)).collect();
    let store = store(3000, &pairs, &[], &Rules::default());
    let export = export(&store, &[]);
    let before = file(&export);
    let writes = [mokv_store::command::set("0001", vec![9; 500]), mokv_store::command::delete("0002")];
    store.apply(mokv_store::Position { term: 1, index: 1 }, ClusterTime::default(), &writes).expect("applied");
    assert!(file(&export) == before && export.pieces().all(|piece| piece.len() <= 16 << 10));
}

#[test]
fn bumped_revision_of_etcdutl_is_not_a_key() {
    let bump = ([1000_u64, 0].map(u64::to_be_bytes).join(&b'_'), Vec::new());
    let store = store_of(convert(&with_checksum(&database("key", &[bump]))).expect("a valid file").state);
    assert_eq!((store.revision(), store.stats().keys), (1000, 0));
}

#[test]
fn reader_warns_of_alarms_and_oversized_pairs() {
    let alarm = AlarmMember { member_id: 0xab, alarm: AlarmType::Corrupt.into() }.encode_to_vec();
    let notes = |file: &[u8]| convert(file).expect("a valid file").notes.join("\n");
    assert!(notes(&with_checksum(&database("alarm", &[(alarm, Vec::new())]))).contains("CORRUPT of member ab"));
    let store = store(1, &[plain_pair(vec![b'k'; 40_000], 1, 1)], &[], &Rules::default());
    assert!(notes(&file(&export(&store, &[]))).contains("size limits"));
}

#[test]
fn a_snapshot_names_the_cluster_that_wrote_it() {
    let store = store_of(Loaded::of_other_store(1, [], &[], internal::Access::default()).expect("an empty state"));
    let export =
        EtcdExport::prepare(store.checkpoint().expect("a state"), Vec::new(), Some("abc".into()), Default::default());
    assert_eq!(convert(&export.pieces().flatten().collect::<Vec<u8>>()).expect("a snapshot").source, "abc");
}

#[test]
fn a_snapshot_that_etcd_has_continued_names_no_cluster() {
    let entries: [NewEntry; 2] = [("cluster_id".into(), "abc".into()), ("revision".into(), "5".into())];
    let database = database(export::SOURCE_BUCKET, &entries);
    assert_eq!([5, 6].map(|revision| read_source(&database, revision).is_some()), [true, false]);
}
