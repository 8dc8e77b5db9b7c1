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

pub mod peer;

pub mod identity;
mod leadership;
pub mod log;
mod members;
pub mod metrics;
mod options;
mod parts;
mod pings;
pub mod replication;
mod rounds;
pub mod snapshot;
pub mod state_machine;
mod term;
pub mod types;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal;
use mokv_store::Store;
use mokv_store::command::{Batch, Outcome};
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogReader, RaftLogStorage};
use tokio::sync::watch;

pub use self::leadership::contact::LeaderContact;
pub use self::leadership::{Leader, Leadership, RaftRole, Replacement, leader_changed};
use self::leadership::{MembershipIds, leadership, publish_leadership};
use self::log::Log;
pub use self::members::{ChangeError, Member, Members, MembersChange, MembersState};
use self::metrics::ConsensusMetrics;
pub use self::options::RaftOptions;
pub use self::parts::Parts;
pub use self::pings::{Link, Links, Quality};
pub use self::replication::lag::Lag;
use self::replication::lag::Lags;
use self::replication::network::Network;
use self::rounds::streams::RoundStreams;
use self::snapshot::Snapshots;
use self::state_machine::{Awaited, StateMachine};
use self::term::election_window::ElectionWindow;
pub use self::term::term_state::{LeaseOptions, TermState};
use self::types::{NodeId, TypeConfig, log_id_from_proto, log_id_to_proto};
use crate::peer::{Caller, PeerNetwork};

/// Number of election timeouts without a request from the leader before contact is considered lost.
const CONTACT_TIMEOUTS: u32 = 2;

/// This node's current positions in the Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogProgress {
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
    memberships: watch::Receiver<MembershipIds>,
    contact: LeaderContact,
    /// Lock held while this node is changing the membership. It distinguishes a change that is still running from one
    /// that was interrupted. Always acquire it with `try_lock`.
    changing: Arc<tokio::sync::Mutex<()>>,
    counters: Arc<ConsensusMetrics>,
    /// The last term in which this node started a leadership transfer.
    handed_over: Arc<AtomicU64>,
    log: Log,
    /// The store's progress.
    applied: watch::Receiver<mokv_store::Progress>,
    awaited: Awaited,
    term_state: TermState,
    election_window: ElectionWindow,
    network: Network,
    links: Links,
    lags: Lags,
    replacement: watch::Sender<Option<Replacement>>,
    round_streams: Arc<RoundStreams>,
    /// Number of the next confirmation round.
    rounds: Arc<AtomicU64>,
    /// The highest commit index that [`Raft::learn_commit`] has passed to openraft.
    learnt: Arc<AtomicU64>,
    /// Whether [`Raft::shutdown`] has been called. Any other stop is a failure.
    is_stop_requested: Arc<AtomicBool>,
}

impl Raft {
    /// Starts Raft from the existing log and snapshots. On return, all entries known to be committed have been applied
    /// to the store. `earlier_promise` is the longest promise for a read lease that this node may have made before.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if the options are invalid or storage cannot be read. Nothing is left running.
    #[expect(clippy::too_many_arguments, reason = "this is where the parts of Raft are put together")]
    pub fn start<'a>(
        caller: Caller,
        options: &'a RaftOptions,
        earlier_promise: Duration,
        tasks: &'a Tasks,
        mut log: Log,
        snapshots: Snapshots,
        store: Store,
        peers: Arc<dyn PeerNetwork>,
    ) -> BoxFuture<'a, Result<Self, StartError>> {
        Box::pin(async move {
            let config = Arc::new(options.config()?);
            drop_overruled(&mut log, &snapshots).await.map_err(|error| StartError::Storage(error.to_string()))?;
            state_machine::replay::committed(tasks, &mut log, &store)
                .await
                .map_err(|error| StartError::Storage(error.to_string()))?;
            let node_id = caller.node_id;
            let counters = Arc::<ConsensusMetrics>::default();
            let vote = log.get_log_reader().await.read_vote().await;
            let term =
                vote.map_err(|error| StartError::Storage(error.to_string()))?.map_or(0, |vote| vote.leader_id.term);
            let term_state = TermState::new(node_id, term, options.lease, earlier_promise);
            let round_streams = Arc::new(RoundStreams::new(tasks.for_clients(), caller.clone(), peers.clone()));
            let links = Links::new(options);
            let state_machine =
                StateMachine::new(store.clone(), snapshots.clone(), caller.cluster_id.clone(), counters.clone())
                    .keeping_two_copies_up_to(options.copies_bytes_max);
            let awaited = state_machine.awaited();
            let election_window = ElectionWindow::new(options.election_timeout_min);
            let network = Network::new(
                caller,
                peers,
                snapshots,
                store.clone(),
                options.network,
                counters.clone(),
                term_state.clone(),
            );
            let network = network.respecting(election_window.clone());
            let reporting_log = log.reporting_to(term_state.clone(), election_window.clone());
            let raft = openraft::Raft::new(node_id, config, network.clone(), reporting_log, state_machine)
                .await
                .map_err(|error| StartError::Storage(error.to_string()))?;
            // Wait for openraft's task to start, because the metrics do not include the membership until then.
            raft.is_initialized().await.map_err(|error| StartError::Storage(error.to_string()))?;
            let is_stop_requested = Arc::<AtomicBool>::default();
            let (publish, leadership) = watch::channel(leadership(&raft.metrics().borrow_watched(), false));
            let (changed, memberships) = watch::channel(MembershipIds::default());
            tasks.spawn(publish_leadership(
                raft.clone(),
                publish,
                changed,
                term_state.clone(),
                election_window.entered(),
                is_stop_requested.clone(),
            ));
            let contact = LeaderContact::new(CONTACT_TIMEOUTS * options.election_timeout_max);
            let this = Self {
                node_id,
                raft,
                leadership,
                memberships,
                contact,
                changing: Arc::default(),
                counters,
                handed_over: Arc::default(),
                log,
                applied: store.progress(),
                awaited,
                term_state,
                election_window,
                network: network.clone(),
                links,
                lags: Lags::default(),
                replacement: watch::Sender::default(),
                round_streams,
                rounds: Arc::default(),
                learnt: Arc::default(),
                is_stop_requested,
            };
            tasks.spawn(this.clone().ping_voters(tasks.clone()));
            tasks.spawn(this.clone().give_way_without_quorum(network));
            Ok(this)
        })
    }

    /// Returns this node's term, mark, promise and read lease.
    pub fn term_state(&self) -> &TermState {
        &self.term_state
    }

    /// Returns openraft's own handle, for tests that make it fail.
    #[doc(hidden)]
    pub fn openraft(&self) -> &openraft::Raft<TypeConfig, StateMachine> {
        &self.raft
    }

    /// Returns the tracker that records when the leader last contacted this node.
    pub fn leader_contact(&self) -> &LeaderContact {
        &self.contact
    }

    /// Notifies this follower that the log is committed up to `committed`, so that it can apply the entries without
    /// waiting for the leader's next request. Entries that it does not have yet are applied when they arrive.
    ///
    /// The caller must pass an entry that is known to be committed. The call is ignored unless this node follows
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
        // Return early if the commit index is already known, because the code below resets the election timer. Reads
        // call this function, so a steady stream of reads could otherwise prevent an election for ever.
        if self.learnt.fetch_max(committed.index, Ordering::Relaxed) >= committed.index && !mutant!(OldNewsRenewsTimer)
        {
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
    pub fn counters(&self) -> &Arc<ConsensusMetrics> {
        &self.counters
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

    /// Confirms leadership with openraft's heartbeats, and returns the read index for a linearizable read. This is
    /// slower than [`Raft::confirmed_mark`] and works only on the leader, but in every membership.
    ///
    /// Once the store [covers](mokv_store::Progress::covers) the index, it reflects every write acknowledged before this call.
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
        // A follower may have committed entries early, which openraft does not know of yet.
        let mark = self.term_state.mark().filter(|_| !mutant!(FallbackIgnoresMark)).as_ref().map(log_id_from_proto);
        match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => {
                let committed = *linearizer.read_log_id().log_id();
                Ok(log_id_to_proto(&mark.map_or(committed, |mark| mark.max(committed))))
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => Err(ReadIndexError::NotLeader),
            Err(error) => Err(ReadIndexError::NoQuorum(error.to_string())),
        }
    }

    /// Returns this node's current positions in the Raft log.
    pub fn progress(&self) -> LogProgress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |log_id: &Option<types::LogId>| log_id.as_ref().map_or(0, |log_id| log_id.index);
        LogProgress {
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(&metrics.local_committed).max(index(&metrics.cluster_committed)),
            is_told: metrics.cluster_committed.is_some(),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
        }
    }

    /// Starts building a snapshot in the background.
    pub async fn start_snapshot(&self) {
        drop(self.raft.trigger().snapshot().await);
    }

    /// Purges log entries up to `index`. Entries that are not yet in a snapshot are kept.
    pub async fn purge(&self, index: u64) {
        drop(self.raft.trigger().purge_log(index).await);
    }

    /// Shuts down Raft on this node. The caller is responsible for closing the log.
    pub async fn shutdown(&self) {
        self.is_stop_requested.store(true, Ordering::SeqCst);
        if let Err(error) = self.raft.try_shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
    }
}

/// Truncates uncommitted log entries that conflict with the latest snapshot.
///
/// A snapshot from the leader is saved to disk before openraft removes the conflicting entries. A crash between these
/// steps leaves both on disk, and openraft would then refuse to start.
pub async fn drop_overruled(log: &mut Log, snapshots: &Snapshots) -> std::io::Result<()> {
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
