//! Reads and changes the list of voters and learners.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::EtcdLabel;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendError};
use openraft::{ChangeMembers, EntryPayload, Instant, Precondition, RaftMetrics};

use crate::Raft;
use crate::types::{self, MemberInfo, NodeId, TypeConfig};

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's node ID.
    pub node_id: NodeId,
    /// The member's name and address.
    pub info: MemberInfo,
    /// `true` for a voter, `false` for a learner.
    pub is_voter: bool,
    /// Number of log entries by which the member is behind. Only available on the leader.
    pub lag: Option<u64>,
    /// Time since the member last responded. Only available on the leader.
    pub last_heard: Option<Duration>,
    /// Whether the member has acknowledged any log entry to the leader.
    ///
    /// If not, the member may still need a full snapshot, even when its `lag` is small.
    pub has_entries: bool,
    /// Whether the member's latest ping says that it can serve clients. Only available on voters.
    pub serves: bool,
}

/// Maximum number of log entries by which a learner may be behind when it is promoted to voter. The learner can catch
/// up on this many entries in one or two round trips.
const PROMOTE_LAG_MAX: u64 = 64;

impl Member {
    /// Returns `true` if the member's node has ever joined the cluster. A member that is added in advance has no name
    /// until its node starts.
    pub fn has_started(&self) -> bool {
        !self.info.name.is_empty()
    }

    /// Returns the member's ID in the etcd API.
    pub fn member_id(&self) -> u64 {
        self.info.etcd.as_ref().map_or(self.node_id, |label| label.member_id)
    }

    /// Returns whether the etcd API reports the member as a learner. A member added without `--learner` is reported as
    /// a voter even while it is catching up.
    pub fn is_etcd_learner(&self) -> bool {
        !self.is_voter && self.info.etcd.as_ref().is_none_or(|label| label.added_as_learner)
    }

    /// Returns the expected name of a member that was restored but has not started yet, or `None` for any other member.
    pub fn expected_name(&self) -> Option<&str> {
        Some(self.info.etcd.as_ref()?.expected_name.as_str()).filter(|name| !name.is_empty())
    }

    /// Returns `true` if the member has replicated enough of the log to become a voter. Only meaningful on the leader.
    pub fn has_caught_up(&self) -> bool {
        self.has_entries && self.lag.is_some_and(|lag| lag <= PROMOTE_LAG_MAX)
    }

    /// Returns `true` if the member has caught up, and its own verdict says that it serves.
    pub fn may_be_promoted(&self) -> bool {
        self.has_caught_up() && self.serves
    }

    /// Returns `true` if the member last responded less than `limit` ago. Only meaningful on the leader.
    pub fn was_heard_within(&self, limit: Duration) -> bool {
        self.last_heard.is_some_and(|ago| ago < limit)
    }
}

/// Maximum number of removed nodes that the membership remembers. The oldest removal is dropped first.
const REMOVED_MAX: usize = 256;

/// The latest membership in a node's log. [`Raft::change_members`] uses it to detect concurrent changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// All voters and learners.
    pub members: Vec<Member>,
    /// Whether the membership is committed or a change is still in progress.
    pub state: MembersState,
    /// The nodes that operators removed most recently, oldest first. Autopilot does not add them again.
    pub removed: Arc<[NodeId]>,
    /// ID of the log entry that contains this membership.
    log_id: Option<types::LogId>,
}

/// The progress of the latest membership change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum MembersState {
    /// The membership is committed and no change is in progress.
    #[default]
    Settled,
    /// The membership is not committed yet, so its promotions and removals may still be rolled back.
    Uncommitted,
    /// The cluster is in joint consensus. Decisions need a quorum of both the old and the new voters.
    Joint {
        /// Nodes that will stop being voters when the membership change completes.
        leaving: BTreeSet<NodeId>,
    },
}

impl Members {
    /// Creates a membership without a log ID, for tests.
    #[doc(hidden)]
    pub fn of(members: Vec<Member>, state: MembersState) -> Self {
        Self { members, state, ..Self::default() }
    }

    /// Adds a node to [`Members::removed`]. A change that is made on this membership stores the new list.
    pub fn note_removal(&mut self, node_id: NodeId) {
        let removed: Vec<NodeId> = self.removed.iter().copied().filter(|id| *id != node_id).chain([node_id]).collect();
        self.removed = removed[removed.len().saturating_sub(REMOVED_MAX)..].into();
    }

    /// Returns the member with the given node ID.
    pub fn get(&self, node_id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node_id == node_id)
    }

    /// Returns an iterator over the voting members.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_voter)
    }

    /// Returns whether the members send Raft traffic to etcd-style peer URLs.
    pub fn uses_peer_urls(&self) -> bool {
        self.voters().any(|voter| voter.info.etcd.is_some())
    }

    /// Returns whether this node was restored with `--initial-cluster` and is still waiting for the other members.
    pub fn awaits_founders(&self) -> bool {
        self.uses_peer_urls() && !self.members.iter().any(Member::has_started)
    }

    /// Returns the peer URLs of the members that have started.
    pub fn peer_urls(&self) -> Vec<String> {
        let started = self.members.iter().filter(|member| member.has_started());
        started.flat_map(|member| member.info.peer_urls()).cloned().collect()
    }

    /// Returns the address at which mökv's own clients reach `member`. It is empty if it is not known yet.
    pub fn client_addr_of(&self, member: &Member) -> String {
        let Some(label) = &member.info.etcd else { return member.info.rpc_addr.clone() };
        let Some(own) = &label.clients else { return String::new() };
        let all = self.members.iter().filter_map(|member| member.info.etcd.as_ref()?.clients.as_ref());
        let is_shared = all.filter(|clients| clients.advertised == own.advertised).count() > 1;
        if is_shared { own.direct.clone() } else { own.advertised.clone() }
    }

    /// Returns the log index of this membership, or 0 if the cluster is not initialized.
    pub fn index(&self) -> u64 {
        self.log_id.map_or(0, |log_id| log_id.index)
    }
}

/// A change to the cluster membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembersChange {
    /// Adds a node as a learner, which replicates the data but does not vote.
    AddLearner(NodeId, MemberInfo),
    /// Updates a member's name or address.
    SetInfo(NodeId, MemberInfo),
    /// Removes learners, and adds or updates members, in one log entry. New members are learners.
    Replace {
        /// Learners to remove.
        remove: BTreeSet<NodeId>,
        /// Members to add or update.
        set: BTreeMap<NodeId, MemberInfo>,
    },
    /// Adds and removes voters atomically. Uses joint consensus if the old and the new voters could form separate
    /// majorities.
    Voters {
        /// Learners to promote to voters.
        add: BTreeSet<NodeId>,
        /// Nodes to remove from the set of voters.
        remove: BTreeSet<NodeId>,
        /// Whether removed voters remain in the cluster as learners.
        keep_removed: bool,
    },
    /// Removes a learner from the cluster.
    RemoveLearner(NodeId),
    /// Completes a membership change that was interrupted during joint consensus.
    Finish {
        /// Whether removed voters remain in the cluster as learners.
        keep_removed: bool,
    },
}

/// An error from changing the cluster membership.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This node is not the leader. The change had no effect.
    #[error("this node is not the leader")]
    NotLeader,
    /// The request had no effect, for one of these reasons:
    ///
    /// - Another membership change is in progress.
    /// - The membership has changed since the caller read it.
    /// - A new leader has not committed its first entry yet.
    #[error("another membership change is in progress")]
    InProgress,
    /// The change is invalid for the current membership and had no effect.
    #[error("{0}")]
    Refused(String),
    /// The outcome is unknown. The change may still be committed.
    #[error("{0}")]
    Unknown(String),
}

impl Raft {
    /// Returns `true` if this node has ever been part of a cluster.
    pub async fn is_initialized(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(false)
    }

    /// Initializes a new cluster with `members` as its voters. Several nodes may call this, provided that they all pass
    /// the same members.
    ///
    /// # Errors
    ///
    /// Fails if this node is already in a cluster or its log has failed.
    pub async fn initialize(&self, members: BTreeMap<NodeId, MemberInfo>) -> Result<(), ChangeError> {
        self.raft.initialize(members).await.map_err(|error| ChangeError::Refused(error.to_string()))
    }

    /// Initializes a cluster whose nodes were all restored to the same state. `restored` is the membership in that
    /// state.
    ///
    /// [`Raft::initialize`] cannot be used, because openraft can initialize only an empty log. Instead, each node
    /// appends the same membership entry, as if it came from a leader with ID 0. No real node has that ID.
    pub async fn initialize_restored(
        &self,
        restored: &Members,
        members: BTreeMap<NodeId, MemberInfo>,
    ) -> Result<(), ChangeError> {
        let refused = |error: &dyn std::fmt::Display| ChangeError::Refused(error.to_string());
        let term = restored.log_id.map_or(0, |last| last.leader_id.term) + 1;
        let membership = types::RaftMembership::new(vec![members.keys().copied().collect()], members);
        let entry = types::Entry {
            log_id: types::log_id(term, restored.index() + 1),
            payload: EntryPayload::Membership(membership.map_err(|error| refused(&error))?),
        };
        let vote = types::Vote::new_committed(term, 0);
        let request =
            AppendEntriesRequest { vote, prev_log_id: restored.log_id, entries: vec![entry], leader_commit: None };
        match self.raft.append_entries(request).await.map_err(|error| refused(&error))? {
            // `HigherVote` counts as success. It means that the cluster is already initialized and has held an
            // election.
            Ok(_) | Err(AppendError::HigherVote(_)) => Ok(()),
            Err(conflict) => Err(refused(&conflict)),
        }
    }

    /// Returns whether this node is in the committed membership.
    pub fn has_joined(&self) -> bool {
        self.raft.metrics().borrow_watched().committed_membership_config.membership().get_node(&self.node_id).is_some()
    }

    /// Returns the etcd metadata of the member `node_id`, if the cluster was started with etcd's flags.
    pub fn label_of(&self, node_id: NodeId) -> Option<Arc<EtcdLabel>> {
        self.raft.metrics().borrow_watched().membership_config.membership().get_node(&node_id)?.etcd.clone()
    }

    /// Returns the current members, excluding any whose node has never started.
    pub fn members(&self) -> Vec<Member> {
        let mut members = self.membership().members;
        members.retain(Member::has_started);
        members
    }

    /// Returns the name of the member `node_id`, or its ID if it is not a member.
    pub fn name_of(&self, node_id: NodeId) -> String {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        stored.membership().get_node(&node_id).map_or_else(|| node_id.to_string(), |info| info.name.clone())
    }

    /// Returns a stream that yields when the membership may have changed. It ends when Raft stops.
    pub fn membership_changes(&self) -> BoxStream<'static, ()> {
        let changes = stream::unfold(self.memberships.clone(), |mut memberships| async move {
            memberships.changed().await.ok().map(|()| ((), memberships))
        });
        changes.fuse().boxed()
    }

    /// Returns the latest membership in this node's log, which may be uncommitted.
    pub fn membership(&self) -> Members {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let stored = &metrics.membership_config;
        let state = match &stored.membership().get_joint_config()[..] {
            [old, new] => MembersState::Joint { leaving: old.difference(new).copied().collect() },
            _ if *stored.log_id() <= metrics.cluster_committed || mutant!(MembershipUncommitted) => {
                MembersState::Settled
            }
            _ => MembersState::Uncommitted,
        };
        let removed = types::removed_from(stored.membership());
        Members { members: self.members_in(&metrics), state, removed, log_id: *stored.log_id() }
    }

    fn members_in(&self, metrics: &RaftMetrics<TypeConfig>) -> Vec<Member> {
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let (last_log, serving) = (metrics.last_log_index.unwrap_or(0), self.links.serving());
        let is_leader = |id: &NodeId| *id == self.node_id && metrics.replication.is_some();
        let matched = |id: &NodeId| metrics.replication.as_ref()?.get(id).copied();
        let lag = |id: &NodeId| match is_leader(id) {
            true => Some(0),
            false => Some(last_log.saturating_sub(matched(id)?.map_or(0, |log_id| log_id.index))),
        };
        let heard = |id: &NodeId| metrics.heartbeat.as_ref()?.get(id)?.as_ref().map(|at| at.elapsed());
        membership
            .nodes()
            .map(|(id, info)| Member {
                node_id: *id,
                info: MemberInfo { removed: Arc::default(), ..info.clone() },
                is_voter: voters.contains(id),
                lag: lag(id),
                last_heard: if *id == self.node_id { Some(Duration::ZERO) } else { heard(id) },
                has_entries: is_leader(id) || matched(id).is_some_and(|log_id| log_id.is_some()),
                serves: serving.contains(id),
            })
            .collect()
    }

    /// Applies `change` if the current membership is still `on`. Returns the index of the log entry that completed the
    /// change.
    ///
    /// # Errors
    ///
    /// Returns a [`ChangeError`] if the change was rejected or its outcome is unknown.
    pub async fn change_members(&self, on: &Members, change: MembersChange) -> Result<u64, ChangeError> {
        let Ok(_alone) = self.changing.try_lock() else { return Err(ChangeError::InProgress) };
        let ids = |ids: &[NodeId]| ids.iter().copied().collect::<BTreeSet<NodeId>>();
        let stored = |(id, info): (NodeId, MemberInfo)| (id, MemberInfo { removed: on.removed.clone(), ..info });
        let (change, keep_removed) = match change {
            MembersChange::AddLearner(id, info) => (ChangeMembers::AddNodes([stored((id, info))].into()), true),
            MembersChange::SetInfo(id, info) => (ChangeMembers::SetNodes([stored((id, info))].into()), true),
            MembersChange::Replace { remove, set } => {
                let set = set.into_iter().map(stored).collect();
                (ChangeMembers::Batch(vec![ChangeMembers::RemoveNodes(remove), ChangeMembers::SetNodes(set)]), true)
            }
            MembersChange::RemoveLearner(id) => (ChangeMembers::RemoveNodes(ids(&[id])), true),
            MembersChange::Voters { add, remove, keep_removed } => {
                let voters = on.voters().map(|member| member.node_id).chain(add);
                (ChangeMembers::ReplaceAllVoters(voters.filter(|id| !remove.contains(id)).collect()), keep_removed)
            }
            MembersChange::Finish { keep_removed } => (ChangeMembers::AddVoterIds(ids(&[])), keep_removed),
        };
        let present = on.members.iter().map(|member| stored((member.node_id, member.info.clone()))).collect();
        let change = ChangeMembers::Batch(vec![ChangeMembers::SetNodes(present), change]);
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: on.log_id };
        match self.raft.change_membership_if(change, keep_removed, [unchanged]).await {
            Ok(done) => {
                debug_assert!(Some(done.log_id) > on.log_id, "a change follows the membership that it was planned on");
                Ok(done.log_id.index)
            }
            Err(RaftError::APIError(error)) => Err(match error {
                ClientWriteError::ForwardToLeader(_) if self.membership().log_id != on.log_id => {
                    ChangeError::Unknown("the leader changed during the membership change; retry the request".into())
                }
                ClientWriteError::ForwardToLeader(_) => ChangeError::NotLeader,
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                )
                | ClientWriteError::PreconditionFailed(_) => ChangeError::InProgress,
                ClientWriteError::ChangeMembershipError(error) => ChangeError::Refused(error.to_string()),
                error @ ClientWriteError::LogEntryDiscarded(_) => ChangeError::Unknown(error.to_string()),
            }),
            Err(RaftError::Fatal(fatal)) => Err(ChangeError::Unknown(fatal.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_removals_are_remembered() {
        let mut members = Members::default();
        (1..=256).chain([1, 257]).for_each(|node_id| members.note_removal(node_id));
        assert_eq!(*members.removed, *(3..=256).chain([1, 257]).collect::<Vec<_>>());
    }
}
