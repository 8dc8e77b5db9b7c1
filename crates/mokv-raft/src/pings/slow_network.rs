//! Detects when the heartbeat interval is too short for the network's latency. Each heartbeat must complete before the
//! next one is due.

use std::time::Duration;

use tokio::time::Instant;

/// Number of consecutive slow round trips that trigger a warning. A single slow response does not indicate a slow
/// network.
const IN_A_ROW: u32 = 5;

/// Minimum interval between repeated warnings about a slow network.
const TOLD_AGAIN: Duration = Duration::from_secs(600);

/// Returns whether a round trip takes more than half of the heartbeat interval. The other half is left for the follower
/// to write to its disk.
pub(crate) fn is_slow(round_trip: Duration, heartbeat_interval: Duration) -> bool {
    round_trip > heartbeat_interval / 2
}

/// Detects a slow network by comparing round-trip times with the heartbeat interval.
#[derive(Debug)]
pub(crate) struct SlowNetwork {
    heartbeat_interval: Duration,
    slow: u32,
    told: Option<Instant>,
}

impl SlowNetwork {
    pub(crate) fn new(heartbeat_interval: Duration) -> Self {
        Self { heartbeat_interval, slow: 0, told: None }
    }

    /// Records the slowest round-trip time of one polling round. Returns `true` if the caller should log a warning.
    pub(crate) fn measured(&mut self, longest: Duration, now: Instant) -> bool {
        self.slow = if is_slow(longest, self.heartbeat_interval) { self.slow + 1 } else { 0 };
        let is_due = self.slow >= IN_A_ROW && self.told.is_none_or(|told| now - told >= TOLD_AGAIN);
        if is_due {
            self.told = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_periodically_only_about_sustained_latency() {
        let (mut network, begin) = (SlowNetwork::new(Duration::from_millis(150)), Instant::now());
        let mut told = |millis, count, at| {
            (0..count)
                .filter(|_| network.measured(Duration::from_millis(millis), begin + Duration::from_secs(at)))
                .count()
        };
        assert_eq!(told(200, IN_A_ROW - 1, 0), 0);
        assert_eq!(told(20, 1, 0), 0);
        assert_eq!(told(200, IN_A_ROW - 1, 0), 0, "a fast response should reset the count");
        assert_eq!(told(200, 100, 1), 1);
        assert_eq!(told(200, 100, 601), 1);
    }
}
