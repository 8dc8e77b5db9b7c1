//! Statistics of the Serf layer.

use crate::gossip;

/// Cumulative Serf statistics since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Number of datagrams dropped because of a wrong label, an unknown key or malformed contents.
    pub datagrams_refused: u64,
    /// Number of Serf messages dropped because they were malformed or of an unexpected type.
    pub messages_refused: u64,
    /// Number of Lamport timestamps rejected as implausibly high.
    pub times_refused: u64,
    /// Number of times this node corrected a false join or leave announcement about itself.
    pub intents_refuted: u64,
    /// Number of query responses relayed for other nodes.
    pub relayed: u64,
    /// Number of attempts to reconnect to failed members.
    pub reconnects: u64,
    /// Statistics of the underlying gossip layer.
    pub gossip: gossip::Counters,
}
