//! Formats key-value pairs for output.
//!
//! In JSON, valid UTF-8 is written to the `key` and `value` fields. Binary data is written to `key_base64` and
//! `value_base64` instead. Binary keys can only be created through the etcd API.

use std::borrow::Cow;
use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;

use super::escape::is_unsafe;

/// JSON representation of a key, either as text or as base64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Key {
    /// A key that is valid UTF-8.
    #[serde(rename = "key")]
    Text(String),
    /// Any other key, in base64.
    #[serde(rename = "key_base64")]
    Bytes(String),
}

impl Key {
    /// Returns the key of `found`.
    pub fn of(found: &mokv_client::Pair) -> Self {
        if found.key_bytes.is_empty() {
            Self::Text(found.key.clone())
        } else {
            Self::Bytes(BASE64_STANDARD.encode(&found.key_bytes))
        }
    }
}

/// JSON representation of a key-value pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Pair {
    #[serde(flatten)]
    key: Key,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

impl Pair {
    /// Creates a pair without metadata.
    pub fn new(key: Key, value: &[u8]) -> Self {
        match std::str::from_utf8(value) {
            Ok(text) => Self { key, value: Some(text.to_owned()), value_base64: None },
            Err(_) => Self { key, value: None, value_base64: Some(BASE64_STANDARD.encode(value)) },
        }
    }
}

/// JSON representation of a key-value pair and its metadata.
#[derive(Debug, Serialize)]
pub struct Found {
    #[serde(flatten)]
    pair: Pair,
    revision: u64,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_id: Option<u64>,
    /// Approximate remaining TTL of the key, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    /// The key's absolute expiry time, in Unix milliseconds. Only set by `mokv get` and `mokv list`.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// The consistency level at which the read was served. Only set by `mokv get`.
    #[serde(skip_serializing_if = "Option::is_none")]
    served: Option<&'static str>,
}

impl Found {
    /// Sets the consistency level at which the read was served.
    pub fn served(self, level: &'static str) -> Self {
        Self { served: Some(level), ..self }
    }

    /// Adds the time at which the key expires.
    pub fn with_end(self, end: Option<SystemTime>) -> Self {
        Self { expires_at_ms: end.map(unix_millis), ..self }
    }

    /// Removes the value, for `--keys-only` output.
    pub(crate) fn without_value(self) -> Self {
        Self { pair: Pair { value: None, value_base64: None, ..self.pair }, ..self }
    }
}

impl From<mokv_client::Pair> for Found {
    fn from(found: mokv_client::Pair) -> Self {
        Self {
            pair: Pair::new(Key::of(&found), &found.value),
            revision: found.revision,
            create_revision: found.create_revision,
            mod_revision: found.mod_revision,
            version: found.version,
            lease_id: found.lease_id,
            ttl_ms: found.ttl.map(millis),
            expires_at_ms: None,
            served: None,
        }
    }
}

/// Returns `time` in milliseconds since 1970.
pub fn unix_millis(time: SystemTime) -> u64 {
    millis(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Converts a duration to milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a value for display on a single line. Binary values are shown as their length, e.g. `(2 bytes)`.
pub fn readable(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) => escaped(text, |_| false),
        Err(_) => format!("({} bytes)", value.len()),
    }
}

/// Prepares a value for standard output. Control characters are escaped on a terminal. For files and pipes, the bytes
/// are unchanged.
pub fn for_stdout(value: &[u8]) -> Cow<'_, [u8]> {
    if io::stdout().is_terminal() { Cow::Owned(printable(value).into_bytes()) } else { Cow::Borrowed(value) }
}

/// Escapes invalid UTF-8 and all control characters except newlines and tabs.
fn printable(value: &[u8]) -> String {
    let mut text = String::new();
    for chunk in value.utf8_chunks() {
        let valid = chunk.valid().replace("\r\n", "\n");
        text.push_str(&escaped(&valid, |c| matches!(c, '\n' | '\t')));
        text.push_str(&chunk.invalid().escape_ascii().to_string());
    }
    text
}

/// Escapes control characters and Unicode characters that change the text direction. Characters that match `is_kept`
/// are left unchanged.
fn escaped(text: &str, is_kept: impl Fn(char) -> bool) -> String {
    let escape = |c: char| if c.is_control() { c.escape_debug().collect() } else { c.escape_unicode().collect() };
    text.chars().flat_map(|c| if is_unsafe(c) && !is_kept(c) { escape(c) } else { vec![c] }).collect()
}

/// Formats a key for line-based output. A key that contains control characters or starts with `"` is printed as a JSON
/// string. This keeps the output unambiguous and prevents terminal escape injection.
pub fn line_key(key: &str) -> Cow<'_, str> {
    if !key.starts_with('"') && !key.contains(char::is_control) {
        return Cow::Borrowed(key);
    }
    let quoted = serde_json::Value::from(key).to_string();
    // Also escape the control characters that JSON serialization leaves unescaped.
    let escaped = quoted.chars().map(|c| if c.is_control() { format!("\\u{:04x}", u32::from(c)) } else { c.into() });
    Cow::Owned(escaped.collect())
}

/// Formats a pair's key like [`line_key`], but also handles binary keys by quoting them with escapes such as `\xff`.
/// JSON has no `\x` escape, so a binary key cannot be confused with a text key.
pub fn line_key_of(pair: &mokv_client::Pair) -> Cow<'_, str> {
    if pair.key_bytes.is_empty() { line_key(&pair.key) } else { line_key_of_bytes(&pair.key_bytes) }
}

/// Like [`line_key_of`], for a raw key.
pub fn line_key_of_bytes(key: &[u8]) -> Cow<'_, str> {
    str::from_utf8(key).map_or_else(|_| Cow::Owned(format!("\"{}\"", key.escape_ascii())), line_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(key: &str, value: &[u8]) -> String {
        serde_json::to_string(&Pair::new(Key::Text(key.into()), value)).expect("JSON")
    }

    #[test]
    fn text_stays_text_and_bytes_become_base64() {
        assert_eq!(line("a", b"1\n"), r#"{"key":"a","value":"1\n"}"#);
        assert_eq!(line("a", &[0xff, 0]), r#"{"key":"a","value_base64":"/wA="}"#);
        assert_eq!(line("a", b""), r#"{"key":"a","value":""}"#);
    }

    #[test]
    fn keys_are_quoted_unambiguously() {
        for plain in ["users/1", "grüße", "a b", "a\"b", "\\n"] {
            assert_eq!(line_key(plain), plain);
        }
        let table = [
            ("a\nb", r#""a\nb""#),
            (r#""a\nb""#, r#""\"a\\nb\"""#),
            ("\x1b[1m\0", r#""\u001b[1m\u0000""#),
            ("\u{9b}", r#""\u009b""#),
        ];
        for (key, shown) in table {
            assert_eq!(line_key(key), shown);
            assert_eq!(serde_json::from_str::<String>(shown).expect("JSON"), key);
        }
    }

    #[test]
    fn binary_keys_are_escaped() {
        let pair = mokv_client::Pair { key_bytes: vec![b'a', 0xff, b'"'].into(), ..mokv_client::Pair::default() };
        assert_eq!(line_key_of(&pair), r#""a\xff\"""#);
        assert_eq!(serde_json::to_string(&Key::of(&pair)).expect("JSON"), r#"{"key_base64":"Yf8i"}"#);
    }

    #[test]
    fn readable_values_are_single_line() {
        assert_eq!(readable("grüße\n\x1b[1m".as_bytes()), "grüße\\n\\u{1b}[1m");
        assert_eq!(readable(&[0xff, 0]), "(2 bytes)");
    }

    #[test]
    fn printable_keeps_newlines_and_escapes_control_characters() {
        let value = [b"a\tb\r\n\x1b[2J\x07", &[0xff, 0][..], "\u{202e}ü".as_bytes()].concat();
        assert_eq!(printable(&value), "a\tb\n\\u{1b}[2J\\u{7}\\xff\\0\\u{202e}ü");
    }
}
