//! Lets the renewals of many slow streams share one log entry.
//!
//! A renewal is answered only when the log covers it, and a sync costs the same for one renewal as for hundreds. A
//! stream that has paused is in no hurry, so its renewals wait for the next tick of the wall clock. All nodes tick at
//! about the same time. A stream that renews without pause never waits, because that would limit its rate.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::environment::lock::Locked;

/// Interval between ticks, and so the longest wait. A stream has paused if it was silent for this long.
const TICK: Duration = Duration::from_millis(40);

/// A renewal waits only if its lease has at least this long to live.
pub(in crate::node) const REMAINING_MIN: Duration = Duration::from_secs(2);

/// Decides whether the renewals of one keep-alive stream wait for the next tick. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Pace(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The time of the latest request or response.
    active: Option<Instant>,
    /// The tick that the stream's renewals wait for.
    tick: Option<Instant>,
}

impl Pace {
    /// Returns the tick that a renewal may wait for, if any. `wall_time` is the time since the Unix epoch.
    pub(in crate::node) fn request(&self, now: Instant, wall_time: impl FnOnce() -> Duration) -> Option<Instant> {
        let mut state = self.0.locked();
        if state.active.replace(now).is_some_and(|active| now - active >= TICK) {
            let since_tick = Duration::from_micros((wall_time().as_micros() % TICK.as_micros()) as u64);
            state.tick = Some(now + (TICK - since_tick));
        }
        state.tick.filter(|tick| *tick > now)
    }

    /// Records that a renewal was answered.
    pub(in crate::node) fn answered(&self, now: Instant) {
        self.0.locked().active = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_renewals_after_a_pause_wait_for_the_tick() {
        let (pace, start) = (Pace::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let request = |ms| pace.request(at(ms), || Duration::from_millis(ms));
        assert_eq!(request(0), None, "a stream may serve a single renewal");
        pace.answered(at(100));
        assert_eq!(request(101), None, "the client sends without pause");
        assert_eq!((request(1010), request(1011)), (Some(at(1040)), Some(at(1040))));
        pace.answered(at(1041));
        assert_eq!(request(1060), None);
    }
}
