//! The `mokv-check check FILE` command, which checks a recorded history for consistency.
//!
//! It prints a summary to standard output. If it finds a violation, it also prints the events involved.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use mokv_check::{
    Event, History, Limits, ReadError, RevisionReport, Ruling, ValueReport, ValueViolation, Verdict, Violation, check,
    check_without_revisions,
};

/// Help text that lists the exit codes. The codes are a stable interface and must not change.
const EXIT_CODES: &str = "\
Exit codes:
  0  legal: no violation was found
  1  illegal: the history contains a violation
  2  the history is unreadable or malformed
  3  undecided: no violation was found, but the search reached --steps-max";

/// Check recorded histories of a mökv store for consistency violations
#[derive(Debug, Parser)]
#[command(name = "mokv-check", version, after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Check(CheckArgs),
}

/// Check a history with both the revision checker and the value checker
#[derive(Debug, Parser)]
struct CheckArgs {
    /// History file with one JSON event per line, or - to read from standard input
    file: PathBuf,

    /// Maximum number of search states to explore per key before giving up
    #[arg(long, value_name = "N", default_value_t = Limits::default().steps_max)]
    steps_max: u64,

    /// Check only values and counters, and ignore revisions. Use this for Redis clients, whose replies have no
    /// revisions
    #[arg(long)]
    without_revisions: bool,
}

fn main() -> ExitCode {
    let Command::Check(args) = Cli::parse().command;
    let history = match read(&args.file) {
        Ok(history) => history,
        Err(error) => {
            // Ignore errors from writing to stderr, because there is nowhere else to report them.
            drop(writeln!(io::stderr(), "error: {}: {error}", args.file.display()));
            return ExitCode::from(2);
        }
    };
    let (limits, out) = (Limits { steps_max: args.steps_max }, &mut io::stdout().lock());
    // Ignore write errors such as a closed pipe, so that the exit code still reflects the verdict.
    let ruling = if args.without_revisions {
        let (ruling, findings) = check_without_revisions(&history, limits);
        drop(writeln!(out, "{}\n{findings}", word(ruling)));
        ruling
    } else {
        let verdict = check(&history, limits);
        drop(report(out, &history, &verdict));
        verdict.ruling()
    };
    ExitCode::from(match ruling {
        Ruling::Legal => 0,
        Ruling::Illegal => 1,
        Ruling::Malformed => 2,
        Ruling::GaveUp => 3,
    })
}

fn read(file: &Path) -> Result<History, ReadError> {
    if file == Path::new("-") {
        return History::read(io::stdin().lock());
    }
    // Report a failure to open the file as an I/O error at line 0.
    let input = File::open(file).map_err(|source| ReadError::Io { line: 0, source })?;
    History::read(BufReader::new(input))
}

fn word(ruling: Ruling) -> &'static str {
    match ruling {
        Ruling::Legal => "legal",
        Ruling::Illegal => "ILLEGAL",
        Ruling::GaveUp => "undecided",
        Ruling::Malformed => "no history",
    }
}

fn report(out: &mut impl Write, history: &History, verdict: &Verdict) -> io::Result<()> {
    writeln!(out, "{}", word(verdict.ruling()))?;
    match &verdict.revisions {
        Ok(report) => writeln!(out, "by revisions: {}", of_revisions(report))?,
        Err(violation) => {
            writeln!(out, "by revisions: {violation}")?;
            show(out, history, &violation.calls(), &violation.revisions())?;
        }
    }
    match &verdict.values {
        Ok(report) => writeln!(out, "by values: {}", of_values(report))?,
        // Both checkers report a malformed history, so print the error only once.
        Err(ValueViolation::Malformed(_)) if matches!(verdict.revisions, Err(Violation::Malformed(_))) => {}
        Err(violation) => {
            writeln!(out, "by values: {violation}")?;
            show(out, history, violation.calls(), &[])?;
        }
    }
    out.flush()
}

fn of_revisions(report: &RevisionReport) -> String {
    let RevisionReport { calls, answered, unknown, unknown_applied, revisions, gaps, commits } = report;
    let commits = if *commits { "with commits" } else { "without commits" };
    format!(
        "{calls} calls, {answered} answered; {revisions} revisions, {commits}, {gaps} gaps; {unknown} writes unknown, \
         {unknown_applied} of them took effect"
    )
}

fn of_values(report: &ValueReport) -> String {
    let ValueReport { keys, calls, steps, gave_up, left_out } = report;
    let legal = format!("{calls} calls on {keys} keys in {steps} steps; {left_out} keys of transactions left out");
    if gave_up.is_empty() { legal } else { format!("{legal}; gave up on {gave_up:?}") }
}

/// Prints the events for the calls and revisions involved in a violation.
fn show(out: &mut impl Write, history: &History, calls: &[u64], revisions: &[u64]) -> io::Result<()> {
    let calls: BTreeSet<&u64> = calls.iter().collect();
    let spoken_of = |event: &&Event| match event {
        Event::Call { id, .. }
        | Event::Return { id, .. }
        | Event::Watch { id, .. }
        | Event::Seen { id, .. }
        | Event::Unwatch { id, .. } => calls.contains(id),
        Event::Expiry { revision, .. } => revisions.contains(revision),
        Event::Clocks { .. } | Event::CatchUp { .. } => false,
        Event::Commit { revision, call, .. } => {
            revisions.contains(revision) || call.as_ref().is_some_and(|call| calls.contains(call))
        }
    };
    for event in history.events.iter().filter(spoken_of) {
        writeln!(out, "  {}", serde_json::to_string(event)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
