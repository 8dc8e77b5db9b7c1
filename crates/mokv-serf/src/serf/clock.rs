//! Lamport clocks, which order messages without relying on wall-clock time.

use crate::wire::serf::LamportTime;

/// Received Lamport timestamps up to this value are always accepted.
///
/// A cluster never gets this far in normal operation. Even if a faulty peer pushes the clock to this value, the clock
/// can still advance 2^48 times.
const BELIEVED_MAX: LamportTime = LamportTime::MAX - (1 << 48);

/// Limits how far a suspiciously high timestamp can advance the clock. A timestamp above `BELIEVED_MAX` is rejected if
/// it is more than this far ahead of the local clock.
const LEAP_MAX: LamportTime = 1 << 20;

/// A monotonic Lamport clock that saturates instead of wrapping around.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Clock(LamportTime);

impl Clock {
    /// Creates a clock that starts at 1, as in HashiCorp's Serf.
    pub(super) fn new() -> Self {
        Self(1)
    }

    /// Returns the current Lamport time without advancing the clock.
    pub(super) fn time(self) -> LamportTime {
        self.0
    }

    /// Returns the timestamp for a new message and increments the clock.
    pub(super) fn advance(&mut self) -> LamportTime {
        let time = self.0;
        self.0 = time.saturating_add(1);
        time
    }

    /// Advances the clock past the timestamp of a received message.
    ///
    /// Returns `false` if the timestamp is implausibly high, in which case the caller must drop the message. Accepting
    /// such a timestamp could saturate the clock and permanently break message ordering.
    #[must_use]
    pub(super) fn witness(&mut self, time: LamportTime) -> bool {
        if time > BELIEVED_MAX && time.saturating_sub(self.0) > LEAP_MAX {
            return false;
        }
        if time >= self.0 {
            self.0 = time.saturating_add(1);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn clock_starts_at_one_and_increments() {
        let mut clock = Clock::new();
        assert_eq!((clock.advance(), clock.advance(), clock.time()), (1, 2, 3));
    }

    #[test]
    fn time_in_lower_half_of_range_is_accepted() {
        let mut clock = Clock::new();
        assert!(clock.witness(1 << 63));
        assert_eq!(clock.time(), (1 << 63) + 1);
    }

    #[test]
    fn large_jump_to_end_of_range_is_rejected() {
        let mut clock = Clock::new();
        assert!(!clock.witness(LamportTime::MAX));
        assert!(!clock.witness(BELIEVED_MAX + 1));
        assert_eq!(clock, Clock::new());

        assert!(clock.witness(BELIEVED_MAX));
        assert!(clock.witness(BELIEVED_MAX + LEAP_MAX), "a time close to the local clock should be accepted");
    }

    #[test]
    fn clock_saturates_at_maximum() {
        let mut clock = Clock(LamportTime::MAX);
        assert_eq!(clock.advance(), LamportTime::MAX);
        assert!(clock.witness(LamportTime::MAX));
        assert_eq!(clock.time(), LamportTime::MAX);
    }

    proptest! {
        /// The clock never goes backwards, and each new timestamp is greater than every timestamp accepted before.
        #[test]
        fn new_time_exceeds_all_witnessed_times(
            steps in prop::collection::vec(prop_oneof![
                Just(None),
                (0..1000_u64).prop_map(Some),
                (BELIEVED_MAX - 500..=LamportTime::MAX).prop_map(Some),
                any::<u64>().prop_map(Some),
            ], 0..200),
        ) {
            let mut clock = Clock::new();
            let mut latest = 0;
            for step in steps {
                let before = clock.time();
                match step {
                    None => {
                        prop_assert!(clock.advance() > latest);
                        latest = before;
                    }
                    Some(time) => {
                        if clock.witness(time) {
                            latest = latest.max(time);
                        } else {
                            prop_assert_eq!(clock.time(), before);
                            prop_assert!(time > BELIEVED_MAX);
                        }
                    }
                }
                prop_assert!(clock.time() >= before);
                prop_assert!(clock.time() > latest);
            }
        }
    }
}
