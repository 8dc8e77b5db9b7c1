//! Converts durations to the millisecond values used in the gRPC API.

use std::time::Duration;

/// Converts a duration to milliseconds, rounding up.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Converts a TTL to milliseconds. The result is at least 1, because the API treats 0 as "no TTL".
pub(crate) fn ttl_millis(ttl: Duration) -> u64 {
    millis(ttl).max(1)
}
