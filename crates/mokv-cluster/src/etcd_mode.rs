//! The options and the shared state of a node that was started with etcd's flags.
//!
//! Such a node does not gossip. `bootstrap/listed.rs` forms its cluster, and `members/etcd` changes the membership.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use mokv_base::environment::lock::Locked;
use mokv_base::types::initial_cluster::InitialCluster;
use mokv_proto::internal::{ClaimRequest, ClientAddresses, EtcdNode};
use tokio::time::Instant;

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

impl EtcdOptions {
    /// Returns the peer URLs that `--initial-cluster` has for the member `name`, if any.
    pub(crate) fn listed(&self, name: &str) -> &[String] {
        self.initial_cluster.members().get(name).map_or(&[], Vec::as_slice)
    }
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
}

impl EtcdMode {
    /// Creates the state of the member `name`.
    pub fn new(options: EtcdOptions, name: String, only_joins: bool) -> Self {
        Self { options: Arc::new(options), name, only_joins, observations: Arc::default() }
    }

    pub(crate) fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.locked()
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
    pub fn describe(&self) -> EtcdNode {
        EtcdNode { clients: Some(self.options.clients.clone()) }
    }
}
