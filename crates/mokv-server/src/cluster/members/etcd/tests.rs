use std::time::Duration;

use mokv_proto::internal::etcd_change::Kind;
use mokv_proto::internal::{AddedLearner, AnnounceRequest, ClientAddresses, EtcdChange, EtcdLabel};

use super::added_early;
use super::rules::{Rules, Verdict, judge, label_of};
use super::switch::{Reached, plan};
use crate::cluster::etcd_mode::{EtcdMode, EtcdOptions};
use crate::identity::Identity;
use crate::raft::types::MemberInfo;
use crate::raft::{Member, Members, MembersChange, MembersState};
use crate::types::initial_cluster::InitialCluster;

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
        Member { node_id, info, is_voter: "VD".contains(letter), lag: Some(0), last_heard, has_entries: is_up }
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
    let rules = Rules { options: &options(""), heard_within: Duration::from_secs(1) };
    for (letters, kind, number, expected) in [
        ("V", Kind::Add, 2, "accepted"),
        ("VVV", Kind::Add, 4, "accepted"),
        ("Vee", Kind::Add, 2, "accepted"),
        ("Vv", Kind::Add, 3, "not enough started members"),
        ("VVD", Kind::Add, 4, "unhealthy cluster"),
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
    let mode =
        EtcdMode::new(options("m1=http://m1:2380,m2=http://moved:2380,m5=http://m5:2380"), "m1".into(), false, false);
    let own =
        Reached { node_id: 104, name: "m1".into(), url: url(1), node: mode.describe(&Identity::new(104, "m1".into())) };
    let MembersChange::Replace { set, .. } = plan(&restored, vec![own], &mode, true) else { panic!("one entry") };
    let listed: Vec<_> = set.values().map(|info| (info.peer_urls().concat(), info.rpc_addr.is_empty())).collect();
    assert_eq!(listed, [("http://moved:2380".into(), true), (url(3), true), (url(1), false), (url(5), true)]);
    assert_eq!(set[&104].etcd.as_ref().map(|label| label.member_id), Some(1), "the ID that it had in etcd");
}

#[test]
fn a_member_added_before_the_switch_is_a_learner_only_if_a_record_matches() {
    let mode = EtcdMode::new(options(""), "m1".into(), false, true);
    let mut member = members("v").members.remove(0);
    (member.node_id, member.info) = (4, MemberInfo::new(String::new(), "m4:2379".into()));
    for (rpc_addr, node_id, is_learner, case) in [
        ("m4:2379", 4, true, "the leader has answered"),
        ("m4:2379", 0, true, "the answer was lost"),
        ("m5:2379", 4, true, "the member has moved"),
        ("m4:2379", 5, false, "an earlier member had this address"),
        ("m5:2379", 0, false, "the answer for another member was lost"),
    ] {
        let label = added_early::label(&member, &mode, &[AddedLearner { rpc_addr: rpc_addr.into(), node_id }]);
        assert_eq!(label.expect("a label").added_as_learner, is_learner, "{case}");
    }
}

#[test]
fn only_a_member_added_before_the_switch_may_start_on_another_port() {
    for (added_before_switch, url, is_accepted) in [
        (true, "http://m2:2390", true),
        (true, "https://m2:2390", false),
        (true, "http://m3:2380", false),
        (false, "http://m2:2390", false),
    ] {
        let mut members = members("Vv");
        let label = EtcdLabel { added_before_switch, ..label_of(&members.members[1]) };
        (_, members.members[1].info) = MemberInfo::unstarted(label);
        let node = AnnounceRequest { node_id: 7, peer_urls: vec![url.into()], ..AnnounceRequest::default() };
        assert_eq!(matches!(judge(&members, "ours", &node), Verdict::Accepted(_)), is_accepted, "{url}");
    }
}
