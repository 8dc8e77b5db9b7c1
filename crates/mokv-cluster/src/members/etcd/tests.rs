use std::time::Duration;

use mokv_base::types::initial_cluster::InitialCluster;
use mokv_proto::internal::etcd_change::Kind;
use mokv_proto::internal::{AnnounceRequest, ClientAddresses, EtcdChange, EtcdLabel};
use mokv_raft::types::MemberInfo;
use mokv_raft::{Member, Members, MembersChange, MembersState};

use super::labelling::{check_flags, manual_steps, plan};
use super::rules::{ChangeValidator, Verdict, judge, label_of};
use crate::etcd_mode::{EtcdMode, EtcdOptions};

fn url(number: u64) -> String {
    format!("http://m{number}:2380")
}

/// Returns one member for each letter, with member IDs from 1 and node IDs from 101: a `V`oter, a `D`ead voter, a
/// `L`earner, an unstarted `v`oter or `l`earner, or a member that a restore `e`xpects.
fn members(letters: &str) -> Members {
    let member = |(letter, member_id): (char, u64)| {
        let label = EtcdLabel {
            member_id,
            peer_urls: vec![url(member_id)],
            added_as_learner: "Ll".contains(letter),
            expected_name: if letter == 'e' { format!("m{member_id}") } else { String::new() },
            token: "t".into(),
            ..EtcdLabel::default()
        };
        let (node_id, info) = match letter.is_uppercase() {
            true => (100 + member_id, MemberInfo::labelled(format!("m{member_id}"), url(member_id), label)),
            false => MemberInfo::unstarted(label),
        };
        let is_up = "VL".contains(letter);
        let last_heard = is_up.then_some(Duration::ZERO);
        Member {
            node_id,
            info,
            is_voter: "VD".contains(letter),
            lag: Some(0),
            last_heard,
            serves: true,
            has_entries: is_up,
        }
    };
    Members::of(letters.chars().zip(1..).map(member).collect(), MembersState::Settled)
}

fn options(list: &str) -> EtcdOptions {
    EtcdOptions {
        initial_cluster: InitialCluster::parse(list, "t").expect("valid"),
        peer_urls: vec![url(1)],
        clients: ClientAddresses::default(),
        max_learners: 1,
        is_strict: true,
        has_peer_certificate: false,
        has_plain_peer_port: true,
    }
}

#[test]
fn changes_are_refused_as_in_etcd() {
    let rules = ChangeValidator { options: &options(""), heard_within: Duration::from_secs(1) };
    for (letters, kind, number, expected) in [
        ("V", Kind::Add, 2, "accepted"),
        ("VVV", Kind::Add, 4, "accepted"),
        ("Vee", Kind::Add, 2, "accepted"),
        ("Vv", Kind::Add, 3, "not enough started members"),
        ("VVD", Kind::Add, 4, "unhealthy cluster"),
        ("VVD", Kind::AddLearner, 4, "unhealthy cluster"),
        ("VV", Kind::Add, 3, "accepted"),
        ("VVVVD", Kind::Add, 6, "accepted"),
        ("VVVVD", Kind::AddLearner, 6, "accepted"),
        ("VVVDD", Kind::Add, 6, "unhealthy cluster"),
        ("VVVDv", Kind::Add, 6, "unhealthy cluster"),
        ("VVV", Kind::Add, 3, "Peer URLs already exists"),
        ("Vl", Kind::AddLearner, 3, "too many learner members"),
        ("VL", Kind::Promote, 2, "accepted"),
        ("Vl", Kind::Promote, 2, "in sync with leader"),
        ("VV", Kind::Promote, 2, "can only promote a learner member"),
        ("VVD", Kind::Remove, 3, "accepted"),
        ("Vv", Kind::Remove, 2, "accepted"),
        ("VL", Kind::Remove, 1, "not enough started members"),
        ("VVv", Kind::Remove, 2, "not enough started members"),
        ("V", Kind::Remove, 2, "member not found"),
    ] {
        let (members, change) =
            (members(letters), EtcdChange { kind: kind.into(), member_id: 9, peer_urls: vec![url(number)] });
        let result = match kind {
            Kind::Promote => rules.promote(&members, number).map(drop),
            Kind::Remove => rules.remove(&members, number).map(drop),
            _ => rules.check_health_for_add(&members, &change).and_then(|()| rules.add(&members, &change).map(drop)),
        };
        let said = result.map_or_else(|error| error.to_string(), |()| "accepted".into());
        assert!(said.contains(expected), "{kind:?} {number} in {letters}: {said}");
    }
}

#[test]
fn a_node_with_a_log_takes_only_the_place_that_it_was_given() {
    let members = members("VVv");
    let node = |cluster_id: &str, member_id| AnnounceRequest {
        node_id: 7,
        cluster_id: cluster_id.into(),
        member_id,
        peer_urls: vec![url(3)],
        token: None,
    };
    assert_eq!(judge(&members, "ours", &node("ours", 3)), Verdict::Accepted(&members.members[2]));
    assert_eq!(judge(&members, "ours", &node("ours", 8)), Verdict::Removed);
    assert!(matches!(judge(&members, "ours", &node("theirs", 3)), Verdict::Refused(_)));
}

#[test]
fn a_restored_member_expects_those_of_its_snapshot_and_of_its_flags() {
    let mut restored = members("eeeV");
    restored.members[3].info = MemberInfo::new("m1".into(), String::new());
    let mode = EtcdMode::new(options("m1=http://m1:2380,m2=http://moved:2380,m5=http://m5:2380"), "m1".into(), false);
    let MembersChange::Replace { set, .. } = plan(&restored, 104, &mode, true) else { panic!("one entry") };
    let listed: Vec<_> = set.values().map(|info| (info.peer_urls().concat(), info.rpc_addr.is_empty())).collect();
    assert_eq!(listed, [("http://moved:2380".into(), true), (url(3), true), (url(1), false), (url(5), true)]);
    assert_eq!(set[&104].etcd.as_ref().map(|label| label.member_id), Some(1), "the ID that it had in etcd");
}

/// Returns `members(letters)` as a log without peer URLs stores them.
fn unlabelled(letters: &str) -> Members {
    let mut members = members(letters);
    for (member, number) in members.members.iter_mut().zip(1..) {
        member.info = MemberInfo::new(member.info.name.clone(), format!("m{number}:2379"));
    }
    members
}

const THREE: &str = "m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380";

#[test]
fn a_log_without_peer_urls_needs_every_voter_listed_and_keeps_tls() {
    let check = |members: Members, own, options| check_flags(&members, own, &options).err().unwrap_or_default();
    assert!(check(unlabelled("VDVLv"), 101, options("m1=http://m1:2380")).contains("does not list m2, m3. "));
    assert_eq!(check(unlabelled("VDVLv"), 101, options(THREE)), "");
    assert_eq!(check(members("VVV"), 101, options("")), "", "the log has the peer URLs");
    assert_eq!(check(unlabelled("VVV"), 109, options("")), "", "a joining node replays an old membership");
    let with_certificate = || EtcdOptions { has_peer_certificate: true, ..options(THREE) };
    assert!(check(unlabelled("VVV"), 101, with_certificate()).contains("without TLS"));
    assert_eq!(check(unlabelled("V"), 101, with_certificate()), "");
}

#[test]
fn labels_keep_ids_and_roles_and_the_operator_learns_what_is_missing() {
    let (members, mode) = (unlabelled("VDLLv"), EtcdMode::new(options(THREE), "m1".into(), false));
    let MembersChange::Replace { remove, set } = plan(&members, 101, &mode, false) else { panic!("one entry") };
    let labels = set.into_values().map(|info| label_of(&Member { info, ..members.members[0].clone() }));
    let labels: Vec<_> = labels.map(|it| (it.member_id, it.peer_urls.concat(), it.added_as_learner)).collect();
    assert_eq!(labels, [(101, url(1), false), (102, url(2), false), (103, url(3), true), (104, String::new(), true)]);
    assert_eq!(Vec::from_iter(remove), [5]);

    let lines = [
        "3 102 0 true  ",
        "3 103 7 true  ",
        "1 0 8 false m6:2379 http://m6:2380 http://[fd00::6]:2380",
        "2 5 9 true m5:2379 http://m5:2390",
        "4 102 10 true m2:2379 http://m2:2390",
        "what",
    ];
    let steps = manual_steps(&members, 101, &mode.options, &lines.map(String::from));
    let expected = [
        "`etcdctl member promote 67`",
        "`etcdctl member update 68 --peer-urls URL`",
        "unstarted member 5 at m5:2379",
        "`etcdctl member promote 67`",
        "`etcdctl member add NAME --peer-urls http://m6:2380,http://[fd00::6]:2380`",
        "`etcdctl member add NAME --peer-urls http://m5:2390 --learner`",
        "`etcdctl member update 66 --peer-urls http://m2:2390`",
        "`early-change = what`",
    ];
    assert_eq!(steps.len(), expected.len(), "{steps:#?}");
    steps.iter().zip(expected).for_each(|(step, expected)| assert!(step.contains(expected), "{step}"));
}
