//! The JSON Lines format written by `mokv export` and read by `mokv import`.
//!
//! Each line contains a key, its value, its remaining TTL and any absolute end. Keys attached to a lease are marked so
//! that an import can skip them, because no client would renew the lease afterwards.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::output::pair::{Key, Pair, millis, unix_millis};

/// The JSON object that `mokv export` writes for each key.
#[derive(Debug, Serialize)]
struct Written {
    #[serde(flatten)]
    pair: Pair,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_id: Option<u64>,
}

/// A key-value pair in the JSON format of `mokv export`, `mokv get`, `mokv list` or `consul kv export`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Read {
    key: Option<String>,
    /// The base64-encoded key. Used instead of `key` if the key is not valid UTF-8.
    key_base64: Option<String>,
    value: Option<Box<RawValue>>,
    value_base64: Option<String>,
    ttl_ms: Option<u64>,
    expires_at_ms: Option<u64>,
    lease_id: Option<u64>,
    /// Present only in Consul exports, where `value` is base64-encoded.
    flags: Option<u64>,
    #[serde(rename = "revision", alias = "namespace")]
    _revision: Option<IgnoredAny>,
    #[serde(rename = "create_revision", alias = "partition")]
    _create_revision: Option<IgnoredAny>,
    #[serde(rename = "mod_revision")]
    _mod_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "served")]
    _served: Option<IgnoredAny>,
}

/// The fields that tell the formats of an object apart.
#[derive(Debug, Deserialize)]
struct Kind<'a> {
    #[serde(borrow)]
    kvs: Option<Vec<&'a RawValue>>,
    #[serde(rename = "Key")]
    consul_key: Option<IgnoredAny>,
}

/// A key-value pair from an etcd JSON response. Both key and value are base64-encoded.
#[derive(Debug, Deserialize)]
struct EtcdPair {
    key: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    lease: u64,
}

/// A key-value pair from a Consul HTTP API response.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConsulPair {
    key: String,
    /// The base64-encoded value. Consul returns `null` for an empty value.
    value: Option<String>,
    flags: Option<u64>,
    modify_index: Option<IgnoredAny>,
}

/// A key-value pair parsed from an import file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Exported {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    /// The key's remaining TTL at the time of the export.
    pub(crate) ttl: Option<Duration>,
    /// The key's absolute end. It overrides `ttl`.
    pub(crate) end: Option<SystemTime>,
    /// Whether the key was attached to a lease when it was exported.
    pub(crate) is_leased: bool,
    /// Whether the pair had Consul's flags, which mökv does not store.
    pub(crate) has_flags: bool,
}

/// An error from parsing a line of an export file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LineError {
    #[error("not a JSON object with the fields \"key\" and either \"value\" or \"value_base64\": {0}")]
    Json(#[from] serde_json::Error),
    #[error("not a JSON object like {{\"key\": \"a\", \"value\": \"1\"}}")]
    NoObject,
    #[error("exactly one of \"value\" and \"value_base64\" is required")]
    Value,
    #[error("\"Value\" may be text or Consul's base64: name the fields \"key\", and \"value\" or \"value_base64\"")]
    MaybeConsul,
    #[error("the value is null: use \"\" for an empty value")]
    Null,
    #[error("the \"key\" field is missing")]
    NoKey,
    #[error("the object has both \"key\" and \"key_base64\": remove one")]
    TwoKeys,
    #[error("the key is not valid base64: {0}")]
    KeyBase64(base64::DecodeError),
    #[error("the TTL must be greater than 0: omit it if the key should not expire")]
    NoTime,
    #[error("the value is not valid base64: {0}")]
    Base64(#[from] base64::DecodeError),
}

/// Serializes a pair as one line of JSON, without a trailing newline.
pub(crate) fn line(pair: mokv_client::Pair, end: Option<SystemTime>) -> Result<String, serde_json::Error> {
    let (ttl_ms, lease_id) = (pair.ttl.map(millis), pair.lease_id);
    let expires_at_ms = end.map(unix_millis);
    serde_json::to_string(&Written { pair: Pair::new(Key::of(&pair), &pair.value), ttl_ms, expires_at_ms, lease_id })
}

/// Serializes only the key and value of a pair, so that older releases can import the line.
pub(crate) fn plain_line(pair: &mokv_client::Pair) -> Result<String, serde_json::Error> {
    serde_json::to_string(&Pair::new(Key::of(pair), &pair.value))
}

impl Exported {
    /// Creates a pair with no TTL or lease.
    pub(crate) fn lasting(key: String, value: Vec<u8>) -> Self {
        Self { key: key.into(), value, ttl: None, end: None, is_leased: false, has_flags: false }
    }

    pub(crate) fn expires(&self) -> bool {
        self.ttl.is_some() || self.end.is_some()
    }

    /// Returns whether the key's absolute expiry time has passed, according to this machine's clock.
    pub(crate) fn has_ended(&self) -> bool {
        self.end.is_some_and(|end| end <= SystemTime::now())
    }

    /// Parses one line of a JSON Lines file.
    pub(crate) fn parse(line: &[u8]) -> Result<Self, LineError> {
        // Require a JSON object, because serde would also deserialize the struct from an array.
        match line.trim_ascii_start().first() {
            Some(b'{') => Self::of(serde_json::from_slice(line)?),
            _ => Err(LineError::NoObject),
        }
    }

    /// Parses a JSON object: one pair in the format of mökv or Consul, or an etcd response with many pairs.
    pub(crate) fn of_json(item: &str) -> Vec<Result<Self, LineError>> {
        match serde_json::from_str(item) {
            _ if !item.starts_with('{') => vec![Err(LineError::NoObject)],
            Ok(Kind { kvs: Some(pairs), .. }) => pairs.into_iter().map(Self::of_etcd).collect(),
            Ok(Kind { consul_key: Some(_), .. }) => vec![Self::of_consul(item)],
            Ok(_) => vec![Self::parse(item.as_bytes())],
            Err(error) => vec![Err(error.into())],
        }
    }

    fn of_consul(item: &str) -> Result<Self, LineError> {
        let ConsulPair { key, value, flags, modify_index } = serde_json::from_str(item)?;
        // Other programs use `Key` and `Value` for plain text, and a word such as `test` is valid base64, too.
        if value.is_some() && flags.is_none() && modify_index.is_none() {
            return Err(LineError::MaybeConsul);
        }
        Ok(Self {
            has_flags: flags.is_some_and(|flags| flags != 0),
            ..Self::lasting(key, BASE64_STANDARD.decode(value.unwrap_or_default())?)
        })
    }

    fn of_etcd(item: &RawValue) -> Result<Self, LineError> {
        let EtcdPair { key, value, lease } = serde_json::from_str(item.get())?;
        let key = BASE64_STANDARD.decode(key.trim()).map_err(LineError::KeyBase64)?;
        Ok(Self { key, is_leased: lease != 0, ..Self::lasting(String::new(), BASE64_STANDARD.decode(value.trim())?) })
    }

    /// Returns the bytes to store for a JSON value: the content of a string, or else the JSON text as it was written.
    pub(crate) fn value_of(json: &RawValue) -> Result<Vec<u8>, LineError> {
        match json.get() {
            "null" => Err(LineError::Null),
            text if text.starts_with('"') => Ok(serde_json::from_str::<String>(text)?.into_bytes()),
            // Line breaks are only layout here, so a file saved on Windows gives the same value.
            text => Ok(text.replace("\r\n", "\n").into_bytes()),
        }
    }

    /// Decodes base64, ignoring surrounding whitespace.
    pub(crate) fn decode(encoded: &str) -> Result<Vec<u8>, String> {
        BASE64_STANDARD.decode(encoded.trim()).map_err(|error| LineError::from(error).to_string())
    }

    fn of(read: Read) -> Result<Self, LineError> {
        let Read { key, key_base64, value, value_base64, ttl_ms, expires_at_ms, lease_id, flags, .. } = read;
        let key = match (key, key_base64) {
            (Some(_), Some(_)) => return Err(LineError::TwoKeys),
            (None, Some(encoded)) => BASE64_STANDARD.decode(encoded).map_err(LineError::KeyBase64)?,
            (None, None) => return Err(LineError::NoKey),
            (Some(key), None) => key.into(),
        };
        let value = match (value, value_base64) {
            (Some(encoded), None) if flags.is_some() => BASE64_STANDARD.decode(Self::value_of(&encoded)?)?,
            (Some(json), None) => Self::value_of(&json)?,
            (None, Some(encoded)) => BASE64_STANDARD.decode(encoded)?,
            _ => return Err(LineError::Value),
        };
        let ttl = ttl_ms.map(Duration::from_millis);
        if ttl.is_some_and(|ttl| ttl.is_zero()) {
            return Err(LineError::NoTime);
        }
        let end = expires_at_ms.map(|unix_ms| UNIX_EPOCH + Duration::from_millis(unix_ms));
        let has_flags = flags.is_some_and(|flags| flags != 0);
        Ok(Self { key, value, ttl, end, is_leased: lease_id.is_some(), has_flags })
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::api::GetResponse;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejects_invalid_lines() {
        let bad = [
            "",
            "[]",
            "{",
            r#"{"key":"a"}"#,
            r#"{"value":"a"}"#,
            r#"{"key_base64":"!","value":"a"}"#,
            r#"{"key":"a","key_base64":"/w==","value":"a"}"#,
            r#"{"key":"a","value":null}"#,
            r#"{"key":"a","value":"1","value_base64":"MQ=="}"#,
            r#"{"key":"a","value_base64":"!"}"#,
            r#"{"key":"a","value":"1","ttl":5}"#,
            r#"{"key":"a","value":"1","ttl_ms":0}"#,
            r#"{"key":"a","value":"1"} {"key":"b","value":"1"}"#,
        ];
        for text in bad {
            assert!(Exported::parse(text.as_bytes()).is_err(), "{text:?} was taken");
        }
    }

    proptest! {
        #[test]
        fn pairs_round_trip(key in ".*", value: Vec<u8>, ttl_ms in 0..9_u64, lease_id in 0..3_u64, end_ms: Option<u64>) {
            let pair = GetResponse { key: key.clone(), value: value.clone().into(), ttl_ms, lease_id, ..GetResponse::default() };
            let end = end_ms.map(|end_ms| UNIX_EPOCH + Duration::from_millis(end_ms));
            let line = line(pair.into(), end).expect("JSON");
            prop_assert!(!line.contains('\n'));
            let ttl = (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms));
            let expected = Exported { key: key.into(), value, ttl, end, is_leased: lease_id > 0, has_flags: false };
            prop_assert_eq!(Exported::parse(line.as_bytes()).expect("a pair"), expected);
        }

        #[test]
        fn arbitrary_input_does_not_panic(line: Vec<u8>) {
            drop(Exported::parse(&line));
        }
    }
}
