//! Unit tests for the individual autopilot rules.

use std::collections::BTreeSet;
use std::time::Duration;

use mokv_raft::MembersState;
use mokv_raft::types::{MemberInfo, NodeId};

use super::model::{OURS, World, addr, name};
use crate::autopilot::{BlockedChange, PlannedChange};
use crate::discovery::PeerState;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const GRACE: Duration = Duration::from_secs(600);

fn ids(ids: &[NodeId]) -> BTreeSet<NodeId> {
    ids.iter().copied().collect()
}

fn voters(promote: &[NodeId], demote: &[NodeId], remove: &[NodeId]) -> Option<PlannedChange> {
    Some(PlannedChange::Voters { promote: ids(promote), demote: ids(demote), remove: ids(remove) })
}

#[test]
fn a_cluster_grows_by_odd_numbers_of_voters_up_to_the_cap() {
    let mut world = World::new(&[1]);
    assert_eq!(world.change(), None);
    for (node, votes) in [(2, 1), (3, 3), (4, 3), (5, 5), (6, 5), (7, 7), (8, 7), (9, 7)] {
        world.up(node);
        world.pass(SECOND);
        world.settle();
        assert_eq!((world.members.len() as NodeId, world.voters().len()), (node, votes));
    }
    assert_eq!(world.learners(), [8, 9]);
}

#[test]
fn stable_caught_up_learners_are_promoted_together() {
    let mut world = World::new(&[1]);
    (2..=3).for_each(|node| world.up(node));
    assert_eq!(world.change(), Some(PlannedChange::AddLearner(2, MemberInfo::new(name(2), addr(2)))));
    world.settle();
    assert_eq!(world.learners(), [2, 3], "new nodes are not stable yet");
    world.pass(SECOND);
    world.behind.insert(3);
    assert_eq!(world.change(), None, "one more would be an even number");
    world.behind.clear();
    world.silent.insert(3, world.now - MINUTE);
    assert_eq!(world.change(), None, "node 3 is unreachable");
    world.silent.clear();
    assert_eq!(world.change(), voters(&[2, 3], &[], &[]));
}

#[test]
fn departed_member_is_removed_unless_quorum_would_be_lost() {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.set_state(5, PeerState::Leaving);
    assert_eq!(world.change(), None, "it is a member until it has left");
    world.set_state(5, PeerState::Left);
    assert_eq!(world.change(), voters(&[], &[4], &[5]), "and the voters stay odd");
    world.settle();
    assert_eq!((world.voters(), world.learners()), (vec![1, 2, 3], vec![4]));

    // When another voter leaves, the learner is promoted to replace it.
    world.set_state(3, PeerState::Left);
    assert_eq!(world.change(), voters(&[4], &[], &[3]));
    world.settle();
    world.set_state(2, PeerState::Failed);
    world.set_state(4, PeerState::Left);
    // Node 4 can still help commit its own removal, but the remaining voters would have no quorum.
    world.silent.remove(&4);
    world.pass(3 * SECOND);
    let plan = world.plan();
    assert_eq!(plan.change, None);
    assert_eq!(plan.waiting, BTreeSet::from([BlockedChange::NoQuorumWithout(vec![name(4)])]));
}

#[test]
fn leaving_and_departed_members_do_not_count_towards_quorum() {
    let mut world = World::new(&[1, 2, 3]);
    world.set_state(2, PeerState::Leaving);
    world.set_state(3, PeerState::Left);
    // Nodes 2 and 3 still respond to the leader.
    world.silent.clear();
    world.pass(SECOND);
    let plan = world.plan();
    assert_eq!((plan.change, plan.waiting), (None, BTreeSet::from([BlockedChange::NoQuorumWithout(vec![name(3)])])));

    // A recent response does not make a node reachable if gossip has since reported the node as gone.
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.set_state(3, PeerState::Failed);
    [4, 5].iter().for_each(|node| world.set_state(*node, PeerState::Left));
    assert_eq!(world.change(), None, "two of five can't agree on it");
}

#[test]
fn unhealthy_voter_is_demoted_first() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.set_state(2, PeerState::Failed);
    assert_eq!(world.change(), voters(&[], &[2], &[]));
}

#[test]
fn deferred_node_does_not_block_other_joins() {
    let mut world = World::new(&[1]);
    (2..=3).for_each(|node| world.up(node));
    world.deferred.insert(2);
    assert_eq!(world.change(), Some(PlannedChange::AddLearner(3, MemberInfo::new(name(3), addr(3)))));
}

#[test]
fn two_voters_remain_when_one_of_three_leaves() {
    let mut world = World::new(&[1, 2, 3]);
    world.set_state(3, PeerState::Left);
    assert_eq!(world.change(), voters(&[], &[], &[3]));
    world.settle();
    assert_eq!(world.voters(), [1, 2]);
    world.tags(2).role.never_votes = true;
    assert_eq!(world.change(), None, "even a read replica keeps the second vote");
    world.up(4);
    world.pass(SECOND);
    world.settle();
    assert_eq!(world.voters(), [1, 2, 4]);
}

#[test]
fn two_voters_become_one_only_if_max_voters_is_one() {
    let mut world = World::new(&[1, 2]);
    assert_eq!(world.change(), None);
    world.policy.max_voters = 1;
    assert_eq!(world.change(), voters(&[], &[2], &[]));
    world.leader = 2;
    assert_eq!(world.change(), voters(&[], &[1], &[]), "never the leader");
}

#[test]
fn failed_voter_is_removed_after_grace_period_if_enough_remain() {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.set_state(5, PeerState::Failed);
    world.pass(GRACE - SECOND);
    assert_eq!(world.change(), None);
    world.pass(SECOND);
    assert_eq!(world.change(), voters(&[], &[4], &[5]));
    let mut never = World::new(&[1, 2, 3, 4, 5]);
    never.policy.failed_grace = None;
    never.set_state(5, PeerState::Failed);
    never.pass(1000 * GRACE);
    assert_eq!(never.change(), None);

    // Node 5 is kept while it responds to the leader, even though gossip reports it as failed.
    world.silent.remove(&5);
    assert_eq!(world.change(), None);

    let mut three = World::new(&[1, 2, 3]);
    three.set_state(3, PeerState::Failed);
    three.pass(2 * GRACE);
    let plan = three.plan();
    assert_eq!((plan.change, plan.waiting), (None, BTreeSet::from([BlockedChange::TooFewWithout(vec![name(3)])])));
    // The failed voter is removed once a new node can replace it.
    three.up(4);
    three.pass(SECOND);
    let added = three.change().expect("a learner");
    three.apply(&added);
    assert_eq!(three.change(), voters(&[4], &[], &[3]));
}

#[test]
fn grace_period_restarts_when_member_disappears_from_gossip() {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.set_state(5, PeerState::Failed);
    world.pass(GRACE - SECOND);
    world.peers.remove(&name(5));
    world.pass(2 * SECOND);
    assert_eq!(world.change(), None, "node 5 has only just disappeared");
    world.pass(GRACE);
    assert_eq!(world.change(), voters(&[], &[4], &[5]));
}

#[test]
fn members_never_seen_in_gossip_are_not_changed() {
    let mut world = World::new(&[1, 2, 3, 4]);
    for node in [3, 4] {
        world.peers.remove(&name(node));
    }
    world.last_seen.clear();
    assert_eq!(world.change(), voters(&[], &[2], &[]), "only a voter known to gossip is demoted");
    world.settle();
    world.silent.insert(4, world.now);
    world.pass(10 * GRACE);
    assert_eq!(world.change(), None);
    // Autopilot makes no changes when gossip is disabled.
    let mut without = World::new(&[1, 2]);
    assert_eq!(without.plan_with(false).change, None);
}

#[test]
fn placeholder_is_replaced_when_its_node_starts() {
    let mut world = World::new(&[1, 2, 3]);
    world.member(50, false);
    world.members.get_mut(&50).expect("a member").info = MemberInfo::new(String::new(), addr(4));
    world.silent.insert(50, world.now - MINUTE);
    assert_eq!(world.change(), None, "the placeholder stays until its node starts");
    world.up(4);
    assert!(matches!(world.settle()[..], [PlannedChange::AddLearner(4, _), PlannedChange::RemoveLearner(50)]));
    assert_eq!((world.voters(), world.learners()), (vec![1, 2, 3], vec![4]));
}

#[test]
fn a_node_that_lost_its_disk_replaces_its_former_self_in_one_step() {
    let mut world = World::new(&[1, 2, 3]);
    world.silent.insert(3, world.now - MINUTE);
    world.up_as(30, &name(3));
    world.behind.insert(30);
    let info = MemberInfo::new(name(3), addr(30));
    assert_eq!(world.change(), Some(PlannedChange::AddLearner(30, info)));
    world.settle();
    assert_eq!((world.voters(), world.learners()), (vec![1, 2, 3], vec![30]), "first it has to catch up");
    world.behind.clear();
    world.pass(SECOND);
    assert_eq!(world.change(), voters(&[30], &[], &[3]));
    world.settle();
    assert_eq!((world.voters(), world.learners()), (vec![1, 2, 30], vec![]));

    // A voter's replacement is promoted ahead of a learner that was already waiting.
    world.up(10);
    world.pass(SECOND);
    world.settle();
    assert_eq!(world.learners(), [10]);
    world.silent.insert(2, world.now - MINUTE);
    world.up_as(20, &name(2));
    world.settle();
    world.pass(SECOND);
    assert_eq!(world.change(), voters(&[20], &[], &[2]));
    world.settle();
    world.silent.insert(10, world.now);
    world.set_state(10, PeerState::Left);
    world.settle();

    // A replaced learner is removed as soon as its successor has joined.
    world.up(4);
    world.settle();
    world.silent.insert(4, world.now - MINUTE);
    world.up_as(40, &name(4));
    assert!(matches!(world.settle()[..], [PlannedChange::AddLearner(40, _), PlannedChange::RemoveLearner(4)]));
    assert_eq!(world.learners(), [40]);
}

#[test]
fn duplicate_name_does_not_replace_live_member() {
    let mut world = World::new(&[1, 2, 3]);
    world.up_as(30, &name(3));
    world.pass(MINUTE);
    let plan = world.plan();
    assert_eq!((plan.change, plan.waiting), (None, BTreeSet::from([BlockedChange::NameTaken(name(3))])));
}

#[test]
fn member_address_is_updated_from_gossip() {
    let mut world = World::new(&[1, 2, 3]);
    world.tags(2).rpc_addr = "elsewhere:8400".into();
    let info = MemberInfo::new(name(2), "elsewhere:8400".into());
    assert_eq!(world.change(), Some(PlannedChange::UpdateInfo(2, info)));
    world.deferred.insert(2);
    assert_eq!(world.change(), None, "node 2 did not respond at its new address");
    world.deferred.clear();
    // Simulate a copied data directory, so that two live peers have the same node ID.
    let mut copy = world.peers[&name(2)].clone();
    copy.name = "copy".into();
    world.peers.insert("copy".into(), copy);
    let plan = world.plan();
    assert_eq!(plan.waiting, BTreeSet::from([BlockedChange::SameIdentity(vec!["copy".into(), name(2)])]));
    assert_eq!(plan.change, None);
    // Once the original peer has failed, the copy is treated as a renamed node.
    world.peers.get_mut(&name(2)).expect("peer").state = PeerState::Failed;
    let info = MemberInfo::new("copy".into(), "elsewhere:8400".into());
    assert_eq!(world.change(), Some(PlannedChange::UpdateInfo(2, info)));
    world.settle();
    assert_eq!(world.change(), None);
}

#[test]
fn ineligible_peers_are_not_added() {
    let mut world = World::new(&[1, 2, 3]);
    (4..=6).for_each(|node| world.up(node));
    world.tags(4).cluster_id = Some("theirs".into());
    world.peers.get_mut(&name(5)).expect("peer").tags = None;
    world.set_state(6, PeerState::Leaving);
    world.pass(MINUTE);
    let plan = world.plan();
    assert_eq!(plan.change, None);
    let other = BlockedChange::OtherCluster { name: name(4), theirs: "theirs".into(), ours: OURS.into() };
    assert!(other.to_string().contains("n4 belongs to cluster theirs, this is cluster ours"), "{other}");
    assert_eq!(plan.waiting, BTreeSet::from([other]));
}

#[test]
fn member_removed_after_failure_can_rejoin() {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.set_state(5, PeerState::Failed);
    world.pass(GRACE);
    world.settle();
    assert_eq!((world.voters(), world.learners()), (vec![1, 2, 3], vec![4]));
    world.set_state(5, PeerState::Alive);
    world.pass(SECOND);
    world.settle();
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
}

#[test]
fn an_interrupted_change_is_finished_first() {
    let mut world = World::new(&[1, 2, 3]);
    world.up(4);
    world.state = MembersState::Joint { leaving: ids(&[3]) };
    let finish = |keep_removed| Some(PlannedChange::FinishJoint { keep_removed });
    assert_eq!(world.change(), finish(true), "a live node is kept as a learner");
    assert_eq!(world.plan_with(false).change, finish(false), "without gossip, the removal was manual");
    world.set_state(3, PeerState::Left);
    assert_eq!(world.change(), finish(false));
    world.state = MembersState::Uncommitted;
    assert_eq!(world.change(), None, "an uncommitted change may be rolled back");
}

#[test]
fn a_leader_that_has_left_hands_over_first() {
    let mut world = World::new(&[1, 2, 3]);
    world.set_state(1, PeerState::Left);
    world.silent.clear();
    assert_eq!(world.change(), Some(PlannedChange::HandOver));
    world.leader = 2;
    assert_eq!(world.change(), voters(&[], &[], &[1]));
}

#[test]
fn nothing_is_planned_without_a_majority() {
    let mut world = World::new(&[1, 2, 3]);
    world.up(4);
    world.set_state(2, PeerState::Failed);
    world.set_state(3, PeerState::Left);
    world.pass(2 * GRACE);
    let plan = world.plan();
    assert_eq!(plan.change, None);
    assert_eq!(plan.waiting, BTreeSet::from([BlockedChange::NoQuorumWithout(vec![name(2), name(3)])]));
}

/// Scenario 29: two of five voters fail while a third one flaps. The failed voters are removed after the grace period,
/// and only when there is a quorum.
#[test]
fn s29_two_of_five_fail_and_one_flaps() {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    for node in [4, 5] {
        world.set_state(node, PeerState::Failed);
    }
    let began = world.now;
    let mut removed_at = None;
    while world.now - began < 2 * GRACE {
        for state in [PeerState::Failed, PeerState::Alive] {
            world.set_state(3, state);
            world.pass(7 * SECOND);
            let quorum = world.voters().len() / 2 + 1;
            let healthy = world.voters().into_iter().filter(|id| world.is_healthy(*id)).count();
            match world.change() {
                None => {}
                Some(change) => {
                    assert!(healthy >= quorum, "{healthy} of {quorum} when {change:?}");
                    assert_eq!((removed_at, Some(&change)), (None, voters(&[], &[], &[4, 5]).as_ref()));
                    removed_at = Some(world.now - began);
                    world.apply(&change);
                }
            }
        }
    }
    let removed_at = removed_at.expect("removed in the end");
    assert!(removed_at >= GRACE && removed_at < GRACE + MINUTE, "{removed_at:?}");
    assert_eq!(world.voters(), [1, 2, 3]);
}

/// Gives each node the zone that the letter at its position names, and starts those that are not running.
fn place(world: &mut World, zones: &str) {
    for (node, zone) in (1..).zip(zones.chars()) {
        if !world.members.contains_key(&node) {
            world.up(node);
        }
        world.tags(node).role.zone = Some(zone.into());
    }
    world.pass(SECOND);
}

#[test]
fn voters_are_spread_over_the_zones() {
    let mut world = World::new(&[1, 2, 3]);
    world.policy.max_voters = 3;
    place(&mut world, "aaabbc");
    world.settle();
    assert_eq!(world.voters(), [1, 4, 6]);

    // The voter of a lost zone is replaced after the grace period, and the zone gets a voter again when it is back.
    world.set_state(6, PeerState::Failed);
    assert_eq!(world.settle(), []);
    world.pass(GRACE);
    world.settle();
    assert_eq!(world.voters(), [1, 2, 4]);
    place(&mut world, "aaabbc");
    world.settle();
    assert_eq!(world.voters(), [1, 4, 6]);
}

#[test]
fn read_replicas_get_no_vote() {
    let mut world = World::new(&[1, 2, 3]);
    for node in [4, 5] {
        world.up(node);
        world.tags(node).role.never_votes = true;
    }
    world.set_state(3, PeerState::Failed);
    world.pass(GRACE);
    world.settle();
    assert_eq!((world.voters(), world.learners()), (vec![1, 2, 3], vec![4, 5]));
}

#[test]
fn a_voter_that_becomes_a_read_replica_votes_until_it_is_replaced() {
    let mut world = World::new(&[1, 2, 3]);
    world.tags(3).role.never_votes = true;
    let plan = world.plan();
    assert_eq!((plan.change, plan.waiting), (None, BTreeSet::from([BlockedChange::ReplicasVote(vec![name(3)])])));
    world.up(4);
    world.pass(SECOND);
    world.settle();
    assert_eq!((world.voters(), world.learners()), (vec![1, 2, 4], vec![3]));
    world.tags(1).role.never_votes = true;
    assert_eq!(world.change(), Some(PlannedChange::HandOver));
}

#[test]
fn the_leader_moves_to_its_zone_after_a_stable_minute() {
    let mut world = World::new(&[1, 2, 3]);
    place(&mut world, "abc");
    world.policy.leader_zone = Some("d".into());
    assert_eq!(world.plan().waiting, BTreeSet::from([BlockedChange::NoVoterIn("d".into())]));
    world.policy.leader_zone = Some("a".into());
    assert_eq!(world.change(), None);
    world.policy.leader_zone = Some("c".into());
    let disturbances: [fn(&mut World); 2] =
        [|world| world.set_state(3, PeerState::Alive), |world| world.leads_since = world.now];
    for disturb in disturbances {
        disturb(&mut world);
        world.pass(MINUTE - SECOND);
        assert_eq!(world.change(), None);
        world.pass(SECOND);
        assert_eq!(world.change(), Some(PlannedChange::MoveLeader(3)));
    }
    world.behind.insert(3);
    assert_eq!(world.change(), None);
}

#[test]
fn the_leadership_does_not_move_to_a_voter_that_would_send_it_back() {
    let mut world = World::new(&[1, 2, 3]);
    place(&mut world, "abc");
    world.policy.leader_zone = Some("b".into());
    world.tags(2).role.declines_to_lead = true;
    world.pass(MINUTE);
    let plan = world.plan();
    assert_eq!((plan.change, plan.waiting), (None, BTreeSet::from([BlockedChange::LeaderZonesDiffer(vec![name(2)])])));
}
