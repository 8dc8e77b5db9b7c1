//! Implements the `mokv history` command.

use std::time::Duration;

use clap::Args;
use mokv_client::{Client, Error, Watch, WatchItem};

use crate::args::cluster::ClusterArgs;
use crate::exit::Failure;
use crate::output::changes::{self, Lines};
use crate::output::{ResultOutput, note};

/// Idle timeout for the watch that replays a key's history.
///
/// With a short timeout, the node reports its current revision more often. `mokv history` uses these reports to detect
/// that it has received all past changes.
const SILENCE: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Each line shows the revision, event type (put or delete), key and value, as in `mokv watch`. The `history-size` setting \
limits how much history the nodes retain.

Examples:
  mokv history config
  mokv get config --revision 17        read the value at one of the listed revisions";

/// Print the change history of a key, oldest first
///
/// If the retained history has no changes to the key, the exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct HistoryArgs {
    /// Key to show the history of
    key: String,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl HistoryArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let now = client.get(&self.key).found().await?;
        let last = now.pair.map_or(now.revision, |pair| pair.mod_revision);
        let lines = Lines { format: self.output.format, keys_only: false };
        let (mut watch, oldest) = begin(&client, &self.key).await?;
        let mut count = 0;
        while let Some(item) = watch.next_until(last).await? {
            let WatchItem::Changes(changes) = item else { continue };
            for event in changes.events {
                count += 1;
                changes::print(&match &event.pair {
                    Some(pair) => lines.pair("put", changes.revision, pair, None)?,
                    None => lines.deletion(changes.revision, &event.key, None)?,
                })?;
            }
        }
        if oldest > 1 {
            note(format_args!("changes before revision {oldest} have been compacted"));
        }
        if count > 0 {
            Ok(())
        } else {
            Err(Failure::not_found(format!("the retained history has no changes to key {}", self.key)))
        }
    }
}

/// Starts watching `key` from the oldest retained revision. Returns the watch and its start revision.
async fn begin(client: &Client, key: &str) -> Result<(Watch, u64), Failure> {
    let mut from = 1;
    loop {
        match client.watch(key).from_revision(from).silence(SILENCE).await {
            Ok(watch) => return Ok((watch, from)),
            // Retry from the oldest retained revision. This can repeat if another compaction happens in between.
            Err(Error::Compacted { oldest, .. }) if oldest > from => from = oldest,
            Err(error) => return Err(error.into()),
        }
    }
}
