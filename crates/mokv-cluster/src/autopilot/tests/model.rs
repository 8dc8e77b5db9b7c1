//! An in-memory model of nodes, gossip and membership for testing the autopilot planner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{Member, Members, MembersState};
use tokio::time::Instant;

use crate::autopilot::{AutopilotView, LastSeen, Plan, PlannedChange, plan};
use crate::discovery::{GossipPeer, PeerState, PeerTags, Peers};
use crate::policy::Policy;

pub(super) const OURS: &str = "ours";

/// The reachability timeout that results from the default election timeouts.
const HEARD_WITHIN: Duration = Duration::from_millis(2800);

/// One member in the simulated membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) info: MemberInfo,
    pub(super) is_voter: bool,
}

/// A simulated cluster whose clock is advanced manually by the test.
pub(super) struct World {
    pub(super) now: Instant,
    pub(super) leader: NodeId,
    pub(super) leads_since: Instant,
    pub(super) members: BTreeMap<NodeId, Record>,
    pub(super) state: MembersState,
    pub(super) peers: Peers,
    /// The time at which each unresponsive node last responded to the leader.
    pub(super) silent: BTreeMap<NodeId, Instant>,
    /// Nodes that have not caught up with the leader's log.
    pub(super) behind: BTreeSet<NodeId>,
    pub(super) deferred: BTreeSet<NodeId>,
    /// Each node's record of the members that it has seen in gossip.
    pub(super) last_seen: BTreeMap<NodeId, LastSeen>,
    pub(super) policy: Policy,
}

impl World {
    /// Creates a cluster whose voters have all been up for an hour. Nodes are named after their IDs: `n1`, `n2`, and so
    /// on.
    pub(super) fn new(voters: &[NodeId]) -> Self {
        let mut world = Self {
            now: Instant::now(),
            leader: voters[0],
            leads_since: Instant::now(),
            members: BTreeMap::new(),
            state: MembersState::Settled,
            peers: Peers::new(),
            silent: BTreeMap::new(),
            behind: BTreeSet::new(),
            deferred: BTreeSet::new(),
            last_seen: BTreeMap::new(),
            policy: Policy::default(),
        };
        for id in voters {
            world.up(*id);
            world.member(*id, true);
        }
        world.pass(Duration::from_secs(3600));
        world
    }

    /// Adds a node to the membership without adding it to gossip.
    pub(super) fn member(&mut self, id: NodeId, is_voter: bool) {
        let info = MemberInfo::new(name(id), addr(id));
        self.members.insert(id, Record { info, is_voter });
    }

    /// Marks a node as alive in gossip under its default name.
    pub(super) fn up(&mut self, id: NodeId) {
        self.up_as(id, &name(id));
    }

    /// Marks a node as alive in gossip under `name`, replacing any peer with that name.
    pub(super) fn up_as(&mut self, id: NodeId, name: &str) {
        self.silent.remove(&id);
        let tags = PeerTags {
            node_id: id,
            cluster_id: self.members.contains_key(&id).then(|| OURS.to_owned()),
            rpc_addr: addr(id),
            version: "1".into(),
            has_keys: false,
            role: Default::default(),
        };
        let peer = GossipPeer {
            name: name.to_owned(),
            gossip_addr: ([127, 0, 0, 1], 1).into(),
            state: PeerState::Alive,
            since: self.now,
            tags: Some(tags),
        };
        self.peers.insert(name.to_owned(), peer);
    }

    /// Sets a node's gossip state. In any state other than `Alive`, the node also stops responding to the leader.
    pub(super) fn set_state(&mut self, id: NodeId, state: PeerState) {
        let now = self.now;
        if state == PeerState::Alive {
            self.silent.remove(&id);
        } else {
            self.silent.entry(id).or_insert(now);
        }
        let peer = self.peers.values_mut().find(|peer| peer.tags.as_ref().is_some_and(|tags| tags.node_id == id));
        let peer = peer.expect("in gossip");
        (peer.state, peer.since) = (state, now);
    }

    pub(super) fn tags(&mut self, id: NodeId) -> &mut PeerTags {
        let tags = self.peers.values_mut().filter_map(|peer| peer.tags.as_mut());
        tags.into_iter().find(|tags| tags.node_id == id).expect("in gossip")
    }

    pub(super) fn pass(&mut self, time: Duration) {
        self.look();
        self.now += time;
    }

    /// Updates each running member's `LastSeen` from the current gossip state.
    fn look(&mut self) {
        let members = self.membership();
        let looking: Vec<NodeId> = self.members.keys().copied().filter(|id| !self.silent.contains_key(id)).collect();
        for id in looking {
            self.last_seen.entry(id).or_default().update(&members, &self.peers, self.now);
        }
    }

    fn membership(&self) -> Members {
        let members = self.members.iter().map(|(id, record)| Member {
            node_id: *id,
            info: record.info.clone(),
            is_voter: record.is_voter,
            lag: Some(if self.behind.contains(id) { 1_000_000 } else { 0 }),
            last_heard: Some(self.silent.get(id).map_or(Duration::ZERO, |since| self.now - *since)),
            serves: true,
            has_entries: !self.behind.contains(id),
        });
        Members::of(members.collect(), self.state.clone())
    }

    pub(super) fn plan_with(&mut self, has_gossip: bool) -> Plan {
        self.look();
        let view = AutopilotView {
            node_id: self.leader,
            leads_since: self.leads_since,
            cluster_id: OURS,
            members: &self.membership(),
            heard_within: HEARD_WITHIN,
            peers: has_gossip.then_some(&self.peers),
            last_seen: self.last_seen.entry(self.leader).or_default(),
            deferred: &self.deferred,
            unfit: &BTreeSet::new(),
        };
        plan(&view, &self.policy, self.now)
    }

    pub(super) fn plan(&mut self) -> Plan {
        self.plan_with(true)
    }

    pub(super) fn change(&mut self) -> Option<PlannedChange> {
        self.plan().change
    }

    /// Applies planned changes until none remain, and returns the applied changes.
    pub(super) fn settle(&mut self) -> Vec<PlannedChange> {
        let mut done = Vec::new();
        let mut seen = vec![self.members.clone()];
        while let Some(change) = self.change() {
            self.apply(&change);
            done.push(change);
            assert!(!seen.contains(&self.members), "planning entered a cycle: {done:#?}");
            seen.push(self.members.clone());
        }
        done
    }

    /// Applies a change to the membership. Added nodes catch up instantly unless they are listed in `behind`.
    pub(super) fn apply(&mut self, change: &PlannedChange) {
        match change {
            PlannedChange::FinishJoint { .. } | PlannedChange::HandOver | PlannedChange::MoveLeader(_) => {
                panic!("change not supported by the model: {change:?}")
            }
            PlannedChange::UpdateInfo(id, info) => self.members.get_mut(id).expect("a member").info = info.clone(),
            PlannedChange::RemoveLearner(id) => {
                let removed = self.members.remove(id).expect("a member");
                assert!(!removed.is_voter);
            }
            PlannedChange::AddLearner(id, info) => {
                let replaced = self.members.insert(*id, Record { info: info.clone(), is_voter: false });
                assert_eq!(replaced, None, "the node was already a member");
                self.tags(*id).cluster_id = Some(OURS.into());
            }
            PlannedChange::Voters { promote, demote, remove } => {
                assert!(!promote.is_empty() || !demote.is_empty() || !remove.is_empty());
                for id in promote {
                    let member = self.members.get_mut(id).expect("a member");
                    assert!(!member.is_voter, "{id} has a vote already");
                    member.is_voter = true;
                }
                for id in demote.iter().chain(remove) {
                    let member = self.members.get_mut(id).expect("a member");
                    assert!(member.is_voter, "{id} has no vote");
                    member.is_voter = false;
                    if demote.is_empty() {
                        self.members.remove(id);
                    }
                }
            }
        }
    }

    pub(super) fn voters(&self) -> Vec<NodeId> {
        self.members.iter().filter(|(_, record)| record.is_voter).map(|(id, _)| *id).collect()
    }

    pub(super) fn learners(&self) -> Vec<NodeId> {
        self.members.iter().filter(|(_, record)| !record.is_voter).map(|(id, _)| *id).collect()
    }

    /// Returns whether a node responds to the leader and is alive in gossip.
    pub(super) fn is_healthy(&self, id: NodeId) -> bool {
        let says = |peer: &GossipPeer| peer.tags.as_ref().is_some_and(|tags| tags.node_id == id);
        let peer = self.peers.values().find(|peer| says(peer));
        !self.silent.contains_key(&id) && peer.is_some_and(|peer| peer.state == PeerState::Alive)
    }
}

pub(super) fn name(id: NodeId) -> String {
    format!("n{id}")
}

pub(super) fn addr(id: NodeId) -> String {
    format!("host-{id}:8400")
}
