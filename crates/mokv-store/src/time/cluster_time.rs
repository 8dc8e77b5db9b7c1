//! Cluster time, the only clock available to the state machine.
//!
//! The leader stamps each batch with the current cluster time, and the state machine keeps the highest value it has
//! seen. Deadlines therefore expire at the same log position on every node. Cluster time does not advance while there
//! is no leader, but catches up after a full stop or a restore (see `catch_up.rs`).

use std::fmt;
use std::ops::Add;
use std::time::Duration;

/// A point in cluster time, measured in milliseconds since the cluster was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterTime(u64);

impl ClusterTime {
    /// Creates a timestamp from the number of milliseconds since the cluster was created.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Returns the number of milliseconds since the cluster was created.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn saturating_duration_since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// Encodes an optional timestamp for protobuf, using 0 for `None`.
    pub(crate) fn to_wire(at: Option<Self>) -> u64 {
        at.map_or(0, |at| at.0)
    }

    /// Returns the deadline `ttl_ms` milliseconds after `self`. The result is never 0, because 0 means "no deadline".
    pub(crate) fn after(self, ttl_ms: u64) -> Self {
        Self(self.0.saturating_add(ttl_ms).max(1))
    }
}

impl Add<Duration> for ClusterTime {
    type Output = Self;

    /// Adds `duration`, rounded up to whole milliseconds so that deadlines never expire early.
    fn add(self, duration: Duration) -> Self {
        let millis = duration.as_nanos().div_ceil(1_000_000);
        Self(self.0.saturating_add(u64::try_from(millis).unwrap_or(u64::MAX)))
    }
}

impl fmt::Display for ClusterTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_up_to_milliseconds() {
        let at = ClusterTime::from_millis(5);
        assert_eq!(at + Duration::from_millis(2), ClusterTime::from_millis(7));
        assert_eq!(at + Duration::from_nanos(1), ClusterTime::from_millis(6));
        assert_eq!(at + Duration::MAX, ClusterTime::from_millis(u64::MAX));
        assert_eq!(at.saturating_duration_since(at + Duration::from_millis(2)), Duration::ZERO);
    }
}
