//! Key expiry deadlines, and the clocks that they are checked against.

use std::time::Duration;

use super::cluster_time::ClusterTime;

/// The bit that marks a stored deadline as absolute. A relative deadline is never large enough to set this bit, because
/// a TTL is below 1000 years.
pub(crate) const ABSOLUTE: u64 = 1 << 62;

/// The time at which a key expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deadline {
    /// The cluster time at which a TTL expires. Cluster time pauses during an election.
    Relative(ClusterTime),
    /// A Unix time in milliseconds.
    Absolute(u64),
}

/// The current time, both as cluster time and as Unix time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Now {
    /// The time for relative deadlines.
    pub cluster_time: ClusterTime,
    /// The Unix time in milliseconds according to a majority of the voters' clocks, or 0 if it is unknown.
    pub unix_ms: u64,
}

impl Deadline {
    /// Decodes the field `deadline_ms`, in which 0 means that there is no deadline.
    pub fn from_wire(millis: u64) -> Option<Self> {
        match millis {
            0 => None,
            1..ABSOLUTE => Some(Self::Relative(ClusterTime::from_millis(millis))),
            ABSOLUTE.. => Some(Self::Absolute(millis - ABSOLUTE)),
        }
    }

    /// Encodes the deadline for the field `deadline_ms`.
    pub fn to_wire(self) -> u64 {
        match self {
            Self::Relative(time) => time.as_millis().max(1),
            Self::Absolute(unix_ms) => ABSOLUTE + unix_ms.clamp(1, ABSOLUTE),
        }
    }

    /// Returns the Unix time in milliseconds, or `None` for a relative deadline.
    pub fn unix_ms(self) -> Option<u64> {
        match self {
            Self::Relative(_) => None,
            Self::Absolute(unix_ms) => Some(unix_ms),
        }
    }

    /// Returns the time from `now` until the deadline, or zero if the deadline has passed.
    pub fn remaining(self, now: Now) -> Duration {
        match self {
            Self::Relative(time) => time.saturating_duration_since(now.cluster_time),
            Self::Absolute(unix_ms) => Duration::from_millis(unix_ms.saturating_sub(now.unix_ms)),
        }
    }

    /// Returns whether a key with this deadline has expired at `now`.
    pub fn has_passed(self, now: Now) -> bool {
        self.remaining(now).is_zero()
    }
}

impl From<ClusterTime> for Deadline {
    fn from(time: ClusterTime) -> Self {
        Self::Relative(time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_deadline_follows_its_own_clock() {
        let [relative, absolute] = [Deadline::Relative(ClusterTime::from_millis(50)), Deadline::Absolute(50)];
        let passed = |cluster_ms, unix_ms| {
            let now = Now { cluster_time: ClusterTime::from_millis(cluster_ms), unix_ms };
            [relative, absolute].map(|deadline| deadline.has_passed(now))
        };
        assert_eq!([passed(49, 49), passed(50, 0), passed(0, 50)], [[false, false], [true, false], [false, true]]);
        for deadline in [relative, absolute] {
            assert_eq!(Deadline::from_wire(deadline.to_wire()), Some(deadline));
        }
    }
}
