//! Creates a new cluster from a snapshot file or from any point in a continuous backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::founding::Founding;
use super::{ETCD_CLUSTER, File, Founded, InitialMember, OfflineError, load};
use crate::backup::load::Restored;
use crate::backup::target::Target;
use crate::backup::{Moment, load_from_location, revisions_to_skip};
use crate::environment::disk::Disk;
use crate::environment::runtime::Tasks;
use crate::identity::{DataDir, Identity, Origin, fresh_cluster_id};
use crate::raft::types::MemberInfo;
use crate::store::Store;

/// Restores the snapshot `file` into `data_dir` as the first member of a new cluster. The directory must be empty or
/// missing. All keys, sessions and leases are durable once this returns. The file may be from `etcdctl snapshot save`.
///
/// # Errors
///
/// On an [`OfflineError`], no data is left in the directory, and no node starts in it. A crash may leave a log
/// without an identity. Such a directory must be removed before trying again.
pub async fn restore(
    tasks: &Tasks,
    disk: Arc<dyn Disk>,
    file: &Path,
    data_dir: PathBuf,
    initial_member: &InitialMember,
) -> Result<Founded, OfflineError> {
    let data_dir = DataDir::open_empty(tasks, disk.clone(), data_dir, &initial_member.name).await?;
    let (state, source_cluster_id, notes) = match load(tasks, disk, file).await? {
        File::Own(backup) => (backup.state, backup.head.cluster_id, Vec::new()),
        File::Etcd(converted, _) => (converted.state, ETCD_CLUSTER.into(), converted.notes),
    };
    let store = Store::new();
    store.replace(state);
    let is_from_etcd = source_cluster_id == ETCD_CLUSTER;
    Ok(Founded { notes, is_from_etcd, ..found_in(tasks, data_dir, &store, source_cluster_id, initial_member).await? })
}

/// Restores a continuous backup, as of `moment`, into `data_dir` as the first member of a new cluster. Also returns the
/// Unix time in milliseconds of the last restored write.
///
/// The skipped revisions are counted from the highest revision in the location, so that a second restore does not reuse
/// those of the first.
///
/// # Errors
///
/// See [`restore`].
pub async fn restore_moment(
    tasks: &Tasks,
    disk: Arc<dyn Disk>,
    target: &dyn Target,
    moment: Moment,
    data_dir: PathBuf,
    initial_member: &InitialMember,
) -> Result<(Founded, u64), OfflineError> {
    let data_dir = DataDir::open_empty(tasks, disk, data_dir, &initial_member.name).await?;
    let (Restored { store, cluster_id, time_ms }, highest) = load_from_location(target, moment).await?;
    let revisions_skipped = revisions_to_skip(store.revision(), highest, initial_member.revisions_skipped);
    let initial_member = InitialMember { revisions_skipped, ..initial_member.clone() };
    let founded = found_in(tasks, data_dir, &store, cluster_id, &initial_member).await?;
    Ok((founded, time_ms))
}

/// Initializes an empty data directory as the first member of a new cluster, with the contents of `store`.
async fn found_in(
    tasks: &Tasks,
    data_dir: DataDir,
    store: &Store,
    source_cluster_id: String,
    initial_member: &InitialMember,
) -> Result<Founded, OfflineError> {
    let founding = Founding {
        tasks,
        disk: data_dir.disk(),
        log_dir: data_dir.log_dir(),
        snapshot_dir: data_dir.snapshot_dir(),
        cluster_id: fresh_cluster_id(tasks),
        node_id: data_dir.identity().node_id,
        // Leave the RPC address empty, because it is unknown until the node starts. The membership is then updated from
        // gossip.
        info: MemberInfo::new(initial_member.name.clone(), String::new()),
        store,
        term: store.stats().applied.map_or(0, |last| last.term),
        revisions_skipped: initial_member.revisions_skipped,
    };
    let founded = founding.found().await?;
    let begin = |identity: &mut Identity| {
        identity.cluster_id = Some(founded.cluster_id.clone());
        identity.origin = Some(Origin { source_cluster_id, has_grown: false });
    };
    data_dir.amend(begin).await?;
    data_dir.close_restored().await;
    Ok(founded)
}
