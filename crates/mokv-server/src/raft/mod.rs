//! Raft consensus, built on openraft.
//!
//! This module provides replicated writes (proposals), linearizable reads, membership changes, leadership transfer,
//! status and shutdown. It hides openraft's API from the rest of the server. Only the definitions in [`types`] are
//! shared with the log and snapshot code.
//!
//! The module owns the log, the snapshots and all writes to the store. It guarantees that:
//!
//! - A successful proposal is durable on a quorum and has been applied on this node.
//! - The log index that a linearizable read waits for (its read index) covers every write acknowledged before the read.

pub mod admission;
mod commit_news;
mod confirmations;
mod contact;
pub mod log;
pub mod metrics;
pub mod network;
mod parts;
pub(crate) mod replay;
pub mod room;
mod slow_network;
pub mod snapshot;
pub mod state_machine;
mod transfer;
pub mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use mokv_proto::internal;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::storage::{RaftLogStorage, Snapshot};
use openraft::{ChangeMembers, Config, Instant, Precondition, RaftMetrics, ReadPolicy, ServerState, SnapshotPolicy};
use tokio::sync::watch;

use self::confirmations::{Confirmations, Stamp};
pub use self::contact::LeaderContact;
use self::log::Log;
use self::metrics::ConsensusMetrics;
use self::network::{Network, NetworkOptions};
pub use self::parts::Parts;
use self::state_machine::StateMachine;
use self::types::{
    MemberInfo, NodeId, SnapshotMeta, TypeConfig, log_id_from_proto, log_id_to_proto, stored_membership_from_proto,
    vote_from_proto, vote_to_proto,
};
use crate::environment::mutants::mutant;
use crate::environment::runtime::Tasks;
use crate::peer::{AnswerStream, Caller, MessageStream, PeerNetwork};
use crate::raft::snapshot::{SnapshotInfo, Snapshots};
use crate::store::Store;
use crate::store::command::{Batch, Outcome};
use crate::types::units::millis;

/// Maximum number of entries in one append request. The log reader separately limits the size in bytes.
const APPEND_ENTRIES_MAX: u64 = 1024;

/// Number of election timeouts without a request from the leader before contact is considered lost.
const CONTACT_TIMEOUTS: u32 = 2;

/// Timing configuration for Raft.
#[derive(Debug, Clone)]
pub struct RaftOptions {
    /// Interval at which the leader sends heartbeats to its followers.
    pub heartbeat_interval: Duration,
    /// Lower bound of the randomized election timeout.
    ///
    /// A follower that loses contact with the leader first waits for the leader lease (`election_timeout_max`) to
    /// expire. It then waits for the election timeout before starting an election.
    pub election_timeout_min: Duration,
    /// Upper bound of the randomized election timeout. Also used as the duration of the leader lease.
    pub election_timeout_max: Duration,
    /// Timeouts for RPCs between members.
    pub network: NetworkOptions,
}

impl Default for RaftOptions {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(150),
            election_timeout_min: Duration::from_millis(600),
            election_timeout_max: Duration::from_millis(1200),
            network: NetworkOptions::default(),
        }
    }
}

impl RaftOptions {
    fn config(&self) -> Result<Config, openraft::ConfigError> {
        Config {
            cluster_name: "mokv".into(),
            heartbeat_interval: millis(self.heartbeat_interval),
            election_timeout_min: millis(self.election_timeout_min),
            election_timeout_max: millis(self.election_timeout_max),
            install_snapshot_timeout: millis(Duration::from_secs(24 * 3600)),
            max_payload_entries: APPEND_ENTRIES_MAX,
            // Disable openraft's count-based snapshots and purging. `node::compaction` triggers both based on the log's
            // size in bytes.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // Make the leader detect when it has lost its quorum. Without this check, a leader that reaches only some
            // nodes could stay in charge while being unable to commit (openraft #2080).
            quorum_loss_probe_interval: Some(2 * millis(self.election_timeout_max)),
            enable_pre_vote: Some(true),
            // Keep elections disabled until this node has checked with its peers that it has not lost data (see
            // `rejoin_check`). Before that, it must not vote, even for itself.
            enable_elect: false,
            // Require a restarted leader to win a new election. It may have lost entries that it had replicated but not
            // yet synced. If it resumed its old term, it could write different entries with the same log IDs.
            enable_leader_restore: Some(mutant!(LeaderRestored)),
            ..Config::default()
        }
        .validate()
    }
}

/// The Raft role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The node is a non-voting member, or has not joined a cluster.
    Learner,
    /// The node is a voting member that follows a leader.
    Follower,
    /// The node is campaigning to become leader.
    Candidate,
    /// The node is the leader.
    Leader,
    /// Raft has shut down or failed on this node.
    Stopped,
}

impl Role {
    /// Returns the name of the role as shown in status output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Learner => "learner",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Stopped => "stopped",
        }
    }
}

/// This node's view of the cluster's leadership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leadership {
    /// This node's current role.
    pub role: Role,
    /// ID and address of the current leader, if known.
    pub leader: Option<(NodeId, MemberInfo)>,
    /// The latest term that this node has seen.
    pub term: u64,
    /// Number of leader changes observed since this node started.
    pub leader_changes: u64,
    /// The fatal error that stopped Raft, if any. The process must exit when this is set.
    pub failure: Option<String>,
}

/// The current leader, from this node's point of view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leader {
    /// This node is the leader.
    ThisNode,
    /// Another node is the leader.
    Other(NodeId, MemberInfo),
    /// No leader is currently known.
    Unknown,
}

impl Leadership {
    /// Returns `true` if this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }
}

/// Waits until node `from` is no longer the known leader.
pub async fn leader_changed(mut leadership: watch::Receiver<Leadership>, from: NodeId) {
    let changed = leadership.wait_for(|now| now.leader.as_ref().map(|(id, _)| *id) != Some(from));
    if changed.await.is_err() {
        std::future::pending::<()>().await;
    }
}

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
}

/// Maximum number of log entries by which a learner may be behind when it is promoted to voter. The learner can catch
/// up on this many entries in one or two round trips.
pub(crate) const PROMOTE_LAG_MAX: u64 = 64;

impl Member {
    /// Returns `true` if the member's node has ever joined the cluster. A member that is added in advance has no name
    /// until its node starts.
    pub fn has_started(&self) -> bool {
        !self.info.name.is_empty()
    }

    /// Returns `true` if the member has replicated enough of the log to become a voter. Only meaningful on the leader.
    pub fn has_caught_up(&self) -> bool {
        self.has_entries && self.lag.is_some_and(|lag| lag <= PROMOTE_LAG_MAX)
    }

    /// Returns `true` if the member last responded less than `limit` ago. Only meaningful on the leader.
    pub fn was_heard_within(&self, limit: Duration) -> bool {
        self.last_heard.is_some_and(|ago| ago < limit)
    }
}

/// The latest membership in a node's log. [`Raft::change_members`] uses it to detect concurrent changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// All voters and learners.
    pub members: Vec<Member>,
    /// Whether the membership is committed or a change is still in progress.
    pub state: MembersState,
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
    #[cfg(test)]
    pub(crate) fn of(members: Vec<Member>, state: MembersState) -> Self {
        Self { members, state, log_id: None }
    }

    /// Returns the member with the given node ID.
    pub fn get(&self, node_id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node_id == node_id)
    }

    /// Returns an iterator over the voting members.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_voter)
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
    /// Adds and removes voters atomically, using joint consensus.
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

/// This node's current positions in the Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// Index of the last entry in the log.
    pub last_log: u64,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    /// Whether this node has received a commit index from a leader since startup. Until then, `committed` is the value
    /// recovered from disk.
    pub is_told: bool,
    /// Index of the last entry included in a snapshot.
    pub snapshot: u64,
    /// Index of the last entry purged from the log.
    pub purged: u64,
}

/// An error from proposing a batch of writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader or cannot reach a quorum. The batch had no effect.
    #[error("this node is not the leader")]
    NotLeader,
    /// The outcome is unknown. The batch may still be committed.
    #[error("{0}")]
    Unknown(String),
}

/// An error from requesting a read index.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader,
    /// A quorum did not confirm this node's leadership in time.
    #[error("could not confirm leadership with a quorum: {0}")]
    NoQuorum(String),
}

/// An error from changing the cluster membership.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This node is not the leader. The change had no effect.
    #[error("this node is not the leader")]
    NotLeader,
    /// Another change is in progress, or the membership has changed since the caller read it. The request had no
    /// effect.
    #[error("another membership change is in progress")]
    InProgress,
    /// The change is invalid for the current membership and had no effect.
    #[error("{0}")]
    Refused(String),
    /// The outcome is unknown. The change may still be committed.
    #[error("{0}")]
    Unknown(String),
}

/// An error from starting Raft.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configured timeouts are inconsistent.
    #[error("invalid consensus options: {0}")]
    Options(#[from] openraft::ConfigError),
    /// The log or a snapshot could not be read.
    #[error("failed to start Raft: {0}")]
    Storage(String),
}

/// Handle to a node's Raft instance. Cheap to clone.
#[derive(Clone)]
pub struct Raft {
    node_id: NodeId,
    raft: openraft::Raft<TypeConfig, StateMachine>,
    leadership: watch::Receiver<Leadership>,
    transfer_retry: Duration,
    contact: LeaderContact,
    confirmations: Confirmations,
    /// Time within which a healthy member answers the leader.
    answer_timeout: Duration,
    /// Lock held while this node is changing the membership. It distinguishes a change that is still running from one
    /// that was interrupted. Always acquire it with `try_lock`.
    changing: Arc<tokio::sync::Mutex<()>>,
    counters: Arc<ConsensusMetrics>,
    /// The last term in which this node started a leadership transfer.
    handed_over: Arc<AtomicU64>,
}

impl Raft {
    /// Starts Raft from the existing log and snapshots. On return, all entries known to be committed have been applied
    /// to the store.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if the options are invalid or storage cannot be read. Nothing is left running.
    pub async fn start(
        caller: Caller,
        options: &RaftOptions,
        tasks: &Tasks,
        mut log: Log,
        snapshots: Snapshots,
        store: Store,
        peers: Arc<dyn PeerNetwork>,
    ) -> Result<Self, StartError> {
        let config = Arc::new(options.config()?);
        drop_overruled(&mut log, &snapshots).await.map_err(|error| StartError::Storage(error.to_string()))?;
        replay::committed(tasks, &mut log, &store).await.map_err(|error| StartError::Storage(error.to_string()))?;
        let node_id = caller.node_id;
        let counters = Arc::<ConsensusMetrics>::default();
        let state_machine = StateMachine::new(store, snapshots.clone(), caller.cluster_id.clone(), counters.clone());
        let network = Network::new(caller, peers, snapshots, options.network, counters.clone());
        let confirmations = network.confirmations();
        let raft = openraft::Raft::new(node_id, config, network, log, state_machine)
            .await
            .map_err(|error| StartError::Storage(error.to_string()))?;
        let (publish, leadership) = watch::channel(leadership(&raft.metrics().borrow_watched()));
        tasks.spawn(publish_leadership(raft.clone(), publish));
        let transfer_retry = options.election_timeout_min / 2;
        let contact = LeaderContact::new(CONTACT_TIMEOUTS * options.election_timeout_max);
        Ok(Self {
            node_id,
            raft,
            leadership,
            transfer_retry,
            contact,
            confirmations,
            answer_timeout: options.election_timeout_max,
            changing: Arc::default(),
            counters,
            handed_over: Arc::default(),
        })
    }

    /// Returns the tracker that records when the leader last contacted this node.
    pub fn leader_contact(&self) -> &LeaderContact {
        &self.contact
    }

    /// Notifies this follower that the log is committed up to `committed`, so that it can apply the entries without
    /// waiting for the leader's next request. Entries that it does not have yet are applied when they arrive.
    ///
    /// The caller must pass an entry that the leader has already applied. The call is ignored unless this node follows
    /// the leader of that entry's term, because their logs could otherwise differ.
    pub fn learn_commit(&self, committed: &internal::LogId) {
        let (vote, applied) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, metrics.last_applied)
        };
        let is_follower = vote.committed && vote.leader_id.voted_for != self.node_id;
        if !is_follower || vote.leader_id.term != committed.term {
            return;
        }
        // Pass the commit index to openraft by simulating a heartbeat from the leader. Do not wait for the response,
        // which only arrives after the next disk sync.
        //
        // Use a detached task, because openraft would hang if the call were cancelled during shutdown.
        let leader_commit = Some(log_id_from_proto(committed));
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: applied, entries: Vec::new(), leader_commit };
        let raft = self.raft.clone();
        #[allow(clippy::disallowed_methods, reason = "it must outlive the tasks of the node")]
        tokio::spawn(async move { drop(raft.append_entries(heartbeat).await) });
    }

    /// Returns the Raft metrics collected since startup.
    pub fn counters(&self) -> &ConsensusMetrics {
        &self.counters
    }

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

    /// Allows this node to start elections.
    pub fn allow_elections(&self) {
        self.raft.runtime_config().elect(true);
    }

    /// Returns the latest term that this node has seen.
    pub fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().vote.leader_id.term
    }

    /// Returns the leader that this node has acknowledged in its current term, if any.
    pub fn acknowledged_leader(&self) -> Option<NodeId> {
        let vote = self.raft.metrics().borrow_watched().vote;
        vote.committed.then_some(vote.leader_id.voted_for)
    }

    /// Waits until this node is no longer the leader of `term`.
    pub(crate) async fn until_deposed(&self, term: u64) {
        drop(self.leadership().wait_for(|now| !now.is_leader() || now.term != term).await);
    }

    /// Subscribes to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns `true` if this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.leadership.borrow().is_leader()
    }

    /// Returns the current leader, for routing requests.
    pub fn leader(&self) -> Leader {
        match &self.leadership.borrow().leader {
            None => Leader::Unknown,
            Some((id, _)) if *id == self.node_id => Leader::ThisNode,
            Some((id, info)) => Leader::Other(*id, info.clone()),
        }
    }

    /// Replicates and applies `batch`. If `term` is given, this node must still be the leader in that term.
    ///
    /// The proposal is queued when the future is first polled, so the polling order determines the log order.
    ///
    /// # Errors
    ///
    /// Returns a [`ProposeError`] if this node is not the leader or the outcome is unknown.
    pub async fn propose(&self, batch: Batch, term: Option<u64>) -> Result<Vec<Outcome>, ProposeError> {
        let (responder, result) = ProgressResponder::complete_only();
        let write = self.raft.write(batch).responder(responder);
        let write = match term {
            Some(term) => write.with_leader(term),
            None => write,
        };
        let unknown = |fatal: &dyn std::fmt::Display| ProposeError::Unknown(fatal.to_string());
        write.await.map_err(|fatal| unknown(&fatal))?;
        match result.await.map_err(|_| unknown(&"consensus has stopped"))? {
            Ok(response) => Ok(response.data.0),
            Err(ClientWriteError::ForwardToLeader(_)) => Err(ProposeError::NotLeader),
            Err(error) => Err(unknown(&error)),
        }
    }

    /// Confirms leadership with a quorum and returns the read index for a linearizable read.
    ///
    /// Once the store has applied this index, it reflects every write acknowledged before this call.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadIndexError`] if this node is not the leader or cannot reach a quorum.
    pub async fn read_index(&self) -> Result<internal::LogId, ReadIndexError> {
        if mutant!(ReadIndexUnconfirmed) {
            let metrics = self.raft.metrics();
            let committed = metrics.borrow_watched().cluster_committed;
            return committed.as_ref().map(log_id_to_proto).ok_or(ReadIndexError::NotLeader);
        }
        let round = self.confirmations.begin_round();
        let index = match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => log_id_to_proto(linearizer.read_log_id().log_id()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                return Err(ReadIndexError::NotLeader);
            }
            Err(error) => return Err(ReadIndexError::NoQuorum(error.to_string())),
        };
        if mutant!(LateAnswerConfirmsRead) {
            return Ok(index);
        }
        // Check openraft's confirmation, which can be wrong (see `confirmations`). This needs no further request,
        // because openraft has just sent heartbeats. A read index always belongs to the leader's own term.
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let voters = membership.membership().get_joint_config();
        let confirmed = self.confirmations.of_majority(Stamp { term: index.term, round }, self.node_id, voters);
        match tokio::time::timeout(self.answer_timeout, confirmed).await {
            Ok(()) => Ok(index),
            Err(_) => Err(ReadIndexError::NoQuorum(format!("no majority answered within {:?}", self.answer_timeout))),
        }
    }

    /// Returns the current members, excluding any whose node has never started.
    pub fn members(&self) -> Vec<Member> {
        let mut members = self.membership().members;
        members.retain(Member::has_started);
        members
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
        Members { members: self.members_in(&metrics), state, log_id: *stored.log_id() }
    }

    fn members_in(&self, metrics: &RaftMetrics<TypeConfig>) -> Vec<Member> {
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let last_log = metrics.last_log_index.unwrap_or(0);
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
                info: info.clone(),
                is_voter: voters.contains(id),
                lag: lag(id),
                last_heard: if *id == self.node_id { Some(Duration::ZERO) } else { heard(id) },
                has_entries: is_leader(id) || matched(id).is_some_and(|log_id| log_id.is_some()),
            })
            .collect()
    }

    /// Returns this node's current positions in the Raft log.
    pub fn progress(&self) -> Progress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |log_id: &Option<types::LogId>| log_id.as_ref().map_or(0, |log_id| log_id.index);
        Progress {
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(&metrics.local_committed).max(index(&metrics.cluster_committed)),
            is_told: metrics.cluster_committed.is_some(),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
        }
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
        let (change, keep_removed) = match change {
            MembersChange::AddLearner(id, info) => (ChangeMembers::AddNodes(BTreeMap::from([(id, info)])), true),
            MembersChange::SetInfo(id, info) => (ChangeMembers::SetNodes(BTreeMap::from([(id, info)])), true),
            MembersChange::RemoveLearner(id) => (ChangeMembers::RemoveNodes(ids(&[id])), true),
            MembersChange::Voters { add, remove, keep_removed } => {
                let voters = on.voters().map(|member| member.node_id).chain(add);
                (ChangeMembers::ReplaceAllVoters(voters.filter(|id| !remove.contains(id)).collect()), keep_removed)
            }
            MembersChange::Finish { keep_removed } => (ChangeMembers::AddVoterIds(ids(&[])), keep_removed),
        };
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: on.log_id };
        match self.raft.change_membership_if(change, keep_removed, [unchanged]).await {
            Ok(done) => Ok(done.log_id.index),
            Err(RaftError::APIError(error)) => Err(match error {
                ClientWriteError::ForwardToLeader(_) if self.membership().log_id != on.log_id => {
                    ChangeError::Unknown("the leader changed during the membership change; retry the request".into())
                }
                ClientWriteError::ForwardToLeader(_) => ChangeError::NotLeader,
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))
                | ClientWriteError::PreconditionFailed(_) => ChangeError::InProgress,
                ClientWriteError::ChangeMembershipError(error) => ChangeError::Refused(error.to_string()),
                error @ ClientWriteError::LogEntryDiscarded(_) => ChangeError::Unknown(error.to_string()),
            }),
            Err(RaftError::Fatal(fatal)) => Err(ChangeError::Unknown(fatal.to_string())),
        }
    }

    /// Starts transferring leadership to node `to`. Does nothing if this node is not the leader. Watch
    /// [`Raft::leadership`] for the result.
    ///
    /// Callers should retry after a short delay, because the transfer request is sent only once. It can get lost, or
    /// arrive before the target has synced its log. Retrying is safe, since a target that has started its election
    /// ignores the request.
    ///
    /// After this call, the leader stops proposing entries and sending heartbeats, even if the transfer fails.
    pub async fn transfer_leader(&self, to: NodeId) {
        self.handed_over.store(self.term(), Ordering::Relaxed);
        if let Err(fatal) = self.raft.trigger().transfer_leader(to).await {
            tracing::warn!(%fatal, "could not start a leadership transfer");
        }
    }

    /// Returns `true` if this node started a leadership transfer in `term`.
    pub fn has_handed_over(&self, term: u64) -> bool {
        self.handed_over.load(Ordering::Relaxed) == term
    }

    /// Starts an election immediately, beginning with a pre-vote.
    pub async fn stand_for_election(&self) {
        if let Err(fatal) = self.raft.trigger().elect(true).await {
            tracing::warn!(%fatal, "could not start an election");
        }
    }

    /// Starts an election without a pre-vote. The caller must already have checked that the other voters agree.
    pub async fn stand_for_election_at_once(&self) {
        if let Err(fatal) = self.raft.trigger().elect(false).await {
            tracing::warn!(%fatal, "could not start an election");
        }
    }

    /// Starts building a snapshot in the background.
    pub async fn start_snapshot(&self) {
        if let Err(fatal) = self.raft.trigger().snapshot().await {
            tracing::warn!(%fatal, "could not start a snapshot");
        }
    }

    /// Purges log entries up to `index`. Entries that are not yet in a snapshot are kept.
    pub async fn purge(&self, index: u64) {
        if let Err(fatal) = self.raft.trigger().purge_log(index).await {
            tracing::warn!(%fatal, "could not purge the Raft log");
        }
    }

    /// Shuts down Raft on this node. The caller is responsible for closing the log.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
    }
}

/// Handlers for Raft RPCs from other members.
impl Raft {
    /// Handles a stream of append requests. Each request is acknowledged once its entries are on disk.
    pub fn append(&self, requests: MessageStream<internal::AppendRequest>) -> AnswerStream<internal::AppendResponse> {
        // End the stream at the first malformed request, as if the connection had dropped.
        let requests = requests.map(network::append_from_proto).scan((), |(), request| {
            std::future::ready(
                request
                    .inspect_err(|error| tracing::warn!(%error, "closing the append stream after a malformed request"))
                    .ok(),
            )
        });
        let contact = self.contact.clone();
        let requests = requests.inspect(move |_| contact.note());
        let answers = self.raft.stream_append(Box::pin(requests)).map(|answer| match answer {
            Ok(result) => Ok(network::append_result_to_proto(result)),
            Err(fatal) => Err(stopped(fatal)),
        });
        answers.boxed()
    }

    /// Handles a vote or pre-vote request.
    pub async fn vote(&self, request: internal::VoteRequest) -> Result<internal::VoteResponse, tonic::Status> {
        let vote = request
            .vote
            .as_ref()
            .ok_or_else(|| tonic::Status::invalid_argument("the request is missing the `vote` field"))?;
        let question = VoteRequest {
            vote: vote_from_proto(vote),
            last_log_id: request.last_log_id.as_ref().map(log_id_from_proto),
            leadership_transfer: request.leadership_transfer,
        };
        let answer = if request.pre_vote { self.raft.pre_vote(question).await } else { self.raft.vote(question).await };
        let answer = answer.map_err(stopped)?;
        Ok(internal::VoteResponse {
            vote: Some(vote_to_proto(&answer.vote)),
            granted: answer.vote_granted,
            last_log_id: answer.last_log_id.as_ref().map(log_id_to_proto),
        })
    }

    /// Builds the response for a restarted member that is checking whether it has lost data. The response contains this
    /// node's vote and the last log entry that the member is known to have stored.
    pub fn greeting(&self, asking: NodeId) -> internal::GreetResponse {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&asking)?.as_ref());
        internal::GreetResponse {
            vote: Some(vote_to_proto(&metrics.vote)),
            matched: matched.map(log_id_to_proto),
            leads: metrics.replication.is_some(),
        }
    }

    /// Handles a leadership transfer request. This node only takes over if its log is up to date.
    pub async fn take_over(
        &self,
        request: internal::LeaderTransferRequest,
    ) -> Result<internal::LeaderTransferResponse, tonic::Status> {
        let from = request
            .from_leader
            .as_ref()
            .ok_or_else(|| tonic::Status::invalid_argument("the request is missing the `from_leader` field"))?;
        let last_log_id = request.last_log_id.as_ref().map(log_id_from_proto);
        let request = TransferLeaderRequest::new(vote_from_proto(from), request.to_node_id, last_log_id);
        let answer = self.raft.handle_transfer_leader(request).await.map_err(stopped)?;
        let refused = answer.err().map(|error| error.to_string()).unwrap_or_default();
        Ok(internal::LeaderTransferResponse { refused })
    }

    /// Builds the response to a snapshot request when the snapshot is already installed or not needed.
    pub fn snapshot_taken(&self) -> internal::SnapshotResponse {
        internal::SnapshotResponse { vote: Some(vote_to_proto(&self.raft.metrics().borrow_watched().vote)) }
    }

    /// Installs a snapshot that has been fully received from the leader.
    pub async fn install_snapshot(
        &self,
        header: internal::SnapshotHeader,
        info: SnapshotInfo,
    ) -> Result<internal::SnapshotResponse, tonic::Status> {
        let vote = header
            .vote
            .as_ref()
            .ok_or_else(|| tonic::Status::invalid_argument("the request is missing the `vote` field"))?;
        let membership = stored_membership_from_proto(header.membership.unwrap_or_default())
            .map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
        let last_log_id = header.last_log_id.as_ref().map(log_id_from_proto);
        let meta = SnapshotMeta { last_log_id, last_membership: membership };
        let snapshot = Snapshot { meta, snapshot: info };
        let answer = self.raft.install_full_snapshot(vote_from_proto(vote), snapshot).await.map_err(stopped)?;
        Ok(internal::SnapshotResponse { vote: Some(vote_to_proto(&answer.vote)) })
    }
}

/// Truncates uncommitted log entries that conflict with the latest snapshot.
///
/// A snapshot from the leader is saved to disk before openraft removes the conflicting entries. A crash between these
/// steps leaves both on disk, and openraft would then refuse to start.
pub(crate) async fn drop_overruled(log: &mut Log, snapshots: &Snapshots) -> std::io::Result<()> {
    let Some(snapshot) = snapshots.latest().map(|info| log_id_from_proto(&info.last_log_id)) else { return Ok(()) };
    // Check for leftover entries from an earlier leader. In that case the log extends at least as far as the snapshot,
    // but its last entry has an older term.
    let is_overruled = log.last().is_some_and(|last| last < snapshot && last.index >= snapshot.index);
    if !is_overruled {
        return Ok(());
    }
    // Keep committed entries, because they can never conflict with a snapshot.
    let kept = log.read_committed().await?.max(log.purged());
    tracing::info!(last = ?log.last(), ?snapshot, ?kept, "truncating uncommitted log entries that conflict with the latest snapshot");
    log.truncate_after(kept).await
}

fn stopped(error: impl std::fmt::Display) -> tonic::Status {
    tonic::Status::unavailable(format!("consensus has stopped on this node: {error}"))
}

async fn publish_leadership(raft: openraft::Raft<TypeConfig, StateMachine>, publish: watch::Sender<Leadership>) {
    let mut metrics = raft.metrics();
    // Count at most one leader change per term, since a term has at most one leader.
    let mut last_led = None;
    loop {
        let mut now = leadership(&metrics.borrow_watched());
        publish.send_if_modified(|last| {
            let another = now.leader.is_some() && Some(now.term) > last_led;
            now.leader_changes = last.leader_changes + u64::from(another);
            if another {
                last_led = Some(now.term);
            }
            let changed = *last != now;
            if changed {
                *last = now;
            }
            changed
        });
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

fn leadership(metrics: &RaftMetrics<TypeConfig>) -> Leadership {
    let info = |id: NodeId| Some((id, metrics.membership_config.membership().get_node(&id)?.clone()));
    let failure = match &metrics.running_state {
        Ok(()) | Err(openraft::errors::Fatal::Stopped) => None,
        Err(fatal) => Some(fatal.to_string()),
    };
    let role = match (&metrics.running_state, metrics.state) {
        (Err(_), _) | (_, ServerState::Shutdown) => Role::Stopped,
        (_, ServerState::Learner) => Role::Learner,
        (_, ServerState::Follower) => Role::Follower,
        (_, ServerState::Candidate) => Role::Candidate,
        (_, ServerState::Leader) => Role::Leader,
    };
    let leader = metrics.current_leader.and_then(info);
    Leadership { role, leader, term: metrics.current_term, leader_changes: 0, failure }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::bootstrap::core::Mode;
    use crate::environment::disk::sim::SimDisk;
    use crate::environment::runtime::DiskTasks;
    use crate::node::{Environment, Node, NodeOptions, Readiness};
    use crate::rpc::peer::GrpcNetwork;
    use crate::store::ClusterTime;
    use crate::store::command;

    /// A batch prepared in an earlier term must be rejected, because its timestamp may be ahead of the current cluster
    /// time.
    #[tokio::test(start_paused = true)]
    async fn rejects_proposal_for_stale_term() {
        let tasks = Tasks::new(1, DiskTasks::Inline);
        let environment = Environment {
            tasks: tasks.clone(),
            disk: Arc::new(SimDisk::default()),
            peers: Arc::new(GrpcNetwork::default()),
            surroundings: None,
        };
        let options = NodeOptions { mode: Mode::Alone, ..NodeOptions::new("node-0", "node-0:8400", "/data") };
        let node = tasks.scope(Node::start(environment, options)).await.expect("start");
        node.readiness().wait_for(|readiness| *readiness == Readiness::Ready).await.expect("ready");
        let raft = node.raft();
        let batch = || Batch::new(&[command::set("key", "value")], ClusterTime::from_millis(1));
        raft.propose(batch(), Some(raft.term())).await.expect("its own term");
        assert_eq!(raft.propose(batch(), Some(raft.term() - 1)).await, Err(ProposeError::NotLeader));
        assert_eq!(node.store().get(b"key").record.expect("key").version, 1);
    }

    /// Checks the settings that override openraft's defaults. Reverting any of them risks data loss or unavailability.
    #[test]
    fn config_overrides_unsafe_defaults() {
        let options = RaftOptions { election_timeout_max: Duration::from_millis(1000), ..RaftOptions::default() };
        let config = options.config().expect("valid");
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.enable_pre_vote, Some(true));
        assert!(!config.enable_elect);
        assert_eq!(config.quorum_loss_probe_interval, Some(2000));
        assert_eq!(config.snapshot_policy, SnapshotPolicy::Never);
    }
}
