//! Implements the `mokv snapshot status` command.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use mokv_backup::offline::inspect;
use mokv_base::environment::disk::OsDisk;
use mokv_base::environment::runtime::Tasks;
use mokv_cli::exit::Failure;
use mokv_cli::output::facts::Facts;
use mokv_cli::output::{self, TableOutput};

const EXAMPLES: &str = "\
This command works offline and needs as much memory as a node holding the data. If the file is corrupt, it reports the \
location of the corruption and exits with code 1.

Examples:
  mokv snapshot status backup.snap
  mokv snapshot status backup.snap -o json | jq .revision";

/// Verify a backup and describe its contents
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StatusArgs {
    /// Backup file, or a snapshot from a data directory
    file: PathBuf,

    #[command(flatten)]
    output: TableOutput,
}

impl StatusArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let tasks = Tasks::from_os().map_err(Failure::error)?;
        let found = inspect(&tasks, Arc::new(OsDisk), &self.file).await.map_err(Failure::error)?;
        let facts = Facts::default()
            .fact("cluster_id", found.cluster_id)
            .number("revision", found.revision)
            .number("keys", found.keys)
            .number("sessions", found.sessions)
            .number("leases", found.leases)
            .number("term", found.last_log_id.term)
            .number("log_index", found.last_log_id.index)
            .bytes("size", found.size)
            .fact("state_hash", found.state_hash);
        facts.print(self.output.format)?;
        if found.is_from_etcd {
            output::note(format_args!(
                "This snapshot has etcd's format. A restore drops the history before revision {}, raises the \
                 revision (--bump-revision), and gives each lease its full TTL. The cluster \
                 gets a new ID, and clients must log in again.",
                found.revision
            ));
        }
        found.notes.iter().for_each(|note| output::note(format_args!("warning: {note}")));
        Ok(())
    }
}
