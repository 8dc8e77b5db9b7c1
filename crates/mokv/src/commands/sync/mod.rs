//! Implements the `mokv sync` command.

mod files;
mod filter;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::range::parse_folder;
use mokv_cli::exit::Failure;
use mokv_cli::output::pair::{line_key, line_key_of_bytes};
use mokv_cli::output::{self, counted, diff, note};
use mokv_cli::process::signals::until_interrupted;
use mokv_client::{Error, KeyRange};

use self::filter::{Filter, Ignore};
use super::reconcile::{Change, Content, Goal, Plan, Progress, Split, count};

/// Maximum number of skipped files that are named.
const NAMED_MAX: usize = 20;

const EXAMPLES: &str = "\
Each file becomes a key, named as the prefix followed by the file's path in the directory. .git, the files that git \
ignores, and editors' leftovers such as *~, *.swp and *.bak are skipped. Only what \
differs is written, all in one revision, so watchers never see half a change. If another client changes the keys \
meanwhile, nothing is written and the exit code is 5. Afterwards, mokv prints the command that undoes the sync.

Examples:
  mokv sync ./config config/ --delete --dry-run    print a diff, and exit with code 6 if anything differs
  mokv sync ./config config/ --delete --exclude '*.md'";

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

    /// Also delete the keys that have no file, except those with a lease or TTL. Refused if the directory has no files, or if PREFIX is ''
    #[arg(long)]
    delete: bool,

    /// Skip the files that match this pattern, written as in .gitignore. Their keys are never deleted. Can be repeated
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,

    /// Skip the files that match git's ignore rules even if git tracks them. Keys whose names match those rules or look like
    /// leftovers are never deleted
    #[arg(long)]
    gitignore: bool,

    /// Also sync the files that git ignores, and editors' leftovers
    #[arg(long, conflicts_with = "gitignore")]
    no_ignore: bool,

    /// Print the differences without writing. The exit code is 6 if there are any
    #[arg(long)]
    dry_run: bool,

    /// If the change is too large for one transaction, write it in several. Watchers then see it in parts
    #[arg(long)]
    split: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl SyncArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        if self.delete && self.prefix.is_empty() {
            return Err(Failure::usage("--delete with an empty prefix would delete every other key in the store"));
        }
        let root = files::canonical(&self.dir)?;
        let ignore = match (self.no_ignore, self.gitignore) {
            (true, _) => Ignore::Nothing,
            (_, true) => Ignore::Matching,
            _ => Ignore::Untracked,
        };
        let filter = Filter::new(&root, &self.exclude, ignore)?;
        let files::Files { contents: files, excluded, ignored } = files::read(&root, &filter)?;
        note_files(excluded.union(&ignored).map(|name| format!("skipped {}", line_key(name))));
        if files.is_empty() && !ignored.is_empty() && ignore == Ignore::Untracked {
            return Err(Failure::refused(format!(
                "all files in {} are ignored, so nothing was written. To sync them, use --no-ignore",
                self.dir.display()
            )));
        }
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
        let wanted = files
            .into_iter()
            .map(|(name, value)| (format!("{}{name}", self.prefix).into(), Content { value, expires: false }));
        let is_skipped = |change: &Change| {
            let name = self.name(change);
            // If the rules cannot be read, keep the key.
            filter.excludes(&name, false) || (self.gitignore && filter.ignores(&name, false).unwrap_or(true))
        };
        let goal = Goal {
            client: &self.cluster.client()?,
            prefix: &self.prefix,
            is_key: false,
            wanted: wanted.collect(),
            expiries: BTreeMap::new(),
            selects: &|change| change.new.is_some() || (self.delete && !change.expires() && !is_skipped(change)),
            split: if self.split { Split::Exclusive } else { Split::Refuse },
        };
        let (plan, mut progress) = (goal.plan().await?, Progress::default());
        if let Some(binary) = plan.changes.iter().find(|change| str::from_utf8(&change.key).is_err()) {
            let key = line_key_of_bytes(&binary.key);
            return Err(Failure::error(format!("the key {key} is not UTF-8: delete it with etcdctl, then sync again")));
        }
        self.check_ignored_keys(&plan, &ignored)?;
        let applied = match plan.changes.is_empty() || self.dry_run {
            true => Ok(true),
            false => until_interrupted("interrupted", goal.apply(&plan, &mut progress)).await,
        };
        let conflict = || {
            Failure::refused(format!("another client changed keys under {} during the sync", line_key(&self.prefix)))
        };
        let done = match (applied, progress.revisions.len()) {
            (Ok(true), _) => self.report(&plan, &progress.revisions),
            (Ok(false), 0) => Err(conflict().and("nothing was written: check the keys, and run the command again")),
            (Err(failure), 0) => Err(failure),
            (applied, parts) => Err(applied.err().unwrap_or_else(conflict).and(format_args!(
                "the change is half done, after {}: run the command again",
                counted(parts, "revision")
            ))),
        };
        if let Some(first) = progress.revisions.first() {
            self.print_undo(&plan, first - 1);
            let before = goal.client.list(KeyRange::prefix(&self.prefix)).limit(1).at_revision(first - 1);
            if done.is_ok()
                && let Err(Error::Compacted { .. }) = before.await
            {
                note(
                    "warning: the undo may be incomplete, because a purge or a compaction has dropped the history before this sync",
                );
            }
        }
        if progress.written > 0 {
            goal.check_undo(&plan).await;
        }
        done
    }

    /// Returns the name of the file that belongs to the key of `change`.
    fn name<'c>(&self, change: &'c Change) -> Cow<'c, str> {
        String::from_utf8_lossy(&change.key[self.prefix.len()..])
    }

    /// Fails if `plan` deletes the key of an ignored file. The key is either a leaked secret that must go or a generated
    /// file that programs need, and only the user knows which.
    fn check_ignored_keys(&self, plan: &Plan, ignored: &BTreeSet<String>) -> Result<(), Failure> {
        let is_ignored = |change: &&Change| {
            let name = self.name(change);
            ignored.contains(&*name) || name.match_indices('/').any(|(end, _)| ignored.contains(&name[..end]))
        };
        let Some(change) = plan.changes.iter().find(is_ignored) else { return Ok(()) };
        Err(Failure::refused(format!(
            "the key {} exists, but its file is ignored, so nothing was written. Delete the key, keep it with \
             --exclude, or sync its file with --no-ignore",
            line_key_of_bytes(&change.key)
        )))
    }

    /// Prints the changes and a summary. `revisions` lists the revisions that were written, and is empty in a dry run.
    fn report(&self, Plan { changes, left_out, .. }: &Plan, revisions: &[u64]) -> Result<(), Failure> {
        let printed = changes.iter().try_for_each(|change| {
            let key = line_key_of_bytes(&change.key);
            if !self.dry_run {
                return output::line(format_args!("{} {key}", change.sign()));
            }
            let [old, new] =
                [&change.old, &change.new].map(|content| content.as_ref().map(|content| &content.value[..]));
            output::text(&diff::unified([&key, &key], old, new))?;
            match change.expires() {
                true => output::line("the key would lose its TTL or lease"),
                false => Ok(()),
            }
        });
        if revisions.len() > 1 {
            note(format_args!("the change was written in {} revisions", revisions.len()));
        }
        let [added, changed, deleted] = count(changes.iter());
        let counts = format!("{added} added, {changed} changed, {deleted} deleted");
        match revisions.last() {
            Some(revision) => note(format_args!("revision {revision}: {counts}")),
            None if changes.is_empty() => note("nothing differs"),
            None => note(format_args!("dry run, nothing was written: {counts}")),
        }
        let expiring = left_out.iter().filter(|change| change.expires()).count();
        let why = if self.delete {
            "of skipped files"
        } else {
            "without a synced file: --delete removes such keys, unless the file is skipped"
        };
        for (keys, why) in [(expiring, "with a lease or a TTL"), (left_out.len() - expiring, why)] {
            if keys > 0 {
                note(format_args!("kept {} {why}", counted(keys, "key")));
            }
        }
        // A closed pipe must not hide that something differs.
        if self.dry_run && !changes.is_empty() { Err(Failure::of_command(Failure::DIFFERS)) } else { Ok(printed?) }
    }

    /// Prints the command that puts the prefix back to `revision`.
    fn print_undo(&self, plan: &Plan, revision: u64) {
        // Use `--prefix=VALUE` if the prefix starts with a dash, because it would otherwise be parsed as an option.
        let separator = if self.prefix.starts_with('-') { '=' } else { ' ' };
        let quoted = |word: &str| shlex::try_quote(word).unwrap_or_default().into_owned();
        let keys = if self.prefix.is_empty() {
            "--all".into()
        } else {
            format!("--prefix{separator}{}", quoted(&self.prefix))
        };
        let options: String =
            self.cluster.options().iter().map(|(flag, value)| format!(" {flag} {}", quoted(value))).collect();
        let expiring = if plan.changes.iter().any(Change::expires) { " --expiring" } else { "" };
        note(format_args!("to undo: mokv restore {keys} --revision {revision} --exact{expiring}{options}"));
        if self.prefix.is_empty() || !plan.left_out.is_empty() {
            note("the undo command also reverts any later changes to the other keys under the prefix");
        }
    }
}

/// Prints up to `NAMED_MAX` lines, one per file, followed by the number of files omitted.
fn note_files(mut lines: impl Iterator<Item = String>) {
    lines.by_ref().take(NAMED_MAX).for_each(note);
    if let more @ 1.. = lines.count() {
        note(format_args!("  and {more} more"));
    }
}
