//! Verifies a snapshot file and summarizes its contents.

use std::path::Path;
use std::sync::Arc;

use mokv_base::environment::disk::Disk;
use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal::LogId;
use mokv_raft::snapshot::codec;
use mokv_store::{StateHash, Store};

use super::{ETCD_CLUSTER, File, OfflineError, load};

/// Summary of a verified snapshot file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// ID of the cluster that the snapshot was taken from.
    pub cluster_id: String,
    /// ID of the last log entry included in the snapshot.
    pub last_log_id: LogId,
    /// Store revision of the snapshot.
    pub revision: u64,
    /// Number of keys.
    pub keys: u64,
    /// Number of client sessions.
    pub sessions: u64,
    /// Number of leases.
    pub leases: u64,
    /// File size in bytes.
    pub size: u64,
    /// Hash of the loaded state, verified against the hash recorded in the file.
    pub state_hash: StateHash,
    /// Warnings about data in an etcd snapshot that a restore would change or omit.
    pub notes: Vec<String>,
    /// True if the file has etcd's format.
    pub is_from_etcd: bool,
}

/// Verifies a snapshot file's checksums and state hash. This loads the whole snapshot, so it needs as much memory as a
/// node with the same data.
///
/// # Errors
///
/// Fails if the file is missing, unreadable or corrupt, or if its state hash does not match.
pub async fn inspect(tasks: &Tasks, disk: Arc<dyn Disk>, path: &Path) -> Result<Inspection, OfflineError> {
    let (state, cluster_id, last_log_id, size, notes) = match load(tasks, disk, path).await? {
        File::Own(backup) => {
            let damaged = |problem| OfflineError::Damaged { path: path.to_owned(), problem };
            let last_log_id = codec::last_log_id(&backup.head).map_err(damaged)?;
            (backup.state, backup.head.cluster_id, last_log_id, backup.size, Vec::new())
        }
        File::Etcd(converted, size) => (converted.state, ETCD_CLUSTER.into(), LogId::default(), size, converted.notes),
    };
    let store = Store::new();
    store.replace(state);
    let stats = store.stats();
    Ok(Inspection {
        notes,
        is_from_etcd: cluster_id == ETCD_CLUSTER,
        cluster_id,
        last_log_id,
        revision: stats.revision,
        keys: stats.keys,
        sessions: stats.sessions,
        leases: stats.leases,
        size,
        state_hash: stats.state_hash,
    })
}
