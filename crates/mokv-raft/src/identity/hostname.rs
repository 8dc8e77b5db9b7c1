//! Keeps a node from starting empty after its machine's hostname has changed.
//!
//! An ordinary user's default data directory is named after the node, and the node after its host. The directory of an
//! earlier hostname looks like that of any other node, for example in a home directory that several machines share. So
//! the node does not pick one, and the operator decides.

use std::path::Path;

use mokv_base::environment::disk::{self, Disk};

use super::error::IdentityError;
use super::{FILE, Identity, file};

/// Checks the data directory of a node that has no other name than `hostname`. Writes nothing.
///
/// # Errors
///
/// Fails if `data_dir` is named after the host and holds no node, while a directory beside it holds a cluster member and
/// is named after that member.
pub async fn check(disk: &dyn Disk, data_dir: &Path, hostname: &str) -> Result<(), IdentityError> {
    let is_used = disk.list(data_dir).await.is_ok_and(|names| names.iter().any(|name| name == FILE));
    if is_used || !data_dir.ends_with(hostname) {
        return Ok(());
    }
    let parent = disk::parent(data_dir);
    for name in disk.list(parent).await.unwrap_or_default() {
        let other = parent.join(&name);
        let identity = disk::read(disk, &other.join(FILE)).await.ok().and_then(|bytes| file::decode(&bytes).ok());
        if identity.is_some_and(|identity| identity.cluster_id.is_some() && is_named_after(&name, &identity)) {
            return Err(IdentityError::OtherHostname { other, hostname: hostname.to_owned() });
        }
    }
    Ok(())
}

/// Returns whether the directory `dir` has its node's name, which is not true of a directory that was moved aside. The
/// node may have added a suffix to its name after a name conflict.
fn is_named_after(dir: &str, node: &Identity) -> bool {
    node.name.strip_prefix(dir).is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('-'))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_base::environment::runtime::{DiskTasks, Tasks};

    use super::*;
    use crate::identity::DataDir;

    /// Returns a disk with one cluster member for each pair of directory and node name.
    async fn disk_with(members: &[(&str, &str)]) -> SimDisk {
        let (disk, tasks) = (SimDisk::default(), Tasks::new(1, DiskTasks::Inline));
        for (dir, name) in members {
            let data_dir = DataDir::open(&tasks, Arc::new(disk.clone()), Path::new("/state").join(dir), name).await;
            data_dir.expect("a new node").set_cluster_id("c").await.expect("a cluster");
        }
        disk
    }

    #[tokio::test]
    async fn a_new_hostname_is_refused_beside_the_data_of_another() {
        for name in ["old", "old-01234567"] {
            let refused = check(&disk_with(&[("old", name)]).await, Path::new("/state/new"), "new").await;
            let why = refused.expect_err("it would start empty").to_string();
            assert!(why.contains("--data-dir /state/old") && why.contains("--node-name new"), "{why}");
        }
    }

    #[tokio::test]
    async fn other_starts_are_accepted() {
        for (members, data_dir) in [
            (&[][..], "/state/new"),
            (&[("new.old", "new")], "/state/new"),
            (&[("old", "old"), ("new", "new")], "/state/new"),
            (&[("old", "old")], "/state/chosen"),
        ] {
            let checked = check(&disk_with(members).await, Path::new(data_dir), "new").await;
            assert!(checked.is_ok(), "{members:?}, {data_dir}: {checked:?}");
        }
    }
}
