//! The times by which turns and cycles judge a step, which is one poll of a call.

use std::time::Duration;

/// Time that a connection may use in one turn.
pub const QUANTUM: Duration = Duration::from_millis(1);

/// Polls that take at least this long add up until their connection has to yield the CPU, however far apart they are.
/// Shorter polls are soon forgotten. Long polls can be far apart, because a thousand other connections may
/// run in between.
pub(super) const LONG_STEP: Duration = Duration::from_micros(250);

/// A connection is paused when it has used up its CPU time slice. Polls shorter than this do not count against the
/// slice or the cycle, so ordinary calls are rarely paused.
pub(super) const SHORT: Duration = Duration::from_micros(50);
