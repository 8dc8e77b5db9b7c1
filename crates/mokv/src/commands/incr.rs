//! Implements the `mokv incr` command.

use std::time::Duration;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::durations::parse_ttl;
use mokv_cli::exit::Failure;
use mokv_cli::output::answer::IncrementAnswer;
use mokv_cli::output::{self, ResultOutput};

const EXAMPLES: &str = "\
Examples:
  mokv incr visits
  mokv incr stock/7 -3
  mokv incr rate/alice --ttl 1m        expire one minute after the first increment";

/// Increment the integer value of a key and print the result
///
/// The number is stored as decimal text. A missing key counts as 0. If the value is not a 64-bit signed integer,
/// nothing is written and the exit code is 5.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct IncrArgs {
    /// Key to increment
    key: String,

    /// Number to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    delta: i64,

    /// TTL to set if the key does not exist yet
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl IncrArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        // Do not retry if the response is lost. Safe retries need a session on the cluster, which is not worth opening
        // for a single write.
        let client = self.cluster.client()?.at_most_once();
        let mut increment = client.increment(&self.key, self.delta);
        if let Some(ttl) = self.ttl {
            increment = increment.ttl(ttl);
        }
        let incremented = increment.await.map_err(Failure::of_write)?;
        let plain = incremented.value;
        Ok(output::answer(self.output.format, format_args!("{plain}"), &IncrementAnswer::from(incremented))?)
    }
}
