//! Size and time limits for requests.

use std::time::Duration;

/// Generous allowance, in bytes, for the encoding overhead of a message with one key-value pair.
const MESSAGE_OVERHEAD_BYTES: usize = 1 << 10;

/// Maximum response size that gRPC clients accept by default.
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// Maximum key size in bytes. Matches the limit of the original mökv implementation.
const KEY_BYTES_MAX: usize = 32 << 10;

/// Limits on client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a key, in bytes.
    pub key_bytes_max: usize,
    /// Maximum size of a value, in bytes. See also [`Limits::pair_bytes_max`].
    pub value_bytes_max: usize,
    /// Maximum size of a request, in bytes.
    pub request_bytes_max: usize,
    /// Maximum number of comparisons or operations in a transaction, including nested ones. This bounds how long a
    /// transaction holds the store lock.
    pub txn_operations_max: usize,
    /// Maximum duration of a request, even if the client sets a later deadline.
    pub request_timeout: Duration,
}

/// Error returned when a request field exceeds its size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too long: {bytes} bytes, at most {bytes_max} allowed")]
pub struct TooLong {
    /// The name of the field.
    pub field: &'static str,
    /// The size of the field.
    pub bytes: usize,
    /// The largest size that the field may have.
    pub bytes_max: usize,
}

impl TooLong {
    /// Fails if `bytes` exceeds `bytes_max`.
    pub fn check(field: &'static str, bytes: usize, bytes_max: usize) -> Result<(), Self> {
        if bytes <= bytes_max { Ok(()) } else { Err(Self { field, bytes, bytes_max }) }
    }
}

impl Limits {
    /// Checks the size limits for storing a key and its value: one limit for each, and one for their combined size.
    pub fn check_pair(&self, key_bytes: usize, value_bytes: usize) -> Result<(), TooLong> {
        TooLong::check("key", key_bytes, self.key_bytes_max)?;
        TooLong::check("value", value_bytes, self.value_bytes_max.min(self.pair_bytes_max().saturating_sub(key_bytes)))
    }

    /// Derives all limits from the maximum request size.
    pub fn of_request_bytes(request_bytes_max: usize) -> Self {
        let limits = Self {
            key_bytes_max: 0,
            value_bytes_max: 0,
            request_bytes_max,
            txn_operations_max: 128,
            request_timeout: Duration::from_secs(10),
        };
        let pair = limits.pair_bytes_max();
        Self { key_bytes_max: KEY_BYTES_MAX.min(pair), value_bytes_max: pair, ..limits }
    }

    /// Returns the maximum combined size of a key and its value. A pair of this size fits in both a request and a
    /// response.
    pub fn pair_bytes_max(&self) -> usize {
        self.request_bytes_max.saturating_sub(MESSAGE_OVERHEAD_BYTES)
    }

    /// Returns the maximum size, in bytes, of a response that contains multiple key-value pairs.
    pub fn answer_bytes_max(&self) -> usize {
        self.request_bytes_max.max(ANSWER_BYTES_MAX)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::of_request_bytes(4 << 20)
    }
}
