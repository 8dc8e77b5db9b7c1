//! Recognizes etcd's data directory, so that a node that replaces etcd on the same volume does not start empty.
//!
//! Only file names are read. etcd's database file cannot be imported from here, because it can lag behind etcd's log.

use std::io;
use std::path::{Path, PathBuf};

use super::{FILE, IdentityError};
use crate::environment::disk::{self, Disk};

/// Name of the subdirectory in which etcd keeps all of its files.
const MEMBER: &str = "member";

/// Explains how to move etcd's keys to mökv.
pub(super) const HOW_TO_MOVE: &str = "To move the data, start etcd on it again and run `etcdctl snapshot save etcd.db`. \
                                      Then stop etcd, move its data directory away on every member, and on one member \
                                      run `mokv snapshot restore etcd.db --data-dir DIR --name NAME`. To copy the keys \
                                      while etcd runs, use `mokv import --from-etcd`. See docs/replace-etcd.md";

/// Checks that a new node would not start on etcd's data. Writes nothing.
///
/// Only logs a warning if `data_dir` already belongs to a node, or if etcd's data directory is merely beside it.
///
/// # Errors
///
/// Returns [`IdentityError::EtcdData`] if `data_dir`, its parent or one of its subdirectories is etcd's data directory.
pub(crate) async fn check(disk: &dyn Disk, data_dir: &Path) -> Result<(), IdentityError> {
    // Check the parent, because the chart, compose.yaml and the systemd unit use a subdirectory of their volume.
    let parent = disk::parent(data_dir);
    let mut nested = vec![data_dir.to_owned(), parent.to_owned()];
    nested.extend(entries(disk, data_dir).await);
    let is_new = !nested.contains(&data_dir.join(FILE));
    let found = match first_of_etcd(disk, nested).await {
        Some(found) if is_new => return Err(IdentityError::EtcdData(found)),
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
