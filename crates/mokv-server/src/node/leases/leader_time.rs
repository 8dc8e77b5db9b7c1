//! The leader's time, as each node knows it. It decides which keys have expired, and how long the others have left.

use std::time::Duration;

use mokv_proto::internal::{Clocks, LeaderTime};

use crate::node::Node;
use crate::store::{ClusterTime, Deadline, Now};
use crate::types::units::{micros, millis};

/// A node's estimate of the time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimeEstimate {
    pub(crate) cluster_time: ClusterTime,
    /// The Unix time that a majority of the voters have reached.
    pub(crate) unix_time: Duration,
    /// Whether the times come from the leader. They are then at most a round trip ahead of the leader's, and never
    /// behind. Otherwise they come from this node's own clocks, and may be far off.
    pub(crate) is_from_leader: bool,
}

impl TimeEstimate {
    pub(crate) fn now(self) -> Now {
        Now { cluster_time: self.cluster_time, unix_ms: millis(self.unix_time) }
    }

    /// Returns `false` only if it is certain that `deadline` has not passed.
    pub(crate) fn may_have_passed(self, deadline: Deadline) -> bool {
        !self.is_from_leader || deadline.has_passed(self.now())
    }
}

impl Node {
    /// Returns this node's estimate of the time.
    pub(crate) fn time(&self) -> TimeEstimate {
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

    /// Returns the Unix time that a majority of the voters have reached, if enough of their clocks are known.
    pub(in crate::node) fn majority_time(&self) -> Option<Duration> {
        self.raft().majority_time(self.options().wall_clock.now())
    }

    /// Returns the clocks for the answer to a ping.
    pub(in crate::node) fn clocks(&self) -> Clocks {
        Clocks { wall_us: micros(self.options().wall_clock.now()), leader: self.time_as_leader() }
    }

    fn time_as_leader(&self) -> Option<LeaderTime> {
        let stamp = self.cluster_clock().stamp()?;
        let majority_us = micros(self.majority_time()?);
        Some(LeaderTime { term: stamp.term, log_time_ms: stamp.cluster_time.as_millis(), majority_us })
    }
}
