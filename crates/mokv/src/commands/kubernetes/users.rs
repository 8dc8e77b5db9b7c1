//! `mokv kubernetes create-users`, which applies a mounted Secret.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::input::{password, text};
use mokv_cli::output;
use mokv_client::Error;
use mokv_client::messages::AccessChange;
use tokio::time::{Instant, sleep};

use crate::commands::role::RoleArgs;
use crate::commands::shell::script_args;
use crate::commands::user::UserArgs;

/// Interval between attempts to reach a cluster that is still starting.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const EXPECTED: &str = "expected `role add`, `role grant`, `user add` or `user grant-role`, as on the command line";

/// Add the users, roles and permissions that a directory lists. Keeps those that exist, and their passwords
#[derive(Debug, Args)]
pub(super) struct CreateUsersArgs {
    /// Directory with the file `commands`, and a file USER.password for each user with a password
    #[arg(long)]
    dir: PathBuf,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// A line of the file `commands`.
#[derive(Debug, Parser)]
#[command(no_binary_name = true)]
enum Line {
    User(UserArgs),
    Role(RoleArgs),
}

impl CreateUsersArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        // Read everything first, so that a mistake in the Secret changes nothing.
        let changes = read(&self.dir)?;
        let (client, deadline) = (self.cluster.client()?, Instant::now() + self.cluster.timeout);
        let rules = loop {
            match client.access_rules().await {
                Err(Error::Unavailable(_)) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                rules => break rules?,
            }
        };
        for (place, change) in changes {
            let exists = match &change {
                AccessChange::AddUser(added) => rules.users.iter().any(|user| user.name == added.name),
                AccessChange::AddRole(name) => rules.roles.iter().any(|role| role.name == *name),
                _ => false,
            };
            if !exists {
                client.change_access(change).await.map_err(|error| Failure::from(error).of(place))?;
            }
        }
        output::note("the users and roles exist");
        Ok(())
    }
}

/// Returns each change, and the line that asks for it.
fn read(dir: &Path) -> Result<Vec<(String, AccessChange)>, Failure> {
    let unreadable = |name: &str, error| Failure::usage(format!("can't read the Secret's entry {name}: {error}"));
    let commands = File::open(dir.join("commands")).and_then(text::read_to_string);
    let password_of = |user: &str| {
        let name = format!("{user}.password");
        password::read(File::open(dir.join(&name)).map_err(|error| unreadable(&name, error))?)
    };
    let changes_in = |line: &str| {
        let words = script_args(line).map_err(Failure::usage)?;
        // Leave out clap's message, because it would repeat a password that was put on the line.
        let changes = match Line::try_parse_from(&words) {
            _ if words.is_empty() => Some(Vec::new()),
            Ok(Line::User(args)) => args.additions(password_of)?,
            Ok(Line::Role(args)) => args.addition()?.map(|change| vec![change]),
            Err(_) => None,
        };
        changes.ok_or_else(|| Failure::usage(EXPECTED))
    };
    let mut changes = Vec::new();
    for (number, line) in (1_u64..).zip(commands.map_err(|error| unreadable("commands", error))?.lines()) {
        let place = format!("line {number} of commands");
        let of_line = changes_in(line).map_err(|failure| failure.of(&place))?;
        changes.extend(of_line.into_iter().map(|change| (place.clone(), change)));
    }
    Ok(changes)
}
