//! Implements the `mokv role` command.

use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::neighbours::is_open;
use mokv_cli::args::range::require_all_if_empty;
use mokv_cli::exit::Failure;
use mokv_cli::output::pair::{line_key, readable};
use mokv_cli::output::{self, TableFormat, TableOutput};
use mokv_client::Client;
use mokv_client::messages::{AccessChange, Permission, RolePermission};
use mokv_store::KeyRange;
use serde::Serialize;

const EXAMPLES: &str = "\
Examples:
  mokv role add orders
  mokv role grant orders readwrite --prefix orders/
  mokv role grant orders read config
  mokv role revoke orders write --prefix orders/archive/
  mokv role list

Using a lock or election called NAME requires readwrite access to the prefix NAME/.";

/// Manage roles, which grant read and write access to keys
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RoleArgs {
    #[command(subcommand)]
    command: RoleCommand,
}

#[derive(Debug, Subcommand)]
enum RoleCommand {
    /// Add a role with no permissions
    Add {
        /// Name of the new role
        name: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Delete a role and revoke it from all users
    Delete {
        /// Name of the role to delete
        name: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// List roles and their permissions
    List {
        #[command(flatten)]
        output: TableOutput,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Grant a role access to a key or key range
    Grant {
        #[command(flatten)]
        permission: PermissionArgs,
        /// Allow a prefix that ends in a letter or digit. It also matches longer names, as tenants/1 matches tenants/10/
        #[arg(long, requires = "prefix")]
        raw_prefix: bool,
    },
    /// Revoke a role's access to a key or key range
    Revoke(PermissionArgs),
}

#[derive(Debug, Args)]
struct PermissionArgs {
    /// Name of the role
    role: String,

    /// Type of access to grant or revoke
    what: What,

    /// Key that the permission applies to
    #[arg(required_unless_present_any = ["prefix", "start", "end", "all"], conflicts_with_all = ["prefix", "start", "end", "all"])]
    key: Option<String>,

    /// Apply the permission to all keys with this prefix
    #[arg(long, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,

    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY")]
    start: Option<String>,

    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY")]
    end: Option<String>,

    /// Apply the permission to all keys. Beside --prefix, --start or --end, allow an empty value
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum What {
    Read,
    Write,
    #[value(alias = "read-write")]
    Readwrite,
}

impl RoleArgs {
    /// Returns the change of `add` or `grant`, and `None` for the other commands.
    pub(super) fn addition(self) -> Result<Option<AccessChange>, Failure> {
        match self.command {
            RoleCommand::Add { name, .. } => Ok(Some(AccessChange::AddRole(name))),
            RoleCommand::Grant { permission, raw_prefix } => permission.grant(raw_prefix).map(Some),
            _ => Ok(None),
        }
    }

    pub(crate) async fn run(self) -> Result<(), Failure> {
        let (cluster, change) = match self.command {
            RoleCommand::List { output, cluster } => return list(&cluster.client()?, output.format).await,
            RoleCommand::Add { name, cluster } => (cluster, AccessChange::AddRole(name)),
            RoleCommand::Delete { name, cluster } => (cluster, AccessChange::DeleteRole(name)),
            RoleCommand::Grant { permission, raw_prefix } => {
                let change = permission.grant(raw_prefix)?;
                (permission.cluster, change)
            }
            RoleCommand::Revoke(args) => {
                let change = args.change()?;
                (args.cluster, AccessChange::RevokePermission(change))
            }
        };
        Ok(cluster.client()?.change_access(change).await?)
    }
}

impl PermissionArgs {
    fn grant(&self, raw_prefix: bool) -> Result<AccessChange, Failure> {
        let change = self.change()?;
        if !raw_prefix {
            self.check_prefix()?;
        }
        Ok(AccessChange::GrantPermission(change))
    }

    /// Fails if the prefix also matches longer names. The stored keys do not matter, because a grant covers future keys.
    fn check_prefix(&self) -> Result<(), Failure> {
        let Some(prefix) = self.prefix.as_deref().filter(|prefix| is_open(prefix)).map(line_key) else { return Ok(()) };
        Err(Failure::usage(format!(
            "the prefix {prefix} would grant both {prefix}/ and {prefix}0/. End it with its separator, such as a slash, or \
             use --raw-prefix to grant both"
        )))
    }

    fn change(&self) -> Result<RolePermission, Failure> {
        require_all_if_empty(&[("--prefix", &self.prefix), ("--start", &self.start), ("--end", &self.end)], self.all)?;
        let (start, end) = match (self.key.clone(), self.prefix.clone()) {
            (Some(key), _) => KeyRange::key(key).to_bounds(),
            (None, Some(prefix)) => KeyRange::prefix(prefix).to_bounds(),
            (None, None) => [&self.start, &self.end].map(|key| Bytes::from(key.clone().unwrap_or_default())).into(),
        };
        let (read, write) = (self.what != What::Write, self.what != What::Read);
        let permission = Some(Permission { start, end, read, write });
        Ok(RolePermission { role: self.role.clone(), permission })
    }
}

/// A permission formatted for table or JSON output.
#[derive(Debug, Serialize, PartialEq, Eq)]
pub(crate) struct Entry {
    what: &'static str,
    keys: String,
}

impl Entry {
    pub(crate) fn of(permission: &Permission) -> Self {
        let Permission { start, end, read, write } = permission;
        let range = KeyRange::of_bounds(start, end);
        let keys = if range.only_key().is_some() {
            readable(start)
        } else if range == KeyRange::all() {
            "all".into()
        } else if range == KeyRange::prefix(start.clone()) {
            format!("{}*", readable(start))
        } else if end.is_empty() {
            format!("from {}", readable(start))
        } else {
            format!("from {} to before {}", readable(start), readable(end))
        };
        let what = match (read, write) {
            (true, true) => "readwrite",
            (true, false) => "read",
            _ => "write",
        };
        Self { what, keys }
    }
}

impl Entry {
    /// Formats permissions as a comma-separated list, or as "nothing" if there are none.
    pub(crate) fn in_words(entries: &[Self]) -> String {
        let words: Vec<_> = entries.iter().map(|Self { what, keys }| format!("{what} {keys}")).collect();
        if words.is_empty() { "nothing".into() } else { words.join(", ") }
    }
}

/// JSON output for a role.
#[derive(Debug, Serialize)]
struct Role<'a> {
    name: &'a str,
    permissions: Vec<Entry>,
}

async fn list(client: &Client, format: TableFormat) -> Result<(), Failure> {
    let roles = client.access_rules().await?.roles;
    let entries = |permissions: &[Permission]| permissions.iter().map(Entry::of).collect::<Vec<_>>();
    if format == TableFormat::Json {
        let roles = roles.iter().map(|role| Role { name: &role.name, permissions: entries(&role.permissions) });
        return Ok(output::json(&roles.collect::<Vec<_>>())?);
    }
    let rows = roles.iter().flat_map(|role| {
        let row = |what: &str, keys: String| [role.name.clone(), what.to_owned(), keys];
        let rows: Vec<_> = entries(&role.permissions).into_iter().map(|entry| row(entry.what, entry.keys)).collect();
        if rows.is_empty() { vec![row("nothing", "-".into())] } else { rows }
    });
    Ok(output::rows(["NAME", "ACCESS", "KEYS"], &rows.collect::<Vec<_>>(), format)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_are_shown_as_they_were_given() {
        let shown = |range: KeyRange| {
            let (start, end) = range.to_bounds();
            Entry::of(&Permission { start, end, read: true, write: false }).keys
        };
        assert_eq!((shown(KeyRange::key("a")), shown(KeyRange::prefix("a/"))), ("a".into(), "a/*".into()));
        let from_a = KeyRange::all().starting_at("a");
        assert_eq!((shown(KeyRange::all()), shown(from_a.clone())), ("all".into(), "from a".into()));
        assert_eq!(shown(from_a.ending_before("c")), "from a to before c");
    }
}
