//! A MessagePack encoder and decoder compatible with go-msgpack.
//!
//! The writer matches go-msgpack 0.5.5, which memberlist used until 0.5.0. It follows the old specification without
//! `str8` and `bin`, and uses the shortest encoding for each integer. Structs are written as maps, and the caller must
//! add the keys in sorted order.
//!
//! The reader also accepts the output of newer encoders. Integers may have any width, keys may be unknown or unordered,
//! and byte strings may be encoded as `str`, `bin` or integer arrays.
//!
//! Input is untrusted. A [`Reader`] never preallocates based on a declared length, skips unknown values without
//! recursion, and limits the number and size of values.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;

use super::Text;

/// Maximum length of a string or byte field. Every valid field must be small enough to be sent in a UDP datagram.
pub(super) const FIELD_BYTES_MAX: usize = 64 * 1024;

/// Error returned when a message cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends in the middle of a message. On a stream, decoding may succeed once more data arrives.
    #[error("the message is truncated")]
    Truncated,
    /// The message type is unknown or is not allowed in this context.
    #[error("unknown or unexpected message type {0}")]
    UnknownType(u8),
    /// A value has the wrong MessagePack type.
    #[error("expected {wanted}, but found MessagePack marker {found:#04x}")]
    Unexpected {
        /// The MessagePack marker byte that was found.
        found: u8,
        /// Description of the expected type.
        wanted: &'static str,
    },
    /// An integer is out of range for its field.
    #[error("an integer in the message is out of range")]
    OutOfRange,
    /// An IP address is missing, or is neither 4 nor 16 bytes long.
    #[error("an IP address must be 4 or 16 bytes long, not {0}")]
    Address(usize),
    /// A length or element count exceeds the decoder's limits.
    #[error("the message is too large")]
    TooLarge,
}

/// A builder that appends MessagePack values to a buffer.
pub(super) struct Writer(Vec<u8>);

impl Writer {
    pub(super) fn new(message_type: u8) -> Self {
        Self(vec![message_type])
    }

    /// Appends raw bytes without a type marker or length prefix.
    pub(super) fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub(super) fn nil(mut self) -> Self {
        self.0.push(0xc0);
        self
    }

    pub(super) fn bool(mut self, value: bool) -> Self {
        self.0.push(if value { 0xc3 } else { 0xc2 });
        self
    }

    pub(super) fn uint(mut self, value: impl Into<u64>) -> Self {
        match value.into() {
            value @ 0..=0x7f => self.0.push(value as u8),
            value @ 0x80..=0xff => self.0.extend([0xcc, value as u8]),
            value @ 0x100..=0xffff => self.prefixed(0xcd, &(value as u16).to_be_bytes()),
            value @ 0x1_0000..=0xffff_ffff => self.prefixed(0xce, &(value as u32).to_be_bytes()),
            value => self.prefixed(0xcf, &value.to_be_bytes()),
        }
        self
    }

    /// Writes a signed integer. Non-negative values use the unsigned encoding.
    pub(super) fn int(mut self, value: i64) -> Self {
        match value {
            0.. => return self.uint(value as u64),
            -32..0 => self.0.push(value as u8),
            -0x80..-32 => self.0.extend([0xd0, value as u8]),
            -0x8000..-0x80 => self.prefixed(0xd1, &(value as i16).to_be_bytes()),
            -0x8000_0000..-0x8000 => self.prefixed(0xd2, &(value as i32).to_be_bytes()),
            _ => self.prefixed(0xd3, &value.to_be_bytes()),
        }
        self
    }

    pub(super) fn len(self, length: usize) -> Self {
        self.uint(length as u64)
    }

    /// Writes `text` as a MessagePack string.
    pub(super) fn text(mut self, text: &Text) -> Self {
        self.string(text.as_bytes());
        self
    }

    /// Writes a byte string. An empty slice is written as nil, which matches the traffic captured from HashiCorp's
    /// Serf.
    pub(super) fn bytes(mut self, bytes: &[u8]) -> Self {
        if bytes.is_empty() {
            return self.nil();
        }
        self.string(bytes);
        self
    }

    /// Writes an IP address as 4 or 16 bytes. IPv4 addresses always use 4 bytes, because the Go implementation compares
    /// addresses byte by byte.
    pub(super) fn addr(self, addr: IpAddr) -> Self {
        match addr.to_canonical() {
            IpAddr::V4(addr) => self.bytes(&addr.octets()),
            IpAddr::V6(addr) => self.bytes(&addr.octets()),
        }
    }

    pub(super) fn array(mut self, length: usize) -> Self {
        self.container(length, 0x90, 0xdc);
        self
    }

    /// Writes the header of a map with `length` key-value pairs.
    pub(super) fn map(mut self, length: usize) -> Self {
        self.container(length, 0x80, 0xde);
        self
    }

    pub(super) fn key(mut self, key: &str) -> Self {
        self.string(key.as_bytes());
        self
    }

    /// Writes all items by calling `write` on each one.
    pub(super) fn each<T>(self, items: impl IntoIterator<Item = T>, write: impl Fn(Self, T) -> Self) -> Self {
        items.into_iter().fold(self, write)
    }

    pub(super) fn finish(self) -> Bytes {
        self.0.into()
    }

    fn prefixed(&mut self, marker: u8, bytes: &[u8]) {
        self.0.push(marker);
        self.0.extend_from_slice(bytes);
    }

    fn string(&mut self, bytes: &[u8]) {
        match bytes.len() {
            length @ 0..=31 => self.0.push(0xa0 | length as u8),
            length @ 32..=0xffff => self.prefixed(0xda, &(length as u16).to_be_bytes()),
            length => self.prefixed(0xdb, &(length as u32).to_be_bytes()),
        }
        self.0.extend_from_slice(bytes);
    }

    fn container(&mut self, length: usize, fixed: u8, wide: u8) {
        match length {
            0..=15 => self.0.push(fixed | length as u8),
            16..=0xffff => self.prefixed(wide, &(length as u16).to_be_bytes()),
            _ => self.prefixed(wide + 1, &(length as u32).to_be_bytes()),
        }
    }
}

/// The decoded header of a MessagePack value. Lengths come from the peer and have not been validated.
enum Head {
    Nil,
    Bool(bool),
    Uint(u64),
    Negative(i64),
    Float,
    Bytes(usize),
    Array(usize),
    Map(usize),
    Extension(usize),
}

/// Reads MessagePack values sequentially from a byte slice.
pub(super) struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
    values_left: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader that decodes at most `values_max` values, including nested values.
    pub(super) fn new(bytes: &'a [u8], values_max: usize) -> Self {
        Self { bytes, at: 0, values_left: values_max }
    }

    /// Returns the number of bytes consumed so far.
    pub(super) fn position(&self) -> usize {
        self.at
    }

    /// Returns the remaining unread bytes.
    pub(super) fn rest(&self) -> &'a [u8] {
        &self.bytes[self.at..]
    }

    /// Reads a struct, calling `field` for each key. The callback must read or [skip](Self::skip) the key's value.
    pub(super) fn fields(
        &mut self,
        mut field: impl FnMut(&[u8], &mut Self) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        for _ in 0..self.map()? {
            let key = self.bytes(FIELD_BYTES_MAX)?;
            field(&key, self)?;
        }
        Ok(())
    }

    /// Reads an array, calling `element` to decode each element.
    pub(super) fn elements(
        &mut self,
        mut element: impl FnMut(&mut Self) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        let found = self.peek()?;
        let length = match self.head()? {
            Head::Nil => 0,
            Head::Array(length) => length,
            _ => return Err(DecodeError::Unexpected { found, wanted: "an array" }),
        };
        for _ in 0..length {
            element(self)?;
        }
        Ok(())
    }

    /// Reads a map header and returns the number of key-value pairs. Nil is treated as an empty map.
    pub(super) fn map(&mut self) -> Result<usize, DecodeError> {
        let found = self.peek()?;
        match self.head()? {
            Head::Nil => Ok(0),
            Head::Map(length) => Ok(length),
            _ => Err(DecodeError::Unexpected { found, wanted: "a map" }),
        }
    }

    /// Consumes the next value and returns `true` if it is nil. Any other value is left unread.
    pub(super) fn nil(&mut self) -> Result<bool, DecodeError> {
        if self.peek()? != 0xc0 {
            return Ok(false);
        }
        self.head()?;
        Ok(true)
    }

    pub(super) fn bool(&mut self) -> Result<bool, DecodeError> {
        let found = self.peek()?;
        match self.head()? {
            Head::Nil => Ok(false),
            Head::Bool(value) => Ok(value),
            Head::Uint(value @ 0..=1) => Ok(value == 1),
            _ => Err(DecodeError::Unexpected { found, wanted: "true or false" }),
        }
    }

    /// Reads a non-negative integer of any encoded width. Fails if the value does not fit in `T`.
    pub(super) fn uint<T: TryFrom<u64>>(&mut self) -> Result<T, DecodeError> {
        let found = self.peek()?;
        let value = match self.head()? {
            Head::Nil => 0,
            Head::Uint(value) => value,
            Head::Negative(_) => return Err(DecodeError::OutOfRange),
            _ => return Err(DecodeError::Unexpected { found, wanted: "a number" }),
        };
        T::try_from(value).map_err(|_| DecodeError::OutOfRange)
    }

    pub(super) fn int(&mut self) -> Result<i64, DecodeError> {
        let found = self.peek()?;
        match self.head()? {
            Head::Nil => Ok(0),
            Head::Uint(value) => i64::try_from(value).map_err(|_| DecodeError::OutOfRange),
            Head::Negative(value) => Ok(value),
            _ => Err(DecodeError::Unexpected { found, wanted: "a number" }),
        }
    }

    pub(super) fn text(&mut self) -> Result<Text, DecodeError> {
        Ok(Text::from(self.owned_bytes()?))
    }

    /// Reads a byte string into a new allocation, so that holding on to the result does not keep the whole message in
    /// memory.
    pub(super) fn owned_bytes(&mut self) -> Result<Bytes, DecodeError> {
        Ok(self.bytes(FIELD_BYTES_MAX)?.into_owned().into())
    }

    /// Reads a string or byte array of at most `bytes_max` bytes.
    pub(super) fn bytes(&mut self, bytes_max: usize) -> Result<Cow<'a, [u8]>, DecodeError> {
        let found = self.peek()?;
        match self.head()? {
            Head::Nil => Ok(Cow::Borrowed(&[])),
            Head::Bytes(length) if length <= bytes_max => Ok(Cow::Borrowed(self.take(length)?)),
            Head::Array(length) if length <= bytes_max => {
                let mut bytes = Vec::new();
                for _ in 0..length {
                    bytes.push(self.uint::<u8>()?);
                }
                Ok(Cow::Owned(bytes))
            }
            Head::Bytes(_) | Head::Array(_) => Err(DecodeError::TooLarge),
            _ => Err(DecodeError::Unexpected { found, wanted: "a string" }),
        }
    }

    /// Reads an IP address, converting an IPv4-mapped address to plain IPv4. Returns `None` if the field is empty.
    pub(super) fn addr(&mut self) -> Result<Option<IpAddr>, DecodeError> {
        let bytes = self.bytes(FIELD_BYTES_MAX)?;
        if let Ok(octets) = <[u8; 4]>::try_from(&*bytes) {
            return Ok(Some(Ipv4Addr::from(octets).into()));
        }
        match <[u8; 16]>::try_from(&*bytes) {
            Ok(octets) => Ok(Some(Ipv6Addr::from(octets).to_canonical())),
            Err(_) if bytes.is_empty() => Ok(None),
            Err(_) => Err(DecodeError::Address(bytes.len())),
        }
    }

    /// Skips the next value, including all values nested inside it.
    pub(super) fn skip(&mut self) -> Result<(), DecodeError> {
        let mut pending: usize = 1;
        while pending > 0 {
            pending -= 1;
            match self.head()? {
                Head::Bytes(length) | Head::Extension(length) => drop(self.take(length)?),
                // Add the container's elements to the values left to skip. A huge declared length is harmless, because
                // the reader limits the total number of values.
                Head::Array(length) => pending = pending.saturating_add(length),
                Head::Map(length) => pending = pending.saturating_add(length.saturating_mul(2)),
                Head::Nil | Head::Bool(_) | Head::Uint(_) | Head::Negative(_) | Head::Float => {}
            }
        }
        Ok(())
    }

    fn peek(&self) -> Result<u8, DecodeError> {
        self.bytes.get(self.at).copied().ok_or(DecodeError::Truncated)
    }

    fn head(&mut self) -> Result<Head, DecodeError> {
        self.values_left = self.values_left.checked_sub(1).ok_or(DecodeError::TooLarge)?;
        let [marker] = self.number()?;
        let head = match marker {
            0x00..=0x7f => Head::Uint(marker.into()),
            0x80..=0x8f => Head::Map((marker & 0x0f).into()),
            0x90..=0x9f => Head::Array((marker & 0x0f).into()),
            0xa0..=0xbf => Head::Bytes((marker & 0x1f).into()),
            0xc0 => Head::Nil,
            0xc1 => return Err(DecodeError::Unexpected { found: marker, wanted: "a value" }),
            0xc2 | 0xc3 => Head::Bool(marker == 0xc3),
            0xc4 | 0xd9 => Head::Bytes(self.length_8()?),
            0xc5 | 0xda => Head::Bytes(self.length_16()?),
            0xc6 | 0xdb => Head::Bytes(self.length_32()?),
            0xc7 => Head::Extension(1 + self.length_8()?),
            0xc8 => Head::Extension(1 + self.length_16()?),
            0xc9 => Head::Extension(1 + self.length_32()?),
            0xca => drop_float(self.number::<4>()?),
            0xcb => drop_float(self.number::<8>()?),
            0xcc => Head::Uint(u8::from_be_bytes(self.number()?).into()),
            0xcd => Head::Uint(u16::from_be_bytes(self.number()?).into()),
            0xce => Head::Uint(u32::from_be_bytes(self.number()?).into()),
            0xcf => Head::Uint(u64::from_be_bytes(self.number()?)),
            0xd0 => signed(i8::from_be_bytes(self.number()?).into()),
            0xd1 => signed(i16::from_be_bytes(self.number()?).into()),
            0xd2 => signed(i32::from_be_bytes(self.number()?).into()),
            0xd3 => signed(i64::from_be_bytes(self.number()?)),
            // A `fixext` value has one type byte followed by 1, 2, 4, 8 or 16 data bytes.
            0xd4..=0xd8 => Head::Extension(1 + (1 << (marker - 0xd4))),
            0xdc => Head::Array(self.length_16()?),
            0xdd => Head::Array(self.length_32()?),
            0xde => Head::Map(self.length_16()?),
            0xdf => Head::Map(self.length_32()?),
            0xe0..=0xff => Head::Negative((marker as i8).into()),
        };
        Ok(head)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        let taken = self.rest().get(..length).ok_or(DecodeError::Truncated)?;
        self.at += length;
        Ok(taken)
    }

    fn number<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let taken = *self.rest().first_chunk().ok_or(DecodeError::Truncated)?;
        self.at += N;
        Ok(taken)
    }

    fn length_8(&mut self) -> Result<usize, DecodeError> {
        Ok(u8::from_be_bytes(self.number()?).into())
    }

    fn length_16(&mut self) -> Result<usize, DecodeError> {
        Ok(u16::from_be_bytes(self.number()?).into())
    }

    fn length_32(&mut self) -> Result<usize, DecodeError> {
        usize::try_from(u32::from_be_bytes(self.number()?)).map_err(|_| DecodeError::TooLarge)
    }
}

fn signed(value: i64) -> Head {
    u64::try_from(value).map_or(Head::Negative(value), Head::Uint)
}

/// Discards the bytes of a float. Floats only occur in Serf's network coordinates, which this crate ignores.
fn drop_float<const N: usize>(_: [u8; N]) -> Head {
    Head::Float
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes produced by `write`, without the leading message type byte.
    fn written(write: impl FnOnce(Writer) -> Writer) -> Vec<u8> {
        write(Writer::new(0)).finish()[1..].to_vec()
    }

    #[test]
    fn integers_take_the_shortest_form() {
        let forms: [(u64, &[u8]); 10] = [
            (0, b"\x00"),
            (0x7f, b"\x7f"),
            (0x80, b"\xcc\x80"),
            (0xff, b"\xcc\xff"),
            (0x100, b"\xcd\x01\x00"),
            (0xffff, b"\xcd\xff\xff"),
            (0x1_0000, b"\xce\x00\x01\x00\x00"),
            (0xffff_ffff, b"\xce\xff\xff\xff\xff"),
            (0x1_0000_0000, b"\xcf\x00\x00\x00\x01\x00\x00\x00\x00"),
            (u64::MAX, b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff"),
        ];
        for (value, form) in forms {
            assert_eq!(written(|writer| writer.uint(value)), form);
            assert_eq!(Reader::new(form, 1).uint(), Ok(value));
        }
        let forms: [(i64, &[u8]); 9] = [
            (0x80, b"\xcc\x80"),
            (-1, b"\xff"),
            (-32, b"\xe0"),
            (-33, b"\xd0\xdf"),
            (-0x80, b"\xd0\x80"),
            (-0x81, b"\xd1\xff\x7f"),
            (-0x8001, b"\xd2\xff\xff\x7f\xff"),
            (-0x8000_0001, b"\xd3\xff\xff\xff\xff\x7f\xff\xff\xff"),
            (i64::MIN, b"\xd3\x80\x00\x00\x00\x00\x00\x00\x00"),
        ];
        for (value, form) in forms {
            assert_eq!(written(|writer| writer.int(value)), form);
            assert_eq!(Reader::new(form, 1).int(), Ok(value));
        }
        assert_eq!(Reader::new(b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff", 1).int(), Err(DecodeError::OutOfRange));
    }

    #[test]
    fn strings_and_containers_take_the_shortest_form_of_the_old_specification() {
        let heads: [(usize, [&[u8]; 3]); 6] = [
            (0, [b"\xa0", b"\x90", b"\x80"]),
            (15, [b"\xaf", b"\x9f", b"\x8f"]),
            (31, [b"\xbf", b"\xdc\x00\x1f", b"\xde\x00\x1f"]),
            (32, [b"\xda\x00\x20", b"\xdc\x00\x20", b"\xde\x00\x20"]),
            (0xffff, [b"\xda\xff\xff", b"\xdc\xff\xff", b"\xde\xff\xff"]),
            (0x1_0000, [b"\xdb\x00\x01\x00\x00", b"\xdd\x00\x01\x00\x00", b"\xdf\x00\x01\x00\x00"]),
        ];
        for (length, [string, array, map]) in heads {
            let text = Text::from("x".repeat(length));
            let bytes = written(|writer| writer.text(&text));
            assert_eq!((&bytes[..string.len()], bytes.len()), (string, string.len() + length));
            assert_eq!(Reader::new(&bytes, 1).text(), Ok(text));
            assert_eq!(written(|writer| writer.array(length)), array);
            assert_eq!(written(|writer| writer.map(length)), map);
            assert_eq!(Reader::new(map, 1).map(), Ok(length));
        }
        let long = [b"\xdb\x00\x01\x00\x01", &[b'x'; FIELD_BYTES_MAX + 1][..]].concat();
        assert_eq!(Reader::new(&long, 1).text(), Err(DecodeError::TooLarge));
    }

    #[test]
    fn reader_enforces_value_limit() {
        let mut reader = Reader::new(b"\x93\x01\x02\x03", 4);
        assert_eq!(reader.skip(), Ok(()));
        assert_eq!(Reader::new(b"\x93\x01\x02\x03", 3).skip(), Err(DecodeError::TooLarge));
        assert_eq!(Reader::new(b"\x93\x01\x02", 4).skip(), Err(DecodeError::Truncated));
        assert_eq!(Reader::new(b"\x81\xa1a\x92\xc3\xcb\0\0\0\0\0\0\0\0\x05", 9).skip(), Ok(()));
    }
}
