//! Implements the `mokv user` command.

use clap::{Args, Subcommand};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::input::password;
use mokv_cli::output::{self, TableFormat, TableOutput};
use mokv_client::Client;
use mokv_client::messages::{AccessChange, AddUser, SetPassword, User, UserRole};
use serde::Serialize;

const EXAMPLES: &str = "\
Examples:
  mokv user add app --role orders               prompt for a password
  mokv user add app --role orders --no-password use a certificate from: mokv cert create-client app
  mokv user grant-role alice root
  mokv user passwd alice < new-password
  mokv user passwd app --keep-logins            rotate a password while programs run
  mokv user list

The built-in roles are root (full access) and backup (can save snapshots). Create other roles with `mokv role add`. \
Permissions are enforced only after you run `mokv auth enable`.";

/// Manage users and their roles
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Add a user. Prompts for a password or reads it from standard input, unless --no-password is given
    Add {
        /// Name of the user. For certificate authentication, it must match the certificate's common name
        name: String,
        /// Role to grant to the user. May be repeated
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Do not set a password. The user can only authenticate with a certificate
        #[arg(long)]
        no_password: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Delete a user and end its logins. While access control is enabled, all nodes also reject its certificate
    Delete {
        /// Name of the user to delete
        name: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Change a user's password, and end its logins
    Passwd {
        /// Name of the user
        name: String,
        /// Remove the password. The user can then only authenticate with a certificate
        #[arg(long)]
        no_password: bool,
        /// Let the current logins go on, so that only new ones need the new password. Leave this out if the old password or a token was stolen
        #[arg(long, conflicts_with = "no_password")]
        keep_logins: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// List users and their roles
    List {
        #[command(flatten)]
        output: TableOutput,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Grant a role to a user
    GrantRole {
        /// Name of the user
        name: String,
        /// Name of the role to grant
        role: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Revoke a role from a user
    RevokeRole {
        /// Name of the user
        name: String,
        /// Name of the role to revoke
        role: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

impl UserArgs {
    /// Returns the changes of `add` or `grant-role`, and `None` for the other commands. The roles of `add` are changes of
    /// their own, so that they also reach a user that exists.
    pub(super) fn additions(
        self,
        password_of: impl Fn(&str) -> Result<String, Failure>,
    ) -> Result<Option<Vec<AccessChange>>, Failure> {
        let (added, name, roles) = match self.command {
            UserCommand::Add { name, roles, no_password, .. } => {
                let password = if no_password { String::new() } else { password_of(&name)? };
                (Some(AccessChange::AddUser(AddUser { name: name.clone(), password, roles: Vec::new() })), name, roles)
            }
            UserCommand::GrantRole { name, role, .. } => (None, name, vec![role]),
            _ => return Ok(None),
        };
        let grants = roles.into_iter().map(|role| AccessChange::GrantRole(UserRole { user: name.clone(), role }));
        Ok(Some(added.into_iter().chain(grants).collect()))
    }

    pub(crate) async fn run(self) -> Result<(), Failure> {
        let (cluster, change) = match self.command {
            UserCommand::List { output, cluster } => return list(&cluster.client()?, output.format).await,
            UserCommand::Add { name, roles, no_password, cluster } => {
                let password = new_password(&name, no_password)?;
                (cluster, AccessChange::AddUser(AddUser { name, password, roles }))
            }
            UserCommand::Passwd { name, no_password, keep_logins, cluster } => {
                let password = new_password(&name, no_password)?;
                let change =
                    if keep_logins { AccessChange::SetPasswordKeepingLogins } else { AccessChange::SetPassword };
                (cluster, change(SetPassword { user: name, password }))
            }
            UserCommand::Delete { name, cluster } => (cluster, AccessChange::DeleteUser(name)),
            UserCommand::GrantRole { name, role, cluster } => {
                (cluster, AccessChange::GrantRole(UserRole { user: name, role }))
            }
            UserCommand::RevokeRole { name, role, cluster } => {
                (cluster, AccessChange::RevokeRole(UserRole { user: name, role }))
            }
        };
        Ok(cluster.client()?.change_access(change).await?)
    }
}

fn new_password(name: &str, no_password: bool) -> Result<String, Failure> {
    if no_password { Ok(String::new()) } else { password::choose(name) }
}

/// JSON output for a user.
#[derive(Debug, Serialize)]
struct Entry<'a> {
    name: &'a str,
    roles: &'a [String],
    has_password: bool,
}

async fn list(client: &Client, format: TableFormat) -> Result<(), Failure> {
    let users = client.access_rules().await?.users;
    if format == TableFormat::Json {
        let entries =
            users.iter().map(|User { name, roles, has_password }| Entry { name, roles, has_password: *has_password });
        return Ok(output::json(&entries.collect::<Vec<_>>())?);
    }
    let rows = users.iter().map(|user| {
        [user.name.clone(), user.roles.join(","), if user.has_password { "password" } else { "certificate" }.to_owned()]
    });
    Ok(output::rows(["NAME", "ROLES", "LOGIN"], &rows.collect::<Vec<_>>(), format)?)
}
