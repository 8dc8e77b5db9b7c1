//! Parser for CSV files with a header row, as exported by spreadsheet applications.

use std::io::BufRead;

use csv::{ByteRecord, Position, ReaderBuilder};
use mokv_server::server::config::parse_duration;

use super::record::{BadLine, Record, Sink, read_line};
use crate::exported::{Exported, LineError};

/// Supported CSV field delimiters.
pub(super) const DELIMITERS: [u8; 3] = [b',', b';', b'\t'];

/// Maximum number of title or comment lines allowed before the CSV header.
pub(super) const LINES_ABOVE_MAX: u64 = 10;

/// Detects the delimiter of a CSV header. Returns `None` if the line does not have both a key and a value column.
pub(super) fn delimiter(line: &[u8]) -> Option<u8> {
    DELIMITERS.into_iter().find(|delimiter| {
        let cells: Vec<_> = line.split(|byte| byte == delimiter).map(name).collect();
        cells.iter().any(|cell| cell == "key") && cells.iter().any(|cell| cell.starts_with("value"))
    })
}

/// Returns whether `line` is an Excel `sep=` directive. The directive can be skipped, because the delimiter is detected
/// from the header.
pub(super) fn names_delimiter(line: &[u8]) -> bool {
    matches!(line, [s, e, p, b'=', delimiter, b'\r' | b'\n', ..]
        if [*s, *e, *p].eq_ignore_ascii_case(b"sep") && DELIMITERS.contains(delimiter))
}

/// Returns whether `line` is allowed before the CSV header. This is true for a single-cell title, a comment, an empty
/// row or a `sep=` directive.
pub(super) fn is_above_header(line: &[u8]) -> bool {
    let has_several =
        |delimiter: &u8| line.split(|byte| byte == delimiter).filter(|cell| !cell.trim_ascii().is_empty()).count() > 1;
    names_delimiter(line) || line.trim_ascii_start().starts_with(b"#") || !DELIMITERS.iter().any(has_several)
}

/// Normalizes a column name by trimming whitespace and quotes and converting it to lowercase.
fn name(cell: &[u8]) -> String {
    String::from_utf8_lossy(cell).trim().trim_matches('"').to_ascii_lowercase()
}

/// The column layout parsed from a CSV header.
struct Columns {
    names: Vec<String>,
    delimiter: u8,
    /// Whether the header has spaces after its delimiters, as in `key, value`. If so, one leading space is stripped
    /// from every cell.
    is_spaced: bool,
}

impl Columns {
    fn of(header: &[u8], delimiter: u8) -> Self {
        let header = header.trim_ascii();
        Self {
            names: header.split(|byte| *byte == delimiter).map(name).collect(),
            delimiter,
            is_spaced: header.windows(2).any(|pair| pair == [delimiter, b' ']),
        }
    }

    fn pair(&self, row: &ByteRecord) -> Result<Exported, String> {
        if self.is_spaced && row.iter().any(|cell| cell.starts_with(b" \"")) {
            return Err("unexpected space between the delimiter and a quoted cell: remove it".into());
        }
        let cell = |wanted: &str| {
            let cell = self.names.iter().position(|name| name == wanted).and_then(|column| row.get(column));
            let cell = cell.map(|cell| if self.is_spaced { cell.strip_prefix(b" ").unwrap_or(cell) } else { cell });
            cell.map(str::from_utf8)
                .transpose()
                .map_err(|_| "the file is not valid UTF-8: save it as \"CSV UTF-8\"".to_owned())
        };
        let key = cell("key")?.filter(|key| !key.is_empty()).ok_or("the row has no key")?;
        let lives = |cell: Option<&str>, unit: &str| match cell.filter(|cell| !cell.trim().is_empty()) {
            Some(cell) => parse_duration(&format!("{}{unit}", cell.trim())).map(Some),
            None => Ok(None),
        };
        let ttl = lives(cell("ttl")?, "")?.or(lives(cell("ttl_ms")?, "ms")?);
        if ttl.is_some_and(|ttl| ttl.is_zero()) {
            return Err(LineError::NoTime.to_string());
        }
        let value = match cell("value_base64")?.filter(|cell| !cell.is_empty()) {
            Some(encoded) => Exported::decode(encoded)?,
            None => cell("value")?.ok_or("the row has no value")?.as_bytes().to_vec(),
        };
        Ok(Exported { ttl, ..Exported::lasting(key.to_owned(), value) })
    }
}

pub(super) fn read(mut text: impl BufRead, sink: &mut impl Sink) {
    let mut header = Vec::new();
    let mut first = 0;
    let columns = loop {
        header.clear();
        first += 1;
        if !matches!(read_line(&mut text, &mut header), Ok(1..)) {
            return;
        }
        if let Some(delimiter) = delimiter(header.trim_ascii()) {
            break Columns::of(&header, delimiter);
        }
        if !is_above_header(&header) || first > LINES_ABOVE_MAX {
            let reason = "the CSV file needs a header row with the columns `key` and `value`".into();
            sink(Err(BadLine { line: first, reason }));
            return;
        }
    };
    // Add one to the line numbers in CRLF files. The `csv` crate records a row's position before it reads the LF that
    // ends the previous row, so it reports the previous line.
    let lag = u64::from(header.ends_with(b"\r\n"));
    let mut rows =
        ReaderBuilder::new().delimiter(columns.delimiter).has_headers(false).flexible(true).from_reader(text);
    for (number, row) in rows.byte_records().enumerate() {
        let lag = if number > 0 { lag } else { 0 };
        let line_of = |position: Option<&Position>| first + lag + position.map_or(0, Position::line);
        let record = match row {
            // Skip empty rows, which spreadsheets often append to the data.
            Ok(row) if row.iter().all(|cell| cell.trim_ascii().is_empty()) => continue,
            Ok(row) => {
                let line = line_of(row.position());
                columns
                    .pair(&row)
                    .map(|pair| Record { line, pair, offset: 0 })
                    .map_err(|reason| BadLine { line, reason })
            }
            Err(error) => Err(BadLine { line: line_of(error.position()), reason: error.to_string() }),
        };
        if !sink(record) {
            return;
        }
    }
}
