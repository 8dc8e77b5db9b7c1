//! Estimates the leader's time on any node. The leader's time determines when keys expire, and their remaining TTLs.

use std::time::Duration;

use mokv_base::types::units::{micros, millis};
use mokv_proto::internal::{Clocks, LeaderTime, ScriptTime};
use mokv_store::{ClusterTime, Deadline, Now};

use crate::Node;
use crate::leases::cluster_clock::Phase;

/// Microseconds that Redis' `TIME` advances per real millisecond while it is ahead of the wall clocks. Running at 90%
/// speed lets the wall clocks catch up.
const SLOW_US_PER_MS: u64 = 900;

/// A node's estimate of the time.
#[derive(Debug, Clone, Copy)]
pub struct TimeEstimate {
    /// The leader's cluster time.
    pub cluster_time: ClusterTime,
    /// Unix time according to the voters: a majority of their wall clocks show this time or later.
    pub(crate) unix_time: Duration,
    /// Whether the estimate is based on the leader's clocks.
    ///
    /// If so, the estimate is never behind the leader's time, and at most one round trip ahead. Otherwise the estimate
    /// comes from this node's clocks, and may be far off.
    pub is_from_leader: bool,
}

impl TimeEstimate {
    /// Returns the times against which deadlines are checked.
    pub fn now(self) -> Now {
        Now { cluster_time: self.cluster_time, unix_ms: millis(self.unix_time) }
    }

    /// Returns whether `deadline` may have passed. Always `true` if the leader's time is unknown.
    pub fn may_have_passed(self, deadline: Deadline) -> bool {
        !self.is_from_leader || deadline.has_passed(self.now())
    }
}

/// Computes the result of Redis' `TIME` at `now`. `latest` is the time that the previous script saw.
///
/// If the wall clocks were set back, the result advances slowly from `latest` until they catch up.
fn script_time(now: TimeEstimate, latest: Option<ScriptTime>) -> ScriptTime {
    let log_time_ms = now.cluster_time.as_millis();
    let continued =
        |latest: ScriptTime| latest.unix_us + log_time_ms.saturating_sub(latest.log_time_ms) * SLOW_US_PER_MS;
    ScriptTime { unix_us: micros(now.unix_time).max(latest.map_or(0, continued)), log_time_ms }
}

impl Node {
    /// Returns the result of `TIME` for a Redis script. The time never goes backwards from one script to the next.
    pub fn script_time(&self, now: TimeEstimate) -> ScriptTime {
        script_time(now, self.store().script_time())
    }

    /// Returns how far Redis' `TIME` is ahead of the voters' clocks, or `None` if this node does not know those clocks.
    pub(crate) fn script_time_ahead(&self) -> Option<Duration> {
        let now = Some(self.time()).filter(|now| now.is_from_leader)?;
        Some(Duration::from_micros(self.script_time(now).unix_us).saturating_sub(now.unix_time))
    }

    /// Returns this node's estimate of the time.
    pub fn time(&self) -> TimeEstimate {
        match self.time_as_leader().or_else(|| self.raft().links().leader_time()) {
            Some(LeaderTime { log_time_ms, majority_us, .. }) => TimeEstimate {
                cluster_time: ClusterTime::from_millis(log_time_ms).max(self.store().cluster_time()),
                unix_time: Duration::from_micros(majority_us),
                is_from_leader: true,
            },
            None => TimeEstimate {
                cluster_time: self.cluster_clock().now(),
                unix_time: self.options().wall_clock.now(),
                is_from_leader: false,
            },
        }
    }

    /// Returns the approximate time until `deadline`.
    pub fn remaining(&self, deadline: impl Into<Deadline>) -> Duration {
        deadline.into().remaining(self.time().now())
    }

    /// Returns the median of the voters' wall clocks as a Unix time, or `None` if too few clocks are known. A majority
    /// of the clocks show this time or later.
    pub fn majority_time(&self) -> Option<Duration> {
        self.raft().majority_time(self.options().wall_clock.now())
    }

    /// Returns this node's clock readings, to be sent in a ping response.
    pub(crate) fn clocks(&self) -> Clocks {
        Clocks {
            wall_us: micros(self.options().wall_clock.now()),
            leader: self.time_as_leader(),
            has_seen_time_run: self.cluster_clock().phase() > Phase::Stopped,
        }
    }

    fn time_as_leader(&self) -> Option<LeaderTime> {
        let stamp = self.cluster_clock().stamp()?;
        let majority_us = micros(self.majority_time()?);
        Some(LeaderTime { term: stamp.term, log_time_ms: stamp.cluster_time.as_millis(), majority_us })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_scripts_slows_down_when_the_clocks_go_back() {
        let latest = Some(ScriptTime { unix_us: 50_000_000, log_time_ms: 1000 });
        let at = |cluster_ms, unix_seconds| {
            let (cluster_time, unix_time) = (ClusterTime::from_millis(cluster_ms), Duration::from_secs(unix_seconds));
            script_time(TimeEstimate { cluster_time, unix_time, is_from_leader: true }, latest).unix_us
        };
        assert_eq!([at(2000, 51), at(2000, 7), at(990, 49)], [51_000_000, 50_900_000, 50_000_000]);
    }
}
