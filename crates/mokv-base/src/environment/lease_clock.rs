//! The clock that measures read leases and promises.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Linux's monotonic clock stops while the machine is suspended, which would prolong a lease.
#[cfg(target_os = "linux")]
const SYSTEM: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const SYSTEM: ClockId = ClockId::Monotonic;

/// A clock that never goes back. Only the differences between its readings have a meaning.
#[derive(Debug, Clone, Copy)]
pub enum LeaseClock {
    /// The operating system's clock.
    System,
    /// A simulated clock that drifts.
    Simulated {
        /// The moment at which the clock showed zero.
        origin: Instant,
        /// The seconds that the clock counts in one second.
        rate: f64,
    },
}

impl LeaseClock {
    /// Reads the clock.
    pub fn now(self) -> Duration {
        match self {
            Self::System => {
                let now = clock_gettime(SYSTEM);
                Duration::from_secs(now.tv_sec.unsigned_abs()) + Duration::from_nanos(now.tv_nsec.unsigned_abs() as _)
            }
            Self::Simulated { origin, rate } => origin.elapsed().mul_f64(rate),
        }
    }
}
