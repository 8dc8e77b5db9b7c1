//! Types that describe the nodes discovered through gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use mokv_raft::types::NodeId;
use tokio::time::Instant;

/// A node in the gossip pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipPeer {
    /// The peer's node name.
    pub name: String,
    /// The address on which the peer receives gossip.
    pub gossip_addr: SocketAddr,
    /// The peer's liveness according to gossip.
    pub state: PeerState,
    /// The time at which this node last saw the peer's state, tags or address change.
    pub since: Instant,
    /// The metadata that the peer advertises, or `None` if the peer is not a mökv node.
    pub tags: Option<PeerTags>,
}

/// Metadata that a mökv node advertises through gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTags {
    /// The node's unique ID.
    pub node_id: NodeId,
    /// ID of the node's cluster, or `None` if it has not joined one yet.
    pub cluster_id: Option<String>,
    /// The node's gRPC address.
    pub rpc_addr: String,
    /// The mökv version that the node runs.
    pub version: String,
    /// Whether the node encrypts its gossip traffic.
    pub has_keys: bool,
    /// The node's zone, and whether it may vote.
    pub role: NodeRole,
}

/// The settings of a node that decide which part it gets in the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeRole {
    /// The group of machines that may fail together with this node.
    pub zone: Option<String>,
    /// Whether the node is a read replica, which never becomes a voter.
    pub never_votes: bool,
    /// Whether the node is configured to prefer a leader in another zone. If elected, it would transfer the leadership.
    pub declines_to_lead: bool,
}

/// A peer's liveness according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerState {
    /// The peer responds to probes.
    Alive,
    /// The peer has announced that it is leaving permanently.
    Leaving,
    /// The peer has left permanently.
    Left,
    /// The peer has stopped responding to probes.
    Failed,
}

/// Another node that uses the same name as this node. It is tracked separately because [`Peers`] holds only one node
/// per name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namesake {
    /// Gossip address of the conflicting node.
    pub gossip_addr: SocketAddr,
    /// The conflicting node's gRPC address, or `None` if it is not a mökv node.
    pub rpc_addr: Option<String>,
    /// The time at which the conflicting node was last seen.
    pub heard: Instant,
}

/// All nodes in the gossip pool by name, including the local node.
pub type Peers = BTreeMap<String, GossipPeer>;

/// The IDs of the nodes that last answered at each address in `retry-join`.
pub type Reached = BTreeMap<SocketAddr, BTreeSet<NodeId>>;

/// Returns the role that a node advertises. A renamed node leaves a failed entry behind, so the healthiest entry counts.
pub fn role_in(peers: &Peers, node_id: NodeId) -> Option<&NodeRole> {
    let claims = peers.values().filter_map(|peer| Some((peer.state, peer.tags.as_ref()?)));
    claims.filter(|(_, tags)| tags.node_id == node_id).min_by_key(|(state, _)| *state).map(|(_, tags)| &tags.role)
}
