//! The storage interface for backups. A backup consists of named objects that are written once and never modified.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;

use crate::environment::disk::{self, Disk};
use crate::environment::runtime::Tasks;

/// The boxed future returned by [`Target`] methods.
pub type TargetFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, TargetError>> + Send + 'a>>;

/// An error from the directory or bucket that stores a backup.
#[derive(Debug, thiserror::Error)]
#[error("{target}: {problem}")]
pub struct TargetError {
    /// The path or URL of the object.
    pub target: String,
    /// Description of the failure.
    pub problem: String,
    /// True if the operation failed because the object does not exist.
    pub is_missing: bool,
}

/// Storage for backup objects. Object names are paths separated by `/`.
pub trait Target: fmt::Debug + Send + Sync + 'static {
    /// Returns the target's path or URL for use in messages. Must not include credentials.
    fn name(&self) -> String;

    /// Lists the names in `folder` that sort after `after`, in ascending order. Returns an empty list if the folder
    /// does not exist.
    fn list<'a>(&'a self, folder: &'a str, after: &'a str) -> TargetFuture<'a, Vec<String>>;

    /// Lists the top-level folders.
    fn folders(&self) -> TargetFuture<'_, Vec<String>>;

    /// Reads the contents of an object.
    fn get<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Bytes>;

    /// Writes an object. The object is durable once this returns.
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> TargetFuture<'a, ()>;

    /// Deletes an object. Succeeds even if the object does not exist.
    fn delete<'a>(&'a self, name: &'a str) -> TargetFuture<'a, ()>;
}

/// A backup target in a local or network-mounted directory. A hung mount blocks only backup operations.
pub struct Folder {
    tasks: Tasks,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl fmt::Debug for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Folder").field(&self.dir).finish()
    }
}

impl Folder {
    /// Creates a target that stores objects in `dir`. The directory is created on the first write.
    pub fn new(tasks: Tasks, disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self { tasks, disk, dir }
    }

    /// Runs a disk operation on a dedicated thread.
    fn run<'a, T, F>(
        &'a self,
        name: &'a str,
        job: impl FnOnce(Arc<dyn Disk>, PathBuf) -> F + Send + 'a,
    ) -> TargetFuture<'a, T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send + 'static,
    {
        let path = self.dir.join(name);
        Box::pin(async move {
            let done = self.tasks.run_disk("backup", job(self.disk.clone(), path.clone())).await;
            done.map_err(|error| TargetError {
                target: path.display().to_string(),
                problem: error.to_string(),
                is_missing: error.kind() == io::ErrorKind::NotFound,
            })
        })
    }
}

impl Target for Folder {
    fn name(&self) -> String {
        self.dir.display().to_string()
    }

    fn list<'a>(&'a self, folder: &'a str, after: &'a str) -> TargetFuture<'a, Vec<String>> {
        let after = after.to_owned();
        self.run(folder, |disk, path| async move {
            let mut names = match disk.list(&path).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                names => names?,
            };
            names.retain(|name| *name > after);
            Ok(names)
        })
    }

    fn folders(&self) -> TargetFuture<'_, Vec<String>> {
        self.list("", "")
    }

    fn get<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Bytes> {
        self.run(name, |disk, path| async move { disk::read(&*disk, &path).await.map(Bytes::from) })
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> TargetFuture<'a, ()> {
        self.run(name, |disk, path| async move {
            disk.create_dir(disk::parent(&path)).await?;
            disk::write_atomically(&*disk, &path, &bytes).await
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> TargetFuture<'a, ()> {
        self.run(name, |disk, path| async move { disk::remove_if_present(&*disk, &path).await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::disk::crash_points::CrashPoints;
    use crate::environment::disk::sim::SimDisk;
    use crate::environment::runtime::DiskTasks;

    fn folder(disk: SimDisk) -> Folder {
        Folder::new(Tasks::new(1, DiskTasks::Inline), Arc::new(disk), "/backup".into())
    }

    #[tokio::test]
    async fn put_is_atomic_and_durable_across_power_loss() {
        let names = ["c/log/1", "c/log/2"];
        let disk = SimDisk::default();
        disk.record();
        let target = folder(disk.clone());
        let mut stored = Vec::new();
        for name in names {
            target.put(name, Bytes::from(vec![7; 700])).await.expect("put");
            stored.push(disk.calls());
        }
        let mut points = CrashPoints::new(1);
        for (calls, image) in disk.recorded().into_iter().enumerate() {
            for left in points.crashes(&image) {
                let target = folder(left);
                let listed = target.list("c/log", "").await.expect("names");
                for (name, stored) in names.iter().zip(&stored) {
                    let is_there = listed.iter().any(|found| name.ends_with(&format!("/{found}")));
                    assert!(
                        is_there || calls < *stored,
                        "{name} was stored after {stored} calls, and is gone after {calls}"
                    );
                    if is_there {
                        assert_eq!(target.get(name).await.expect("an object"), vec![7; 700], "after {calls} calls");
                    }
                }
            }
        }
    }
}
