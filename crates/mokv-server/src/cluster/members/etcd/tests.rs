use std::time::Duration;

use mokv_proto::cluster;
use mokv_proto::internal::etcd_change::Kind;
use mokv_proto::internal::{AnnounceRequest, ClientAddresses, EarlyChange, EtcdChange, EtcdLabel};

use super::early_changes::settle;
use super::first_labels::{of_unstarted, should_vote, updated_urls};
use super::rules::{Rules, Verdict, confirm_role, judge, label_of, update};
use super::switch::{Reached, plan};
use crate::cluster::etcd_mode::{EtcdMode, EtcdOptions};
use crate::cluster::members::Step;
use crate::identity::Identity;
use crate::raft::types::MemberInfo;
use crate::raft::{Member, Members, MembersChange, MembersState};
use crate::types::error::RequestError;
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
    let own = Reached {
        node_id: 104,
        name: "m1".into(),
        url: url(1),
        never_votes: false,
        node: mode.describe(&Identity::new(104, "m1".into())),
    };
    let MembersChange::Replace { set, .. } = plan(&restored, vec![own], &mode, true) else { panic!("one entry") };
    let listed: Vec<_> = set.values().map(|info| (info.peer_urls().concat(), info.rpc_addr.is_empty())).collect();
    assert_eq!(listed, [("http://moved:2380".into(), true), (url(3), true), (url(1), false), (url(5), true)]);
    assert_eq!(set[&104].etcd.as_ref().map(|label| label.member_id), Some(1), "the ID that it had in etcd");
}

/// Returns a learner as release `17572ca` stores it, with node ID 4 on host `m4`.
fn unlabelled(name: &str) -> Member {
    Member { node_id: 4, info: MemberInfo::new(name.into(), "m4:2379".into()), ..members("l").members.remove(0) }
}

/// Returns a change to a peer URL with this host and port. The port doubles as the time of the change.
fn early(kind: Kind, node_id: u64, host: &str, port: u64) -> EarlyChange {
    let peer_urls = vec![format!("http://{host}:{port}")];
    EarlyChange {
        kind: kind.into(),
        node_id,
        rpc_addr: format!("{host}:2379"),
        peer_urls,
        time_ms: port,
        is_confirmed: node_id != 0,
    }
}

#[test]
fn an_unstarted_member_gets_the_role_and_urls_of_its_own_request() {
    for (host, node_id, is_learner, port, case) in [
        ("m4", 4, true, 1, "the leader has answered"),
        ("m4", 0, true, 1, "the answer was lost"),
        ("m5", 4, true, 2380, "the member has moved"),
        ("m4", 5, false, 2380, "an earlier member had this address"),
        ("m5", 0, false, 2380, "the answer for another member was lost"),
    ] {
        let label = of_unstarted(&unlabelled(""), &url(1), &[early(Kind::AddLearner, node_id, host, 1)]).expect(case);
        assert_eq!((label.added_as_learner, label.has_guessed_role), (is_learner, !is_learner), "{case}");
        assert_eq!((label.peer_urls.concat(), label.has_guessed_port), (format!("http://m4:{port}"), port == 2380));
    }
}

#[test]
fn a_refused_request_leaves_the_saved_changes_as_they_were() {
    let (accepted, refused) = (early(Kind::AddLearner, 0, "m4", 1), early(Kind::Add, 0, "m4", 2));
    let mut saved = vec![accepted.clone(), refused.clone()];
    settle(&mut saved, accepted, &Ok(cluster::Member { node_id: 4, ..cluster::Member::default() }));
    settle(&mut saved, refused, &Err(RequestError::Refused("taken".into())));
    assert_eq!(saved, [early(Kind::AddLearner, 4, "m4", 1)]);
}

#[test]
fn a_running_member_gets_the_urls_of_its_last_update() {
    let mut member = unlabelled("m4");
    let updates = [early(Kind::Update, 4, "m4", 2), early(Kind::Update, 4, "m4", 1)];
    assert_eq!(updated_urls(&member, &url(4), &[]), None);
    assert_eq!(updated_urls(&member, &url(4), &updates), Some(vec!["http://m4:2".into()]));
    member.info.next_rpc_addr = "m5:2379".into();
    assert_eq!(updated_urls(&member, &url(4), &updates), Some(vec![url(5)]), "an older node took the last update");
}

#[test]
fn a_running_learner_votes_only_if_it_was_meant_to() {
    let votes = |changes: &[EarlyChange]| should_vote(&unlabelled("m4"), &[url(6)], changes);
    assert!(votes(&[early(Kind::Promote, 4, "", 0)]));
    assert!(votes(&[early(Kind::Add, 9, "m4", 1)]));
    assert!(votes(&[early(Kind::Add, 9, "m5", 1), early(Kind::Update, 9, "m4", 2)]), "its URL was corrected");
    assert!(votes(&[early(Kind::Add, 9, "m6", 2380)]), "its client address is on another network");
    assert!(!votes(&[early(Kind::Promote, 5, "", 0)]));
    assert!(!votes(&[early(Kind::AddLearner, 8, "m4", 2), early(Kind::Add, 9, "m4", 1)]));
}

#[test]
fn update_and_promote_each_end_one_guess() {
    let mut members = members("Vv");
    let label = EtcdLabel { has_guessed_port: true, has_guessed_role: true, ..label_of(&members.members[1]) };
    (_, members.members[1].info) = MemberInfo::unstarted(label);
    let guesses = |step| match step {
        Ok(Step::Change(MembersChange::SetInfo(_, info))) => {
            info.etcd.map(|new| (new.has_guessed_port, new.has_guessed_role))
        }
        _ => None,
    };
    let same_url = EtcdChange { kind: Kind::Update.into(), member_id: 2, peer_urls: vec![url(2)] };
    assert_eq!(guesses(update(&members, &same_url)), Some((false, true)));
    assert_eq!(guesses(confirm_role(&members, 2)), Some((true, false)));
}

#[test]
fn only_a_member_with_a_guessed_port_may_start_on_another_port() {
    for (has_guessed_port, url, is_accepted) in [
        (true, "http://m2:2390", true),
        (true, "https://m2:2390", false),
        (true, "http://m3:2380", false),
        (false, "http://m2:2390", false),
    ] {
        let mut members = members("Vv");
        let label = EtcdLabel { has_guessed_port, ..label_of(&members.members[1]) };
        (_, members.members[1].info) = MemberInfo::unstarted(label);
        let node = AnnounceRequest { node_id: 7, peer_urls: vec![url.into()], ..AnnounceRequest::default() };
        assert_eq!(matches!(judge(&members, "ours", &node), Verdict::Accepted(_)), is_accepted, "{url}");
    }
}
