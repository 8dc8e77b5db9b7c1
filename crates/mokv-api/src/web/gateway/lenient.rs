//! Repairs requests that etcd's JSON gateway accepts although protobuf's JSON mapping does not.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value};

/// For each value of `Compare.target`, the field that holds the value to compare with.
const OPERANDS: [&str; 5] = ["version", "create_revision", "mod_revision", "value", "lease"];

/// Returns the repaired text of a request, or `None` if it does not begin with JSON.
///
/// Text after the request is dropped, as etcd does. If it may hold a second request, `None` is returned.
pub(super) fn repair(text: &[u8], kind: &MessageDescriptor) -> Option<Vec<u8>> {
    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<Value>();
    let mut request = values.next()?.ok()?;
    if text[values.byte_offset()..].contains(&b'{') {
        return None;
    }
    if request.is_null() {
        request = Map::new().into();
    }
    repair_message(request.as_object_mut()?, kind);
    serde_json::to_vec(&request).ok()
}

fn repair_message(fields: &mut Map<String, Value>, kind: &MessageDescriptor) {
    let field_of = |name: &str| kind.get_field_by_name(name).or_else(|| kind.get_field_by_json_name(name));
    // Some clients send every operand of a comparison. Keep the one that the target names.
    if let Some(operand) = operand_of(fields, kind) {
        let is_other = |field: FieldDescriptor| field.name() != operand && OPERANDS.contains(&field.name());
        fields.retain(|name, _| !field_of(name).is_some_and(is_other));
    }
    for (name, value) in fields {
        match (field_of(name), value) {
            (Some(field), Value::Array(items)) if field.is_list() => {
                items.iter_mut().for_each(|item| repair_value(item, &field.kind()));
            }
            (Some(field), value) => repair_value(value, &field.kind()),
            (None, _) => {}
        }
    }
}

/// Returns the name of the operand if the message is a comparison.
fn operand_of(fields: &Map<String, Value>, kind: &MessageDescriptor) -> Option<&'static str> {
    let target = kind.get_field_by_name("target").filter(|_| kind.name() == "Compare")?.kind();
    let number = match fields.get("target") {
        None | Some(Value::Null) => 0,
        Some(Value::String(name)) => target.as_enum()?.get_value_by_name(name)?.number().into(),
        Some(number) => number.as_i64()?,
    };
    OPERANDS.get(usize::try_from(number).ok()?).copied()
}

fn repair_value(value: &mut Value, kind: &Kind) {
    match (kind, &mut *value) {
        (Kind::Message(kind), Value::Object(fields)) => repair_message(fields, kind),
        // Many base64 encoders wrap their lines.
        (Kind::Bytes, Value::String(text)) => text.retain(|c| !matches!(c, '\r' | '\n')),
        (Kind::Bytes, Value::Array(numbers)) => {
            let bytes: Option<Vec<u8>> = numbers.iter().map(|number| u8::try_from(number.as_u64()?).ok()).collect();
            if let Some(bytes) = bytes {
                *value = STANDARD.encode(bytes).into();
            }
        }
        (Kind::Int64 | Kind::Uint64, Value::String(text)) => *text = text.trim().to_owned(),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::{METHODS, read, read_strictly};

    #[test]
    fn loose_requests_mean_the_same_as_strict_ones() {
        for (path, loose, strict) in [
            ("kv/put", r#"{"key":"YQ==\n","value":[98]} x"#, r#"{"key":"YQ==","value":"Yg=="}"#),
            ("kv/range", r#"{"key":"YQ==","limit":" 1"}"#, r#"{"key":"YQ==","limit":1}"#),
            ("cluster/member/list", "null", "{}"),
            (
                "kv/txn",
                r#"{"compare":[{"target":"MOD","version":0,"modRevision":7,"value":""}]}"#,
                r#"{"compare":[{"target":"MOD","mod_revision":7}]}"#,
            ),
        ] {
            let kind = METHODS[path].input();
            assert_eq!(
                read(loose.as_bytes(), kind.clone()).expect(loose),
                read_strictly(strict.as_bytes(), kind).expect(strict)
            );
        }
    }

    #[test]
    fn a_second_request_is_not_dropped() {
        assert!(read(br#"{"key":"YQ=="},{"key":"Yg=="}"#, METHODS["kv/put"].input()).is_err());
    }
}
