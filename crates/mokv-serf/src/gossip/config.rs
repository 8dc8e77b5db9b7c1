//! Configuration of the gossip protocol.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::wire::Text;
use crate::wire::memberlist::Versions;

/// The identity and gossip parameters of a node. All nodes in a cluster should use the same parameters.
///
/// [`lan`](Self::lan) and [`local`](Self::local) match the presets of the same names in HashiCorp's memberlist.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of the node, which must be unique in the cluster.
    pub name: Text,
    /// IP address advertised to other nodes.
    pub addr: IpAddr,
    /// Port advertised to other nodes, for both UDP and TCP.
    pub port: u16,
    /// Protocol versions that this node supports.
    pub versions: Versions,

    /// Interval between probes. This is also the overall timeout of a probe, including indirect pings. The timeout is
    /// scaled up while the local node is unhealthy.
    pub probe_interval: Duration,
    /// Time to wait for the ack to a direct ping before falling back to indirect pings.
    pub probe_timeout: Duration,
    /// Number of peers that are asked to ping a node after a direct ping times out.
    pub indirect_probes: usize,
    /// Maximum factor by which an unhealthy node extends its overall probe timeout. The health score ranges from 0 to
    /// `health_score_max - 1`.
    pub health_score_max: u32,

    /// Minimum time before a suspected node is declared dead, in probe intervals. The minimum applies once enough peers
    /// confirm the suspicion, and is scaled by the logarithm of the cluster size.
    pub suspicion_mult: u32,
    /// Factor by which the suspicion timeout is extended if no peer confirms the suspicion.
    pub suspicion_max_mult: u32,

    /// Interval between gossip rounds.
    pub gossip_interval: Duration,
    /// Number of random peers to send to in each gossip round.
    pub gossip_nodes: usize,
    /// Retransmission multiplier. Each broadcast is sent `retransmit_mult * ceil(log10(nodes + 1))` times.
    pub retransmit_mult: u32,
    /// Time for which a node still receives gossip after being declared dead, so that it can refute a false report.
    /// Dead nodes stay in the node table for at least this long.
    pub gossip_to_the_dead: Duration,
    /// Maximum payload size of a datagram in bytes, excluding the overhead added by the [`Codec`](crate::wire).
    pub packet_bytes_max: usize,

    /// Interval between full state syncs. The interval is scaled up in clusters of more than 32 nodes.
    pub push_pull_interval: Duration,
    /// Timeout for a full state sync over TCP.
    pub stream_timeout: Duration,
    /// Time after which a node at a different address may reuse the name of a dead node. If `None`, the name stays
    /// reserved until the dead node is removed from the node table. The name of a node that left gracefully can be
    /// reused immediately.
    pub dead_reclaim: Option<Duration>,
    /// Callback that returns `true` if two sets of encoded tags identify the same node. Such a node may change its
    /// address without causing a name conflict. The default always returns `false`.
    pub is_same_node: fn(&[u8], &[u8]) -> bool,
}

impl Config {
    /// Returns the default configuration for nodes on a local area network.
    pub fn lan(name: Text, addr: SocketAddr) -> Self {
        Self {
            name,
            addr: addr.ip().to_canonical(),
            port: addr.port(),
            versions: Versions::OURS,
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            indirect_probes: 3,
            health_score_max: 8,
            suspicion_mult: 4,
            suspicion_max_mult: 6,
            gossip_interval: Duration::from_millis(200),
            gossip_nodes: 3,
            retransmit_mult: 4,
            gossip_to_the_dead: Duration::from_secs(30),
            packet_bytes_max: PACKET_BYTES_MAX,
            push_pull_interval: Duration::from_secs(30),
            stream_timeout: Duration::from_secs(10),
            dead_reclaim: None,
            is_same_node: |_, _| false,
        }
    }

    /// Returns a configuration with shorter timeouts, for nodes that run on the same machine.
    pub fn local(name: Text, addr: SocketAddr) -> Self {
        Self {
            probe_timeout: Duration::from_millis(200),
            indirect_probes: 1,
            suspicion_mult: 3,
            gossip_interval: Duration::from_millis(100),
            retransmit_mult: 2,
            gossip_to_the_dead: Duration::from_secs(15),
            push_pull_interval: Duration::from_secs(15),
            stream_timeout: Duration::from_secs(1),
            ..Self::lan(name, addr)
        }
    }

    /// Returns the socket address advertised to other nodes.
    pub fn socket_addr(&self) -> SocketAddr {
        SocketAddr::new(self.addr, self.port)
    }
}

/// Default maximum datagram size in bytes, as in HashiCorp's memberlist. This size avoids fragmentation on common
/// networks.
pub const PACKET_BYTES_MAX: usize = 1400;
