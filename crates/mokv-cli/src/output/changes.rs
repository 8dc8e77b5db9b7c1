//! Formats key changes for `mokv watch` and `mokv history`.

use std::io::{self, Write};

use mokv_client::Pair;
use serde::Serialize;

use crate::output::TableFormat;
use crate::output::pair::{Found, for_stdout, line_key, line_key_of, readable};

/// Output options for printing key changes, one per line.
#[derive(Debug, Clone, Copy)]
pub struct Lines {
    /// The format of the list.
    pub format: TableFormat,
    /// Whether to omit values from the output.
    pub keys_only: bool,
}

/// JSON output for a key that was written, or that already existed when the watch started.
#[derive(Debug, Serialize)]
struct Change {
    kind: &'static str,
    #[serde(flatten)]
    pair: Found,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Found>,
}

/// JSON output for a delete event.
#[derive(Debug, Serialize)]
struct Deletion<'a> {
    kind: &'static str,
    key: &'a str,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Found>,
}

/// The JSON line that `mokv watch` prints after the existing keys and before any live changes.
#[derive(Debug, Serialize)]
struct Listed {
    kind: &'static str,
    revision: u64,
    count: usize,
    again: bool,
}

impl Lines {
    /// Formats a key-value pair as an output line. `kind` is `put` for a new write, or `have` for a pair that already
    /// existed.
    pub fn pair(self, kind: &'static str, revision: u64, pair: &Pair, previous: Option<Pair>) -> io::Result<Vec<u8>> {
        match self.format {
            TableFormat::Json => {
                let found = |pair: Pair| {
                    let found = Found::from(pair);
                    if self.keys_only { found.without_value() } else { found }
                };
                json(&Change { kind, pair: found(pair.clone()), previous: previous.map(found) })
            }
            TableFormat::Plain => {
                let mut line = format!("{revision}\t{kind}\t{}", line_key_of(pair)).into_bytes();
                if !self.keys_only {
                    line.push(b'\t');
                    line.extend(&for_stdout(&pair.value)[..]);
                }
                Ok(line)
            }
            TableFormat::Table => {
                let value = if self.keys_only { String::new() } else { format!("  {}", readable(&pair.value)) };
                let previous = self.previous(previous);
                Ok(format!("{revision:>10}  {kind:<6}  {}{value}{previous}", line_key_of(pair)).into_bytes())
            }
        }
    }

    /// Formats a delete event as an output line.
    pub fn deletion(self, revision: u64, key: &str, previous: Option<Pair>) -> io::Result<Vec<u8>> {
        match self.format {
            TableFormat::Json => json(&Deletion { kind: "delete", key, revision, previous: previous.map(Found::from) }),
            TableFormat::Plain => Ok(format!("{revision}\tdelete\t{}", line_key(key)).into_bytes()),
            TableFormat::Table => {
                let previous = self.previous(previous);
                Ok(format!("{revision:>10}  delete  {}{previous}", readable(key.as_bytes())).into_bytes())
            }
        }
    }

    /// Formats the previous value for table output. Returns an empty string if there is nothing to show.
    fn previous(self, previous: Option<Pair>) -> String {
        let shown = previous.filter(|_| !self.keys_only).map(|pair| format!("  (before: {})", readable(&pair.value)));
        shown.unwrap_or_default()
    }

    /// Formats the `listed` line, which `mokv watch` prints after the existing keys and before any live changes.
    pub fn listed(self, revision: u64, count: usize, again: bool) -> io::Result<Vec<u8>> {
        Ok(match self.format {
            TableFormat::Json => json(&Listed { kind: "listed", revision, count, again })?,
            TableFormat::Plain => format!("{revision}\tlisted").into_bytes(),
            TableFormat::Table => format!("{revision:>10}  listed").into_bytes(),
        })
    }
}

/// Writes a line to standard output and flushes it.
pub fn print(line: &[u8]) -> io::Result<()> {
    let mut out = super::stdout();
    out.write_all(line)?;
    out.write_all(b"\n")?;
    out.flush()
}

fn json(line: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(line)?)
}
