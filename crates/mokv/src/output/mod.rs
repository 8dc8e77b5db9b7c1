//! Output helpers for CLI commands. Results go to standard output and all other messages go to standard error. Styling
//! is used only on terminals.

use std::env;
use std::fmt::Arguments;
use std::io::{self, IsTerminal, Write};

use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::pair::readable;
use crate::table::Table;
use crate::terminal;

/// Output format for commands that print a single result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ValueFormat {
    /// Plain text
    Plain,
    /// A JSON object
    Json,
}

/// Output format for commands that can print a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum TableFormat {
    /// One line per item, with fields separated by tabs
    Plain,
    /// Machine-readable JSON
    Json,
    /// A table with aligned columns
    Table,
}

/// The `--output` option for commands that print a single result.
#[derive(Debug, Args)]
pub(crate) struct ValueOutput {
    /// Output format
    #[arg(short = 'o', long = "output", value_name = "FORMAT", default_value = "plain")]
    pub(crate) format: ValueFormat,
}

/// The `--output` option for script-oriented commands, which default to plain text.
#[derive(Debug, Args)]
pub(crate) struct ResultOutput {
    /// Output format
    #[arg(short = 'o', long = "output", value_name = "FORMAT", default_value = "plain")]
    pub(crate) format: TableFormat,
}

/// The `--output` option for commands that print a table by default.
#[derive(Debug, Args)]
pub(crate) struct TableOutput {
    /// Output format
    #[arg(short = 'o', long = "output", value_name = "FORMAT", default_value = "table")]
    pub(crate) format: TableFormat,
}

/// Prints a value as JSON, on one line.
pub(crate) fn json(value: &impl Serialize) -> io::Result<()> {
    let mut out = io::stdout().lock();
    serde_json::to_writer(&mut out, value)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Prints a command's result. Uses `plain` for the plain format, and serializes `answer` for the JSON and table
/// formats.
pub(crate) fn answer(format: TableFormat, plain: Arguments<'_>, answer: &impl Serialize) -> io::Result<()> {
    if format == TableFormat::Plain { line(plain) } else { document(format, answer) }
}

/// Prints a struct as a JSON object, or as a one-row table with the field names as headings.
pub(crate) fn document(format: TableFormat, answer: &impl Serialize) -> io::Result<()> {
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
    let mut out = io::stdout().lock();
    out.write_all(table.render(terminal::width(), use_colour(&io::stdout())).as_bytes())?;
    out.flush()
}

fn cell(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::String(text) => readable(text.as_bytes()),
        other => other.to_string(),
    }
}

/// Writes a line to standard output and flushes it.
pub(crate) fn line(text: Arguments<'_>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_fmt(text)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Writes text to standard output without appending a newline.
pub(crate) fn text(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Prints an informational message to standard error.
pub(crate) fn note(text: Arguments<'_>) {
    let mut err = io::stderr().lock();
    // Ignore write errors, because there is nowhere left to report them.
    drop(err.write_fmt(text).and_then(|()| err.write_all(b"\n")));
}

/// Prints rows as an aligned table or as tab-separated lines, depending on `format`.
pub(crate) fn rows<const N: usize>(headings: [&str; N], rows: &[[String; N]], format: TableFormat) -> io::Result<()> {
    rows_without(&[], headings, rows, format)
}

/// Prints rows in the given format. If a table is wider than the terminal, the `optional` columns are dropped in order
/// until it fits.
pub(crate) fn rows_without<const N: usize>(
    optional: &[&str],
    headings: [&str; N],
    rows: &[[String; N]],
    format: TableFormat,
) -> io::Result<()> {
    if format == TableFormat::Table {
        let table = Table::new(&headings, rows.iter().map(|row| row.to_vec()).collect());
        return print_table(&table.without_optional(optional, terminal::width()));
    }
    let mut out = io::stdout().lock();
    for row in rows {
        writeln!(out, "{}", row.join("\t"))?;
    }
    out.flush()
}

/// Returns whether to use ANSI colours: `stream` must be a terminal, and `NO_COLOR` must be unset or empty.
pub(crate) fn use_colour(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Formats a byte count with a binary unit, e.g. `12.5 MiB`.
pub(crate) fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut amount = bytes as f64;
    let mut unit = 0;
    while amount >= 1024.0 && unit + 1 < UNITS.len() {
        amount /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes} B") } else { format!("{amount:.1} {}", UNITS[unit]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_units() {
        let table = [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (5 << 30, "5.0 GiB"), (1 << 60, "1048576.0 TiB")];
        for (number, text) in table {
            assert_eq!(bytes(number), text);
        }
    }
}
