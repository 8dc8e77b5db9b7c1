//! The storage interface for backups. A backup consists of named objects that are written once and never modified.

pub(crate) mod bucket;
pub(crate) mod closed;
pub(crate) mod http;
pub(crate) mod listing;
pub(crate) mod marker;
pub mod place;
mod response;
pub(crate) mod sealed;

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use mokv_base::environment::disk::{self, Disk};
use mokv_base::environment::runtime::Tasks;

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

/// An object in a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listed {
    /// Name of the object within its folder.
    pub name: String,
    /// Size of the object in bytes, if the listing includes it.
    pub size: Option<u64>,
    /// Unix time in milliseconds at which the object was written, if the target has a clock of its own.
    pub modified_ms: Option<u64>,
}

/// The contents of an object, and how they were encrypted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Object {
    /// The object is encrypted with the current key, or is unencrypted and no key is configured.
    Current(Bytes),
    /// The object is encrypted with an older key from `backup.key`.
    UnderOlderKey(Bytes),
    /// The object is unencrypted although a key is set. Anyone who can write to the target could have made it.
    Unencrypted(Bytes),
    /// The object is damaged, or its key is gone. The two cannot be told apart. Contains the error message.
    Undecryptable(&'static str),
}

/// Fingerprints of a target's encryption keys, used to notice that the keys have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyIds {
    /// Fingerprint of the key that encrypts new objects.
    pub current: u64,
    /// Fingerprint of all keys together.
    pub all: u64,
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

    /// Like [`Target::list`], but returns only the first `limit` objects.
    fn page<'a>(&'a self, folder: &'a str, after: &'a str, limit: usize) -> TargetFuture<'a, Vec<Listed>> {
        Box::pin(async move { Ok(listed(self.list(folder, after).await?.into_iter().take(limit))) })
    }

    /// Like [`Target::get`], but also tells how the object was encrypted.
    fn read<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Object> {
        Box::pin(async move { self.get(name).await.map(Object::Current) })
    }

    /// Deletes many objects, in any order.
    fn delete_all<'a>(&'a self, names: &'a [String]) -> TargetFuture<'a, ()> {
        Box::pin(async move {
            for name in names {
                self.delete(name).await?;
            }
            Ok(())
        })
    }

    /// Returns the fingerprints of the encryption keys, or `None` if no key is set.
    fn key_ids(&self) -> TargetFuture<'_, Option<KeyIds>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns whether the target is a directory. An empty directory may be the mount point of a missing share.
    fn is_directory(&self) -> bool {
        false
    }

    /// If this target is a single cluster's folder, returns the backup location that contains it.
    fn parent(&self) -> Option<Arc<dyn Target>> {
        None
    }
}

fn listed(names: impl IntoIterator<Item = String>) -> Vec<Listed> {
    names.into_iter().map(|name| Listed { name, ..Listed::default() }).collect()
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

    fn names<'a>(&'a self, folder: &'a str, after: &str, limit: usize) -> TargetFuture<'a, Vec<String>> {
        let (after, is_root) = (after.to_owned(), folder.is_empty());
        self.run(folder, move |disk, path| async move {
            match disk.list_after(&path, &after, limit).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                // Another program's file may have the name of a backup folder.
                Err(error) if error.kind() == io::ErrorKind::NotADirectory && !is_root => Ok(Vec::new()),
                names => names,
            }
        })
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
        self.names(folder, after, usize::MAX)
    }

    fn page<'a>(&'a self, folder: &'a str, after: &'a str, limit: usize) -> TargetFuture<'a, Vec<Listed>> {
        Box::pin(async move { self.names(folder, after, limit).await.map(listed) })
    }

    fn is_directory(&self) -> bool {
        true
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
            let written = disk::write_atomically(&*disk, &path, &bytes).await;
            if written.is_err() {
                // Delete the partial file to free space. If that fails too, the retention task deletes it later.
                drop(disk.remove(&disk::unfinished(&path)).await);
            }
            written
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> TargetFuture<'a, ()> {
        self.run(name, |disk, path| async move { disk::remove_if_present(&*disk, &path).await })
    }
}

#[cfg(test)]
mod tests {
    use mokv_base::environment::disk::crash_points::CrashPoints;
    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_base::environment::runtime::DiskTasks;

    use super::*;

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
