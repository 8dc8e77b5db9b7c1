//! Compares the files in a directory with the keys, and updates the files to match.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::mem;
use std::os::unix::fs::PermissionsExt;

use bytes::Bytes;
use mokv_cli::exit::Failure;
use mokv_cli::output::pair::line_key;
use mokv_cli::output::{counted, note};
use tempfile::TempDir;

use super::directory::{Directory, FileError};
use crate::commands::follow::Keys;

/// The files that `mokv pull` is responsible for.
pub(super) struct Files<'a> {
    pub(super) directory: Directory,
    pub(super) prefix: &'a str,
    /// The managed files. Each is removed when its key no longer exists.
    pub(super) owned: BTreeSet<String>,
    /// The keys and values that were read at startup. Their files are not in `owned` yet, because an existing file with
    /// the same name may belong to the user. The first update of the directory empties this map.
    pub(super) unproven: BTreeMap<String, Bytes>,
    /// Key names that are not usable as file names. Each is reported only once.
    pub(super) refused: BTreeSet<String>,
}

/// Iterates over the keys that represent files.
/// Skips Consul's folder markers, which end in a slash and have an empty value.
fn wanted(keys: &Keys) -> impl Iterator<Item = (&String, &Bytes)> {
    keys.values.iter().filter(|(name, value)| !(value.is_empty() && (name.is_empty() || name.ends_with('/'))))
}

impl Files<'_> {
    /// Returns the name of a file that has changed since it was written from `keys`.
    pub(super) fn first_changed<'k>(&self, keys: &'k Keys) -> Option<&'k String> {
        let differs =
            |name: &String, value| self.directory.differs(name, value).unwrap_or_else(|| !self.refused.contains(name));
        wanted(keys).find(|(name, value)| differs(name, value)).map(|(name, _)| name)
    }

    /// Decides which files to remove for keys that were deleted between startup and the first update. A file is marked
    /// for removal only if it contains the value that its key had at startup. Any other file may belong to the user.
    fn claim_deleted(&mut self, keys: &Keys) {
        for (name, value) in
            mem::take(&mut self.unproven).into_iter().filter(|(name, _)| !keys.values.contains_key(name))
        {
            if self.directory.differs(&name, &value) == Some(false) {
                self.owned.insert(name);
            } else if self.directory.path.join(&name).is_file() {
                let name = line_key(&name);
                note(format_args!(
                    "warning: kept the file {name} although its key was deleted, because it has other contents"
                ));
            }
        }
    }

    /// Writes and removes files so that the directory matches `keys`. Fails on a file system error.
    pub(super) fn update(&mut self, keys: &Keys) -> Result<(), Failure> {
        self.claim_deleted(keys);
        let (mut written, mut removed) = (0, 0);
        let failed = |name: &str, error| {
            Failure::error(format!("can't update {}: {error}", self.directory.path.join(name).display()))
        };
        // Remove first, because a new folder may take the name of a deleted file, or the other way round.
        for name in self.owned.iter().filter(|name| !keys.values.contains_key(*name)) {
            removed += usize::from(self.directory.remove(name).map_err(|error| failed(name, error))?);
        }
        self.owned = keys.values.keys().cloned().collect();
        self.refused.retain(|name| keys.values.contains_key(name));
        for (name, value) in wanted(keys) {
            match self.directory.write(name, value) {
                Ok(is_new) => {
                    written += usize::from(is_new);
                    self.refused.remove(name);
                }
                Err(FileError::Refused(_)) if self.refused.contains(name) => {}
                Err(FileError::Refused(why)) => {
                    note(format_args!(
                        "warning: skipped the key {}: {why}",
                        line_key(&format!("{}{name}", self.prefix))
                    ));
                    self.refused.insert(name.clone());
                }
                Err(error) => return Err(failed(name, error)),
            }
        }
        note(format_args!("revision {}: wrote {}, removed {removed}", keys.revision, counted(written, "file")));
        Ok(())
    }

    /// Writes `keys` to a private temporary directory, in which the `--check` command runs.
    pub(super) fn stage(&self, keys: &Keys) -> Result<TempDir, Failure> {
        let failed = |error| {
            Failure::error(format!(
                "can't write a temporary copy of the files: {error}. Set TMPDIR to a writable directory"
            ))
        };
        let staged =
            tempfile::Builder::new().prefix("mokv-check-").permissions(Permissions::from_mode(0o700)).tempdir();
        let staged = staged.map_err(|error| failed(error.to_string()))?;
        let directory = Directory::new(staged.path().to_owned(), self.directory.mode);
        for (name, value) in wanted(keys) {
            if let Err(FileError::Failed(error)) = directory.write(name, value) {
                return Err(failed(error));
            }
        }
        Ok(staged)
    }
}
