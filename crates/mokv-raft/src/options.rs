//! The timing of Raft, and the settings that mökv gives openraft.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::types::units::millis;
use openraft::{Config, SnapshotPolicy};

use crate::replication::network::NetworkOptions;
use crate::term::term_state::LeaseOptions;

/// Maximum number of entries in one append request. The log reader separately limits the size in bytes.
const APPEND_ENTRIES_MAX: u64 = 1024;

/// Configuration for Raft.
#[derive(Debug, Clone)]
pub struct RaftOptions {
    /// Interval at which the leader sends heartbeats to its followers.
    pub heartbeat_interval: Duration,
    /// Lower bound of the randomized election timeout.
    ///
    /// A follower that loses contact with the leader first waits for the leader lease (`election_timeout_max`) to
    /// expire. It then waits for the election timeout before starting an election.
    pub election_timeout_min: Duration,
    /// Upper bound of the randomized election timeout. Also used as the duration of the leader lease.
    pub election_timeout_max: Duration,
    /// Time after which a follower asks the other voters to replace an unresponsive leader. If `None`, the election
    /// timeouts apply.
    pub suspect_after: Option<Duration>,
    /// Timeouts for RPCs between members.
    pub network: NetworkOptions,
    /// The leader's read lease, which is off by default.
    pub lease: LeaseOptions,
    /// Maximum size in bytes of the store and a snapshot together. Above it, the store is unloaded before the snapshot is
    /// installed, so it serves no reads meanwhile.
    pub copies_bytes_max: u64,
}

impl Default for RaftOptions {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(150),
            election_timeout_min: Duration::from_millis(600),
            election_timeout_max: Duration::from_millis(1200),
            suspect_after: Some(Duration::from_millis(400)),
            network: NetworkOptions::default(),
            lease: LeaseOptions::default(),
            copies_bytes_max: u64::MAX,
        }
    }
}

impl RaftOptions {
    /// Returns how long the leader may be unresponsive before the followers try to replace it.
    ///
    /// This is normally `suspect_after`. With read leases enabled, it is a full election timeout. Replacing the leader
    /// sooner would make stale reads more likely, because a paused leader may still trust its lease when it resumes.
    pub fn patience(&self) -> Duration {
        let quick = self.suspect_after.filter(|_| self.lease.length.is_zero() || mutant!(LeaseHolderSuspectedEarly));
        quick.unwrap_or(self.election_timeout_max + self.election_timeout_min)
    }

    pub(crate) fn config(&self) -> Result<Config, openraft::ConfigError> {
        Config {
            cluster_name: "mokv".into(),
            heartbeat_interval: millis(self.heartbeat_interval),
            election_timeout_min: millis(self.election_timeout_min),
            election_timeout_max: millis(self.election_timeout_max),
            install_snapshot_timeout: millis(Duration::from_secs(24 * 3600)),
            max_payload_entries: APPEND_ENTRIES_MAX,
            // Disable openraft's count-based snapshots and purging. `node::compaction` triggers both based on the log's
            // size in bytes.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // Keep openraft's default backoff for reopening a failed append stream: 200 ms, doubling up to 1 s.
            backoff: mutant!(BusyRetry).then(|| "1ms ...1ms".into()),
            enable_pre_vote: Some(true),
            // Keep elections disabled until this node has checked with its peers that it has not lost data (see
            // `rejoin_check`). Before that, it must not vote, even for itself.
            enable_elect: false,
            // Disable leader restore. With it, a restarted leader starts an election even while elections are disabled.
            enable_leader_restore: Some(mutant!(LeaderRestored)),
            ..Config::default()
        }
        .validate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the settings that override openraft's defaults. Reverting any of them risks data loss or unavailability.
    #[test]
    fn config_overrides_unsafe_defaults() {
        let config = RaftOptions::default().config().expect("valid");
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.enable_pre_vote, Some(true));
        assert!(!config.enable_elect);
        assert_eq!(config.snapshot_policy, SnapshotPolicy::Never);
    }
}
