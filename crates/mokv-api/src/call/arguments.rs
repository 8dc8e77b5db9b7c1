//! Formats the arguments of an administrative call as text, so that the audit log shows what the call affected.

use std::sync::{Arc, OnceLock};

use itertools::Itertools;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, Value};

use super::shape;

/// Maximum number of characters to record per call. Large enough for the longest key.
const CHARS_MAX: usize = 64 << 10;

/// The arguments of one call, formatted for the audit log. Empty until the request has been read. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Arguments {
    request_type: MessageDescriptor,
    words: Arc<OnceLock<String>>,
}

impl Arguments {
    /// Prepares to record a call of the gRPC method at `path`. Returns `None` if the method is unknown.
    pub(crate) fn of_call(path: &str) -> Option<Self> {
        Some(Self { request_type: shape::request_type(path)?, words: Arc::default() })
    }

    /// Decodes `request` and records its fields. Ignores a malformed request, because the call fails anyway.
    pub(super) fn record(&self, request: &[u8]) {
        if let Ok(message) = DynamicMessage::decode(self.request_type.clone(), request) {
            self.words.get_or_init(|| fields(&message).chars().take(CHARS_MAX).collect());
        }
    }

    /// Returns the arguments as text, or `None` if the request is malformed or has not been read.
    pub(super) fn words(&self) -> Option<&str> {
        self.words.get().map(String::as_str)
    }
}

/// Lists the fields that are set, except passwords and their hashes.
fn fields(message: &DynamicMessage) -> String {
    let shown = message.fields().filter(|(field, _)| {
        !(matches!(field.kind(), Kind::String | Kind::Bytes) && field.name().to_lowercase().contains("password"))
    });
    shown.map(|(field, value)| format!("{}={}", field.name(), in_words(value, &field.kind()))).join(" ")
}

fn in_words(value: &Value, kind: &Kind) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::String(text) => format!("{text:?}"),
        Value::Bytes(bytes) => {
            str::from_utf8(bytes).map_or_else(|_| format!("\"{}\"", bytes.escape_ascii()), |text| format!("{text:?}"))
        }
        Value::EnumNumber(number) => {
            let known = kind.as_enum().and_then(|values| values.get_value(*number));
            known.map_or_else(|| number.to_string(), |known| known.name().into())
        }
        Value::Message(message) => format!("{{{}}}", fields(message)),
        Value::List(values) => format!("[{}]", values.iter().map(|value| in_words(value, kind)).join(", ")),
        Value::F32(_) | Value::F64(_) | Value::Map(_) => format!("{value:?}"),
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::auth::change_request::Change;
    use mokv_proto::auth::{ChangeRequest, SetPassword};
    use mokv_proto::cluster::SetPrefixRequest;
    use mokv_proto::etcd::etcdserverpb::AuthUserAddRequest;
    use prost::Message;

    use super::*;

    fn words(path: &str, request: &impl Message) -> String {
        let arguments = Arguments::of_call(path).expect("a method");
        arguments.record(&request.encode_to_vec());
        arguments.words().expect("a request").to_owned()
    }

    #[test]
    fn keys_and_limits_are_named() {
        let rule = SetPrefixRequest { prefix: b"a/\xff"[..].into(), max_keys: Some(0), ..SetPrefixRequest::default() };
        assert_eq!(words("/mokv.cluster.v1.Cluster/SetPrefix", &rule), r#"prefix="a/\xff" max_keys=0"#);
    }

    #[test]
    fn passwords_are_left_out_at_any_depth() {
        let add = AuthUserAddRequest {
            name: "ann".into(),
            password: "pw".into(),
            hashed_password: "hash".into(),
            options: None,
        };
        assert_eq!(words("/etcdserverpb.Auth/UserAdd", &add), r#"name="ann""#);
        let change = Change::SetPassword(SetPassword { password: "secret".into(), ..SetPassword::default() });
        assert_eq!(words("/mokv.auth.v1.Auth/Change", &ChangeRequest { change: Some(change) }), "set_password={}");
    }
}
