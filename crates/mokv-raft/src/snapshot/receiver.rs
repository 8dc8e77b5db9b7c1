//! Verifies snapshot data and writes it to disk. Used both for local snapshots and for those received from another
//! node.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::FutureExt;
use mokv_base::environment::disk::guarded::is_released;
use mokv_base::environment::disk::{Disk, File, OpenMode};
use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::{self, Problem};
use mokv_proto::internal::LogId;
use tokio::sync::{mpsc, oneshot};

use super::codec::{self, Block, Decoder};
use super::files::Sink;
use super::{SnapshotError, SnapshotInfo, Snapshots};

/// Maximum number of snapshot chunks waiting to be written to disk. The queue lets the encoder keep working during a
/// sync. At 256 KiB per chunk, it holds as much data as is written between two syncs ([`SYNC_BYTES`]).
const PARTS_AHEAD: usize = 4;

/// Number of snapshot bytes to write between syncs. Kept small because a large sync would delay the Raft log, which
/// shares the disk.
const SYNC_BYTES: u64 = 1 << 20;

/// Writes incoming chunks to a new snapshot file. Dropping the receiver before it finishes discards the snapshot.
pub struct SnapshotReceiver {
    parts: mpsc::Sender<Part>,
    received: u64,
    /// Receives the result of the writer task. `None` once the result has been consumed.
    outcome: Option<oneshot::Receiver<Result<SnapshotInfo, SnapshotError>>>,
}

enum Part {
    Data(Bytes),
    /// Marks the end of the snapshot data.
    End,
}

impl fmt::Debug for SnapshotReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReceiver").finish_non_exhaustive()
    }
}

impl SnapshotReceiver {
    /// `size` is the space to reserve, or 0 if the size is not known in advance.
    pub(super) fn start(snapshots: Snapshots, tasks: &Tasks, size: u64) -> io::Result<Self> {
        let (sender, parts) = mpsc::channel(PARTS_AHEAD);
        let (done, outcome) = oneshot::channel();
        tasks.spawn_disk(
            "snapshot-write",
            async move { drop(done.send(receive(&snapshots, size, parts).await)) }.boxed(),
        )?;
        Ok(Self { parts: sender, received: 0, outcome: Some(outcome) })
    }

    /// Queues the next chunk for writing, waiting if the queue is full.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SnapshotReceiver::finish`]. The receiver cannot be used after an error.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), SnapshotError> {
        self.received += bytes.len() as u64;
        if self.parts.send(Part::Data(bytes)).await.is_ok() {
            return Ok(());
        }
        match self.outcome().await {
            Ok(_) => Err(SnapshotError::Cancelled),
            Err(error) => Err(error),
        }
    }

    /// Completes the snapshot and waits until it is durable. `size` is the expected total size in bytes.
    ///
    /// # Errors
    ///
    /// - [`SnapshotError::DiskFull`] if the disk is full. Retry later.
    /// - [`SnapshotError::Invalid`] or [`SnapshotError::WrongSize`] if the data is corrupt or incomplete.
    /// - [`SnapshotError::Io`] if a disk operation fails.
    /// - [`SnapshotError::Cancelled`] if the node is shutting down.
    pub async fn finish(self, size: u64) -> Result<SnapshotInfo, SnapshotError> {
        if self.received != size {
            return Err(SnapshotError::WrongSize { expected: size, received: self.received });
        }
        self.complete().await
    }

    pub(super) async fn complete(mut self) -> Result<SnapshotInfo, SnapshotError> {
        // Ignore a send error. If the writer task has failed, `outcome` returns the cause.
        self.parts.send(Part::End).await.ok();
        self.outcome().await
    }

    async fn outcome(&mut self) -> Result<SnapshotInfo, SnapshotError> {
        match self.outcome.take() {
            Some(outcome) => outcome.await.unwrap_or(Err(SnapshotError::Cancelled)),
            None => Err(SnapshotError::Cancelled),
        }
    }
}

impl Sink for SnapshotReceiver {
    async fn write(&mut self, bytes: Bytes) -> Result<(), SnapshotError> {
        Self::write(self, bytes).await
    }
}

async fn receive(snapshots: &Snapshots, size: u64, parts: mpsc::Receiver<Part>) -> Result<SnapshotInfo, SnapshotError> {
    let mut file = TemporaryFile::create(snapshots).await?;
    let result = match file.fill(size, parts).await {
        Ok(info) => snapshots.publish(&file.path, info).await.map(|()| info),
        Err(error) => Err(error),
    };
    if result.is_err() {
        file.remove().await;
    }
    result
}

/// A temporary file that holds a snapshot while it is being written.
struct TemporaryFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<dyn File>,
    size: u64,
    synced: u64,
}

impl TemporaryFile {
    async fn create(snapshots: &Snapshots) -> Result<Self, SnapshotError> {
        let (disk, path) = snapshots.new_temporary();
        match disk.open(&path, OpenMode::CreateNew).await {
            Ok(file) => Ok(Self { disk, path, file, size: 0, synced: 0 }),
            Err(error) => Err(SnapshotError::from_disk(&path, error)),
        }
    }

    /// Reserves `size` bytes, verifies and writes all chunks from `parts`, then syncs the file.
    async fn fill(&mut self, size: u64, mut parts: mpsc::Receiver<Part>) -> Result<SnapshotInfo, SnapshotError> {
        if size > 0 {
            self.file.reserve(size).await.map_err(|error| SnapshotError::from_disk(&self.path, error))?;
        }
        let mut decoder = Decoder::new();
        let mut last_log_id = LogId::default();
        loop {
            match parts.recv().await {
                Some(Part::Data(bytes)) => {
                    decoder.push(&bytes);
                    while let Some(block) = decoder.next_block()? {
                        if let Block::Head(head) = block {
                            last_log_id = codec::last_log_id(&head)?;
                        }
                    }
                    self.append(&bytes).await.map_err(|error| SnapshotError::from_disk(&self.path, error))?;
                }
                Some(Part::End) => break,
                None => return Err(SnapshotError::Cancelled),
            }
        }
        decoder.finish()?;
        self.file.sync().await.map_err(|error| SnapshotError::from_disk(&self.path, error))?;
        Ok(SnapshotInfo { last_log_id, size: self.size })
    }

    async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(self.size, bytes).await?;
        self.size += bytes.len() as u64;
        if self.size - self.synced >= SYNC_BYTES {
            self.file.sync().await?;
            self.synced = self.size;
            // Keep the snapshot out of the page cache, where it would use as much memory as the store itself.
            self.file.evict(self.synced);
        }
        Ok(())
    }

    async fn remove(self) {
        drop(self.file);
        // A missing temporary file is not an error. The snapshot may already be complete and have its final name, in
        // which case the next startup finds it. If the node has stopped, the next startup removes the file.
        if let Err(error) = self.disk.remove_large(&self.path).await
            && error.kind() != io::ErrorKind::NotFound
            && !is_released(&error)
        {
            problems::report(Problem::Disk, format_args!("cannot remove {}: {error}", self.path.display()));
        }
    }
}
