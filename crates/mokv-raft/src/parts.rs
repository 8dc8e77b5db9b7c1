//! Defines [`Parts`], the components shared by a node's background tasks.

use std::sync::Arc;

use mokv_base::environment::runtime::Tasks;
use mokv_store::Store;

use crate::Raft;
use crate::identity::DataDir;
use crate::log::Log;
use crate::peer::{Caller, PeerNetwork};

/// Handles to the shared components of a running node. Cheap to clone.
#[derive(Clone)]
pub struct Parts {
    /// Task spawner and source of random numbers.
    pub tasks: Tasks,
    /// The identity that this node presents in RPCs to its peers.
    pub caller: Caller,
    /// The data directory, which stores the node's identity.
    pub data_dir: DataDir,
    /// The Raft log.
    pub log: Log,
    /// The in-memory key-value store.
    pub store: Store,
    /// The node's Raft instance.
    pub raft: Raft,
    /// The network used to call other nodes.
    pub peers: Arc<dyn PeerNetwork>,
}
