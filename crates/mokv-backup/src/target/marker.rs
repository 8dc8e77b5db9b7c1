//! Markers tell a backup directory from the empty mount point of a share that is not mounted.
//!
//! A marker is a top-level folder with a random name. A cluster marks a directory when it first uses it, and remembers
//! the marker in its replicated state. From then on, only `mokv backup init` makes it accept a directory without one.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal::BackupRecord;
use rand::Rng;

use crate::BackupError;
use crate::format::names::is_cluster_id;
use crate::target::{Target, TargetError};

/// Name prefixes of the marker folders that `mokv backup init` and the cluster create.
const BY_OPERATOR: &str = ".mokv-init-";
const BY_CLUSTER: &str = ".mokv-backup-";

/// The folder in which `mokv backup verify` tests its permissions.
pub(crate) const CHECK_FOLDER: &str = "check";

/// Maximum length of each list in a cluster's record.
const REMEMBERED_MAX: usize = 32;

const EXPLANATION: &str =
    "This folder marks the location of a mökv backup. Keep it, and copy it along with the backup.\n";

/// Confirms that `target` is the right place for backups, even though it may be empty. Existing backups stay as they are.
///
/// A cluster whose backup directory has lost its marker then resumes its uploads. A new cluster with `restore-from`
/// starts empty if there is no backup.
///
/// # Errors
///
/// Returns [`BackupError::Target`] if the marker cannot be written.
pub async fn init(tasks: &Tasks, target: &dyn Target) -> Result<(), BackupError> {
    Ok(write(tasks, target, BY_OPERATOR).await?)
}

async fn write(tasks: &Tasks, target: &dyn Target, prefix: &str) -> Result<(), TargetError> {
    let path = format!("{prefix}{:016x}/README", tasks.rng().next_u64());
    target.put(&path, Bytes::from_static(EXPLANATION.as_bytes())).await
}

fn is_marker(folder: &str) -> bool {
    folder.starts_with(BY_OPERATOR) || folder.starts_with(BY_CLUSTER)
}

/// Returns whether a new cluster may start empty, given the top-level `folders` of a location that has no backup.
/// If `is_doubtful` is set, the location must have the marker that `mokv backup init` writes.
pub(crate) fn is_first_installation(folders: &[String], is_doubtful: bool) -> bool {
    let is_ours = |folder: &String| is_marker(folder) || is_cluster_id(folder) || folder == CHECK_FOLDER;
    folders.iter().any(|folder| folder.starts_with(BY_OPERATOR)) || (!is_doubtful && folders.iter().all(is_ours))
}

/// Returns the path of the directory `target` in a normalized form, for example without a trailing slash.
pub(crate) fn recorded_path(target: &dyn Target) -> String {
    Path::new(&target.name()).components().collect::<PathBuf>().display().to_string()
}

/// Checks that the directory `target` has an acceptable marker, and adds the marker to `record`. A directory that the
/// cluster has never used gets a new marker.
pub(crate) async fn confirm(tasks: &Tasks, target: &dyn Target, record: &mut BackupRecord) -> Result<(), BackupError> {
    let path = recorded_path(target);
    if adopt(record, &path, target.folders().await?) {
        return Ok(());
    }
    if !record.directories.contains(&path) || mutant!(BackupOnLocalDisk) {
        write(tasks, target, BY_CLUSTER).await?;
        if adopt(record, &path, target.folders().await?) {
            return Ok(());
        }
    }
    Err(BackupError::Unmarked(path))
}

/// Returns whether `folders` include the cluster's current marker or a new one. A new marker replaces the current one
/// in `record`.
fn adopt(record: &mut BackupRecord, path: &str, mut folders: Vec<String>) -> bool {
    folders.retain(|folder| is_marker(folder) && !record.former_markers.contains(folder));
    if folders.is_empty() {
        return false;
    }
    if !folders.iter().any(|marker| record.markers.contains(marker)) {
        folders.truncate(REMEMBERED_MAX);
        record.former_markers.splice(..0, std::mem::replace(&mut record.markers, folders));
        record.former_markers.truncate(REMEMBERED_MAX);
    }
    if !record.directories.iter().any(|known| known == path) {
        record.directories.insert(0, path.to_owned());
        record.directories.truncate(REMEMBERED_MAX);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folders(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_directory_that_was_left_is_not_used_again() {
        let mut record = BackupRecord::default();
        let mut takes = |names| adopt(&mut record, "/mnt", folders(names));
        assert!(takes(&[".mokv-backup-local"]), "the cluster started before the share was mounted");
        assert!(!takes(&["lost+found"]), "the share is mounted, and has no marker");
        assert!(takes(&[".mokv-init-share"]));
        assert!(!takes(&[".mokv-backup-local"]), "the share is away");
        assert!(takes(&[".mokv-init-share"]));
    }

    #[test]
    fn only_an_operator_can_declare_a_directory_new() {
        let kinds = |names| [true, false].map(|is_directory| is_first_installation(&folders(names), is_directory));
        assert_eq!(kinds(&[]), [false, true]);
        assert_eq!(kinds(&[".mokv-backup-1", "check"]), [false, true]);
        assert_eq!(kinds(&["prod"]), [false, false], "the URL may lack its last part");
        assert_eq!(kinds(&[".mokv-init-1", "prod"]), [true, true]);
    }
}
