//! Implements the `mokv backup init` command.

use std::path::{self, PathBuf};
use std::sync::Arc;

use clap::Args;
use mokv_backup::init;
use mokv_backup::offline::{OsDisk, Tasks};
use mokv_backup::place::{self, Place, PlaceOptions};
use mokv_cli::exit::Failure;
use mokv_cli::output;

/// Confirm that a directory is the right place for backups, even though it is empty
///
/// An empty directory may be the mount point of a share that is not mounted, so the nodes do not trust it. Run this
/// command where the share is mounted: before the first start with --restore-from, and after a backup directory was
/// emptied or replaced. It adds a marker and leaves existing backups as they are. It needs no running cluster.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The location that the nodes use for --backup-to or --restore-from
    #[arg(value_name = "DIR|URL")]
    location: String,

    /// Directory containing the secrets for a bucket, as passed to the nodes with --backup-secrets
    #[arg(long, alias = "backup-secrets", value_name = "DIR")]
    secrets: Option<PathBuf>,
}

impl InitArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let to = match self.location.contains("://") {
            true => place::check(&self.location).map_err(Failure::usage)?,
            false => path::absolute(&self.location).map_err(Failure::usage)?.display().to_string(),
        };
        let tasks = Tasks::from_os().map_err(Failure::error)?;
        let options = PlaceOptions { to: to.clone(), secrets: self.secrets, variables: place::variables() };
        let target = Place::new(tasks.clone(), Arc::new(OsDisk), options);
        tasks.scope(init(&tasks, &target)).await.map_err(Failure::error)?;
        Ok(output::line(format_args!("marked {to} as a place for backups"))?)
    }
}
