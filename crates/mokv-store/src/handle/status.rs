//! Reports the store's progress, clocks and size.

use mokv_base::types::{NodeId, Start};
use mokv_proto::internal::{Epoch, ScriptTime};
use tokio::sync::watch;

use crate::hash::StateHash;
use crate::time::cluster_time::ClusterTime;
use crate::{Store, features};

/// The position of an entry in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The index of the entry in the log.
    pub index: u64,
}

/// The store's last applied log position and current revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Position of the last applied log entry, if any.
    pub applied: Option<Position>,
    /// The store's revision after the last applied entry.
    pub revision: u64,
}

impl Progress {
    /// Returns whether the store includes everything that is committed up to the read index `entry`.
    ///
    /// A read index may name an entry that is never committed. Any entry of a later term then shows that the index's
    /// own term has nothing more to apply.
    pub fn covers(&self, entry: mokv_proto::internal::LogId) -> bool {
        self.applied >= Some(Position { term: entry.term, index: entry.index })
    }
}

/// Statistics about the store.
///
/// All fields except `memory_bytes` and `pins` reflect the last fully applied log entry. They can therefore be compared
/// between nodes with the same `applied` position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stats {
    /// Position of the last applied log entry, if any.
    pub applied: Option<Position>,
    /// The store's current revision.
    pub revision: u64,
    /// Number of keys in the store.
    pub keys: u64,
    /// Number of open client sessions.
    pub sessions: u64,
    /// Number of active leases.
    pub leases: u64,
    /// The cluster time as of the last applied log entry.
    pub cluster_time: ClusterTime,
    /// Hash of the replicated state.
    pub state_hash: StateHash,
    /// Estimated memory allocated for keys, values and bookkeeping, in bytes. Includes overwritten records that open
    /// read views still need.
    pub memory_bytes: u64,
    /// Number of open read views, including those held by checkpoints.
    pub pins: u64,
}

impl Stats {
    /// Returns `true` if a client has ever written to the store.
    pub fn is_taken(&self) -> bool {
        // Revision 1 does not imply a write, because an empty store can start at revision 1.
        self.revision > 1 || self.keys > 0 || self.sessions > 0 || self.leases > 0
    }
}

impl Store {
    /// Returns the latest epochs of the log, oldest first.
    pub fn epochs(&self) -> Vec<Epoch> {
        self.shared.read().epochs.clone()
    }

    /// Returns the memory that the kept versions take. It is part of [`Store::data_bytes`].
    pub fn version_bytes(&self) -> u64 {
        self.shared.read().pairs.versions.totals().bytes as u64
    }

    /// Returns the highest cluster time that the store has applied.
    pub fn cluster_time(&self) -> ClusterTime {
        self.shared.read().cluster_time
    }

    /// Returns the cluster's feature level, which determines the commands that may be written to the log. See
    /// [`features`].
    pub fn feature_level(&self) -> u32 {
        self.shared.read().feature_level
    }

    /// Returns whether the cluster has reached [`features::BASE_LEVEL`].
    pub fn has_base_level(&self) -> bool {
        self.feature_level() >= features::BASE_LEVEL
    }

    /// Returns the latest time that a Redis script has seen.
    pub fn script_time(&self) -> Option<ScriptTime> {
        self.shared.read().pairs.script_time
    }

    /// Returns the memory taken by old records that are kept only for open read views.
    pub fn retained_bytes(&self) -> usize {
        let state = self.shared.read();
        state.memory_bytes() - state.data_bytes()
    }

    /// Returns the store's current revision.
    pub fn revision(&self) -> u64 {
        self.shared.read().pairs.revision()
    }

    /// Returns the latest recorded incarnation of a member.
    pub fn start_of(&self, node_id: NodeId) -> Option<Start> {
        self.shared.read().starts.get(node_id)
    }

    /// Returns statistics about the store.
    pub fn stats(&self) -> Stats {
        let state = self.shared.read();
        let settled = state.settled;
        Stats {
            applied: settled.progress.applied,
            revision: settled.progress.revision,
            keys: settled.keys as u64,
            sessions: settled.sessions as u64,
            leases: settled.leases as u64,
            cluster_time: settled.cluster_time,
            state_hash: settled.hash,
            memory_bytes: state.memory_bytes() as u64,
            pins: state.pins() as u64,
        }
    }

    /// Returns the estimated size of the live data, in bytes. Unlike [`Stats::memory_bytes`], this excludes old records
    /// kept for read views.
    pub fn data_bytes(&self) -> u64 {
        self.shared.read().data_bytes() as u64
    }

    /// Returns the part of [`Store::data_bytes`] that counts towards the memory quota. Sessions do not count, because they
    /// have their own limits, and no operator could delete them.
    pub fn quota_bytes(&self) -> u64 {
        self.shared.read().pairs.data_bytes() as u64
    }

    /// Returns [`Stats::memory_bytes`] without the sessions. Operators compare this with the memory quota.
    pub fn bytes_without_sessions(&self) -> u64 {
        let state = self.shared.read();
        (state.memory_bytes() - state.sessions.memory_bytes()) as u64
    }

    /// Returns the total size of the keys, values and their metadata. A snapshot needs slightly more space for them.
    pub fn content_bytes(&self) -> u64 {
        self.shared.read().pairs.content_bytes() as u64
    }

    /// Subscribes to the applied position and revision, which are updated after each log entry. Use this to wait until
    /// an entry is applied.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.shared.progress.subscribe()
    }
}
