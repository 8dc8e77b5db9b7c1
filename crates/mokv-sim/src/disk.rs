//! Wraps the server's [`SimDisk`] to add I/O latency and fault injection.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::disk::{Disk, DiskFuture, File, Lock, OpenMode};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::trace::Trace;

/// Latency and fault settings of a simulated disk. They can be changed while the disk is in use.
#[derive(Debug, Clone)]
pub struct Behaviour {
    /// Minimum latency of a sync.
    pub sync_min: Duration,
    /// Maximum latency of a sync.
    pub sync_max: Duration,
    /// Maximum latency of operations other than sync.
    pub call_max: Duration,
    /// While `true`, disk operations block.
    pub is_hung: bool,
    /// If `true`, the next sync fails and the unsynced data is lost.
    pub fail_sync: bool,
    /// If `true`, the next write fails.
    pub fail_write: bool,
    /// A persistent fault that makes certain kinds of operation fail until it is cleared.
    pub refusal: Option<Refusal>,
    /// Makes the whole disk hang just before the next operation that matches this step.
    pub hang_before: Option<Step>,
}

/// A persistent system condition that makes some disk operations fail while others succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The file system was remounted read-only. Files that are already open can still be synced.
    ReadOnly,
    /// The data directory was deleted. Files that are already open remain usable.
    Deleted,
    /// The process has run out of file descriptors.
    NoDescriptors,
}

/// A kind of file system operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// Opening an existing file.
    Open,
    /// Creating a new file.
    Create,
    /// Writing to a file or changing its size.
    Write,
    /// Renaming a file. Fault injection matches on the destination path.
    Rename,
    /// Deleting a file.
    Remove,
    /// Syncing a directory.
    SyncDir,
}

/// Matches a file system operation by its kind and path suffix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// The kind of operation to match.
    pub call: Call,
    /// The suffix that the operation's path must have.
    pub path_end: &'static str,
}

impl Refusal {
    fn check(self, call: Call) -> io::Result<()> {
        /// The `errno` value for "too many open files".
        const EMFILE: i32 = 24;
        match (self, call) {
            (Self::ReadOnly, Call::Create | Call::Write | Call::Rename | Call::Remove) => {
                Err(io::ErrorKind::ReadOnlyFilesystem.into())
            }
            (Self::Deleted, Call::Open | Call::Create | Call::Rename | Call::Remove | Call::SyncDir) => {
                Err(io::ErrorKind::NotFound.into())
            }
            // `SyncDir` fails too, because syncing a directory requires opening it.
            (Self::NoDescriptors, Call::Open | Call::Create | Call::SyncDir) => {
                Err(io::Error::from_raw_os_error(EMFILE))
            }
            _ => Ok(()),
        }
    }
}

impl Default for Behaviour {
    fn default() -> Self {
        Self {
            sync_min: Duration::ZERO,
            sync_max: Duration::from_micros(800),
            call_max: Duration::from_micros(40),
            is_hung: false,
            fail_sync: false,
            fail_write: false,
            refusal: None,
            hang_before: None,
        }
    }
}

/// A handle for changing a disk's latency and faults. Clones control the same disk.
#[derive(Clone)]
pub struct Control {
    node: usize,
    trace: Trace,
    usual: Behaviour,
    behaviour: Arc<watch::Sender<Behaviour>>,
    rng: Arc<Mutex<SmallRng>>,
}

impl Control {
    /// Creates a control handle for the disk of `node`. `usual` is the disk's behavior when no faults are injected.
    pub fn new(node: usize, trace: Trace, rng: SmallRng, usual: Behaviour) -> Self {
        let behaviour = Arc::new(watch::Sender::new(usual.clone()));
        Self { node, trace, usual, behaviour, rng: Arc::new(Mutex::new(rng)) }
    }

    /// Clears all faults and restores the disk's normal latency.
    pub fn restore(&self) {
        self.behaviour.send_replace(self.usual.clone());
    }

    /// Restores the normal sync latency without clearing other faults.
    pub fn restore_syncs(&self) {
        self.set(|behaviour| (behaviour.sync_min, behaviour.sync_max) = (self.usual.sync_min, self.usual.sync_max));
    }

    /// Modifies the disk's latency and fault settings.
    pub fn set(&self, change: impl FnOnce(&mut Behaviour)) {
        self.behaviour.send_modify(change);
    }

    /// Returns the disk's current latency and fault settings.
    pub fn get(&self) -> Behaviour {
        self.behaviour.borrow().clone()
    }

    /// Returns `true` if a fault is armed that will make a future disk operation fail.
    pub fn is_about_to_fail(&self) -> bool {
        let behaviour = self.behaviour.borrow();
        behaviour.fail_sync || behaviour.fail_write || behaviour.refusal.is_some()
    }

    /// Wraps `disk` so that this handle controls its latency and faults.
    pub fn attach(&self, disk: SimDisk) -> Arc<dyn Disk> {
        Arc::new(TimedDisk { disk, control: self.clone() })
    }

    async fn take_time(&self, min: Duration, max: Duration) {
        let time = min + max.saturating_sub(min).mul_f64(self.rng().random::<f64>().powi(3));
        sleep(time).await;
        self.while_hung().await;
    }

    async fn while_hung(&self) {
        let mut behaviour = self.behaviour.subscribe();
        // `wait_for` can't fail, because `self` keeps the sender alive.
        drop(behaviour.wait_for(|now| !now.is_hung).await);
    }

    async fn call(&self) {
        let max = self.behaviour.borrow().call_max;
        if !max.is_zero() {
            self.take_time(Duration::ZERO, max).await;
        }
    }

    async fn sync(&self) {
        let Behaviour { sync_min, sync_max, .. } = self.get();
        self.take_time(sync_min, sync_max).await;
    }

    /// Applies any configured hang or error before an operation is executed.
    async fn before(&self, call: Call, path: &Path) -> io::Result<()> {
        let is_due = |step: &Step| step.call == call && path.to_string_lossy().ends_with(step.path_end);
        if self.get().hang_before.is_some_and(|step| is_due(&step)) {
            self.trace.note(format_args!("disk {} hangs before {call:?} {}", self.node, path.display()));
            self.set(|behaviour| (behaviour.is_hung, behaviour.hang_before) = (true, None));
            self.while_hung().await;
        }
        match self.get().refusal {
            Some(refusal) => refusal.check(call),
            None => Ok(()),
        }
    }

    fn rng(&self) -> MutexGuard<'_, SmallRng> {
        self.rng.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Clears a one-shot fault flag and returns whether it was set.
    fn takes(&self, fault: impl FnOnce(&mut Behaviour) -> &mut bool) -> bool {
        let mut is_due = false;
        self.behaviour.send_modify(|behaviour| is_due = std::mem::take(fault(behaviour)));
        is_due
    }
}

struct TimedDisk {
    disk: SimDisk,
    control: Control,
}

impl Disk for TimedDisk {
    fn create_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()> {
        self.disk.create_dir(dir)
    }

    fn list<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, Vec<String>> {
        self.disk.list(dir)
    }

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Arc<dyn File>> {
        Box::pin(async move {
            self.control.call().await;
            let call = if mode == OpenMode::CreateNew { Call::Create } else { Call::Open };
            self.control.before(call, path).await?;
            let file = self.disk.open(path, mode).await?;
            let (disk, control, path) = (self.disk.clone(), self.control.clone(), path.to_path_buf());
            Ok(Arc::new(TimedFile { disk, file, control, path }) as Arc<dyn File>)
        })
    }

    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move {
            self.control.call().await;
            self.control.before(Call::Rename, to).await?;
            self.disk.rename(from, to).await
        })
    }

    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move {
            self.control.call().await;
            self.control.before(Call::Remove, path).await?;
            self.disk.remove(path).await
        })
    }

    fn sync_dir<'a>(&'a self, dir: &'a Path) -> DiskFuture<'a, ()> {
        Box::pin(async move {
            self.control.sync().await;
            self.control.before(Call::SyncDir, dir).await?;
            self.disk.sync_dir(dir).await
        })
    }

    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn Lock>> {
        self.disk.lock(path)
    }
}

struct TimedFile {
    disk: SimDisk,
    file: Arc<dyn File>,
    control: Control,
    path: PathBuf,
}

impl File for TimedFile {
    fn size(&self) -> DiskFuture<'_, u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>> {
        Box::pin(async move {
            self.control.call().await;
            self.file.read_at(offset, len).await
        })
    }

    fn write_at<'a>(&'a self, offset: u64, data: &'a [u8]) -> DiskFuture<'a, ()> {
        Box::pin(async move {
            self.control.call().await;
            self.control.before(Call::Write, &self.path).await?;
            if self.control.takes(|behaviour| &mut behaviour.fail_write) {
                self.control.trace.note(format_args!("disk {} fails a write", self.control.node));
                return Err(io::Error::other("simulated write failure"));
            }
            self.file.write_at(offset, data).await
        })
    }

    fn set_size(&self, size: u64) -> DiskFuture<'_, ()> {
        Box::pin(async move {
            self.control.call().await;
            self.control.before(Call::Write, &self.path).await?;
            self.file.set_size(size).await
        })
    }

    fn sync(&self) -> DiskFuture<'_, ()> {
        Box::pin(async move {
            self.control.sync().await;
            if self.control.takes(|behaviour| &mut behaviour.fail_sync) {
                self.control.trace.note(format_args!("disk {} fails a sync", self.control.node));
                self.disk.fail_syncs(1);
            }
            self.file.sync().await
        })
    }
}

/// Clears a disk's pending sync failures after its process has exited, so that they don't affect the next process.
pub(crate) fn left_behind(disk: SimDisk) -> SimDisk {
    disk.fail_syncs(0);
    disk
}
