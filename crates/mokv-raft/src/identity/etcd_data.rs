//! Recognizes etcd's data directory, so that a node that replaces etcd on the same volume does not start empty.
//! Also keeps etcd from starting empty on mökv's directory.
//!
//! This module looks only at file names. It does not import etcd's database file, because that file can lag behind
//! etcd's log.

use std::io;
use std::path::{Path, PathBuf};

use mokv_base::environment::disk::{self, Disk, OpenMode};
use mokv_base::problems::{self, Problem};

use super::error::{HOW_TO_MOVE, IdentityError};
use super::{DataDir, FILE, RESTORING, file};

/// Name of the subdirectory in which etcd keeps all of its files.
pub(super) const MEMBER: &str = "member";

/// Checks that a new node would not start on etcd's data, or beside restored data. Writes nothing.
///
/// Two cases only log a warning: etcd's data is in a sibling directory, or an existing node has it in a parent or
/// subdirectory.
///
/// # Errors
///
/// Fails for a new node if `data_dir`, its parent or one of its subdirectories holds etcd's data or restored data. Fails
/// for any node if `data_dir` holds both etcd's data and its own.
pub async fn check(disk: &dyn Disk, data_dir: &Path) -> Result<(), IdentityError> {
    // Check the parent, because the chart, compose.yaml and the systemd unit use a subdirectory of their volume.
    let parent = disk::parent(data_dir);
    let mut nested = vec![data_dir.to_owned(), parent.to_owned()];
    nested.extend(entries(disk, data_dir).await);
    let is_new = !nested.contains(&data_dir.join(FILE));
    if is_new {
        check_none_restored_nearby(disk, data_dir).await?;
    }
    let found = match first_of_etcd(disk, nested).await {
        Some(found) if is_new => return Err(IdentityError::EtcdData(found)),
        Some(found) if found == data_dir => return Err(IdentityError::BothKinds(found)),
        Some(found) => Some(found),
        None => {
            let mut beside = entries(disk, parent).await;
            beside.retain(|dir| has_default_name(dir));
            first_of_etcd(disk, beside).await
        }
    };
    if let Some(found) = found {
        tracing::warn!("{} holds etcd's data, which this node does not serve. {HOW_TO_MOVE}", found.display());
    }
    Ok(())
}

impl DataDir {
    /// Prevents etcd from starting on this data directory, by creating an empty file in place of its `member`
    /// directory.
    pub async fn keep_etcd_out(&self) {
        let (disk, dir) = (self.disk(), self.path().to_owned());
        let creating = self.inner.tasks.run_disk("identity", async move {
            disk.open(&dir.join(MEMBER), OpenMode::CreateNew).await?;
            disk.sync_dir(&dir).await
        });
        if let Some(error) = creating.await.err().filter(|error| error.kind() != io::ErrorKind::AlreadyExists) {
            problems::report(
                Problem::Disk,
                format_args!(
                    "cannot create the file `{MEMBER}`, so etcd would start empty on this data directory: {error}"
                ),
            );
        }
    }
}

/// Checks that no snapshot was restored into the parent or a subdirectory of `data_dir`.
///
/// # Errors
///
/// Returns [`IdentityError::RestoredNearby`].
pub async fn check_none_restored_nearby(disk: &dyn Disk, data_dir: &Path) -> Result<(), IdentityError> {
    let parent = Some(disk::parent(data_dir).to_owned()).filter(|parent| parent != data_dir);
    for dir in parent.into_iter().chain(entries(disk, data_dir).await) {
        if is_restored(disk, &dir).await {
            return Err(IdentityError::RestoredNearby { restored: dir, empty: data_dir.to_owned() });
        }
    }
    Ok(())
}

/// Returns whether a snapshot was restored into `dir`, or is being restored.
async fn is_restored(disk: &dyn Disk, dir: &Path) -> bool {
    if let Ok(bytes) = disk::read(disk, &dir.join(FILE)).await {
        return file::decode(&bytes).is_ok_and(|identity| identity.origin.is_some());
    }
    // Fall back to checking file names, because the identity file is missing during a restore, and is unreadable if the
    // restore ran as root.
    let paths = entries(disk, dir).await;
    let has = |name| paths.contains(&dir.join(name));
    has(MEMBER) && (has(RESTORING) || has(FILE))
}

/// Returns the paths in `dir`. Ignores read errors, which are reported when the data directory is opened.
async fn entries(disk: &dyn Disk, dir: &Path) -> Vec<PathBuf> {
    disk.list(dir).await.unwrap_or_default().iter().map(|name| dir.join(name)).collect()
}

/// Returns whether `dir` has the name that etcd (`NAME.etcd`) or its Debian package (`default`) gives to a data directory.
fn has_default_name(dir: &Path) -> bool {
    dir.extension().is_some_and(|extension| extension == "etcd") || dir.ends_with("default")
}

/// Returns the first of `dirs` that is etcd's data directory.
async fn first_of_etcd(disk: &dyn Disk, dirs: Vec<PathBuf>) -> Option<PathBuf> {
    // etcd lets only its own user read its directories. For an unreadable directory, the name has to suffice.
    let is_denied = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    for dir in dirs {
        let is_of_etcd = match disk.list(&dir).await {
            Ok(names) if names.iter().any(|name| name == MEMBER) => match disk.list(&dir.join(MEMBER)).await {
                Ok(names) => names.iter().any(|name| name == "snap" || name == "wal"),
                Err(error) => is_denied(&error),
            },
            Ok(_) => false,
            Err(error) => is_denied(&error) && has_default_name(&dir),
        };
        if is_of_etcd {
            return Some(dir);
        }
    }
    None
}
