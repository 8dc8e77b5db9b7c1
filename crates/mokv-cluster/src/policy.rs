//! Configuration for autopilot, which keeps the membership in sync with gossip.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::discovery::Peers;

/// The gossip state and policy that autopilot uses to manage the membership.
#[derive(Clone)]
pub struct AutopilotConfig {
    /// All nodes in the gossip pool, including this node.
    pub peers: watch::Receiver<Arc<Peers>>,
    /// Rules for promoting and removing members.
    pub policy: Policy,
}

/// Limits and delays for automatic membership changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// Maximum number of voters. More voters slow down writes and add little safety.
    pub max_voters: usize,
    /// Failed voters are not removed automatically if fewer than this many voters would remain.
    pub voters_min: usize,
    /// Minimum time that a node must be alive before it is promoted to voter.
    pub stable_for: Duration,
    /// Grace period after which a failed member is removed. If `None`, failed members are never removed.
    pub failed_grace: Option<Duration>,
    /// The zone in which the leader should be.
    pub leader_zone: Option<String>,
    /// The leadership moves to `leader_zone` once a voter there has been alive, and the leader has led, for this long.
    pub move_leader_after: Duration,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            max_voters: 7,
            voters_min: 3,
            stable_for: Duration::from_secs(1),
            failed_grace: Some(Duration::from_secs(600)),
            leader_zone: None,
            move_leader_after: Duration::from_secs(60),
        }
    }
}
