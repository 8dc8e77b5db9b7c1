//! Implements the `mokv undo` command.

use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, value_parser};
use mokv_client::{Client, Error, Pair, Version};

use super::history::describe;
use crate::args::cluster::ClusterArgs;
use crate::args::durations::parse_ttl;
use crate::exit::Failure;
use crate::output::pair::{line_key, millis};
use crate::output::{self, diff, note};

/// The TTL that the cluster reports for a value whose time has run out.
const TTL_OVER: Duration = Duration::from_millis(1);

const EXAMPLES: &str = "\
An undo is a new version, so a second undo brings the change back. To go further back, use --to. Undoing the creation \
of a key deletes it. The earlier version gets its lease or the rest of its TTL back. If that has ended, choose --ttl or --no-ttl.

Examples:
  mokv undo config/app.yaml --dry-run          show what would change
  mokv undo config/app.yaml
  mokv undo config/app.yaml --if-revision 42   only if revision 42 is still the last change
  mokv undo config/app.yaml --to 17";

/// Put back the previous version of a key
///
/// If the key changes meanwhile, nothing is written and the exit code is 5. If the version is no longer available, the
/// exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UndoArgs {
    /// Key to change back
    key: String,

    /// Go back to what the key held at this revision, instead of going back one version
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    to: Option<u64>,

    /// Undo only if the key's last change has this revision
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,

    /// Give the restored key this TTL
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl, conflicts_with = "no_ttl")]
    ttl: Option<Duration>,

    /// Restore the key without a TTL or lease
    #[arg(long)]
    no_ttl: bool,

    /// Print the change as a diff without applying it
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// When a key expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expiry {
    Never,
    After(Duration),
    WithLease(u64),
}

impl Expiry {
    fn of(pair: &Pair) -> Self {
        pair.lease_id.map(Self::WithLease).or(pair.ttl.map(Self::After)).unwrap_or(Self::Never)
    }
}

impl UndoArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let (client, key) = (self.cluster.client()?, line_key(&self.key));
        let versions = client.history(&self.key).await?.versions;
        if let Some(expected) =
            self.if_revision.filter(|expected| versions.last().is_none_or(|last| last.revision != *expected))
        {
            let last = versions.last().map_or_else(|| "unknown".into(), describe);
            return Err(Failure::refused(format!(
                "the last change of {key} is {last}, not {expected}. Nothing was written"
            )));
        }
        let current = versions.last().and_then(|last| last.pair.as_ref());
        let earlier = self.earlier(&client, &versions).await?;
        let expiry = earlier.as_ref().map_or(Ok(Expiry::Never), |earlier| self.expiry(earlier))?;
        let [now, then] = [current, earlier.as_ref()].map(|pair| pair.map(|pair| &pair.value[..]));
        if now == then && current.is_none_or(|current| Expiry::of(current) == expiry) && self.to.is_some() {
            return Ok(output::line(format_args!("{key} is already in that state: nothing was changed"))?);
        }
        let result = match &earlier {
            Some(earlier) => format!("the value of revision {}{}", earlier.mod_revision, in_words(expiry, current)),
            None => "no value, because it did not exist before".into(),
        };
        if self.dry_run {
            output::text(&diff::unified([&key, &key], now, then))?;
            note(format_args!("dry run: {key} would have {result}"));
            return Ok(());
        }
        let revision = self.write(&client, current, earlier, expiry).await?;
        if let Some(last) = versions.last().filter(|_| self.to.is_none()) {
            output::line(format_args!("undid {}", describe(last)))?;
        }
        Ok(output::line(format_args!("as of revision {revision}, {key} has {result}"))?)
    }

    /// Returns the pair to go back to, or `None` if the key did not exist then.
    async fn earlier(&self, client: &Client, versions: &[Version]) -> Result<Option<Pair>, Failure> {
        let key = line_key(&self.key);
        let gone = |what: &str| {
            Failure::not_found(format!(
                "{what} is no longer in memory. If the cluster has a backup, use `mokv restore`. To keep versions from \
                 now on, use `mokv prefix set PREFIX --keep-versions 20`"
            ))
        };
        let Some(revision) = self.to else {
            return match versions {
                [.., before, _] => Ok(aged(before, versions)),
                [only] if only.pair.as_ref().is_some_and(|pair| pair.version == 1) => Ok(None),
                [_] => Err(gone(&format!("the previous version of {key}"))),
                [] => Err(Failure::not_found(format!("{key} does not exist, and no earlier version is in memory"))),
            };
        };
        let newest = client.get(&self.key).found().await?.revision;
        if revision > newest {
            return Err(Failure::not_found(format!("revision {revision} does not exist: the newest is {newest}")));
        }
        if let Some(version) = versions.iter().rfind(|version| version.revision <= revision) {
            return Ok(aged(version, versions));
        }
        match client.get(&self.key).at_revision(revision).await {
            Ok(Some(pair)) => Ok(Some(pair)),
            // A mistyped revision must not delete the key.
            Ok(None) => {
                Err(Failure::not_found(format!("{key} did not exist at revision {revision}: see `mokv history`")))
            }
            Err(Error::Compacted { .. }) => Err(gone(&format!("revision {revision} of {key}"))),
            Err(error) => Err(error.into()),
        }
    }

    fn expiry(&self, earlier: &Pair) -> Result<Expiry, Failure> {
        match (self.ttl, Expiry::of(earlier)) {
            (Some(ttl), _) => Ok(Expiry::After(ttl)),
            _ if self.no_ttl => Ok(Expiry::Never),
            (None, Expiry::After(ttl)) if ttl <= TTL_OVER => Err(ended("TTL")),
            (None, expiry) => Ok(expiry),
        }
    }

    /// Replaces `current` by `earlier`, and returns the new revision.
    async fn write(
        &self,
        client: &Client,
        current: Option<&Pair>,
        earlier: Option<Pair>,
        expiry: Expiry,
    ) -> Result<u64, Failure> {
        let revision = current.map_or(0, |current| current.mod_revision);
        let written = match earlier {
            None => client.delete(&self.key).if_revision(revision).await.map(|done| done.ok.then_some(done.revision)),
            Some(earlier) => {
                let set = client.set(&self.key, earlier.value);
                let set = if revision == 0 { set.if_absent() } else { set.if_revision(revision) };
                let set = match expiry {
                    Expiry::Never => set,
                    Expiry::After(ttl) => set.ttl(ttl),
                    Expiry::WithLease(lease_id) => set.lease(lease_id),
                };
                set.await.map(|done| done.ok.then_some(done.revision))
            }
        };
        match written {
            Ok(Some(revision)) => Ok(revision),
            Ok(None) => Err(Failure::refused(format!(
                "{} has just changed again, so nothing was written: see `mokv history`",
                line_key(&self.key)
            ))),
            Err(Error::NotFound(_)) => Err(ended("lease")),
            Err(error) => Err(Failure::of_write(error)),
        }
    }
}

/// Returns a version's pair with the TTL that it would have left now. A kept version has the TTL that it was written with.
fn aged(version: &Version, versions: &[Version]) -> Option<Pair> {
    // A value from before the prefix kept versions has no time. Its TTL was recorded with the next change.
    let time_ms = versions.iter().filter(|later| later.revision >= version.revision).find_map(|later| later.time_ms);
    let written = time_ms.map(|time_ms| UNIX_EPOCH + Duration::from_millis(time_ms));
    let age = written.and_then(|written| written.elapsed().ok()).unwrap_or_default();
    let mut pair = version.pair.clone()?;
    pair.ttl = pair.ttl.map(|ttl| ttl.saturating_sub(age));
    Some(pair)
}

fn ended(what: &str) -> Failure {
    Failure::refused(format!("the {what} of that version has ended: restore it with --ttl DURATION or with --no-ttl"))
}

/// Describes the expiry of the restored key. Returns an empty string if neither it nor the `current` pair expires.
fn in_words(expiry: Expiry, current: Option<&Pair>) -> String {
    match (expiry, current.map_or(Expiry::Never, Expiry::of)) {
        (Expiry::Never, Expiry::Never) => String::new(),
        (Expiry::Never, Expiry::After(_)) => ", and no longer has a TTL".into(),
        (Expiry::Never, Expiry::WithLease(_)) => ", and no longer has a lease".into(),
        (Expiry::After(ttl), _) => format!(", with a TTL of {}", output::duration(millis(ttl))),
        (Expiry::WithLease(lease_id), _) => format!(", attached to lease {lease_id}"),
    }
}
