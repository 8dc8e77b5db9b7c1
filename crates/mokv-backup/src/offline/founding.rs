//! Writes the initial log and snapshot of a restored or recovered node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_base::environment::disk::Disk;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::initial_cluster::InitialCluster;
use mokv_base::types::units::millis;
use mokv_proto::internal::EtcdLabel;
use mokv_raft::log::{Log, LogOptions};
use mokv_raft::snapshot::{SnapshotError, Snapshots};
use mokv_raft::state_machine::decode_membership;
use mokv_raft::types::{self, MemberInfo, NodeId, RaftMembership, StoredMembership, Vote};
use mokv_store::features::REAL_TIME_TTLS;
use mokv_store::{Position, Store, command};
use openraft::storage::RaftLogStorage;
use prost::Message;

use super::{Bump, Founded, IDS_SKIPPED, InitialMember, OfflineError};
use crate::load::apply_to_copy;
use crate::{RecordedPurges, revisions_to_skip};

/// The initial members of a restored or recovered cluster.
pub(super) enum FirstMembers<'a> {
    /// This node is the only voter. `expected` lists the members named in the restored snapshot, which may join later.
    Alone { info: MemberInfo, expected: &'a [EtcdLabel] },
    /// All listed members are voters, and are restored from the same data. They learn each other's node IDs when they
    /// first connect.
    Listed(&'a InitialCluster),
}

impl FirstMembers<'_> {
    /// Returns the initial membership. For `Listed`, also returns a cluster ID. The ID is derived from `data`, a
    /// summary of the restored state, so that all members compute the same ID.
    fn membership(self, node_id: NodeId, data: &str) -> (RaftMembership, Option<u64>) {
        let (voters, nodes, cluster_id): (_, BTreeMap<_, _>, _) = match self {
            Self::Alone { info, expected } => {
                let expected = expected.iter().cloned().map(MemberInfo::unstarted);
                (BTreeSet::from([node_id]), expected.chain([(node_id, info)]).collect(), None)
            }
            Self::Listed(cluster) => {
                let (cluster_id, labels) = (cluster.fingerprint(data), cluster.labels());
                let voters = labels.iter().map(|label| label.member_id).collect();
                let nodes = labels.into_iter().map(|label| MemberInfo::unstarted(EtcdLabel { cluster_id, ..label }));
                (voters, nodes.collect(), Some(cluster_id))
            }
        };
        (RaftMembership::new(vec![voters], nodes).expect("the voters are in the node list"), cluster_id)
    }
}

/// Returns the etcd metadata of each named member that is recorded in `store`. The result is empty unless the cluster
/// was started with etcd's flags.
pub(super) fn labels_in(store: &Store) -> Vec<EtcdLabel> {
    let Some(Ok(stored)) = store.checkpoint().map(|state| decode_membership(state.membership())) else {
        return Vec::new();
    };
    let label = |(node_id, info): (&NodeId, &MemberInfo)| {
        let label = info.etcd.as_ref().filter(|_| !info.name.is_empty())?;
        Some(EtcdLabel {
            member_id: label.member_id,
            peer_urls: label.peer_urls.clone(),
            added_as_learner: label.added_as_learner && stored.membership().voter_ids().all(|voter| voter != *node_id),
            expected_name: info.name.clone(),
            ..EtcdLabel::default()
        })
    };
    stored.membership().nodes().filter_map(label).collect()
}

/// Parameters for creating a cluster from an existing store.
pub(super) struct Founding<'a> {
    pub(super) tasks: &'a Tasks,
    pub(super) disk: Arc<dyn Disk>,
    /// Directory for the new log. Must be empty or missing.
    pub(super) log_dir: PathBuf,
    /// Directory for the new snapshot. Must be empty or missing.
    pub(super) snapshot_dir: PathBuf,
    pub(super) cluster_id: String,
    /// ID of the old cluster whose data is being restored.
    pub(super) source: &'a str,
    pub(super) node_id: NodeId,
    pub(super) members: FirstMembers<'a>,
    /// The initial state of the new cluster.
    pub(super) store: &'a Store,
    /// Highest Raft term known to have been used by the old cluster.
    pub(super) term: u64,
    /// The highest revision that the old cluster or another restored one is known to have reached.
    pub(super) highest_revision: u64,
    pub(super) purges: &'a RecordedPurges,
    pub(super) options: &'a InitialMember,
}

impl Founding<'_> {
    /// Writes and syncs the initial log and snapshot. On failure, tries to delete any files that were written.
    pub(super) async fn found(self) -> Result<Founded, OfflineError> {
        let (tasks, disk) = (self.tasks, self.disk.clone());
        let dirs = [self.log_dir.clone(), self.snapshot_dir.clone()];
        let founded = self.write().await;
        if founded.is_err() {
            let clearing = async move {
                for dir in &dirs {
                    clear(&*disk, dir).await;
                }
                Ok(())
            };
            // Ignore cleanup errors. No identity refers to the leftover files, so no node will load them.
            drop(tasks.run_disk("clear", clearing).await);
        }
        founded
    }

    async fn write(self) -> Result<Founded, OfflineError> {
        let Self {
            tasks,
            disk,
            log_dir,
            snapshot_dir,
            cluster_id,
            source,
            node_id,
            members,
            store,
            term,
            highest_revision,
            purges,
            options,
        } = self;
        let revisions_skipped = revisions_to_skip(store.revision(), highest_revision, options.bump.fixed());
        if !store.skip(revisions_skipped, IDS_SKIPPED) {
            return Err(OfflineError::NoNumbers(revisions_skipped));
        }
        store.note_source(source);
        match (options.bump, &members) {
            (Bump::Exactly(_), _) => {}
            (Bump::ByAge { .. }, FirstMembers::Listed(cluster)) if cluster.members().len() > 1 => {
                apply_to_copy(store, command::raise_level(REAL_TIME_TTLS));
                store.defer_bump();
            }
            (Bump::ByAge { now }, _) => store.bump_by_age(millis(now)),
        }
        // Purge after the bump, because a deletion takes a revision, which the old cluster must not have used.
        let notes = purges.apply(store);
        if options.keeps_ttls {
            store.keep_ttls();
        }
        let applied = store.stats().applied;
        let at = Position { term, index: applied.map_or(0, |applied| applied.index + 1) };
        let log_id = types::log_id(at.term, at.index);
        let data = format!(
            "{} {} {} {} {}",
            store.stats().state_hash,
            store.revision(),
            store.feature_level(),
            at.term,
            at.index
        );
        let (membership, derived_id) = members.membership(node_id, &data);
        let cluster_id = derived_id.map_or(cluster_id, |id| format!("{id:016x}"));
        let membership = StoredMembership::new(Some(log_id), membership);
        let encoded = types::stored_membership_to_proto(&membership).encode_to_vec();
        store.apply_membership(at, encoded.into(), &[node_id]);

        // Write the log before the snapshot, so that an interrupted restore is detected. The identity file is written
        // last, and a node refuses to start if it finds a log but no identity file.
        let mut log = Log::open(tasks, disk.clone(), log_dir.clone(), LogOptions::default()).await?;
        let logged = async {
            log.save_committed(Some(log_id)).await?;
            // Save a vote for the old cluster's last term, so that the node's first election uses a higher term.
            log.save_vote(&Vote::new(term, node_id)).await?;
            log.purge(log_id).await?;
            log.close().await
        };
        logged.await.map_err(|source| OfflineError::Io { path: log_dir, source })?;
        let snapshots = Snapshots::open(tasks, disk, snapshot_dir.clone()).await?;
        let checkpoint = store.checkpoint().expect("an entry was applied");
        match snapshots.write(checkpoint, &cluster_id).await {
            Err(SnapshotError::DiskFull) => return Err(OfflineError::DiskFull(snapshot_dir)),
            written => written?,
        };
        let stats = store.stats();
        Ok(Founded {
            cluster_id,
            node_id,
            revision: stats.revision,
            keys: stats.keys,
            sessions: stats.sessions,
            state_hash: stats.state_hash,
            notes,
            is_from_etcd: false,
        })
    }
}

/// Deletes the files in `dir` on a best-effort basis.
async fn clear(disk: &dyn Disk, dir: &Path) {
    let Ok(names) = disk.list(dir).await else { return };
    for name in names {
        if let Err(error) = disk.remove(&dir.join(&name)).await {
            tracing::warn!(dir = %dir.display(), name, %error, "failed to remove a partially written file");
        }
    }
    drop(disk.sync_dir(dir).await);
}
