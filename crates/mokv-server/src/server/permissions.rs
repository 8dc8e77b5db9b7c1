//! Explains permission errors by looking for files owned by another user. The usual cause is a restore that was run as
//! root.

#![allow(clippy::disallowed_methods, reason = "only reads file metadata, after the node has stopped")]

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::process::geteuid;

use super::RunError;

/// Maximum number of files to check for ownership. A normal data directory has far fewer.
const FILES_MAX: usize = 10_000;

/// Adds ownership details to a permission error if another user owns a file in `data_dir`. Returns all other errors
/// unchanged.
pub(super) fn explained(error: RunError, data_dir: &Path) -> RunError {
    let user = geteuid().as_raw();
    // Some layers keep only the text of an I/O error, so look for the operating system's own words.
    if user == 0 || !error.to_string().contains(&std::io::Error::from(Errno::ACCESS).to_string()) {
        return error;
    }
    match foreign_file(data_dir, user) {
        Some((path, owner)) => RunError::Permission { error: Box::new(error), path, owner, user, dir: data_dir.into() },
        None => error,
    }
}

/// Returns the path and owner of the first file or directory in `dir` that is not owned by `user`.
fn foreign_file(dir: &Path, user: u32) -> Option<(PathBuf, u32)> {
    let mut left = vec![dir.to_path_buf()];
    for _ in 0..FILES_MAX {
        let path = left.pop()?;
        let metadata = fs::symlink_metadata(&path).ok()?;
        if metadata.uid() != user {
            return Some((path, metadata.uid()));
        }
        if metadata.is_dir() {
            let entries = fs::read_dir(&path).ok()?;
            left.extend(entries.flatten().map(|entry| entry.path()));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_file_owned_by_another_user() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("log/1");
        fs::create_dir(dir.path().join("log")).expect("directory");
        fs::write(&file, "").expect("file");
        let user = geteuid().as_raw();
        assert_eq!(foreign_file(dir.path(), user), None);
        assert_eq!(foreign_file(dir.path(), user + 1), Some((dir.path().into(), user)));
    }
}
