//! Implements the `mokv pull` command.

mod directory;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use rustix::fs::{Mode, RawMode};
use tokio::time::sleep;

use self::directory::{Directory, FileError};
use super::follow::{Follower, Keys};
use crate::args::cluster::ClusterArgs;
use crate::args::range::parse_folder;
use crate::exit::Failure;
use crate::output::pair::line_key;
use crate::output::{counted, note};
use crate::process::child::{ChildSignals, Run};

/// Delay before files are written again after the file system has failed.
const RETRY: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Each key becomes a file, named as the key without the prefix. Each file is replaced atomically. A key that would lead \
outside the directory, through a link or into .git is skipped with a warning.

The command runs after all files of a revision are written, with MOKV_PULL_REVISION in its environment. With --watch, \
a deleted key's file is removed, and mokv keeps going if the command fails or the cluster is unreachable.

Examples:
  mokv pull config/ ./config
  mokv pull config/nginx/ /etc/nginx/conf.d --watch -- sh -c 'nginx -t && nginx -s reload'";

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

    /// Command to run once at the start and, with --watch, once for each revision
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    /// Keep the files in step with the keys until Ctrl-C
    #[arg(long)]
    watch: bool,

    /// At the start, remove the files that have no key. Refused if the prefix has no keys
    #[arg(long)]
    delete: bool,

    /// Permissions of the files, such as 600. By default, new files follow the umask and existing files keep theirs
    #[arg(long, value_name = "OCTAL", value_parser = parse_mode)]
    mode: Option<Mode>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

fn parse_mode(text: &str) -> Result<Mode, &'static str> {
    let mode = RawMode::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.map(Mode::from_raw_mode).ok_or("use three octal digits, such as 640")
}

/// Brings the files of a directory in step with keys.
struct Files<'a> {
    directory: Directory,
    prefix: &'a str,
    /// The files that still have to be written or removed.
    pending: BTreeSet<String>,
    /// The names that cannot be files. They are tried again with each revision, but reported only once.
    refused: BTreeSet<String>,
}

impl PullArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let mut signals = ChildSignals::new()?;
        if self.watch { self.follow(&mut signals).await } else { self.pull_once(&mut signals).await }
    }

    async fn pull_once(&self, signals: &mut ChildSignals) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let keys = signals.unless_ended(Keys::read(&client, &self.prefix)).await;
        let keys = keys.ok_or_else(|| Failure::error("interrupted"))??;
        if keys.values.is_empty() && keys.skipped == 0 {
            return Err(Failure::not_found(format!(
                "no key begins with {}, so nothing was written",
                line_key(&self.prefix)
            )));
        }
        let mut files = self.files(&keys)?;
        files.update(&keys)?;
        self.run_command(&keys, signals).await?;
        match files.refused.len() + keys.skipped {
            0 => Ok(()),
            skipped => Err(Failure::error(format!("{} could not be written as files", counted(skipped, "key")))),
        }
    }

    async fn follow(&self, signals: &mut ChildSignals) -> Result<(), Failure> {
        let client = self.cluster.patient_client()?;
        let Some(follower) = signals.unless_ended(Follower::start(&client, &self.prefix)).await else { return Ok(()) };
        let mut follower = follower?;
        if follower.keys.values.is_empty() && !self.delete {
            note(format_args!("warning: no key begins with {} yet", line_key(&self.prefix)));
        }
        let (mut files, mut last_error) = (self.files(&follower.keys)?, String::new());
        loop {
            // The command must not see half a revision, so it waits until all files are written.
            let failure = files.update(&follower.keys).err();
            match &failure {
                None => {
                    last_error.clear();
                    if let Err(failure) = self.run_command(&follower.keys, signals).await {
                        let (revision, why) = (follower.keys.revision, failure.in_words());
                        note(format_args!("warning: the command failed at revision {revision}: {why}"));
                    }
                }
                Some(failure) if failure.to_string() == last_error => {}
                Some(failure) => {
                    last_error = failure.to_string();
                    note(format_args!("{failure}; still trying"));
                }
            }
            let next = async {
                loop {
                    let names = tokio::select! {
                        names = follower.next() => names?,
                        () = sleep(RETRY), if failure.is_some() => return Ok::<_, Failure>(BTreeSet::new()),
                    };
                    if !names.is_empty() {
                        return Ok(names);
                    }
                }
            };
            let Some(changed) = signals.unless_ended(next).await else { return Ok(()) };
            files.pending.extend(changed?);
        }
    }

    /// Plans the first update, which covers all keys.
    fn files(&self, keys: &Keys) -> Result<Files<'_>, Failure> {
        let (directory, dir) = (Directory { path: self.dir.clone(), mode: self.mode }, self.dir.display());
        if self.delete && !keys.values.keys().any(|name| directory::is_file_name(name)) {
            let prefix = line_key(&self.prefix);
            return Err(Failure::refused(format!(
                "no key under {prefix} can become a file, so --delete would remove all files in {dir}"
            )));
        }
        let mut pending: BTreeSet<String> = keys.values.keys().cloned().collect();
        if self.delete {
            pending.extend(directory.files().map_err(|error| Failure::error(format!("can't list {dir}: {error}")))?);
        }
        Ok(Files { directory, prefix: &self.prefix, pending, refused: BTreeSet::new() })
    }

    async fn run_command(&self, keys: &Keys, signals: &mut ChildSignals) -> Result<(), Failure> {
        if self.command.is_empty() {
            return Ok(());
        }
        let variables = vec![("MOKV_PULL_REVISION", keys.revision.to_string().into())];
        Run { command: &self.command, variables, stdin: None }.until_ended(signals).await
    }
}

impl Files<'_> {
    /// Writes or removes the pending files. Fails if the file system does, and the remaining files then stay pending.
    fn update(&mut self, keys: &Keys) -> Result<(), Failure> {
        let (mut written, mut removed) = (0, 0);
        // If someone has removed the directory, the unchanged keys need their files again.
        if !self.directory.path.exists() {
            self.pending.extend(keys.values.keys().cloned());
        }
        let mut names: Vec<String> = self.pending.union(&self.refused).cloned().collect();
        // Remove first, because a new folder may take the name of a deleted file, or the other way round.
        names.sort_by_key(|name| keys.values.contains_key(name));
        for name in names {
            let done = match keys.values.get(&name) {
                // Skip an empty key that ends in a slash, which is how Consul marks a folder.
                Some(value) if value.is_empty() && (name.is_empty() || name.ends_with('/')) => Ok(()),
                Some(value) => self.directory.write(&name, value).map(|is_new| written += usize::from(is_new)),
                None => self.directory.remove(&name).map(|existed| removed += usize::from(existed)),
            };
            match done {
                Ok(()) => drop(self.refused.remove(&name)),
                Err(FileError::Refused(why)) => {
                    if self.refused.insert(name.clone()) {
                        note(format_args!(
                            "warning: skipped the key {}: {why}",
                            line_key(&format!("{}{name}", self.prefix))
                        ));
                    }
                }
                Err(FileError::Failed(error)) => {
                    return Err(Failure::error(format!(
                        "can't update {}: {error}",
                        self.directory.path.join(name).display()
                    )));
                }
            }
            self.pending.remove(&name);
        }
        note(format_args!("revision {}: wrote {}, removed {removed}", keys.revision, counted(written, "file")));
        Ok(())
    }
}
