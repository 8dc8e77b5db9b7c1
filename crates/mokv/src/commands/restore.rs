//! The `mokv restore` command, which restores keys in a running cluster from memory or from the continuous backup.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, future, stream};
use mokv_client::{Client, Compare, Error, KeyRange, Moment, Pair, Past, PastPair, Txn, TxnOp};

use crate::args::cluster::ClusterArgs;
use crate::args::moment::{moment, parse_moment};
use crate::exit::Failure;
use crate::input::confirm::{confirm, is_interactive};
use crate::output::pair::line_key_of_bytes;
use crate::output::{self, note};
use crate::process::signals::until_interrupted;

/// Maximum number of concurrent writes during a restore.
const CONCURRENT_WRITES_MAX: usize = 64;

/// Number of skipped keys that are named, except in a dry run, which names all.
const NAMED_MAX: usize = 20;

const EXAMPLES: &str = "\
A revision that is still in memory needs no backup, and neither does a kept version of a single key. Anything else \
requires a continuous backup (--backup-to). You need read and write access to the keys.

With --prefix, only deleted keys are restored. A single key is also reverted if it was modified. With --exact, modified \
keys are reverted and new keys are deleted. \
Watchers see the restore as ordinary writes. Keys are skipped if they have a lease or TTL, or if \
another client modifies them during the restore. Skipped keys are counted and named.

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
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<String>,

    /// Restore keys with this prefix. An empty prefix matches every key
    #[arg(long)]
    prefix: Option<String>,

    /// Local time to restore to, e.g. 12:02, "2026-12-22 12:02:30" or "10m ago". For UTC, use 2026-12-22T12:02:30Z
    #[arg(long, value_name = "TIME", value_parser = parse_moment, required_unless_present = "revision")]
    at: Option<u64>,

    /// Revision to restore to, as an alternative to --at
    #[arg(long, conflicts_with = "at")]
    revision: Option<u64>,

    /// Also revert modified keys and delete keys created after the restore point
    #[arg(long)]
    exact: bool,

    /// Print the changes without applying them
    #[arg(long)]
    dry_run: bool,

    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The write needed to restore one key to its earlier state.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    /// Recreate a deleted key with its old value.
    Add(Bytes),
    /// Revert a modified key. Holds the old value and the key's current `mod_revision`.
    Set(Bytes, u64),
    /// Delete a key created after the restore point. Holds the key's current `mod_revision`.
    Delete(u64),
}

/// A change, and the key that it applies to.
type Write = (Bytes, Change);

/// The differences between the earlier and the present state.
#[derive(Debug, Default, PartialEq, Eq)]
struct Differences {
    writes: Vec<Write>,
    /// Changes that are not restored, because the key has or had a lease or a TTL.
    expiring: Vec<Write>,
}

/// The progress of applying the changes.
#[derive(Default)]
struct Applied {
    /// Number of writes that were sent.
    begun: usize,
    written: usize,
    /// Keys that another client modified after they were listed.
    skipped: Vec<Bytes>,
    /// The error of the first write that failed.
    failed: Option<Error>,
}

impl RestoreArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let at = match (self.at, self.revision) {
            (_, Some(revision)) => Moment::Revision(revision),
            (Some(time_ms), None) => Moment::TimeMs(time_ms),
            (None, None) => {
                return Err(Failure::usage("specify the restore point with --at TIME or --revision NUMBER"));
            }
        };
        // Read the past first, because a backup can take minutes. The current keys should be listed as late as possible,
        // since the restore skips any key that changes after it was listed.
        let past = match self.read_memory(&client, at).await? {
            Some(past) => past,
            None => self.read_backup(&client, at).await?,
        };
        let present: Vec<Pair> = match &self.key {
            Some(key) => client.get(key).await?.into_iter().collect(),
            None => client.list(KeyRange::prefix(self.prefix())).await?.all().await?,
        };
        if let Some(key) = self.key.as_ref().filter(|_| past.pairs.is_empty() && present.is_empty()) {
            return Err(Failure::not_found(format!("{key} did not exist {}, and does not exist now", describe(&past))));
        }
        note(describe(&past));
        let Differences { writes, expiring } = differences(&past, &present);
        let (missing, changed, new) = count(&writes);
        output::line_for(
            format!("since the restore point: {missing} deleted (+), {changed} modified (~), {new} created (-)"),
            format!("+ {missing} missing   ~ {changed} changed since   - {new} new since"),
        )?;
        let is_wanted = |(_, change): &Write| match change {
            Change::Add(_) => true,
            Change::Set(..) => self.exact || self.key.is_some(),
            Change::Delete(_) => self.exact,
        };
        let wanted: Vec<Write> = writes.into_iter().filter(is_wanted).collect();
        let expiring: Vec<Bytes> = expiring.into_iter().filter(is_wanted).map(|(key, _)| key).collect();
        name_skipped(&expiring, "with a lease or a TTL", if self.dry_run { usize::MAX } else { NAMED_MAX });
        if self.dry_run {
            for (key, change) in &wanted {
                let sign = match change {
                    Change::Add(_) => '+',
                    Change::Set(..) => '~',
                    Change::Delete(_) => '-',
                };
                output::line(format_args!("{sign} {}", line_key_of_bytes(key)))?;
            }
            note("dry run: nothing was changed");
            return Ok(());
        }
        if self.key.is_some() && !expiring.is_empty() {
            let revision = past.revision;
            return Err(Failure::refused(format!(
                "nothing was restored: use `mokv undo KEY --to {revision}` for a key that expires"
            )));
        }
        if !self.exact && (new > 0 || (changed > 0 && self.key.is_none())) {
            note("keys modified or created after the restore point are left unchanged: use --exact to revert them too");
        }
        if wanted.is_empty() {
            return Ok(());
        }
        if !self.yes && is_interactive() && !confirm(&format!("Write {}?", output::counted(wanted.len(), "key")))? {
            return Err(Failure::error("restore cancelled: nothing was changed"));
        }
        let total = wanted.len();
        let applied = RefCell::new(Applied::default());
        let ended = until_interrupted("interrupted", restore(&client, wanted, &applied)).await;
        let Applied { begun, written, skipped, .. } = applied.take();
        name_skipped(&skipped, "that changed during the restore", NAMED_MAX);
        if let Err(failure) = ended {
            let unknown = begun - written - skipped.len();
            return Err(failure.and(format_args!(
                "{written} of {total} keys were written, and {unknown} more may have been. Run the command again to \
                 restore the rest"
            )));
        }
        output::line_for(
            format!("restored {}", output::counted(written, "key")),
            format!("{written} {} as before", if written == 1 { "key is" } else { "keys are" }),
        )?;
        match skipped.len() {
            0 => Ok(()),
            left => Err(Failure::error(format!(
                "{left} keys were skipped because they changed during the restore: run the command again to review them"
            ))),
        }
    }

    /// Returns the prefix that all restored keys begin with.
    fn prefix(&self) -> &str {
        self.key.as_deref().or(self.prefix.as_deref()).unwrap_or_default()
    }

    /// Reads the earlier state from the cluster's memory. Returns `None` if it is not there.
    async fn read_memory(&self, client: &Client, at: Moment) -> Result<Option<Past>, Failure> {
        let (revision, time_ms) = match (at, &self.key) {
            (Moment::Revision(revision), _) => (revision, 0),
            (Moment::TimeMs(time_ms), Some(key)) => {
                let versions = client.history(key).await?.versions;
                let Some(found) = versions.iter().rfind(|kept| kept.time_ms.is_some_and(|made| made <= time_ms)) else {
                    return Ok(None);
                };
                (found.revision, found.time_ms.unwrap_or_default())
            }
            (Moment::TimeMs(_), None) => return Ok(None),
        };
        // A read at revision 0 would return the present, and one at a future revision would wait.
        let newest = client
            .list(KeyRange::prefix(self.prefix()).before(format!("{}\0", self.prefix())))
            .keys_only()
            .await?
            .revision();
        if revision == 0 || newest < Some(revision) {
            return Ok(None);
        }
        let pairs = match &self.key {
            Some(key) => client.get(key).at_revision(revision).await.map(Vec::from_iter),
            None => {
                async { client.list(KeyRange::prefix(self.prefix())).at_revision(revision).await?.all().await }.await
            }
        };
        let pairs = match pairs {
            Err(Error::Compacted { .. }) => return Ok(None),
            pairs => pairs?,
        };
        let mut past = Past { revision, time_ms, ..Past::default() };
        for pair in pairs {
            let ends = ends(&pair);
            match pair.key_bytes.is_empty() {
                true => past.pairs.push(PastPair { key: pair.key, value: pair.value, ends }),
                false => past.binary_pairs.push(PastPair { key: pair.key_bytes, value: pair.value, ends }),
            }
        }
        Ok(Some(past))
    }

    async fn read_backup(&self, client: &Client, at: Moment) -> Result<Past, Failure> {
        let mut past = client.read_past(self.prefix(), at).await.map_err(|error| match at {
            Moment::TimeMs(time_ms) => {
                Failure::from(error).and(format_args!("--at was interpreted as {} local time", moment(time_ms)))
            }
            Moment::Revision(revision) => {
                Failure::from(error).and(format_args!("revision {revision} is not in memory, or does not exist yet"))
            }
        })?;
        if let Some(key) = &self.key {
            past.pairs.retain(|pair| pair.key == *key);
            past.binary_pairs.clear();
        }
        Ok(past)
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

fn describe(past: &Past) -> String {
    match past.time_ms {
        0 => format!("as of revision {}", past.revision),
        time_ms => format!("as of {}, revision {}", moment(time_ms), past.revision),
    }
}

/// Computes the writes needed to turn `present` back into `past`.
fn differences(past: &Past, present: &[Pair]) -> Differences {
    let mut present: BTreeMap<&[u8], &Pair> = present
        .iter()
        .map(|pair| (if pair.key_bytes.is_empty() { pair.key.as_bytes() } else { &pair.key_bytes }, pair))
        .collect();
    let mut found = Differences::default();
    let mut add = |key: &[u8], change, expires: bool| {
        if expires { &mut found.expiring } else { &mut found.writes }.push((Bytes::copy_from_slice(key), change));
    };
    let text = past.pairs.iter().map(|pair| (pair.key.as_bytes(), &pair.value, pair.ends));
    for (key, value, ended) in text.chain(past.binary_pairs.iter().map(|pair| (&pair.key[..], &pair.value, pair.ends)))
    {
        match present.remove(key) {
            None => add(key, Change::Add(value.clone()), ended),
            Some(now) if now.value != value || ended != ends(now) => {
                add(key, Change::Set(value.clone(), now.mod_revision), ended || ends(now));
            }
            Some(_) => {}
        }
    }
    present.into_iter().for_each(|(key, pair)| add(key, Change::Delete(pair.mod_revision), ends(pair)));
    found
}

fn ends(pair: &Pair) -> bool {
    pair.lease_id.is_some() || pair.ttl.is_some()
}

fn count(changes: &[Write]) -> (usize, usize, usize) {
    let of = |is: fn(&Change) -> bool| changes.iter().filter(|(_, change)| is(change)).count();
    (
        of(|change| matches!(change, Change::Add(_))),
        of(|change| matches!(change, Change::Set(..))),
        of(|change| matches!(change, Change::Delete(_))),
    )
}

/// Applies the changes, skipping keys that were modified after they were listed. After a failure, it starts no new
/// write, but waits for those in flight so that the count is right.
async fn restore(client: &Client, changes: Vec<Write>, applied: &RefCell<Applied>) -> Result<(), Failure> {
    let changes = stream::iter(changes).take_while(|_| future::ready(applied.borrow().failed.is_none()));
    let apply = async |(key, change): Write| {
        applied.borrow_mut().begun += 1;
        let written = write(client, &key, change).await;
        let mut applied = applied.borrow_mut();
        match written {
            Ok(true) => applied.written += 1,
            Ok(false) => applied.skipped.push(key),
            Err(error) => applied.failed = applied.failed.take().or(Some(error)),
        }
    };
    changes.for_each_concurrent(CONCURRENT_WRITES_MAX, apply).await;
    applied.borrow_mut().failed.take().map_or(Ok(()), |error| Err(error.into()))
}

/// Applies one change. Returns `false` if the key was modified after it was listed.
async fn write(client: &Client, key: &Bytes, change: Change) -> Result<bool, Error> {
    let (revision, value) = match change {
        Change::Add(value) => (0, Some(value)),
        Change::Set(value, revision) => (revision, Some(value)),
        Change::Delete(revision) => (revision, None),
    };
    let Ok(text) = str::from_utf8(key) else { return client.replace_binary_key(key.clone(), revision, value).await };
    let op = value.map_or_else(|| TxnOp::from(TxnOp::delete(text)), |value| TxnOp::set(text, value).into());
    Ok(client.txn(Txn::new().when(Compare::mod_revision(text).equals(revision)).then(op)).await?.succeeded)
}

#[cfg(test)]
mod tests {
    use mokv_client::PastPair;

    use super::*;

    #[test]
    fn only_changed_keys_are_restored() {
        let was = |key: &str, value: &'static str, ends| PastPair { key: key.into(), value: value.into(), ends };
        let is = |key: &str, value: &'static str, lease_id: u64| Pair {
            key: key.into(),
            value: Bytes::from(value),
            mod_revision: 9,
            lease_id: Some(lease_id).filter(|id| *id != 0),
            ..Pair::default()
        };
        let pairs =
            vec![was("gone", "1", false), was("other", "1", false), was("same", "1", false), was("lock", "1", true)];
        let binary_pairs = vec![PastPair { key: Bytes::from_static(b"\xff"), value: "1".into(), ends: false }];
        let past = Past { revision: 5, time_ms: 0, pairs, binary_pairs };
        let present = [is("other", "2", 0), is("same", "1", 0), is("new", "1", 0), is("session", "1", 7)];
        let writes = vec![
            ("gone".into(), Change::Add("1".into())),
            ("other".into(), Change::Set("1".into(), 9)),
            (Bytes::from_static(b"\xff"), Change::Add("1".into())),
            ("new".into(), Change::Delete(9)),
        ];
        assert_eq!(count(&writes), (2, 1, 1));
        let expiring = vec![("lock".into(), Change::Add("1".into())), ("session".into(), Change::Delete(9))];
        assert_eq!(differences(&past, &present), Differences { writes, expiring });
    }
}
