//! Implements the `mokv auth` command.

use clap::{Args, Subcommand};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output::{self, TableFormat, TableOutput, note};
use mokv_client::messages::{AccessChange, AccessMode};
use mokv_client::{Client, Error};
use serde::Serialize;

use crate::commands::role::Entry;

const EXAMPLES: &str = "\
Examples:
  mokv auth enable --report-only   allow all requests, but log those that would be denied
  mokv auth enable
  mokv auth status                 show your user, roles and permissions

Node certificates have full access. To reset a lost root password, run this on one of the nodes:
  mokv user passwd root --tls-dir /etc/mokv/tls";

/// Enable or disable access control, and show your own permissions
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    command: AuthCommand,
}

#[derive(Debug, Subcommand)]
enum AuthCommand {
    /// Enable access control on all nodes. Every node must require TLS, or have the setting plain-clients
    Enable {
        /// Allow all requests, but log the ones that would be denied. Refused if access control is already enabled
        #[arg(long)]
        report_only: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Disable access control, giving every user full access
    Disable {
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Show whether access control is enabled and which user you are authenticated as
    Status {
        #[command(flatten)]
        output: TableOutput,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

impl AuthArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            AuthCommand::Enable { report_only, cluster } => {
                let client = cluster.client()?;
                let mode = if report_only { AccessMode::ReportOnly } else { AccessMode::On };
                // Read the users first, because the caller may lose the permission to read them once access control is
                // on.
                let lacks_root = match client.access_rules().await {
                    // If the caller may not read the users, send the change anyway, so that the audit log shows the
                    // attempt.
                    Err(Error::PermissionDenied(_)) => false,
                    rules => !rules?.users.iter().any(|user| user.roles.iter().any(|role| role == "root")),
                };
                client.change_access(AccessChange::SetMode(mode.into())).await?;
                if lacks_root {
                    note("no user has the root role, so administering the cluster now requires a node certificate");
                }
                Ok(())
            }
            AuthCommand::Disable { cluster } => {
                let off = AccessChange::SetMode(AccessMode::Off.into());
                Ok(cluster.client()?.change_access(off).await?)
            }
            AuthCommand::Status { output, cluster } => status(&cluster.client()?, output.format).await,
        }
    }
}

/// JSON output of `mokv auth status`.
#[derive(Debug, Serialize)]
struct Status<'a> {
    permissions: &'static str,
    user: &'a str,
    is_node: bool,
    roles: &'a [String],
    may: Vec<Entry>,
}

async fn status(client: &Client, format: TableFormat) -> Result<(), Failure> {
    let who = client.who_am_i().await?;
    let permissions = who.mode().name();
    let may: Vec<_> = who.permissions.iter().map(Entry::of).collect();
    if format == TableFormat::Json {
        let (user, is_node, roles) = (&*who.user, who.is_node, &*who.roles);
        return Ok(output::json(&Status { permissions, user, is_node, roles, may })?);
    }
    let is_root = who.is_node || who.mode() != AccessMode::On || who.roles.iter().any(|role| role == "root");
    let user = match (who.is_node, who.user.as_str()) {
        (true, _) => "a node",
        (false, "") => "nobody",
        (false, user) => user,
    };
    let may = if is_root { "everything".to_owned() } else { Entry::in_words(&may) };
    let row = [permissions.to_owned(), user.to_owned(), who.roles.join(","), may];
    Ok(output::rows(["PERMISSIONS", "USER", "ROLES", "ACCESS"], &[row], format)?)
}
