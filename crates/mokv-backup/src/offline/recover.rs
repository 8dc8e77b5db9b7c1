//! Creates a new cluster from one surviving member of a cluster that has permanently lost its quorum.
//!
//! Recovery applies the member's entire log, including entries not known to be committed. Those entries may have been
//! acknowledged to clients, because followers learn the commit index with a delay. Applying them is safe, because the
//! log is a single consistent history.
//!
//! Writes that never reached this member are lost, and there is no way to tell how many there were.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::StreamExt;
use mokv_base::environment::disk::Disk;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::initial_cluster::InitialCluster;
use mokv_node::check_no_gap;
use mokv_raft::drop_overruled;
use mokv_raft::identity::{DataDir, Identity, Origin, fresh_cluster_id};
use mokv_raft::log::{Log, LogOptions};
use mokv_raft::snapshot::Snapshots;
use mokv_raft::state_machine::{StateMachine, decode_membership};
use mokv_raft::types::{LogId, MemberInfo, NodeId, log_id};
use mokv_store::{StateHash, Store};
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use rand::Rng;

use super::founding::{FirstMembers, Founding, labels_in};
use super::{Founded, InitialMember, OfflineError};
use crate::RecordedPurges;

/// A member of the cluster that lost its quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurvivorMember {
    /// The member's node ID.
    pub node_id: NodeId,
    /// The member's name.
    pub name: String,
    /// The member's last known RPC address.
    pub rpc_addr: String,
    /// Whether the member was a voter.
    pub is_voter: bool,
}

/// Summary of a surviving member's data, for the operator to review before recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survey {
    /// ID of the cluster that lost its quorum.
    pub cluster_id: String,
    /// The surviving member's node ID in the old cluster.
    pub node_id: NodeId,
    /// The surviving member's name.
    pub name: String,
    /// ID of the member's last log entry. To find the most up-to-date survivor, compare the terms first and then the
    /// indexes.
    pub last: LogId,
    /// Last log entry known to be committed. Later entries are recovered too, because they may have been acknowledged
    /// to clients.
    pub committed: Option<LogId>,
    /// Store revision after applying the whole log.
    pub revision: u64,
    /// Number of keys.
    pub keys: u64,
    /// Hash of the state after applying the whole log.
    pub state_hash: StateHash,
    /// All members in the last known membership, including the survivor.
    pub members: Vec<SurvivorMember>,
}

/// A surviving member of a cluster that has lost its quorum, with its whole log applied in memory.
///
/// Holds the lock on the data directory. Opening the directory changes nothing, except that a torn final write is
/// discarded, as in a normal start.
pub struct Survivor {
    tasks: Tasks,
    data_dir: DataDir,
    store: Store,
    /// Highest Raft term found in the member's log or vote.
    term: u64,
    survey: Survey,
}

impl Survivor {
    /// Opens the data directory of a stopped node and applies its whole log in memory.
    ///
    /// # Errors
    ///
    /// Returns an [`OfflineError`] if the directory is in use or unreadable, or if the node has nothing to recover.
    pub async fn open(tasks: &Tasks, disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Self, OfflineError> {
        let data_dir = DataDir::open_existing(tasks, disk, dir.clone()).await?;
        let Identity { node_id, name, cluster_id, refused, .. } = data_dir.identity();
        let cluster_id = cluster_id.ok_or_else(|| OfflineError::InNoCluster(dir.clone()))?;

        data_dir.check_log_is_kept(Log::owns_file).await?;
        let mut log = Log::open(tasks, data_dir.disk(), data_dir.log_dir(), LogOptions::default()).await?;
        let snapshots = Snapshots::open(tasks, data_dir.disk(), data_dir.snapshot_dir()).await?;
        check_no_gap(&log, &snapshots).map_err(|error| OfflineError::Node(Box::new(error)))?;
        let failed = |source| OfflineError::Io { path: data_dir.log_dir(), source };
        drop_overruled(&mut log, &snapshots).await.map_err(failed)?;
        let store = Store::new();
        apply_all(&mut log, &snapshots, &store, &data_dir).await?;
        let committed = log.read_committed().await.map_err(failed)?;
        let vote = log.get_log_reader().await.read_vote().await.map_err(failed)?;
        log.close().await.map_err(failed)?;

        let last = last_applied(&store).ok_or_else(|| OfflineError::Empty(dir.clone()))?;
        let members = members(&store).map_err(OfflineError::Apply)?;
        let others = members.iter().filter(|member| member.is_voter && member.node_id != node_id);
        if others.count() == 0 && refused.is_none() {
            return Err(OfflineError::OnlyVoter(dir));
        }
        let stats = store.stats();
        let survey = Survey {
            cluster_id,
            node_id,
            name,
            last,
            committed: committed.min(Some(last)),
            revision: stats.revision,
            keys: stats.keys,
            state_hash: stats.state_hash,
            members,
        };
        let term = last.leader_id.term.max(vote.map_or(0, |vote| vote.leader_id.term));
        Ok(Self { tasks: tasks.clone(), data_dir, store, term, survey })
    }

    /// Returns a summary of the data that a recovery would keep.
    pub fn survey(&self) -> &Survey {
        &self.survey
    }

    /// Returns why the data directory was marked unusable, or `None` if it was not.
    pub fn why_unusable(&self) -> Option<String> {
        self.data_dir.identity().refused
    }

    /// Returns the old cluster's members and their peer URLs, with this node renamed to `name`. Returns `None` unless
    /// the cluster was started with etcd's flags.
    pub fn etcd_members(&self, name: &str) -> Option<InitialCluster> {
        let mut labels = labels_in(&self.store);
        if let Some(own) = labels.iter_mut().find(|label| label.expected_name == self.survey.name) {
            name.clone_into(&mut own.expected_name);
        }
        InitialCluster::of_labels(&labels)
    }

    /// Turns this node into the only member of a new cluster, keeping all of its data. The change is durable once this
    /// returns. The old log, snapshots and identity stay on disk.
    ///
    /// # Errors
    ///
    /// Returns an [`OfflineError`] if the new files cannot be written. The directory then keeps its old identity.
    pub async fn recover(self, initial_member: &InitialMember) -> Result<Founded, OfflineError> {
        let Self { tasks, data_dir, store, term, survey } = self;
        let generation = data_dir.next_generation().await?;
        let heir = Identity::new(new_node_id(&tasks, survey.node_id), initial_member.name.clone());
        let own = survey.members.iter().find(|member| member.node_id == survey.node_id);
        let info =
            MemberInfo::new(initial_member.name.clone(), own.map(|own| own.rpc_addr.clone()).unwrap_or_default());
        let founding = Founding {
            tasks: &tasks,
            disk: data_dir.disk(),
            log_dir: data_dir.log_dir_of(generation),
            snapshot_dir: data_dir.snapshot_dir_of(generation),
            cluster_id: fresh_cluster_id(&tasks),
            source: &survey.cluster_id,
            node_id: heir.node_id,
            members: FirstMembers::Alone { info, expected: &labels_in(&store) },
            store: &store,
            term,
            highest_revision: survey.revision,
            purges: &RecordedPurges::default(),
            options: initial_member,
        };
        let founded = founding.found().await?;
        let cluster_id = Some(founded.cluster_id.clone());
        let origin = Some(Origin { source_cluster_id: survey.cluster_id, has_grown: false });
        data_dir.succeed(Identity { cluster_id, generation, origin, ..heir }).await?;
        data_dir.close().await;
        Ok(founded)
    }
}

/// Generates a random, nonzero node ID that differs from `old`.
fn new_node_id(tasks: &Tasks, old: NodeId) -> NodeId {
    let mut rng = tasks.rng();
    loop {
        match rng.next_u64() {
            0 => {}
            id if id == old => {}
            id => return id,
        }
    }
}

/// Loads the newest snapshot into `store` and applies all later log entries.
async fn apply_all(
    log: &mut Log,
    snapshots: &Snapshots,
    store: &Store,
    data_dir: &DataDir,
) -> Result<(), OfflineError> {
    if let Some(newest) = snapshots.latest() {
        store.replace(snapshots.load(&newest).await?);
    }
    let next = store.stats().applied.map_or(0, |applied| applied.index + 1);
    let mut state_machine =
        StateMachine::new(store.clone(), snapshots.clone(), data_dir.watch_cluster_id(), Arc::default());
    let mut reader = log.get_log_reader().await;
    let entries = reader.entries_stream(next..).await;
    let entries = entries.map(|entry| entry.map(|entry| (entry, None)));
    state_machine.apply(std::pin::pin!(entries)).await.map_err(OfflineError::Apply)
}

fn last_applied(store: &Store) -> Option<LogId> {
    let applied = store.stats().applied?;
    Some(log_id(applied.term, applied.index))
}

fn members(store: &Store) -> io::Result<Vec<SurvivorMember>> {
    let Some(checkpoint) = store.checkpoint() else { return Ok(Vec::new()) };
    let stored = decode_membership(checkpoint.membership())?;
    let membership = stored.membership();
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let member = |(id, info): (&NodeId, &MemberInfo)| SurvivorMember {
        node_id: *id,
        name: info.name.clone(),
        rpc_addr: info.rpc_addr.clone(),
        is_voter: voters.contains(id),
    };
    Ok(membership.nodes().map(member).collect())
}
