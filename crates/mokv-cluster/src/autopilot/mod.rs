//! Autopilot keeps the Raft membership in sync with the nodes seen in gossip.
//!
//! Every node runs the loop, but only the leader makes changes. The loop compares gossip with the membership on each
//! change and on a timer, so it cannot miss an event. [`plan()`] picks the next change, which is applied only if the
//! membership is still the same.
//!
//! The loop also completes interrupted membership changes, even when gossip is disabled.

mod plan;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::{self, Problem, Tracker, Trackers};
use mokv_base::types::backoff::Backoff;
use mokv_base::types::error::RequestError;
use mokv_proto::internal::IdentifyResponse;
use mokv_raft::log::Log;
use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{ChangeError, Member, Members, MembersChange};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

pub use self::plan::{AutopilotView, BlockedChange, LastSeen, Plan, PlannedChange, plan};
use crate::discovery::{PeerState, Peers};
use crate::members::membership::Membership;
use crate::members::quorum::NoQuorum;
use crate::policy::AutopilotConfig;
use crate::timing::{CHANGE_TIMEOUT, TICK};

/// Maximum backoff between attempts to add or reach a node.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Spawns the autopilot loop. Gossip is optional and can be attached later.
pub fn start(tasks: &Tasks, membership: &Membership, log: Log) {
    let reconciler = Reconciler {
        membership: membership.clone(),
        log,
        following: membership.following.subscribe(),
        last_seen: LastSeen::default(),
        leading: None,
        deferred: BTreeMap::new(),
        waiting: Trackers::new(Problem::BlockedChange),
        failure: Tracker::new(Problem::BlockedChange),
    };
    tasks.spawn(reconciler.run());
}

struct Reconciler {
    membership: Membership,
    log: Log,
    following: watch::Receiver<Option<AutopilotConfig>>,
    last_seen: LastSeen,
    /// The last term in which this node led, and when it was first seen leading.
    leading: Option<(u64, Instant)>,
    deferred: BTreeMap<NodeId, Deferred>,
    /// The blocked changes.
    waiting: Trackers,
    /// Says why the last change has failed, unless a single node was the cause.
    failure: Tracker,
}

/// Backoff state for a node that could not be added or updated.
struct Deferred {
    until: Instant,
    backoff: Backoff,
    /// The reason to show to the operator, if the node declined to join.
    blocked: Option<BlockedChange>,
    /// The problem, if the change failed for another reason.
    failure: Tracker,
}

/// Reason why a membership change failed.
enum Failure {
    /// The membership or the leader changed in the meantime, so a new plan is needed.
    Overtaken(String),
    /// The affected node was unreachable or failed validation.
    Node(NodeId, String),
    /// The affected node declined to join.
    Blocked(NodeId, BlockedChange),
}

impl Reconciler {
    async fn run(mut self) {
        let mut leadership = self.membership.raft.leadership();
        let mut following = self.following.borrow_and_update().clone();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                changed = leadership.changed() => if changed.is_err() { return },
                changed = self.following.changed() => match changed {
                    Ok(()) => following = self.following.borrow_and_update().clone(),
                    Err(_) => return,
                },
                () = peers_changed(&mut following) => {}
                _ = ticks.tick() => {}
            }
            // Repeat until there is nothing left to do, because one change can unblock the next.
            while self.step(&mut following).await {}
        }
    }

    /// Plans and applies the next membership change. Returns `true` if a change was made.
    async fn step(&mut self, following: &mut Option<AutopilotConfig>) -> bool {
        let now = Instant::now();
        let members = self.membership.raft.membership();
        let policy = following.as_ref().map(|following| following.policy.clone()).unwrap_or_default();
        let peers = following.as_mut().map(|following| following.peers.borrow_and_update().clone());
        if let Some(peers) = &peers {
            self.last_seen.update(&members, peers, now);
            self.membership.note_addresses(peers);
        }
        // Only the leader changes the membership. Make no changes if the cluster has halted, or if the disk is full and
        // an entry would use up reserved space.
        if !self.membership.raft.is_leader() || !self.log.has_room() || self.membership.halted().is_some() {
            self.deferred.clear();
            self.failure.succeed();
            self.waiting = Trackers::new(Problem::BlockedChange);
            return false;
        }
        let cluster_id = self.membership.data_dir.identity().cluster_id.unwrap_or_default();
        let deferred = self.deferred.iter().filter(|(_, deferred)| deferred.until > now).map(|(id, _)| *id).collect();
        let successors = self.membership.health.verdict().successors.clone();
        let unfit = members.voters().map(|voter| voter.node_id).filter(|voter| !successors.contains(voter)).collect();
        let term = self.membership.raft.term();
        self.leading.take_if(|(led, _)| *led != term);
        let view = AutopilotView {
            leads_since: self.leading.get_or_insert((term, now)).1,
            node_id: self.membership.node_id(),
            cluster_id: &cluster_id,
            members: &members,
            heard_within: self.membership.reachable_within(),
            peers: peers.as_deref(),
            last_seen: &self.last_seen,
            deferred: &deferred,
            unfit: &unfit,
        };
        let Plan { mut change, mut waiting } = plan(&view, &policy, now);
        if let Some(PlannedChange::Voters { promote, demote, remove }) = &change
            && let planned = change_of_voters(promote, demote, remove)
            && let Err(NoQuorum { silent, .. }) = self.membership.check_quorum(&members, &planned).await
        {
            waiting.insert(BlockedChange::NoAnswer(silent));
            change = None;
        }
        waiting.extend(peers.iter().flat_map(|peers| self.refusals(peers)));
        self.waiting.set(waiting);
        // End the problem of a change that is done, or no longer needed.
        if change.is_none() {
            self.failure.succeed();
            self.deferred.values_mut().filter(|deferred| deferred.until <= now).for_each(|over| over.failure.succeed());
        }
        match change {
            Some(change) => self.make(&members, change).await,
            None => false,
        }
    }

    /// Returns why nodes declined to join, if they are still waiting for a cluster.
    fn refusals(&self, peers: &Peers) -> impl Iterator<Item = BlockedChange> {
        let alive = peers.values().filter(|peer| peer.state == PeerState::Alive).filter_map(|peer| peer.tags.as_ref());
        alive
            .filter(|tags| tags.cluster_id.is_none())
            .filter_map(|tags| self.deferred.get(&tags.node_id)?.blocked.clone())
    }

    async fn make(&mut self, members: &Members, change: PlannedChange) -> bool {
        tracing::info!(change = describe(&change, members), "changing the membership");
        match timeout(CHANGE_TIMEOUT, self.carry_out(members, &change)).await {
            Ok(Ok(())) => {
                if let Some(node_id) = subject(&change) {
                    self.deferred.remove(&node_id);
                }
                true
            }
            Ok(Err(Failure::Overtaken(why))) => {
                tracing::info!(why, "the membership was not changed");
                false
            }
            Ok(Err(Failure::Node(node_id, why))) => {
                // Gossip may still list a node that an operator has removed. Do not report a failure to add that node.
                let is_wanted = !members.removed.contains(&node_id);
                self.back_off(node_id, None)
                    .set(is_wanted.then(|| format!("cannot {}: {why}", describe(&change, members))));
                false
            }
            Ok(Err(Failure::Blocked(node_id, why))) => {
                self.back_off(node_id, Some(why)).succeed();
                false
            }
            Err(_) => {
                let text = format!("cannot {}: no answer within {CHANGE_TIMEOUT:?}", describe(&change, members));
                match subject(&change) {
                    Some(node_id) => self.back_off(node_id, None).fail(text),
                    None => self.failure.fail(text),
                }
                false
            }
        }
    }

    /// Postpones the next change that concerns a node. Returns the tracker for the failure.
    fn back_off(&mut self, node_id: NodeId, blocked: Option<BlockedChange>) -> &mut Tracker {
        let (now, backoff) = (Instant::now(), Backoff::new(TICK, RETRY_MAX));
        let failure = Tracker::about(Problem::BlockedChange, node_id);
        let deferred = self.deferred.entry(node_id).or_insert(Deferred { until: now, backoff, blocked: None, failure });
        (deferred.until, deferred.blocked) = (now + deferred.backoff.pause(), blocked);
        &mut deferred.failure
    }

    async fn carry_out(&self, members: &Members, change: &PlannedChange) -> Result<(), Failure> {
        let raft = &self.membership.raft;
        let change = match change.clone() {
            PlannedChange::FinishJoint { keep_removed } => MembersChange::Finish { keep_removed },
            PlannedChange::RemoveLearner(node_id) => MembersChange::RemoveLearner(node_id),
            PlannedChange::Voters { promote, demote, remove } => {
                // A learner that has just failed still looks healthy, so wait for a fresh heartbeat response.
                for node_id in &promote {
                    if !raft.is_answering(*node_id).await {
                        return Err(Failure::Overtaken("the learner to promote does not answer".into()));
                    }
                }
                change_of_voters(&promote, &demote, &remove)
            }
            PlannedChange::UpdateInfo(node_id, info) => {
                if node_id != self.membership.node_id() {
                    self.identify(node_id, &info).await?;
                }
                MembersChange::SetInfo(node_id, info)
            }
            PlannedChange::AddLearner(node_id, info) => {
                let newcomer = self.identify(node_id, &info).await?;
                if members.removed.contains(&node_id) && !newcomer.rejoins_after_leave {
                    self.membership.tell_removed(node_id, &info, members.index()).await;
                    return Err(Failure::Node(node_id, format!("an operator has removed {}", info.name)));
                }
                let failed = |error: RequestError| Failure::Node(node_id, error.to_string());
                self.membership.check_welcome(&newcomer).map_err(failed)?;
                let is_placeholder = |member: &Member| !member.has_started() && member.info.rpc_addr == info.rpc_addr;
                let by_operator = members.members.iter().any(is_placeholder);
                self.membership.adopt(&newcomer, &info.rpc_addr, by_operator).await.map_err(|error| match error {
                    RequestError::Refused(reason) => {
                        Failure::Blocked(node_id, BlockedChange::Declined { name: info.name.clone(), reason })
                    }
                    error => failed(error),
                })?;
                MembersChange::AddLearner(node_id, info)
            }
            PlannedChange::HandOver => {
                let may_vote = |to: &Member| !self.membership.role_of(to.node_id).never_votes;
                let may_lead = |to: &Member| self.membership.is_reachable(to) && may_vote(to);
                self.membership.health.hand_over(may_lead, CHANGE_TIMEOUT).await;
                return Err(Failure::Overtaken("a leadership transfer was attempted first".into()));
            }
            PlannedChange::MoveLeader(node_id) => return self.move_leader(members, node_id).await,
        };
        match raft.change_members(members, change).await {
            Ok(_) => Ok(()),
            Err(error @ (ChangeError::InProgress | ChangeError::NotLeader | ChangeError::Unknown(_))) => {
                Err(Failure::Overtaken(error.to_string()))
            }
            Err(ChangeError::Refused(why)) => {
                problems::report(Problem::BlockedChange, format_args!("Raft rejected a membership change: {why}"));
                Err(Failure::Overtaken(why))
            }
        }
    }

    /// Transfers the leadership to a voter. A transfer that fails stops all writes until the next election, so this
    /// first checks that the voter can take over.
    async fn move_leader(&self, members: &Members, node_id: NodeId) -> Result<(), Failure> {
        let raft = &self.membership.raft;
        let heir = members.get(node_id).ok_or_else(|| Failure::Overtaken("the voter is no longer a member".into()))?;
        if raft.ping_large(node_id, &heir.info, true, raft.answer_timeout()).await.is_err() {
            return Err(Failure::Node(node_id, "a large message did not pass to it and back: check the MTU".into()));
        }
        if !raft.is_answering(node_id).await || !self.membership.health.verdict().successors.contains(&node_id) {
            return Err(Failure::Node(node_id, "it cannot lead now".into()));
        }
        self.membership.health.hand_over(|to| to.node_id == node_id, CHANGE_TIMEOUT).await;
        match raft.is_leader() {
            true => Err(Failure::Node(node_id, "it did not take over the leadership".into())),
            false => Ok(()),
        }
    }

    /// Verifies that the node at `info.rpc_addr` has the expected node ID.
    async fn identify(&self, node_id: NodeId, info: &MemberInfo) -> Result<IdentifyResponse, Failure> {
        let failed = |why: String| Failure::Node(node_id, why);
        let found = self.membership.identify(&info.rpc_addr).await.map_err(|error| failed(error.to_string()))?;
        match found.node_id == node_id {
            true => Ok(found),
            false => Err(failed(format!("the node at {} has ID {}, expected {node_id}", info.rpc_addr, found.node_id))),
        }
    }
}

fn change_of_voters(promote: &BTreeSet<NodeId>, demote: &BTreeSet<NodeId>, remove: &BTreeSet<NodeId>) -> MembersChange {
    MembersChange::Voters {
        keep_removed: !demote.is_empty(),
        add: promote.clone(),
        remove: demote.union(remove).copied().collect(),
    }
}

/// Waits for the gossip peers to change. Never completes if gossip is disabled or has stopped.
async fn peers_changed(following: &mut Option<AutopilotConfig>) {
    let is_over = match following {
        Some(following) => following.peers.changed().await.is_err(),
        None => true,
    };
    if is_over {
        std::future::pending::<()>().await;
    }
}

/// Returns the node to back off from if `change` fails, or `None` if the change does not depend on a single node.
fn subject(change: &PlannedChange) -> Option<NodeId> {
    match change {
        PlannedChange::UpdateInfo(node_id, _)
        | PlannedChange::AddLearner(node_id, _)
        | PlannedChange::MoveLeader(node_id) => Some(*node_id),
        PlannedChange::FinishJoint { .. }
        | PlannedChange::HandOver
        | PlannedChange::Voters { .. }
        | PlannedChange::RemoveLearner(_) => None,
    }
}

/// Formats a membership change for logging.
fn describe(change: &PlannedChange, members: &Members) -> String {
    let name = |id: &NodeId| members.get(*id).map_or_else(|| id.to_string(), |member| member.info.name.clone());
    let names = |ids: &BTreeSet<NodeId>| ids.iter().map(name).collect::<Vec<_>>().join(", ");
    match change {
        PlannedChange::FinishJoint { .. } => "complete an interrupted change".into(),
        PlannedChange::UpdateInfo(id, info) => {
            format!("update {} to name {} and address {}", name(id), info.name, info.rpc_addr)
        }
        PlannedChange::HandOver => "transfer leadership".into(),
        PlannedChange::MoveLeader(id) => format!("transfer leadership to {}, which is in the leader-zone", name(id)),
        PlannedChange::RemoveLearner(id) => format!("remove {}", name(id)),
        PlannedChange::AddLearner(id, info) => {
            format!("add {} (node {id}, at {}) as a learner", info.name, info.rpc_addr)
        }
        PlannedChange::Voters { promote, demote, remove } => {
            let parts = [("promote", promote), ("demote", demote), ("remove", remove)];
            let parts = parts.iter().filter(|(_, ids)| !ids.is_empty());
            parts.map(|(what, ids)| format!("{what} {}", names(ids))).collect::<Vec<_>>().join("; ")
        }
    }
}
