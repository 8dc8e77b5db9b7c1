//! The `mokv snapshot` command, which saves, verifies and restores full backups.

pub(crate) mod etcd_way;
mod restore;
mod save;
mod status;

use clap::{Args, Subcommand};
use mokv_cli::exit::Failure;

pub(crate) use self::restore::{bump, next_commands};

const EXAMPLES: &str = "\
Examples:
  mokv snapshot save backup.snap                            back up a running cluster through any node
  mokv snapshot status backup.snap                          verify the whole file
  mokv snapshot restore backup.snap --data-dir /var/lib/mokv
                                                            create the first node of a new cluster";

/// Save, verify and restore backups
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
enum SnapshotCommand {
    Save(save::SaveArgs),
    Status(status::StatusArgs),
    Restore(restore::RestoreArgs),
}

impl SnapshotArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            SnapshotCommand::Save(args) => args.run().await,
            SnapshotCommand::Status(args) => args.run().await,
            SnapshotCommand::Restore(args) => args.run().await,
        }
    }
}
