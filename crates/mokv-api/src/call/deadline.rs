//! Computes server-side deadlines from client timeouts.

use std::time::Duration;

use tokio::time::Instant;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::metadata::MetadataMap;

const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The server reserves `1 / ANSWER_PART` of the client's timeout for sending the response. Without this margin, the
/// client would time out before receiving the server's more specific error.
const ANSWER_PART: u32 = 10;

/// Maximum time reserved for sending the response. This is enough even on a busy machine.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(200);

/// Returns the deadline for a call, based on the client's timeout but at most `max` from now. Uses `max` if the client
/// set no timeout.
pub(crate) fn of_call(metadata: &MetadataMap, max: Duration) -> Instant {
    Instant::now() + caller_timeout(metadata.as_ref()).map_or(max, |timeout| max.min(answer_before(timeout)))
}

/// Returns the deadline for a pipelined operation, at most `max` from now. A `timeout_ms` of 0 means that the client
/// set no timeout.
pub(crate) fn of_operation(timeout_ms: u32, max: Duration) -> Instant {
    let timeout = Duration::from_millis(timeout_ms.into());
    Instant::now() + if timeout.is_zero() { max } else { max.min(answer_before(timeout)) }
}

/// Returns a deadline based on the client's timeout, if it set one. No upper limit is applied, because streams may run
/// indefinitely.
pub(crate) fn of_caller(metadata: &MetadataMap) -> Option<Instant> {
    caller_timeout(metadata.as_ref()).map(|timeout| Instant::now() + answer_before(timeout))
}

fn answer_before(timeout: Duration) -> Duration {
    timeout - ANSWER_TIME_MAX.min(timeout / ANSWER_PART)
}

/// Parses the `grpc-timeout` header, which consists of up to 8 digits and a unit. A malformed value is ignored, as in
/// tonic.
pub(crate) fn caller_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(GRPC_TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(timeout: &'static str) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", timeout.parse().expect("ascii"));
        metadata
    }

    #[test]
    fn timeouts_are_read_as_grpc_defines_them() {
        for (text, timeout) in [
            ("2H", Some(Duration::from_secs(7200))),
            ("3M", Some(Duration::from_secs(180))),
            ("99999999S", Some(Duration::from_secs(99_999_999))),
            ("250m", Some(Duration::from_millis(250))),
            ("5u", Some(Duration::from_micros(5))),
            ("0n", Some(Duration::ZERO)),
            ("100000000S", None),
            ("5", None),
            ("m", None),
            ("+5m", None),
            ("5x", None),
            ("", None),
        ] {
            assert_eq!(caller_timeout(metadata(text).as_ref()), timeout, "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn server_deadline_precedes_client_deadline() {
        let now = Instant::now();
        let max = Duration::from_secs(10);
        assert_eq!(of_call(&MetadataMap::new(), max), now + max);
        assert_eq!(of_call(&metadata("1H"), max), now + max);
        assert_eq!(of_call(&metadata("4S"), max), now + Duration::from_millis(3800));
        assert_eq!(of_call(&metadata("100m"), max), now + Duration::from_millis(90));
        assert_eq!(of_operation(0, max), now + max);
        assert_eq!(of_operation(4000, max), now + Duration::from_millis(3800));
        assert_eq!(of_operation(100, max), now + Duration::from_millis(90));
        assert_eq!(of_operation(u32::MAX, max), now + max);
        assert_eq!(of_caller(&MetadataMap::new()), None);
        assert_eq!(of_caller(&metadata("1H")), Some(now + Duration::from_secs(3600) - ANSWER_TIME_MAX));
    }
}
