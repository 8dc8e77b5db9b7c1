//! Implements the `mokv backup verify` command.

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output;

/// Verify the backup by restoring it in a node's memory
///
/// The node finds and loads the backup as a restore does, and compares the result with the running cluster's hash. It also writes, reads,
/// lists and deletes a small object. If it finds damage, the command fails and the leader uploads a new snapshot. The
/// cluster runs a test restore by itself once a day.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl VerifyArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let revision = self.cluster.client()?.try_backup().await?;
        Ok(output::line(format_args!(
            "the backup is healthy: revision {revision} was restored in memory and matches the cluster's records"
        ))?)
    }
}
