//! Converts protobuf messages to etcd's JSON, a few fields at a time.
//!
//! 64-bit integers become strings, and fields with default values are omitted.

use bytes::Bytes;
use prost::encoding::{decode_key, decode_varint};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use serde_json::Value;
use tonic::Status;

use crate::call::shape::leading_fields;

/// A nested message larger than this is converted field by field, too. Decoded, it would take many times its size.
const DECODED_BYTES_MAX: usize = 16 << 10;

const OPTIONS: SerializeOptions =
    SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(true).skip_default_fields(true);

/// A JSON object that is being written.
pub(super) struct Object {
    kind: MessageDescriptor,
    /// The number of the latest field, and whether it is a list.
    latest: Option<(u32, bool)>,
    /// The nested object that is being written, and the number of its protobuf bytes that have not arrived yet.
    open: Option<(Box<Object>, usize)>,
}

impl Object {
    pub(super) fn begin(kind: MessageDescriptor, text: &mut Vec<u8>) -> Self {
        text.push(b'{');
        Self { kind, latest: None, open: None }
    }

    /// Converts encoded protobuf `fields` to JSON and appends them to `text`.
    ///
    /// `fields` may end in the middle of a nested message, which the next call continues. All other fields must be
    /// complete. The items of a repeated field must be adjacent, which is how prost encodes them.
    pub(super) fn add(&mut self, mut fields: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
        while !fields.is_empty() {
            if let Some((object, missing)) = self.open.take() {
                self.add_nested(object, missing, fields.split_to(missing.min(fields.len())), text)?;
                continue;
            }
            let encoded = fields.split_to(leading_fields(&fields, 1, 0));
            let mut content = encoded.clone();
            let (number, _) = decode_key(&mut content).map_err(failed)?;
            let field = self.kind.get_field(number).ok_or_else(|| failed("the response has an unknown field"))?;
            self.name(field.name(), (number, field.is_list()), text);
            let Kind::Message(nested) = field.kind() else {
                self.add_plain(encoded, text)?;
                continue;
            };
            let length = decode_varint(&mut content).map_err(failed)? as usize;
            if length > DECODED_BYTES_MAX.min(content.len()) {
                self.add_nested(Box::new(Self::begin(nested, text)), length, content, text)?;
            } else {
                let message = DynamicMessage::decode(nested, content).map_err(failed)?;
                message
                    .serialize_with_options(&mut serde_json::Serializer::new(&mut *text), &OPTIONS)
                    .map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Appends `fields` to an incomplete nested object, and closes the object once all `missing` bytes have arrived.
    fn add_nested(
        &mut self,
        mut object: Box<Self>,
        missing: usize,
        fields: Bytes,
        text: &mut Vec<u8>,
    ) -> Result<(), Status> {
        let missing = missing - fields.len();
        object.add(fields, text)?;
        match missing {
            0 => object.end(text),
            _ => self.open = Some((object, missing)),
        }
        Ok(())
    }

    pub(super) fn end(self, text: &mut Vec<u8>) {
        text.extend_from_slice(if let Some((_, true)) = self.latest { b"]}" } else { b"}" });
    }

    /// Writes what comes before a value: a comma within a list, and otherwise the field's name.
    fn name(&mut self, name: &str, field: (u32, bool), text: &mut Vec<u8>) {
        match self.latest.replace(field) {
            Some(latest) if latest == field => return text.push(b','),
            Some((_, true)) => text.extend_from_slice(b"],"),
            Some((_, false)) => text.push(b','),
            None => {}
        }
        text.extend_from_slice(format!("\"{name}\":{}", if field.1 { "[" } else { "" }).as_bytes());
    }

    /// Writes a field that is not a message. A list of numbers is one field with many values.
    fn add_plain(&self, encoded: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
        let message = DynamicMessage::decode(self.kind.clone(), encoded).map_err(failed)?;
        let object = message.serialize_with_options(serde_json::value::Serializer, &OPTIONS).map_err(failed)?;
        let value = object.as_object().and_then(|fields| fields.values().next()).unwrap_or(&Value::Null);
        for (index, value) in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().enumerate() {
            text.extend((index > 0).then_some(b','));
            serde_json::to_writer(&mut *text, value).map_err(failed)?;
        }
        Ok(())
    }
}

fn failed(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

#[cfg(test)]
mod tests {
    use mokv_proto::ETCD_DESCRIPTORS;
    use mokv_proto::etcd::etcdserverpb::response_op::Response;
    use mokv_proto::etcd::etcdserverpb::{
        LeaseTimeToLiveResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
    };
    use mokv_proto::etcd::mvccpb::KeyValue;
    use prost::Message;
    use prost_reflect::DescriptorPool;

    use super::*;

    fn check(name: &str, message: &impl Message) {
        let kind =
            DescriptorPool::decode(ETCD_DESCRIPTORS).expect("descriptors").get_message_by_name(name).expect(name);
        let mut encoded = Bytes::from(message.encode_to_vec());
        let whole = DynamicMessage::decode(kind.clone(), encoded.clone()).expect("valid");
        let mut text = Vec::new();
        let mut object = Object::begin(kind, &mut text);
        while !encoded.is_empty() {
            object.add(encoded.split_to(leading_fields(&encoded, 3, usize::MAX)), &mut text).expect("whole fields");
        }
        object.end(&mut text);
        let expected = whole.serialize_with_options(serde_json::value::Serializer, &OPTIONS).expect("JSON");
        assert_eq!(serde_json::from_slice::<Value>(&text).expect("JSON"), expected);
    }

    #[test]
    fn json_in_pieces_equals_json_of_the_whole_message() {
        let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
        let kv = |bytes| KeyValue { key: "k".into(), value: vec![1; bytes].into(), version: 2, ..KeyValue::default() };
        let kvs = vec![kv(0), kv(2 * DECODED_BYTES_MAX), KeyValue::default(), kv(3)];
        let range = RangeResponse { header, kvs, more: true, count: 9 };
        check("etcdserverpb.RangeResponse", &range);
        check("etcdserverpb.RangeResponse", &RangeResponse::default());
        let responses = [range, RangeResponse::default()].map(Response::ResponseRange);
        let responses = responses.map(|response| ResponseOp { response: Some(response) }).to_vec();
        check("etcdserverpb.TxnResponse", &TxnResponse { header, succeeded: true, responses });
        let keys = vec!["a".into(), Bytes::new(), "b".into()];
        check(
            "etcdserverpb.LeaseTimeToLiveResponse",
            &LeaseTimeToLiveResponse { id: 1, ttl: -1, keys, ..Default::default() },
        );
    }
}
