//! Delays lease renewals slightly, so that renewals from many idle keep-alive streams share one log entry.
//!
//! Every renewal must be synced to the log, and one sync costs the same for one renewal as for hundreds. A renewal on
//! an idle stream therefore waits until the wall clock reaches the next multiple of `TICK`. This makes all nodes send
//! their renewals at about the same time. Renewals on a busy stream never wait, because that would limit the stream's
//! rate.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use tokio::time::Instant;

/// Maximum delay of a renewal. Also the time without traffic after which a stream counts as idle.
const TICK: Duration = Duration::from_millis(40);

/// A renewal is never delayed if its lease expires sooner than this.
pub(crate) const REMAINING_MIN: Duration = Duration::from_secs(2);

/// Decides whether to delay the renewals of one keep-alive stream. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Pace(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The time of the latest request or response.
    active: Option<Instant>,
    /// The time until which this stream's renewals are delayed.
    tick: Option<Instant>,
}

impl Pace {
    /// Records a renewal request. Returns the time until which to delay it, or `None` to send it at once. `wall_time`
    /// returns the time since the Unix epoch.
    pub(crate) fn request(&self, now: Instant, wall_time: impl FnOnce() -> Duration) -> Option<Instant> {
        let mut state = self.0.locked();
        if state.active.replace(now).is_some_and(|active| now - active >= TICK) {
            let since_tick = Duration::from_micros((wall_time().as_micros() % TICK.as_micros()) as u64);
            state.tick = Some(now + (TICK - since_tick));
        }
        state.tick.filter(|tick| *tick > now)
    }

    /// Records that a renewal was answered.
    pub(crate) fn answered(&self, now: Instant) {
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
