//! The `mokv restore` command, which restores keys in a running cluster from memory or from the continuous backup.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, stream};
use mokv_base::types::units::timestamp;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::moment::{moment, parse_moment};
use mokv_cli::args::neighbours;
use mokv_cli::args::range::require_all_if_empty;
use mokv_cli::exit::Failure;
use mokv_cli::input::confirm::require_consent;
use mokv_cli::output::pair::line_key_of_bytes;
use mokv_cli::output::{self, note};
use mokv_cli::process::signals::until_interrupted;
use mokv_client::{Client, Error, Moment, Recalled};

use super::expiry::Expiry;
use super::reconcile::{Change, Content, Goal, Plan, Progress, Split, count};

/// Number of skipped keys that are named, except in a dry run, which names all.
const NAMED_MAX: usize = 20;

/// Number of keys whose history is read at the same time.
const CONCURRENT_LOOKUPS: usize = 32;

const EXAMPLES: &str = "\
No backup is needed if the revision is still in the history, or if kept versions cover all of the keys. Anything else \
requires a continuous backup (--backup-to). You need read and write access to the keys.

With --prefix, only deleted keys are restored. A single key is also reverted if it was modified. With --exact, modified \
keys are reverted and new keys are deleted. \
Keys are skipped and named if their value was purged. So are keys that have or had a lease or TTL, unless you use --expiring.

A restore is written in one revision, and fails if another client changes the keys meanwhile. If it is too large for one \
transaction, it is written in several, and skips the keys that other clients change.

Examples:
  mokv restore --prefix users/ --at 12:02 --dry-run    preview the changes
  mokv restore --prefix users/ --at 12:02
  mokv restore --prefix users/ --revision 41102 --exact
  mokv restore config/app.yaml --at '10m ago'";

/// Restore keys to an earlier point in time
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// Key to restore
    #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with_all = ["prefix", "all", "raw_prefix"])]
    key: Option<String>,

    /// Restore keys with this prefix
    #[arg(long)]
    prefix: Option<String>,

    /// Restore all keys. Beside --prefix, allow an empty value
    #[arg(long)]
    all: bool,

    /// With --exact, allow a prefix that also matches longer names, as tenants/1 matches tenants/10/
    #[arg(long, requires = "prefix")]
    raw_prefix: bool,

    /// Local time to restore to, e.g. 12:02, "2026-12-22 12:02:30" or "10m ago". For UTC, use 2026-12-22T12:02:30Z
    #[arg(long, value_name = "TIME", value_parser = parse_moment, required_unless_present = "revision")]
    at: Option<u64>,

    /// Revision to restore to, as an alternative to --at
    #[arg(long, conflicts_with = "at")]
    revision: Option<u64>,

    /// Also revert modified keys and delete keys created after the restore point
    #[arg(long)]
    exact: bool,

    /// Also restore keys that had a lease or TTL, with that lease or the rest of that TTL. Expiring keys that were created
    /// after the restore point, such as locks, are still skipped
    #[arg(long)]
    expiring: bool,

    /// Print the changes without applying them
    #[arg(long)]
    dry_run: bool,

    /// Replace and delete keys without asking. Without a terminal, that needs this flag
    #[arg(long, short)]
    yes: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The TTLs and leases that keys had at the restore point.
/// Omits keys whose old version is no longer in the cluster's memory.
#[derive(Default)]
struct Expiries {
    running: BTreeMap<Bytes, Expiry>,
    /// The keys that would have expired by now.
    ended: BTreeSet<Bytes>,
}

impl Expiries {
    /// Looks up the TTL or lease that each key in `changes` had at the restore point `past`.
    async fn read(client: &Client, past: &Recalled, changes: impl Iterator<Item = &Change>) -> Result<Self, Error> {
        let keys: BTreeSet<&Bytes> = changes.map(|change| &change.key).collect();
        let pairs = past.pairs.iter().filter(|pair| pair.ends && keys.contains(&pair.key));
        let began = SystemTime::now();
        let lookups = pairs.filter_map(|pair| {
            let key = str::from_utf8(&pair.key).ok()?;
            Some(async move { (pair.key.clone(), Expiry::recall(client, key, pair.mod_revision, past).await) })
        });
        let found: Vec<_> = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).collect().await;
        let (mut expiries, mut is_lease_gone) = (Self::default(), BTreeMap::new());
        for (key, expiry) in found {
            let Some(expiry) = expiry? else { continue };
            let has_ended = match expiry {
                Expiry::WithLease(lease_id) => match is_lease_gone.entry(lease_id) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(new) => *new.insert(client.lease_time(lease_id).await?.is_none()),
                },
                _ => expiry.is_over(),
            };
            if has_ended {
                expiries.ended.insert(key);
            } else {
                // Convert the TTL to a deadline now, so that a prompt or a long restore does not extend it.
                expiries.running.insert(key, expiry.ttl().map_or(expiry, |ttl| Expiry::At(began + ttl)));
            }
        }
        Ok(expiries)
    }

    /// Returns whether `change` can be applied. A value that had a TTL or a lease can be restored only if its expiry is
    /// known and has not passed.
    fn allow(&self, change: &Change) -> bool {
        change.new.as_ref().is_none_or(|new| !new.expires) || self.running.contains_key(&change.key)
    }
}

impl RestoreArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        require_all_if_empty(&[("--prefix", &self.prefix)], self.all)?;
        let client = self.cluster.client()?;
        let at = match (self.at, self.revision) {
            (_, Some(revision)) => Moment::Revision(revision),
            (Some(time_ms), None) => Moment::TimeMs(time_ms),
            (None, None) => {
                return Err(Failure::usage("specify the restore point with --at TIME or --revision NUMBER"));
            }
        };
        // Read the old values first, because reading a backup can take minutes, and the listing of the current keys
        // should be as fresh as possible.
        let (prefix, is_key) = (self.key.as_deref().or(self.prefix.as_deref()).unwrap_or_default(), self.key.is_some());
        let past = recall(&client, prefix, is_key, at).await?;
        let wanted =
            past.pairs.iter().map(|pair| (pair.key.clone(), Content { value: pair.value.clone(), expires: pair.ends }));
        let is_known = |change: &Change| past.purged.binary_search(&change.key).is_err();
        let is_asked = |change: &Change| is_known(change) && self.covers(change) && !self.skips_expiring(change, &past);
        let goal = Goal {
            client: &client,
            prefix,
            is_key,
            wanted: wanted.collect(),
            expiries: BTreeMap::new(),
            selects: &is_asked,
            split: Split::BesideWriters,
        };
        let expiries = match self.expiring {
            true => Expiries::read(&client, &past, goal.plan().await?.changes.iter()).await?,
            false => Expiries::default(),
        };
        let selects = &|change: &Change| is_asked(change) && expiries.allow(change);
        let goal = Goal { expiries: expiries.running.clone(), selects, ..goal };
        let mut plan = goal.plan().await?;
        if self.exact && !self.raw_prefix {
            let differing = plan.changes.iter().chain(&plan.left_out).map(|change| &change.key);
            neighbours::check_keys(prefix, goal.wanted.keys().chain(differing).map(|key| &key[..]), self.dry_run)?;
        }
        let (known, purged_but_present): (Vec<_>, Vec<_>) = plan.left_out.drain(..).partition(is_known);
        plan.left_out = known;
        self.preview(&past, &plan)?;
        // Warn about the keys whose old values were purged, because they cannot be restored. A key that currently
        // exists is named in the warning only with --exact.
        let mut purged = past.purged.clone();
        purged.retain(|key| self.exact || purged_but_present.iter().all(|change| change.key != key));
        name_skipped(&purged, "whose earlier values were purged", usize::MAX);
        if self.dry_run {
            note("dry run: nothing was changed");
            return Ok(());
        }
        if !plan.changes.is_empty() {
            self.write(&goal, &plan).await?;
        }
        let skipped = self.check_skipped(&past, &plan, &expiries);
        if purged.is_empty() {
            return skipped;
        }
        let message = format!("{} could not be restored because of a purge", output::counted(purged.len(), "key"));
        Err(skipped.err().map_or_else(|| Failure::refused(&message), |failure| failure.and(&message)))
    }

    /// Returns whether the command-line options select this kind of change.
    fn covers(&self, change: &Change) -> bool {
        self.exact || change.old.is_none() || (self.key.is_some() && change.new.is_some())
    }

    /// Returns whether the key is skipped because it has or had a TTL or a lease.
    ///
    /// With `--expiring`, an expiring key is skipped only if it was created after the restore point. Such a new key may
    /// be another client's lock, so it must not be deleted.
    fn skips_expiring(&self, change: &Change, past: &Recalled) -> bool {
        if self.expiring { change.create_revision > past.revision && !change.is_permanent() } else { change.expires() }
    }

    /// Fails if the restore skipped a key whose current or earlier value has no TTL or lease. With `--expiring`, also
    /// fails if a key was skipped because its earlier TTL or lease is unknown.
    fn check_skipped(&self, past: &Recalled, plan: &Plan, expiries: &Expiries) -> Result<(), Failure> {
        let has_expired = |change: &Change| change.old.is_none() && expiries.ended.contains(&change.key);
        let is_harmless =
            |change: &Change| !change.is_permanent() && (self.skips_expiring(change, past) || has_expired(change));
        let matters = |change: &&Change| self.covers(change) && !is_harmless(change);
        let advice = match self.expiring {
            true => {
                "the earlier TTL or lease has ended, or is no longer in memory. Use `mokv undo KEY` with --ttl or --no-ttl"
            }
            false => "use --expiring to restore keys that have or had a TTL or a lease",
        };
        match plan.left_out.iter().filter(matters).count() {
            0 => Ok(()),
            keys => Err(Failure::refused(format!("{} could not be restored: {advice}", output::counted(keys, "key")))),
        }
    }

    /// Prints what differs and what will be skipped. If the command names one key, fails unless that key can be
    /// restored.
    fn preview(&self, past: &Recalled, plan: &Plan) -> Result<(), Failure> {
        let is_same = plan.changes.is_empty() && plan.left_out.is_empty();
        if let Some(key) = self.key.as_ref().filter(|_| past.pairs.is_empty() && is_same) {
            let hint = if key.ends_with('/') { ". To restore the keys under it, use --prefix" } else { "" };
            let then = describe(past);
            return Err(Failure::not_found(format!("{key} did not exist {then}, and does not exist now{hint}")));
        }
        note(describe(past));
        let permanent = plan.left_out.iter().filter(|change| !change.expires());
        let [missing, changed, new] = count(plan.changes.iter().chain(permanent));
        output::line_for(
            format!("since the restore point: {missing} deleted (+), {changed} modified (~), {new} created (-)"),
            format!("+ {missing} missing   ~ {changed} changed since   - {new} new since"),
        )?;
        let expiring: Vec<Bytes> =
            plan.left_out.iter().filter(|change| self.covers(change)).map(|change| change.key.clone()).collect();
        name_skipped(&expiring, "with a lease or a TTL", if self.dry_run { usize::MAX } else { NAMED_MAX });
        if self.dry_run {
            let print =
                |change: &Change| output::line(format_args!("{} {}", change.sign(), line_key_of_bytes(&change.key)));
            return Ok(plan.changes.iter().try_for_each(print)?);
        }
        if self.key.is_some() && !expiring.is_empty() {
            let point = self
                .at
                .map_or_else(|| format!("--to {}", past.revision), |time_ms| format!("--at {}", timestamp(time_ms)));
            return Err(Failure::refused(format!(
                "nothing was restored: use `mokv undo KEY {point}` for a key that expires"
            )));
        }
        if !self.exact && (new > 0 || (changed > 0 && self.key.is_none())) {
            note("keys modified or created after the restore point are left unchanged: use --exact to revert them too");
        }
        Ok(())
    }

    async fn write(&self, goal: &Goal<'_>, plan: &Plan) -> Result<(), Failure> {
        let (total, mut progress) = (plan.changes.len(), Progress::default());
        let [_, replaced, deleted] = count(plan.changes.iter());
        if replaced + deleted > 0 {
            let action = format!("replace {} and delete {deleted}", output::counted(replaced, "key"));
            require_consent(&action, "--yes", self.yes)?;
        }
        let ended = until_interrupted("interrupted", goal.apply(plan, &mut progress)).await;
        let Progress { revisions, written, uncertain, skipped } = progress;
        name_skipped(&skipped, "that changed during the restore", NAMED_MAX);
        let with_counts = |failure: Failure| match written + uncertain {
            0 => failure,
            _ => failure.and(format_args!(
                "{written} of {total} keys were written, and {uncertain} more may have been. Run the command again to \
                 restore the rest"
            )),
        };
        if !ended.map_err(with_counts)? {
            return Err(Failure::error(
                "another client changed the keys during the restore, so nothing was written: run the command again",
            ));
        }
        if revisions.len() > 1 {
            note(format_args!("the restore was written in {} revisions", revisions.len()));
        }
        output::line_for(
            format!("restored {}", output::counted(written, "key")),
            format!("{written} {} as before", if written == 1 { "key is" } else { "keys are" }),
        )?;
        match skipped.len() {
            0 => Ok(()),
            left => Err(Failure::error(format!(
                "skipped {} that changed during the restore: run the command again to review the changes",
                output::counted(left, "key")
            ))),
        }
    }
}

/// Reads a prefix or a single key as of the moment `at`. For a single key, fails if the value was purged.
pub(super) async fn recall(client: &Client, prefix: &str, is_key: bool, at: Moment) -> Result<Recalled, Failure> {
    let past = if is_key { client.recall_key(prefix, at).await } else { client.recall(prefix, at).await };
    let past = past.map_err(|error| match (at, &error) {
        (Moment::TimeMs(time_ms), Error::Refused(_) | Error::Invalid(_)) => Failure::from(error)
            .and(format_args!("--at was interpreted as {} local time, which no kept versions cover", moment(time_ms))),
        (Moment::Revision(revision), Error::Refused(_) | Error::Invalid(_)) => {
            Failure::from(error).and(format_args!("revision {revision} is not in memory, or does not exist yet"))
        }
        _ => error.into(),
    })?;
    if past.rolled_back {
        note(
            "the cluster's disks were later rolled back, so the revisions of that time may now stand for other changes",
        );
    }
    match past.purged.first().filter(|_| is_key) {
        Some(key) => Err(Failure::not_found(format!("the earlier values of {} were purged", line_key_of_bytes(key)))),
        None => Ok(past),
    }
}

/// Prints the number of skipped `keys`, and the names of the first `named_max`.
fn name_skipped(keys: &[Bytes], kind: &str, named_max: usize) {
    if keys.is_empty() {
        return;
    }
    note(format_args!("skipped {} {} {kind}:", keys.len(), if keys.len() == 1 { "key" } else { "keys" }));
    keys.iter().take(named_max).for_each(|key| note(format_args!("  {}", line_key_of_bytes(key))));
    if keys.len() > named_max {
        note(format_args!("  and {} more", keys.len() - named_max));
    }
}

fn describe(past: &Recalled) -> String {
    match past.time_ms {
        0 => format!("as of revision {}", past.revision),
        time_ms => format!("as of {}, revision {}", moment(time_ms), past.revision),
    }
}
