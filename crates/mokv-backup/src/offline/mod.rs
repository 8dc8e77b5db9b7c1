//! Operations on files and data directories that no running node is using:
//!
//! - [`inspect`] verifies a snapshot file.
//! - [`restore`] creates a new cluster from a backup, or from etcd's snapshot.
//! - [`Survivor`] creates a new cluster from one member of a cluster that has permanently lost its quorum.
//!
//! For their `tasks` and `disk` arguments, pass [`Tasks::from_os`] and [`OsDisk`].
//!
//! Restore and recovery both rebuild the store with the same code as a running node. They then apply a single-member
//! configuration, with new cluster and node IDs, and write a snapshot. The result looks like a node that has purged its
//! log, so it becomes leader on startup and other nodes join as usual. Nodes of the old cluster cannot interfere,
//! because every peer call carries the cluster ID.
//!
//! [`restore_from`] can instead write the same state and the same list of members on every member, as etcd does.
//!
//! All data is durable before success is reported. The commit point is the final, atomic write of the identity file.
//! Until then, a restore destination has no identity, and a directory being recovered keeps its old one.
//!
//! # Skipped IDs and revisions
//!
//! The old cluster may have issued revisions, session IDs and lease IDs after the backup was taken. To avoid reusing
//! them, IDs advance by [`IDS_SKIPPED`] and the revision advances with the clock.
//! The operator can override the latter with a [`Bump`].

pub mod etcd;
mod founding;
mod inspect;
mod recover;
mod restore;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::BackupError;
#[cfg(fuzzing)]
pub use etcd::fuzz_etcd_snapshot;
pub use inspect::{Inspection, inspect};
#[doc(inline)]
pub use mokv_base::environment::disk::{Disk, OsDisk};
#[doc(inline)]
pub use mokv_base::environment::runtime::Tasks;
#[doc(inline)]
pub use mokv_base::types::initial_cluster::InitialCluster;
pub use mokv_base::types::url::Url;
use mokv_node::NodeError;
use mokv_raft::identity::IdentityError;
use mokv_raft::log::LogError;
use mokv_raft::snapshot::codec::DecodeError;
use mokv_raft::snapshot::{ExternalSnapshot, SnapshotError};
use mokv_raft::types::NodeId;
#[doc(inline)]
pub use mokv_store::IDS_SKIPPED;
use mokv_store::{LoadError, StateHash};
pub use recover::{Survey, Survivor, SurvivorMember};
pub use restore::{Restoration, Source, restore, restore_from, restore_moment};

/// How far a restore or a recovery raises the revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bump {
    /// To a revision that follows from the clock, and by at least a million for each second of the data's age.
    ByAge {
        /// The current time since the Unix epoch.
        now: Duration,
    },
    /// By exactly this many revisions.
    Exactly(u64),
}

impl Bump {
    /// Returns the part that does not depend on the time.
    fn fixed(self) -> u64 {
        match self {
            Self::ByAge { .. } => 1,
            Self::Exactly(revisions) => revisions,
        }
    }
}

/// Options for the first member of a restored or recovered cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// Initial name of the member. Starting the node with a different name overrides it.
    pub name: String,
    /// Amount to add to the store's revision. It should exceed the number of writes lost from the old cluster, so that
    /// no revision is reused.
    ///
    /// Any revision that a client remembers then lies in the past. Resuming a watch from it fails with a compaction
    /// error, and using it as the `min_revision` of a read succeeds.
    pub bump: Bump,
    /// Whether keys keep the TTL that they had left. By default, the time since the backup counts towards it.
    pub keeps_ttls: bool,
}

/// Summary of the single-member cluster created by a restore or recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founded {
    /// ID of the new cluster.
    pub cluster_id: String,
    /// Node ID of the cluster's only member.
    pub node_id: NodeId,
    /// Initial store revision of the new cluster. If several members are restored, their first leader raises it further.
    pub revision: u64,
    /// Number of keys.
    pub keys: u64,
    /// Number of client sessions.
    pub sessions: u64,
    /// Hash of the new cluster's state. It differs from the old cluster's hash even if the keys are identical, because
    /// the ID counters were advanced and the records of the old members were dropped.
    pub state_hash: StateHash,
    /// What the operator should know about purges, and about data that came from etcd.
    pub notes: Vec<String>,
    /// True if the data came from etcd's snapshot.
    pub is_from_etcd: bool,
}

/// An error from an offline inspection, restore or recovery. Existing data is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The snapshot file does not exist.
    #[error("file not found: {}", .0.display())]
    NoFile(PathBuf),
    /// The snapshot file is corrupt.
    #[error(
        "{} is damaged {problem}: use another backup. If the cluster still has a quorum, create one with `mokv \
         snapshot save`. Each node also keeps its last two snapshots under snapshots/ in its data directory",
        .path.display()
    )]
    Damaged {
        /// Path of the snapshot file.
        path: PathBuf,
        /// Kind and location of the corruption.
        problem: DecodeError,
    },
    /// The snapshot file was decoded, but its contents do not match its header.
    #[error("the contents of {} do not match its header ({problem}): use another backup", .path.display())]
    WrongState {
        /// Path of the snapshot file.
        path: PathBuf,
        /// Description of the mismatch.
        problem: LoadError,
    },
    /// The file is etcd's, but cannot be restored.
    #[error("{} {problem}", .path.display())]
    Etcd {
        /// Path of the file.
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: String,
    },
    /// The continuous backup cannot be read or does not cover the requested point in time.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The data directory cannot be opened or updated.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log can't be read or written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A snapshot in the data directory cannot be read or written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// There is a gap between the latest snapshot and the start of the log.
    #[error("{0}")]
    Node(Box<NodeError>),
    /// The node does not belong to a cluster.
    #[error("the node in {} does not belong to a cluster, so there is nothing to recover", .0.display())]
    InNoCluster(PathBuf),
    /// The node has not received any data from its cluster yet.
    #[error("the node in {} has not received any data from its cluster: recover from a different node", .0.display())]
    Empty(PathBuf),
    /// The node is its cluster's only voter, so it does not need recovery.
    #[error("the node in {} is the only voter of its cluster and does not need recovery: start it normally", .0.display())]
    OnlyVoter(PathBuf),
    /// Skipping the requested number of revisions would overflow the revision counter.
    #[error("cannot increase the revision by {0} because it would overflow")]
    NoNumbers(u64),
    /// The log cannot be read, or contains an entry that this release does not support.
    #[error("failed to replay the log: {0}")]
    Apply(io::Error),
    /// The disk is full. The partially written files have been deleted.
    #[error("not enough disk space for {}: free up space or use another disk", .0.display())]
    DiskFull(PathBuf),
    /// A disk operation failed.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The directory being accessed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Stands for the cluster's ID in a snapshot of etcd.
const ETCD_CLUSTER: &str = "etcd";

/// A snapshot file that has been loaded into memory.
enum File {
    Own(Box<ExternalSnapshot>),
    /// Also has the file's size.
    Etcd(Box<etcd::Converted>, u64),
}

/// Loads an entire snapshot file into memory.
async fn load(tasks: &Tasks, disk: Arc<dyn Disk>, path: &Path) -> Result<File, OfflineError> {
    match ExternalSnapshot::load(tasks, disk.clone(), path.to_owned()).await {
        Ok(backup) => Ok(File::Own(Box::new(backup))),
        Err(SnapshotError::Gone(path)) => Err(OfflineError::NoFile(path)),
        Err(SnapshotError::Damaged { path, problem }) => {
            load_of_etcd(tasks, disk, &path).await?.ok_or(OfflineError::Damaged { path, problem })
        }
        Err(SnapshotError::WrongState { path, problem }) => Err(OfflineError::WrongState { path, problem }),
        Err(other) => Err(other.into()),
    }
}

/// Returns `None` if the file is not etcd's.
async fn load_of_etcd(tasks: &Tasks, disk: Arc<dyn Disk>, path: &Path) -> Result<Option<File>, OfflineError> {
    let file = path.to_owned();
    let reading = tasks.run_disk("etcd snapshot", async move {
        let bytes = mokv_base::environment::disk::read(&*disk, &file).await?;
        Ok(etcd::is_snapshot(&bytes)
            .then(|| etcd::convert(&bytes).map(|state| File::Etcd(Box::new(state), bytes.len() as u64))))
    });
    let converted = reading.await.map_err(|source| OfflineError::Io { path: path.to_owned(), source })?;
    converted.transpose().map_err(|problem| OfflineError::Etcd { path: path.to_owned(), problem })
}
