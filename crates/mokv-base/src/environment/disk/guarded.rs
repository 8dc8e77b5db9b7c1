//! A disk that refuses changes once the lock of its directory has been released.
//!
//! Disk tasks run on threads that cannot be aborted. Without this guard, a thread of a stopped node could delete or
//! replace a file of the next process that uses the directory.

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use tokio::sync::RwLock;

use super::{Disk, DiskFuture, File, FreeSpace, Lock, OpenMode};

/// Holds a directory's lock, or `None` once the lock is released. Each disk change holds a read guard on this `RwLock`,
/// so the directory stays locked until the change has finished.
type Slot = RwLock<Option<Box<dyn Lock>>>;

/// The reason why a [`LockedDir::disk`] refused a change.
#[derive(Debug, thiserror::Error)]
#[error("the node has stopped and released its data directory")]
struct Released;

/// Returns whether a change was refused because the directory's lock has been released.
pub fn is_released(error: &io::Error) -> bool {
    error.get_ref().is_some_and(<dyn std::error::Error + Send + Sync>::is::<Released>)
}

/// A directory's lock. Dropping it releases the lock as soon as the changes in progress have finished.
pub struct LockedDir {
    slot: Arc<Slot>,
    disk: Arc<dyn Disk>,
}

impl LockedDir {
    pub fn new(disk: Arc<dyn Disk>, lock: Box<dyn Lock>) -> Self {
        let slot = Arc::new(RwLock::new(Some(lock)));
        Self { disk: Arc::new(Guarded { inner: disk, slot: Arc::downgrade(&slot) }), slot }
    }

    /// Returns a disk that allows changes only while the lock is held. Reads and syncs are always allowed.
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    /// Refuses new changes, waits for those in progress, and releases the lock.
    pub async fn release(&self) {
        drop(self.slot.write().await.take());
    }
}

/// Wraps a disk or a file, and allows changes only while `slot` holds the directory's lock.
struct Guarded<T: ?Sized> {
    inner: Arc<T>,
    slot: Weak<Slot>,
}

impl<T: ?Sized + Send + Sync> Guarded<T> {
    /// Runs `change` and keeps the lock held until it has finished. Fails if the lock is released or being released.
    fn change<'a, R: 'a>(&'a self, change: impl FnOnce() -> DiskFuture<'a, R> + Send + 'a) -> DiskFuture<'a, R> {
        Box::pin(async move {
            let held = self.slot.upgrade().and_then(|slot| slot.try_read_owned().ok());
            let _held = held.filter(|lock| lock.is_some()).ok_or_else(|| io::Error::other(Released))?;
            change().await
        })
    }
}

impl Disk for Guarded<dyn Disk> {
    fn create_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()> {
        self.change(|| self.inner.create_dir(dir))
    }

    fn list<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, Vec<String>> {
        self.inner.list(dir)
    }

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Arc<dyn File>> {
        Box::pin(async move {
            let inner = match mode {
                OpenMode::CreateNew => self.change(move || self.inner.open(path, mode)).await?,
                OpenMode::Read | OpenMode::ReadWrite => self.inner.open(path, mode).await?,
            };
            Ok(Arc::new(Guarded { inner, slot: self.slot.clone() }) as Arc<dyn File>)
        })
    }

    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()> {
        self.change(|| self.inner.rename(from, to))
    }

    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.change(|| self.inner.remove(path))
    }

    /// Unlinks the file while the directory's lock is held. The returned job frees the file's space and needs no lock,
    /// because the next process cannot see an unlinked file.
    fn unlink_large<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, FreeSpace> {
        self.change(|| self.inner.unlink_large(path))
    }

    fn sync_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()> {
        self.inner.sync_dir(dir)
    }

    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn Lock>> {
        self.change(|| self.inner.lock(path))
    }
}

impl File for Guarded<dyn File> {
    fn size(&self) -> DiskFuture<'_, u64> {
        self.inner.size()
    }

    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>> {
        self.inner.read_at(offset, len)
    }

    fn write_at<'a>(&'a self, offset: u64, data: &'a [u8]) -> DiskFuture<'a, ()> {
        self.change(move || self.inner.write_at(offset, data))
    }

    fn set_size(&self, size: u64) -> DiskFuture<'_, ()> {
        self.change(move || self.inner.set_size(size))
    }

    fn reserve(&self, size: u64) -> DiskFuture<'_, ()> {
        self.change(move || self.inner.reserve(size))
    }

    fn sync(&self) -> DiskFuture<'_, ()> {
        self.inner.sync()
    }

    fn evict(&self, len: u64) {
        self.inner.evict(len);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;

    use super::*;
    use crate::environment::disk::OsDisk;
    use crate::environment::disk::sim::SimDisk;

    const LOCK: &str = "/data/LOCK";
    const FILE: &str = "/data/file";

    /// Returns a disk with a locked directory, and a file in it that was opened under the lock.
    async fn locked() -> (SimDisk, LockedDir, Arc<dyn File>) {
        let disk = SimDisk::default();
        disk.create_dir(Path::new("/data")).await.expect("a directory");
        let dir = LockedDir::new(Arc::new(disk.clone()), disk.lock(Path::new(LOCK)).await.expect("the lock"));
        let file = dir.disk().open(Path::new(FILE), OpenMode::CreateNew).await.expect("a file");
        file.write_at(0, b"kept").await.expect("a write");
        (disk, dir, file)
    }

    #[tokio::test]
    async fn nothing_changes_after_the_release() {
        let (_, dir, file) = locked().await;
        let (disk, path, other) = (dir.disk(), Path::new(FILE), Path::new("/data/other"));
        dir.release().await;
        let changes = [
            disk.create_dir(other).await,
            disk.open(other, OpenMode::CreateNew).await.map(drop),
            disk.rename(path, other).await,
            disk.remove(path).await,
            disk.remove_large(path).await,
            file.write_at(0, b"late").await,
            file.set_size(0).await,
            file.reserve(100).await,
        ];
        assert_eq!(changes.map(|change| change.is_err_and(|error| is_released(&error))), [true; 8]);
        assert_eq!(crate::environment::disk::read(&*disk, path).await.expect("a read"), b"kept");
    }

    #[tokio::test]
    async fn the_release_does_not_wait_until_a_removed_file_is_freed() {
        const SIZE: u64 = 4 << 20;
        let root = tempfile::tempdir().expect("a directory");
        let dir = LockedDir::new(Arc::new(OsDisk), OsDisk.lock(&root.path().join("LOCK")).await.expect("the lock"));
        let (disk, path) = (dir.disk(), root.path().join("file"));
        let file = disk.open(&path, OpenMode::CreateNew).await.expect("a file");
        file.set_size(SIZE).await.expect("room");
        let free_space = disk.unlink_large(&path).await.expect("a removal");
        dir.release().await;
        assert_eq!(file.size().await.expect("a size"), SIZE);
        free_space();
        assert_eq!(file.size().await.expect("a size"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_release_waits_for_a_change_in_progress() {
        let (disk, dir, file) = locked().await;
        disk.stall_growth(true);
        let (mut growing, mut releasing) = (file.set_size(100), pin!(dir.release()));
        assert!(poll!(&mut growing).is_pending());
        assert!(poll!(&mut releasing).is_pending());
        assert!(disk.lock(Path::new(LOCK)).await.is_err());
        assert!(file.write_at(0, b"late").await.is_err_and(|error| is_released(&error)));
        disk.stall_growth(false);
        growing.await.expect("the change that had begun");
        releasing.await;
        assert!(disk.lock(Path::new(LOCK)).await.is_ok());
    }
}
