//! What a node has concluded about its own health and its leader's.

use std::collections::BTreeSet;
use std::time::Duration;

use mokv_proto::internal::Vote;
use mokv_raft::types::NodeId;
use tokio::time::Instant;

/// Says whether this node serves, whether it wants another leader, who could lead, and why.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Whether this node is ready for clients.
    pub readiness: Readiness,
    /// Set once the node has been unready for longer than an election takes.
    pub staleness: Option<Staleness>,
    /// Set if this node refuses calls at once, so that clients try another node.
    pub cut_off: Option<CutOff>,
    /// When this node lost its working leader. `None` while it has one.
    pub unserved_since: Option<Instant>,
    /// The leader that this node wants to replace.
    pub absence: Option<Absence>,
    /// The voters that could lead as well as this node, and are not barred. Empty unless this node leads.
    pub successors: BTreeSet<NodeId>,
    /// Set if this node leads, and another voter should.
    pub hand_over: Option<HandOver>,
    /// What keeps the cluster from taking writes. Only the leader knows.
    pub shortage: Shortage,
    /// Whether this node's disk is full, or its memory quota is reached.
    pub is_full: bool,
    /// The last time that the process stood still.
    pub process_stall: Option<Stall>,
    /// The last disk write that took very long.
    pub disk_stall: Option<Stall>,
    /// The share of its time that the node waits for a processor, in percent. Set only if that share is too high.
    pub processor_wait: Option<u32>,
    /// Since when only a confirmation by the leader is needed for readiness. `None` if something else is missing.
    pub(super) probe_since: Option<Instant>,
}

/// Whether the node is ready to serve requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The node has a leader and has caught up with the log.
    Ready,
    /// The node is not ready, for the given reason.
    NotReady(String),
    /// The node is not ready because there is no leader or the leader is unreachable.
    NoLeader(String),
    /// The node is not ready because it misses changes that the cluster has committed.
    Behind(String),
}

impl Default for Readiness {
    fn default() -> Self {
        Self::NotReady("the node is starting".into())
    }
}

impl Readiness {
    /// Returns why the node is not ready, or `None` if it is ready.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::NotReady(reason) | Self::NoLeader(reason) | Self::Behind(reason) => Some(reason),
        }
    }
}

/// Reason why this node cannot serve, ordered from the least to the most serious effect on watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Staleness {
    /// This node cannot serve some calls, but its watches are up to date.
    NotReady,
    /// This node has no leader. The other nodes may have none either.
    NoLeader,
    /// This node is not receiving the cluster's latest changes.
    Behind,
}

/// Reason why this node refuses calls immediately, so that clients try another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CutOff {
    /// This node cannot reach a majority of the voters, so the cluster may be making progress without it.
    #[error("this node cannot reach a majority of the voters")]
    Isolated,
    /// Another voter has a working leader, but this node has none.
    #[error("the cluster goes on without this node: {0}")]
    LeftOut(String),
}

/// A leader that has exited, does not work, or has not contacted this node since its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absence {
    /// The leader's term and node ID.
    pub(super) vote: Vote,
    pub(super) cause: Cause,
    /// What this node has observed.
    pub(super) reason: String,
    /// Whether the leader still runs, but works badly.
    pub(super) is_unfit: bool,
    /// Whether this node asks the others to elect it. Otherwise it only grants its vote.
    pub(super) may_stand: bool,
}

/// Why a leader counts as absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// Its answers, heartbeats or large packets do not arrive.
    Suspected,
    /// Its process was found to be gone at this time.
    Exited(Instant),
    /// It has not contacted this node.
    NotSinceStart,
}

/// A leadership transfer that is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandOver {
    pub(super) term: u64,
    /// The voters that would lead better.
    pub(super) to: BTreeSet<NodeId>,
    pub(super) reason: String,
    /// Whether this node is barred from leading afterwards.
    pub(super) is_unfit: bool,
}

/// Resource shortages reported by the voters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Shortage {
    /// `true` if too many voters have a full disk for the rest to form a quorum.
    pub of_disk: bool,
    /// Memory usage and quota, in bytes, of another voter that has reached its memory quota.
    pub of_memory: Option<(u64, u64)>,
}

/// A period in which the process or its disk made no progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    /// When the stall ended.
    pub end: Instant,
    /// How long it lasted.
    pub length: Duration,
}
