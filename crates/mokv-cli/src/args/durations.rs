//! Parsers for duration arguments that must not be zero. Zero means "never" in server settings, but here it would mean
//! "immediately".

use std::time::Duration;

use mokv_base::types::units::parse_duration;

/// Parses a key's TTL. Zero is rejected, because the key would expire immediately.
pub fn parse_ttl(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => {
            Err("a TTL of 0 would delete the key immediately. To keep the key, use `mokv set` without --ttl, or \
             `mokv ttl KEY none`. To delete it, use `mokv delete KEY`"
                .into())
        }
        ttl => Ok(ttl),
    }
}

/// Parses a request timeout. Zero is rejected, because every request would time out.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => Err("the timeout must be greater than 0. For a long wait, use a value such as 1h".into()),
        timeout => Ok(timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_zero_ttl_and_timeout() {
        assert_eq!(parse_ttl("1500ms"), Ok(Duration::from_millis(1500)));
        assert!(parse_ttl("0.0001ms").is_err() && parse_timeout("0.0001ms").is_err());
        for zero in ["0", "0s", "0ms", "0.0ms"] {
            let error = parse_ttl(zero).expect_err(zero);
            assert!(error.contains("mokv ttl KEY none") && error.contains("mokv delete KEY"), "{error}");
            assert!(parse_timeout(zero).is_err());
        }
    }
}
