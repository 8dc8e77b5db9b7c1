//! Computes the next membership change from the gossip state. This module does no I/O.
//!
//! The rules, in order of priority:
//!
//! 1. The current voters must be able to commit the change, and a majority of the resulting voters must be healthy. A
//!    voter is healthy if it has recently responded to the leader and gossip does not report it as failed, leaving or
//!    left.
//! 2. A learner is promoted only after it has caught up, says that it serves, and has been alive for
//!    [`Policy::stable_for`].
//! 3. A voter is removed when it has left, or when both gossip and the leader have lost contact with it for
//!    [`Policy::failed_grace`]. If it comes back with the same name and an empty disk, one joint change swaps in the
//!    new node once that node has caught up. Failures alone never reduce the voters below [`Policy::voters_min`],
//!    because only the operator may lower durability that far.
//! 4. The voter count is the largest possible odd number up to [`Policy::max_voters`]. All other members are learners.
//!    The leader is never demoted, and healthy voters are the last to be demoted. A cluster that shrinks to two voters
//!    keeps both, because a single voter would acknowledge writes that are on only one disk.
//! 5. A member that has never appeared in gossip, such as one added manually, is never promoted, demoted or removed. It
//!    counts as healthy while it responds to the leader.
//! 6. A read replica is never promoted. A voter that restarts as a read replica is demoted, unless fewer than
//!    [`Policy::voters_min`] voters would remain.
//! 7. A voter swaps places with a learner if that spreads the voters more evenly over the zones.
//! 8. The leadership moves to [`Policy::leader_zone`] once nothing else is left to do, but not to a voter that would
//!    pass it on to another zone.
//!
//! For a fixed gossip state, repeated planning converges and never cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{Member, Members, MembersState};
use tokio::time::Instant;

use super::zones::spread;
use crate::discovery::{GossipPeer, PeerState, PeerTags, Peers, role_in};
use crate::members::quorum::Quorum;
use crate::policy::Policy;

/// The leader's view of the cluster, used as input for planning.
pub struct AutopilotView<'a> {
    /// Node ID of the leader.
    pub node_id: NodeId,
    /// The time since which this node has been the leader.
    pub leads_since: Instant,
    /// ID of the leader's cluster.
    pub cluster_id: &'a str,
    /// The current Raft membership.
    pub members: &'a Members,
    /// A member counts as reachable if it has responded to the leader within this time.
    pub heard_within: Duration,
    /// The nodes known to gossip, or `None` if gossip is disabled.
    pub peers: Option<&'a Peers>,
    /// Records which members have appeared in gossip, and when they disappeared.
    pub last_seen: &'a LastSeen,
    /// Nodes to skip for now, because a recent attempt to add or update them failed.
    pub deferred: &'a BTreeSet<NodeId>,
    /// Voters that should not get the leadership. Each is less healthy than this node, or was recently replaced as an
    /// unhealthy leader.
    pub unfit: &'a BTreeSet<NodeId>,
}

/// A membership change planned by autopilot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlannedChange {
    /// Complete a joint consensus change that was interrupted after its first step.
    FinishJoint {
        /// Whether the outgoing voters stay in the cluster as learners.
        keep_removed: bool,
    },
    /// Update a member's name or address.
    UpdateInfo(NodeId, MemberInfo),
    /// Transfer leadership to another voter, because the leader has left the gossip pool or is a read replica.
    HandOver,
    /// Transfer leadership to this voter, which is in the preferred zone.
    MoveLeader(NodeId),
    /// Change the set of voters atomically, using joint consensus.
    Voters {
        /// Learners to promote to voters.
        promote: BTreeSet<NodeId>,
        /// Voters to demote to learners.
        demote: BTreeSet<NodeId>,
        /// Voters to remove from the cluster. If the same change also demotes voters, the voters in this set become
        /// learners too, and a later change removes them.
        remove: BTreeSet<NodeId>,
    },
    /// Remove a learner from the cluster.
    RemoveLearner(NodeId),
    /// Add a node discovered through gossip as a learner.
    AddLearner(NodeId, MemberInfo),
}

/// Reason why autopilot cannot currently make a membership change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlockedChange {
    /// Removing these members would leave too few healthy voters for a quorum.
    NoQuorumWithout(Vec<String>),
    /// The change cannot reach a quorum because these voters are not responding.
    NoAnswer(Vec<String>),
    /// Removing these failed voters would leave fewer than the minimum number of voters.
    TooFewWithout(Vec<String>),
    /// These read replicas keep their vote, because fewer than the minimum number of voters would remain.
    ReplicasVote(Vec<String>),
    /// No voter is in the zone in which the leader should be.
    NoVoterIn(String),
    /// The leadership cannot move to these voters, because their `leader-zone` setting differs from the leader's.
    LeaderZonesDiffer(Vec<String>),
    /// A node cannot join because a live member already has its name.
    NameTaken(String),
    /// A node cannot join because it belongs to a different cluster.
    OtherCluster {
        /// Name of the node that cannot join.
        name: String,
        /// ID of the cluster that the other node belongs to.
        theirs: String,
        /// ID of the local cluster.
        ours: String,
    },
    /// A new node has declined to join.
    Declined {
        /// Name of the new node.
        name: String,
        /// The reason that the node gave.
        reason: String,
    },
    /// Several live nodes claim the same node ID.
    SameIdentity(Vec<String>),
}

impl fmt::Display for BlockedChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoQuorumWithout(names) => write!(
                f,
                "not removing {}: too few voters are healthy. Bring failed voters back first",
                names.join(", ")
            ),
            Self::NoAnswer(names) => write!(
                f,
                "not changing the voters: no answer from {}, and the remaining voters are not a majority",
                names.join(", ")
            ),
            Self::TooFewWithout(names) => write!(
                f,
                "keeping failed voter {}: fewer than 3 voters would remain. Start a replacement, or run `mokv member remove`",
                names.join(", ")
            ),
            Self::ReplicasVote(names) => write!(
                f,
                "keeping {} as a voter despite `voter: false`: fewer than 3 voters would remain. Start another node that may vote",
                names.join(", ")
            ),
            Self::NoVoterIn(zone) => write!(
                f,
                "the leader stays where it is: no voter is in the leader-zone {zone}. Check the zones with `mokv member list`"
            ),
            Self::LeaderZonesDiffer(names) => write!(
                f,
                "not moving the leadership to {}: the leader-zone there differs from the leader's. Use the same value on all nodes",
                names.join(", ")
            ),
            Self::NameTaken(name) => write!(
                f,
                "a node called {name} can't join: a running member already has that name. Give each node a unique name"
            ),
            Self::OtherCluster { name, theirs, ours } => write!(
                f,
                "{name} belongs to cluster {theirs}, this is cluster {ours}: clusters never merge. Give them separate \
                 join addresses, or move the data directory of {name} away and restart it"
            ),
            Self::Declined { name, reason } => write!(f, "not adding {name}: {reason}"),
            Self::SameIdentity(names) => write!(
                f,
                "{} have the same node id: one data directory is a copy of another. Stop one of them, move its directory \
                 away and start it again",
                names.join(" and ")
            ),
        }
    }
}

/// The result of one autopilot planning step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The next membership change to apply, if any.
    pub change: Option<PlannedChange>,
    /// Changes that are needed but currently blocked.
    pub waiting: BTreeSet<BlockedChange>,
}

/// Tracks which members have appeared in gossip since this node started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastSeen {
    /// Maps each member seen in gossip to the time it disappeared, or to `None` if it is still listed.
    members: BTreeMap<NodeId, Option<Instant>>,
}

impl LastSeen {
    /// Records which members are currently listed in gossip and which have disappeared.
    pub fn update(&mut self, members: &Members, peers: &Peers, now: Instant) {
        let shown: BTreeSet<NodeId> = peers.values().filter_map(|peer| Some(peer.tags.as_ref()?.node_id)).collect();
        self.members.retain(|id, _| members.get(*id).is_some());
        for member in &members.members {
            match shown.contains(&member.node_id) {
                true => drop(self.members.insert(member.node_id, None)),
                false => {
                    if let Some(missing) = self.members.get_mut(&member.node_id) {
                        missing.get_or_insert(now);
                    }
                }
            }
        }
    }

    fn missing_since(&self, node_id: NodeId) -> Option<Instant> {
        self.members.get(&node_id).copied().flatten()
    }
}

/// Plans the next membership change. Must be called on the leader, and `view.peers` must include the leader.
pub fn plan(view: &AutopilotView<'_>, policy: &Policy, now: Instant) -> Plan {
    let mut plan = Plan::default();
    let Some(peers) = view.peers else {
        plan.change = finish(view, |_| false);
        return plan;
    };
    let cluster = Cluster::new(view, policy, peers, now);
    cluster.foreigners(&mut plan.waiting);
    plan.change = match view.members.state {
        MembersState::Uncommitted => None,
        MembersState::Joint { .. } => finish(view, |id| cluster.stays(id)),
        // Plan nothing without a quorum, because no change could be committed.
        MembersState::Settled if !cluster.can_commit() => {
            cluster.report_blocked_removals(&mut plan.waiting);
            None
        }
        MembersState::Settled => cluster
            .update_info(&mut plan.waiting)
            .or_else(|| cluster.hand_over())
            .or_else(|| cluster.change_voters(&mut plan.waiting))
            .or_else(|| cluster.remove_learner())
            .or_else(|| cluster.add_learner(&mut plan.waiting))
            .or_else(|| cluster.move_leader(&mut plan.waiting, now)),
    };
    plan
}

/// Returns the final step of an interrupted membership change (joint consensus), if there is one.
///
/// Raft does not record whether the outgoing voters were being demoted or removed. If `stays` returns `true` for any of
/// them, all are kept as learners. They can still be removed later.
fn finish(view: &AutopilotView<'_>, stays: impl Fn(NodeId) -> bool) -> Option<PlannedChange> {
    match &view.members.state {
        MembersState::Joint { leaving } => {
            Some(PlannedChange::FinishJoint { keep_removed: leaving.iter().any(|id| stays(*id)) })
        }
        _ => None,
    }
}

/// A member's status according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// The member has never appeared in gossip.
    Unknown,
    Alive {
        since: Instant,
    },
    Leaving,
    Left {
        since: Instant,
    },
    /// The member has failed or is no longer listed in gossip.
    Gone {
        since: Instant,
    },
}

/// Reason for removing a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    Left,
    /// The node with this ID replaces the member. The old member keeps its vote until the replacement can be promoted.
    Replaced(NodeId),
    Failed,
}

/// A member together with its health status.
struct Standing<'a> {
    member: &'a Member,
    presence: Presence,
    /// Whether the member has recently responded to the leader.
    is_reachable: bool,
    /// Whether the member is reachable and not reported by gossip as failed or leaving.
    is_healthy: bool,
    /// Whether the member is a learner that is ready for promotion.
    is_ready: bool,
    going: Option<Reason>,
    zone: Option<&'a str>,
    never_votes: bool,
    declines_to_lead: bool,
}

impl Standing<'_> {
    fn id(&self) -> NodeId {
        self.member.node_id
    }

    fn name(&self) -> String {
        self.member.info.name.clone()
    }
}

struct Cluster<'a> {
    view: &'a AutopilotView<'a>,
    policy: &'a Policy,
    peers: &'a Peers,
    standings: BTreeMap<NodeId, Standing<'a>>,
}

impl<'a> Cluster<'a> {
    fn new(view: &'a AutopilotView<'a>, policy: &'a Policy, peers: &'a Peers, now: Instant) -> Self {
        let standings = view.members.members.iter().map(|member| {
            let presence = presence(view, peers, member.node_id);
            let is_leader = member.node_id == view.node_id;
            let is_reachable = is_leader || is_heard(member, presence, view.heard_within, now);
            let is_alive = matches!(presence, Presence::Alive { .. });
            let is_stable = matches!(presence, Presence::Alive { since } if since + policy.stable_for <= now);
            let role = role_in(peers, member.node_id);
            let never_votes = role.is_some_and(|role| role.never_votes);
            let standing = Standing {
                member,
                presence,
                is_reachable,
                is_healthy: is_leader || is_reachable && (is_alive || presence == Presence::Unknown),
                is_ready: !member.is_voter && !never_votes && is_reachable && is_stable && member.may_be_promoted(),
                going: None,
                zone: role.and_then(|role| role.zone.as_deref()),
                never_votes,
                declines_to_lead: role.is_some_and(|role| role.declines_to_lead),
            };
            (member.node_id, standing)
        });
        let mut cluster = Self { view, policy, peers, standings: standings.collect() };
        let going: Vec<(NodeId, Reason)> =
            cluster.standings.values().filter_map(|of| Some((of.id(), cluster.reason_to_go(of, now)?))).collect();
        for (node_id, reason) in going {
            if let Some(of) = cluster.standings.get_mut(&node_id) {
                of.going = Some(reason);
                of.is_ready = false;
            }
        }
        cluster
    }

    fn reason_to_go(&self, of: &Standing<'_>, now: Instant) -> Option<Reason> {
        if matches!(of.presence, Presence::Left { .. }) {
            return Some(Reason::Left);
        }
        // Gossip can wrongly report a member as dead. A member therefore counts as replaced or failed only if it has
        // also stopped responding to the leader.
        if let Some(successor) = self.successor(of) {
            return Some(Reason::Replaced(successor));
        }
        match (of.presence, self.policy.failed_grace) {
            (Presence::Gone { since }, Some(grace)) if since + grace <= now && !of.member.was_heard_within(grace) => {
                Some(Reason::Failed)
            }
            _ => None,
        }
    }

    /// Returns the live node that replaces this member, if any.
    ///
    /// A dead member is replaced by a new node with the same name. A member that was added but never started is
    /// replaced by the node running at its address.
    fn successor(&self, of: &Standing<'_>) -> Option<NodeId> {
        let is_heard = of.member.was_heard_within(self.view.heard_within);
        if is_heard || matches!(of.presence, Presence::Alive { .. }) {
            return None;
        }
        if !of.member.has_started() {
            let mut candidates = self.peers.values().filter_map(|peer| self.candidate(peer));
            return candidates.find(|tags| tags.rpc_addr == of.member.info.rpc_addr).map(|tags| tags.node_id);
        }
        let namesake = self.peers.get(&of.member.info.name)?;
        self.candidate(namesake).map(|tags| tags.node_id).filter(|id| *id != of.id())
    }

    /// Returns the peer's tags if the peer is alive and does not belong to a different cluster.
    fn candidate(&self, peer: &'a GossipPeer) -> Option<&'a PeerTags> {
        let tags = peer.tags.as_ref().filter(|_| peer.state == PeerState::Alive)?;
        tags.cluster_id.as_ref().is_none_or(|theirs| theirs == self.view.cluster_id).then_some(tags)
    }

    fn foreigners(&self, waiting: &mut BTreeSet<BlockedChange>) {
        for (theirs, names) in foreign_clusters(self.peers, self.view.cluster_id) {
            let ours = self.view.cluster_id.to_owned();
            waiting.extend(names.into_iter().map(|name| BlockedChange::OtherCluster {
                name,
                theirs: theirs.clone(),
                ours: ours.clone(),
            }));
        }
    }

    fn voters(&self) -> impl Iterator<Item = &Standing<'a>> {
        self.standings.values().filter(|of| of.member.is_voter)
    }

    fn learners(&self) -> impl Iterator<Item = &Standing<'a>> {
        self.standings.values().filter(|of| !of.member.is_voter)
    }

    /// Returns whether a voter should be demoted to learner rather than removed. Used to finish an interrupted
    /// membership change.
    fn stays(&self, node_id: NodeId) -> bool {
        let of = self.standings.get(&node_id);
        of.is_some_and(|of| of.going.is_none() && matches!(of.presence, Presence::Alive { .. } | Presence::Gone { .. }))
    }

    /// Returns whether the leader is a voter and can reach a majority of the voters.
    fn can_commit(&self) -> bool {
        self.standings.get(&self.view.node_id).is_some_and(|leader| leader.member.is_voter)
            && Quorum::of(self.voters().map(|of| of.is_reachable)).can_commit()
    }

    fn report_blocked_removals(&self, waiting: &mut BTreeSet<BlockedChange>) {
        let going = self.standings.values().filter(|of| of.going.is_some() && of.id() != self.view.node_id);
        let names: Vec<String> = going.map(Standing::name).collect();
        if !names.is_empty() {
            waiting.insert(BlockedChange::NoQuorumWithout(names));
        }
    }

    fn update_info(&self, waiting: &mut BTreeSet<BlockedChange>) -> Option<PlannedChange> {
        let mut update = None;
        for of in self.standings.values() {
            let alive: Vec<(&GossipPeer, &PeerTags)> = self
                .peers
                .values()
                .filter_map(|peer| Some((peer, self.candidate(peer)?)))
                .filter(|(_, tags)| tags.node_id == of.id())
                .collect();
            match alive[..] {
                [] => {}
                [(peer, tags)] => {
                    let known = &of.member.info;
                    let others = || self.standings.values().filter(|other| other.id() != of.id());
                    let is_free = others().all(|other| other.member.info.name != peer.name);
                    let name = if is_free { &peer.name } else { &known.name };
                    let is_where_it_was = tags.rpc_addr == known.rpc_addr;
                    let next_rpc_addr = if is_where_it_was { known.next_rpc_addr.clone() } else { String::new() };
                    let info = MemberInfo { next_rpc_addr, ..MemberInfo::new(name.clone(), tags.rpc_addr.clone()) };
                    if info != *known && !self.view.deferred.contains(&of.id()) {
                        update = update.or(Some(PlannedChange::UpdateInfo(of.id(), info)));
                    }
                }
                [..] => {
                    let names = alive.iter().map(|(peer, _)| peer.name.clone()).collect();
                    waiting.insert(BlockedChange::SameIdentity(names));
                }
            }
        }
        update
    }

    fn hand_over(&self) -> Option<PlannedChange> {
        let leader = self.standings.get(&self.view.node_id)?;
        let has_heir = self.voters().any(|of| of.is_healthy && !of.never_votes && of.id() != leader.id());
        let must_go = matches!(leader.presence, Presence::Left { .. }) || leader.never_votes;
        (must_go && has_heir).then_some(PlannedChange::HandOver)
    }

    fn move_leader(&self, waiting: &mut BTreeSet<BlockedChange>, now: Instant) -> Option<PlannedChange> {
        let zone = self.policy.leader_zone.as_deref()?;
        let is_settled = |since: Instant| since + self.policy.move_leader_after <= now;
        let there = || self.voters().filter(|of| of.zone == Some(zone) && !of.never_votes);
        if !is_settled(self.view.leads_since) || there().any(|of| of.id() == self.view.node_id) {
            return None;
        }
        if there().next().is_none() {
            waiting.insert(BlockedChange::NoVoterIn(zone.to_owned()));
        } else if there().all(|of| of.declines_to_lead) {
            waiting.insert(BlockedChange::LeaderZonesDiffer(there().map(Standing::name).collect()));
        }
        let is_stable = |of: &&Standing<'_>| matches!(of.presence, Presence::Alive { since } if is_settled(since));
        let is_fit = |of: &&Standing<'_>| of.is_healthy && of.member.has_caught_up() && !of.declines_to_lead;
        let is_excluded = |id| self.view.deferred.contains(&id) || self.view.unfit.contains(&id);
        let heir = there().filter(is_stable).filter(is_fit).find(|of| !is_excluded(of.id()))?;
        Some(PlannedChange::MoveLeader(heir.id()))
    }

    fn change_voters(&self, waiting: &mut BTreeSet<BlockedChange>) -> Option<PlannedChange> {
        let is_ready = |id: &NodeId| self.standings.get(id).is_some_and(|of| of.is_ready);
        let is_replica = |id: &NodeId| self.standings.get(id).is_some_and(|of| of.never_votes);
        let goes = |of: &Standing<'_>| match of.going {
            // Never remove the leader. It must transfer leadership first.
            _ if of.id() == self.view.node_id => false,
            Some(Reason::Replaced(successor)) => is_ready(&successor) || is_replica(&successor),
            Some(Reason::Left | Reason::Failed) => true,
            None => false,
        };
        let mut going: BTreeSet<NodeId> = self.voters().filter(|of| goes(of)).map(Standing::id).collect();
        let mut voters = self.voters_without(&going);
        // If a voter comes back as a read replica with an empty disk, its vote is lost. So count it as failed.
        let failed = |id: &NodeId| match self.standings.get(id).and_then(|of| of.going) {
            Some(Reason::Replaced(successor)) => is_replica(&successor),
            reason => reason == Some(Reason::Failed),
        };
        if voters.len() < self.policy.voters_min && going.iter().any(failed) {
            waiting.insert(BlockedChange::TooFewWithout(self.names(going.iter().filter(|id| failed(id)))));
            going.retain(|id| !failed(id));
            voters = self.voters_without(&going);
        }
        let replicas = voters.iter().copied().filter(|id| is_replica(id) && *id != self.view.node_id);
        for replica in replicas.collect::<Vec<_>>() {
            let others = self.voters().map(Standing::id).filter(|id| !voters.contains(id));
            let without = self.voters_without(&others.chain([replica]).collect());
            match without.len() >= self.policy.voters_min.min(voters.len()) {
                true => voters = without,
                false => drop(waiting.insert(BlockedChange::ReplicasVote(self.names([replica].iter())))),
            }
        }
        let before: BTreeSet<NodeId> = self.voters().map(Standing::id).collect();
        if voters == before {
            return None;
        }
        let stay: BTreeSet<NodeId> = before.difference(&going).copied().collect();
        if !self.is_safe(&stay) || !self.is_safe(&voters) {
            let affected = if going.is_empty() { before.difference(&voters).copied().collect() } else { going };
            waiting.insert(BlockedChange::NoQuorumWithout(self.names(affected.iter())));
            return None;
        }
        assert!(voters.is_disjoint(&going), "a member that is removed does not stay a voter");
        debug_assert!(
            voters.contains(&self.view.node_id) || !before.contains(&self.view.node_id),
            "the leader hands over before it loses its vote"
        );
        Some(PlannedChange::Voters {
            promote: voters.difference(&before).copied().collect(),
            demote: stay.difference(&voters).copied().collect(),
            remove: going,
        })
    }

    /// Returns the desired set of voters after removing the members in `going`.
    fn voters_without(&self, going: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let fixed = |of: &Standing<'_>| of.id() == self.view.node_id || of.presence == Presence::Unknown;
        let mut stay: Vec<&Standing<'_>> = self.voters().filter(|of| !going.contains(&of.id())).collect();
        stay.sort_by_key(|of| (!fixed(of), of.never_votes, !of.is_healthy, of.name(), of.id()));
        let mut ready: Vec<&Standing<'_>> = self.learners().filter(|of| of.is_ready).collect();
        // Promote a learner that replaces an outgoing voter before any other learner.
        let succeeds = |id: NodeId| self.voters().any(|of| of.going == Some(Reason::Replaced(id)));
        ready.sort_by_key(|of| (!succeeds(of.id()), of.name(), of.id()));
        let fixed = stay.iter().filter(|of| fixed(of)).count();
        let possible = self.policy.max_voters.min(stay.len() + ready.len());
        let odd = if possible.is_multiple_of(2) { possible.saturating_sub(1) } else { possible };
        let mut ranked: Vec<&Standing<'_>> = stay.into_iter().chain(ready).collect();
        // The number of voters is normally odd, but two existing voters are never reduced to one. A cluster with one
        // voter waits until two learners are ready, and then promotes both.
        let kept = self.voters().count().min(possible).min(2);
        let seats = odd.max(kept).max(fixed).max(1).min(ranked.len());
        spread(&mut ranked, fixed..seats, |of| of.zone, |of| of.is_healthy && !of.never_votes);
        ranked[..seats].iter().map(|of| of.id()).collect()
    }

    fn is_safe(&self, voters: &BTreeSet<NodeId>) -> bool {
        let is_healthy = |id| self.standings.get(id).is_some_and(|of| of.is_healthy);
        Quorum::of(voters.iter().map(is_healthy)).can_commit()
    }

    fn names<'i>(&self, ids: impl Iterator<Item = &'i NodeId>) -> Vec<String> {
        ids.filter_map(|id| self.standings.get(id)).map(Standing::name).collect()
    }

    fn remove_learner(&self) -> Option<PlannedChange> {
        let goes = |of: &&Standing<'_>| match of.going {
            // Keep a replaced member until its successor has joined, because the successor may join only in its place.
            Some(Reason::Replaced(successor)) => self.standings.contains_key(&successor),
            going => going.is_some(),
        };
        self.learners().find(goes).map(|of| PlannedChange::RemoveLearner(of.id()))
    }

    fn add_learner(&self, waiting: &mut BTreeSet<BlockedChange>) -> Option<PlannedChange> {
        let mut add = None;
        for peer in self.peers.values() {
            let Some(tags) = self.candidate(peer) else { continue };
            if self.standings.contains_key(&tags.node_id) || tags.node_id == self.view.node_id {
                continue;
            }
            let namesake = self.standings.values().find(|of| of.member.info.name == peer.name);
            if namesake.is_some_and(|of| self.successor(of) != Some(tags.node_id)) {
                waiting.insert(BlockedChange::NameTaken(peer.name.clone()));
            } else if !self.view.deferred.contains(&tags.node_id) {
                let info = MemberInfo::new(peer.name.clone(), tags.rpc_addr.clone());
                add = add.or(Some(PlannedChange::AddLearner(tags.node_id, info)));
            }
        }
        add
    }
}

/// Returns the names of live nodes that belong to other clusters, grouped by cluster ID.
fn foreign_clusters(peers: &Peers, ours: &str) -> BTreeMap<String, Vec<String>> {
    let mut clusters = BTreeMap::<String, Vec<String>>::new();
    for peer in peers.values().filter(|peer| peer.state == PeerState::Alive) {
        let theirs = peer.tags.as_ref().and_then(|tags| tags.cluster_id.as_ref());
        if let Some(theirs) = theirs.filter(|theirs| *theirs != ours) {
            clusters.entry(theirs.clone()).or_default().push(peer.name.clone());
        }
    }
    clusters
}

/// Returns a node's status in gossip. If several peers have its ID, the healthiest one is used, because a renamed node
/// leaves a failed entry under its old name.
fn presence(view: &AutopilotView<'_>, peers: &Peers, node_id: NodeId) -> Presence {
    let claims = peers.values().filter(|peer| {
        peer.tags.as_ref().is_some_and(|tags| {
            tags.node_id == node_id && tags.cluster_id.as_deref().is_none_or(|theirs| theirs == view.cluster_id)
        })
    });
    let rank = |peer: &&GossipPeer| match peer.state {
        PeerState::Alive => 0,
        PeerState::Leaving => 1,
        PeerState::Failed => 2,
        PeerState::Left => 3,
    };
    match (claims.min_by_key(rank), view.last_seen.missing_since(node_id)) {
        (Some(peer), _) => match peer.state {
            PeerState::Alive => Presence::Alive { since: peer.since },
            PeerState::Leaving => Presence::Leaving,
            PeerState::Failed => Presence::Gone { since: peer.since },
            PeerState::Left => Presence::Left { since: peer.since },
        },
        (None, Some(since)) => Presence::Gone { since },
        (None, None) => Presence::Unknown,
    }
}

/// Returns whether the member has recently responded to the leader. If gossip reports the member as gone, only a
/// response after that report counts.
fn is_heard(member: &Member, presence: Presence, within: Duration, now: Instant) -> bool {
    let Some(ago) = member.last_heard.filter(|ago| *ago < within) else { return false };
    match presence {
        Presence::Left { since } | Presence::Gone { since } => since + ago < now,
        Presence::Unknown | Presence::Alive { .. } | Presence::Leaving => true,
    }
}
