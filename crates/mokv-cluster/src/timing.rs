//! The timings that all work on the cluster's membership shares.

use std::time::Duration;

/// Interval at which a background task checks conditions that trigger no event, and its first delay after a failure.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// Interval at which work that someone waits for checks again, for example whether a change has become possible.
pub(crate) const POLL: Duration = Duration::from_millis(20);

/// Timeout for a question to another node. A healthy node responds much faster, even when it has to sync its disk.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a membership change that a background task makes. A later check completes it or plans it again.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
