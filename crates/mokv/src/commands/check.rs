//! Implements the `mokv check` command.

use std::time::Instant;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output;

const EXAMPLES: &str = "\
Writes, reads and deletes a temporary key under mokv-check/. `helm test` runs this check against the client Service.

Examples:
  mokv check --endpoints 10.0.0.1:8400";

/// Check that the cluster can serve reads and writes
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl CheckArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let began = Instant::now();
        let key = format!("mokv-check/{}-{}", mokv_cli::host::host().hostname, std::process::id());
        let value = format!("{:?}", std::time::SystemTime::now());
        client.set(&key, value.clone()).await?;
        let found = client.get(&key).await?;
        client.delete(&key).await?;
        if found.is_none_or(|found| found.value != value.as_bytes()) {
            return Err(Failure::error("reading the test key did not return the value that was just written"));
        }
        Ok(output::line(format_args!("wrote, read and deleted a key in {} ms", began.elapsed().as_millis()))?)
    }
}
