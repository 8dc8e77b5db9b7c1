//! Statistics of the gossip layer.

/// Cumulative gossip statistics since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Number of messages received in datagrams.
    pub messages_received: u64,
    /// Number of messages ignored because they were invalid or a capacity limit was reached.
    pub messages_ignored: u64,
    /// Number of datagrams sent.
    pub datagrams_sent: u64,
    /// Number of messages sent in datagrams. One datagram can carry several messages.
    pub messages_sent: u64,
    /// Number of probes that this node started.
    pub probes: u64,
    /// Number of probes that received no ack, whether directly, through a peer or over TCP.
    pub probes_failed: u64,
    /// Number of probes that succeeded only over TCP, which indicates UDP packet loss.
    pub probes_by_stream: u64,
    /// Number of probes abandoned because this process was suspended.
    pub probes_abandoned: u64,
    /// Number of pings sent on behalf of other nodes.
    pub relays: u64,
    /// Number of nacks sent because a ping on behalf of another node timed out.
    pub nacks_sent: u64,
    /// Number of times a node was marked as suspect, after a failed probe or a report from a peer.
    pub suspicions: u64,
    /// Number of times an additional node confirmed an existing suspicion.
    pub confirmations: u64,
    /// Number of suspected nodes that this node declared dead.
    pub deaths: u64,
    /// Number of false reports about this node that it has refuted.
    pub refutations: u64,
    /// Number of `Alive` messages rejected because the name belongs to a node at a different address.
    pub conflicts: u64,
    /// Number of remote states merged during full state syncs.
    pub merges: u64,
    /// Number of full state syncs rejected because of incompatible protocol versions.
    pub merges_refused: u64,
}
