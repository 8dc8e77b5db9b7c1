//! The `mokv backup` command, which inspects and verifies a cluster's continuous backup.

mod init;
mod status;
mod verify;

use clap::{Args, Subcommand};
use mokv_cli::exit::Failure;

const EXAMPLES: &str = "\
To enable continuous backup, start the nodes with --backup-to. For a one-off backup, use `mokv snapshot save`.

Examples:
  mokv backup init /mnt/backups   confirm that this directory is the place for backups
  mokv backup status              show whether the backup is healthy
  mokv backup verify              run a test restore in a node's memory
  mokv restore --prefix users/ --at 12:02 --dry-run
                                  preview which keys would be restored
  mokv snapshot restore /mnt/backups --at 12:02 --data-dir DIR
                                  create a new cluster from the state at 12:02";

/// Show the status of the continuous backup, or verify that it can be restored
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    Init(init::InitArgs),
    Status(status::StatusArgs),
    Verify(verify::VerifyArgs),
}

impl BackupArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            BackupCommand::Init(args) => args.run().await,
            BackupCommand::Status(args) => args.run().await,
            BackupCommand::Verify(args) => args.run().await,
        }
    }
}
