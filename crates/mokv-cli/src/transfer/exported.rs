//! The JSON Lines format written by `mokv export` and read by `mokv import`.
//!
//! Each line contains a key, its value, its remaining TTL with the time of the export, and any absolute end. Keys
//! attached to a lease are marked so that an import can skip them, because no client would renew the lease afterwards.
//!
//! The first and the last line are marked so that an import can detect a truncated export. There is no header or
//! trailer, because other programs expect a pair on every line.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::output::pair::{Key, Pair, millis, unix_millis};

/// Plausible Unix times in milliseconds. A time in seconds or microseconds is outside this range.
const TIMES_MS: Range<u64> = 100_000_000_000..100_000_000_000_000;

/// The JSON object that `mokv export` writes for each key.
#[derive(Debug, Serialize)]
pub(crate) struct Written {
    #[serde(flatten)]
    pair: Pair,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    exported_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_id: Option<u64>,
    #[serde(rename = "line", skip_serializing_if = "Option::is_none")]
    edge: Option<Edge>,
}

/// Marks the first or the last pair of an export that has several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Edge {
    First,
    Last,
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
    exported_at_ms: Option<u64>,
    expires_at_ms: Option<u64>,
    lease_id: Option<u64>,
    #[serde(rename = "line")]
    edge: Option<Edge>,
    /// Present only in Consul exports, where `value` is base64-encoded.
    flags: Option<u64>,
    revision: Option<IgnoredAny>,
    mod_revision: Option<IgnoredAny>,
    #[serde(rename = "namespace")]
    _namespace: Option<IgnoredAny>,
    #[serde(rename = "create_revision", alias = "partition")]
    _create_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "served")]
    _served: Option<IgnoredAny>,
}

/// The fields that tell the formats of an object apart.
#[derive(Debug, Deserialize)]
struct Kind {
    header: Option<IgnoredAny>,
    kvs: Option<IgnoredAny>,
    #[serde(rename = "Key")]
    consul_key: Option<IgnoredAny>,
}

/// The response of etcd to a read. Its HTTP gateway writes numbers as strings.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct EtcdRange {
    #[serde(rename = "header")]
    _header: Option<IgnoredAny>,
    #[serde(default)]
    kvs: Vec<EtcdPair>,
    #[serde(default)]
    more: bool,
    /// The number of keys in the range, even if `kvs` has fewer.
    count: Option<Value>,
}

/// A key-value pair from an etcd JSON response. Both key and value are base64-encoded.
#[derive(Debug, Deserialize)]
struct EtcdPair {
    key: String,
    /// Missing if the value is empty, or if only the keys were requested.
    value: Option<String>,
    lease: Option<Value>,
}

/// A key-value pair from a Consul HTTP API response.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConsulPair {
    key: String,
    /// The base64-encoded value. Consul returns `null` for an empty value, and never omits the field.
    #[serde(deserialize_with = "Option::deserialize")]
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
    /// The time from which `ttl` counts. With `None`, it counts from the import.
    pub(crate) exported_at: Option<SystemTime>,
    /// The key's absolute end. It overrides `ttl`.
    pub(crate) end: Option<SystemTime>,
    /// Whether the key was attached to a lease when it was exported.
    pub(crate) is_leased: bool,
    /// Whether the pair had Consul's flags, which mökv does not store.
    pub(crate) has_flags: bool,
    pub(crate) edge: Option<Edge>,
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
    #[error(
        "this pair may be from etcd's \"kvs\", which holds base64: import etcdctl's whole output. If the key and the value \
         are text, remove \"mod_revision\""
    )]
    MaybeEtcd,
    #[error("not the output of `etcdctl get -w json`: {0}")]
    NoEtcdRange(serde_json::Error),
    #[error(
        "this etcd dump has no values: make it without --keys-only. If all values are really empty, use --from-etcd"
    )]
    KeysOnly,
    #[error("this etcd dump lacks keys of its range: make it without --limit and --count-only, or use --from-etcd")]
    Partial,
    #[error("{0} must be a Unix time in milliseconds, such as 1800000000000")]
    Time(&'static str),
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

impl Written {
    /// `now` is the time at which the pair was read.
    pub(crate) fn new(pair: &mokv_client::Pair, end: Option<SystemTime>, now: SystemTime) -> Self {
        Self {
            ttl_ms: pair.ttl.map(millis),
            exported_at_ms: (pair.ttl.is_some() && end.is_none()).then(|| unix_millis(now)),
            expires_at_ms: end.map(unix_millis),
            lease_id: pair.lease_id,
            ..Self::plain(pair)
        }
    }

    /// Keeps only the key and the value, for tools that know no other fields.
    pub(crate) fn plain(pair: &mokv_client::Pair) -> Self {
        let pair = Pair::new(Key::of(pair), &pair.value);
        Self { pair, ttl_ms: None, exported_at_ms: None, expires_at_ms: None, lease_id: None, edge: None }
    }

    /// Serializes the pair as one line of JSON, without a trailing newline.
    pub(crate) fn line(self, edge: Option<Edge>) -> Result<String, serde_json::Error> {
        serde_json::to_string(&Self { edge, ..self })
    }
}

/// Converts the Unix time in the field `name`.
pub(crate) fn unix_time(name: &'static str, unix_ms: Option<u64>) -> Result<Option<SystemTime>, LineError> {
    match unix_ms {
        Some(unix_ms) if !TIMES_MS.contains(&unix_ms) => Err(LineError::Time(name)),
        _ => Ok(unix_ms.map(|unix_ms| UNIX_EPOCH + Duration::from_millis(unix_ms))),
    }
}

/// Returns whether a number of etcd is greater than `limit`. Anything but a natural number counts as greater.
fn exceeds(number: Option<&Value>, limit: usize) -> bool {
    let parse = |number: &Value| number.as_u64().or_else(|| number.as_str()?.parse().ok());
    number.is_some_and(|number| parse(number).is_none_or(|number| number > limit as u64))
}

impl Exported {
    /// Creates a pair with no TTL or lease.
    pub(crate) fn lasting(key: String, value: Vec<u8>) -> Self {
        let key = key.into();
        Self { key, value, ttl: None, exported_at: None, end: None, is_leased: false, has_flags: false, edge: None }
    }

    pub(crate) fn expires(&self) -> bool {
        self.ttl.is_some() || self.end.is_some()
    }

    /// Returns what is left of the TTL at `now`. A clock that is behind the export's never lengthens it.
    pub(crate) fn ttl_at(&self, now: SystemTime) -> Option<Duration> {
        let age = self.exported_at.and_then(|exported_at| now.duration_since(exported_at).ok());
        self.ttl.map(|ttl| ttl.saturating_sub(age.unwrap_or_default()))
    }

    pub(crate) fn has_expired(&self, now: SystemTime) -> bool {
        self.end.map_or_else(|| self.ttl_at(now) == Some(Duration::ZERO), |end| end <= now)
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
            Ok(Kind { kvs: Some(_), .. } | Kind { header: Some(_), .. }) => Self::of_etcd_range(item),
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

    /// An error about the whole response comes first, so that an import from a pipe writes none of its pairs.
    fn of_etcd_range(item: &str) -> Vec<Result<Self, LineError>> {
        let EtcdRange { kvs, more, count, .. } = match serde_json::from_str(item) {
            Ok(range) => range,
            Err(error) => return vec![Err(LineError::NoEtcdRange(error))],
        };
        if !kvs.is_empty() && kvs.iter().all(|pair| pair.value.is_none()) {
            return vec![Err(LineError::KeysOnly)];
        }
        let partial = (more || exceeds(count.as_ref(), kvs.len())).then_some(Err(LineError::Partial));
        partial.into_iter().chain(kvs.into_iter().map(Self::of_etcd)).collect()
    }

    fn of_etcd(EtcdPair { key, value, lease }: EtcdPair) -> Result<Self, LineError> {
        let key = BASE64_STANDARD.decode(key.trim()).map_err(LineError::KeyBase64)?;
        let value = BASE64_STANDARD.decode(value.unwrap_or_default().trim())?;
        Ok(Self { key, is_leased: exceeds(lease.as_ref(), 0), ..Self::lasting(String::new(), value) })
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
        let Read { key, key_base64, value, value_base64, ttl_ms, lease_id, flags, edge, .. } = read;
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
        // The pairs that `mokv get` and `mokv list` print have a `revision`, and etcd's do not.
        let is_base64 = |bytes: &[u8]| BASE64_STANDARD.decode(bytes).is_ok();
        if read.mod_revision.is_some() && read.revision.is_none() && is_base64(&key) && is_base64(&value) {
            return Err(LineError::MaybeEtcd);
        }
        let ttl = ttl_ms.map(Duration::from_millis);
        if ttl.is_some_and(|ttl| ttl.is_zero()) {
            return Err(LineError::NoTime);
        }
        let exported_at = unix_time("exported_at_ms", read.exported_at_ms)?;
        let end = unix_time("expires_at_ms", read.expires_at_ms)?;
        let has_flags = flags.is_some_and(|flags| flags != 0);
        Ok(Self { key, value, ttl, exported_at, end, is_leased: lease_id.is_some(), has_flags, edge })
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
            r#"{"key":"a","value":"1","expires_at_ms":1800000000}"#,
            r#"{"key":"a","value":"1","ttl_ms":1,"exported_at_ms":1800000000}"#,
            r#"{"key":"a","value":"1"} {"key":"b","value":"1"}"#,
        ];
        for text in bad {
            assert!(Exported::parse(text.as_bytes()).is_err(), "{text:?} was taken");
        }
    }

    #[test]
    fn a_ttl_counts_from_the_export() {
        let at = |unix_ms| UNIX_EPOCH + Duration::from_millis(unix_ms);
        let parse = |more| Exported::parse(format!(r#"{{"key":"a","value":"1","ttl_ms":5000{more}}}"#).as_bytes());
        let pair = parse(r#","exported_at_ms":1800000000000"#).expect("a pair");
        for (now, left_ms) in [(1_700_000_000_000, 5000), (1_800_000_004_999, 1), (1_800_000_005_000, 0)] {
            let expected = (Some(Duration::from_millis(left_ms)), left_ms == 0);
            assert_eq!((pair.ttl_at(at(now)), pair.has_expired(at(now))), expected);
        }
        let undated = parse("").expect("a pair");
        assert_eq!(undated.ttl_at(at(1_900_000_000_000)), Some(Duration::from_secs(5)));
    }

    proptest! {
        #[test]
        fn pairs_round_trip(key in ".*", value: Vec<u8>, ttl_ms in 0..9_u64, lease_id in 0..3_u64, end_ms in prop::option::of(TIMES_MS)) {
            let pair = GetResponse { key: key.clone(), value: value.clone().into(), ttl_ms, lease_id, ..GetResponse::default() };
            let end = end_ms.map(|end_ms| UNIX_EPOCH + Duration::from_millis(end_ms));
            let (now, edge) = (UNIX_EPOCH + Duration::from_millis(TIMES_MS.start), Some(Edge::Last));
            let line = Written::new(&pair.into(), end, now).line(edge).expect("JSON");
            prop_assert!(!line.contains('\n'));
            let ttl = (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms));
            let exported_at = (ttl_ms > 0 && end.is_none()).then_some(now);
            let is_leased = lease_id > 0;
            let expected = Exported { key: key.into(), value, ttl, exported_at, end, is_leased, has_flags: false, edge };
            prop_assert_eq!(Exported::parse(line.as_bytes()).expect("a pair"), expected);
        }

        #[test]
        fn arbitrary_input_does_not_panic(line: Vec<u8>) {
            drop(Exported::parse(&line));
        }
    }
}
