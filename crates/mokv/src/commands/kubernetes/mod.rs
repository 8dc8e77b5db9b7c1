//! The `mokv kubernetes` commands, which the Helm chart runs in its pods.

mod api;
mod pre_stop;
mod secrets;
mod serve;
mod users;

use clap::{Args, Subcommand};
use mokv_cli::exit::Failure;

/// Helper commands for the Helm chart
#[derive(Debug, Args)]
pub(crate) struct KubernetesArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    CreateKey(secrets::CreateKeyArgs),
    CreateGossipKey(secrets::CreateGossipKeyArgs),
    CreateUsers(users::CreateUsersArgs),
    Serve(serve::ServeArgs),
    PreStop(pre_stop::PreStopArgs),
}

impl KubernetesArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            Command::CreateKey(args) => args.run().await,
            Command::CreateGossipKey(args) => args.run().await,
            Command::CreateUsers(args) => args.run().await,
            Command::Serve(args) => args.run().await,
            Command::PreStop(args) => args.run().await,
        }
    }
}
