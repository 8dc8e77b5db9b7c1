//! Implements the `mokv count` command.

use clap::Args;
use serde::Serialize;

use crate::args::cluster::ClusterArgs;
use crate::args::range::PrefixArgs;
use crate::args::read::{ReadArgs, with_read_args};
use crate::exit::Failure;
use crate::output::{self, ResultOutput};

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
