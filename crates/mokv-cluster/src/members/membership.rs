//! Shared state for inspecting and changing the cluster membership.
//!
//! Manual changes are implemented in `members` and `leave`. Automatic changes based on gossip are in `autopilot`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use mokv_base::environment::runtime::Tasks;
use mokv_base::types::url::host_of;
use mokv_raft::Raft;
use mokv_raft::identity::DataDir;
use mokv_raft::peer::{Caller, ConnectionClass, Peer, PeerNetwork, RpcTarget};
use mokv_raft::types::NodeId;
use mokv_store::Store;
use tokio::sync::watch;

use crate::addresses::GossipFallback;
use crate::bootstrap::BootstrapStatus;
use crate::discovery::{NodeRole, PeerState, Peers, role_in};
use crate::etcd_mode::EtcdMode;
use crate::health::Health;
use crate::members::leave_state::LeaveState;
use crate::policy::{AutopilotConfig, Policy};

/// Handle for inspecting and changing the cluster membership. Cheap to clone.
#[derive(Clone)]
pub struct Membership {
    /// Task spawner and source of random numbers.
    pub tasks: Tasks,
    /// The identity that this node presents to its peers.
    pub caller: Caller,
    /// The node's Raft instance.
    pub raft: Raft,
    /// The node's verdict, and the way to hand the leadership over.
    pub health: Health,
    /// The data directory, which stores the node's identity.
    pub data_dir: DataDir,
    /// The replicated state, which records removals.
    pub store: Store,
    /// How far this node has got in leaving the cluster.
    pub leave_state: LeaveState,
    /// Whether this node deletes its data when it restarts after leaving the cluster.
    pub rejoins_after_leave: bool,
    /// Whether this node has the setting `restore-from`.
    pub restores: bool,
    /// Whether this node keeps clients from posing as nodes.
    pub requires_tls: bool,
    /// The network to the other members.
    pub addresses: Arc<GossipFallback>,
    /// Set if this node was started with etcd's flags.
    pub etcd: Option<EtcdMode>,
    /// The node's bootstrap status, used to check whether the cluster has halted.
    pub bootstrap: watch::Receiver<BootstrapStatus>,
    /// The gossip peers and policy that autopilot uses, or `None` if gossip is not running.
    pub following: watch::Sender<Option<AutopilotConfig>>,
}

impl Membership {
    /// Enables autopilot, which keeps the membership in sync with `peers` while this node is the leader. `peers` must
    /// include this node.
    pub fn follow_peers(&self, peers: watch::Receiver<Arc<Peers>>, policy: Policy) {
        self.following.send_replace(Some(AutopilotConfig { peers, policy }));
    }

    /// Returns the addresses and peer URLs of all members. This includes URLs that peers have reported and that are not
    /// in this node's log.
    pub fn peer_addresses(&self) -> Vec<String> {
        let members = self.raft.membership().members;
        let of_members =
            members.iter().flat_map(|member| member.info.peer_urls().iter().chain([&member.info.rpc_addr]));
        of_members.cloned().chain(self.etcd.iter().flat_map(|etcd| etcd.contacts(members.is_empty()))).collect()
    }

    /// Returns the host names in [`Membership::peer_addresses`], without IP addresses.
    pub fn host_names(&self) -> BTreeSet<String> {
        let hosts = self.peer_addresses().into_iter().filter_map(|address| host_of(&address));
        hosts.filter(|host| host.parse::<IpAddr>().is_err()).collect()
    }

    /// Returns the state for etcd compatibility, or `None` if the node was not started with etcd's flags.
    pub fn etcd_mode(&self) -> Option<&EtcdMode> {
        self.etcd.as_ref()
    }

    /// Returns the reason why this cluster rejects clients and new nodes, or `None` if it is serving normally. A
    /// cluster halts if it was formed by accident, for example by a node that lost its disk.
    pub(crate) fn halted(&self) -> Option<String> {
        self.bootstrap.borrow().halted.clone()
    }

    /// Returns the nodes in the gossip pool, or `None` if gossip is disabled.
    pub fn peers(&self) -> Option<Arc<Peers>> {
        self.following.borrow().as_ref().map(|following| following.peers.borrow().clone())
    }

    /// Returns a node's gossip state, or `None` if the node is not in the gossip pool.
    pub(crate) fn gossip_of(&self, node_id: NodeId) -> Option<PeerState> {
        let peers = self.peers()?;
        let claims = peers.values().filter(|peer| peer.tags.as_ref().is_some_and(|tags| tags.node_id == node_id));
        claims.map(|peer| peer.state).min()
    }

    /// Returns a node's zone and whether it may vote, as far as gossip tells.
    pub fn role_of(&self, node_id: NodeId) -> NodeRole {
        self.peers().and_then(|peers| role_in(&peers, node_id).cloned()).unwrap_or_default()
    }

    /// Updates the known node addresses from gossip.
    pub(crate) fn note_addresses(&self, peers: &Peers) {
        self.addresses.update(peers);
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.caller.node_id
    }

    /// Returns a client for sending requests to the node at `target`.
    pub(crate) fn peer(&self, target: &RpcTarget) -> Arc<dyn Peer> {
        self.addresses.peer(&self.caller, target, ConnectionClass::Forward)
    }
}
