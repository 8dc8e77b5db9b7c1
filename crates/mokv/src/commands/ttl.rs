//! Implements the `mokv ttl` command.

use std::time::Duration;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::durations::parse_ttl;
use mokv_cli::exit::Failure;
use mokv_cli::output::answer::SetAnswer;
use mokv_cli::output::pair::millis;
use mokv_cli::output::{self, ResultOutput};
use mokv_client::Client;
use serde::Serialize;

use super::lease::parse_lease;

const EXAMPLES: &str = "\
Examples:
  mokv ttl sessions/7                  show the remaining TTL
  mokv ttl sessions/7 30m              expire 30 minutes from now
  mokv ttl sessions/7 none             never expire";

/// Show or change the time to live (TTL) of a key
///
/// The value does not change. If the key does not exist, the exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TtlArgs {
    /// Key whose TTL to show or change
    key: String,

    /// New TTL, counted from now. Use `none` to remove the expiry
    #[arg(value_name = "DURATION|none", value_parser = parse_life)]
    ttl: Option<Life>,

    /// Attach the key to this lease, so that it is deleted when the lease ends
    #[arg(long, value_name = "ID", value_parser = parse_lease, conflicts_with = "ttl")]
    lease: Option<u64>,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The requested lifetime of a key: either a fixed TTL or no expiry.
#[derive(Debug, Clone, Copy)]
enum Life {
    For(Duration),
    Ever,
}

fn parse_life(text: &str) -> Result<Life, String> {
    if text == "none" { Ok(Life::Ever) } else { parse_ttl(text).map(Life::For) }
}

#[derive(Debug, Serialize)]
struct Answer {
    key: String,
    ttl_ms: Option<u64>,
    lease_id: Option<u64>,
    revision: u64,
}

impl TtlArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?.at_most_once();
        if self.ttl.is_none() && self.lease.is_none() { self.show(&client).await } else { self.change(&client).await }
    }

    async fn show(self, client: &Client) -> Result<(), Failure> {
        let pair = client.get(&self.key).await?.ok_or_else(|| self.missing())?;
        let plain = match (pair.ttl, pair.lease_id) {
            (Some(ttl), _) => output::ttl(millis(ttl)),
            (None, Some(lease)) => format!("lease {lease}"),
            (None, None) => "none".to_owned(),
        };
        let answer =
            Answer { key: pair.key, ttl_ms: pair.ttl.map(millis), lease_id: pair.lease_id, revision: pair.revision };
        Ok(output::answer(self.output.format, format_args!("{plain}"), &answer)?)
    }

    async fn change(self, client: &Client) -> Result<(), Failure> {
        let mut touch = client.touch(&self.key);
        if let Some(Life::For(ttl)) = self.ttl {
            touch = touch.ttl(ttl);
        }
        if let Some(lease) = self.lease {
            touch = touch.lease(lease);
        }
        let written = touch.await.map_err(Failure::of_write)?;
        if !written.ok {
            return Err(self.missing());
        }
        Ok(output::answer(self.output.format, format_args!("OK"), &SetAnswer::from(written))?)
    }

    fn missing(&self) -> Failure {
        Failure::not_found(format!("no value for key: {}", self.key))
    }
}
