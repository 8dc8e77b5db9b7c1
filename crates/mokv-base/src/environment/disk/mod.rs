//! File system abstraction for all of the server's persistent data.
//!
//! [`OsDisk`] is the production implementation. The simulator implements the same traits and injects lost writes, torn
//! writes and sync failures.
//!
//! # Contract
//!
//! - File contents are durable after [`File::sync`], and directory entries after [`Disk::sync_dir`]. Before that, a
//!   crash may preserve any subset of the changes, in units of 512-byte sectors.
//! - After a failed sync, the state of unsynced data is unknown, even if a retry succeeds. The caller must stop the
//!   process.
//! - The futures returned by [`OsDisk`] block the polling thread. Only await them in tasks started with
//!   [`Tasks::spawn_disk`](crate::environment::runtime::Tasks::spawn_disk), which get a dedicated thread in production.

use crate::environment::mutants::mutant;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

pub mod crash_points;
pub mod guarded;
pub mod os;
pub mod sim;

pub use os::OsDisk;

/// The boxed future returned by disk operations.
pub type DiskFuture<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// A job that frees the disk space of an unlinked file. It may block for a long time.
pub type FreeSpace = Box<dyn FnOnce() + Send>;

/// The access mode for opening a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Creates a new file. Fails with [`io::ErrorKind::AlreadyExists`] if the file exists.
    CreateNew,
}

/// File system operations on paths and directories.
pub trait Disk: Send + Sync + 'static {
    /// Creates a directory and any missing parents, and syncs them to disk. Succeeds if the directory already exists.
    fn create_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()>;

    /// Returns the sorted names of the entries in `dir`.
    fn list<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, Vec<String>>;

    /// Like [`Disk::list`], but returns only the first `limit` names that sort after `after`.
    fn list_after<'a>(&'a self, dir: &'a Path, after: &'a str, limit: usize) -> DiskFuture<'a, Vec<String>> {
        Box::pin(async move {
            Ok(self.list(dir).await?.into_iter().filter(|name| name.as_str() > after).take(limit).collect())
        })
    }

    /// Opens or creates a file. A new file is not durable until [`Disk::sync_dir`] is called.
    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Arc<dyn File>>;

    /// Renames a file within its directory, replacing any existing file at `to`. Call [`Disk::sync_dir`] to make the
    /// rename durable.
    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()>;

    /// Removes a file. Call [`Disk::sync_dir`] to make the removal durable.
    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// Like [`Disk::remove`], but frees the space gradually, so that other writes to the disk are not blocked. The file
    /// must not be open for writing.
    fn remove_large<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move {
            let free_space = self.unlink_large(path).await?;
            free_space();
            Ok(())
        })
    }

    /// Unlinks a file, and returns the job that frees its space. This is the first half of [`Disk::remove_large`].
    fn unlink_large<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, FreeSpace> {
        Box::pin(async move { self.remove(path).await.map(|()| Box::new(|| ()) as FreeSpace) })
    }

    /// Syncs a directory, making file creations, renames and removals in it durable.
    fn sync_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()>;

    /// Takes an exclusive lock on a file, creating the file if needed. The lock is released when the guard is dropped
    /// or the process exits.
    ///
    /// Fails immediately with [`io::ErrorKind::WouldBlock`] if another process holds the lock.
    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn Lock>>;
}

/// An open file. All reads and writes take an explicit offset.
pub trait File: Send + Sync + 'static {
    /// Returns the file size in bytes.
    fn size(&self) -> DiskFuture<'_, u64>;

    /// Reads exactly `len` bytes, or fails with [`io::ErrorKind::UnexpectedEof`].
    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>>;

    /// Writes all of `data`, extending the file where needed.
    fn write_at<'a>(&'a self, offset: u64, data: &'a [u8]) -> DiskFuture<'a, ()>;

    /// Truncates or zero-extends the file to `size` bytes.
    ///
    /// The new space is allocated on disk, so later writes within `size` need no new blocks. Fails with
    /// [`io::ErrorKind::StorageFull`] if the disk is full.
    fn set_size(&self, size: u64) -> DiskFuture<'_, ()>;

    /// Extends the file like [`File::set_size`], but may allocate the space without filling it with zeros. The drawback
    /// is that the first sync of newly written space is slower.
    fn reserve(&self, size: u64) -> DiskFuture<'_, ()> {
        self.set_size(size)
    }

    /// Flushes the file's contents and size to disk (`fdatasync`).
    fn sync(&self) -> DiskFuture<'_, ()>;

    /// Asks the operating system to drop the first `len` bytes of the file from its page cache. Unsynced data stays
    /// cached.
    fn evict(&self, _len: u64) {}
}

/// A guard that releases a file lock when dropped.
pub trait Lock: Send + Sync + 'static {}

/// Returns the temporary path that [`write_atomically`] uses for `path`. If this file exists at startup, a write was
/// interrupted.
pub fn unfinished(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    name.into()
}

/// Atomically and durably replaces the contents of `path` with `bytes`. Must not be called concurrently for the same
/// path.
///
/// # Errors
///
/// Returns any I/O error. The old contents are preserved, unless the error came from the final directory sync.
pub async fn write_atomically(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let unfinished = unfinished(path);
    remove_if_present(disk, &unfinished).await?;
    let file = disk.open(&unfinished, OpenMode::CreateNew).await?;
    file.write_at(0, bytes).await?;
    if !mutant!(RenameBeforeSync) {
        file.sync().await?;
    }
    disk.rename(&unfinished, path).await?;
    disk.sync_dir(parent(path)).await
}

/// Reads the entire contents of a file.
///
/// # Errors
///
/// Returns any I/O error, including [`io::ErrorKind::NotFound`] if the file does not exist.
pub async fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read).await?;
    let size = file.size().await?;
    file.read_at(0, usize::try_from(size).map_err(io::Error::other)?).await
}

/// Removes a file if it exists. Call [`Disk::sync_dir`] to make the removal durable.
///
/// # Errors
///
/// Returns any I/O error other than [`io::ErrorKind::NotFound`].
pub async fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the parent directory of `path`, or `.` for a bare file name.
pub fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}
