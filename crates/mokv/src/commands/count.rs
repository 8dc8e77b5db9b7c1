//! Implements the `mokv count` command.

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::range::PrefixArgs;
use mokv_cli::args::read::{ReadArgs, with_read_args};
use mokv_cli::exit::Failure;
use mokv_cli::output::{self, ResultOutput};
use serde::Serialize;

const EXAMPLES: &str = "\
Examples:
  mokv count
  mokv count users/
  mokv count --start a --end b";

/// Print the number of keys
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CountArgs {
    #[command(flatten)]
    keys: PrefixArgs,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Serialize)]
struct Answer {
    count: u64,
    revision: u64,
    served: &'static str,
}

impl CountArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let counted = with_read_args!(client.count(self.keys.range()), self.read).await?;
        let answer = Answer { count: counted.count, revision: counted.revision, served: counted.served.name() };
        Ok(output::answer(self.output.format, format_args!("{}", answer.count), &answer)?)
    }
}
