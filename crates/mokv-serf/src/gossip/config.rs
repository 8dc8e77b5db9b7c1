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
    /// Maximum multiplier for the overall probe timeout. A node that appears to be slow itself multiplies the timeout
    /// by its health score plus one, up to this limit.
    pub health_score_max: u32,

    /// Multiplier for the minimum time before a suspected node is declared dead. That time is `suspicion_mult * max(1,
    /// log10(nodes)) * probe_interval`. The wait is longer until enough peers confirm the suspicion.
    pub suspicion_mult: u32,
    /// Factor by which the suspicion timeout is extended if no peer confirms the suspicion.
    pub suspicion_max_mult: u32,

    /// Interval between gossip rounds.
    pub gossip_interval: Duration,
    /// Number of random peers to send to in each gossip round.
    pub gossip_nodes: usize,
    /// Retransmission multiplier. Each broadcast is sent `retransmit_mult * ceil(log10(nodes + 1))` times.
    pub retransmit_mult: u32,
    /// How long to keep sending gossip to a node after it is declared dead. If the node is actually alive, this lets it
    /// notice and correct the mistake. Dead nodes stay in the node table for at least this long.
    pub gossip_to_the_dead: Duration,
    /// Maximum payload size of a datagram in bytes, excluding the overhead added by the [`Codec`](crate::wire).
    pub packet_bytes_max: usize,

    /// Interval between full state syncs. The interval is scaled up in clusters of more than 32 nodes.
    pub push_pull_interval: Duration,
    /// Timeout for a full state sync over TCP.
    pub stream_timeout: Duration,
    /// How long a dead node's name stays reserved before a node at another address may use it. If `None`, the name is
    /// reserved until the dead node is removed from the node table.
    ///
    /// A node that leaves gracefully frees its name immediately.
    pub dead_reclaim: Option<Duration>,
    /// Callback that recognizes a node after its address has changed. It receives the old and new encoded tags and
    /// returns `true` if they belong to the same node, which prevents a name conflict. The default always returns
    /// `false`.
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
