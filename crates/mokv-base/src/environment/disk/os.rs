//! The `Disk` implementation for the real file system.
//!
//! File locking and preallocation use rustix. New files and directories are accessible only to their owner, because
//! they contain the data of all users.

// This module implements the disk abstraction, so it is allowed to access files directly.
#![allow(clippy::disallowed_methods)]

use std::collections::BinaryHeap;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::buffer::spare_capacity;
#[cfg(target_os = "linux")]
use rustix::fs::FallocateFlags;
use rustix::fs::FlockOperation;
use rustix::io::{Errno, pread, retry_on_intr};

use super::{Disk, DiskFuture, File, FreeSpace, Lock, OpenMode};

/// Buffer size for zero-filling a file. Large enough to need few system calls without using much memory.
const ZEROS_BYTES: usize = 256 * 1024;

/// Number of bytes to free at a time when deleting a large file. Freeing gigabytes at once can block every sync on the
/// same disk for hundreds of milliseconds.
const FREE_STEP_BYTES: u64 = 1 << 20;

const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// A `Disk` backed by the real file system. Its futures block the polling thread.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsDisk;

impl Disk for OsDisk {
    fn create_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move { create_dir(dir) })
    }

    fn list<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mut names = Vec::new();
            for entry in fs::read_dir(dir)? {
                names.push(entry?.file_name().to_string_lossy().into_owned());
            }
            names.sort();
            Ok(names)
        })
    }

    fn list_after<'a>(&'a self, dir: &'a Path, after: &'a str, limit: usize) -> DiskFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mut names = BinaryHeap::new();
            for entry in fs::read_dir(dir)? {
                let name = entry?.file_name().to_string_lossy().into_owned();
                if name.as_str() > after {
                    names.push(name);
                }
                if names.len() > limit {
                    names.pop();
                }
            }
            Ok(names.into_sorted_vec())
        })
    }

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Arc<dyn File>> {
        Box::pin(async move {
            let mut options = fs::OpenOptions::new();
            options.read(true).write(mode != OpenMode::Read).mode(FILE_MODE);
            options.create_new(mode == OpenMode::CreateNew);
            let file = options.open(path)?;
            if mode == OpenMode::Read {
                lock_for_reading(&file, path)?;
            }
            Ok(Arc::new(OsFile(file)) as Arc<dyn File>)
        })
    }

    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move { fs::rename(from, to).map_err(if_lacking("rename a file")) })
    }

    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move { fs::remove_file(path) })
    }

    fn unlink_large<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, FreeSpace> {
        Box::pin(async move {
            let file = fs::OpenOptions::new().write(true).open(path);
            fs::remove_file(path)?;
            let dir = super::parent(path).to_owned();
            // If this fails, the kernel frees the remaining space when the file is closed.
            Ok(Box::new(move || drop(file.and_then(|file| free_in_steps(&file, &dir)))) as FreeSpace)
        })
    }

    fn sync_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move { sync_dir(dir) })
    }

    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn Lock>> {
        Box::pin(async move { Ok(Box::new(OsLock::take(path)?) as Box<dyn Lock>) })
    }
}

/// Returns `true` if `path` is on an in-memory file system such as tmpfs. Returns `false` if the type cannot be
/// determined.
pub fn is_in_memory(path: &Path) -> bool {
    #[cfg(target_os = "linux")]
    {
        /// The `TMPFS_MAGIC` and `RAMFS_MAGIC` constants from `linux/magic.h`.
        const IN_MEMORY: [u64; 2] = [0x0102_1994, 0x8584_58f6];
        rustix::fs::statfs(path).is_ok_and(|found| IN_MEMORY.contains(&(found.f_type as u64 & 0xffff_ffff)))
    }
    #[cfg(not(target_os = "linux"))]
    {
        let _ = path;
        false
    }
}

/// Returns a function that names the file system as the cause if an error means that it can never do `what`. The
/// function leaves other errors as they are.
fn if_lacking(what: &'static str) -> impl Fn(io::Error) -> io::Error {
    const LACKING: [Errno; 5] = [Errno::INVAL, Errno::NOLCK, Errno::NOSYS, Errno::NOTSUP, Errno::OPNOTSUPP];
    move |error| {
        if !Errno::from_io_error(&error).is_some_and(|errno| LACKING.contains(&errno)) {
            return error;
        }
        let advice = "use a directory on a local disk or a block volume, such as one with ext4 or XFS";
        let message =
            format!("the file system cannot {what}, which mökv needs to keep data safe: {advice}. It reports: {error}");
        io::Error::new(io::ErrorKind::Unsupported, message)
    }
}

/// Creates a directory and any missing parents, and syncs them to disk.
fn create_dir(dir: &Path) -> io::Result<()> {
    let parent = super::parent(dir);
    let create = || fs::DirBuilder::new().mode(DIR_MODE).create(dir);
    match create() {
        Ok(()) => sync_dir(parent),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            create_dir(parent)?;
            create()?;
            sync_dir(parent)
        }
        // The directory already exists, but the process that created it may have died before syncing, so sync the
        // parent anyway. Ignore "permission denied", which happens when another user set up the directory for us,
        // and a parent that cannot be synced, such as a read-only image that holds the mount point.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => match sync_dir(parent) {
            Err(error) if !matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) => {
                Err(error)
            }
            _ => Ok(()),
        },
        Err(error) => Err(error),
    }
}

/// Takes a shared lock on `file`, which prevents [`free_in_steps`] from shrinking it while it is being read. Fails if
/// the file was deleted between opening and locking it.
fn lock_for_reading(file: &fs::File, path: &Path) -> io::Result<()> {
    // Ignore locking errors, because some file systems do not support locks. Locking also fails while the file is being
    // deleted, but the next line detects that case.
    rustix::fs::flock(file, FlockOperation::NonBlockingLockShared).ok();
    fs::metadata(path).map(drop)
}

/// Frees the disk space of an unlinked file by truncating it in small steps. `dir` is the file's former directory.
///
/// The file is not truncated if a reader has locked it, or if another hard link points to it.
fn free_in_steps(file: &fs::File, dir: &Path) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.nlink() > 0 || metadata.len() <= FREE_STEP_BYTES {
        return Ok(());
    }
    rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive)?;
    // Make the deletion durable before truncating the file. Otherwise a crash could bring back a truncated file.
    sync_dir(dir)?;
    (0..metadata.len() / FREE_STEP_BYTES).rev().try_for_each(|step| file.set_len(step * FREE_STEP_BYTES))
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all().map_err(if_lacking("sync a directory"))
}

/// A file that is locked exclusively.
struct OsLock(fs::File);

impl OsLock {
    fn take(path: &Path) -> io::Result<Self> {
        let file = fs::OpenOptions::new().write(true).create(true).truncate(false).mode(FILE_MODE).open(path)?;
        let locked = rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive);
        locked.map_err(io::Error::from).map_err(if_lacking("lock a file"))?;
        Ok(Self(file))
    }
}

impl Drop for OsLock {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file may not be enough, because a child process holds a copy of the descriptor
        // while it starts. If unlocking fails, the lock is still released when the last copy is closed.
        rustix::fs::flock(&self.0, FlockOperation::Unlock).ok();
    }
}

impl Lock for OsLock {}

struct OsFile(fs::File);

impl OsFile {
    /// Extends the file by writing actual zeros.
    ///
    /// `fallocate` alone is not enough. The first write to each allocated block would update file system metadata,
    /// which slows down later syncs.
    fn grow(&self, from: u64, to: u64) -> io::Result<()> {
        reserve(&self.0, from, to - from)?;
        let zeros = vec![0; ZEROS_BYTES.min(usize::try_from(to - from).unwrap_or(ZEROS_BYTES))];
        let mut at = from;
        while at < to {
            let piece = zeros.len().min(usize::try_from(to - at).unwrap_or(zeros.len()));
            self.0.write_all_at(&zeros[..piece], at)?;
            at += piece as u64;
        }
        Ok(())
    }
}

/// Preallocates disk space, so that a full disk is detected before writing. Returns `false` if the file system lacks
/// `fallocate`.
#[cfg(target_os = "linux")]
fn reserve(file: &fs::File, from: u64, len: u64) -> io::Result<bool> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), from, len) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Skips preallocation on platforms other than Linux. On macOS, it would need free space for the whole file instead of
/// just the added part. A full disk is still detected when the caller fills the file with zeros.
#[cfg(not(target_os = "linux"))]
fn reserve(_: &fs::File, _: u64, _: u64) -> io::Result<bool> {
    Ok(false)
}

impl File for OsFile {
    fn size(&self) -> DiskFuture<'_, u64> {
        Box::pin(async move { Ok(self.0.metadata()?.len()) })
    }

    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>> {
        Box::pin(async move {
            // Unlike the standard library, rustix can read into a buffer that has not been zeroed first.
            let mut bytes = Vec::with_capacity(len);
            while bytes.len() < len {
                let at = offset + bytes.len() as u64;
                if retry_on_intr(|| pread(&self.0, spare_capacity(&mut bytes), at))? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            bytes.truncate(len);
            Ok(bytes)
        })
    }

    fn write_at<'a>(&'a self, offset: u64, data: &'a [u8]) -> DiskFuture<'a, ()> {
        Box::pin(
            async move { self.0.write_all_at(data, offset).map_err(if_lacking("write at any position of a file")) },
        )
    }

    fn set_size(&self, size: u64) -> DiskFuture<'_, ()> {
        Box::pin(async move {
            let now = self.0.metadata()?.len();
            let resized = if size <= now { self.0.set_len(size) } else { self.grow(now, size) };
            resized.map_err(if_lacking("resize a file"))
        })
    }

    fn reserve(&self, size: u64) -> DiskFuture<'_, ()> {
        Box::pin(async move { if reserve(&self.0, 0, size)? { Ok(()) } else { self.set_size(size).await } })
    }

    fn sync(&self) -> DiskFuture<'_, ()> {
        Box::pin(async move { self.0.sync_data().map_err(if_lacking("sync a file")) })
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, len: u64) {
        if let Some(len) = std::num::NonZeroU64::new(len) {
            // Ignore errors, because eviction only saves memory.
            rustix::fs::fadvise(&self.0, 0, Some(len), rustix::fs::Advice::DontNeed).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::disk::{read, unfinished, write_atomically};

    #[tokio::test]
    async fn deleted_file_is_shrunk_only_if_unused() {
        const SIZE: u64 = 3 * FREE_STEP_BYTES;
        let dir = tempfile::tempdir().expect("directory");
        let paths = ["unused", "open", "linked"].map(|name| dir.path().join(name));
        let files = paths.each_ref().map(|path| fs::File::create(path).expect("create"));
        files.iter().for_each(|file| file.set_len(SIZE).expect("grow"));
        let _reader = OsDisk.open(&paths[1], OpenMode::Read).await.expect("open");
        fs::hard_link(&paths[2], dir.path().join("link")).expect("link");

        for path in &paths {
            OsDisk.remove_large(path).await.expect("remove");
        }

        assert_eq!(OsDisk.list(dir.path()).await.expect("list"), ["link"]);
        assert_eq!(files.map(|file| file.metadata().expect("metadata").len()), [0, SIZE, SIZE]);
    }

    #[tokio::test]
    async fn files_grow_by_zeros_and_shrink() {
        let dir = tempfile::tempdir().expect("directory");
        let file = OsDisk.open(&dir.path().join("f"), OpenMode::CreateNew).await.expect("create");
        file.write_at(0, b"abc").await.expect("write");
        let size = 2 * ZEROS_BYTES as u64 + 7;
        file.set_size(size).await.expect("grow");
        assert_eq!(file.size().await.expect("size"), size);
        let bytes = file.read_at(0, size as usize).await.expect("read");
        assert_eq!(bytes[..3], *b"abc");
        assert!(bytes[3..].iter().all(|byte| *byte == 0));
        file.set_size(2).await.expect("shrink");
        file.sync().await.expect("sync");
        assert_eq!(file.read_at(0, 2).await.expect("read"), b"ab");
        let beyond = file.read_at(0, 3).await.expect_err("beyond the end");
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
    }

    #[tokio::test]
    async fn creates_lists_renames_and_removes_files() {
        let dir = tempfile::tempdir().expect("directory");
        let inner = dir.path().join("a/b");
        for _ in 0..2 {
            OsDisk.create_dir(&inner).await.expect("create");
        }
        let (x, y) = (inner.join("x"), inner.join("y"));
        OsDisk.open(&x, OpenMode::CreateNew).await.expect("create");
        let twice = OsDisk.open(&x, OpenMode::CreateNew).await.err().expect("exists");
        assert_eq!(twice.kind(), io::ErrorKind::AlreadyExists);
        OsDisk.rename(&x, &y).await.expect("rename");
        OsDisk.sync_dir(&inner).await.expect("sync");
        assert_eq!(OsDisk.list(&inner).await.expect("list"), ["y"]);
        OsDisk.remove(&y).await.expect("remove");
        let gone = OsDisk.open(&y, OpenMode::Read).await.err().expect("removed");
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }

    #[tokio::test]
    async fn lock_is_exclusive_and_released_on_drop() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("LOCK");
        let lock = OsDisk.lock(&path).await.expect("lock");
        let second = OsDisk.lock(&path).await.err().expect("held");
        assert_eq!(second.kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        OsDisk.lock(&path).await.expect("given back");
    }

    /// A child process holds such a copy until it has executed its program.
    #[test]
    fn lock_is_released_while_a_copy_of_its_descriptor_is_open() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("LOCK");
        let lock = OsLock::take(&path).expect("lock");
        let _copy = lock.0.try_clone().expect("a copy");
        drop(lock);
        assert_eq!(OsLock::take(&path).err().map(|error| error.kind()), None);
    }

    #[tokio::test]
    async fn an_atomic_write_replaces_the_content_and_leftovers() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("f");
        std::fs::write(unfinished(&path), "from a process that died").expect("leftover");
        for content in ["one", "another"] {
            write_atomically(&OsDisk, &path, content.as_bytes()).await.expect("write");
            assert_eq!(read(&OsDisk, &path).await.expect("read"), content.as_bytes());
        }
        assert_eq!(OsDisk.list(dir.path()).await.expect("list"), ["f"]);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_file_system_without_syncs_is_named_as_the_cause() {
        let error = OsDisk.sync_dir(Path::new("/proc")).await.expect_err("procfs has no sync");
        assert!(error.to_string().starts_with("the file system cannot sync a directory"), "{error}");
        OsDisk.create_dir(Path::new("/proc/self")).await.expect("an existing directory's parent needs no sync");
        assert_eq!(if_lacking("sync a file")(Errno::IO.into()).raw_os_error(), Some(Errno::IO.raw_os_error()));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_system_in_memory_is_recognised() {
        if Path::new("/dev/shm").is_dir() {
            assert!(is_in_memory(Path::new("/dev/shm")));
        }
        assert!(!is_in_memory(Path::new("/proc")));
    }
}
