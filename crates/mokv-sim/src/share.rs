//! Simulates a backup directory on a network share. While the share is unmounted, its paths lead to a local directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mokv_base::environment::disk::{Disk, DiskFuture, File, Lock, OpenMode};

/// The directory on which the share is mounted.
pub(crate) const MOUNT_POINT: &str = "/backup";

pub(crate) struct Share {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) is_away: Arc<AtomicBool>,
}

impl Share {
    fn path(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(MOUNT_POINT) {
            Ok(rest) if self.is_away.load(Ordering::Relaxed) => Path::new("/below-the-mount-point").join(rest),
            _ => path.to_owned(),
        }
    }
}

impl Disk for Share {
    fn create_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move { self.disk.create_dir(&self.path(dir)).await })
    }

    fn list<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, Vec<String>> {
        Box::pin(async move { self.disk.list(&self.path(dir)).await })
    }

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Arc<dyn File>> {
        Box::pin(async move { self.disk.open(&self.path(path), mode).await })
    }

    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move { self.disk.rename(&self.path(from), &self.path(to)).await })
    }

    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move { self.disk.remove(&self.path(path)).await })
    }

    fn sync_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move { self.disk.sync_dir(&self.path(dir)).await })
    }

    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn Lock>> {
        Box::pin(async move { self.disk.lock(&self.path(path)).await })
    }
}
