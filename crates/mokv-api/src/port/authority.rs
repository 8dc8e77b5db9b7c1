//! Lets the server accept HTTP/2 requests with an invalid `:authority` header.
//!
//! Some gRPC clients send invalid values. grpc-go sends an empty value for a target like `mokv://127.0.0.1:8400`, and
//! the C library sends an address list or a socket path. `h2` always rejects such requests, but it accepts requests
//! with no `:authority` at all. The gRPC handlers do not use the header.
//!
//! The filter inspects the first header block of each connection. If the `:authority` is valid, the filter disables
//! itself. Otherwise it strips the header from every request on the connection. This requires re-encoding all header
//! blocks, because HPACK blocks refer to earlier ones (RFC 7541). Other frames pass through unchanged.
//!
//! An invalid `:authority` that follows a valid one is not filtered, so `h2` resets that stream with `PROTOCOL_ERROR`.
//! This can happen behind a proxy that shares one connection between clients.

use bytes::{Buf, BufMut, BytesMut};
use loona_hpack::Decoder;
use tonic::codegen::http::uri::Authority;

use super::frame_head::{FRAME_HEAD_BYTES, FrameHead};
use super::{FRAME_BYTES, HEADER_BYTES_MAX};

/// The first bytes of every HTTP/2 connection (RFC 9113, section 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const PRIORITY_BYTES: usize = 5;

// HTTP/2 frame types.
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;

// Flags of the HEADERS frame.
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Maximum size of the client's HPACK dynamic table. This is the protocol default, which the server does not override.
const TABLE_BYTES_MAX: usize = 4096;

/// Maximum decoded size of a request's headers, beyond which further headers are dropped. This is harmless, because the
/// `h2` crate closes the connection on such a request anyway.
const LIST_BYTES_MAX: usize = 4 * HEADER_BYTES_MAX as usize;

/// Maximum total size of the frames that carry one request's headers. Headers that the `h2` crate would accept always
/// fit, unless the client deliberately uses a wasteful encoding.
const BLOCK_BYTES_MAX: usize = LIST_BYTES_MAX;

/// Per-field overhead that RFC 7541 adds when calculating the size of a header list.
const FIELD_OVERHEAD_BYTES: usize = 32;

/// An invalid HPACK block that refers to the nonexistent index 0. Passing it to `h2` closes the connection.
const UNDECODABLE: &[u8] = &[0x80];

/// Strips the `:authority` header from all requests on a connection if the first request has an invalid one.
pub(super) struct AuthorityFilter {
    stage: Stage,
    decoder: Decoder<'static>,
    /// The part of the HTTP/2 preface that has not arrived yet.
    preface: &'static [u8],
    /// Number of bytes remaining in the current frame that can be passed through unchanged.
    passing: usize,
    /// The frames received so far for the current header block.
    block: BytesMut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waiting for the first complete header block.
    Looking,
    /// Stripping `:authority` from every request, because the first request had an invalid one.
    Removing,
    /// Filtering has ended, and all further data passes through unchanged.
    Done,
}

impl AuthorityFilter {
    /// Creates a filter for a new connection.
    pub(crate) fn new() -> Self {
        let mut decoder = Decoder::new();
        decoder.set_max_allowed_table_size(TABLE_BYTES_MAX);
        Self { stage: Stage::Looking, decoder, preface: PREFACE, passing: 0, block: BytesMut::new() }
    }

    /// Returns `true` if the filter will pass all further data through unchanged.
    pub(super) fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    /// Filters as much data as possible from `input` into `output`. An incomplete frame may remain in `input`.
    pub(crate) fn pass(&mut self, input: &mut BytesMut, output: &mut BytesMut) {
        while !input.is_empty() {
            if self.is_done() {
                return output.unsplit(input.split());
            }
            if !self.preface.is_empty() {
                let (arrived, missing) = self.preface.split_at(self.preface.len().min(input.len()));
                if !input.starts_with(arrived) {
                    // The client uses HTTP/1.1, so there are no frames to filter.
                    self.stage = Stage::Done;
                    continue;
                }
                output.unsplit(input.split_to(arrived.len()));
                self.preface = missing;
                continue;
            }
            if self.passing > 0 {
                let part = input.split_to(self.passing.min(input.len()));
                self.passing -= part.len();
                output.unsplit(part);
                continue;
            }
            let Some(head) = FrameHead::read(input) else { return };
            let frame_bytes = FRAME_HEAD_BYTES + head.payload;
            if self.block.is_empty() && head.kind != HEADERS {
                self.passing = frame_bytes;
                continue;
            }
            let is_expected = self.block.is_empty() || head.kind == CONTINUATION;
            if !is_expected || self.block.len() + frame_bytes > BLOCK_BYTES_MAX {
                self.give_up(output);
                continue;
            }
            if input.len() < frame_bytes {
                return;
            }
            self.block.unsplit(input.split_to(frame_bytes));
            if head.flags & END_HEADERS != 0 {
                self.end_block(output);
            }
        }
    }

    fn end_block(&mut self, output: &mut BytesMut) {
        let decoded = HeaderBlock::read(&self.block).and_then(|block| {
            if self.stage == Stage::Looking && has_valid_authority(&block.fragments) {
                return None;
            }
            let fields = Fields::decode(&mut self.decoder, &block.fragments)?;
            Some((block, fields))
        });
        match decoded {
            Some((block, fields)) if self.stage == Stage::Removing || fields.has_invalid_authority => {
                self.stage = Stage::Removing;
                self.block.clear();
                block.write(&fields.encoded, output);
            }
            _ => self.give_up(output),
        }
    }

    /// Stops filtering this connection. This happens in two cases:
    /// - The first request has a valid `:authority` header, so there is nothing to fix.
    /// - The input is malformed, so `h2` will close the connection.
    fn give_up(&mut self, output: &mut BytesMut) {
        let block = self.block.split();
        if self.stage == Stage::Removing {
            // Make `h2` close the connection by passing it invalid headers. Forwarding the client's headers would be
            // unsafe: earlier headers were rewritten, so `h2`'s HPACK table no longer matches the client's.
            let stream = FrameHead::read(&block).map_or(1, |head| head.stream);
            HeaderBlock { stream, flags: 0, priority: Vec::new(), fragments: Vec::new() }.write(UNDECODABLE, output);
        } else {
            output.unsplit(block);
        }
        self.stage = Stage::Done;
    }
}

/// Checks quickly whether a connection's first header block has a valid `:authority`. May wrongly return `false` if the
/// block has an unusual HPACK encoding.
///
/// Decodes only that field. Decoding all fields would account for a third of the time to set up a connection.
fn has_valid_authority(mut block: &[u8]) -> bool {
    const AUTHORITY: u8 = 1;
    const LENGTH_BITS: u8 = 0x7f;
    loop {
        // Parse one HPACK field (RFC 7541, sections 6.1 and 6.2). Give up if its index or length needs more than one
        // byte.
        let (name, bytes) = match *block {
            [0x81..=0xfe, ..] => (None, 1),
            [_, length, ..] if length & LENGTH_BITS == LENGTH_BITS => return false,
            [first @ 0x41..=0x7e, length, ..] => (Some(first & 0x3f), 2 + (length & LENGTH_BITS)),
            [first @ (0x01..=0x0e | 0x11..=0x1e), length, ..] => (Some(first & 0x0f), 2 + (length & LENGTH_BITS)),
            _ => return false,
        };
        let Some((field, rest)) = block.split_at_checked(bytes.into()) else { return false };
        if name == Some(AUTHORITY) {
            return Fields::decode(&mut Decoder::new(), field).is_some_and(|fields| !fields.has_invalid_authority);
        }
        block = rest;
    }
}

/// A header block reassembled from its frames, with padding removed.
struct HeaderBlock {
    stream: u32,
    flags: u8,
    /// The stream priority fields. Empty unless the PRIORITY flag is set.
    priority: Vec<u8>,
    fragments: Vec<u8>,
}

impl HeaderBlock {
    /// Joins a HEADERS frame and its CONTINUATION frames. Returns `None` if the frames are malformed or belong to
    /// different streams.
    fn read(mut frames: &[u8]) -> Option<Self> {
        let first = FrameHead::read(frames)?;
        let mut payload = frames.get(FRAME_HEAD_BYTES..)?.get(..first.payload)?;
        frames = &frames[FRAME_HEAD_BYTES + first.payload..];
        let padding = if first.flags & PADDED == 0 { 0 } else { usize::from(payload.try_get_u8().ok()?) };
        let priority = if first.flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
        let (priority, fragment) = payload.split_at_checked(priority)?;
        let mut fragments = fragment.get(..fragment.len().checked_sub(padding)?)?.to_vec();
        while let Some(next) = FrameHead::read(frames) {
            if next.stream != first.stream {
                return None;
            }
            fragments.extend(frames.get(FRAME_HEAD_BYTES..)?.get(..next.payload)?);
            frames = &frames[FRAME_HEAD_BYTES + next.payload..];
        }
        let flags = first.flags & (END_STREAM | PRIORITY);
        Some(Self { stream: first.stream, flags, priority: priority.to_vec(), fragments })
    }

    /// Writes the block as a single HEADERS frame containing the encoded `fields`.
    fn write(&self, fields: &[u8], to: &mut BytesMut) {
        let payload = self.priority.len() + fields.len();
        debug_assert!(payload <= FRAME_BYTES as usize, "header block exceeds the maximum frame size");
        FrameHead { payload, kind: HEADERS, flags: self.flags | END_HEADERS, stream: self.stream }.write(to);
        to.put_slice(&self.priority);
        to.put_slice(fields);
    }
}

/// The fields of a header block except `:authority`, re-encoded without using the HPACK dynamic table.
#[derive(Default)]
struct Fields {
    encoded: Vec<u8>,
    /// Size of the header list as defined by RFC 7541.
    list_bytes: usize,
    has_invalid_authority: bool,
}

impl Fields {
    fn decode(decoder: &mut Decoder, block: &[u8]) -> Option<Self> {
        let mut fields = Self::default();
        decoder.decode_with_cb(block, |name, value| fields.add(&name, &value)).ok()?;
        Some(fields)
    }

    fn add(&mut self, name: &[u8], value: &[u8]) {
        if name == b":authority" {
            self.has_invalid_authority |= Authority::try_from(value).is_err();
        } else if self.list_bytes <= LIST_BYTES_MAX {
            self.list_bytes += name.len() + value.len() + FIELD_OVERHEAD_BYTES;
            // A zero byte starts an HPACK "literal header field without indexing" with a new name.
            self.encoded.push(0);
            put_string(name, &mut self.encoded);
            put_string(value, &mut self.encoded);
        }
    }
}

/// Appends an HPACK string literal without Huffman coding: the length as a 7-bit prefix integer, followed by the bytes.
fn put_string(text: &[u8], to: &mut Vec<u8>) {
    const PREFIX_MAX: u8 = 0x7f;
    match u8::try_from(text.len()) {
        Ok(length) if length < PREFIX_MAX => to.push(length),
        _ => {
            to.push(PREFIX_MAX);
            let mut rest = text.len() - usize::from(PREFIX_MAX);
            while rest > 0x7f {
                to.push((rest & 0x7f) as u8 | 0x80);
                rest >>= 7;
            }
            to.push(rest as u8);
        }
    }
    to.extend_from_slice(text);
}

/// Filters what a client sends after the preface. The first byte says in what pieces it arrives.
#[cfg(fuzzing)]
pub fn fuzz_headers(data: &[u8]) {
    let Some((piece_bytes, frames)) = data.split_first() else { return };
    let (mut filter, mut input, mut output) = (AuthorityFilter::new(), BytesMut::from(PREFACE), BytesMut::new());
    for piece in frames.chunks(usize::from(*piece_bytes) + 1) {
        input.extend_from_slice(piece);
        filter.pass(&mut input, &mut output);
    }

    #[test]
    fn usual_authority_is_judged_without_the_other_fields() {
        // The first request of RFC 7541, appendix C.4, with a `:path` that is not valid Huffman code.
        let before = [0x82, 0x86, 0x44, 0x82, 0xff, 0xff];
        let valid = [0x41, 0x8c, 0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert!(has_valid_authority(&[&before[..], &valid].concat()));
        for other in [&[0x41, 0x00][..], &[0x01, 0x01, b'/'], &valid[..9], &[0x81], &[]] {
            assert!(!has_valid_authority(&[&before[..], other].concat()), "{other:?}");
        }
    }
}
