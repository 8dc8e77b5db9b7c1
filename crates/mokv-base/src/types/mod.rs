//! Basic types shared by all layers of the server.

pub mod backoff;
pub mod error;
mod first_done;
pub mod initial_cluster;
mod start;
pub mod status;
pub mod units;
pub mod url;

pub use self::first_done::first_done;
pub use self::start::{HISTORY_MAX, IncarnationHistory, StaleIncarnation, Start};

/// A random, non-zero node ID. It is stored in the data directory, so a node that starts with an empty disk gets a new
/// ID.
pub type NodeId = u64;

/// Returns the size of the smallest majority of `voters`.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// A node's identity and the address at which clients and peers can reach it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeAddress {
    /// The node's unique ID.
    pub id: NodeId,
    /// The node's human-readable name.
    pub name: String,
    /// The node's gRPC address, as `host:port`.
    pub rpc_addr: String,
}
