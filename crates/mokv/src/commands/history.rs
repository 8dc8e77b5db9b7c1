//! Implements the `mokv history` command.

use clap::Args;
use mokv_base::types::units::timestamp;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::moment::{moment, parse_moment};
use mokv_cli::exit::Failure;
use mokv_cli::input::confirm::require_consent;
use mokv_cli::output::changes::{self, Lines};
use mokv_cli::output::pair::{line_key, readable};
use mokv_cli::output::{self, ResultOutput, TableFormat, diff, note};
use mokv_client::{Client, Error, History, Moment, Pair, Version};
use mokv_proto::phrases::WITHHELD;
use serde_json::{Map, Value};

use super::restore::recall;

/// Maximum number of characters of a value that a table shows.
const SHOWN_CHARS_MAX: usize = 200;

const EXAMPLES: &str = "\
Under a prefix that keeps versions, each version has its time and user, and stays however much else is written. Other \
keys share a history without times and users, which the `history-size` setting limits.

In a pipe, each line has the revision, event type (put or delete), key and value, as in `mokv watch`. Use -o json or \
-o table to get the time and user there.

Examples:
  mokv prefix set config/ --keep-versions 20
  mokv history config/app.yaml --diff
  mokv history config/app.yaml --at '2h ago'
  mokv get config/app.yaml --revision 17    read the value at one of the listed revisions
  mokv history config/password --purge      after replacing a leaked secret";

/// Print the versions of a key, oldest first
///
/// If the key does not exist and has no history, the exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct HistoryArgs {
    /// Key to show the history of
    key: String,

    /// Print only the version that was current at this time, even if only the backup has it
    #[arg(long, value_name = "TIME", value_parser = parse_moment, conflicts_with_all = ["revision", "diff", "purge"])]
    at: Option<u64>,

    /// Like --at, for a revision
    #[arg(long, conflicts_with_all = ["diff", "purge"])]
    revision: Option<u64>,

    /// Show what each version changed
    #[arg(long)]
    diff: bool,

    /// Make all earlier values of the key unreadable, and compact the shared history up to its last change. Needs root
    #[arg(long, conflicts_with_all = ["diff", "format"])]
    purge: bool,

    /// With --purge, do not ask for confirmation. Required without a terminal
    #[arg(long, short, requires = "purge")]
    yes: bool,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl HistoryArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        if self.purge {
            match client.backup().await {
                // Purge even if the key has no versions in memory, because the backup may still have its values.
                Ok(_) => return self.purge(&client).await,
                Err(error @ Error::Unavailable(_)) => return Err(error.into()),
                Err(_) => {}
            }
        }
        let History { versions, keep_versions, compacted_before, is_withheld, .. } = client.history(&self.key).await?;
        if self.purge && !versions.is_empty() {
            return self.purge(&client).await;
        }
        if let Some(at) = self.at.map(Moment::TimeMs).or(self.revision.map(Moment::Revision)) {
            return self.print(&[self.version_at(&client, at, versions).await?]);
        }
        self.print(&versions)?;
        if is_withheld {
            return Err(Failure::withheld(WITHHELD));
        }
        if let Some(oldest) = compacted_before {
            note(format_args!("changes before revision {oldest} have been compacted"));
        }
        if versions.is_empty() {
            return Err(Failure::not_found(format!("the retained history has no changes to key {}", self.key)));
        }
        if keep_versions == 0 && output::is_terminal() {
            note("to record times and users from now on, run: mokv prefix set PREFIX --keep-versions 20");
        }
        Ok(())
    }

    fn print(&self, versions: &[Version]) -> Result<(), Failure> {
        let is_table = self.output.format == TableFormat::Table || output::is_terminal();
        match self.output.format {
            _ if versions.is_empty() => {}
            TableFormat::Json => self.print_json(versions)?,
            _ if self.diff => print_diffs(versions)?,
            _ if is_table => print_table(versions)?,
            _ => versions.iter().try_for_each(|version| self.line(version).and_then(|line| changes::print(&line)))?,
        }
        Ok(())
    }

    /// Returns the version that was current at the moment `at`. Its timestamp and user are taken from `listed`, the
    /// key's known history. They are unset if the version is not in that list.
    async fn version_at(&self, client: &Client, at: Moment, listed: Vec<Version>) -> Result<Version, Failure> {
        let past = recall(client, &self.key, true, at).await?.pairs.pop();
        let past = past.ok_or_else(|| Failure::not_found(format!("{} did not exist then", line_key(&self.key))))?;
        let is_same = |pair: &Pair| pair.mod_revision == past.mod_revision && pair.value == past.value;
        let mut found =
            listed.into_iter().find(|version| version.pair.as_ref().is_some_and(is_same)).unwrap_or_default();
        if found.pair.is_none() && past.ends {
            note("this version had a TTL or a lease");
        }
        let (revision, create_revision, version) = (past.mod_revision, past.create_revision, past.version);
        found.revision = revision;
        found.pair.get_or_insert(Pair {
            revision,
            mod_revision: revision,
            create_revision,
            version,
            ..Pair::new(&self.key, past.value)
        });
        Ok(found)
    }

    async fn purge(&self, client: &Client) -> Result<(), Failure> {
        let key = line_key(&self.key);
        let action =
            format!("drop all earlier values of {key}, and the shared history of all keys up to its last change");
        require_consent(&action, "--yes", self.yes)?;
        let done = client.purge(&self.key).await?;
        let purged = output::counted(done.purged, "kept version");
        output::line(format_args!(
            "purged {purged} of {key}, and the shared history of all keys up to its last change"
        ))?;
        note(
            "the current value was not purged. Earlier values stay in the nodes' files and in backups until these are replaced",
        );
        if !done.backup_problem.is_empty() {
            note(format_args!(
                "warning: the purge does not cover the backup yet, so a restore can bring the values back: {}",
                done.backup_problem
            ));
        }
        Ok(())
    }

    /// Formats a version as `mokv watch` formats a change.
    fn line(&self, version: &Version) -> std::io::Result<Vec<u8>> {
        let lines = Lines { format: self.output.format, keys_only: false };
        match &version.pair {
            Some(pair) => lines.pair("put", version.revision, pair, None),
            None => lines.deletion(version.revision, &self.key, None),
        }
    }

    fn print_json(&self, versions: &[Version]) -> Result<(), Failure> {
        for (index, version) in versions.iter().enumerate() {
            let mut fields: Map<String, Value> =
                serde_json::from_slice(&self.line(version)?).map_err(Failure::error)?;
            let more: [(&str, Option<Value>); 5] = [
                ("time", version.time_ms.map(|time_ms| timestamp(time_ms).into())),
                ("time_ms", version.time_ms.map(Value::from)),
                ("user", version.user.clone().map(Value::from)),
                ("expired", version.expired.then_some(true.into())),
                ("diff", self.diff.then(|| difference(versions, index).into())),
            ];
            fields.extend(more.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
            output::json(&fields)?;
        }
        Ok(())
    }
}

/// Describes a change, such as `revision 12 (changed at 12:02:30 by ada)`.
pub(super) fn describe(version: &Version) -> String {
    let time = version.time_ms.map(|time_ms| format!(" at {}", moment(time_ms))).unwrap_or_default();
    let user = version.user.as_ref().map(|user| format!(" by {user}")).unwrap_or_default();
    format!("revision {} ({}{time}{user})", version.revision, change(version))
}

fn change(version: &Version) -> &'static str {
    match &version.pair {
        Some(pair) if pair.version == 1 => "created",
        Some(_) => "changed",
        None if version.expired => "expired",
        None => "deleted",
    }
}

/// Returns what the version at `index` changed. The oldest version is compared with an empty value.
fn difference(versions: &[Version], index: usize) -> String {
    let value = |index: usize| versions[index].pair.as_ref().map(|pair| &pair.value[..]);
    diff::hunks(index.checked_sub(1).and_then(value), value(index))
}

fn print_diffs(versions: &[Version]) -> std::io::Result<()> {
    for (index, version) in versions.iter().enumerate() {
        let is_first_known = index == 0 && change(version) != "created";
        let remark = if is_first_known { ", the oldest known version" } else { "" };
        let gap = if index == 0 { "" } else { "\n" };
        output::text(&format!("{gap}{}{remark}\n{}", describe(version), difference(versions, index)))?;
    }
    Ok(())
}

fn print_table(versions: &[Version]) -> std::io::Result<()> {
    let row = |version: &Version| {
        let mut value = version.pair.as_ref().map(|pair| readable(&pair.value)).unwrap_or_default();
        if let Some((end, _)) = value.char_indices().nth(SHOWN_CHARS_MAX) {
            value.replace_range(end.., "...");
        }
        let (time, user) = (version.time_ms.map(moment), version.user.clone());
        let [time, user] = [time, user].map(|known| known.unwrap_or_else(|| "-".into()));
        [version.revision.to_string(), time, user, change(version).into(), value]
    };
    let rows: Vec<_> = versions.iter().map(row).collect();
    output::rows(["REVISION", "TIME", "USER", "CHANGE", "VALUE"], &rows, TableFormat::Table)
}
