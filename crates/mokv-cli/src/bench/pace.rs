//! Scheduling of benchmark calls, either back to back or at a fixed rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// Minimum sleep time of the scheduler thread.
const TICK: Duration = Duration::from_micros(50);

/// When a caller begins its next call.
#[derive(Clone)]
pub(super) enum Pace {
    /// Each caller sends its next request as soon as it has received a response.
    Closed,
    /// Requests are sent at a fixed total rate.
    Fixed(Arc<Schedule>),
}

/// A schedule for sending requests at a fixed rate.
pub(super) struct Schedule {
    start: Instant,
    per_second: f64,
    /// Holds one permit for each request that is due but has not been sent yet.
    due: Semaphore,
    begun: AtomicU64,
}

impl Pace {
    /// Schedules `per_second` requests per second for `duration`. If `per_second` is `None`, requests are sent as fast
    /// as possible.
    pub(super) fn new(per_second: Option<u64>, start: Instant, duration: Duration) -> Self {
        let Some(per_second) = per_second else { return Self::Closed };
        let schedule =
            Schedule { start, per_second: per_second as f64, due: Semaphore::new(0), begun: AtomicU64::new(0) };
        let schedule = Arc::new(schedule);
        let shared = schedule.clone();
        // Use a thread, because tokio's timers fire up to 1 ms late, which would inflate the latencies.
        thread::spawn(move || shared.run(duration));
        Self::Fixed(schedule)
    }

    /// Waits until the next call is due, and returns its scheduled time. Latency is measured from that time, even if
    /// the call starts late. Returns `None` when the schedule has ended.
    pub(super) async fn next(&self) -> Option<Instant> {
        let Self::Fixed(schedule) = self else { return Some(Instant::now()) };
        schedule.due.acquire().await.ok()?.forget();
        let number = schedule.begun.fetch_add(1, Ordering::Relaxed);
        Some(schedule.start + Duration::from_secs_f64(number as f64 / schedule.per_second))
    }

    /// Returns the number of scheduled requests that were never sent because the clients could not keep up.
    pub(super) fn not_begun(&self) -> u64 {
        match self {
            Self::Closed => 0,
            Self::Fixed(schedule) => schedule.due.available_permits() as u64,
        }
    }
}

impl Schedule {
    fn run(&self, duration: Duration) {
        let mut released = 0;
        loop {
            let elapsed = self.start.elapsed();
            let due = (elapsed.min(duration).as_secs_f64() * self.per_second).ceil() as u64;
            self.due.add_permits(usize::try_from(due - released).unwrap_or(usize::MAX));
            released = due;
            if elapsed >= duration {
                return self.due.close();
            }
            let next = Duration::from_secs_f64(due as f64 / self.per_second).min(duration);
            thread::sleep(next.saturating_sub(self.start.elapsed()).max(TICK));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn late_calls_keep_their_scheduled_times() {
        let start = Instant::now() - Duration::from_secs(5);
        let pace = Pace::new(Some(4), start, Duration::from_secs(600));
        for ms in [0, 250, 500] {
            assert_eq!(pace.next().await, Some(start + Duration::from_millis(ms)));
        }
        assert!(pace.not_begun() >= 17);
    }

    #[tokio::test]
    async fn no_call_starts_early_and_all_calls_are_counted() {
        let pace = Pace::new(Some(80), Instant::now(), Duration::from_millis(125));
        let mut begun = 0;
        while let Some(at) = pace.next().await {
            assert!(Instant::now() >= at, "a call began before it was due");
            begun += 1;
        }
        assert_eq!(begun + pace.not_begun(), 10);
    }
}
