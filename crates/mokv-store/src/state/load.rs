//! Rebuilds the store's state from a snapshot.

use std::fmt;

use bytes::Bytes;
use mokv_proto::internal;
use prost::Message;

use super::settled::Settled;
use super::starts::MemberStarts;
use crate::Position;
use crate::access::AccessState;
use crate::features::{self, FEATURE_LEVEL};
use crate::hash::StateHash;
use crate::history::deletions::Deletions;
use crate::leases::Leases;
use crate::map::record_map::RecordMapBuilder;
use crate::pairs::Pairs;
use crate::record::Stored;
use crate::record::pair_ref::PairRef;
use crate::sessions::Sessions;
use crate::time::cluster_time::ClusterTime;
use crate::timeline::purges::Purges;
use crate::versions::Versions;

/// Error returned when a snapshot is corrupt or incompatible. The store is left unchanged, so the caller can try
/// another snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// The snapshot header is malformed.
    #[error("malformed snapshot header: {0}")]
    Head(&'static str),

    /// The snapshot requires a higher feature level than this release supports, so this node cannot join the cluster
    /// that wrote it.
    #[error(
        "the snapshot needs feature level {0}, but this release only supports level {FEATURE_LEVEL}: upgrade to the release that wrote the snapshot, or a later one"
    )]
    Newer(u32),

    /// The snapshot contains an invalid session.
    #[error("malformed session {client_id} in a snapshot: {problem}")]
    Session {
        /// Client ID of the invalid session.
        client_id: u64,
        /// The reason the session is invalid.
        problem: &'static str,
    },

    /// The snapshot contains a kept version that cannot be decoded.
    #[error("corrupt snapshot: a kept version is malformed")]
    Version,

    /// A key is attached to a lease that is missing from the snapshot.
    #[error("corrupt snapshot: a key is attached to lease {lease_id}, which does not exist")]
    UnknownLease {
        /// ID of the missing lease.
        lease_id: u64,
    },

    /// The keys in the snapshot are not in strictly ascending order.
    #[error("corrupt snapshot: key number {number} is duplicated or out of order")]
    KeyOrder {
        /// Zero-based index of the pair that is out of order.
        number: usize,
    },

    /// The number of key-value pairs does not match the snapshot header.
    #[error("corrupt snapshot: found {found} pairs, but the header declares {expected}")]
    KeyCount {
        /// The number of pairs declared in the header.
        expected: u64,
        /// The number of pairs actually read.
        found: u64,
    },

    /// The hash of the loaded state does not match the snapshot header.
    #[error("corrupt snapshot: the data has state hash {found}, but the header declares {expected}")]
    StateHash {
        /// The hash stored in the header.
        expected: StateHash,
        /// The hash computed from the loaded data.
        found: StateHash,
    },
}

/// Loads a snapshot incrementally. Create the loader from the header, push all sessions, pairs and versions, then call
/// `finish` to verify the result.
pub struct Loader {
    applied: Position,
    membership: Bytes,
    revision: u64,
    keys: u64,
    state_hash: StateHash,
    sessions: Sessions,
    starts: MemberStarts,
    leases: Leases,
    access: AccessState,
    cluster_time: ClusterTime,
    feature_level: u32,
    deletions: Deletions,
    compacted: u64,
    script_time: Option<internal::ScriptTime>,
    majority_ms: u64,
    awaits_bump: bool,
    last_changes: Option<internal::LastChanges>,
    epochs: Vec<internal::Epoch>,
    timeline: Option<internal::Timeline>,
    pairs: RecordMapBuilder,
    versions: Versions,
}

/// Consecutive pairs of a snapshot, converted to the store's format. Batches can be built in parallel.
pub struct PairBatch {
    pairs: RecordMapBuilder,
    /// `false` if a key was out of order. The batch then ends before that key.
    is_sorted: bool,
}

impl<'a> FromIterator<PairRef<'a>> for PairBatch {
    fn from_iter<I: IntoIterator<Item = PairRef<'a>>>(items: I) -> Self {
        let mut pairs = RecordMapBuilder::default();
        for pair in items {
            if !pairs.ends_before(pair.key) {
                return Self { pairs, is_sorted: false };
            }
            pairs.push(Stored::from(pair));
        }
        pairs.close_page();
        Self { pairs, is_sorted: true }
    }
}

/// A verified snapshot, ready to be installed with [`Store::replace`](crate::Store::replace).
pub struct Loaded {
    pub(crate) applied: Position,
    pub(crate) pairs: Pairs,
    pub(crate) sessions: Sessions,
    pub(crate) starts: MemberStarts,
    pub(crate) access: AccessState,
    pub(crate) membership: Bytes,
    pub(crate) epochs: Vec<internal::Epoch>,
    pub(crate) cluster_time: ClusterTime,
    pub(crate) feature_level: u32,
}

impl Loader {
    /// Creates a loader from a snapshot header.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::Newer`] if the snapshot needs a newer release, or [`LoadError::Head`] if the header is
    /// malformed.
    pub fn new(head: internal::SnapshotHead) -> Result<Self, LoadError> {
        if head.feature_level > FEATURE_LEVEL {
            return Err(LoadError::Newer(head.feature_level));
        }
        if !features::is_known(head.feature_level) {
            return Err(LoadError::Head("a development build wrote it: export the data with that build"));
        }
        let last = internal::LogId::decode(head.last_log_id).map_err(|_| LoadError::Head("no log position"))?;
        let state_hash = head.state_hash.as_ref().try_into().map_err(|_| LoadError::Head("no state hash"))?;
        Ok(Self {
            applied: Position { term: last.term, index: last.index },
            membership: head.membership,
            revision: head.revision,
            keys: head.keys,
            state_hash: StateHash::from_bytes(state_hash),
            sessions: Sessions::new(head.next_client_id),
            starts: MemberStarts::load(&head.starts),
            leases: Leases::load(head.next_lease_id, &head.leases).map_err(LoadError::Head)?,
            access: AccessState::load(head.access),
            cluster_time: ClusterTime::from_millis(head.log_time_ms),
            feature_level: head.feature_level,
            deletions: Deletions::load(head.deletions.as_ref(), head.revision),
            compacted: head.compacted_revision,
            script_time: head.script_time,
            majority_ms: head.majority_time_ms,
            awaits_bump: head.awaits_bump,
            last_changes: head.last_changes,
            timeline: head.timeline,
            epochs: head.epochs,
            pairs: RecordMapBuilder::default(),
            versions: Versions::default(),
        })
    }

    /// Adds a lease that did not fit into the snapshot's head.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::Head`] if the lease's ID is zero or in use.
    pub fn push_lease(&mut self, lease: &internal::Lease) -> Result<(), LoadError> {
        self.leases.add(lease).map_err(LoadError::Head)
    }

    /// Adds a session from the snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::Session`] if the session is invalid.
    pub fn push_session(&mut self, session: internal::Session) -> Result<(), LoadError> {
        let client_id = session.client_id;
        self.sessions.load(session).map_err(|problem| LoadError::Session { client_id, problem })
    }

    /// Adds a key-value pair from the snapshot, copying its bytes.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::KeyOrder`] if the key is not greater than the previous key.
    pub fn push_pair(&mut self, pair: internal::Pair) -> Result<(), LoadError> {
        if !self.pairs.ends_before(&pair.key) {
            return Err(LoadError::KeyOrder { number: self.pairs.len() });
        }
        self.pairs.push(Stored::from(&pair));
        Ok(())
    }

    /// Adds the next batch of pairs from the snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::KeyOrder`] if any key is not greater than the previous key.
    pub fn push_batch(&mut self, batch: PairBatch) -> Result<(), LoadError> {
        if batch.pairs.first_key().is_none_or(|first| self.pairs.ends_before(first)) {
            self.pairs.append(batch.pairs);
            if batch.is_sorted {
                return Ok(());
            }
        }
        Err(LoadError::KeyOrder { number: self.pairs.len() })
    }

    /// Adds a kept version from the snapshot, copying its bytes.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::Version`] if the version is malformed.
    pub fn push_version(&mut self, version: &internal::Pair) -> Result<(), LoadError> {
        self.versions.load(version).then_some(()).ok_or(LoadError::Version)
    }

    /// Verifies the loaded data against the snapshot header and returns the complete state.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::KeyCount`], [`LoadError::UnknownLease`] or [`LoadError::StateHash`] if verification fails.
    pub fn finish(self) -> Result<Loaded, LoadError> {
        let found = self.pairs.len() as u64;
        if found != self.keys {
            return Err(LoadError::KeyCount { expected: self.keys, found });
        }
        let mut pairs = Pairs::from_records(self.pairs.finish(), self.revision, self.leases, self.deletions)
            .map_err(|lease_id| LoadError::UnknownLease { lease_id })?;
        pairs.script_time = self.script_time;
        (pairs.majority_ms, pairs.awaits_bump) = (self.majority_ms, self.awaits_bump);
        pairs.versions = self.versions;
        pairs.versions.finish_loading();
        pairs.load_timeline(self.timeline);
        pairs.load_past(self.compacted, self.last_changes.as_ref());
        let Self { applied, membership, epochs, sessions, starts, access, cluster_time, feature_level, .. } = self;
        let found = Settled::new(Some(applied), &pairs, &sessions, &starts, &access, cluster_time, feature_level).hash;
        if found != self.state_hash {
            return Err(LoadError::StateHash { expected: self.state_hash, found });
        }
        Ok(Loaded { applied, pairs, sessions, starts, access, membership, epochs, cluster_time, feature_level })
    }
}

impl Loaded {
    /// Builds a state from the data of another kind of store. The pairs must be sorted by key, and the cluster time
    /// starts at 0. Returns `None` if the pairs or leases do not fit together.
    pub fn of_other_store(
        revision: u64,
        records: impl IntoIterator<Item = internal::Pair>,
        leases: &[internal::Lease],
        access: internal::Access,
    ) -> Option<Self> {
        let mut pairs = Pairs::empty_at(revision, Leases::load(1, leases).ok()?);
        records.into_iter().all(|pair| pairs.append(Stored::from(&pair))).then(|| Self {
            applied: Position { term: 1, index: 0 },
            pairs,
            sessions: Sessions::new(1),
            starts: MemberStarts::default(),
            access: AccessState::load(Some(access)),
            membership: Bytes::new(),
            epochs: Vec::new(),
            cluster_time: ClusterTime::default(),
            feature_level: FEATURE_LEVEL,
        })
    }

    /// Replaces the list of purged keys.
    pub fn with_purges(mut self, purges: internal::Purges) -> Self {
        self.pairs.timeline.purges = Purges::load(purges).into();
        self
    }

    /// Sets the Unix time in milliseconds at which the data was current, or 0 if it is unknown.
    pub fn with_time(mut self, time_ms: u64) -> Self {
        (self.pairs.majority_ms, self.pairs.timeline.last_ms) = (time_ms, time_ms);
        self
    }

    /// Returns the position of the last log entry included in the snapshot.
    pub fn applied(&self) -> Position {
        self.applied
    }
}

impl fmt::Debug for Loader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loader").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl fmt::Debug for Loaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loaded").field("applied", &self.applied).finish_non_exhaustive()
    }
}
