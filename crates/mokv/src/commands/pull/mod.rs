//! Implements the `mokv pull` command.

mod directory;
mod files;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::durations::parse_timeout;
use mokv_cli::args::mode::parse_mode;
use mokv_cli::args::range::{parse_folder, require_all_if_empty};
use mokv_cli::exit::Failure;
use mokv_cli::output::pair::line_key;
use mokv_cli::output::{counted, note};
use mokv_cli::process::child::{ChildSignals, Run};
use rustix::fs::{Mode, RawMode};
use tokio::time::timeout;

use self::directory::Directory;
use self::files::Files;
use self::schedule::{Schedule, Step};
use super::follow::{Follower, Keys};

/// A warning is printed if a command runs for this long.
const SLOW_AFTER: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "\
Each key becomes a file, named as the key without the prefix. Each file is replaced atomically. A key that would lead \
outside the directory, through a link or into .git is skipped with a warning.

The command runs after all files of a revision are written, with MOKV_PULL_REVISION in its environment. With --watch, \
mokv goes to the newest state, removes the file of a deleted key, repairs a file that was changed locally, and repeats a \
command that failed. The files stay while the cluster is unreachable or another cluster has its address.

Examples:
  mokv pull config/ ./config
  mokv pull config/app/ /etc/app --mode 644 --watch --check 'jq empty *.json' -- systemctl reload app";

/// Write the keys under a prefix to files in a directory
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PullArgs {
    /// Prefix of the keys. A slash is added if it ends in a letter or digit
    #[arg(value_parser = parse_folder)]
    prefix: String,

    /// Directory to write to. It is created if it is missing
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,

    /// Command to run once at the start and, with --watch, after each change of the files
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    /// Keep the files in step with the keys until Ctrl-C
    #[arg(long)]
    watch: bool,

    /// Shell command that tests the new files before they replace the old ones. It runs in a temporary directory that has a
    /// file for each key, and whose path is in MOKV_PULL_DIR
    #[arg(long, value_name = "COMMAND")]
    check: Option<OsString>,

    /// With --watch, stop the command or the check after this time, and try again
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_timeout, requires = "watch")]
    command_timeout: Duration,

    /// At the start, remove the files that have no key. Refused if the prefix has no keys
    #[arg(long)]
    delete: bool,

    /// Allow --delete with an empty PREFIX, which selects all keys
    #[arg(long, requires = "delete")]
    all: bool,

    /// Permissions of the files, such as 644. By default, new files get 600 and existing files keep theirs
    #[arg(long, value_name = "OCTAL", value_parser = parse_mode)]
    mode: Option<u32>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl PullArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        require_all_if_empty(&[("PREFIX", &self.delete.then(|| self.prefix.clone()))], self.all)?;
        if self.watch {
            let mut signals = ChildSignals::of_service()?;
            self.follow(&mut signals).await?;
            signals.check_terminal()
        } else {
            self.pull_once(&mut ChildSignals::new()?).await
        }
    }

    async fn pull_once(&self, signals: &mut ChildSignals) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let keys = signals.unless_ended(Keys::read(&client, &self.prefix, &Keys::default())).await;
        let keys = keys.ok_or_else(|| Failure::error("interrupted"))??;
        if keys.values.is_empty() && keys.skipped.is_empty() {
            return Err(Failure::not_found(format!(
                "no key begins with {}, so nothing was written",
                line_key(&self.prefix)
            )));
        }
        let mut files = self.files(&keys)?;
        self.check(&files, &keys, signals).await?;
        files.update(&keys)?;
        self.run_command(&keys, signals).await?;
        match files.refused.len() + keys.skipped.len() {
            0 => Ok(()),
            skipped => Err(Failure::error(format!("{} could not be written as files", counted(skipped, "key")))),
        }
    }

    async fn follow(&self, signals: &mut ChildSignals) -> Result<(), Failure> {
        let client = self.cluster.patient_client()?;
        let Some(follower) = signals.unless_ended(Follower::start(client, &self.prefix)).await else { return Ok(()) };
        let mut follower = follower?;
        let first = follower.newest();
        if first.values.is_empty() && !self.delete {
            note(format_args!("warning: no key begins with {} yet", line_key(&self.prefix)));
        }
        let (mut files, mut schedule) = (self.files(&first)?, Schedule::default());
        loop {
            let needs_repair = |keys: &Keys| {
                let changed = files.first_changed(keys);
                changed
                    .inspect(|name| {
                        note(format_args!(
                            "warning: the file {} was changed locally, and is written again",
                            line_key(name)
                        ))
                    })
                    .is_some()
            };
            let step = follower.next_difference(|newest| schedule.next(newest, needs_repair));
            let done = match signals.unless_ended(step).await {
                None => return Ok(()),
                Some(Step::Check(keys)) => {
                    let checked = self.check(&files, &keys, signals).await;
                    if checked.is_ok() {
                        schedule.accept(keys)
                    } else {
                        schedule.reject(keys)
                    }
                    checked
                }
                Some(Step::Install(keys)) => {
                    let installed = self.install(&mut files, &keys, signals).await;
                    schedule.installed(installed.is_ok());
                    installed
                }
            };
            if let Some(failure) = done.err().filter(|_| !signals.should_exit()) {
                note(format_args!("warning: {failure}; trying again"));
            }
        }
    }

    /// Writes all files and only then runs the user's command, so that the command never sees a partial update.
    async fn install(&self, files: &mut Files<'_>, keys: &Keys, signals: &mut ChildSignals) -> Result<(), Failure> {
        files.update(keys)?;
        let ended = self.run_command(keys, signals).await;
        ended.map_err(|why| {
            Failure::error(format!("the command failed at revision {}: {}", keys.revision, why.in_words()))
        })
    }

    /// Creates the set of managed files. With --delete, it includes the files that are already in the directory.
    fn files(&self, keys: &Keys) -> Result<Files<'_>, Failure> {
        let (directory, dir) = (
            Directory::new(self.dir.clone(), self.mode.map(|mode| Mode::from_raw_mode(mode as RawMode))),
            self.dir.display(),
        );
        if self.delete && !keys.values.keys().any(|name| directory::is_file_name(name)) {
            let prefix = line_key(&self.prefix);
            return Err(Failure::refused(format!(
                "no key under {prefix} can become a file, so --delete would remove all files in {dir}"
            )));
        }
        let (owned, unproven) = match self.delete {
            true => (
                directory.files().map_err(|error| Failure::error(format!("can't list {dir}: {error}")))?,
                BTreeMap::new(),
            ),
            false => (BTreeSet::new(), keys.values.clone()),
        };
        Ok(Files { directory, prefix: &self.prefix, owned, unproven, refused: BTreeSet::new() })
    }

    async fn run_command(&self, keys: &Keys, signals: &mut ChildSignals) -> Result<(), Failure> {
        if self.command.is_empty() {
            return Ok(());
        }
        self.supervise("command", Run { command: &self.command, variables: Vec::new(), stdin: None }, keys, signals)
            .await
    }

    async fn check(&self, files: &Files<'_>, keys: &Keys, signals: &mut ChildSignals) -> Result<(), Failure> {
        let Some(check) = &self.check else { return Ok(()) };
        let (staged, mut script) = (files.stage(keys)?, OsString::from("cd \"$MOKV_PULL_DIR\" || exit; "));
        script.push(check);
        let variables = vec![("MOKV_PULL_DIR", staged.path().into())];
        let run = Run { command: &["sh".into(), "-c".into(), script], variables, stdin: None };
        self.supervise("check", run, keys, signals).await.map_err(|why| {
            Failure::refused(format!(
                "the check failed at revision {}, so no file was changed: {}",
                keys.revision,
                why.in_words()
            ))
        })
    }

    /// Runs the user's command or the --check command. `name` identifies it in messages. With --watch, warns if it is
    /// slow and stops it at the timeout.
    async fn supervise(
        &self,
        name: &str,
        mut run: Run<'_>,
        keys: &Keys,
        signals: &mut ChildSignals,
    ) -> Result<(), Failure> {
        run.variables.push(("MOKV_PULL_REVISION", keys.revision.to_string().into()));
        if !self.watch {
            return run.until_ended(signals).await;
        }
        let mut running = std::pin::pin!(run.within(self.command_timeout, signals));
        if let Ok(ended) = timeout(SLOW_AFTER, &mut running).await {
            return ended;
        }
        note(format_args!(
            "warning: the {name} is still running, which holds up later changes. It is stopped after {:?} (--command-timeout)",
            self.command_timeout
        ));
        running.await
    }
}
