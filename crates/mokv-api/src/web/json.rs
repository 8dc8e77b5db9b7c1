//! Converts responses to JSON, using the same field names as `mokv get -o json`.
//!
//! Data that is not UTF-8 is base64-encoded in a field with the suffix `_base64`. IDs are strings, because JavaScript
//! cannot represent all 64-bit integers exactly.

use std::borrow::Cow;
use std::io;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mokv_proto::api::watch_event::Kind;
use mokv_proto::api::{
    DeleteRangeResponse, DeleteResponse, GetResponse, IncrementResponse, SetResponse, TxnResponse, TxnResult,
    WatchEvent, txn_result,
};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value, json};

/// Pairs of JSON field names: one for UTF-8 text and one for base64-encoded binary data.
const NAMES: [(&str, &str); 5] = [
    ("key", "key_base64"),
    ("value", "value_base64"),
    ("prefix", "prefix_base64"),
    ("start", "start_base64"),
    ("end", "end_base64"),
];

/// Encodes bytes as a JSON field. Uses `name` if the bytes are valid UTF-8, and `<name>_base64` otherwise.
pub(super) fn bytes(name: &str, bytes: &[u8]) -> (&'static str, Value) {
    let (name, text) = as_text(name, bytes);
    (name, text.into())
}

fn as_text<'a>(name: &str, bytes: &'a [u8]) -> (&'static str, Cow<'a, str>) {
    let (text, base64) = NAMES.iter().find(|(text, _)| *text == name).copied().unwrap_or(NAMES[1]);
    match std::str::from_utf8(bytes) {
        Ok(value) => (text, value.into()),
        Err(_) => (base64, BASE64_STANDARD.encode(bytes).into()),
    }
}

/// Appends `value` and then `end` to `text`.
///
/// Large JSON is measured first. A growing buffer would take up to three times its size, and escaping can already make
/// it six times as large as the data.
pub(super) fn append(text: &mut Vec<u8>, value: &impl Serialize, end: &str) {
    let begin = text.len();
    let mut start = Start { text, length: 0 };
    serde_json::to_writer(&mut start, value).expect("writing to memory cannot fail");
    let length = start.length;
    if length > Start::BYTES_MAX {
        text.truncate(begin);
        text.reserve_exact(length + end.len());
        serde_json::to_writer(&mut *text, value).expect("writing to memory cannot fail");
    }
    text.extend_from_slice(end.as_bytes());
}

/// A writer that keeps the start of its input, and counts all of it.
struct Start<'a> {
    text: &'a mut Vec<u8>,
    length: usize,
}

impl Start<'_> {
    const BYTES_MAX: usize = 512 << 10;
}

impl io::Write for Start<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.length += data.len();
        if self.length <= Self::BYTES_MAX {
            self.text.extend_from_slice(data);
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the key as bytes, whether or not it is valid UTF-8.
pub(super) fn key_of(pair: &GetResponse) -> &[u8] {
    if pair.key_bytes.is_empty() { pair.key.as_bytes() } else { &pair.key_bytes }
}

pub(super) fn pair(pair: &GetResponse, with_value: bool) -> Value {
    json!(Pair { pair, with_value })
}

/// A key with its metadata. Lists write it directly, which is several times faster than building a [`Value`].
struct Pair<'a> {
    pair: &'a GetResponse,
    with_value: bool,
}

impl Serialize for Pair<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (Self { pair, with_value }, mut fields) = (self, serializer.serialize_map(None)?);
        let value = (*with_value && !pair.value_omitted).then(|| as_text("value", &pair.value));
        for (name, text) in [Some(as_text("key", key_of(pair))), value].into_iter().flatten() {
            fields.serialize_entry(name, &text)?;
        }
        fields.serialize_entry("mod_revision", &pair.mod_revision)?;
        if pair.create_revision != 0 {
            fields.serialize_entry("create_revision", &pair.create_revision)?;
            fields.serialize_entry("version", &pair.version)?;
        }
        if pair.lease_id != 0 {
            fields.serialize_entry("lease_id", &format_args!("{}", pair.lease_id))?;
        }
        if pair.ttl_ms != 0 {
            fields.serialize_entry("ttl_ms", &pair.ttl_ms)?;
        }
        if pair.expires_at_ms != 0 {
            fields.serialize_entry("expires_at_ms", &pair.expires_at_ms)?;
        }
        fields.end()
    }
}

/// An object that has the pairs as `items`, followed by the fields of `rest`.
#[derive(serde::Serialize)]
pub(super) struct List {
    items: Items,
    #[serde(flatten)]
    rest: Value,
}

struct Items {
    pairs: Vec<GetResponse>,
    with_values: bool,
}

impl List {
    pub(super) fn new(pairs: Vec<GetResponse>, with_values: bool, rest: Value) -> Self {
        Self { items: Items { pairs, with_values }, rest }
    }
}

impl Serialize for Items {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.pairs.iter().map(|pair| Pair { pair, with_value: self.with_values }))
    }
}

/// Converts a watch event to JSON. The `type` field is either `put` or `delete`.
pub(super) fn change(event: &WatchEvent, with_values: bool) -> Value {
    let is_deletion = event.kind() == Kind::Delete;
    let mut fields = pair(event.pair.as_ref().unwrap_or(&GetResponse::default()), with_values && !is_deletion);
    fields["type"] = if is_deletion { "delete" } else { "put" }.into();
    fields
}

pub(super) fn written(set: &SetResponse) -> Value {
    let SetResponse { ok, revision, create_revision, version, previous, .. } = set;
    let mut fields = json!({ "ok": ok, "revision": revision, "create_revision": create_revision, "version": version });
    if let Some(previous) = previous {
        fields["previous"] = pair(previous, true);
    }
    fields
}

fn deleted(delete: &DeleteResponse) -> Value {
    let DeleteResponse { ok, existed, revision, previous, .. } = delete;
    let mut fields = json!({ "ok": ok, "existed": existed, "revision": revision });
    if let Some(previous) = previous {
        fields["previous"] = pair(previous, true);
    }
    fields
}

pub(super) fn incremented(
    IncrementResponse { value, revision, create_revision, version }: &IncrementResponse,
) -> Value {
    json!({ "value": value, "revision": revision, "create_revision": create_revision, "version": version })
}

pub(super) fn deleted_range(DeleteRangeResponse { deleted, revision }: &DeleteRangeResponse) -> Value {
    json!({ "deleted": deleted, "revision": revision })
}

pub(super) fn txn(answer: &TxnResponse) -> Value {
    let results = answer.results.iter().map(result).collect::<Vec<_>>();
    let mut fields = json!({ "succeeded": answer.succeeded, "revision": answer.revision, "results": results });
    if answer.truncated {
        fields["truncated"] = true.into();
    }
    fields
}

fn result(result: &TxnResult) -> Value {
    match &result.result {
        Some(txn_result::Result::Set(set)) => json!({ "set": written(set) }),
        Some(txn_result::Result::Delete(delete)) => json!({ "delete": deleted(delete) }),
        Some(txn_result::Result::DeleteRange(delete)) => json!({ "delete_range": deleted_range(delete) }),
        Some(txn_result::Result::Get(get)) => json!({ "get": get.pair.as_ref().map(|found| pair(found, true)) }),
        Some(txn_result::Result::List(list)) => {
            let pairs = list.pairs.iter().map(|found| pair(found, true)).collect::<Vec<_>>();
            json!({ "list": { "pairs": pairs, "more": list.more } })
        }
        Some(txn_result::Result::Txn(nested)) => json!({ "txn": txn(nested) }),
        None => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_json_takes_no_more_memory_than_its_length() {
        let (value, mut text) = (json!(["\u{1}".repeat(Start::BYTES_MAX)]), b"data: ".to_vec());
        append(&mut text, &value, "\n");
        assert_eq!((&text, text.capacity()), (&format!("data: {value}\n").into_bytes(), text.len()));
    }

    #[test]
    fn binary_data_is_base64_and_ids_are_strings() {
        let found = GetResponse {
            key: "a".into(),
            value: vec![0xff].into(),
            mod_revision: 7,
            lease_id: u64::MAX,
            ..GetResponse::default()
        };
        let shown = pair(&found, true);
        assert_eq!((&shown["key"], &shown["value_base64"]), (&json!("a"), &json!("/w==")));
        assert_eq!((&shown["lease_id"], &shown["mod_revision"]), (&json!("18446744073709551615"), &json!(7)));
        assert_eq!(pair(&found, false).get("value_base64"), None);
        let found = GetResponse { key_bytes: vec![0xfe].into(), ..GetResponse::default() };
        assert_eq!(pair(&found, true)["key_base64"], "/g==");
    }
}
