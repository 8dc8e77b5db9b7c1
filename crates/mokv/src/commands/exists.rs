//! Implements the `mokv exists` command.

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::read::{ReadArgs, with_read_args};
use mokv_cli::exit::Failure;
use mokv_cli::output::{self, ResultOutput};
use mokv_client::KeyRange;
use serde::Serialize;

const EXAMPLES: &str = "\
Examples:
  mokv exists config && echo yes
  if mokv exists config > /dev/null; then ...";

/// Check whether a key exists
///
/// Prints true or false. If the key does not exist, the exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ExistsArgs {
    /// Key to look up
    key: String,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Serialize)]
struct Answer {
    exists: bool,
    revision: u64,
}

impl ExistsArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        if self.key.is_empty() {
            return Err(Failure::usage("the key must not be empty"));
        }
        // Use a count request to avoid transferring a potentially large value.
        let found = with_read_args!(self.cluster.client()?.count(KeyRange::key(&self.key)), self.read).await?;
        let answer = Answer { exists: found.count > 0, revision: found.revision };
        output::answer(self.output.format, format_args!("{}", answer.exists), &answer)?;
        if answer.exists { Ok(()) } else { Err(Failure::of_command(Failure::NOT_FOUND)) }
    }
}
