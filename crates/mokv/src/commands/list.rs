//! Implements the `mokv list` command.

use std::borrow::Cow;
use std::io::{self, Write};

use clap::Args;
use mokv_client::List;

use crate::args::cluster::ClusterArgs;
use crate::args::range::PrefixArgs;
use crate::args::read::{ReadArgs, with_read_args};
use crate::exit::Failure;
use crate::output::pair::{Found, Key, for_stdout, line_key_of, readable};
use crate::output::{self, ResultOutput, TableFormat};

const EXAMPLES: &str = "\
Examples:
  mokv list                            list all keys and values
  mokv list users/ --keys-only
  mokv list --start a --end b --limit 100 -o json
  mokv list events/ --reverse --limit 1    show the last key with this prefix
  mokv list users/ --keys-only -0 | xargs -0 -n 1 mokv get

The plain format separates key and value with a tab. Keys with control characters or a leading quote are printed as JSON strings. \
The json format prints one object per line and can represent any value.";

/// List key-value pairs in key order, from a consistent snapshot
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    keys: PrefixArgs,

    /// Maximum number of pairs to list, or 0 for no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    limit: u64,

    /// List in descending order
    #[arg(long)]
    reverse: bool,

    #[command(flatten)]
    shown: Shown,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ListArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let mut list = with_read_args!(client.list(self.keys.range()), self.read).limit(self.limit);
        if self.reverse {
            list = list.reverse();
        }
        if self.shown.keys_only {
            list = list.keys_only();
        }
        if self.shown.null && self.output.format == TableFormat::Table {
            return Err(Failure::usage("-0 can't be used with -o table: use -o plain or -o json"));
        }
        print(list.await?, self.output.format, self.shown).await
    }
}

/// Output options for listing key-value pairs.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Shown {
    /// Print only the keys
    #[arg(long)]
    keys_only: bool,

    /// Terminate entries with NUL instead of a newline and do not escape keys. Use with `xargs -0` or `read -d ''`
    #[arg(short = '0', long)]
    null: bool,
}

pub(crate) async fn print(list: List, format: TableFormat, shown: Shown) -> Result<(), Failure> {
    match format {
        TableFormat::Plain => print_lines(list, shown).await,
        TableFormat::Json => print_json(list, shown).await,
        TableFormat::Table => print_table(list, shown.keys_only).await,
    }
}

async fn print_lines(mut list: List, shown: Shown) -> Result<(), Failure> {
    let mut out = output::stdout();
    while let Some(pair) = list.next().await? {
        let line_key = line_key_of(&pair);
        let key = match shown.null {
            false => line_key.as_bytes(),
            true if pair.key_bytes.is_empty() => pair.key.as_bytes(),
            true => &pair.key_bytes,
        };
        if shown.null && (key.contains(&0) || (!shown.keys_only && pair.value.contains(&0))) {
            out.flush()?;
            return Err(Failure::error(format!(
                "can't print {line_key} with -0 because its key or value contains a NUL byte: use -o json"
            )));
        }
        out.write_all(key)?;
        if !shown.keys_only {
            out.write_all(b"\t")?;
            out.write_all(&if shown.null { Cow::Borrowed(&pair.value[..]) } else { for_stdout(&pair.value) })?;
        }
        out.write_all(if shown.null { b"\0" } else { b"\n" })?;
    }
    Ok(out.flush()?)
}

async fn print_json(mut list: List, shown: Shown) -> Result<(), Failure> {
    let mut out = output::stdout();
    while let Some(pair) = list.next().await? {
        let line = if shown.keys_only {
            serde_json::to_string(&Key::of(&pair)).map_err(io::Error::from)?
        } else {
            serde_json::to_string(&Found::from(pair)).map_err(io::Error::from)?
        };
        write!(out, "{line}{}", if shown.null { '\0' } else { '\n' })?;
    }
    Ok(out.flush()?)
}

async fn print_table(mut list: List, keys_only: bool) -> Result<(), Failure> {
    let mut rows = Vec::new();
    while let Some(pair) = list.next().await? {
        rows.push([
            line_key_of(&pair).into_owned(),
            readable(&pair.value),
            pair.mod_revision.to_string(),
            pair.version.to_string(),
        ]);
    }
    if keys_only {
        let rows: Vec<_> = rows.into_iter().map(|[key, _, revision, version]| [key, revision, version]).collect();
        return Ok(output::rows(["KEY", "REVISION", "VERSION"], &rows, TableFormat::Table)?);
    }
    Ok(output::rows(["KEY", "VALUE", "REVISION", "VERSION"], &rows, TableFormat::Table)?)
}
