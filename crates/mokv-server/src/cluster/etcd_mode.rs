//! The options and the shared state of a node that was started with etcd's flags.
//!
//! Such a node does not gossip. `bootstrap/listed.rs` forms its cluster, and `members/etcd` changes the membership.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use mokv_proto::internal::{ClaimRequest, ClientAddresses, EtcdNode};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::environment::lock::Locked;
use crate::identity::Identity;
use crate::types::initial_cluster::InitialCluster;

/// The membership options that come from etcd's flags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdOptions {
    /// The initial members of a new cluster. A node that joins an existing cluster contacts them to find the leader.
    pub initial_cluster: InitialCluster,
    /// This member's advertised peer URLs, sorted.
    pub peer_urls: Vec<String>,
    /// Where clients reach this member.
    pub clients: ClientAddresses,
    /// Maximum number of learners.
    pub max_learners: usize,
    /// Whether to refuse the changes that etcd's `--strict-reconfig-check` refuses.
    pub is_strict: bool,
    /// Whether the node has a certificate for calls between nodes.
    pub has_peer_certificate: bool,
    /// Whether the node serves any peer URL without TLS.
    pub has_plain_peer_port: bool,
}

/// Membership state that the node's background tasks share.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// Peer URLs learned from other nodes. This node's log may not have them yet.
    pub(crate) contacts: BTreeSet<String>,
    /// The leader's reason for rejecting this node, if any.
    pub(crate) refusal: Option<String>,
    /// A message from another cluster, which says that it has a member at this node's peer URL.
    pub(crate) claim: Option<ClaimRequest>,
    /// When another cluster last claimed this node as a member and was ignored, and that cluster's peer URLs. Used to
    /// warn that a second cluster exists.
    pub(crate) rival: Option<(Instant, String)>,
    /// Whether this node received a Raft call on its client port before it had joined a cluster. Such a call suggests
    /// that the node is a member of a cluster that runs an older release.
    pub(crate) is_called_on_client_port: bool,
    /// Whether this node can reach every started member at its peer URL. An upgrade waits for this before it moves Raft
    /// traffic from the client ports to the peer URLs.
    pub(crate) reaches_peer_urls: bool,
    /// The reason why an upgrade has not yet switched Raft traffic to the peer URLs.
    pub(crate) switch_blocker: Option<String>,
}

/// The options and shared state of a node that was started with etcd's flags. Cheap to clone.
#[derive(Debug, Clone)]
pub struct EtcdMode {
    pub(crate) options: Arc<EtcdOptions>,
    /// This node's name.
    pub(crate) name: String,
    /// Whether the node has `--initial-cluster-state existing`, or is a read replica.
    pub(crate) only_joins: bool,
    observations: Arc<Mutex<Observations>>,
    is_upgrading: watch::Sender<bool>,
}

impl EtcdMode {
    pub(crate) fn new(options: EtcdOptions, name: String, only_joins: bool, is_upgrading: bool) -> Self {
        let is_upgrading = watch::Sender::new(is_upgrading);
        Self { options: Arc::new(options), name, only_joins, observations: Arc::default(), is_upgrading }
    }

    pub(crate) fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.locked()
    }

    /// Returns whether the node is still upgrading from release `17572ca`. Until the upgrade ends, the node gossips and
    /// serves Raft on its client port, as that release does.
    pub fn is_upgrading(&self) -> bool {
        *self.is_upgrading.borrow()
    }

    /// Returns whether any client could act as a node, because the client port serves Raft without TLS.
    pub(crate) fn has_unprotected_client_port(&self) -> bool {
        !self.options.has_peer_certificate && self.is_upgrading()
    }

    /// Returns whether finishing the upgrade would move Raft from a port with TLS to one without.
    pub(crate) fn would_lose_tls(&self) -> bool {
        self.options.has_peer_certificate && self.options.has_plain_peer_port && self.is_upgrading()
    }

    /// Waits until the upgrade from release `17572ca` is finished, which moves Raft off the client port.
    pub(crate) async fn upgraded(self) {
        // Waiting cannot fail, because `self` owns the sender.
        drop(self.is_upgrading.subscribe().wait_for(|is_upgrading| !is_upgrading).await);
    }

    pub(crate) fn finish_upgrade(&self) {
        self.is_upgrading.send_replace(false);
    }

    /// Returns the peer URLs of the other members in `--initial-cluster`.
    pub(crate) fn listed_urls(&self) -> impl Iterator<Item = &String> {
        let others = self.options.initial_cluster.members().iter().filter(|(name, _)| **name != self.name);
        others.flat_map(|(_, urls)| urls)
    }

    /// Returns the peer URLs learned from other nodes. If this node has no data and another cluster has claimed it as a
    /// member, also returns that cluster's peer URLs.
    pub(crate) fn contacts(&self, is_empty: bool) -> BTreeSet<String> {
        let observations = self.observations();
        let claimed = observations.claim.iter().filter(|_| is_empty).flat_map(|claim| &claim.peer_urls);
        observations.contacts.iter().chain(claimed).cloned().collect()
    }

    /// Describes this node to other nodes.
    pub(crate) fn describe(&self, identity: &Identity) -> EtcdNode {
        EtcdNode {
            peer_urls: self.options.peer_urls.clone(),
            clients: Some(self.options.clients.clone()),
            reaches_peer_urls: self.observations().reaches_peer_urls,
            early_changes: identity.early_changes.clone(),
        }
    }
}
