//! Parsers for human-readable durations, sizes and addresses. Their error messages describe the expected format.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use chrono::{DateTime, SecondsFormat};
pub use mokv_proto::duration::{parse_duration, write_duration};
use mokv_serf::wire::keyring::{Keyring, key_from_text};

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a duration to whole microseconds, saturating at `u64::MAX`.
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Formats a Unix time in milliseconds for messages, such as `2026-12-22T12:03:10.250Z`. The result is in UTC, so users
/// can pass it to `--at` in any time zone.
pub fn timestamp(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Parses a size in bytes, with an optional case-insensitive unit.
///
/// As in Kubernetes, units like `Ki` and `KiB` are powers of 1024, and units like `K` and `KB` are powers of 1000.
///
/// # Errors
///
/// Returns a message that shows valid sizes.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let ByteSize(bytes) = text.trim().parse().map_err(|_| {
        format!("invalid size {text:?}: use a number of bytes, or one with a unit, such as 512MiB, 512M or 2GiB")
    })?;
    match bytes {
        // 0 often means "no limit", which is the opposite of a tiny one.
        0 if text.contains(|c| matches!(c, '1'..='9')) => {
            Err(format!("size {text:?} is less than one byte: add a unit, such as MiB"))
        }
        // bytesize saturates on overflow.
        u64::MAX => Err(format!("size {text:?} is too large")),
        _ => Ok(bytes),
    }
}

/// Parses a boolean, accepting common spellings such as `true`, `yes`, `on` and `1`. Case is ignored.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" | "y" | "t" => Ok(true),
        "false" | "no" | "off" | "0" | "n" | "f" => Ok(false),
        _ => Err(format!("invalid boolean {text:?}: use true or false")),
    }
}

/// Parses a string that must not contain whitespace or control characters.
pub fn parse_word(text: &str) -> Result<String, String> {
    match text.chars().any(|c| c.is_whitespace() || c.is_control()) {
        true => Err(format!("{text:?} must not contain spaces or control characters")),
        false => Ok(text.to_owned()),
    }
}

/// Parses a port number between 1 and 65535.
pub fn parse_port(text: &str) -> Result<u16, String> {
    text.parse()
        .ok()
        .filter(|port| *port != 0)
        .ok_or_else(|| format!("{text:?} is not a valid port: use a number from 1 to 65535"))
}

/// A host name or IP address, and a port. IPv6 addresses are parsed and printed with brackets, but stored without them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// The host name or IP address.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "{text:?} is not a valid address: use host:port, such as 10.0.0.1:8401, [fd00::1]:8401 or db-0.local:8401"
            )
        };
        let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
        let port = parse_port(port).map_err(|reason| format!("in {text:?}, {reason}"))?;
        let host = parse_host(host).ok_or_else(wrong)?;
        Ok(Self { host: host.to_owned(), port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Validates a host and strips the brackets from an IPv6 address. Returns `None` if the host is invalid.
///
/// An empty host is valid and means all local addresses.
pub fn parse_host(text: &str) -> Option<&str> {
    if let Some(inner) = text.strip_prefix('[') {
        return inner.strip_suffix(']').filter(|address| address.parse::<std::net::Ipv6Addr>().is_ok());
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    text.chars().all(allowed).then_some(text)
}

/// Returns whether `host` is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|address: std::net::IpAddr| address.is_loopback())
}

/// A gossip encryption key. The key is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct EncryptKey(Keyring);

impl EncryptKey {
    /// Returns a keyring that contains only this key.
    pub fn into_keyring(self) -> Keyring {
        self.0
    }
}

impl fmt::Debug for EncryptKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EncryptKey(..)")
    }
}

impl FromStr for EncryptKey {
    type Err = String;

    /// Parses a base64-encoded key. The error never includes the input, because a mistyped key would reveal most of the
    /// secret.
    fn from_str(text: &str) -> Result<Self, String> {
        let keyring = key_from_text(mokv_tls::decode_text(text.as_bytes()).trim()).and_then(|key| Keyring::new([key]));
        keyring
            .map(Self)
            .map_err(|_| "invalid encryption key: expected 16, 24 or 32 bytes encoded as base64".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_binary_and_decimal_size_units() {
        let table =
            [("4096", 4096), ("0", 0), ("1KiB", 1024), ("512MiB", 512 << 20), ("2gib", 2 << 30), ("1 MB", 1_000_000)];
        let short = [("512M", 512_000_000), ("512Mi", 512 << 20), ("0.5GiB", 512 << 20), ("1.5k", 1500)];
        for (text, bytes) in table.into_iter().chain(short) {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "-1", "1MiBs", "1Mi2", "99999999999TiB"] {
            assert!(parse_size(text).is_err(), "{text:?} should be rejected");
        }
        assert!(parse_size("0.5").is_err() && parse_size("0.0") == Ok(0));
    }

    #[test]
    fn parses_common_boolean_spellings() {
        for (texts, meant) in
            [(["true", "True", "yes", "ON", "1"], true), (["false", "FALSE", "no", "off", "0"], false)]
        {
            texts.iter().for_each(|text| assert_eq!(parse_bool(text), Ok(meant), "{text}"));
        }
        for text in ["", "2", "maybe"] {
            assert!(parse_bool(text).is_err(), "{text:?} should be rejected");
        }
    }

    #[test]
    fn addresses_round_trip() {
        for text in ["127.0.0.1:8401", "[::1]:8401", "node-0.mokv.svc:1", ":8401", "0.0.0.0:65535"] {
            assert_eq!(text.parse::<HostPort>().expect(text).to_string(), text);
        }
        for text in
            ["", "8401", "host", "host:", "host:0", "host:65536", "::1:8401", "[::1:8401", "a b:1", "http://h:1"]
        {
            assert!(text.parse::<HostPort>().is_err(), "{text:?} should be rejected");
        }
    }

    #[test]
    fn parses_base64_keys_of_valid_lengths() {
        let key = |text: &str| text.parse::<EncryptKey>().map(|key| key.into_keyring().primary().to_vec());
        assert_eq!(key("AAECAwQFBgcICQoLDA0ODw=="), Ok((0..16).collect()));
        assert_eq!(key("AAECAwQFBgcICQoLDA0ODxAREhMUFRYX\n"), Ok((0..24).collect()));
        assert_eq!(key("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="), Ok((0..32).collect()));
        for text in ["", "AAEC", "AAECAwQFBgcICQoLDA0ODw", "AAECAwQFBgcICQoLDA0ODx==", "AAECAwQFBgcICQoLDA0OD!=="] {
            assert!(key(text).is_err(), "{text:?} should be rejected");
        }
        let complaint = "c2VjcmV0".parse::<EncryptKey>().expect_err("too short");
        assert!(!complaint.contains("c2Vj"), "{complaint}");
    }

    proptest! {
        #[test]
        fn parsers_never_panic(text in ".*") {
            drop((parse_duration(&text), parse_size(&text), text.parse::<HostPort>()));
        }

        #[test]
        fn whole_units_are_exact(number in 0..1u64 << 23) {
            prop_assert_eq!(parse_size(&format!("{number}TiB")), Ok(number << 40));
            prop_assert_eq!(parse_duration(&format!("{number}h")), Ok(Duration::from_secs(number * 3600)));
        }
    }
}
