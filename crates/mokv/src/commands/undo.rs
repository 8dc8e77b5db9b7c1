//! Implements the `mokv undo` command.

use std::time::Duration;

use bytes::Bytes;
use clap::{Args, value_parser};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::durations::parse_ttl;
use mokv_cli::args::moment::{moment, parse_moment};
use mokv_cli::exit::Failure;
use mokv_cli::output::pair::{line_key, unix_millis};
use mokv_cli::output::{self, diff, note};
use mokv_client::{Client, Error, History, Moment, Pair, Recalled, Version};
use mokv_proto::duration::write_duration;

use super::expiry::Expiry;
use super::history::describe;

/// Maximum number of backup snapshots that are searched for an earlier value. A backup has at least one snapshot a day.
const SNAPSHOTS_MAX: usize = 64;

const EXAMPLES: &str = "\
An undo skips writes of the same value. A version that is no longer in memory comes from the continuous backup.

An undo is a new version, so a second undo brings the change back. To go further back, use --to. Undoing the creation \
of a key deletes it. The earlier version gets its lease or the rest of its TTL back. If that has ended, choose --ttl or --no-ttl.

Examples:
  mokv undo config/app.yaml --dry-run          show what would change
  mokv undo config/app.yaml
  mokv undo config/app.yaml --if-revision 42   only if revision 42 is still the last change
  mokv undo config/app.yaml --to 17";

/// Put back the previous value of a key
///
/// If the key changes meanwhile, nothing is written and the exit code is 5. If the version is no longer available, the
/// exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UndoArgs {
    /// Key to change back
    key: String,

    /// Go back to what the key held at this revision, instead of going back one value
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    to: Option<u64>,

    /// Like --to, for a time such as 12:02 or "10m ago"
    #[arg(long, value_name = "TIME", value_parser = parse_moment, conflicts_with = "to")]
    at: Option<u64>,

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

/// The value to go back to.
struct Earlier {
    value: Bytes,
    /// The revision that wrote the value.
    revision: u64,
    /// When the value expires. `None` if it had a TTL or a lease, but the details are no longer known.
    expiry: Option<Expiry>,
}

impl UndoArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let (client, key) = (self.cluster.client()?, line_key(&self.key));
        let History { versions, compacted_before, .. } = client.history(&self.key).await?;
        if let Some(expected) =
            self.if_revision.filter(|expected| versions.last().is_none_or(|last| last.revision != *expected))
        {
            let last = versions.last().map_or_else(|| "unknown".into(), describe);
            return Err(Failure::refused(format!(
                "the last change of {key} is {last}, not {expected}. Nothing was written"
            )));
        }
        let current = versions.last().and_then(|last| last.pair.as_ref());
        let earlier = self.earlier(&client, &versions, compacted_before).await?;
        let expiry = earlier.as_ref().map_or(Ok(Expiry::Never), |earlier| self.expiry(earlier))?;
        let (now, then) = (current.map(|pair| &pair.value[..]), earlier.as_ref().map(|earlier| &earlier.value[..]));
        let names_point = self.to.is_some() || self.at.is_some();
        if now == then && current.is_none_or(|current| Expiry::of(current) == expiry) && names_point {
            return Ok(output::line(format_args!("{key} is already in that state: nothing was changed"))?);
        }
        let result = match &earlier {
            Some(earlier) => format!("the value of revision {}{}", earlier.revision, in_words(expiry, current)),
            None => "no value, because it did not exist before".into(),
        };
        if self.dry_run {
            output::text(&diff::unified([&key, &key], now, then))?;
            note(format_args!("dry run: {key} would have {result}"));
            return Ok(());
        }
        let revision = self.write(&client, current, earlier, expiry).await?;
        if let Some(last) = versions.last().filter(|_| !names_point) {
            output::line(format_args!("undid {}", describe(last)))?;
        }
        Ok(output::line(format_args!("as of revision {revision}, {key} has {result}"))?)
    }

    /// Returns the value to go back to, or `None` if the key did not exist then.
    async fn earlier(
        &self,
        client: &Client,
        versions: &[Version],
        compacted_before: Option<u64>,
    ) -> Result<Option<Earlier>, Failure> {
        if let Some(time_ms) = self.at {
            let missing =
                || Failure::not_found(format!("{} did not exist at {}", line_key(&self.key), moment(time_ms)));
            return self.recall(client, Moment::TimeMs(time_ms)).await?.ok_or_else(missing).map(Some);
        }
        let Some(revision) = self.to else { return self.last_different(client, versions, compacted_before).await };
        if let Some(at) = versions.iter().position(|version| version.revision == revision) {
            return Earlier::listed(client, &versions[at..]).await;
        }
        let newest = client.get(&self.key).found().await?.revision;
        if revision > newest {
            return Err(Failure::not_found(format!("revision {revision} does not exist: the newest is {newest}")));
        }
        let earlier = self.recall(client, Moment::Revision(revision)).await?;
        // Fail if the revision is older than the key's known history, so that a mistyped revision cannot delete the
        // key.
        if earlier.is_none() && versions.first().is_none_or(|oldest| oldest.revision > revision) {
            let key = line_key(&self.key);
            return Err(Failure::not_found(format!("{key} did not exist at revision {revision}: see `mokv history`")));
        }
        Ok(earlier)
    }

    /// Returns the most recent value that differs from the key's current value.
    async fn last_different(
        &self,
        client: &Client,
        versions: &[Version],
        compacted_before: Option<u64>,
    ) -> Result<Option<Earlier>, Failure> {
        let key = line_key(&self.key);
        let (Some(oldest), Some(last)) = (versions.first(), versions.last()) else {
            return self.before_deletion(client, compacted_before.map_or(0, |oldest| oldest - 1)).await.map(Some);
        };
        let different = versions.iter().rposition(|version| value(version) != value(last));
        let repeats = &versions[different.map_or(0, |at| at + 1)..];
        let is_first_value = number(&repeats[0]) == 1;
        // If the key never had another value, undo its last TTL change, if any, instead of deleting the key.
        if is_first_value && let Some(previous) = self.before_ttl_change(client, repeats, None).await? {
            return Ok(Some(previous));
        }
        match different {
            Some(at) => return Earlier::listed(client, &versions[at..]).await,
            None if is_first_value => return Ok(None),
            None => {}
        }
        let (mut revision, mut previous) = (oldest.revision, None);
        for _ in 0..SNAPSHOTS_MAX {
            let past = self.past(client, Moment::Revision(revision - 1)).await?;
            let value_since = past.value_since;
            match Earlier::recalled(client, &self.key, past).await? {
                Some(earlier) if Some(&earlier.value) == value(last).as_ref() => {
                    revision = if value_since > 0 { value_since } else { earlier.revision };
                    previous.get_or_insert(earlier);
                }
                None => return self.before_ttl_change(client, repeats, previous).await,
                earlier => return Ok(earlier),
            }
        }
        Err(Failure::not_found(format!(
            "{key} has had the same value since revision {revision} or earlier: name a revision with --to"
        )))
    }

    /// Returns the key's state before its last write, to undo a change of its TTL or lease. Returns `None` if that
    /// state is unknown. Also returns `None` if neither that state nor the current one has a TTL or a lease.
    ///
    /// `repeats` lists the known writes of the current value. `recalled` is the state to use if `repeats` has no write
    /// before the last one.
    async fn before_ttl_change(
        &self,
        client: &Client,
        repeats: &[Version],
        recalled: Option<Earlier>,
    ) -> Result<Option<Earlier>, Failure> {
        let previous = match repeats {
            [] | [_] => recalled,
            // The version numbers show that the write before `last` is missing from `repeats`, so look it up. Of
            // several writes of the same value, the cluster keeps only the first and the last as versions.
            [.., kept, last] if number(kept) + 1 < number(last) => {
                let recalled = match client.recall_key(&self.key, Moment::Revision(last.revision - 1)).await {
                    Err(Error::Refused(_) | Error::Invalid(_)) => None,
                    past => Earlier::recalled(client, &self.key, past?).await?,
                };
                recalled.or(value(kept).map(|value| Earlier { value, revision: kept.revision, expiry: None }))
            }
            _ => Earlier::listed(client, &repeats[repeats.len() - 2..]).await?,
        };
        let current = repeats.last().and_then(|last| last.pair.as_ref());
        let expires = current.is_some_and(|pair| Expiry::of(pair) != Expiry::Never);
        Ok(previous.filter(|previous| previous.expiry != Some(Expiry::Never) || expires))
    }

    /// Returns the last value of a key that was deleted at or before `revision`.
    ///
    /// Searches the backup's snapshots from the newest to the oldest, until it finds the deletion.
    async fn before_deletion(&self, client: &Client, mut revision: u64) -> Result<Earlier, Failure> {
        let key = line_key(&self.key);
        for _ in 0..SNAPSHOTS_MAX {
            if revision == 0 {
                return Err(Failure::not_found(format!("{key} does not exist, and no earlier version is known")));
            }
            let past = self.past(client, Moment::Revision(revision)).await?;
            revision = past.earlier_revision;
            if let Some(earlier) = Earlier::recalled(client, &self.key, past).await? {
                return Ok(earlier);
            }
        }
        Err(Failure::not_found(format!(
            "{key} has not existed after revision {revision}. To search further back, name a point before its deletion with --at TIME or --to REVISION"
        )))
    }

    /// Returns the value that the key had at the moment `at`.
    async fn recall(&self, client: &Client, at: Moment) -> Result<Option<Earlier>, Failure> {
        Earlier::recalled(client, &self.key, self.past(client, at).await?).await
    }

    /// Reads the key as of the moment `at`. Fails if the value is unknown or was purged.
    async fn past(&self, client: &Client, at: Moment) -> Result<Recalled, Failure> {
        let key = line_key(&self.key);
        let past = client.recall_key(&self.key, at).await.map_err(|error| match error {
            Error::Refused(why) | Error::Invalid(why) => Failure::not_found(format!(
                "the earlier value of {key} is no longer in memory, and {why}. To keep versions from now on, use \
                 `mokv prefix set PREFIX --keep-versions 20`"
            )),
            error => error.into(),
        })?;
        if !past.purged.is_empty() {
            return Err(Failure::not_found(format!("the earlier values of {key} were purged")));
        }
        Ok(past)
    }

    fn expiry(&self, earlier: &Earlier) -> Result<Expiry, Failure> {
        match (self.ttl, earlier.expiry) {
            (Some(ttl), _) => Ok(Expiry::After(ttl)),
            _ if self.no_ttl => Ok(Expiry::Never),
            (None, Some(expiry)) if expiry.is_over() => Err(ended("TTL")),
            (None, Some(expiry)) => Ok(expiry),
            (None, None) => Err(Failure::refused(
                "that version had a TTL or a lease: restore it with --ttl DURATION or with --no-ttl",
            )),
        }
    }

    /// Replaces `current` by `earlier`, and returns the new revision.
    async fn write(
        &self,
        client: &Client,
        current: Option<&Pair>,
        earlier: Option<Earlier>,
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
                    Expiry::At(time) => set.expires_at(time),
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

impl Earlier {
    /// Describes `key` as it is in `past`.
    async fn recalled(client: &Client, key: &str, mut past: Recalled) -> Result<Option<Self>, Failure> {
        let Some(pair) = past.pairs.pop() else { return Ok(None) };
        let expiry =
            if pair.ends { Expiry::recall(client, key, pair.mod_revision, &past).await? } else { Some(Expiry::Never) };
        Ok(Some(Self { value: pair.value, revision: pair.mod_revision, expiry }))
    }

    /// Returns the value and expiry of `versions[0]`, with the TTL reduced by the time that has passed. Returns `None`
    /// if that version is a deletion.
    async fn listed(client: &Client, versions: &[Version]) -> Result<Option<Self>, Failure> {
        let Some(pair) = versions[0].pair.clone() else { return Ok(None) };
        let expiry = Expiry::of_listed(client, pair.clone(), versions).await?;
        Ok(Some(Self { value: pair.value, revision: pair.mod_revision, expiry: Some(expiry) }))
    }
}

fn ended(what: &str) -> Failure {
    Failure::refused(format!("the {what} of that version has ended: restore it with --ttl DURATION or with --no-ttl"))
}

/// Describes the expiry of the restored key. Returns an empty string if neither it nor the `current` pair expires.
fn in_words(expiry: Expiry, current: Option<&Pair>) -> String {
    match (expiry, current.map_or(Expiry::Never, Expiry::of)) {
        (Expiry::Never, Expiry::Never) => String::new(),
        (Expiry::Never, Expiry::After(_) | Expiry::At(_)) => ", and no longer has a TTL".into(),
        (Expiry::Never, Expiry::WithLease(_)) => ", and no longer has a lease".into(),
        (Expiry::After(ttl), _) => format!(", with a TTL of {}", write_duration(ttl)),
        (Expiry::At(time), _) => format!(", and expires at {}", moment(unix_millis(time))),
        (Expiry::WithLease(lease_id), _) => format!(", attached to lease {lease_id}"),
    }
}

/// Returns the value that `version` wrote, or `None` for a deletion.
fn value(version: &Version) -> Option<Bytes> {
    version.pair.as_ref().map(|pair| pair.value.clone())
}

/// Returns the key's version number, which starts at 1. Returns 0 for a deletion.
fn number(version: &Version) -> u64 {
    version.pair.as_ref().map_or(0, |pair| pair.version)
}
