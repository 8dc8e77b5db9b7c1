//! Reads all files below a directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use bytes::Bytes;

use crate::exit::Failure;

/// Maximum size of a file that is read. No node accepts a value this large.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Returns the content of each file below `dir`, by its relative path. Skips `.git`, and fails at anything else that
/// cannot become a key.
pub(super) fn read(dir: &Path) -> Result<BTreeMap<String, Bytes>, Failure> {
    let root = fs::canonicalize(dir).map_err(|error| unreadable(dir, &error))?;
    let (mut files, mut folders) = (BTreeMap::new(), vec![String::new()]);
    while let Some(folder) = folders.pop() {
        let path = dir.join(&folder);
        for entry in fs::read_dir(&path).map_err(|error| unreadable(&path, &error))? {
            let entry = entry.map_err(|error| unreadable(&path, &error))?;
            let path = entry.path();
            let name = entry.file_name().into_string().map_err(|_| refused(&path, "its name is not UTF-8"))?;
            if name == ".git" {
                continue;
            }
            if entry.file_type().map_err(|error| unreadable(&path, &error))?.is_dir() {
                folders.push(format!("{folder}{name}/"));
            } else {
                files.insert(format!("{folder}{name}"), read_file(&path, &root)?);
            }
        }
    }
    Ok(files)
}

/// Reads a file, or the file that a link points to. A link must stay inside `root`, because a commit could otherwise
/// publish any file of this machine.
fn read_file(path: &Path, root: &Path) -> Result<Bytes, Failure> {
    let target = fs::canonicalize(path).map_err(|error| unreadable(path, &error))?;
    if !target.strip_prefix(root).is_ok_and(|inside| inside.iter().all(|part| part != ".git")) {
        return Err(refused(path, "it is a link that leads out of the directory or into .git"));
    }
    match fs::metadata(&target).map_err(|error| unreadable(path, &error))? {
        found if found.is_dir() => Err(refused(path, "it is a link to a directory")),
        found if !found.is_file() => Err(refused(path, "it is not a regular file")),
        found if found.len() > FILE_BYTES_MAX => Err(refused(path, "it is too large for a value")),
        _ => fs::read(&target).map(Bytes::from).map_err(|error| unreadable(path, &error)),
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::error(format!("can't read {}: {error}. Nothing was written", path.display()))
}

fn refused(path: &Path, why: &str) -> Failure {
    Failure::error(format!("can't sync {}: {why}. Nothing was written", path.display()))
}
