//! The timings that all work on the cluster's membership shares.

use std::time::Duration;

/// Interval at which a background task checks conditions that trigger no event, and its first delay after a failure.
pub(crate) const TICK: Duration = Duration::from_millis(250);
