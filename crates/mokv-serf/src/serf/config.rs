//! Configuration of the Serf layer.

use std::time::Duration;

use crate::gossip;
use crate::wire::Codec;
use crate::wire::serf::Tags;

/// Configuration of a Serf node. See [`Config::new`] for the defaults.
#[derive(Debug, Clone)]
pub struct Config {
    /// Settings of the gossip layer, including the node's name and address.
    pub gossip: gossip::Config,
    /// Key-value tags that this node advertises. Their encoded size must not exceed [`super::TAGS_BYTES_MAX`].
    pub tags: Tags,
    /// Label, encryption and compression settings applied to every message.
    pub codec: Codec,
    /// Controls what happens when another node uses this node's name.
    ///
    /// If `true`, the cluster votes and this node stops if it loses, as in HashiCorp's Serf. If `false`, this node
    /// keeps running and reports the conflict as [`Output::Namesake`](super::Output::Namesake).
    pub yields_name: bool,
    /// Interval between scans that remove expired members from the member list.
    pub reap_interval: Duration,
    /// Interval between attempts to reconnect to a failed member.
    pub reconnect_interval: Duration,
    /// Time for which a failed member stays in the member list.
    pub reconnect_timeout: Duration,
    /// Time for which a member stays in the member list after leaving gracefully.
    pub tombstone_timeout: Duration,
    /// How long to keep a join or leave announcement about a node that is not in the member list yet.
    pub recent_intent_timeout: Duration,
    /// Timeout for each of the two broadcasts that a node sends when it leaves.
    pub broadcast_timeout: Duration,
    /// Time for which a leaving node keeps responding while its leave message propagates.
    pub leave_propagate_delay: Duration,
    /// Whether to ignore user events that were sent before this node joined.
    pub ignore_old_events: bool,
}

impl Config {
    /// Creates a configuration with the LAN defaults of HashiCorp's Serf agent.
    pub fn new(gossip: gossip::Config, codec: Codec) -> Self {
        let day = Duration::from_secs(24 * 60 * 60);
        Self {
            gossip,
            tags: Tags::new(),
            codec,
            yields_name: true,
            reap_interval: Duration::from_secs(15),
            reconnect_interval: Duration::from_secs(30),
            reconnect_timeout: day,
            tombstone_timeout: day,
            recent_intent_timeout: Duration::from_secs(5 * 60),
            broadcast_timeout: Duration::from_secs(5),
            leave_propagate_delay: Duration::from_secs(1),
            ignore_old_events: true,
        }
    }
}
