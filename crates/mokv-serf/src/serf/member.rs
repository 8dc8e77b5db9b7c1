//! A member of the cluster, as the application sees it.

use std::net::SocketAddr;
use std::time::Duration;

use crate::wire::Text;
use crate::wire::memberlist::Versions;
use crate::wire::serf::{LamportTime, Tags};

/// The status of a cluster member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Status {
    /// The member is considered reachable.
    Alive,
    /// The member has announced that it is about to leave.
    Leaving,
    /// The member left gracefully or was forced to leave.
    Left,
    /// The member stopped responding without announcing a leave.
    Failed,
}

/// A member of the Serf cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's unique name.
    pub name: Text,
    /// The member's advertised gossip address.
    pub addr: SocketAddr,
    /// Key-value tags that the member advertises.
    pub tags: Tags,
    /// The member's status, as seen by the local node.
    pub status: Status,
    /// Protocol versions that the member supports.
    pub versions: Versions,
    /// Lamport time of the latest announcement that the member joined or left.
    pub time: LamportTime,
    /// Local time at which the member entered its current status.
    pub since: Duration,
}
