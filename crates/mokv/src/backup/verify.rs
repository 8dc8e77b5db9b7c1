//! Implements the `mokv backup verify` command.

use clap::Args;

use crate::cluster_args::ClusterArgs;
use crate::exit::Failure;
use crate::output;

/// Verify the backup by restoring it in a node's memory
///
/// The node first checks the backup storage by writing, reading, listing and deleting a small object. It then restores
/// the latest state and compares it with the hashes recorded by the cluster. The cluster also runs this check
/// automatically once a day.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl VerifyArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let revision = self.cluster.client()?.try_backup().await?;
        Ok(output::line(format_args!("the backup works: revision {revision} was restored, and is whole"))?)
    }
}
