//! Handles `POST /v1/txn`. The body is the JSON form of `TxnRequest` in `kv.proto`, with these conveniences:
//!
//! - `value` is plain text. Use `value_base64` for binary data.
//! - Operators can be written as symbols, such as `>` or `!=`.
//! - `if` and `else` are aliases for `compare` and `otherwise`.

use std::sync::LazyLock;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mokv_node::account::PARSE_SLOWDOWN;
use mokv_proto::PUBLIC_DESCRIPTORS;
use mokv_proto::api::{OpenSessionRequest, TxnRequest};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use serde_json::{Map, Value, json};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::codegen::http::request::Parts;

use super::caller::{HttpCaller, check_is_json};
use super::headers::request_id;
use super::parameters::Parameters;
use super::problem::Problem;
use super::{Web, json, respond};
use crate::call::http::Content;

static TXN: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(PUBLIC_DESCRIPTORS).expect("generated descriptors should be valid");
    pool.get_message_by_name("api.TxnRequest").expect("kv.proto should define TxnRequest")
});

pub(super) async fn run(caller: &HttpCaller, web: &Web, head: &Parts, body: Body) -> Result<Response<Body>, Problem> {
    check_is_json(&head.headers)?;
    Parameters::parse(head.uri.query(), &[])?;
    let id = request_id(&head.headers)?;
    let body = caller.body(&web.node, "/api.KV/Txn", body, Content::Json).await?;
    let mut txn =
        caller.budget().compute(body.len() * PARSE_SLOWDOWN, move || parse(&body)).await?.map_err(Problem::invalid)?;
    if id.zip(txn.request_id).is_some_and(|(of_header, of_body)| of_header != of_body) {
        return Err(Problem::invalid("the header mokv-request and the field request_id differ: send only one"));
    }
    txn.request_id = txn.request_id.or(id);
    let answer = caller.kv().txn(txn).await?.into_inner();
    caller.respond(move || json::txn(&answer)).await
}

/// Handles `POST /v1/sessions`. Opens a session and returns the client ID to use in the `mokv-request` header.
pub(super) async fn open_session(caller: &HttpCaller) -> Result<Response<Body>, Problem> {
    let opened = caller.kv().open_session(OpenSessionRequest {}).await?.into_inner();
    Ok(respond(&json!({ "client_id": opened.client_id.to_string() })))
}

fn parse(body: &[u8]) -> Result<TxnRequest, String> {
    let value: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    // The parser keeps only the last of two fields with the same name, which could drop a condition.
    if fields_in_text(body) != fields_in(&value) {
        return Err("an object has the same field twice".into());
    }
    let message = DynamicMessage::deserialize(TXN.clone(), for_proto(value)?).map_err(|error| error.to_string())?;
    TxnRequest::decode(&*message.encode_to_vec()).map_err(|error| error.to_string())
}

/// Counts the fields in valid JSON text: each has one colon outside of strings.
fn fields_in_text(json: &[u8]) -> usize {
    let (mut bytes, mut is_in_string, mut colons) = (json.iter(), false, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => is_in_string = !is_in_string,
            b':' if !is_in_string => colons += 1,
            _ => {}
        }
    }
    colons
}

fn fields_in(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(fields_in).sum(),
        Value::Object(fields) => fields.values().map(|value| 1 + fields_in(value)).sum(),
        _ => 0,
    }
}

/// Rewrites the HTTP API's shorthand JSON as standard protobuf JSON.
fn for_proto(value: Value) -> Result<Value, String> {
    match value {
        Value::Array(items) => items.into_iter().map(for_proto).collect(),
        Value::Object(fields) => {
            let mut rewritten = Map::new();
            for field in fields {
                let (name, value) = field_for_proto(field)?;
                if rewritten.insert(name.clone(), value).is_some() {
                    return Err(format!("{name} is given twice, under two of its names"));
                }
            }
            Ok(rewritten.into())
        }
        other => Ok(other),
    }
}

/// Returns whether a `set` says what its value is. Protobuf would read a missing or null value as an empty one.
fn has_value(set: &Value) -> bool {
    ["value", "value_base64"].iter().any(|name| !set[name].is_null())
        || ["keep_value", "keepValue"].iter().any(|name| set[name] == true)
}

fn field_for_proto((name, value): (String, Value)) -> Result<(String, Value), String> {
    Ok(match (name.as_str(), &value) {
        ("set", Value::Object(_)) if !has_value(&value) => {
            return Err("a set needs value or value_base64. To store an empty value, send \"value\": \"\"".into());
        }
        ("value", Value::String(text)) => (name, BASE64_STANDARD.encode(text).into()),
        ("value_base64", _) => ("value".into(), value),
        ("operator", Value::String(sign)) => {
            let operator = match sign.as_str() {
                "=" | "==" => "OPERATOR_EQUAL",
                "!=" => "OPERATOR_NOT_EQUAL",
                ">" => "OPERATOR_GREATER",
                "<" => "OPERATOR_LESS",
                other => other,
            };
            (name, operator.into())
        }
        ("if", _) => ("compare".into(), for_proto(value)?),
        ("else", _) => ("otherwise".into(), for_proto(value)?),
        _ => (name, for_proto(value)?),
    })
}

/// Parses the body of `POST /v1/txn`.
#[cfg(fuzzing)]
pub fn fuzz_txn_json(data: &[u8]) {
    drop(parse(data));
}

#[cfg(test)]
mod tests {
    use mokv_proto::api::compare::{Operator, Target};
    use mokv_proto::api::txn_op::Op;

    use super::*;

    #[test]
    fn shorthand_json_is_parsed() {
        let text = br#"{
            "if": [{"key": "a", "operator": ">", "mod_revision": 7}, {"key": "b", "value": "x"}],
            "then": [{"set": {"key": "a", "value": "1", "ttl_ms": 5000}}, {"set": {"key": "b", "value_base64": "/w=="}}],
            "else": [{"get": {"key": "a"}}]
        }"#;
        let txn = parse(text).expect("a transaction");
        assert_eq!(
            (txn.compare[0].operator(), &txn.compare[0].target),
            (Operator::Greater, &Some(Target::ModRevision(7)))
        );
        assert_eq!(txn.compare[1].target, Some(Target::Value("x".into())));
        let values = txn.then.iter().map(|op| match &op.op {
            Some(Op::Set(set)) => set.value.to_vec(),
            other => panic!("{other:?}"),
        });
        assert_eq!(values.collect::<Vec<_>>(), [b"1".to_vec(), vec![0xff]]);
        assert_eq!(txn.otherwise.len(), 1);
        let wrong = parse(br#"{"thn": []}"#).expect_err("a typing error");
        assert!(wrong.contains("thn"), "{wrong}");
    }

    #[test]
    fn set_must_have_exactly_one_value() {
        let parse = |more: &str| {
            parse(format!(r#"{{"else":[{{"txn":{{"then":[{{"set":{{"key":"a"{more}}}}}]}}}}]}}"#).as_bytes())
        };
        for more in ["", r#","value":null"#, r#","value_base64":null"#, r#","keep_value":false"#] {
            assert!(parse(more).is_err_and(|error| error.contains("needs value")), "{more}");
        }
        assert!(parse(r#","value":"1","value_base64":"Mg==""#).is_err_and(|error| error.contains("twice")));
        assert!(parse(r#","value":"1","value":"2""#).is_err_and(|error| error.contains("twice")));
        for more in [r#","value":"""#, r#","value":"\\\":""#, r#","keep_value":true"#] {
            parse(more).expect(more);
        }
    }
}
