//! A borrowed key-value pair, encoded in the same way as the protobuf message `internal::Pair`.
//!
//! The generated protobuf type owns its key and value, which costs an allocation or a reference count for each.
//! Snapshots hold millions of pairs, so they are written and loaded through [`PairRef`] instead.

use mokv_proto::internal;
use prost::DecodeError;
use prost::encoding::{
    DecodeContext, WireType, check_wire_type, decode_key, decode_varint, encode_key, encode_varint, encoded_len_varint,
    key_len, skip_field,
};

use super::meta::{Ends, Meta};

// The field numbers of `Pair` in `command.proto`.
const KEY: u32 = 1;
const VALUE: u32 = 2;
const CREATE_REVISION: u32 = 3;
const MOD_REVISION: u32 = 4;
const VERSION: u32 = 5;
const LEASE_ID: u32 = 6;
const DEADLINE_MS: u32 = 7;

/// A borrowed key and value, with their metadata.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PairRef<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) meta: Meta,
}

impl<'a> PairRef<'a> {
    /// Decodes a pair that is preceded by its length, and advances `input` past it.
    pub fn decode_length_delimited(input: &mut &'a [u8]) -> Result<Self, DecodeError> {
        let fields = &mut take_bytes(WireType::LengthDelimited, input)?;
        let mut pair = Self::default();
        while !fields.is_empty() {
            let (field, wire_type) = decode_key(fields)?;
            match field {
                KEY => pair.key = take_bytes(wire_type, fields)?,
                VALUE => pair.value = take_bytes(wire_type, fields)?,
                CREATE_REVISION => pair.meta.create_revision = take_number(wire_type, fields)?,
                MOD_REVISION => pair.meta.mod_revision = take_number(wire_type, fields)?,
                VERSION => pair.meta.version = take_number(wire_type, fields)?,
                LEASE_ID => pair.meta.ends.lease_id = take_number(wire_type, fields)?,
                DEADLINE_MS => pair.meta.ends.deadline_ms = take_number(wire_type, fields)?,
                _ => skip_field(wire_type, field, fields, DecodeContext::default())?,
            }
        }
        Ok(pair)
    }

    /// Returns the number of bytes that [`PairRef::encode`] appends.
    pub fn encoded_len(&self) -> usize {
        let bytes = self.bytes().map(|(field, bytes)| varint_field_len(field, bytes.len() as u64) + bytes.len());
        let numbers = self.numbers().map(|(field, number)| varint_field_len(field, number));
        bytes.sum::<usize>() + numbers.sum::<usize>()
    }

    /// Appends the encoded pair to `output`, without a length prefix.
    pub fn encode(&self, output: &mut Vec<u8>) {
        for (field, bytes) in self.bytes() {
            encode_key(field, WireType::LengthDelimited, output);
            encode_varint(bytes.len() as u64, output);
            output.extend_from_slice(bytes);
        }
        for (field, number) in self.numbers() {
            encode_key(field, WireType::Varint, output);
            encode_varint(number, output);
        }
    }

    /// Iterates over the byte fields. Skips empty ones, because protobuf does not encode default values.
    fn bytes(&self) -> impl Iterator<Item = (u32, &'a [u8])> {
        [(KEY, self.key), (VALUE, self.value)].into_iter().filter(|(_, bytes)| !bytes.is_empty())
    }

    /// Iterates over the integer fields. Skips zeros, because protobuf does not encode default values.
    fn numbers(&self) -> impl Iterator<Item = (u32, u64)> {
        let Meta { create_revision, mod_revision, version, ends } = self.meta;
        let fields = [
            (CREATE_REVISION, create_revision),
            (MOD_REVISION, mod_revision),
            (VERSION, version),
            (LEASE_ID, ends.lease_id),
            (DEADLINE_MS, ends.deadline_ms),
        ];
        fields.into_iter().filter(|(_, number)| *number != 0)
    }
}

impl<'a> From<&'a internal::Pair> for PairRef<'a> {
    fn from(pair: &'a internal::Pair) -> Self {
        // List every field, so that adding one to the message causes a compile error here.
        let internal::Pair {
            ref key,
            ref value,
            create_revision,
            mod_revision,
            version,
            lease_id,
            deadline_ms,
            value_omitted: _,
        } = *pair;
        let ends = Ends { lease_id, deadline_ms };
        Self { key, value, meta: Meta { create_revision, mod_revision, version, ends } }
    }
}

fn varint_field_len(field: u32, number: u64) -> usize {
    key_len(field) + encoded_len_varint(number)
}

#[inline]
fn take_number(wire_type: WireType, input: &mut &[u8]) -> Result<u64, DecodeError> {
    check_wire_type(WireType::Varint, wire_type)?;
    decode_varint(input)
}

#[inline]
fn take_bytes<'a>(wire_type: WireType, input: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    check_wire_type(WireType::LengthDelimited, wire_type)?;
    let field = *input;
    let len = usize::try_from(decode_varint(input)?).unwrap_or(usize::MAX);
    input.split_off(..len).ok_or_else(|| truncated(field))
}

/// Returns prost's error for a length-delimited `field` that has fewer bytes than its length says.
#[cold]
fn truncated(mut field: &[u8]) -> DecodeError {
    // `DecodeError` has no public constructor, so trigger the error by skipping the truncated field.
    skip_field(WireType::LengthDelimited, KEY, &mut field, DecodeContext::default())
        .expect_err("the field is too short")
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use prost::Message;

    use super::*;

    fn pairs() -> impl Strategy<Value = internal::Pair> {
        let bytes = || prop_oneof![Just(Vec::new()), vec(any::<u8>(), 1..200)];
        let numbers = prop::array::uniform5(prop_oneof![Just(0), 1..300_u64, any::<u64>()]);
        (bytes(), bytes(), numbers).prop_map(|(key, value, numbers)| {
            let [create_revision, mod_revision, version, lease_id, deadline_ms] = numbers;
            let (key, value, value_omitted) = (key.into(), value.into(), false);
            internal::Pair { key, value, create_revision, mod_revision, version, lease_id, deadline_ms, value_omitted }
        })
    }

    proptest! {
        #[test]
        fn encodes_like_the_generated_type(pair in pairs()) {
            let (borrowed, mut encoded) = (PairRef::from(&pair), Vec::new());
            borrowed.encode(&mut encoded);
            prop_assert_eq!(borrowed.encoded_len(), encoded.len());
            prop_assert_eq!(encoded, pair.encode_to_vec());
        }

        #[test]
        fn decodes_what_the_generated_type_encodes(pair in pairs(), has_unknown_field: bool) {
            let mut fields = pair.encode_to_vec();
            if has_unknown_field {
                prost::encoding::string::encode(99, &"from a later release".to_owned(), &mut fields);
            }
            let mut encoded = Vec::new();
            encode_varint(fields.len() as u64, &mut encoded);
            encoded.extend([&fields[..], b"next"].concat());
            let input = &mut &encoded[..];
            prop_assert_eq!(PairRef::decode_length_delimited(input), Ok(PairRef::from(&pair)));
            prop_assert_eq!(*input, b"next");
        }

        #[test]
        fn damaged_pair_is_decoded_like_the_generated_type(pair in pairs(), at: Index, byte: u8) {
            let mut encoded = pair.encode_length_delimited_to_vec();
            *at.get_mut(&mut encoded) = byte;
            let found = PairRef::decode_length_delimited(&mut &encoded[..]);
            match internal::Pair::decode_length_delimited(&encoded[..]) {
                Ok(expected) => prop_assert_eq!(found, Ok(PairRef::from(&expected))),
                // `PairRef` ignores the `value_omitted` field, so it accepts damage there.
                Err(error) => prop_assert!(found.is_err() || error.to_string().contains("value_omitted"), "{}", error),
            }
        }
    }
}
