//! Parser for CSV files with a header row, as exported by spreadsheet applications.

use std::io::BufRead;
use std::mem;
use std::time::Duration;

use mokv_base::types::units::parse_duration;

use super::record::{BadLine, LINE_BYTES_MAX, Lines, Record, Sink};
use crate::transfer::exported::{Exported, LineError, unix_time};

/// Supported CSV field delimiters.
pub(super) const DELIMITERS: [u8; 3] = [b',', b';', b'\t'];

/// The columns that are imported.
const KNOWN: [&str; 8] =
    ["key", "value", "value_base64", "ttl", "ttl_ms", "exported_at_ms", "expires_at_ms", "lease_id"];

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
    /// Whether the header has spaces after its delimiters, as in `key, value`. If so, one leading space is stripped
    /// from every cell.
    is_spaced: bool,
}

impl Columns {
    fn of(header: &[Vec<u8>]) -> Result<Self, String> {
        let names: Vec<_> = header.iter().map(|cell| name(cell)).collect();
        for (index, name) in names.iter().enumerate() {
            let is_known = KNOWN.contains(&name.as_str());
            if is_known && names[..index].contains(name) {
                return Err(format!("the header has the column `{name}` twice: rename or remove one"));
            }
            // Skipping such a column would make keys permanent that were meant to expire.
            let is_about_ttl = |word: &str| word.starts_with("ttl") || word.starts_with("expir");
            if !is_known
                && (name.starts_with("time to live") || name.split(|c: char| !c.is_alphabetic()).any(is_about_ttl))
            {
                return Err(format!(
                    "the column `{name}` is not understood. Name it `ttl` if it holds seconds or durations such as 30m, \
                     `ttl_ms` if it holds a duration in milliseconds, or `expires_at_ms` if it holds a Unix time in \
                     milliseconds. To leave it out, remove it"
                ));
            }
        }
        Ok(Self { names, is_spaced: header.iter().skip(1).any(|cell| cell.starts_with(b" ")) })
    }

    fn pair(&self, row: &[Vec<u8>]) -> Result<Exported, String> {
        if self.is_spaced && row.iter().any(|cell| cell.starts_with(b" \"")) {
            return Err("unexpected space between the delimiter and a quoted cell: remove it".into());
        }
        if row.iter().map(|cell| name(cell)).eq(self.names.iter().cloned()) {
            return Err("the row repeats the header: remove it".into());
        }
        let has_no_name = |column: &usize| self.names.get(*column).is_none_or(String::is_empty);
        // Columns before the first name are not cut off from a value. Tools such as pandas put row numbers there.
        let first = self.names.iter().position(|name| !name.is_empty()).unwrap_or(0);
        if let Some(column) = (first..row.len()).filter(has_no_name).find(|column| !row[*column].is_empty()) {
            return Err(format!(
                "column {} has no name in the header. If a value contains the delimiter, put it in double quotes",
                column + 1
            ));
        }
        let cell = |wanted: &str| {
            let cell = self.names.iter().position(|name| name == wanted).and_then(|column| row.get(column));
            let cell = cell.map(|cell| if self.is_spaced { cell.strip_prefix(b" ").unwrap_or(cell) } else { cell });
            cell.map(str::from_utf8)
                .transpose()
                .map_err(|_| "the file is not valid UTF-8: save it as \"CSV UTF-8\"".to_owned())
        };
        let filled = |wanted: &str| cell(wanted).map(|cell| cell.map(str::trim).filter(|cell| !cell.is_empty()));
        let key = cell("key")?.filter(|key| !key.is_empty()).ok_or("the row has no key")?;
        let value = match (cell("value")?, filled("value_base64")?) {
            (None | Some(""), Some(encoded)) => Exported::decode(encoded)?,
            (Some(_), Some(_)) => return Err("the row has both value and value_base64: leave one empty".into()),
            (Some(value), None) => value.as_bytes().to_vec(),
            (None, None) => return Err("the row has no value".into()),
        };
        if key == "Total" && value.is_empty() {
            return Err("the row looks like a spreadsheet's total: remove it".into());
        }
        let ttl = ttl(filled("ttl")?, filled("ttl_ms")?)?;
        let time = |column: &'static str| {
            let unix_ms = filled(column)?.map(|text| parse_whole(column, text)).transpose()?;
            unix_time(column, unix_ms).map_err(|error| error.to_string())
        };
        Ok(Exported {
            ttl,
            exported_at: time("exported_at_ms")?,
            end: time("expires_at_ms")?,
            is_leased: filled("lease_id")?.is_some_and(|id| id != "0"),
            ..Exported::lasting(key.to_owned(), value)
        })
    }
}

/// Parses the cells `ttl` and `ttl_ms`.
fn ttl(duration: Option<&str>, millis: Option<&str>) -> Result<Option<Duration>, String> {
    let ttl = match (duration, millis) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => return Err("the row has both ttl and ttl_ms: leave one empty".into()),
        (Some(text), None) if may_have_thousands(text) => {
            return Err(format!(
                "the TTL {text} is ambiguous: write it without a separator, or with a unit such as 1.5s"
            ));
        }
        (Some(text), None) => parse_duration(text)?,
        (None, Some(text)) => Duration::from_millis(parse_whole("ttl_ms", text)?),
    };
    if ttl.is_zero() { Err(LineError::NoTime.to_string()) } else { Ok(Some(ttl)) }
}

fn parse_whole(column: &str, text: &str) -> Result<u64, String> {
    // Spreadsheets and pandas write whole numbers as `1500.0`.
    let number = text.strip_suffix(".0").unwrap_or(text).parse();
    number.map_err(|_| format!("{column} must be a whole number without separators, not {text}"))
}

/// Returns whether `text` is a number like `1.500`, which means 1500 in some countries and 1.5 in others.
fn may_have_thousands(text: &str) -> bool {
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    text.split_once(['.', ',']).is_some_and(|(whole, rest)| {
        (1..=3).contains(&whole.len()) && whole != "0" && rest.len() == 3 && is_digits(whole) && is_digits(rest)
    })
}

/// Splits the row that begins with `line` into cells. Reads more lines while a quoted cell is open.
///
/// Unlike the `csv` crate, this refuses misplaced quotes. That crate drops them, and after an unclosed quote it takes
/// the rest of the file as one cell.
fn cells(mut line: Vec<u8>, delimiter: u8, lines: &mut Lines<impl BufRead>) -> Result<Vec<Vec<u8>>, String> {
    let (mut cells, mut cell, mut state) = (Vec::new(), Vec::new(), State::Start);
    loop {
        // On Windows, Python's csv module often ends a row in CR CR LF.
        let end = line.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        let (content, ending) = line.split_at(end);
        for &byte in content {
            state = match (state, byte) {
                (State::Start, b'"') => State::Quoted,
                (State::Quoted, b'"') => State::AfterQuote,
                (State::Quoted, _) | (State::AfterQuote, b'"') => {
                    cell.push(byte);
                    State::Quoted
                }
                _ if byte == delimiter => {
                    cells.push(mem::take(&mut cell));
                    State::Start
                }
                (State::AfterQuote, _) => {
                    return Err("unexpected text after a closing quote: inside a quoted cell, write \" as \"\"".into());
                }
                (State::Start | State::Bare, _) => {
                    cell.push(byte);
                    State::Bare
                }
            };
        }
        if state != State::Quoted {
            cells.push(cell);
            return Ok(cells);
        }
        cell.extend_from_slice(ending);
        match lines.next().map_err(|bad| bad.reason)? {
            Some(next) if cell.len() as u64 <= LINE_BYTES_MAX => line = next,
            _ => return Err("a quoted cell is never closed: inside a quoted cell, write \" as \"\"".into()),
        }
    }
}

/// The position within a cell.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Start,
    Bare,
    Quoted,
    /// After a quote in a quoted cell. It ends the cell, unless another quote follows.
    AfterQuote,
}

/// Passes each row to `sink`. Returns the names of the columns that are not imported.
pub(super) fn read(text: impl BufRead, sink: &mut impl Sink) -> Vec<String> {
    let mut lines = Lines::of(text);
    let (columns, delimiter) = loop {
        let Some(header) = lines.next_or_report(sink) else { return Vec::new() };
        let line = lines.number;
        let found = match delimiter(header.trim_ascii()) {
            Some(delimiter) => {
                cells(header, delimiter, &mut lines).and_then(|header| Ok((Columns::of(&header)?, delimiter)))
            }
            None if is_above_header(&header) && line <= LINES_ABOVE_MAX => continue,
            None => Err("the CSV file needs a header row with the columns `key` and `value`".into()),
        };
        match found {
            Ok(found) => break found,
            Err(reason) => {
                sink(Err(BadLine { line, reason }));
                return Vec::new();
            }
        }
    };
    while let Some(first) = lines.next_or_report(sink) {
        let line = lines.number;
        let pair = match cells(first, delimiter, &mut lines) {
            // Skip empty rows, which spreadsheets often append to the data.
            Ok(row) if row.iter().all(|cell| cell.trim_ascii().is_empty()) => continue,
            row => row.and_then(|row| columns.pair(&row)),
        };
        if !sink(
            pair.map(|pair| Record { line, pair, offset: lines.offset }).map_err(|reason| BadLine { line, reason }),
        ) {
            break;
        }
    }
    columns.names.into_iter().filter(|name| !name.is_empty() && !KNOWN.contains(&name.as_str())).collect()
}
