//! Implements the `mokv elect` command.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::input::value;
use mokv_cli::output::pair::{Key, Pair, readable};
use mokv_cli::output::{self, ResultOutput, TableFormat};
use mokv_cli::process::child::ChildSignals;
use mokv_client::{Election, Error, Leader};
use mokv_server::server::config::parse_duration;
use serde::Serialize;
use tokio::time::timeout;

use super::hold::{Hold, Token};

const EXAMPLES: &str = "\
Examples:
  mokv elect scheduler 10.0.0.7:9000 -- ./scheduler     run the command after winning the election
  mokv elect scheduler 10.0.0.7:9000                    print the key and fencing token, then lead until Ctrl-C
  mokv elect scheduler --observe                        print the leader whenever it changes
  mokv elect scheduler --leader                         print the current leader (exit code 3 if there is none)

The command receives MOKV_ELECTION_KEY and MOKV_ELECTION_TOKEN in its environment. If leadership is \
about to be lost, the command and its child processes are sent SIGTERM, followed by SIGKILL before \
another candidate can take over. mokv then exits with code 5.";

/// Join a leader election and run a command as the leader, or observe the election
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ElectArgs {
    /// Name of the election
    name: String,

    /// Value to publish while this process is the leader. Use @FILE to read a file, or - to read standard input
    #[arg(value_name = "VALUE|@FILE|-", required_unless_present_any = ["observe", "leader"])]
    value: Option<OsString>,

    /// Command to run while this process is the leader
    #[arg(last = true, value_name = "COMMAND", requires = "value", conflicts_with_all = ["observe", "leader"])]
    command: Vec<OsString>,

    /// Print the leader each time it changes
    #[arg(long, conflicts_with_all = ["value", "leader"])]
    observe: bool,

    /// Print the current leader
    #[arg(long, conflicts_with = "value")]
    leader: bool,

    /// Lease TTL. If this process dies, another candidate takes over after this time
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    ttl: Duration,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// JSON output for the current leader of an election.
#[derive(Debug, Serialize)]
struct Led {
    #[serde(flatten)]
    pair: Pair,
    token: u64,
}

impl ElectArgs {
    pub(crate) async fn run(mut self) -> Result<(), Failure> {
        let client = self.cluster.lasting_client().await?;
        let election = client.election(&self.name);
        match self.value.take() {
            Some(value) => {
                let ended = self.lead(&election, value::read(value)?).await;
                // Before exiting, let the client finish withdrawing from the election in the background. Wait for at
                // most one TTL, because the candidate's lease expires by then anyway.
                drop(timeout(self.ttl, client.settled()).await);
                ended
            }
            None if self.observe => self.watch(&election).await,
            None => match election.leader().await? {
                Some(leader) => print_leader(Some(leader), self.output.format),
                None => Err(Failure::not_found(format!("election {} has no leader", self.name))),
            },
        }
    }

    async fn lead(&self, election: &Election, value: Vec<u8>) -> Result<(), Failure> {
        let mut signals = ChildSignals::new()?;
        let leadership = tokio::select! {
            biased;
            () = signals.end() => return Err(Failure::error("interrupted while waiting to become the leader")),
            leadership = election.campaign(value).ttl(self.ttl) => leadership?,
        };
        let hold = Hold {
            command: &self.command,
            variables: ["MOKV_ELECTION_KEY", "MOKV_ELECTION_TOKEN"],
            ttl: self.ttl,
            format: self.output.format,
            lost: format!("lost leadership of election {}", self.name),
        };
        let ended =
            hold.run(&leadership, Token { key: leadership.key(), token: leadership.token() }, &mut signals).await;
        let resigned = timeout(self.ttl, leadership.resign()).await.unwrap_or(Ok(()));
        ended.and(resigned.map_err(Failure::from))
    }

    async fn watch(self, election: &Election) -> Result<(), Failure> {
        let mut observer = election.observe().await?;
        loop {
            match observer.next().await {
                Ok(leader) => print_leader(leader, self.output.format)?,
                Err(error @ Error::Unavailable(_)) => output::note(format_args!("{error}; still trying")),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Prints the election's leader on one line. If there is no leader, prints `null` in JSON and `-` in other formats.
fn print_leader(leader: Option<Leader>, format: TableFormat) -> Result<(), Failure> {
    match (leader, format) {
        (None, TableFormat::Json) => output::json(&())?,
        (None, TableFormat::Plain | TableFormat::Table) => output::line("-")?,
        (Some(leader), TableFormat::Json) => {
            output::json(&Led { pair: Pair::new(Key::Text(leader.key), &leader.value), token: leader.token })?;
        }
        (Some(leader), TableFormat::Plain | TableFormat::Table) => {
            output::line(format_args!("{}\t{}", readable(&leader.value), leader.token))?;
        }
    }
    Ok(())
}
