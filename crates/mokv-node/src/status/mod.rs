//! The status of a node, as exposed by the cluster service and the metrics endpoint.

pub(crate) mod divergence;
mod health;

use std::collections::BTreeMap;
use std::time::Duration;

use mokv_base::environment::histogram::HistogramSnapshot;
use mokv_base::problems::{Problem, Record};
use mokv_cluster::discovery::PeerState;
use mokv_raft::Lag;
use mokv_raft::metrics::ConsensusStats;
use mokv_raft::types::NodeId;
use mokv_store::{ClusterTime, HistoryStats};

use crate::Readiness;
use crate::watches::WatchStats;

/// The current status of a node. The fields are not read atomically, so they may be slightly inconsistent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStatus {
    /// Human-readable name of the node.
    pub name: String,
    /// Unique ID of the node.
    pub node_id: NodeId,
    /// ID of the node's cluster, or `None` if the node has not joined one.
    pub cluster_id: Option<String>,
    /// The `host:port` address at which other nodes reach this node.
    pub rpc_addr: String,
    /// The node's Raft role: leader, follower, candidate, learner or stopped.
    pub state: &'static str,
    /// ID of the current leader, if known.
    pub leader_id: Option<NodeId>,
    /// Number of leader changes observed since the node started.
    pub leader_changes: u64,
    /// The node's current Raft term.
    pub term: u64,
    /// Index of the last entry in the node's log.
    pub last_log_index: u64,
    /// Index of the last entry known to be committed.
    pub committed_index: u64,
    /// Index of the last entry applied to the store.
    pub applied_index: u64,
    /// Index of the last entry included in the latest snapshot.
    pub snapshot_index: u64,
    /// Size of the latest snapshot in bytes.
    pub snapshot_bytes: u64,
    /// Size of the on-disk log in bytes.
    pub log_bytes: u64,
    /// Time span from the oldest log entry to the last applied entry, or `None` if no entry has a timestamp. It is
    /// measured on the cluster's clock and is accurate to one second.
    pub log_age: Option<Duration>,
    /// Histogram of log sync durations.
    pub log_syncs: HistogramSnapshot,
    /// Bytes written to the log since the node started.
    pub log_bytes_written: u64,
    /// Entries written to the log since the node started.
    pub log_entries_written: u64,
    /// Raft counters and latency statistics.
    pub consensus: ConsensusStats,
    /// Number of nodes in each gossip state, or `None` if gossip is disabled.
    pub gossip: Option<BTreeMap<PeerState, u64>>,
    /// Current revision of the store.
    pub revision: u64,
    /// Number of keys in the store.
    pub keys: u64,
    /// Memory used by the store in bytes, including keys, values and overhead.
    pub memory_bytes: u64,
    /// Maximum size of the store in bytes. At this limit, writes that would grow the store are rejected.
    pub memory_quota_bytes: Option<u64>,
    /// The memory budget of the process in bytes, if it has one.
    pub memory_budget_bytes: Option<u64>,
    /// Hash of the entire store state, in hexadecimal.
    pub state_hash: String,
    /// Number of open client sessions.
    pub sessions: u64,
    /// The cluster's feature level, which determines the commands allowed in the log. See
    /// [`features`](mokv_store::features).
    pub feature_level: u32,
    /// Number of consistent read views currently open on the store.
    pub pins: u64,
    /// The prefixes that have limits.
    pub prefixes: Vec<mokv_store::Prefix>,
    /// The memory that clients use, by part of the account.
    pub account: Vec<crate::account::PartStats>,
    /// Statistics about the retained change history.
    pub history: HistoryStats,
    /// Statistics about the watches on this node.
    pub watches: WatchStats,
    /// Cluster time of the last applied entry. Keys and leases expire by this clock.
    pub cluster_time: ClusterTime,
    /// Number of active leases.
    pub leases: u64,
    /// Number of keep-alives that this node has handled as the leader.
    pub keep_alives: u64,
    /// Number of keys that expired while this node was the leader.
    pub expired_keys: u64,
    /// How far the node lags, in time.
    pub lag: Lag,
    /// The replication lag of each member. Known only on the leader.
    pub member_lags: BTreeMap<NodeId, Lag>,
    /// Whether the node is ready to serve requests.
    pub readiness: Readiness,
    /// Whether the log has run out of disk space.
    pub disk_full: bool,
    /// A warning for the operator about a problem that does not stop the node from serving.
    pub warning: Option<String>,
    /// What keeps failing on the node, or has failed recently.
    pub problems: Vec<Record>,
    /// Number of failures of each kind since the node started.
    pub failures: BTreeMap<Problem, u64>,
    /// Describes how the node is open to other machines, if it is.
    pub insecure: Option<String>,
}

impl NodeStatus {
    /// Returns whether the node has a recently confirmed leader. `leader_id` alone does not tell, because a follower
    /// keeps a dead leader's ID until a new leader is elected.
    pub fn has_leader(&self) -> bool {
        self.leader_id.is_some() && !matches!(self.readiness, Readiness::NoLeader(_))
    }

    /// Returns whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.leader_id == Some(self.node_id)
    }
}
