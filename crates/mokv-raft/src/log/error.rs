//! Errors from opening or writing the Raft log.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::record::Damage;

/// Recovery advice appended to errors about lost log data. A node must not keep running without entries that it has
/// acknowledged.
const REMEDY: &str = "If the rest of the cluster is up, stop this node, move its data directory away and let it join as a \
                      new node. It will copy the data from the other members. Keep the old directory until the node has caught up";

/// An error from opening the log. The log's contents are left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A disk operation failed. Opening the log can be retried once the disk works again.
    #[error("could not {doing} {}: {source}", .path.display())]
    Io {
        /// The operation that failed, such as "read".
        doing: &'static str,
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// Data that was previously synced to disk is corrupt.
    #[error("{} is damaged at offset {offset}: {damage}. {REMEDY}", .path.display())]
    Damaged {
        /// Path of the corrupt file.
        path: PathBuf,
        /// Byte offset at which the corruption starts.
        offset: u64,
        /// Description of the corruption.
        damage: String,
    },

    /// Previously synced records are missing. Either the log was truncated or its files were replaced with older
    /// copies.
    #[error(
        "{} went back in time: the log ends at record {last} (offset {offset}), but records up to {known} had been synced. {REMEDY}",
        .path.display()
    )]
    WentBack {
        /// Path of the segment file that contains the last record.
        path: PathBuf,
        /// Byte offset at which the next record was expected.
        offset: u64,
        /// Sequence number of the last record found on disk.
        last: u64,
        /// Sequence number of the last record known to have been synced.
        known: u64,
    },

    /// A required log file is missing.
    #[error("{} is missing. {REMEDY}", .path.display())]
    Missing {
        /// Path of the missing file.
        path: PathBuf,
    },

    /// The file was written by a newer version of mökv and cannot be read by this version.
    #[error(
        "{} was written by a newer mökv, in format version {version}. Upgrade mökv to read it",
        .path.display()
    )]
    NewerVersion {
        /// Path of the unsupported file.
        path: PathBuf,
        /// Format version found in the file.
        version: u32,
    },
}

impl LogError {
    /// Returns a closure for `map_err` that adds the operation and path to an I/O error.
    pub(super) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { doing, path: path.to_path_buf(), source }
    }

    pub(super) fn damaged(path: &Path, offset: u64, damage: &Damage) -> Self {
        match damage {
            Damage::NewerVersion(version) => Self::NewerVersion { path: path.into(), version: *version },
            damage => Self::Damaged { path: path.into(), offset, damage: damage.to_string() },
        }
    }
}

/// A fatal I/O error that stopped the log.
///
/// Acknowledged writes are durable, but the state of all other writes is unknown. The process should exit, so that
/// recovery can determine what is on disk.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the Raft log has failed: could not {doing} {}: {source}", .path.display())]
pub struct LogFailure {
    /// The operation that failed, such as "sync".
    pub doing: &'static str,
    /// The file or directory being accessed.
    pub path: PathBuf,
    /// The underlying I/O error.
    pub source: Arc<io::Error>,
}

impl LogFailure {
    /// Returns a closure for `map_err` that adds the operation and path to an I/O error.
    pub(super) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { doing, path: path.to_path_buf(), source: Arc::new(source) }
    }
}

impl From<&LogFailure> for io::Error {
    fn from(failure: &LogFailure) -> Self {
        Self::new(failure.source.kind(), failure.clone())
    }
}

/// Returns `true` if `error` means that the disk is full or a disk quota is exceeded.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
