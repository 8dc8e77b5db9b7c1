//! Resets the data directory of a node that has left its cluster, so that it can rejoin as a new node.
//!
//! Kubernetes restarts a container as soon as it exits, even if an operator removed the node on purpose. The new node
//! therefore rejoins automatically only after its pod has been replaced, which changes the pod UID.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_base::environment::disk::{self, Disk};
use mokv_base::environment::runtime::Tasks;

use super::error::IdentityError;
use super::opening::Use;
use super::updates::POD_UID;
use super::{DataDir, LEFT};

impl DataDir {
    /// Deletes the node's data and creates a new identity if the node has left its cluster. Otherwise leaves the
    /// directory unchanged.
    ///
    /// Returns true if the node must wait for an operator to add it, because it is still running in the pod in which it
    /// left.
    ///
    /// # Errors
    ///
    /// Returns an [`IdentityError`] if the reset fails. The node cannot start until a later call completes the reset.
    pub async fn begin_again(
        tasks: &Tasks,
        disk: Arc<dyn Disk>,
        path: PathBuf,
        name: &str,
        pod_uid: Option<&str>,
    ) -> Result<bool, IdentityError> {
        if let Some(marker) = read_marker(tasks, disk.clone(), &path).await? {
            let left_pod = marker.lines().find_map(|line| line.strip_prefix(POD_UID)).map(str::to_owned);
            replace(tasks, disk.clone(), path.clone(), name, left_pod).await?;
        }
        let identity = Self::identity_in(tasks, disk, &path).await?;
        let left_pod = identity.filter(|identity| identity.cluster_id.is_none()).and_then(|identity| identity.left_pod);
        Ok(left_pod.is_some_and(|left_pod| Some(left_pod.as_str()) == pod_uid))
    }
}

/// Reads the marker file that a node writes when it leaves its cluster. Returns `None` if the file does not exist.
async fn read_marker(tasks: &Tasks, disk: Arc<dyn Disk>, dir: &Path) -> Result<Option<String>, IdentityError> {
    let marker = dir.join(LEFT);
    let reading = {
        let marker = marker.clone();
        async move {
            match disk::read(&*disk, &marker).await {
                Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            }
        }
    };
    tasks.run_disk("identity", reading).await.map_err(|source| IdentityError::Io { path: marker, source })
}

async fn replace(
    tasks: &Tasks,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    name: &str,
    left_pod: Option<String>,
) -> Result<(), IdentityError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| IdentityError::Io { path, source }
    };
    let marker = path.join(LEFT);
    let data_dir = DataDir::open_for(Use::BeginAgain, tasks, disk, path, name).await?;
    for emptied in [data_dir.log_dir(), data_dir.snapshot_dir()] {
        let (disk, dir) = (data_dir.disk(), emptied.clone());
        let emptying = tasks.run_disk("identity", async move { remove_files(&*disk, &dir).await });
        emptying.await.map_err(failed(&emptied))?;
    }
    let left = data_dir.identity().node_id;
    // Write the new identity only after deleting the old files. If the process crashes earlier, the next start finishes
    // the deletion.
    data_dir.start_anew_after(left_pod).await?;
    let removing = {
        let (disk, marker) = (data_dir.disk(), marker.clone());
        async move {
            disk::remove_if_present(&*disk, &marker).await?;
            disk.sync_dir(disk::parent(&marker)).await
        }
    };
    tasks.run_disk("identity", removing).await.map_err(failed(&marker))?;
    data_dir.close().await;
    tracing::info!(left, dir = %data_dir.path().display(), "the node has left its cluster; deleted its data to start as a new node");
    Ok(())
}

async fn remove_files(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let names = match disk.list(dir).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names?,
    };
    for name in names {
        disk.remove(&dir.join(name)).await?;
    }
    disk.sync_dir(dir).await
}

#[cfg(test)]
mod tests {
    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_base::environment::runtime::DiskTasks;

    use super::*;

    async fn open(disk: &SimDisk) -> DataDir {
        let tasks = Tasks::new(1, DiskTasks::Inline);
        DataDir::open(&tasks, Arc::new(disk.clone()), "/data".into(), "a").await.expect("it has not left")
    }

    /// Resets the directory if its node has left. Returns true if the new node must wait to be added.
    async fn begin_again(disk: &SimDisk, pod_uid: Option<&str>) -> bool {
        let tasks = Tasks::new(2, DiskTasks::Inline);
        let beginning = DataDir::begin_again(&tasks, Arc::new(disk.clone()), "/data".into(), "a", pod_uid);
        beginning.await.expect("begin again")
    }

    #[tokio::test]
    async fn rejoin_resets_identity_and_deletes_data() {
        let disk = SimDisk::default();
        let data_dir = open(&disk).await;
        let old = data_dir.identity();
        let entries = data_dir.log_dir();
        disk.create_dir(&entries).await.expect("directory");
        disk::write_atomically(&disk, &entries.join("entries"), b"what it had").await.expect("write");
        data_dir.close().await;
        assert!(!begin_again(&disk, None).await);
        let data_dir = open(&disk).await;
        assert_eq!(data_dir.identity().node_id, old.node_id, "it has not left");

        data_dir.note_left(None).await.expect("note");
        data_dir.close().await;
        assert!(!begin_again(&disk, None).await);
        let disk = disk.crash(|_| false);
        let data_dir = open(&disk).await;
        assert_ne!(data_dir.identity().node_id, old.node_id);
        assert_eq!(data_dir.identity().cluster_id, None);
        assert_eq!(disk.list(&entries).await.expect("list"), Vec::<String>::new());
    }

    #[tokio::test]
    async fn rejoin_in_same_pod_waits_for_operator() {
        let disk = SimDisk::default();
        let data_dir = open(&disk).await;
        data_dir.note_left(Some("pod-1")).await.expect("note");
        data_dir.close().await;
        for _ in 0..2 {
            assert!(begin_again(&disk, Some("pod-1")).await, "the container was restarted");
        }
        assert!(!begin_again(&disk, Some("pod-2")).await, "the pod was replaced");
        assert!(!begin_again(&disk, None).await, "the node runs without pod-uid");
        let data_dir = open(&disk).await;
        data_dir.set_cluster_id("c").await.expect("added");
        data_dir.close().await;
        assert!(!begin_again(&disk, Some("pod-1")).await);
    }
}
