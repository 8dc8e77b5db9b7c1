//! Exponential backoff for retries.

use std::time::Duration;

/// An exponential backoff. The delay doubles after each attempt, up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a backoff whose delay starts at `min` and is capped at `max`.
    pub fn new(min: Duration, max: Duration) -> Self {
        Self { next: min, max }
    }

    /// Returns the delay before the next attempt, and doubles the delay for the attempt after that.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = self.max.min(2 * pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_maximum() {
        let mut backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(15));
        let millis: Vec<u128> = (0..40).map(|_| backoff.pause().as_millis()).collect();
        assert_eq!(millis[..8], [250, 500, 1000, 2000, 4000, 8000, 15_000, 15_000]);
        assert_eq!(millis[39], 15_000);
    }
}
