//! Implements the `mokv txn` command.

mod script;

use std::io::{self, IsTerminal, Write};

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::input::text;
use mokv_cli::output::answer::{DeleteAnswer, DeleteRangeAnswer, SetAnswer, deleted_keys};
use mokv_cli::output::pair::{Found, for_stdout, line_key_of, readable};
use mokv_cli::output::{self, ResultOutput, TableFormat, note};
use mokv_client::{TxnAnswer, TxnResult};
use serde::Serialize;

const GRAMMAR: &str = r#"Examples:
  mokv txn --if 'mod("config") = 12' --then 'set config "new"' --else 'get config'
  mokv txn --then 'set a 1' --then 'set b 2' --then 'delete c'
  mokv txn < script

Without --if, --then or --else, a script is read from standard input. It has three sections separated
by blank lines: comparisons, operations to run on success, and operations to run on failure.
Write one item per line. Lines that start with # are comments.

Comparisons:
  TARGET("KEY") OPERATOR WITH              OPERATOR: = != < >
  TARGET("KEY", "END") OPERATOR WITH       compare every key in [KEY, END); "" means unbounded
  TARGET: value, version, create, mod (revisions), lease (lease ID, or 0 for none)
  present("KEY")   absent("KEY")

Operations (put and del are aliases for set and delete):
  set KEY VALUE|@FILE|--value VALUE [--ttl DURATION | --lease ID | --keep-ttl] [--previous]
  get KEY
  list [PREFIX] [--start KEY] [--end KEY] [--limit COUNT] [--keys-only] [--reverse]
  delete KEY [--previous]
  delete --prefix PREFIX [--raw-prefix] | --start KEY | --end KEY | --all

Arguments are separated by spaces. As in `etcdctl txn`, quotes inside a word are part of it, so
`put k {"a":"b"}` stores the JSON. Double quotes support escapes such as \n, \\, \", \xFF and \u00e9.
Single quotes have no escapes. To store text that begins with @, use --value. Only set takes @FILE.

Prints SUCCESS or FAILURE, followed by the result of each operation. FAILURE means that a comparison
was false, and the exit code is 5."#;

/// Run a transaction: compare, then execute one of two lists of operations
#[derive(Debug, Args)]
#[command(after_help = GRAMMAR)]
pub(crate) struct TxnArgs {
    /// Condition to check. May be repeated
    #[arg(long = "if", value_name = "COMPARISON")]
    compare: Vec<String>,

    /// Operation to execute if all conditions are true
    #[arg(long, value_name = "OPERATION")]
    then: Vec<String>,

    /// Operation to execute if any condition is false
    #[arg(long = "else", value_name = "OPERATION")]
    otherwise: Vec<String>,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl TxnArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?.at_most_once();
        let is_script = self.compare.is_empty() && self.then.is_empty() && self.otherwise.is_empty();
        let text = if is_script { read_script()? } else { String::new() };
        let txn =
            if is_script { script::parse(&text) } else { script::build(&self.compare, &self.then, &self.otherwise) };
        let txn = txn.map_err(Failure::usage)?;
        let operations = self.then.iter().chain(&self.otherwise).map(String::as_str).chain(text.lines());
        for range in script::deleted_ranges(operations) {
            range.check_neighbours(&client, false).await?;
        }
        let answer = client.txn(txn).await.map_err(Failure::of_write)?;
        let succeeded = answer.succeeded;
        let is_incomplete = answer.truncated;
        // Treat a truncated response as an error, because values are missing. The exception is a truncated key listing,
        // whose `more` flag already shows the user that it is incomplete.
        let lacks_values =
            is_incomplete && !answer.results.iter().any(|done| matches!(done, TxnResult::List { more: true, .. }));
        if is_incomplete {
            note(format_args!(
                "the results were truncated at the 1 MiB response limit. To read the rest, use `mokv get` or `mokv list` with --revision {}",
                answer.revision
            ));
        }
        match self.output.format {
            TableFormat::Json => output::json(&Answer::from(answer))?,
            format => print(&answer, format)?,
        }
        if lacks_values {
            return Err(Failure::error(
                "the transaction was executed, but some values could not be fetched and are shown as empty",
            ));
        }
        if succeeded { Ok(()) } else { Err(Failure::refused("a comparison in the transaction was false")) }
    }
}

fn read_script() -> Result<String, Failure> {
    if io::stdin().is_terminal() {
        note(
            "Enter the comparisons, success operations and failure operations, with a blank line between sections. Press Ctrl-D to finish:",
        );
    }
    text::read_to_string(io::stdin()).map_err(|error| Failure::error(format!("can't read standard input: {error}")))
}

/// JSON output for a transaction.
#[derive(Debug, Serialize)]
struct Answer {
    succeeded: bool,
    revision: u64,
    results: Vec<ResultJson>,
    /// Whether the results were truncated because they exceeded the response size limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum ResultJson {
    Set(SetAnswer),
    Delete(DeleteAnswer),
    DeleteRange(DeleteRangeAnswer),
    /// Result of a get operation. Serialized as `null` if the key does not exist.
    Get(Option<Found>),
    List {
        pairs: Vec<Found>,
        more: bool,
    },
    Txn(Answer),
}

impl From<TxnAnswer> for Answer {
    fn from(answer: TxnAnswer) -> Self {
        let results = answer.results.into_iter().map(ResultJson::from).collect();
        Self { succeeded: answer.succeeded, revision: answer.revision, results, truncated: answer.truncated }
    }
}

impl From<TxnResult> for ResultJson {
    fn from(result: TxnResult) -> Self {
        match result {
            TxnResult::Set(written) => Self::Set(written.into()),
            TxnResult::Delete(deleted) => Self::Delete(deleted.into()),
            TxnResult::DeleteRange(deleted) => Self::DeleteRange(deleted.into()),
            TxnResult::Get(pair) => Self::Get(pair.map(Found::from)),
            TxnResult::List { pairs, more } => Self::List { pairs: pairs.into_iter().map(Found::from).collect(), more },
            TxnResult::Txn(answer) => Self::Txn(answer.into()),
        }
    }
}

fn print(answer: &TxnAnswer, format: TableFormat) -> io::Result<()> {
    let mut out = output::stdout();
    writeln!(out, "{}", if answer.succeeded { "SUCCESS" } else { "FAILURE" })?;
    let print_pair = |out: &mut dyn Write, pair: &mokv_client::Pair| {
        if format == TableFormat::Table {
            return writeln!(out, "{}  {}", line_key_of(pair), readable(&pair.value));
        }
        out.write_all(line_key_of(pair).as_bytes())?;
        out.write_all(b"\t")?;
        out.write_all(&for_stdout(&pair.value))?;
        out.write_all(b"\n")
    };
    for result in &answer.results {
        match result {
            TxnResult::Set(written) => {
                writeln!(out, "OK")?;
                written.previous.iter().try_for_each(|pair| print_pair(&mut out, pair))?;
            }
            TxnResult::Delete(deleted) => {
                writeln!(out, "{}", if deleted.existed { "deleted" } else { "there was no such key" })?;
                deleted.previous.iter().try_for_each(|pair| print_pair(&mut out, pair))?;
            }
            TxnResult::DeleteRange(deleted) => writeln!(out, "{}", deleted_keys(deleted.deleted))?,
            TxnResult::Get(Some(pair)) => print_pair(&mut out, pair)?,
            TxnResult::Get(None) => writeln!(out, "no value")?,
            TxnResult::List { pairs, more } => {
                pairs.iter().try_for_each(|pair| print_pair(&mut out, pair))?;
                if *more {
                    writeln!(out, "and more")?;
                }
            }
            // This case cannot occur, because the CLI has no syntax for nested transactions.
            TxnResult::Txn(_) => {}
        }
    }
    out.flush()
}
