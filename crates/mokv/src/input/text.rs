//! Decodes input files into UTF-8 text.
//!
//! Handles gzip, UTF-16, byte order marks and CR-only line endings. Known unsupported formats, such as Excel or PDF,
//! are rejected with a hint on how to convert them.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

const GZIP: [u8; 2] = [0x1f, 0x8b];

/// Magic bytes of unsupported file types, each with the error message to show.
const OTHER_FILES: [(&[u8], &str); 9] = [
    (b"PK\x03\x04", WORKBOOK),
    (b"\xd0\xcf\x11\xe0", WORKBOOK),
    (b"{\\rtf", "rich text (RTF) files are not supported: save it as plain text"),
    (b"%PDF", "PDF files are not supported: save the data as plain text"),
    (b"BZh", COMPRESSED),
    (b"\xfd7zXZ", COMPRESSED),
    (b"\x28\xb5\x2f\xfd", COMPRESSED),
    (b"```", "the input is wrapped in a Markdown fence: remove the lines that begin with ```"),
    (b"\xef\xbb\xbf```", "the input is wrapped in a Markdown fence: remove the lines that begin with ```"),
];
const WORKBOOK: &str =
    "Office files and ZIP archives are not supported: save spreadsheets as \"CSV UTF-8\" and documents as plain text";
const COMPRESSED: &str = "the file uses an unsupported compression format: unpack it first, or use gzip";

/// Number of leading bytes needed to detect a file's type.
const HEAD_BYTES: u64 = 6;

/// A reader for decoded text. `is_plain` is `false` if the input is compressed or encoded as UTF-16.
pub(crate) struct Text {
    pub(crate) reader: Box<dyn BufRead + Send>,
    pub(crate) is_plain: bool,
}

/// Reads and decodes the entire input into a string. Intended for small files.
pub(crate) fn read_to_string(input: impl Read + Send + 'static) -> io::Result<String> {
    let mut text = String::new();
    Text::read(Box::new(input))?.reader.read_to_string(&mut text)?;
    Ok(text)
}

impl Text {
    pub(crate) fn read(mut input: Box<dyn Read + Send>) -> io::Result<Self> {
        let mut head = Vec::new();
        input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        if let Some((_, hint)) = OTHER_FILES.iter().find(|(begin, _)| head.starts_with(begin)) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, *hint));
        }
        let encoding = encoding(&head);
        let is_gzip = head.starts_with(&GZIP);
        let input = Cursor::new(head).chain(input);
        if is_gzip {
            let unpacked = Self::read(Box::new(MultiGzDecoder::new(input)))?;
            return Ok(Self { is_plain: false, ..unpacked });
        }
        // A byte order mark overrides the guessed encoding. If there is neither, the bytes are passed through
        // unchanged.
        let decoded = DecodeReaderBytesBuilder::new()
            .encoding(encoding)
            .bom_override(true)
            .strip_bom(true)
            .utf8_passthru(true)
            .build(input);
        Ok(Self { reader: Box::new(BufReader::new(LineEnds::of(decoded))), is_plain: encoding.is_none() })
    }
}

/// A reader that converts CR line endings to LF if the first line ends in a bare CR. Excel's "CSV (Macintosh)" format
/// uses such line endings.
struct LineEnds<R> {
    input: R,
    /// Whether lines end in a bare CR. `None` until the first line ending has been read.
    are_returns: Option<bool>,
}

impl<R> LineEnds<R> {
    fn of(input: R) -> Self {
        Self { input, are_returns: None }
    }
}

impl<R: Read> Read for LineEnds<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.are_returns == Some(false) || buffer.len() < 2 {
            return self.input.read(buffer);
        }
        // Reserve one byte of the buffer, to check whether a trailing CR is followed by LF.
        let last = buffer.len() - 1;
        let mut read = self.input.read(&mut buffer[..last])?;
        if self.are_returns.is_none()
            && let Some(end) = buffer[..read].iter().position(|byte| b"\r\n".contains(byte))
        {
            if end + 1 == read && buffer[end] == b'\r' {
                read += self.input.read(&mut buffer[read..=read])?;
            }
            self.are_returns = Some(buffer[end] == b'\r' && buffer[end + 1..read].first() != Some(&b'\n'));
        }
        if self.are_returns == Some(true) {
            buffer[..read].iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
        }
        Ok(read)
    }
}

/// Detects UTF-16 from a byte order mark, or from a zero byte in the first character. This assumes that the text starts
/// with an ASCII character.
fn encoding(head: &[u8]) -> Option<&'static Encoding> {
    match head {
        [0xff, 0xfe, ..] => Some(UTF_16LE),
        [0xfe, 0xff, ..] => Some(UTF_16BE),
        [letter, 0, ..] if *letter != 0 => Some(UTF_16LE),
        [0, letter, ..] if *letter != 0 => Some(UTF_16BE),
        _ => None,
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
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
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
            (&b"PK\x03\x04\x14\0\x06\0"[..], "save spreadsheets as \"CSV UTF-8\""),
            (b"{\\rtf1\\ansi", "plain text"),
            (b"```json\n{}\n```\n", "Markdown fence"),
            (b"\x28\xb5\x2f\xfd\0\0", "unpack it"),
        ] {
            let error = read_to_string(bytes).expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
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
    fn line_endings_are_detected_from_first_line() {
        for (text, expected) in [
            ("a\rb\rc", "a\nb\nc"),
            ("a\r\n\"b\rc\"\r\n", "a\r\n\"b\rc\"\r\n"),
            ("a\nb\rc\n", "a\nb\rc\n"),
            ("a\r", "a\n"),
            ("", ""),
        ] {
            assert_eq!(read_to_string(text.as_bytes()).expect("text"), expected);
            assert_eq!(read_to_string(Slow(text.as_bytes())).expect("text"), expected);
        }
    }
}
