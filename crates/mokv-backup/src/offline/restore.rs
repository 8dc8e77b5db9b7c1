//! Creates a new cluster from a snapshot file or from any point in a continuous backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_base::environment::disk::Disk;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::initial_cluster::InitialCluster;
use mokv_proto::internal::EtcdLabel;
use mokv_raft::identity::{DataDir, Identity, IdentityError, Origin, fresh_cluster_id};
use mokv_raft::types::MemberInfo;
use mokv_store::Store;

use super::etcd::SnapshotMember;
use super::founding::{FirstMembers, Founding, labels_in};
use super::{ETCD_CLUSTER, File, Founded, InitialMember, OfflineError, load};
use crate::load::Restored;
use crate::target::Target;
use crate::{Moment, RecordedPurges, load_from_location};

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
    Ok(restore_from(tasks, disk, Source::File(file), data_dir, initial_member, None).await?.founded)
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
    let done = restore_from(tasks, disk, Source::Backup(target, moment), data_dir, initial_member, None).await?;
    Ok((done.founded, done.time_ms))
}

/// What to restore.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    /// A snapshot file in mökv's or etcd's format.
    File(&'a Path),
    /// A continuous backup, as of a moment.
    Backup(&'a dyn Target, Moment),
}

/// The result of [`restore_from`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Restoration {
    /// The new cluster.
    pub founded: Founded,
    /// Unix time in milliseconds of the last restored write, or 0 if it is unknown.
    pub time_ms: u64,
    /// The members of the old cluster, if it was etcd or was started with etcd's flags.
    pub etcd_members: Option<InitialCluster>,
}

/// Like [`restore`] and [`restore_moment`]. With an `initial_cluster`, it restores in etcd's way: the same source must
/// be restored on each of those members, and they form the cluster once all of them run under etcd's flags.
///
/// # Errors
///
/// See [`restore`]. Also fails if `initial_cluster` lacks the member's name.
pub async fn restore_from(
    tasks: &Tasks,
    disk: Arc<dyn Disk>,
    source: Source<'_>,
    data_dir: PathBuf,
    initial_member: &InitialMember,
    initial_cluster: Option<&InitialCluster>,
) -> Result<Restoration, OfflineError> {
    let data_dir = DataDir::open_empty(tasks, disk.clone(), data_dir, &initial_member.name).await?;
    if initial_cluster.is_some_and(|cluster| !cluster.members().contains_key(&initial_member.name)) {
        return Err(IdentityError::NotListed(initial_member.name.clone()).into());
    }
    let Contents {
        restored: Restored { store, cluster_id: source_cluster_id, time_ms },
        highest_revision,
        purges,
        labels,
        notes,
    } = read(tasks, disk, source).await?;
    // Leave this node's address empty, because it is unknown until the node starts. If the old cluster had several
    // members, expect them to rejoin. If the old cluster had a single member, this node replaces it.
    let info = MemberInfo::new(initial_member.name.clone(), String::new());
    let expected = if labels.len() > 1 { &labels[..] } else { &[] };
    let founding = Founding {
        tasks,
        disk: data_dir.disk(),
        log_dir: data_dir.log_dir(),
        snapshot_dir: data_dir.snapshot_dir(),
        cluster_id: fresh_cluster_id(tasks),
        source: &source_cluster_id,
        node_id: data_dir.identity().node_id,
        members: initial_cluster.map_or(FirstMembers::Alone { info, expected }, FirstMembers::Listed),
        store: &store,
        term: store.stats().applied.map_or(0, |last| last.term),
        highest_revision,
        purges: &purges,
        options: initial_member,
    };
    let mut founded = Founded { is_from_etcd: source_cluster_id == ETCD_CLUSTER, ..founding.found().await? };
    founded.notes.extend(notes);
    let begin = |identity: &mut Identity| {
        identity.cluster_id = initial_cluster.is_none().then(|| founded.cluster_id.clone());
        identity.origin = Some(Origin { source_cluster_id, has_grown: false });
    };
    data_dir.amend(begin).await?;
    data_dir.close_restored().await;
    Ok(Restoration { founded, time_ms, etcd_members: InitialCluster::of_labels(&labels) })
}

/// The contents of a snapshot file or a continuous backup, loaded into memory.
struct Contents {
    restored: Restored,
    /// The highest revision that any cluster using this backup location has reached. The restored cluster can skip past
    /// it to avoid reusing revisions. 0 for a snapshot file.
    highest_revision: u64,
    purges: RecordedPurges,
    /// The etcd metadata of the old cluster's members. Empty if that cluster did not use etcd-style peer URLs.
    labels: Vec<EtcdLabel>,
    notes: Vec<String>,
}

async fn read(tasks: &Tasks, disk: Arc<dyn Disk>, source: Source<'_>) -> Result<Contents, OfflineError> {
    let own = |restored: Restored, highest_revision, purges| Contents {
        labels: labels_in(&restored.store),
        restored,
        highest_revision,
        purges,
        notes: Vec::new(),
    };
    let restored = |state, cluster_id| {
        let store = Store::new();
        store.replace(state);
        Restored { store, cluster_id, time_ms: 0 }
    };
    Ok(match source {
        Source::Backup(target, moment) => {
            let (restored, highest, purges) = load_from_location(target, moment).await?;
            own(restored, highest, purges)
        }
        Source::File(file) => match load(tasks, disk, file).await? {
            File::Own(backup) => own(restored(backup.state, backup.head.cluster_id), 0, RecordedPurges::default()),
            File::Etcd(converted, _) => {
                let restored = restored(converted.state, ETCD_CLUSTER.into());
                restored.store.note_source(&converted.source);
                Contents {
                    restored,
                    highest_revision: 0,
                    purges: RecordedPurges::default(),
                    labels: converted
                        .members
                        .into_iter()
                        .filter(|member| !member.name.is_empty())
                        .map(label_of)
                        .collect(),
                    notes: converted.notes,
                }
            }
        },
    })
}

fn label_of(SnapshotMember { id, name, peer_urls, is_learner }: SnapshotMember) -> EtcdLabel {
    EtcdLabel { member_id: id, peer_urls, added_as_learner: is_learner, expected_name: name, ..EtcdLabel::default() }
}
