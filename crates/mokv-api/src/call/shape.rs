//! Finds out how much memory a request will take when it is decoded, without decoding it.
//!
//! The size of a request says little about that. An empty operation has 2 bytes in protobuf and 3 in JSON, and takes
//! hundreds of bytes in memory.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Buf;
use mokv_node::Limits;
use mokv_proto::{ETCD_DESCRIPTORS, PUBLIC_DESCRIPTORS};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

/// Memory that one part of a request takes after it has been decoded and converted. A part is a nested message or an
/// item of a list.
pub(crate) const PART_BYTES: usize = 512;

/// Bytes counted for a field that is not a part, such as a number. This limits the time spent on decoding such fields.
const FIELD_BYTES: usize = 32;

/// Memory that one JSON value takes while it is being converted to protobuf.
const JSON_VALUE_BYTES: usize = 512;

/// prost refuses messages that are nested more deeply than this.
const DEPTH_MAX: usize = 100;

/// Returns the most memory that the parts of one request may take. That is enough for a transaction of `max-txn-ops`
/// comparisons and as many operations in each branch.
pub(crate) fn parts_bytes_max(limits: &Limits) -> usize {
    PART_BYTES * limits.txn_operations_max.max(2048) * 8
}

/// Identifies the type of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape(usize);

#[derive(Clone, Copy)]
enum Field {
    Message(Shape),
    /// A list of numbers, which may be packed into one field.
    Numbers,
    /// A list of strings or bytes.
    Texts,
}

#[derive(Default)]
struct Shapes {
    /// For each type of message, the fields that take memory of their own, with their numbers.
    fields: Vec<Vec<(u32, Field)>>,
    by_name: BTreeMap<String, Shape>,
    /// The request type of each gRPC path.
    by_path: BTreeMap<String, (Shape, MessageDescriptor)>,
}

static SHAPES: LazyLock<Shapes> = LazyLock::new(|| {
    let mut shapes = Shapes::default();
    for descriptors in [PUBLIC_DESCRIPTORS, ETCD_DESCRIPTORS] {
        let pool = DescriptorPool::decode(descriptors).expect("generated descriptors should be valid");
        for service in pool.services() {
            for method in service.methods() {
                let shape = shapes.add(&method.input());
                shapes.by_path.insert(format!("/{}/{}", service.full_name(), method.name()), (shape, method.input()));
            }
        }
    }
    shapes
});

impl Shapes {
    fn add(&mut self, message: &MessageDescriptor) -> Shape {
        if let Some(shape) = self.by_name.get(message.full_name()) {
            return *shape;
        }
        let shape = Shape(self.fields.len());
        self.fields.push(Vec::new());
        self.by_name.insert(message.full_name().to_owned(), shape);
        for field in message.fields() {
            let kind = match field.kind() {
                Kind::Message(nested) => Field::Message(self.add(&nested)),
                Kind::String | Kind::Bytes if field.is_list() => Field::Texts,
                _ if field.is_list() => Field::Numbers,
                _ => continue,
            };
            self.fields[shape.0].push((field.number(), kind));
        }
        shape
    }
}

/// Returns the protobuf descriptor of the request type for the gRPC method at `path`.
pub(super) fn request_type(path: &str) -> Option<MessageDescriptor> {
    SHAPES.by_path.get(path).map(|(_, descriptor)| descriptor.clone())
}

impl Shape {
    /// Returns the type of the requests of a gRPC method.
    pub(crate) fn of_request(path: &str) -> Option<Self> {
        SHAPES.by_path.get(path).map(|(shape, _)| *shape)
    }

    /// Returns the memory that the parts of `message` will take. Stops counting once that exceeds `bytes_max`, and at
    /// the first malformed field, where decoding will fail, too.
    pub(crate) fn parts_bytes(self, message: &[u8], bytes_max: usize) -> usize {
        let mut bytes = 0;
        self.count(message, DEPTH_MAX, bytes_max, &mut bytes);
        bytes
    }

    fn count(self, mut message: &[u8], depth: usize, bytes_max: usize, bytes: &mut usize) -> Option<()> {
        while !message.is_empty() && *bytes <= bytes_max {
            let (number, content) = next_field(&mut message)?;
            *bytes += match SHAPES.fields[self.0].iter().find(|(known, _)| *known == number) {
                Some((_, Field::Message(nested))) => {
                    nested.count(content, depth.checked_sub(1)?, bytes_max, bytes)?;
                    PART_BYTES
                }
                Some((_, Field::Numbers)) => PART_BYTES * content.len().max(1),
                Some((_, Field::Texts)) => PART_BYTES,
                None => FIELD_BYTES,
            };
        }
        Some(())
    }
}

/// Takes one field from the start of a protobuf message. Returns its number, and its content if it has a length.
fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire_type) = decode_key(message).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, message, DecodeContext::default()).ok()?;
        return Some((number, &[]));
    }
    let length = usize::try_from(decode_varint(message).ok()?).ok()?;
    let content = message.get(..length)?;
    message.advance(length);
    Some((number, content))
}

/// Returns the length of the longest run of whole fields at the start of `message` that stays within both limits. The
/// run has at least one field. A malformed rest belongs to the run, so that decoding reports it.
pub(crate) fn leading_fields(message: &[u8], fields_max: usize, bytes_max: usize) -> usize {
    let (mut rest, mut length) = (message, 0);
    for _ in 0..fields_max {
        let end = next_field(&mut rest).map_or(message.len(), |_| message.len() - rest.len());
        if length > 0 && end > bytes_max {
            break;
        }
        length = end;
        if length == message.len() {
            break;
        }
    }
    length
}

/// Follows JSON text as it arrives, to count its values and to find where the first one ends.
#[derive(Debug, Default)]
pub(crate) struct JsonShape {
    values: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl JsonShape {
    /// Reads more text. If an outermost object or array ends in it, stops there and returns the length read.
    pub(crate) fn read(&mut self, text: &[u8]) -> Option<usize> {
        let mut at = 0;
        while at < text.len() {
            if self.is_in_string && !self.is_escaped {
                at += memchr::memchr2(b'"', b'\\', &text[at..])?;
            }
            at += 1;
            match text[at - 1] {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                b'\\' => self.is_escaped = self.is_in_string,
                b',' => self.values += 1,
                b'{' | b'[' => (self.values, self.depth) = (self.values + 1, self.depth + 1),
                b'}' | b']' if self.depth <= 1 => {
                    self.depth = 0;
                    return Some(at);
                }
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
        }
        None
    }

    /// Returns the memory that the values read so far will take.
    pub(crate) fn parts_bytes(&self) -> usize {
        self.values * JSON_VALUE_BYTES
    }
}

/// Checks that a transaction has no operations that were not counted.
#[cfg(fuzzing)]
pub fn fuzz_request_shape(data: &[u8]) {
    use mokv_proto::api::{TxnRequest, txn_op};
    fn parts(txn: &TxnRequest) -> usize {
        let nested = txn.then.iter().chain(&txn.otherwise).map(|op| match &op.op {
            Some(txn_op::Op::Txn(nested)) => 1 + parts(nested),
            _ => 1,
        });
        txn.compare.len() + nested.sum::<usize>()
    }
    assert!(leading_fields(data, 3, 100) <= data.len());
    let counted = Shape::of_request("/api.KV/Txn").expect("a method").parts_bytes(data, usize::MAX) / PART_BYTES;
    assert!(<TxnRequest as prost::Message>::decode(data).map_or(0, |txn| parts(&txn)) <= counted);
}

#[cfg(test)]
mod tests {
    use mokv_proto::api::{GetRequest, PipelineOperation, PipelineRequest, TxnOp, TxnRequest, txn_op};
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    fn txn_parts(message: &[u8]) -> usize {
        Shape::of_request("/api.KV/Txn").expect("a method").parts_bytes(message, 100 * PART_BYTES) / PART_BYTES
    }

    #[test]
    fn nested_operations_are_counted_but_values_are_not() {
        let empty = |count| TxnRequest { then: vec![TxnOp::default(); count], ..TxnRequest::default() };
        let of = |op| TxnRequest { otherwise: vec![TxnOp { op: Some(op) }], ..TxnRequest::default() };
        assert_eq!(txn_parts(&empty(50).encode_to_vec()), 50);
        assert_eq!(txn_parts(&of(txn_op::Op::Txn(empty(50))).encode_to_vec()), 52);
        assert_eq!(txn_parts(&empty(1_000_000).encode_to_vec()), 101, "counting should stop at the limit");
        let key = String::from_utf8(empty(50).encode_to_vec()).expect("ASCII");
        assert_eq!(txn_parts(&of(txn_op::Op::Get(GetRequest { key, ..GetRequest::default() })).encode_to_vec()), 2);
    }

    #[test]
    fn unknown_group_does_not_hide_the_operations_after_it() {
        let operations = TxnRequest { then: vec![TxnOp::default(); 50], ..TxnRequest::default() }.encode_to_vec();
        let message = [&[15 << 3 | 3, 15 << 3 | 4][..], &operations].concat();
        assert_eq!((TxnRequest::decode(&*message).expect("valid").then.len(), txn_parts(&message)), (50, 50));
    }

    #[test]
    fn json_values_are_counted_outside_strings_only() {
        let text = br#" {"a": [{}, {}, 1], "b": "{[,\"}\\"} {"#;
        for cut in 0..text.len() - 2 {
            let mut shape = JsonShape::default();
            assert_eq!(shape.read(&text[..cut]), None);
            assert_eq!((shape.read(&text[cut..]), shape.values), (Some(text.len() - 2 - cut), 7), "cut at {cut}");
        }
    }

    proptest! {
        #[test]
        fn pieces_of_a_pipeline_hold_all_its_operations(numbers: Vec<u64>, fields_max in 1..9usize, bytes_max in 0..60usize) {
            let operations: Vec<_> =
                numbers.into_iter().map(|number| PipelineOperation { number, ..Default::default() }).collect();
            let message = PipelineRequest { operations: operations.clone() }.encode_to_vec();
            let (mut rest, mut found) = (&message[..], Vec::new());
            while !rest.is_empty() {
                let piece;
                (piece, rest) = rest.split_at(leading_fields(rest, fields_max, bytes_max));
                let decoded = PipelineRequest::decode(piece).expect("whole fields").operations;
                prop_assert!(decoded.len() == 1 || (decoded.len() <= fields_max && piece.len() <= bytes_max));
                found.extend(decoded);
            }
            prop_assert_eq!(found, operations);
        }
    }
}
