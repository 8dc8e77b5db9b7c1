//! Handles `POST /v1/txn`. The body is the JSON form of `TxnRequest` in `kv.proto`, with these conveniences:
//!
//! - `value` is plain text. Use `value_base64` for binary data.
//! - Operators can be written as symbols, such as `>` or `!=`.
//! - `if` and `else` are aliases for `compare` and `otherwise`.

use std::sync::LazyLock;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mokv_proto::PUBLIC_DESCRIPTORS;
use mokv_proto::api::{OpenSessionRequest, TxnRequest};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use serde_json::{Map, Value, json};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::codegen::http::request::Parts;

use super::caller::{Caller, check_is_json};
use super::problem::Problem;
use super::{HttpService, Web, json, respond};

static TXN: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(PUBLIC_DESCRIPTORS).expect("generated descriptors should be valid");
    pool.get_message_by_name("api.TxnRequest").expect("kv.proto should define TxnRequest")
});

pub(super) async fn run<S: HttpService>(
    caller: &Caller<S>,
    web: &Web,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    check_is_json(&head.headers)?;
    let body = caller.body(&web.node, "/api.KV/Txn", body).await?;
    let txn = parse(&body).map_err(Problem::invalid)?;
    let answer = caller.kv().txn(txn).await?.into_inner();
    Ok(respond(&json::txn(&answer)))
}

/// Handles `POST /v1/sessions`. Opens a session and returns the client ID to use in the `mokv-request` header.
pub(super) async fn open_session<S: HttpService>(caller: &Caller<S>) -> Result<Response<Body>, Problem> {
    let opened = caller.kv().open_session(OpenSessionRequest {}).await?.into_inner();
    Ok(respond(&json!({ "client_id": opened.client_id.to_string() })))
}

fn parse(body: &[u8]) -> Result<TxnRequest, String> {
    let value: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let message = DynamicMessage::deserialize(TXN.clone(), for_proto(value)).map_err(|error| error.to_string())?;
    TxnRequest::decode(&*message.encode_to_vec()).map_err(|error| error.to_string())
}

/// Rewrites the HTTP API's shorthand JSON as standard protobuf JSON.
fn for_proto(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(for_proto).collect(),
        Value::Object(fields) => Value::Object(fields.into_iter().map(field_for_proto).collect::<Map<_, _>>()),
        other => other,
    }
}

fn field_for_proto((name, value): (String, Value)) -> (String, Value) {
    match (name.as_str(), &value) {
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
        ("if", _) => ("compare".into(), for_proto(value)),
        ("else", _) => ("otherwise".into(), for_proto(value)),
        _ => (name, for_proto(value)),
    }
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
}
