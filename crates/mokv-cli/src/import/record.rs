//! Record and error types shared by all import parsers.

use std::io::{self, BufRead, Read};

use crate::transfer::exported::Exported;

/// Maximum length of an input line in bytes. This fits the largest value that a server can accept, even if every byte
/// is escaped.
pub(super) const LINE_BYTES_MAX: u64 = 64 << 20;

/// A parsed key-value pair and its position in the input.
#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) line: u64,
    pub(super) pair: Exported,
    /// Byte offset of the end of the record in the input, or 0 if unknown.
    pub(super) offset: u64,
}

impl Record {
    /// Returns the size of the key and the value.
    pub(super) fn bytes(&self) -> usize {
        self.pair.key.len() + self.pair.value.len()
    }
}

/// An invalid input line and the reason it was rejected.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BadLine {
    pub(super) line: u64,
    pub(super) reason: String,
}

/// A callback that receives each parsed record or error. Returning `false` stops the parser.
pub(super) trait Sink: FnMut(Result<Record, BadLine>) -> bool {}

impl<F: FnMut(Result<Record, BadLine>) -> bool> Sink for F {}

/// A line reader that tracks the line number and byte offset.
pub(super) struct Lines<R> {
    text: R,
    /// Line number of the most recently read line, starting at 1.
    pub(super) number: u64,
    /// Total number of bytes read so far.
    pub(super) offset: u64,
}

impl<R: BufRead> Lines<R> {
    pub(super) fn of(text: R) -> Self {
        Self { text, number: 0, offset: 0 }
    }

    /// Reads the next line. On error, passes the error to `sink` and returns `None`.
    pub(super) fn next_or_report(&mut self, sink: &mut impl Sink) -> Option<Vec<u8>> {
        self.next().unwrap_or_else(|bad| {
            sink(Err(bad));
            None
        })
    }

    /// Reads the next line, including its line ending, or returns `None` at EOF. Callers must stop reading after an
    /// error.
    pub(super) fn next(&mut self) -> Result<Option<Vec<u8>>, BadLine> {
        let mut line = Vec::new();
        self.number += 1;
        let bad = |reason| BadLine { line: self.number, reason };
        let length =
            read_line(&mut self.text, &mut line).map_err(|error| bad(format!("can't read the input: {error}")))?;
        if length as u64 == LINE_BYTES_MAX && !line.ends_with(b"\n") {
            return Err(bad(format!("the line is longer than {LINE_BYTES_MAX} bytes")));
        }
        self.offset += length as u64;
        Ok((length > 0).then_some(line))
    }
}

/// Appends the next line to `line`, reading at most `LINE_BYTES_MAX` bytes. Returns the number of bytes read, which is
/// 0 at EOF.
pub(super) fn read_line(text: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<usize> {
    text.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', line)
}
