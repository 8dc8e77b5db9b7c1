//! Decodes input files into UTF-8 text.
//!
//! The input is UTF-8, or UTF-16 with a byte order mark, and may be compressed with gzip. Nothing is guessed: input
//! whose first line shows another encoding or other line endings is refused.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::Encoding;
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

const GZIP: [u8; 2] = [0x1f, 0x8b];

/// Maximum number of bytes of the first line that are checked.
const CHECKED_BYTES_MAX: u64 = 64 << 10;

/// A reader for decoded text. `is_plain` is `false` if the input is compressed or encoded as UTF-16.
pub struct Text {
    /// The decoded text.
    pub reader: Box<dyn BufRead + Send>,
    pub(crate) is_plain: bool,
}

/// Reads and decodes the entire input into a string. Intended for small files.
pub fn read_to_string(input: impl Read + Send + 'static) -> io::Result<String> {
    let mut text = String::new();
    Text::read(Box::new(input))?.reader.read_to_string(&mut text)?;
    Ok(text)
}

/// Converts UTF-16 with a byte order mark to UTF-8, and removes the mark. Passes other bytes through, so that the caller
/// can report invalid UTF-8 with its line.
pub(super) fn decode(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().strip_bom(true).utf8_passthru(true).build(input)
}

impl Text {
    /// Unpacks and decodes `input`. Fails if it is not text.
    pub fn read(mut input: Box<dyn Read + Send>) -> io::Result<Self> {
        let mut head = Vec::new();
        input.by_ref().take(GZIP.len() as u64).read_to_end(&mut head)?;
        let (is_gzip, is_utf16) = (head == GZIP, Encoding::for_bom(&head).is_some());
        let input = Cursor::new(head).chain(input);
        let input: Box<dyn Read + Send> = if is_gzip { Box::new(MultiGzDecoder::new(input)) } else { Box::new(input) };
        let (mut reader, mut first) = (BufReader::new(decode(input)), Vec::new());
        reader.by_ref().take(CHECKED_BYTES_MAX).read_until(b'\n', &mut first)?;
        if let Some(reason) = refusal(&first) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(Self { reader: Box::new(Cursor::new(first).chain(reader)), is_plain: !is_gzip && !is_utf16 })
    }
}

/// Returns why an input with this first line is refused. A parser would misread it, or report only a symptom.
fn refusal(line: &[u8]) -> Option<&'static str> {
    if line.contains(&0) {
        Some(
            "it is binary, or UTF-16 without a byte order mark. Save a spreadsheet as \"CSV UTF-8\" and text as UTF-8. \
             Unpack an archive first, unless it uses gzip",
        )
    } else if line.windows(2).any(|pair| pair[0] == b'\r' && !b"\r\n".contains(&pair[1])) {
        Some("its lines end in CR alone. Save it with LF or CRLF, or a spreadsheet as \"CSV UTF-8\"")
    } else if line.starts_with(b"```") || line.starts_with(b"{\\rtf") {
        Some("it is wrapped in a Markdown fence or in rich text (RTF): save only the data, as plain text")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    #[test]
    fn decodes_utf16_bom_and_gzip() {
        let text = "{\"key\":\"grüße\"}\r\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        gzip.write_all(text.as_bytes()).expect("memory");
        let saved = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [b"\xff\xfe", &utf16(u16::to_le_bytes)[..]].concat(),
            [b"\xfe\xff", &utf16(u16::to_be_bytes)[..]].concat(),
            gzip.finish().expect("memory"),
        ];
        for bytes in saved {
            let mut read = String::new();
            let shown = bytes.clone();
            Text::read(Box::new(Cursor::new(bytes))).expect("text").reader.read_to_string(&mut read).expect("UTF-8");
            assert_eq!(read, text, "{shown:?}");
        }
        let mut read = Vec::new();
        Text::read(Box::new(&b"a\xff"[..])).expect("bytes").reader.read_to_end(&mut read).expect("bytes");
        assert_eq!(read, b"a\xff");
    }

    #[test]
    fn unsupported_files_are_rejected_with_hint() {
        for (bytes, expected) in [
            (&b"PK\x03\x04\x14\0\x06\0"[..], "Save a spreadsheet as \"CSV UTF-8\""),
            (b"\x28\xb5\x2f\xfd\0\0", "Unpack an archive"),
            (b"A\0=\0b\0\r\0\n\0", "UTF-16 without a byte order mark"),
            (b"\0A\0=\0b\0\n", "UTF-16 without a byte order mark"),
            (b"{\\rtf1\\ansi", "plain text"),
            (b"```json\n{}\n```\n", "Markdown fence"),
            (b"# settings\rA=1\r", "CR alone"),
            (b"\xff\xfea\0\r\0b\0", "CR alone"),
        ] {
            for error in [read_to_string(bytes), read_to_string(Slow(bytes))].map(|read| read.expect_err(expected)) {
                assert!(error.to_string().contains(expected), "{error}");
            }
        }
    }

    /// A reader that returns one byte at a time, to simulate a slow pipe.
    struct Slow(&'static [u8]);

    impl Read for Slow {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut buffer[..1])
        }
    }

    #[test]
    fn carriage_returns_in_values_are_kept() {
        for text in ["a\r\n\"b\rc\"\r\n", "a\nb\rc\n", "a\r\r\nb\r\r\n", "a\r", ""] {
            assert_eq!(read_to_string(text.as_bytes()).expect("text"), text);
            assert_eq!(read_to_string(Slow(text.as_bytes())).expect("text"), text);
        }
    }
}
