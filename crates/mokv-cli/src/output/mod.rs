//! Output helpers for CLI commands. Results go to standard output and all other messages go to standard error. Styling
//! is used only on terminals.

pub mod answer;
pub mod changes;
pub mod diff;
pub mod escape;
pub mod facts;
pub mod members;
pub mod pair;
pub(crate) mod progress;
pub mod table;
pub mod wrap;

use std::env;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use mokv_proto::duration::write_duration;
use serde::Serialize;

pub use self::escape::stdout;
use self::pair::readable;
use self::table::Table;
use crate::process::terminal;

/// Output format for commands that print a single result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ValueFormat {
    /// Plain text
    Plain,
    /// A JSON object
    Json,
}

/// Output format for commands that can print a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TableFormat {
    /// One line per item, with fields separated by tabs
    Plain,
    /// Machine-readable JSON
    Json,
    /// A table with aligned columns
    Table,
}

/// The `--output` option for commands that print a single result.
#[derive(Debug, Args)]
pub struct ValueOutput {
    /// Output format
    #[arg(short = 'o', long = "output", value_name = "FORMAT", default_value = "plain")]
    pub format: ValueFormat,
}

/// The `--output` option for script-oriented commands, which default to plain text.
#[derive(Debug, Args)]
pub struct ResultOutput {
    /// Output format
    #[arg(short = 'o', long = "output", value_name = "FORMAT", default_value = "plain")]
    pub format: TableFormat,
}

/// The `--output` option for commands that print a table by default.
#[derive(Debug, Args)]
pub struct TableOutput {
    /// Output format
    #[arg(short = 'o', long = "output", value_name = "FORMAT", default_value = "table")]
    pub format: TableFormat,
}

/// Prints a value as JSON, on one line.
pub fn json(value: &impl Serialize) -> io::Result<()> {
    let mut out = stdout();
    serde_json::to_writer(&mut out, value)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Prints a command's result. Uses `plain` for the plain format, and serializes `answer` for the JSON and table
/// formats.
pub fn answer(format: TableFormat, plain: impl Display, answer: &impl Serialize) -> io::Result<()> {
    if format == TableFormat::Plain { line(plain) } else { document(format, answer) }
}

/// Prints a struct as a JSON object, or as a one-row table with the field names as headings.
pub fn document(format: TableFormat, answer: &impl Serialize) -> io::Result<()> {
    if format == TableFormat::Json {
        return json(answer);
    }
    let fields = serde_json::to_value(answer)?;
    let fields = fields.as_object().into_iter().flatten();
    let (headings, cells): (Vec<_>, Vec<_>) =
        fields.map(|(name, value)| (name.to_uppercase().replace('_', " "), cell(value))).unzip();
    let headings: Vec<_> = headings.iter().map(String::as_str).collect();
    print_table(&Table::new(&headings, vec![cells]))
}

fn print_table(table: &Table<'_>) -> io::Result<()> {
    styled(&table.render(terminal::width(), use_colour(&io::stdout())))
}

/// Writes text with its terminal codes to standard output. Any stored text in it must already be escaped.
pub fn styled(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

fn cell(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::String(text) => readable(text.as_bytes()),
        other => other.to_string(),
    }
}

/// Writes a line to standard output and flushes it.
pub fn line(text: impl Display) -> io::Result<()> {
    let mut out = stdout();
    writeln!(out, "{text}")?;
    out.flush()
}

/// Writes one of two wordings as a line. Scripts may depend on `in_pipe`, so only `on_terminal` may be reworded.
pub fn line_for(on_terminal: impl Display, in_pipe: impl Display) -> io::Result<()> {
    if is_terminal() { line(on_terminal) } else { line(in_pipe) }
}

/// Returns whether standard output is a terminal.
pub fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Writes text to standard output without appending a newline.
pub fn text(text: &str) -> io::Result<()> {
    let mut out = stdout();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Prints an informational message to standard error. On a terminal, it wraps at words.
pub fn note(text: impl Display) {
    let text = wrap::message(&text.to_string(), terminal::width_of(io::stderr()));
    let mut err = escape::stderr();
    // Ignore write errors, because there is nowhere left to report them.
    drop(err.write_all(text.as_bytes()).and_then(|()| err.flush()));
}

/// Prints rows as an aligned table or as tab-separated lines, depending on `format`.
pub fn rows<const N: usize>(headings: [&str; N], rows: &[[String; N]], format: TableFormat) -> io::Result<()> {
    rows_without(&[], headings, rows, format)
}

/// Prints rows in the given format. If a table is wider than the terminal, the `optional` columns are dropped in order
/// until it fits.
pub fn rows_without<const N: usize>(
    optional: &[&str],
    headings: [&str; N],
    rows: &[[String; N]],
    format: TableFormat,
) -> io::Result<()> {
    if format == TableFormat::Table {
        let table = Table::new(&headings, rows.iter().map(|row| row.to_vec()).collect());
        return print_table(&table.without_optional(optional, terminal::width()));
    }
    let mut out = stdout();
    for row in rows {
        writeln!(out, "{}", row.join("\t"))?;
    }
    out.flush()
}

/// Returns whether to use ANSI colours: `stream` must be a terminal, and `NO_COLOR` must be unset or empty.
pub fn use_colour(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Formats a byte count with a binary unit, e.g. `12.5 MiB`.
pub fn bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats a count with a noun that has a regular plural, e.g. `1 key` or `3 keys`.
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    if count == "1" { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Formats a TTL for standard output: like `24m 53s` on a terminal, and in milliseconds for scripts.
pub fn ttl(millis: u64) -> String {
    if is_terminal() { write_duration(Duration::from_millis(millis)) } else { format!("{millis}ms") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_units() {
        let table = [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (5 << 30, "5.0 GiB"), (1 << 60, "1.0 EiB")];
        for (number, text) in table {
            assert_eq!(bytes(number), text);
        }
    }
}
