//! Implements the `mokv prefix` command.

use clap::{ArgGroup, Args, Subcommand};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::input::confirm::require_consent;
use mokv_cli::output::pair::readable;
use mokv_cli::output::{self, TableFormat, TableOutput};
use mokv_client::messages::LimitedPrefix;
use mokv_client::{Client, PrefixRule};
use mokv_server::server::config::parse_size;
use serde::Serialize;

const EXAMPLES: &str = "\
A write that would exceed a limit is refused. Deletes always work, and keys that exist already are kept. Kept \
versions count towards --max-size and the memory quota.

Examples:
  mokv prefix set config/ --keep-versions 20
  mokv prefix set sessions/ --max-size 100MiB --max-keys 1000000
  mokv prefix list
  mokv prefix remove sessions/";

/// Limit how much can be stored under a key prefix, or keep the versions of its keys
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PrefixArgs {
    #[command(subcommand)]
    command: PrefixCommand,
}

#[derive(Debug, Subcommand)]
enum PrefixCommand {
    /// Set the rule of a prefix. A setting that is not given stays as it is
    #[command(group(ArgGroup::new("limit").required(true).multiple(true)))]
    Set {
        /// The rule applies to all keys that begin with this text
        prefix: String,
        /// Maximum total size of the keys, values and kept versions, such as 100MiB. 0 removes this limit
        #[arg(long, value_name = "SIZE", value_parser = parse_size, group = "limit")]
        max_size: Option<u64>,
        /// Maximum number of keys. 0 removes this limit
        #[arg(long, value_name = "COUNT", group = "limit")]
        max_keys: Option<u64>,
        /// Keep this many versions of each key, up to 100, for `mokv history` and `mokv undo`. The current value and a
        /// deletion each count as one. 0 drops the kept versions
        #[arg(long, value_name = "COUNT", group = "limit")]
        keep_versions: Option<u32>,
        /// Drop kept versions without asking. Without a terminal, that needs this flag
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// List the prefixes that have a rule, and how full they are
    List {
        #[command(flatten)]
        output: TableOutput,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Remove the rule of a prefix. Its keys are kept, and their earlier versions are dropped
    Remove {
        /// The prefix, exactly as it was set
        prefix: String,
        /// Drop kept versions without asking. Without a terminal, that needs this flag
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

impl PrefixArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            PrefixCommand::Set { prefix, max_size, max_keys, keep_versions, yes, cluster } => {
                let client = cluster.client()?;
                if let Some(count) = keep_versions {
                    confirm_loss(&client, &prefix, count, yes).await?;
                }
                client.set_prefix_rule(&prefix, PrefixRule { max_keys, max_bytes: max_size, keep_versions }).await?;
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
            PrefixCommand::Remove { prefix, yes, cluster } => {
                let client = cluster.client()?;
                confirm_loss(&client, &prefix, 0, yes).await?;
                Ok(client.remove_prefix(&prefix).await?)
            }
        }
    }
}

/// Prints what would be dropped if `prefix` kept only `count` versions per key, and asks for confirmation. Fails if a
/// required confirmation is not given.
async fn confirm_loss(client: &Client, prefix: &str, count: u32, yes: bool) -> Result<(), Failure> {
    let rules = client.prefixes().await?;
    let Some(loss) = loss(&rules, prefix, count) else { return Ok(()) };
    require_consent(&format!("drop {loss}"), "--yes", yes)?;
    if yes {
        output::note(format_args!("this drops {loss}"));
    }
    Ok(())
}

/// Describes what would be dropped if `prefix` kept only `count` versions per key. `rules` must be sorted.
fn loss(rules: &[LimitedPrefix], prefix: &str, count: u32) -> Option<String> {
    let keeping = rules.iter().filter(|rule| rule.keep_versions > 0);
    let around = keeping.clone().filter(|rule| prefix.as_bytes().starts_with(&rule.prefix));
    let (deciding, outer) = (around.clone().next_back()?, around.clone().rfind(|rule| rule.prefix != prefix));
    let keep = if count > 0 { count } else { outer.map_or(0, |outer| outer.keep_versions) };
    let mut inner: Vec<_> =
        keeping.filter(|rule| rule.prefix.starts_with(prefix.as_bytes()) && rule.prefix != prefix).collect();
    inner.dedup_by(|longer, shorter| longer.prefix.starts_with(&shorter.prefix));
    // The cluster counts the stored versions only for prefixes that have a rule. If `prefix` has no rule, use the count
    // of the enclosing prefix.
    let own = rules.iter().find(|rule| rule.prefix == prefix).unwrap_or(deciding);
    let versions = own.versions.saturating_sub(inner.iter().map(|rule| rule.versions).sum());
    let inner: Vec<String> = inner.iter().map(|rule| readable(&rule.prefix)).collect();
    let except = if inner.is_empty() { String::new() } else { format!(" (but not under {})", inner.join(", ")) };
    let place = format!("under {}{except}", readable(prefix.as_bytes()));
    (keep < deciding.keep_versions && versions > keep.into()).then(|| match keep {
        0 => format!("{} {place}, with all earlier values and deleted keys", output::counted(versions, "kept version")),
        _ => format!(
            "all but the newest {keep} of up to {} kept versions of each key {place}, at the key's next change",
            deciding.keep_versions
        ),
    })
}

#[derive(Debug, Serialize)]
struct Row {
    prefix: String,
    keys: u64,
    max_keys: Option<u64>,
    bytes: u64,
    max_bytes: Option<u64>,
    percent_full: u64,
    keep_versions: u32,
    versions: u64,
    version_bytes: u64,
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
            keep_versions: limited.keep_versions,
            versions: limited.versions,
            version_bytes: limited.version_bytes,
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
            if row.keep_versions > 0 { row.keep_versions.to_string() } else { none() },
            size(row.version_bytes),
        ]
    });
    let headings = ["PREFIX", "KEYS", "MAX KEYS", "SIZE", "MAX SIZE", "FULL", "KEEP VERSIONS", "IN VERSIONS"];
    Ok(output::rows(headings, &cells.collect::<Vec<_>>(), format)?)
}
