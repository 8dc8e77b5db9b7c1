//! Implements the `mokv sync` command.

mod files;

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use mokv_client::{Client, Compare, Error, KeyRange, Pair, Txn, TxnOp};

use crate::args::cluster::ClusterArgs;
use crate::args::range::parse_folder;
use crate::exit::Failure;
use crate::output::pair::{line_key, line_key_of};
use crate::output::{self, counted, diff, note};

/// Maximum number of times that the keys are compared, if other clients keep changing them.
const ATTEMPTS_MAX: usize = 5;

/// A revision that no key has. A transaction on this condition is checked like any other, but changes nothing.
const NO_REVISION: u64 = i64::MAX.unsigned_abs();

const EXAMPLES: &str = "\
Each file becomes a key, named as the prefix followed by the file's path in the directory. .git is skipped. Only what \
differs is written, all in one revision, so watchers never see half a change.

Examples:
  mokv sync ./config config/ --delete --dry-run    print a diff, and exit with code 6 if anything differs
  mokv sync ./config config/ --delete";

/// Make the keys under a prefix equal to the files in a directory
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SyncArgs {
    /// Directory to read
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,

    /// Prefix of the keys. A slash is added if it ends in a letter or digit
    #[arg(value_parser = parse_folder)]
    prefix: String,

    /// Also delete the keys that have no file. Refused if the directory or the prefix is empty
    #[arg(long)]
    delete: bool,

    /// Print the differences without writing. The exit code is 6 if there are any
    #[arg(long)]
    dry_run: bool,

    /// If the change is too large for one transaction, write it in several. Watchers then see it in parts
    #[arg(long)]
    split: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The write that makes one key equal to its file.
#[derive(Debug)]
struct Change {
    key: String,
    old: Option<Pair>,
    /// The content of the file, or `None` to delete the key.
    new: Option<Bytes>,
}

impl SyncArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        if self.delete && self.prefix.is_empty() {
            return Err(Failure::usage("--delete with an empty prefix would delete every other key in the store"));
        }
        let files = files::read(&self.dir)?;
        // Git cannot hold an empty directory, so people leave a placeholder in it.
        let is_placeholder =
            |name: &String| [".gitkeep", ".keep", ".gitignore"].iter().any(|own| name.rsplit('/').next() == Some(own));
        if self.delete && files.keys().all(is_placeholder) {
            return Err(Failure::refused(format!(
                "{} is empty, so --delete would delete every key under {}. If you mean that, use `mokv delete --prefix`",
                self.dir.display(),
                line_key(&self.prefix)
            )));
        }
        let (client, mut parts_written) = (self.cluster.client()?, 0);
        for _ in 0..ATTEMPTS_MAX {
            let written = self.attempt(&client, &files, &mut parts_written).await;
            if written.map_err(|failure| partly(failure, parts_written))? {
                return Ok(());
            }
        }
        Err(partly(Failure::refused("other clients keep changing these keys: try again later"), parts_written))
    }

    /// Compares the keys with the files, and writes the differences. Returns `false` if a key changed meanwhile.
    async fn attempt(
        &self,
        client: &Client,
        files: &BTreeMap<String, Bytes>,
        parts_written: &mut usize,
    ) -> Result<bool, Failure> {
        let (changes, others) = self.compare(files, client.list(KeyRange::prefix(&self.prefix)).await?.all().await?)?;
        let mut revision = None;
        if !changes.is_empty() && !self.dry_run {
            revision = match client.txn(txn(&changes, None)).await {
                Err(Error::Invalid(_)) => self.write_in_parts(client, &changes, parts_written).await?,
                answer => answer.map(|done| done.succeeded.then_some(done.revision)).map_err(Failure::of_write)?,
            };
            if revision.is_none() {
                return Ok(false);
            }
        }
        self.report(&changes, others, revision).map(|()| true)
    }

    /// Returns the changes, and the number of keys that have no file and are kept.
    fn compare(&self, files: &BTreeMap<String, Bytes>, pairs: Vec<Pair>) -> Result<(Vec<Change>, usize), Failure> {
        if let Some(binary) = pairs.iter().find(|pair| self.delete && !pair.key_bytes.is_empty()) {
            let key = line_key_of(binary);
            return Err(Failure::error(format!("the key {key} is not UTF-8: delete it with etcdctl, then sync again")));
        }
        let mut others = pairs.len();
        let mut pairs: BTreeMap<String, Pair> = pairs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
        let mut changes = Vec::new();
        for (name, content) in files {
            let key = format!("{}{name}", self.prefix);
            let old = pairs.remove(&key);
            others -= usize::from(old.is_some());
            // A key that expires would not stay equal to its file.
            if old.as_ref().is_none_or(|old| old.value != content || expires(old)) {
                changes.push(Change { key, old, new: Some(content.clone()) });
            }
        }
        if self.delete {
            changes.extend(pairs.into_iter().map(|(key, old)| Change { key, old: Some(old), new: None }));
        }
        Ok((changes, if self.delete { 0 } else { others }))
    }

    /// Writes changes that the cluster has refused as one transaction. Returns the last revision, or `None` if a key
    /// changed meanwhile.
    async fn write_in_parts(
        &self,
        client: &Client,
        changes: &[Change],
        parts_written: &mut usize,
    ) -> Result<Option<u64>, Failure> {
        let parts = self.parts(client, changes).await?;
        let mut revision = None;
        for part in &parts {
            let done = client.txn(txn(part, None)).await?;
            if !done.succeeded {
                return Ok(None);
            }
            (*parts_written, revision) = (*parts_written + 1, Some(done.revision));
        }
        note(format_args!("the change was written in {}", counted(parts.len(), "revision")));
        Ok(revision)
    }

    /// Splits `changes` into parts that the cluster accepts. Only the cluster knows its limits, so each part is sent
    /// as a transaction that cannot take effect. Fails unless the user allows several parts.
    async fn parts<'a>(&self, client: &Client, changes: &'a [Change]) -> Result<Vec<&'a [Change]>, Failure> {
        let (mut parts, mut unchecked, mut limit) = (Vec::new(), vec![changes], None);
        while let Some(part) = unchecked.pop() {
            match (client.txn(txn(part, Some(NO_REVISION))).await, part) {
                (Ok(_), _) => parts.push(part),
                (Err(Error::Invalid(why)), [only]) => {
                    return Err(Failure::error(format!(
                        "can't write {}: {why}. Nothing was written",
                        line_key(&only.key)
                    )));
                }
                (Err(Error::Invalid(why)), _) => {
                    limit.get_or_insert(why);
                    let (first, second) = part.split_at(part.len() / 2);
                    unchecked.extend([second, first]);
                }
                (Err(error), _) => return Err(error.into()),
            }
        }
        match limit.filter(|_| !self.split) {
            None => Ok(parts),
            Some(limit) => Err(Failure::refused(format!(
                "the change of {} does not fit into one transaction: {}. Nothing was written. Use --split to write it in \
                 several revisions, or raise that limit on the nodes",
                counted(changes.len(), "key"),
                limit.trim_start_matches("compare: ")
            ))),
        }
    }

    /// Prints the changes. `revision` is set if they were written.
    fn report(&self, changes: &[Change], others: usize, revision: Option<u64>) -> Result<(), Failure> {
        let printed = changes.iter().try_for_each(|Change { key, old, new }| {
            let key = line_key(key);
            if !self.dry_run {
                let sign = if old.is_none() {
                    '+'
                } else if new.is_none() {
                    '-'
                } else {
                    '~'
                };
                return output::line(format_args!("{sign} {key}"));
            }
            output::text(&diff::unified([&key, &key], old.as_ref().map(|old| &old.value[..]), new.as_deref()))?;
            match old.as_ref().is_some_and(expires) && new.is_some() {
                true => output::line("the key would lose its TTL or lease"),
                false => Ok(()),
            }
        });
        let (added, deleted) = (
            changes.iter().filter(|change| change.old.is_none()).count(),
            changes.iter().filter(|change| change.new.is_none()).count(),
        );
        let counts = format!("{added} added, {} changed, {deleted} deleted", changes.len() - added - deleted);
        match revision {
            Some(revision) => note(format_args!("revision {revision}: {counts}")),
            None if changes.is_empty() => note("nothing differs"),
            None => note(format_args!("dry run, nothing was written: {counts}")),
        }
        if others > 0 {
            note(format_args!("kept {} without a file: use --delete to remove such keys", counted(others, "key")));
        }
        // A closed pipe must not hide that something differs.
        if self.dry_run && !changes.is_empty() { Err(Failure::of_command(Failure::DIFFERS)) } else { Ok(printed?) }
    }
}

/// Builds a transaction that makes `changes`, if every key still has the revision that was read, or else `revision`.
fn txn(changes: &[Change], revision: Option<u64>) -> Txn {
    changes.iter().fold(Txn::new(), |txn, Change { key, old, new }| {
        let read = old.as_ref().map_or(0, |old| old.mod_revision);
        let op: TxnOp = new.clone().map_or_else(|| TxnOp::delete(key).into(), |new| TxnOp::set(key, new).into());
        txn.when(Compare::mod_revision(key).equals(revision.unwrap_or(read))).then(op)
    })
}

fn expires(pair: &Pair) -> bool {
    pair.ttl.is_some() || pair.lease_id.is_some()
}

/// Adds to `failure` that some parts of the change have been written.
fn partly(failure: Failure, parts_written: usize) -> Failure {
    match parts_written {
        0 => failure,
        parts => failure
            .and(format_args!("the change is half done, after {}: run the command again", counted(parts, "revision"))),
    }
}
