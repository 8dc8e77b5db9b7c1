//! Tracks which node leads, starts elections and transfers leadership.
//!
//! openraft's triggers fail only after Raft has stopped, which [`Leadership::failure`] reports.

pub(crate) mod contact;
pub(crate) mod quorum_loss;
pub(crate) mod transfer;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mokv_proto::internal;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{RaftMetrics, ServerState};
use tokio::sync::watch;

use crate::Raft;
use crate::state_machine::StateMachine;
use crate::term::term_state::TermState;
use crate::types::{LogId, MemberInfo, NodeId, TypeConfig, vote_to_proto};

/// The log IDs of the latest membership, and of the latest committed one.
pub(crate) type MembershipIds = [Option<LogId>; 2];

/// The Raft role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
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

impl RaftRole {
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
    pub role: RaftRole,
    /// ID and address of the current leader, if known.
    pub leader: Option<(NodeId, MemberInfo)>,
    /// The latest term that this node has seen.
    pub term: u64,
    /// Number of leader changes observed since this node started.
    pub leader_changes: u64,
    /// The fatal error that stopped Raft, if any. The process must exit when this is set.
    pub failure: Option<String>,
}

/// This node's reason for replacing a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    /// The term of the old leader.
    pub term: u64,
    /// What this node has observed.
    pub reason: String,
    /// Whether the leader is being replaced because it is unhealthy. False for other reasons, such as an exit or a
    /// handover.
    pub is_unfit: bool,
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
        self.role == RaftRole::Leader
    }
}

/// Waits until node `from` is no longer the known leader.
pub async fn leader_changed(mut leadership: watch::Receiver<Leadership>, from: NodeId) {
    let changed = leadership.wait_for(|now| now.leader.as_ref().map(|(id, _)| *id) != Some(from));
    if changed.await.is_err() {
        std::future::pending::<()>().await;
    }
}

impl Raft {
    /// Allows this node to start elections.
    pub fn allow_elections(&self) {
        self.raft.runtime_config().elect(true);
    }

    /// Returns the bounds of the randomized election timeout.
    pub fn election_timeouts(&self) -> RangeInclusive<Duration> {
        let config = self.raft.config();
        Duration::from_millis(config.election_timeout_min)..=Duration::from_millis(config.election_timeout_max)
    }

    /// Returns the interval between the leader's heartbeats.
    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.raft.config().heartbeat_interval)
    }

    /// Returns the timeout for a member's response to the leader.
    pub fn answer_timeout(&self) -> Duration {
        *self.election_timeouts().end()
    }

    /// Returns whether this node has voted in an election that is still running. If so, it must not start or support
    /// another.
    pub fn is_election_open(&self) -> bool {
        self.election_window.is_open()
    }

    /// Returns whether a vote is being written to disk. openraft is blocked during that write.
    pub fn is_saving_vote(&self) -> bool {
        self.election_window.is_saving()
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

    /// Returns the ID and term (openraft's `Vote`) of the leader that this node followed before restarting. Returns
    /// `None` once any leader has contacted this node.
    ///
    /// Fast failover uses this to replace that leader sooner. After a restart, openraft would otherwise wait before it
    /// votes or campaigns. That wait only protects openraft's own lease reads, which mökv does not use.
    pub fn leader_before_restart(&self) -> Option<internal::Vote> {
        let vote = self.raft.metrics().borrow_watched().vote;
        let is_following = vote.committed && vote.leader_id.voted_for != self.node_id;
        (is_following && self.contact.last().is_none()).then(|| vote_to_proto(&vote))
    }

    /// Waits until this node is no longer the leader of `term`.
    pub async fn until_deposed(&self, term: u64) {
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
        // Keep serving until the promises for the read lease have ended, so that the next leader can commit at once.
        if let Some(promised) = self.term_state.pause_leases() {
            tokio::time::sleep(promised).await;
        }
        drop(self.raft.trigger().transfer_leader(to).await);
    }

    /// Returns `true` if this node started a leadership transfer in `term`.
    pub fn has_handed_over(&self, term: u64) -> bool {
        self.handed_over.load(Ordering::Relaxed) == term
    }

    /// Records why a leader is being replaced. Call this before the election or the transfer begins.
    pub fn note_replacement(&self, replacement: Replacement) {
        self.replacement.send_replace(Some(replacement));
    }

    /// Returns a channel with the latest reason that this node had for replacing a leader.
    pub fn replacement(&self) -> watch::Receiver<Option<Replacement>> {
        self.replacement.subscribe()
    }

    /// Starts an election immediately, beginning with a pre-vote.
    pub async fn stand_for_election(&self) {
        drop(self.raft.trigger().elect(true).await);
    }

    /// Starts an election without a pre-vote. The caller must already have checked that the other voters agree.
    pub async fn stand_for_election_at_once(&self) {
        drop(self.raft.trigger().elect(false).await);
    }
}

/// Publishes each change of the leadership, and signals each change of the membership on `memberships`.
pub(crate) async fn publish_leadership(
    raft: openraft::Raft<TypeConfig, StateMachine>,
    publish: watch::Sender<Leadership>,
    memberships: watch::Sender<MembershipIds>,
    term_state: TermState,
    mut entered: watch::Receiver<u64>,
    is_stop_requested: Arc<AtomicBool>,
) {
    let (mut metrics, mut roles) = (raft.metrics(), raft.server_metrics());
    // Count at most one leader change per term, since a term has at most one leader.
    let mut last_led = None;
    let (mut last_settled, mut has_ended) = (None, false);
    loop {
        let mut now = {
            let metrics = metrics.borrow_watched();
            let settled = settled_membership(&metrics);
            if let Some((term, index)) = settled.filter(|_| settled != last_settled) {
                term_state.settle(term, index, metrics.membership_config.membership().voter_ids().collect());
            }
            last_settled = settled;
            let ids = [&metrics.membership_config, &metrics.committed_membership_config].map(|stored| *stored.log_id());
            memberships.send_if_modified(|last| std::mem::replace(last, ids) != ids);
            leadership(&metrics, is_stop_requested.load(Ordering::SeqCst))
        };
        // Read the latest term from `entered`, because openraft reports a new term only after saving its vote. With a
        // hung disk, openraft would never report it.
        let term = *entered.borrow_and_update();
        if now.is_leader() && term > now.term {
            (now.role, now.leader, now.term) = (RaftRole::Follower, None, term);
        }
        // `metrics` changes at every step of openraft, so wait for it only while a commit could settle the membership.
        let awaits_commit = now.is_leader() && last_settled.is_none();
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
        tokio::select! {
            biased;
            changed = metrics.changed(), if awaits_commit || has_ended => if changed.is_err() { return },
            // openraft publishes `metrics` right after `roles`, on this thread.
            changed = roles.changed(), if !has_ended => has_ended = changed.is_err(),
            Ok(()) = entered.changed() => {}
        }
    }
}

/// If this node is a voting leader and no change of the membership is in progress, returns its term and the index of the
/// membership.
fn settled_membership(metrics: &RaftMetrics<TypeConfig>) -> Option<(u64, u64)> {
    let stored = &metrics.membership_config;
    let [voters] = &stored.membership().get_joint_config()[..] else { return None };
    let leads = metrics.state == ServerState::Leader && voters.contains(&metrics.id);
    let entry = stored.log_id().filter(|entry| leads && Some(*entry) <= metrics.cluster_committed)?;
    Some((metrics.current_term, entry.index))
}

pub(crate) fn leadership(metrics: &RaftMetrics<TypeConfig>, is_stop_requested: bool) -> Leadership {
    let info = |id: NodeId| Some((id, metrics.membership_config.membership().get_node(&id)?.clone()));
    let failure = match &metrics.running_state {
        Ok(()) => None,
        Err(Fatal::Stopped) if is_stop_requested => None,
        // Treat an unrequested stop as a failure, because openraft can report a panic in the state machine as a normal
        // stop.
        Err(Fatal::Stopped) => Some("Raft stopped unexpectedly".into()),
        Err(fatal) => Some(fatal.to_string()),
    };
    let role = match (&metrics.running_state, metrics.state) {
        (Err(_), _) | (_, ServerState::Shutdown) => RaftRole::Stopped,
        (_, ServerState::Learner) => RaftRole::Learner,
        (_, ServerState::Follower) => RaftRole::Follower,
        (_, ServerState::Candidate) => RaftRole::Candidate,
        (_, ServerState::Leader) => RaftRole::Leader,
    };
    let leader = metrics.current_leader.and_then(info);
    Leadership { role, leader, term: metrics.current_term, leader_changes: 0, failure }
}
