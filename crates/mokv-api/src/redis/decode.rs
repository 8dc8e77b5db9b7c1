//! Decodes Redis requests. A request is either an array of strings, or an inline command such as `GET a`.
//!
//! The decoder is incremental. It keeps its state between reads, so it never scans a long string twice.

use bytes::{Buf, Bytes, BytesMut};
use mokv_node::account::MANY_ITEMS;

use super::numbers::parse_integer;

/// Maximum length of a line. Redis has the same limit.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a string. As in Redis, a longer string is a protocol error.
const STRING_BYTES_MAX: usize = 512 << 20;

/// Fixed memory overhead of each argument, in bytes.
pub(super) const ARGUMENT_BYTES: usize = size_of::<Bytes>();

/// Memory overhead per argument in addition to [`ARGUMENT_BYTES`]: the allocation header and spare `Vec` capacity.
const ARGUMENT_SLACK_BYTES: usize = 64;

/// Fixed memory overhead per command, in bytes. It covers the `Step`, the argument list and a short reply.
const COMMAND_BYTES: usize = 320;

/// Factor by which `DEL` and `UNLINK` may exceed the request size limit.
pub(super) const DELETE_TIMES_LARGER: usize = 4;

/// Maximum size to preallocate for a string. The buffer of a longer string grows as its bytes arrive.
const PREALLOCATED_BYTES_MAX: usize = 1 << 10;

/// A complete request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// A command's name, followed by its arguments.
    Words(Vec<Bytes>),
    /// A request that was read and discarded.
    Discarded { reason: Discard, is_watch: bool },
}

/// Why a request is discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Discard {
    /// It exceeds the size limit.
    TooLarge,
    /// The node has no memory for it.
    NoMemory,
}

impl Request {
    fn discarded(reason: Discard, name: Option<&[u8]>) -> Self {
        Self::Discarded { reason, is_watch: name.is_some_and(|name| name.eq_ignore_ascii_case(b"watch")) }
    }

    /// Returns the memory that the request takes until it is answered.
    pub(super) fn memory_bytes(&self) -> usize {
        memory_bytes(if let Self::Words(words) = self { words } else { &[] })
    }
}

/// Returns the memory that a command with these words takes until it is answered.
pub(super) fn memory_bytes(words: &[Bytes]) -> usize {
    COMMAND_BYTES + words.iter().map(|word| ARGUMENT_BYTES + ARGUMENT_SLACK_BYTES + word.len()).sum::<usize>()
}

/// The client does not speak the protocol, so the connection must be closed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ProtocolError(pub(super) String);

#[derive(Debug, Default)]
pub(super) struct Decoder {
    words: Vec<Bytes>,
    /// Number of strings left to read in the current request.
    missing_words: usize,
    word: Vec<u8>,
    /// Number of bytes left to read in the current string, including its line ending.
    missing_bytes: usize,
    /// Total size of the current request's strings, according to their length headers.
    bytes: usize,
    /// What takes the place of the current request, if it is being discarded.
    discarded: Option<Request>,
}

impl Decoder {
    /// Returns the memory needed for the request that is being read, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        if self.discarded.is_some() { 0 } else { self.bytes + self.words.len() * ARGUMENT_SLACK_BYTES }
    }

    /// Returns the memory taken by the part of the current request that has arrived so far, in bytes.
    pub(super) fn arrived_bytes(&self) -> usize {
        self.held_bytes().saturating_sub(self.missing_bytes)
    }

    /// Returns the number of words and the name of the request that is being read or that begins `input`, if it has many.
    pub(super) fn announced<'a>(&'a self, input: &'a [u8]) -> Option<(usize, &'a [u8])> {
        if self.missing_words > 0 {
            let words = self.words.len() + self.missing_words;
            return (words >= MANY_ITEMS).then(|| (words, self.words.first().map_or(&[][..], |name| name)));
        }
        let mut lines = input.strip_prefix(b"*")?.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
        let words = parse_integer(lines.next()?)?.try_into().ok().filter(|words| *words >= MANY_ITEMS)?;
        Some((words, lines.nth(1).unwrap_or_default()))
    }

    /// Discards the request that is being read. [`Decoder::next`] reports that once its last byte has arrived.
    pub(super) fn discard(&mut self, reason: Discard) {
        if self.missing_words > 0 {
            self.discarded.get_or_insert(Request::discarded(reason, self.words.first().map(Bytes::as_ref)));
            self.words = Vec::new();
            self.word = Vec::new();
        }
    }

    /// Takes the next request out of `input`. Returns `None` if more input is needed.
    pub(super) fn next(&mut self, input: &mut BytesMut, bytes_max: usize) -> Result<Option<Request>, ProtocolError> {
        while !input.is_empty() {
            if self.missing_bytes > 0 {
                if self.read_string(input)? && self.missing_words == 0 {
                    let Self { words, discarded, .. } = std::mem::take(self);
                    return Ok(Some(discarded.unwrap_or(Request::Words(words))));
                }
                continue;
            }
            let Some(end) = memchr::memchr(b'\n', input).filter(|end| *end <= LINE_BYTES_MAX) else {
                return if input.len() > LINE_BYTES_MAX { Err(self.long_line(input)) } else { Ok(None) };
            };
            let line = input[..end].strip_suffix(b"\r").unwrap_or(&input[..end]);
            let request = self.read_line(line, bytes_max)?;
            input.advance(end + 1);
            if request.is_some() {
                return Ok(request);
            }
        }
        Ok(None)
    }

    fn long_line(&self, input: &[u8]) -> ProtocolError {
        error(match input.first() {
            _ if self.missing_words > 0 => "too big bulk count string",
            Some(b'*') => "too big mbulk count string",
            _ => "too big inline request",
        })
    }

    fn read_line(&mut self, line: &[u8], bytes_max: usize) -> Result<Option<Request>, ProtocolError> {
        match (self.missing_words, line) {
            (0, [b'*', count @ ..]) => {
                let count = parse_integer(count).filter(|count| *count <= i32::MAX.into());
                // Redis ignores an array without elements.
                self.missing_words = count.ok_or_else(|| error("invalid multibulk length"))?.try_into().unwrap_or(0);
                self.words = Vec::with_capacity(self.missing_words.min(16));
            }
            (0, _) if line.len() > bytes_max => {
                let name = line.trim_ascii_start().split(u8::is_ascii_whitespace).next();
                return Ok(Some(Request::discarded(Discard::TooLarge, name)));
            }
            (0, _) => {
                let words = split_words(line).ok_or_else(|| error("unbalanced quotes in request"))?;
                return Ok((!words.is_empty()).then_some(Request::Words(words)));
            }
            (_, [b'$', length @ ..]) => {
                let length = parse_integer(length).and_then(|length| usize::try_from(length).ok());
                let length = length.filter(|length| *length <= STRING_BYTES_MAX);
                self.begin_string(length.ok_or_else(|| error("invalid bulk length"))?, bytes_max);
            }
            (_, _) => {
                let first = line.first().map_or(' ', |first| char::from(*first));
                return Err(error(&format!("expected '$', got '{first}'")));
            }
        }
        Ok(None)
    }

    fn begin_string(&mut self, length: usize, bytes_max: usize) {
        self.missing_bytes = length + 2;
        self.bytes = self.bytes.saturating_add(length + ARGUMENT_BYTES);
        let times = if self.words.first().is_some_and(|name| is_delete(name)) { DELETE_TIMES_LARGER } else { 1 };
        if self.bytes > times * bytes_max {
            self.discard(Discard::TooLarge);
        } else if self.discarded.is_none() {
            self.word = Vec::with_capacity(length.min(PREALLOCATED_BYTES_MAX));
        }
    }

    /// Consumes as much of the current string as `input` has. Returns whether the string is complete.
    fn read_string(&mut self, input: &mut BytesMut) -> Result<bool, ProtocolError> {
        let taken = self.missing_bytes.min(input.len());
        let (text, ending) = input[..taken].split_at(self.missing_bytes.saturating_sub(2).min(taken));
        if !b"\r\n"[2_usize.saturating_sub(self.missing_bytes)..].starts_with(ending) {
            return Err(error("invalid CRLF in request"));
        }
        if self.discarded.is_none() {
            self.word.extend_from_slice(text);
        }
        input.advance(taken);
        self.missing_bytes -= taken;
        if self.missing_bytes > 0 {
            return Ok(false);
        }
        self.missing_words -= 1;
        if self.discarded.is_none() {
            self.words.push(std::mem::take(&mut self.word).into_boxed_slice().into());
        }
        Ok(true)
    }
}

/// Returns whether `name` is `DEL` or `UNLINK`.
pub(super) fn is_delete(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"del") || name.eq_ignore_ascii_case(b"unlink")
}

fn error(reason: &str) -> ProtocolError {
    ProtocolError(format!("ERR Protocol error: {reason}"))
}

/// Splits a line at its spaces, except those in quotes. Returns `None` if the quotes are unbalanced.
fn split_words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    while let rest @ [_, ..] = line.trim_ascii_start() {
        let (mut word, mut quote) = (Vec::new(), None);
        line = rest;
        loop {
            let (byte, length) = match (quote, line) {
                (None, []) => break,
                (None, [space, ..]) if space.is_ascii_whitespace() => break,
                (Some(_), []) => return None,
                (None, [opening @ (b'"' | b'\''), ..]) => {
                    quote = Some(*opening);
                    (None, 1)
                }
                (Some(opening), [closing, rest @ ..]) if opening == *closing => {
                    quote = None;
                    rest.first().is_none_or(u8::is_ascii_whitespace).then_some((None, 1))?
                }
                (Some(b'"'), [b'\\', escaped @ ..]) => {
                    unescape(escaped).map(|(byte, length)| (Some(byte), length + 1))?
                }
                (Some(b'\''), [b'\\', b'\'', ..]) => (Some(b'\''), 2),
                (_, [byte, ..]) => (Some(*byte), 1),
            };
            word.extend(byte);
            line = &line[length..];
        }
        words.push(word.into());
    }
    Some(words)
}

/// Decodes the escape sequence after a backslash. Returns the decoded byte and the length of the sequence.
fn unescape(code: &[u8]) -> Option<(u8, usize)> {
    let digit = |digit: &u8| char::from(*digit).to_digit(16);
    if let [b'x', high, low, ..] = code
        && let (Some(high), Some(low)) = (digit(high), digit(low))
    {
        return Some((u8::try_from(high * 16 + low).ok()?, 3));
    }
    let byte = match *code.first()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    };
    Some((byte, 1))
}

/// Checks that `input` decodes to the same requests whether it arrives at once or in pieces.
#[cfg(any(test, fuzzing))]
#[cfg_attr(not(fuzzing), expect(unreachable_pub))]
pub fn fuzz_redis_requests(input: &[u8]) {
    const BYTES_MAX: usize = 256;
    let decode = |piece_bytes: usize| {
        let (mut decoder, mut buffer, mut requests) = (Decoder::default(), BytesMut::new(), Vec::new());
        for piece in input.chunks(piece_bytes) {
            buffer.extend_from_slice(piece);
            loop {
                match decoder.next(&mut buffer, BYTES_MAX) {
                    Ok(Some(request)) => requests.push(request),
                    Ok(None) => break,
                    Err(error) => return (requests, Some(error)),
                }
            }
            let times = if decoder.words.first().is_some_and(|name| is_delete(name)) { DELETE_TIMES_LARGER } else { 1 };
            assert!(decoder.bytes <= times * BYTES_MAX || decoder.held_bytes() == 0);
        }
        (requests, None)
    };
    let whole = decode(usize::MAX);
    assert!(whole.0.iter().all(|request| *request != Request::Words(Vec::new())));
    assert_eq!((&whole, &whole), (&decode(1), &decode(7)));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(input: &str) -> Vec<Result<Request, String>> {
        let (mut decoder, mut input, mut found) = (Decoder::default(), BytesMut::from(input), Vec::new());
        while let Some(next) = decoder.next(&mut input, 100).transpose() {
            found.push(next.map_err(|error| error.0));
            if found.last().is_some_and(Result::is_err) {
                break;
            }
        }
        found
    }

    fn words(words: &[&'static str]) -> Result<Request, String> {
        Ok(Request::Words(words.iter().map(|word| Bytes::from(*word)).collect()))
    }

    #[test]
    fn arrays_and_typed_lines_are_requests() {
        let input = "*2\r\n$3\r\nGET\r\n$0\r\n\r\n*0\r\n*-1\r\n\r\n set 'it\\'s' \"a b\\x41\\n\"\n";
        assert_eq!(decode(input), [words(&["GET", ""]), words(&["set", "it's", "a bA\n"])]);
    }

    #[test]
    fn the_request_after_an_oversized_one_is_decoded() {
        let input = format!("*3\r\n$3\r\nSET\r\n$99\r\n{}\r\n$1\r\nv\r\nPING\r\n", "k".repeat(99));
        let discarded = Request::Discarded { reason: Discard::TooLarge, is_watch: false };
        assert_eq!(decode(&input), [Ok(discarded), words(&["PING"])]);
    }

    #[test]
    fn a_discarded_watch_is_recognized() {
        let key = "k".repeat(99);
        for input in [format!("*3\r\n$5\r\nWATCH\r\n$99\r\n{key}\r\n$99\r\n{key}\r\n"), format!(" watch {key}\r\n")] {
            assert_eq!(decode(&input), [Ok(Request::Discarded { reason: Discard::TooLarge, is_watch: true })]);
        }
    }

    #[test]
    fn malformed_requests_get_the_errors_of_redis() {
        for (input, reason) in [
            ("*x\r\n", "invalid multibulk length"),
            ("*3000000000\r\n", "invalid multibulk length"),
            ("*1\r\nfoo\r\n", "expected '$', got 'f'"),
            ("*1\r\n$-1\r\n", "invalid bulk length"),
            ("*1\r\n$1\r\nab\r\n", "invalid CRLF in request"),
            ("get \"a\"b\r\n", "unbalanced quotes in request"),
            (&"a".repeat(LINE_BYTES_MAX + 1), "too big inline request"),
        ] {
            assert_eq!(decode(input), [Err(format!("ERR Protocol error: {reason}"))]);
        }
    }

    proptest! {
        #[test]
        fn requests_do_not_depend_on_how_they_arrive(
            input in r#"(\*[0-3]\r\n|\$0\r\n\r\n|\$2\r\n[a\r\n]{2}\r\n|\$300\r\na{300}\r\n|[a "'\\\n]){0,20}"#,
        ) {
            fuzz_redis_requests(input.as_bytes());
        }
    }

    #[test]
    fn large_request_is_announced_from_its_header_to_its_end() {
        let mut decoder = Decoder::default();
        let inputs: [&[u8]; 5] = [b"*3\r\n$4\r\nMGET", b"*-1\r\n", b"GET *300\r\n", b"*", b""];
        assert_eq!(inputs.map(|input| decoder.announced(input)), [None; 5]);
        assert_eq!(decoder.announced(b"*300\r\n$4"), Some((300, &b""[..])));
        let start = b"*300\r\n$4\r\nMGET\r\n$9\r\n";
        assert_eq!(decoder.announced(start), Some((300, &b"MGET"[..])));
        assert_eq!(decoder.next(&mut start[..].into(), 100), Ok(None));
        assert_eq!(decoder.announced(b"*500\r\n"), Some((300, &b"MGET"[..])));
    }
}
