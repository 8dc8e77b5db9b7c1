//! Snapshot storage. A snapshot is a single file that contains the entire store. Snapshots are written in the
//! background, loaded at startup and sent to lagging nodes.
//!
//! [`Snapshots`] owns the snapshot directory and guarantees that:
//!
//! - Every file with a snapshot name is complete and durable.
//! - The two latest snapshots are retained.
//! - All data is verified when it is loaded or sent. See [`codec`] for the format.
//!
//! Taking a snapshot does not block writes to the store. The caller decides when to take one, which one to start from,
//! and how much of the log to purge.

pub mod codec;
mod files;
mod load;
mod reader;
mod receiver;
mod stream;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mokv_base::environment::runtime::Tasks;
use mokv_store::LoadError;

use codec::{DecodeError, ItemTooLarge};
pub use files::{ExternalSnapshot, Sink, SnapshotInfo, Snapshots};
#[cfg(fuzzing)]
pub use load::fuzz_snapshot;
pub use load::push_block;
pub use reader::SnapshotReader;
pub use receiver::SnapshotReceiver;
pub use stream::{Pieces, SnapshotStream};

/// Longest delay before a snapshot is written or sent again, for example because a disk was full.
pub(crate) const SNAPSHOT_RETRY_MAX: Duration = Duration::from_secs(5);

/// Recovery advice appended to errors about an unusable snapshot.
const REMEDY: &str = "move the file away and restart to fall back to the previous snapshot. If the log no longer reaches back \
                      that far, remove the data directory and rejoin the cluster as a new node";

/// An error from writing, receiving, sending or loading a snapshot. Existing snapshots are not affected.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The disk is full. The partial file was removed, and the operation can be retried later.
    #[error("the disk is full; the snapshot is postponed until space is available")]
    DiskFull,

    /// The snapshot file is corrupt and was not loaded. The previous snapshot can be used instead if the log still has
    /// all entries after it.
    #[error("the snapshot {path} is damaged {problem}; {REMEDY}")]
    Damaged {
        /// Path of the snapshot file.
        path: PathBuf,
        /// The kind and offset of the corruption.
        problem: DecodeError,
    },

    /// The snapshot's contents do not match its metadata, so it was not loaded. As with [`SnapshotError::Damaged`], the
    /// previous snapshot may still be usable.
    #[error("the snapshot {path} does not match its own metadata: {problem}; {REMEDY}")]
    WrongState {
        /// Path of the snapshot file.
        path: PathBuf,
        /// The inconsistency found while loading.
        problem: LoadError,
    },

    /// The snapshot was not loaded because its file name does not match its contents. The file was probably renamed.
    #[error("snapshot {path} has the wrong file name: rename it to {name}")]
    WrongName {
        /// Path of the snapshot file.
        path: PathBuf,
        /// The correct file name for the snapshot.
        name: String,
    },

    /// The received data is not a valid snapshot and was discarded. The sender should retry the transfer.
    #[error("the received snapshot is invalid {0}")]
    Invalid(#[from] DecodeError),

    /// The received snapshot does not have the announced size and was discarded. The sender should retry the transfer.
    #[error("expected a snapshot of {expected} bytes, but received {received} bytes")]
    WrongSize {
        /// Number of bytes announced by the sender.
        expected: u64,
        /// Number of bytes actually received.
        received: u64,
    },

    /// A key, value, session or membership is too large for a snapshot. The partial file is discarded, and snapshots
    /// will keep failing until the item is removed.
    #[error(transparent)]
    ItemTooLarge(#[from] ItemTooLarge),

    /// The snapshot file was deleted, usually because newer snapshots replaced it. Use [`Snapshots::latest`] instead.
    #[error("the snapshot {0} no longer exists")]
    Gone(PathBuf),

    /// The caller cancelled the operation, or the node is shutting down. Any partial data was discarded.
    #[error("the snapshot operation was cancelled")]
    Cancelled,

    /// The snapshot stream was aborted because the receiver stopped reading for the given duration. A stalled stream
    /// would force the store to keep old values in memory.
    #[error("the snapshot transfer was aborted because the receiver read no data for {0:?}")]
    TooSlow(Duration),

    /// The snapshot stream was aborted because the old values that the store kept for it took too much memory.
    #[error(
        "the snapshot download was aborted, because so many keys changed meanwhile that the node ran short of memory"
    )]
    OutOfMemory,

    /// A disk operation failed. The process should exit, because the state on disk is unknown.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl SnapshotError {
    /// Converts an I/O error on `path`, mapping out-of-space errors to `DiskFull`.
    fn from_disk(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::DiskFull,
            _ => Self::Io { path: path.into(), source },
        }
    }
}

/// Runs `job` on a task that may block on disk I/O. `path` is only used in error messages.
async fn run<T, F>(tasks: &Tasks, name: &str, path: &Path, job: F) -> Result<T, SnapshotError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, SnapshotError>> + Send + 'static,
{
    let done = tasks.run_disk(name, async move { Ok(job.await) }).await;
    done.map_err(|source| SnapshotError::Io { path: path.into(), source })?
}
