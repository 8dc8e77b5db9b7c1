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
pub(super) const HOW_TO_MOVE: &str = "To move the keys, start etcd on this data again, start mökv with an empty \
                                      data-dir, and run `mokv import --from-etcd ETCD_HOST:2379`. See docs/etcd.md";

/// Checks that a new node would not start on etcd's data. Writes nothing.
///
/// Only logs a warning if the data directory already belongs to a node, or if etcd's data is beside it.
///
/// # Errors
///
/// Returns [`IdentityError::EtcdData`] if `data_dir` or one of its subdirectories holds etcd's data.
pub(crate) async fn check(disk: &dyn Disk, data_dir: &Path) -> Result<(), IdentityError> {
    // Ignore read errors here. They are reported later, when the data directory is opened.
    let names = disk.list(data_dir).await.unwrap_or_default();
    // Look into subdirectories, because etcd's default is NAME.etcd, and Debian's is /var/lib/etcd/default.
    let mut inside = vec![data_dir.to_owned(), data_dir.join(MEMBER)];
    inside.extend(names.iter().map(|name| data_dir.join(name).join(MEMBER)));
    let found = match first_member_dir(disk, inside).await {
        Some(found) if !names.iter().any(|name| name == FILE) => return Err(IdentityError::EtcdData(found)),
        Some(found) => Some(found),
        None => first_member_dir(disk, data_dir.parent().map(|volume| volume.join(MEMBER))).await,
    };
    if let Some(found) = found {
        tracing::warn!("{} holds etcd's data, which this node does not serve. {HOW_TO_MOVE}", found.display());
    }
    Ok(())
}

/// Returns the first of `dirs` that is etcd's `member` directory.
async fn first_member_dir(disk: &dyn Disk, dirs: impl IntoIterator<Item = PathBuf>) -> Option<PathBuf> {
    for dir in dirs {
        let is_member_dir = match disk.list(&dir).await {
            Ok(names) => {
                // `wal` is missing if etcd ran with --wal-dir.
                let has = |wanted: &str| names.iter().any(|name| name == wanted);
                has("snap") && (has("wal") || dir.ends_with(MEMBER))
            }
            // etcd lets only its own user read this directory, so its name in the parent has to suffice.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && dir.ends_with(MEMBER) => {
                let siblings = disk.list(disk::parent(&dir)).await;
                siblings.is_ok_and(|names| names.iter().any(|name| name == MEMBER))
            }
            Err(_) => false,
        };
        if is_member_dir {
            return Some(dir);
        }
    }
    None
}
