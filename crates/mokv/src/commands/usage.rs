//! Implements the `mokv usage` command.

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output::pair::readable;
use mokv_cli::output::{self, TableFormat, TableOutput};
use mokv_client::messages::{LimitedPrefix, PrefixUsage};
use serde::Serialize;

use crate::commands::prefix;

const EXAMPLES: &str = "\
Read and write rates cover the last minute. The read rate is sampled and includes only reads served by the queried node.

Examples:
  mokv usage
  mokv usage users/ --limit 10";

/// Show storage usage by key prefix, largest first
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UsageArgs {
    /// Count only keys with this prefix. Keys are grouped by their next slash-separated segment
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,

    /// Maximum number of rows
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    limit: u32,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Serialize)]
struct Row {
    prefix: String,
    keys: u64,
    bytes: u64,
    reads_per_second: f64,
    writes_per_second: f64,
    /// Set only if exactly this prefix has limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    percent_full: Option<u64>,
}

impl Row {
    fn new(usage: PrefixUsage, limits: &[LimitedPrefix]) -> Self {
        let PrefixUsage { prefix, keys, bytes, reads_per_second, writes_per_second } = usage;
        let percent_full = limits.iter().find(|limited| limited.prefix == prefix).map(prefix::percent_full);
        let prefix = String::from_utf8_lossy(&prefix).into_owned();
        Self { prefix, keys, bytes, reads_per_second, writes_per_second, percent_full }
    }

    fn cells(&self, format: TableFormat) -> [String; 5] {
        let (prefix, size) = match format {
            TableFormat::Table if self.prefix.is_empty() && output::is_terminal() => {
                ("(no prefix)".to_owned(), output::bytes(self.bytes))
            }
            TableFormat::Table => (readable(self.prefix.as_bytes()), output::bytes(self.bytes)),
            _ => (self.prefix.clone(), self.bytes.to_string()),
        };
        let rate = |rate: f64| format!("{rate:.1}");
        [prefix, self.keys.to_string(), size, rate(self.reads_per_second), rate(self.writes_per_second)]
    }
}

impl UsageArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let usage = client.usage(&self.prefix, self.limit).await?;
        let mut limits = client.prefixes().await?;
        let asked = self.prefix.as_bytes();
        limits.retain(|limited| limited.prefix.starts_with(asked) || asked.starts_with(&limited.prefix));
        let rows: Vec<Row> = usage.into_iter().map(|usage| Row::new(usage, &limits)).collect();
        let format = self.output.format;
        if format == TableFormat::Json {
            return Ok(output::json(&rows)?);
        }
        let cells: Vec<_> = rows.iter().map(|row| row.cells(format)).collect();
        output::rows(["PREFIX", "KEYS", "SIZE", "READS/S", "WRITES/S"], &cells, format)?;
        if format == TableFormat::Table && !limits.is_empty() {
            output::line("\nLimits:")?;
            prefix::print(&limits, format)?;
        }
        Ok(())
    }
}
