//! Implements the `mokv prefix` command.

use clap::{ArgGroup, Args, Subcommand};
use mokv_client::messages::LimitedPrefix;
use mokv_server::server::config::parse_size;
use serde::Serialize;

use crate::args::cluster::ClusterArgs;
use crate::exit::Failure;
use crate::output::pair::readable;
use crate::output::{self, TableFormat, TableOutput};

const EXAMPLES: &str = "\
A write that would exceed a limit is refused. Deletes always work, and keys that exist already are kept.

Examples:
  mokv prefix set sessions/ --max-size 100MiB --max-keys 1000000
  mokv prefix list
  mokv prefix remove sessions/";

/// Limit how much can be stored under a key prefix
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PrefixArgs {
    #[command(subcommand)]
    command: PrefixCommand,
}

#[derive(Debug, Subcommand)]
enum PrefixCommand {
    /// Set the limits of a prefix. A limit that is not given stays as it is
    #[command(group(ArgGroup::new("limit").required(true).multiple(true)))]
    Set {
        /// The limits apply to all keys that begin with this text
        prefix: String,
        /// Maximum total size of the keys and values, such as 100MiB. 0 removes this limit
        #[arg(long, value_name = "SIZE", value_parser = parse_size, group = "limit")]
        max_size: Option<u64>,
        /// Maximum number of keys. 0 removes this limit
        #[arg(long, value_name = "COUNT", group = "limit")]
        max_keys: Option<u64>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// List the prefixes that have limits, and how full they are
    List {
        #[command(flatten)]
        output: TableOutput,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Remove all limits of a prefix. Its keys are kept
    Remove {
        /// The prefix, exactly as it was set
        prefix: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

impl PrefixArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            PrefixCommand::Set { prefix, max_size, max_keys, cluster } => {
                let client = cluster.client()?;
                client.set_prefix(&prefix, max_keys, max_size).await?;
                // The limits are set, so a failure to read them back is not an error.
                let all = client.prefixes().await.unwrap_or_default();
                if let Some(set) = all.iter().find(|set| set.prefix == prefix).filter(|set| percent_full(set) >= 100) {
                    let (name, percent) = (readable(&set.prefix), percent_full(set));
                    output::note(format_args!(
                        "{name} is {percent}% full already, so writes that add to it are refused"
                    ));
                }
                Ok(())
            }
            PrefixCommand::List { output, cluster } => print(&cluster.client()?.prefixes().await?, output.format),
            PrefixCommand::Remove { prefix, cluster } => Ok(cluster.client()?.remove_prefix(&prefix).await?),
        }
    }
}

#[derive(Debug, Serialize)]
struct Row {
    prefix: String,
    keys: u64,
    max_keys: Option<u64>,
    bytes: u64,
    max_bytes: Option<u64>,
    percent_full: u64,
}

impl From<&LimitedPrefix> for Row {
    fn from(limited: &LimitedPrefix) -> Self {
        let limit = |max: u64| (max > 0).then_some(max);
        Self {
            prefix: String::from_utf8_lossy(&limited.prefix).into_owned(),
            keys: limited.keys,
            max_keys: limit(limited.max_keys),
            bytes: limited.bytes,
            max_bytes: limit(limited.max_bytes),
            percent_full: percent_full(limited),
        }
    }
}

/// Returns how full a prefix is, in percent of the limit that it is closest to.
pub(crate) fn percent_full(prefix: &LimitedPrefix) -> u64 {
    let of = |used: u64, max: u64| (used * 100).checked_div(max).unwrap_or(0);
    of(prefix.keys, prefix.max_keys).max(of(prefix.bytes, prefix.max_bytes))
}

pub(crate) fn print(prefixes: &[LimitedPrefix], format: TableFormat) -> Result<(), Failure> {
    let rows: Vec<Row> = prefixes.iter().map(Row::from).collect();
    if format == TableFormat::Json {
        return Ok(output::json(&rows)?);
    }
    let is_table = format == TableFormat::Table;
    let size = |bytes: u64| if is_table { output::bytes(bytes) } else { bytes.to_string() };
    let none = || if is_table { "-" } else { "" }.to_owned();
    let cells = rows.into_iter().map(|row| {
        [
            if is_table { readable(row.prefix.as_bytes()) } else { row.prefix },
            row.keys.to_string(),
            row.max_keys.map_or_else(none, |keys| keys.to_string()),
            size(row.bytes),
            row.max_bytes.map_or_else(none, size),
            format!("{}{}", row.percent_full, if is_table { "%" } else { "" }),
        ]
    });
    Ok(output::rows(["PREFIX", "KEYS", "MAX KEYS", "SIZE", "MAX SIZE", "FULL"], &cells.collect::<Vec<_>>(), format)?)
}
