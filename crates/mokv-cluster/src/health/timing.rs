//! The timings of all decisions about health.

use std::time::Duration;

use mokv_raft::Raft;

/// Timeout for a probe of the leader's process and for a pre-vote, apart from the network's round trips. A node that
/// grants a pre-vote also rejects other candidates for this long, because an election normally takes less time.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_millis(100);

/// First delay before a pre-vote or a probe of the leader's process is repeated. Voters also stagger their first
/// pre-votes by it, to avoid split votes.
pub(super) const RETRY_MIN: Duration = Duration::from_millis(10);

/// Interval of the checks that cost I/O: a read index, space for the log, and the processor. It is also the longest
/// delay before a retry.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for a read index and for a leadership transfer. Both take much less time if a majority answers.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum duration of a stall for it to be recorded. Shorter stalls are common, and cause no election.
pub(super) const STALL_MIN: Duration = Duration::from_millis(200);

/// A node is not ready while one disk write takes longer than this.
pub(super) const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before the leader repeats a transfer that has failed.
pub(super) const HAND_OVER_RETRY: Duration = Duration::from_secs(10);

/// How long a fault counts against a node: an unfit leader is barred from leading, and a false alarm lengthens a
/// follower's timeouts. A relapse doubles the bar, up to the maximum.
pub(super) const PENALTY: Duration = Duration::from_secs(60);
pub(super) const PENALTY_MAX: Duration = Duration::from_secs(3600);

/// The timings that follow from the settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    /// Longest interval between two verdicts. It is the interval of the pings to the leader.
    pub(super) tick: Duration,
    /// Minimum time after which a leader counts as unresponsive. Distant links get more.
    pub(super) patience: Duration,
    pub(super) heartbeat: Duration,
    pub(super) election_min: Duration,
    pub(super) election_max: Duration,
}

impl Timing {
    pub(super) fn of(raft: &Raft) -> Self {
        let (election_min, election_max) = raft.election_timeouts().into_inner();
        let (tick, patience) = (raft.links().leader_interval(), raft.links().patience());
        Self { tick, patience, heartbeat: raft.heartbeat_interval(), election_min, election_max }
    }
}
