//! Manages the snapshot directory: listing, publishing and deleting snapshot files.
//!
//! # Crash safety
//!
//! A snapshot is written to a temporary file, synced and renamed, and then the directory is synced. Only after that is
//! the oldest snapshot deleted and the write acknowledged. A crash therefore always preserves the two latest complete
//! snapshots.
//!
//! [`Snapshots::open`] removes leftover temporary files and older snapshots. It also syncs the directory, because the
//! previous process may have died just after a rename. A snapshot must be durable before the log entries it covers are
//! purged.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fmt, io};

use bytes::Bytes;
use mokv_base::environment::disk::guarded::is_released;
use mokv_base::environment::disk::{Disk, OpenMode};
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::{self, Problem};
use mokv_proto::internal::{LogId, SnapshotHead};
use mokv_store::{Checkpoint, ChunkLimit, KeyRange, Loaded};
use tokio_util::sync::CancellationToken;

use super::codec::Encoder;
use super::load::load_file;
use super::reader::CheckedFile;
use super::{SnapshotError, SnapshotReader, SnapshotReceiver, run};

/// Number of snapshots to retain. If the newest is corrupt, the state can be rebuilt from the previous snapshot and the
/// log.
const KEPT: usize = 2;

const COMPLETE: &str = ".snap";
const TEMPORARY: &str = ".tmp";

/// Metadata of a complete snapshot file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// ID of the last log entry included in the snapshot.
    pub last_log_id: LogId,
    /// File size in bytes.
    pub size: u64,
}

impl SnapshotInfo {
    /// Returns the snapshot's file name. File names sort in log order.
    pub fn name(&self) -> String {
        // Pad the index with zeros so that the names sort numerically. The term needs no padding, because snapshots
        // with the same index always have the same term.
        format!("{:020}-{}{COMPLETE}", self.last_log_id.index, self.last_log_id.term)
    }

    /// Parses a snapshot file name, leaving `size` as 0. Returns `None` unless the name has exactly the expected
    /// format.
    fn from_name(name: &str) -> Option<Self> {
        let (index, term) = name.strip_suffix(COMPLETE)?.split_once('-')?;
        let last_log_id = LogId { index: index.parse().ok()?, term: term.parse().ok()? };
        let info = Self { last_log_id, size: 0 };
        (info.name() == name).then_some(info)
    }
}

/// A fully loaded and verified snapshot from outside the node's data directory. The file may have any name.
#[derive(Debug)]
pub struct ExternalSnapshot {
    /// The snapshot's metadata.
    pub head: SnapshotHead,
    /// The store contents loaded from the file.
    pub state: Loaded,
    /// File size in bytes.
    pub size: u64,
}

impl ExternalSnapshot {
    /// Loads and verifies the snapshot file at `path`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Snapshots::load`], except that the file name is not checked.
    pub async fn load(tasks: &Tasks, disk: Arc<dyn Disk>, path: PathBuf) -> Result<Self, SnapshotError> {
        let mut file = run(tasks, "snapshot-open", &path, CheckedFile::open(disk.clone(), path.clone(), None)).await?;
        let size = file.size();
        let head = run(tasks, "snapshot-head", &path, async move { file.head().await }).await?;
        // Reopen the file to read it from the start.
        let file = run(tasks, "snapshot-open", &path, CheckedFile::open(disk, path.clone(), None)).await?;
        Ok(Self { head, state: load_file(tasks, file).await?, size })
    }
}

/// Handle to a node's snapshot directory. Clones are cheap and share the same state.
#[derive(Clone)]
pub struct Snapshots {
    inner: Arc<Inner>,
}

struct Inner {
    tasks: Tasks,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Complete snapshots, oldest first. Excludes snapshots that are being deleted.
    complete: Mutex<Vec<SnapshotInfo>>,
    /// Serializes publishing and cleanup, so that a newly published snapshot file is never deleted by a concurrent
    /// cleanup.
    publishing: tokio::sync::Mutex<()>,
    next_temporary: AtomicU64,
    /// Whether the newest snapshot has turned out to be unreadable.
    is_unreadable: AtomicBool,
}

impl fmt::Debug for Snapshots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshots").field("dir", &self.inner.dir).finish_non_exhaustive()
    }
}

impl Snapshots {
    /// Opens or creates the snapshot directory and removes files left by interrupted writes.
    ///
    /// Snapshot contents are not verified until [`Snapshots::load`] is called.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Io`] if a disk operation fails.
    pub async fn open(tasks: &Tasks, disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Self, SnapshotError> {
        let snapshots = Self {
            inner: Arc::new(Inner {
                tasks: tasks.clone(),
                disk,
                dir,
                complete: Mutex::default(),
                publishing: tokio::sync::Mutex::default(),
                next_temporary: AtomicU64::new(1),
                is_unreadable: AtomicBool::new(false),
            }),
        };
        let recovering = snapshots.clone();
        snapshots.run("snapshot-open", async move { recovering.recover().await }).await?;
        Ok(snapshots)
    }

    async fn recover(&self) -> Result<(), SnapshotError> {
        let complete =
            find_complete(&*self.inner.disk, &self.inner.dir).await.map_err(|error| self.dir_error(error))?;
        *self.lock_complete() = complete;
        self.retire(None).await;
        Ok(())
    }

    /// Returns the newest snapshot, if any.
    pub fn latest(&self) -> Option<SnapshotInfo> {
        self.lock_complete().last().copied()
    }

    /// Returns all retained snapshots (normally two), newest first.
    ///
    /// Before starting from an older snapshot, check that no log entry after its `last_log_id` has been purged.
    pub fn all(&self) -> Vec<SnapshotInfo> {
        self.lock_complete().iter().rev().copied().collect()
    }

    /// Writes a snapshot of `checkpoint` and waits until it is durable. Callers should write one snapshot at a time.
    ///
    /// Writes to the store are not blocked. Dropping the future cancels the snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::DiskFull`] (retry later), [`SnapshotError::Io`] or [`SnapshotError::ItemTooLarge`].
    pub async fn write(&self, checkpoint: Checkpoint, cluster_id: &str) -> Result<SnapshotInfo, SnapshotError> {
        let cancelled = CancellationToken::new();
        let _cancel_when_dropped = cancelled.clone().drop_guard();
        // Encode on a separate task, so that encoding overlaps with disk syncs.
        let head = checkpoint.head(cluster_id);
        let mut receiver = self.receiver(0)?;
        let encoding = async move {
            encode(checkpoint, head, &mut receiver, cancelled).await?;
            receiver.complete().await
        };
        self.run("snapshot-encode", encoding).await
    }

    /// Loads and verifies a snapshot. The result can replace the contents of a store.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Damaged`], [`SnapshotError::WrongState`] or [`SnapshotError::WrongName`] if the
    /// snapshot is unusable. See [`Snapshots::all`] for falling back to an older one. Returns [`SnapshotError::Gone`]
    /// or [`SnapshotError::Io`] if the file cannot be read.
    pub async fn load(&self, info: &SnapshotInfo) -> Result<Loaded, SnapshotError> {
        let file = self.open_file(info).await?;
        load_file(&self.inner.tasks, file).await
    }

    /// Reads only the snapshot's metadata, which includes the membership.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Snapshots::load`].
    pub async fn head(&self, info: &SnapshotInfo) -> Result<SnapshotHead, SnapshotError> {
        let mut file = self.open_file(info).await?;
        self.run("snapshot-head", async move { file.head().await }).await
    }

    /// Opens a snapshot for sending to another node. The reader stays valid even if the file is deleted later.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Gone`] or [`SnapshotError::Io`] if the file cannot be opened.
    pub async fn reader(&self, info: &SnapshotInfo) -> Result<SnapshotReader, SnapshotError> {
        let (this, info) = (self.clone(), *info);
        let on_error = move |error: &SnapshotError| this.note_unreadable(&info, error);
        let file = self.open_file(&info).await.inspect_err(&on_error)?;
        SnapshotReader::start(file, &self.inner.tasks, on_error).map_err(|error| self.dir_error(error))
    }

    /// Returns whether the newest snapshot cannot be read, so that the node must write another.
    pub fn needs_replacement(&self) -> bool {
        self.inner.is_unreadable.load(Ordering::Relaxed)
    }

    fn note_unreadable(&self, info: &SnapshotInfo, error: &SnapshotError) {
        let how = match error {
            _ if self.latest() != Some(*info) => return,
            SnapshotError::Damaged { problem, .. } => format!("is damaged {problem}"),
            SnapshotError::Io { source, .. } if !is_released(source) => format!("cannot be read: {source}"),
            SnapshotError::WrongName { .. } => "holds another snapshot".into(),
            SnapshotError::Gone(_) => "is missing".into(),
            _ => return,
        };
        self.inner.is_unreadable.store(true, Ordering::Relaxed);
        let path = self.inner.dir.join(info.name());
        let text =
            format!("the snapshot {} {how}. The node writes a new one from memory: check its disk", path.display());
        problems::report(Problem::Snapshot, text);
    }

    /// Starts receiving a snapshot of `size` bytes from another node. The first write fails if it does not fit. May run
    /// concurrently with other transfers and with writing a local snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Io`] if the writer task cannot be started.
    pub fn receiver(&self, size: u64) -> Result<SnapshotReceiver, SnapshotError> {
        SnapshotReceiver::start(self.clone(), &self.inner.tasks, size).map_err(|error| self.dir_error(error))
    }

    async fn open_file(&self, info: &SnapshotInfo) -> Result<CheckedFile, SnapshotError> {
        let (disk, path, last_log_id) = (self.inner.disk.clone(), self.inner.dir.join(info.name()), info.last_log_id);
        self.run("snapshot-open", CheckedFile::open(disk, path, Some(last_log_id))).await
    }

    /// Returns the disk handle and a unique path for a temporary file.
    pub(super) fn new_temporary(&self) -> (Arc<dyn Disk>, PathBuf) {
        let number = self.inner.next_temporary.fetch_add(1, Ordering::Relaxed);
        (self.inner.disk.clone(), self.inner.dir.join(format!("{number}{TEMPORARY}")))
    }

    /// Durably renames a synced temporary file to its final snapshot name, then deletes old snapshots. Must run on a
    /// disk task.
    pub(super) async fn publish(&self, temporary: &Path, info: SnapshotInfo) -> Result<(), SnapshotError> {
        let Inner { disk, dir, .. } = &*self.inner;
        let path = dir.join(info.name());
        let _alone = self.inner.publishing.lock().await;
        disk.rename(temporary, &path).await.map_err(|error| SnapshotError::from_disk(&path, error))?;
        disk.sync_dir(dir).await.map_err(|error| SnapshotError::from_disk(dir, error))?;
        {
            let mut complete = self.lock_complete();
            complete.retain(|other| other.last_log_id != info.last_log_id);
            complete.push(info);
            complete.sort_by_key(|info| info.last_log_id.index);
            self.inner.is_unreadable.fetch_and(complete.last() != Some(&info), Ordering::Relaxed);
        }
        self.retire(Some(info.last_log_id)).await;
        assert!(self.lock_complete().contains(&info), "a snapshot that was just published is kept");
        Ok(())
    }

    /// Deletes old snapshots, keeping the newest `KEPT`. Never deletes the snapshot that was just written
    /// (`just_made`), because the caller may still need to load it.
    async fn retire(&self, just_made: Option<LogId>) {
        let retired: Vec<SnapshotInfo> = {
            let mut complete = self.lock_complete();
            let surplus = complete.len().saturating_sub(KEPT);
            let newest = complete.split_off(surplus);
            let (kept, retired) = complete.iter().partition(|info| Some(info.last_log_id) == just_made);
            *complete = kept;
            complete.extend(newest);
            retired
        };
        for info in retired {
            let path = self.inner.dir.join(info.name());
            if let Err(error) = self.inner.disk.remove_large(&path).await
                && !is_released(&error)
            {
                // A leftover snapshot only wastes disk space, and the next startup retries the deletion.
                problems::report(Problem::Disk, format_args!("cannot remove {}: {error}", path.display()));
            }
        }
    }

    /// Runs `job` on a task that may block on disk I/O.
    async fn run<T, F>(&self, name: &str, job: F) -> Result<T, SnapshotError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, SnapshotError>> + Send + 'static,
    {
        run(&self.inner.tasks, name, &self.inner.dir, job).await
    }

    fn dir_error(&self, source: io::Error) -> SnapshotError {
        SnapshotError::Io { path: self.inner.dir.clone(), source }
    }

    fn lock_complete(&self) -> MutexGuard<'_, Vec<SnapshotInfo>> {
        self.inner.complete.locked()
    }
}

/// Lists the complete snapshots in `dir`, oldest first, and deletes temporary files.
async fn find_complete(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<SnapshotInfo>> {
    disk.create_dir(dir).await?;
    let mut complete = Vec::new();
    for name in disk.list(dir).await? {
        let path = dir.join(&name);
        if name.ends_with(TEMPORARY) {
            disk.remove(&path).await?;
        } else if let Some(info) = SnapshotInfo::from_name(&name) {
            let size = disk.open(&path, OpenMode::Read).await?.size().await?;
            complete.push(SnapshotInfo { size, ..info });
        }
    }
    disk.sync_dir(dir).await?;
    complete.sort_by_key(|info| info.last_log_id.index);
    Ok(complete)
}

/// A destination for encoded snapshot data.
pub trait Sink: Send {
    /// Writes the next chunk, waiting if the sink's buffer is full.
    fn write(&mut self, bytes: Bytes) -> impl Future<Output = Result<(), SnapshotError>> + Send;
}

/// Encodes `checkpoint` as a snapshot and writes it to `sink`.
pub(super) async fn encode(
    checkpoint: Checkpoint,
    head: SnapshotHead,
    sink: &mut impl Sink,
    cancelled: CancellationToken,
) -> Result<(), SnapshotError> {
    let mut encoder = Encoder::new(&head)?;
    for lease in checkpoint.further_leases() {
        if let Some(bytes) = encoder.lease(&lease)? {
            sink.write(bytes.into()).await?;
        }
    }
    for mut session in checkpoint.sessions() {
        if mutant!(SnapshotLosesAnswers) {
            session.answers.clear();
        }
        if let Some(bytes) = encoder.session(&session)? {
            sink.write(bytes.into()).await?;
        }
    }
    let (mut range, mut keys) = (Some(KeyRange::all()), 0);
    while let Some(rest) = range {
        if cancelled.is_cancelled() {
            return Err(SnapshotError::Cancelled);
        }
        let chunk = checkpoint.scan_borrowed(&rest, ChunkLimit::default());
        for pair in chunk.iter() {
            keys += 1;
            if let Some(bytes) = encoder.pair(pair)? {
                sink.write(bytes.into()).await?;
            }
        }
        range = chunk.next_key().map(|key| rest.starting_at(key));
    }
    assert_eq!(keys, head.keys, "a snapshot has every key of its checkpoint");
    while let Some(versions) = checkpoint.next_versions(ChunkLimit::default()) {
        if cancelled.is_cancelled() {
            return Err(SnapshotError::Cancelled);
        }
        for version in &versions {
            if let Some(bytes) = encoder.version(version)? {
                sink.write(bytes.into()).await?;
            }
        }
    }
    // The checkpoint forces the store to keep overwritten values in memory, so release it before waiting for the final
    // write.
    drop(checkpoint);
    sink.write(encoder.finish().into()).await
}
