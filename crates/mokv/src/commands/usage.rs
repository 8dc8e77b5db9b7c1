//! Implements the `mokv usage` command.

use clap::Args;
use mokv_client::messages::PrefixUsage;
use serde::Serialize;

use crate::cluster_args::ClusterArgs;
use crate::exit::Failure;
use crate::output::{self, TableFormat, TableOutput};
use crate::pair::readable;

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
}

impl From<PrefixUsage> for Row {
    fn from(usage: PrefixUsage) -> Self {
        let PrefixUsage { prefix, keys, bytes, reads_per_second, writes_per_second } = usage;
        let prefix = String::from_utf8_lossy(&prefix).into_owned();
        Self { prefix, keys, bytes, reads_per_second, writes_per_second }
    }
}

impl UsageArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let usage = self.cluster.client()?.usage(&self.prefix, self.limit).await?;
        let rows: Vec<Row> = usage.into_iter().map(Row::from).collect();
        let format = self.output.format;
        if format == TableFormat::Json {
            return Ok(output::json(&rows)?);
        }
        let cells: Vec<_> = rows.iter().map(|row| row.cells(format)).collect();
        Ok(output::rows(["PREFIX", "KEYS", "SIZE", "READS/S", "WRITES/S"], &cells, format)?)
    }
}

impl Row {
    fn cells(&self, format: TableFormat) -> [String; 5] {
        let (prefix, size) = match format {
            TableFormat::Table => (readable(self.prefix.as_bytes()), output::bytes(self.bytes)),
            _ => (self.prefix.clone(), self.bytes.to_string()),
        };
        let rate = |rate: f64| format!("{rate:.1}");
        [prefix, self.keys.to_string(), size, rate(self.reads_per_second), rate(self.writes_per_second)]
    }
}
