//! Measures the processor time of a piece of work.
//!
//! Elapsed time alone would be wrong on a busy machine or under a container's CPU limit, where the operating system can
//! suspend a thread for many milliseconds.

use std::cell::Cell;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Minimum time between two samples of a thread's clock, because each takes a system call. Shorter work is measured by
/// the elapsed time alone.
const SAMPLE_INTERVAL: Duration = Duration::from_micros(250);

thread_local! {
    static LATEST: Cell<Option<Sample>> = const { Cell::new(None) };
}

/// The processor time that the current thread had used at some moment.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    used: Duration,
}

/// Measures work that stays on one thread.
#[derive(Debug)]
pub struct Stopwatch {
    pub began: Instant,
    /// The thread's processor time at `began`. It is `None` in a simulation.
    used_before: Option<Duration>,
}

impl Stopwatch {
    pub(super) fn start() -> Self {
        let began = Instant::now();
        let recent = LATEST.get().filter(|latest| began - latest.at < SAMPLE_INTERVAL);
        let sample = recent.unwrap_or_else(|| Sample { at: began, used: thread_time() });
        LATEST.set(Some(sample));
        // Assume that the thread has run since the sample, so that earlier work is never counted.
        Self { began, used_before: Some(sample.used + (began - sample.at)) }
    }

    /// Starts a stopwatch that follows only tokio's clock.
    pub(super) fn start_simulated() -> Self {
        Self { began: Instant::now(), used_before: None }
    }

    /// Returns the processor time used since the start.
    pub fn used(&self) -> Duration {
        let elapsed = self.began.elapsed();
        match self.used_before {
            Some(before) if elapsed >= SAMPLE_INTERVAL => elapsed.min(thread_time().saturating_sub(before)),
            _ => elapsed,
        }
    }
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORK: Duration = Duration::from_millis(20);

    fn work() {
        let end = thread_time() + WORK;
        while thread_time() < end {}
    }

    #[test]
    fn counts_only_the_work_since_the_start() {
        let earlier = Stopwatch::start();
        work();
        let later = Stopwatch::start();
        std::thread::park_timeout(WORK);
        assert!(earlier.used() >= WORK / 2, "{:?}", earlier.used());
        assert!(later.used() < WORK / 2, "{:?}", later.used());
    }
}
