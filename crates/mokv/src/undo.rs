//! The `mokv restore` command, which restores keys from the continuous backup into a running cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use mokv_client::{Client, Compare, KeyRange, Moment, Pair, Past, Txn, TxnOp};

use crate::cluster_args::ClusterArgs;
use crate::confirm::{confirm, is_interactive};
use crate::exit::Failure;
use crate::moment::{moment, parse_moment};
use crate::output::{self, note};
use crate::pair::line_key;

/// Maximum number of concurrent writes during a restore.
const CONCURRENT_WRITES_MAX: usize = 64;

const EXAMPLES: &str = "\
Requires a continuous backup (--backup-to) and read and write access to the keys. By default, only
deleted keys are restored. With --exact, modified keys are also reverted and new keys are deleted.
Watchers see the restore as ordinary writes. Keys are skipped if they have a lease or TTL, or if
another client modifies them during the restore.

Examples:
  mokv restore --prefix users/ --at 12:02 --dry-run    preview the changes
  mokv restore --prefix users/ --at 12:02
  mokv restore --prefix users/ --revision 41102 --exact";

/// Restore keys to an earlier point in time
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UndoArgs {
    /// Restore keys with this prefix. An empty prefix matches every key
    #[arg(long)]
    prefix: String,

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

impl UndoArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let at = match (self.at, self.revision) {
            (_, Some(revision)) => Moment::Revision(revision),
            (Some(time_ms), None) => Moment::TimeMs(time_ms),
            (None, None) => {
                return Err(Failure::usage("specify the restore point with --at TIME or --revision NUMBER"));
            }
        };
        // Read the backup first, because this can take minutes. The current keys should be listed as late as possible,
        // since the restore skips any key that changes after it was listed.
        let past = client.read_past(&self.prefix, at).await.map_err(|error| match self.at {
            Some(time_ms) => {
                Failure::from(error).and(format_args!("--at was interpreted as {} local time", moment(time_ms)))
            }
            None => error.into(),
        })?;
        let present = client.list(KeyRange::prefix(&self.prefix)).await?.all().await?;
        note(format_args!("{}", describe(&past)));
        let changes = changes(&past, &present);
        let (missing, changed, new) = count(&changes);
        output::line(format_args!("+ {missing} missing   ~ {changed} changed since   - {new} new since"))?;
        let wanted: Vec<(String, Change)> =
            changes.into_iter().filter(|(_, change)| self.exact || matches!(change, Change::Add(_))).collect();
        if self.dry_run {
            for (key, change) in &wanted {
                let sign = match change {
                    Change::Add(_) => '+',
                    Change::Set(..) => '~',
                    Change::Delete(_) => '-',
                };
                output::line(format_args!("{sign} {}", line_key(key)))?;
            }
            note(format_args!("dry run: nothing was changed"));
            return Ok(());
        }
        if !self.exact && changed + new > 0 {
            note(format_args!(
                "keys modified or created after the restore point are left unchanged: use --exact to revert them too"
            ));
        }
        if wanted.is_empty() {
            return Ok(());
        }
        if !self.yes && is_interactive() && !confirm(&format!("Write {} keys?", wanted.len()))? {
            return Err(Failure::error("restore cancelled: nothing was changed"));
        }
        let total = wanted.len();
        let done = restore(&client, wanted).await?;
        output::line(format_args!("{done} {} as before", if done == 1 { "key is" } else { "keys are" }))?;
        match total - done {
            0 => Ok(()),
            left => Err(Failure::error(format!(
                "{left} keys were skipped because they changed during the restore: run the command again to review them"
            ))),
        }
    }
}

fn describe(past: &Past) -> String {
    match past.time_ms {
        0 => format!("as of revision {}", past.revision),
        time_ms => format!("as of {}, revision {}", moment(time_ms), past.revision),
    }
}

/// Computes the writes needed to turn `present` back into `past`. Keys with a TTL or lease are skipped.
fn changes(past: &Past, present: &[Pair]) -> Vec<(String, Change)> {
    let mut present: BTreeMap<&str, &Pair> =
        present.iter().filter(|pair| pair.key_bytes.is_empty()).map(|pair| (pair.key.as_str(), pair)).collect();
    let mut changes = Vec::new();
    for pair in &past.pairs {
        let now = present.remove(pair.key.as_str());
        let ends = pair.ends || now.is_some_and(ends);
        match now {
            _ if ends => {}
            None => changes.push((pair.key.clone(), Change::Add(pair.value.clone()))),
            Some(now) if now.value != pair.value => {
                changes.push((pair.key.clone(), Change::Set(pair.value.clone(), now.mod_revision)));
            }
            Some(_) => {}
        }
    }
    let new = present.into_values().filter(|pair| !ends(pair));
    changes.extend(new.map(|pair| (pair.key.clone(), Change::Delete(pair.mod_revision))));
    changes
}

fn ends(pair: &Pair) -> bool {
    pair.lease_id.is_some() || pair.ttl.is_some()
}

fn count(changes: &[(String, Change)]) -> (usize, usize, usize) {
    let of = |is: fn(&Change) -> bool| changes.iter().filter(|(_, change)| is(change)).count();
    (
        of(|change| matches!(change, Change::Add(_))),
        of(|change| matches!(change, Change::Set(..))),
        of(|change| matches!(change, Change::Delete(_))),
    )
}

/// Applies the changes, skipping keys that were modified after they were listed. Returns the number of changes applied.
async fn restore(client: &Client, changes: Vec<(String, Change)>) -> Result<usize, Failure> {
    let done = stream::iter(changes).map(|(key, change)| async move {
        let (revision, op) = match change {
            Change::Add(value) => (0, TxnOp::from(TxnOp::set(&key, value))),
            Change::Set(value, revision) => (revision, TxnOp::from(TxnOp::set(&key, value))),
            Change::Delete(revision) => (revision, TxnOp::from(TxnOp::delete(&key))),
        };
        let txn = Txn::new().when(Compare::mod_revision(&key).equals(revision)).then(op);
        client.txn(txn).await.map(|answer| usize::from(answer.succeeded)).map_err(Failure::of_write)
    });
    done.buffer_unordered(CONCURRENT_WRITES_MAX).try_fold(0, |sum, done| async move { Ok(sum + done) }).await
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
        let past = Past { revision: 5, time_ms: 0, pairs };
        let present = [is("other", "2", 0), is("same", "1", 0), is("new", "1", 0), is("session", "1", 7)];
        let expected = [
            ("gone".to_owned(), Change::Add("1".into())),
            ("other".to_owned(), Change::Set("1".into(), 9)),
            ("new".to_owned(), Change::Delete(9)),
        ];
        assert_eq!(changes(&past, &present), expected);
        assert_eq!(count(&expected), (1, 1, 1));
    }
}
