//! Reads all files below a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use mokv_cli::exit::Failure;

use super::filter::Filter;

/// Maximum size of a file that is read. No node accepts a value this large.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The link through which Kubernetes switches all files of a mounted ConfigMap or Secret at once.
const VOLUME_LINK: &str = "..data";

/// The contents of a directory. Names are relative paths.
#[derive(Default)]
pub(super) struct Files {
    pub(super) contents: BTreeMap<String, Bytes>,
    /// The files and folders that the filter excludes.
    pub(super) excluded: BTreeSet<String>,
    /// The other files and folders that the filter ignores.
    pub(super) ignored: BTreeSet<String>,
}

pub(super) fn canonical(dir: &Path) -> Result<PathBuf, Failure> {
    fs::canonicalize(dir).map_err(|error| unreadable(dir, &error))
}

/// Reads the files under the canonical path `root`, except `.git` and whatever else `filter` skips. Fails if a file
/// cannot be stored as a key.
pub(super) fn read(root: &Path, filter: &Filter) -> Result<Files, Failure> {
    let (mut files, mut folders, mut volumes) = (Files::default(), vec![(String::new(), root.to_owned())], Vec::new());
    while let Some((folder, dir)) = folders.pop() {
        let volume = volume_data(&dir);
        if let Some(data) = &volume {
            folders.push((folder.clone(), data.clone()));
            volumes.push((dir.clone(), data.clone()));
        }
        for entry in fs::read_dir(&dir).map_err(|error| unreadable(&dir, &error))? {
            let entry = entry.map_err(|error| unreadable(&dir, &error))?;
            let (path, own_name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            let leads_to_data =
                || fs::read_link(&path).is_ok_and(|target| target == Path::new(VOLUME_LINK).join(&own_name));
            if volume.is_some() && (own_name.starts_with("..") || leads_to_data()) {
                continue;
            }
            let name = format!("{folder}{own_name}");
            if filter.excludes(&name, path.is_dir()) {
                files.excluded.insert(name);
            } else if filter.ignores(&name, path.is_dir())? {
                files.ignored.insert(name);
            } else if entry.file_name().to_str().is_none() {
                return Err(refused(&path, "its name is not UTF-8"));
            } else if entry.file_type().map_err(|error| unreadable(&path, &error))?.is_dir() {
                folders.push((format!("{name}/"), path));
            } else {
                files.contents.insert(name, read_file(&path, root)?);
            }
        }
    }
    // Fail if Kubernetes updated a volume during the read.
    // An update deletes the old files, so the loop may have missed some.
    if let Some((dir, _)) = volumes.iter().find(|(dir, data)| volume_data(dir).as_ref() != Some(data)) {
        return Err(Failure::error(format!(
            "{} was updated while it was read. Nothing was written: run the command again",
            dir.display()
        )));
    }
    Ok(files)
}

/// If `dir` is a Kubernetes volume, returns the hidden folder that has its current files.
fn volume_data(dir: &Path) -> Option<PathBuf> {
    let data = fs::canonicalize(dir.join(fs::read_link(dir.join(VOLUME_LINK)).ok()?)).ok()?;
    (data.parent() == Some(dir) && data.file_name()?.to_str()?.starts_with("..")).then_some(data)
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
    Failure::error(format!("can't sync {}: {why}. Nothing was written. To skip it, use --exclude", path.display()))
}
