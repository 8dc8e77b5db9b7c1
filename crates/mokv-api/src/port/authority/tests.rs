//! Tests the `:authority` filter with arbitrary HPACK encodings, frame boundaries and read sizes.

use std::collections::VecDeque;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;

const DATA: u8 = 0x0;
const SETTINGS: u8 = 0x4;
const UNKNOWN: u8 = 0xfa;

/// Selected entries of the HPACK static table as `(index, name, value)`. See RFC 7541, appendix A.
const STATIC: &[(usize, &str, &str)] = &[
    (1, ":authority", ""),
    (2, ":method", "GET"),
    (3, ":method", "POST"),
    (4, ":path", "/"),
    (6, ":scheme", "http"),
    (31, "content-type", ""),
    (58, "user-agent", ""),
];
const STATIC_ENTRIES: usize = 61;

/// The characters that have a 5-bit Huffman code, indexed by that code (RFC 7541, appendix B).
const SHORT_CODES: &[u8] = b"012aceiost";

type Field = (String, String);

/// HPACK encoding options for one header field.
#[derive(Debug, Clone, Copy)]
struct Choice {
    /// Encode the field as a table index if the table contains both its name and its value.
    index: bool,
    /// Encode the field's name as a table index if the table contains the name.
    index_name: bool,
    /// HPACK literal type: 0 is "with indexing", 1 is "without indexing", and 2 is "never indexed".
    literal: u8,
    huffman: bool,
}

/// A header block or frame that the test client sends.
#[derive(Debug, Clone)]
enum Step {
    /// A header block containing request headers or trailers.
    Block {
        fields: Vec<(Field, Choice)>,
        table_size: Option<usize>,
        padding: Option<u8>,
        priority: bool,
        cuts: Vec<Index>,
    },
    /// A frame that is not part of a header block.
    Other { kind: u8, payload: Vec<u8> },
}

/// An HPACK encoder that lets the test choose how each field is encoded.
struct Client {
    table: VecDeque<Field>,
    table_size_max: usize,
}

impl Client {
    fn new() -> Self {
        Self { table: VecDeque::new(), table_size_max: TABLE_BYTES_MAX }
    }

    fn resize(&mut self, size: usize) {
        self.table_size_max = size;
        let bytes =
            |table: &VecDeque<Field>| table.iter().map(|(name, value)| name.len() + value.len() + 32).sum::<usize>();
        while bytes(&self.table) > self.table_size_max {
            self.table.pop_back();
        }
    }

    fn find(&self, is: impl Fn(&str, &str) -> bool) -> Option<usize> {
        let dynamic = self.table.iter().position(|(name, value)| is(name, value)).map(|at| at + STATIC_ENTRIES + 1);
        dynamic.or_else(|| STATIC.iter().find(|(_, name, value)| is(name, value)).map(|(index, ..)| *index))
    }

    fn encode(&mut self, (name, value): &Field, choice: Choice, to: &mut Vec<u8>) {
        if let Some(index) = self.find(|n, v| n == name && v == value).filter(|_| choice.index) {
            return put_integer(index, 0x80, 7, to);
        }
        let named = self.find(|n, _| n == name).filter(|_| choice.index_name);
        let (first, prefix) = [(0x40, 6), (0x00, 4), (0x10, 4)][usize::from(choice.literal)];
        put_integer(named.unwrap_or(0), first, prefix, to);
        if named.is_none() {
            put_text(name, choice.huffman, to);
        }
        put_text(value, choice.huffman, to);
        if choice.literal == 0 {
            self.table.push_front((name.clone(), value.clone()));
            self.resize(self.table_size_max);
        }
    }
}

fn put_integer(value: usize, first: u8, prefix: u32, to: &mut Vec<u8>) {
    let max = (1 << prefix) - 1;
    if value < max {
        return to.push(first | value as u8);
    }
    to.push(first | max as u8);
    let mut rest = value - max;
    while rest >= 128 {
        to.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    to.push(rest as u8);
}

fn put_text(text: &str, huffman: bool, to: &mut Vec<u8>) {
    let codes: Option<Vec<usize>> = text.bytes().map(|byte| SHORT_CODES.iter().position(|b| *b == byte)).collect();
    let Some(codes) = codes.filter(|_| huffman) else {
        put_integer(text.len(), 0, 7, to);
        return to.extend(text.as_bytes());
    };
    let bits: Vec<bool> = codes.iter().flat_map(|code| (0..5).rev().map(move |bit| code >> bit & 1 == 1)).collect();
    // Pad the last byte with 1 bits, as HPACK requires.
    let bytes =
        bits.chunks(8).map(|byte| (0..8).fold(0, |all, bit| all << 1 | u8::from(byte.get(bit).is_none_or(|b| *b))));
    put_integer(bits.len().div_ceil(8), 0x80, 7, to);
    to.extend(bytes);
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

impl Step {
    /// Encodes this step as HTTP/2 frames.
    fn frames(&self, client: &mut Client, stream: u32) -> Vec<u8> {
        let (fields, table_size, padding, priority, cuts) = match self {
            Self::Other { kind, payload } => return frame(*kind, 0, stream, payload),
            Self::Block { fields, table_size, padding, priority, cuts } => {
                (fields, table_size, padding, priority, cuts)
            }
        };
        let mut block = Vec::new();
        if let Some(size) = table_size {
            client.resize(*size);
            put_integer(*size, 0x20, 5, &mut block);
        }
        fields.iter().for_each(|(field, choice)| client.encode(field, *choice, &mut block));
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(block.len() + 1)).collect();
        cuts.sort_unstable();
        cuts.push(block.len());
        let mut flags = END_STREAM;
        let mut payload = Vec::new();
        if let Some(padding) = padding {
            flags |= PADDED;
            payload.push(*padding);
        }
        if *priority {
            flags |= PRIORITY;
            payload.extend([0, 0, 0, 0, 7]);
        }
        payload.extend(&block[..cuts[0]]);
        payload.extend(vec![0; padding.unwrap_or(0).into()]);
        let end = |cut: usize| if cut + 1 == cuts.len() { END_HEADERS } else { 0 };
        let mut frames = frame(HEADERS, flags | end(0), stream, &payload);
        for cut in 1..cuts.len() {
            frames.extend(frame(CONTINUATION, end(cut), stream, &block[cuts[cut - 1]..cuts[cut]]));
        }
        frames
    }

    /// Returns the expected filter output for this step on a connection whose first `:authority` was invalid.
    fn expected(&self, stream: u32) -> Passed {
        match self {
            Self::Other { kind, payload } => Passed::Other(frame(*kind, 0, stream, payload)),
            Self::Block { fields, priority, .. } => Passed::Block {
                stream,
                flags: END_STREAM | END_HEADERS | if *priority { PRIORITY } else { 0 },
                fields: fields
                    .iter()
                    .map(|(field, _)| field.clone())
                    .filter(|(name, _)| name != ":authority")
                    .collect(),
            },
        }
    }
}

/// A frame parsed from the filter's output.
#[derive(Debug, PartialEq)]
enum Passed {
    Block { stream: u32, flags: u8, fields: Vec<Field> },
    Other(Vec<u8>),
}

/// Parses the filter's output into frames. Panics if a header block cannot be decoded independently of earlier blocks.
fn read(mut bytes: &[u8]) -> Vec<Passed> {
    let mut passed = Vec::new();
    while let Some(head) = FrameHead::read(bytes) {
        let (frame, rest) = bytes.split_at(FRAME_HEAD_BYTES + head.payload);
        bytes = rest;
        passed.push(match head.kind {
            HEADERS => {
                let priority = if head.flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
                let fields = Decoder::new().decode(&frame[FRAME_HEAD_BYTES + priority..]).expect("readable by itself");
                let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
                let fields = fields.into_iter().map(|(name, value)| (text(name), text(value))).collect();
                Passed::Block { stream: head.stream, flags: head.flags, fields }
            }
            _ => Passed::Other(frame.to_vec()),
        });
    }
    assert_eq!(bytes, b"", "whole frames");
    passed
}

/// Feeds `bytes` to a new filter in chunks of the given sizes. Returns the filter and its output.
fn filter(bytes: &[u8], pieces: &[usize]) -> (AuthorityFilter, Vec<u8>) {
    let mut filter = AuthorityFilter::new();
    let (mut input, mut output, mut passed) = (BytesMut::new(), BytesMut::new(), Vec::new());
    let (mut rest, mut sizes) = (bytes, pieces.iter().cycle());
    while !rest.is_empty() {
        let piece;
        (piece, rest) = rest.split_at(rest.len().min(sizes.next().copied().unwrap_or(usize::MAX)));
        input.extend_from_slice(piece);
        filter.pass(&mut input, &mut output);
        passed.extend_from_slice(&output.split());
    }
    (filter, passed)
}

fn text() -> impl Strategy<Value = String> {
    // Generate three kinds of strings: Huffman-encodable, arbitrary ASCII, and long enough to need a multi-byte length.
    prop_oneof!["[012aceiost]{0,12}", "[ -~]{0,12}", "[a-z]{120,400}"]
}

fn name() -> impl Strategy<Value = String> {
    let common = select(&[":authority", ":method", ":path", ":scheme", "content-type", "user-agent", "te"][..]);
    prop_oneof![common.prop_map(str::to_owned), "[012aceiost]{1,8}", "[a-z-]{1,8}"]
}

fn choice() -> impl Strategy<Value = Choice> {
    let choices = (any::<bool>(), any::<bool>(), 0..3_u8, any::<bool>());
    choices.prop_map(|(index, index_name, literal, huffman)| Choice { index, index_name, literal, huffman })
}

/// Generates a header field. Values often come from a small set, so that fields repeat.
fn field() -> impl Strategy<Value = Field> {
    (name(), prop_oneof![select(&["", "GET", "/", "a", "0"][..]).prop_map(str::to_owned), text()])
}

fn step() -> impl Strategy<Value = Step> {
    let table_size = proptest::option::of(select(&[0, 60, 200, TABLE_BYTES_MAX][..]));
    let padding = proptest::option::of(0..20_u8);
    let block = (vec((field(), choice()), 1..12), table_size, padding, any::<bool>(), vec(any::<Index>(), 0..4));
    let block = block.prop_map(|(fields, table_size, padding, priority, cuts)| Step::Block {
        fields,
        table_size,
        padding,
        priority,
        cuts,
    });
    let other = (select(&[DATA, SETTINGS, UNKNOWN][..]), vec(any::<u8>(), 0..100));
    prop_oneof![3 => block, 1 => other.prop_map(|(kind, payload)| Step::Other { kind, payload })]
}

/// Builds a request with the given `:authority`.
fn request(authority: &str) -> Step {
    let plain = Choice { index: false, index_name: false, literal: 0, huffman: false };
    let fields = [(":method", "POST"), (":authority", authority), ("te", "trailers")];
    let fields = fields.map(|(name, value)| ((name.to_owned(), value.to_owned()), plain)).to_vec();
    Step::Block { fields, table_size: None, padding: None, priority: false, cuts: Vec::new() }
}

/// Returns the bytes that a client sends for `steps`, starting with the HTTP/2 preface.
fn sent(steps: &[Step]) -> Vec<u8> {
    let mut client = Client::new();
    let frames = steps.iter().zip(0..).flat_map(|(step, number)| step.frames(&mut client, 2 * number + 1));
    PREFACE.iter().copied().chain(frames).collect()
}

const INVALID: &[&str] = &["", "127.0.0.1:8400,127.0.0.1:8410", "/run/mokv.sock", "a b", "%2Frun%2Fmokv.sock%", "ö"];

proptest! {
    #[test]
    fn authority_is_stripped_if_the_first_is_invalid(
        authority in select(INVALID),
        before in vec((select(&[SETTINGS, UNKNOWN][..]), vec(any::<u8>(), 0..40)), 0..3),
        steps in vec(step(), 0..8),
        pieces in vec(1..200_usize, 1..5),
    ) {
        let before = before.into_iter().map(|(kind, payload)| Step::Other { kind, payload });
        let steps: Vec<Step> = before.chain([request(authority)]).chain(steps).collect();
        let (filter, passed) = filter(&sent(&steps), &pieces);
        prop_assert!(!filter.is_done());
        prop_assert_eq!(&passed[..PREFACE.len()], PREFACE);
        let expected: Vec<Passed> = steps.iter().zip(0..).map(|(step, number)| step.expected(2 * number + 1)).collect();
        prop_assert_eq!(read(&passed[PREFACE.len()..]), expected);
    }

    #[test]
    fn input_is_unchanged_if_the_first_authority_is_valid(
        steps in vec(step(), 0..8),
        pieces in vec(1..200_usize, 1..5),
    ) {
        let steps: Vec<Step> = [request("db-0.local:8400")].into_iter().chain(steps).collect();
        let sent = sent(&steps);
        let (filter, passed) = filter(&sent, &pieces);
        prop_assert!(filter.is_done());
        prop_assert_eq!(passed, sent);
    }

    #[test]
    fn output_does_not_depend_on_read_sizes(
        begins_well in any::<bool>(),
        noise in vec(prop_oneof![Just(HEADERS), Just(CONTINUATION), Just(0), Just(END_HEADERS), any::<u8>()], 0..600),
        pieces in vec(1..200_usize, 1..5),
    ) {
        let mut bytes = if begins_well { sent(&[request("")]) } else { PREFACE.to_vec() };
        bytes.extend(noise);
        prop_assert_eq!(filter(&bytes, &pieces).1, filter(&bytes, &[]).1);
    }
}

#[test]
fn http1_request_is_unchanged() {
    for request in ["GET /version HTTP/1.1\r\n\r\n", "POST /v3/kv/put HTTP/1.1\r\n\r\n\x01\x02", "GET /", "P"] {
        for pieces in [&[][..], &[1], &[30]] {
            assert_eq!(filter(request.as_bytes(), pieces).1, request.as_bytes(), "{request:?} in pieces of {pieces:?}");
        }
    }
}

/// Asserts that the filter replaces malformed input with an undecodable header block, which makes `h2` close the
/// connection.
#[track_caller]
fn assert_ends_connection(broken: &[u8]) {
    let mut bytes = sent(&[request("")]);
    bytes.extend(broken);
    // Data after the malformed block must still pass through, so that `h2` can read to the end of the connection.
    bytes.extend(frame(DATA, 0, 1, b"more"));
    let (filter, passed) = filter(&bytes, &[]);
    assert!(filter.is_done());
    let undecodable = [HEADERS, END_HEADERS].into_iter().chain(3_u32.to_be_bytes()).chain(UNDECODABLE.iter().copied());
    let undecodable: Vec<u8> = undecodable.collect();
    assert!(passed.windows(undecodable.len()).any(|part| part == undecodable), "{passed:?}");
    assert!(passed.ends_with(b"more"));
}

#[test]
fn broken_blocks_end_the_connection() {
    let continued = frame(HEADERS, 0, 3, &[0x82]);
    assert_ends_connection(&frame(HEADERS, END_HEADERS, 3, &[0xff, 0x7f]));
    assert_ends_connection(&frame(HEADERS, END_HEADERS | PADDED, 3, &[9, 0x82]));
    assert_ends_connection(&frame(HEADERS, END_HEADERS | PRIORITY, 3, &[0; 4]));
    assert_ends_connection(&[&continued[..], &frame(CONTINUATION, END_HEADERS, 5, &[0x84])].concat());
    assert_ends_connection(&[&continued[..], &frame(DATA, 0, 3, b"x")].concat());
    let endless = [&continued[..], &frame(CONTINUATION, 0, 3, &[0x84; 16 << 10]).repeat(5)].concat();
    assert_ends_connection(&endless);
}

#[test]
fn oversized_header_list_is_truncated() {
    // Add one large entry to the dynamic table, then reference it 10,000 times.
    let mut block = vec![0x40, 1, b'a'];
    put_text(&"v".repeat(3000), false, &mut block);
    block.extend([0x80 | 62; 10_000]);
    let mut bytes = sent(&[request("")]);
    bytes.extend(frame(HEADERS, END_HEADERS, 3, &block));
    let (filter, passed) = filter(&bytes, &[]);
    assert!(!filter.is_done());
    assert!((LIST_BYTES_MAX..LIST_BYTES_MAX + 8000).contains(&passed.len()), "{}", passed.len());
}
