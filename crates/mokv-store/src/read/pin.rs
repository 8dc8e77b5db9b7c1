//! Consistent views of the store that are unaffected by concurrent writes.

use std::fmt;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mokv_base::environment::lock::Locked;
use mokv_proto::internal;
use prost::Message;

use crate::access::{Access, AccessState};
use crate::hash::StateHash;
use crate::record::Record;
use crate::scan::{Chunk, ChunkLimit, Found, KeyRange, Order};
use crate::sessions::ByClient;
use crate::state::{State, garbage_bytes};
use crate::time::cluster_time::ClusterTime;
use crate::time::deadline::Now;
use crate::{FEW_LEASES_MAX, LeaseTable, Position, Shared, versions};

/// Maximum number of old records to clean up per lock acquisition when a read view is dropped. One batch takes tens of
/// microseconds.
const COLLECTED_MAX: usize = 64;

/// A read-only view of all key-value pairs, pinned at one revision.
///
/// Creating a view copies nothing. While the view exists, the store keeps any overwritten records that the view needs.
///
/// Dropping the view frees these records on the calling thread, at about 0.5 µs each. The work is done in small
/// batches, so other threads are blocked only briefly. If a snapshot has replaced the state, the old state is freed
/// when its last view is dropped.
pub struct ReadView {
    shared: Arc<Shared>,
    generation: u64,
    revision: u64,
}

impl ReadView {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self::locked(shared, &mut shared.write())
    }

    /// Creates a view of the current revision for a caller that already holds the write lock.
    pub(crate) fn locked(shared: &Arc<Shared>, state: &mut State) -> Self {
        Self { shared: Arc::clone(shared), generation: state.generation, revision: state.pairs.pin() }
    }

    /// Returns the revision that this view is pinned to.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the next chunk of pairs in `range`, in ascending key order. Use [`Chunk::next`] to continue the scan.
    /// Writers are blocked for at most one chunk.
    pub fn scan(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.find(range, limit, Order::Ascending).into()
    }

    /// Returns the next chunk of pairs in `range`, in descending key order.
    pub fn scan_back(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.find(range, limit, Order::Descending).into()
    }

    /// Returns the record for `key` as of the pinned revision.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        let state = self.shared.read();
        let stored = state.pairs_of(self.generation).get_at(self.revision, key).cloned();
        drop(state);
        stored.map(Record::from)
    }

    /// Counts the keys in the next chunk of `range`. The byte limit in `limit` is ignored.
    ///
    /// Also returns the key to resume from with [`KeyRange::starting_at`], or `None` at the end of the range.
    pub fn count(&self, range: &KeyRange, limit: ChunkLimit) -> (u64, Option<Bytes>) {
        let state = self.shared.read();
        let (count, next) = state.pairs_of(self.generation).count(self.revision, range, limit.entries_max);
        (count, next.map(|key| Bytes::copy_from_slice(key.as_slice())))
    }

    /// Counts the keys in `range` at the pinned revision, by adjusting the current count for later creations and
    /// deletions. Returns `None` if those changes were evicted or are not indexed yet.
    pub(super) fn count_all(&self, range: &KeyRange) -> Option<u64> {
        let state = self.shared.read();
        let pairs = state.pairs_of(self.generation);
        let (live, later) = (pairs.count_live(range), pairs.past(self.revision).ok()?);
        drop(state);
        (!later.sort_some()).then(|| live.saturating_add_signed(-later.added_keys(range)))
    }

    pub(crate) fn find(&self, range: &KeyRange, limit: ChunkLimit, order: Order) -> Found {
        self.shared.read().pairs_of(self.generation).scan(self.revision, range, limit, order)
    }
}

impl fmt::Debug for ReadView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadView").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl Drop for ReadView {
    fn drop(&mut self) {
        // Each lock guard is released before the records are dropped, so freeing memory does not block other threads.
        let garbage = self.shared.write().release(self.generation, self.revision);
        self.shared.free(garbage_bytes(&garbage), garbage);
        while let Some((records, pages)) = self.shared.collect(COLLECTED_MAX) {
            drop(records);
            self.shared.free(pages.iter().map(|page| page.totals().bytes).sum(), pages);
        }
    }
}

/// A consistent view of the entire state between two log entries, used to write a snapshot.
pub struct Checkpoint {
    pub(crate) pin: ReadView,
    pub(crate) version_cursor: Mutex<versions::VersionCursor>,
    pub(crate) versions: u64,
    pub(crate) applied: Position,
    pub(crate) membership: Bytes,
    pub(crate) keys: usize,
    pub(crate) state_hash: StateHash,
    pub(crate) next_client_id: u64,
    pub(crate) sessions: Arc<ByClient>,
    pub(crate) starts: Vec<internal::MemberStart>,
    pub(crate) cluster_time: ClusterTime,
    pub(crate) next_lease_id: u64,
    pub(crate) leases: LeaseTable,
    pub(crate) feature_level: u32,
    pub(crate) deletions: internal::Deletions,
    pub(crate) access: Option<internal::Access>,
    pub(crate) compacted: u64,
    pub(crate) majority_ms: u64,
    pub(crate) awaits_bump: bool,
    pub(crate) script_time: Option<internal::ScriptTime>,
    pub(crate) last_changes: Option<internal::LastChanges>,
    pub(crate) timeline: internal::Timeline,
    pub(crate) epochs: Vec<internal::Epoch>,
    /// Exclusive upper bound for the keys in the checkpoint. Set only during a restore.
    pub(crate) end: Option<Bytes>,
}

impl Checkpoint {
    /// Returns the position of the last log entry included in the checkpoint.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// Returns the encoded membership last passed to [`Store::apply_membership`](crate::Store::apply_membership), or
    /// empty bytes if there is none.
    pub fn membership(&self) -> &Bytes {
        &self.membership
    }

    /// Returns the store's revision at the time of the checkpoint.
    pub fn revision(&self) -> u64 {
        self.pin.revision()
    }

    /// Returns the time of the checkpoint's latest batch. See [`Store::logged_time`](crate::Store::logged_time).
    pub fn logged_time(&self) -> Now {
        Now { cluster_time: self.cluster_time, unix_ms: self.majority_ms }
    }

    /// Returns the number of keys in the checkpoint.
    pub fn keys(&self) -> u64 {
        self.keys as u64
    }

    /// Returns the state hash at the time of the checkpoint.
    pub fn state_hash(&self) -> StateHash {
        self.state_hash
    }

    /// Decodes the users, roles and permissions at the time of the checkpoint.
    pub fn access(&self) -> Access {
        Access::new(&AccessState::load(self.access.clone()))
    }

    /// Returns the list of purged keys at the time of the checkpoint.
    pub fn purges(&self) -> Option<&internal::Purges> {
        self.timeline.purges.as_ref()
    }

    /// Builds the snapshot header for this checkpoint.
    pub fn head(&self, cluster_id: impl Into<String>) -> internal::SnapshotHead {
        let last_log_id = internal::LogId { term: self.applied.term, index: self.applied.index };
        internal::SnapshotHead {
            last_log_id: last_log_id.encode_to_vec().into(),
            membership: self.membership.clone(),
            revision: self.revision(),
            keys: self.keys(),
            state_hash: Bytes::copy_from_slice(&self.state_hash.to_bytes()),
            next_client_id: self.next_client_id,
            cluster_id: cluster_id.into(),
            starts: self.starts.clone(),
            log_time_ms: self.cluster_time.as_millis(),
            next_lease_id: self.next_lease_id,
            leases: self.leases().take(FEW_LEASES_MAX).collect(),
            feature_level: self.feature_level,
            deletions: Some(self.deletions.clone()),
            access: self.access.clone(),
            compacted_revision: self.compacted,
            last_changes: self.last_changes.clone(),
            versions: self.versions,
            script_time: self.script_time,
            majority_time_ms: self.majority_ms,
            awaits_bump: self.awaits_bump,
            epochs: self.epochs.clone(),
            timeline: Some(self.timeline.clone()),
        }
    }

    /// Returns the next chunk of kept versions as snapshot items, or `None` after the last chunk. They can be read only
    /// once. They come in no particular order, and some may come twice.
    pub fn next_versions(&self, limit: ChunkLimit) -> Option<Vec<internal::Pair>> {
        let mut cursor = self.version_cursor.locked();
        let records = self.pin.shared.read().pairs_of(self.pin.generation).versions.read(&mut cursor, limit)?;
        Some(records.iter().map(|record| record.export(true)).collect())
    }

    /// Iterates over all leases in ascending ID order.
    pub fn leases(&self) -> impl Iterator<Item = internal::Lease> {
        self.leases.export()
    }

    /// Iterates over the leases that do not fit into the snapshot's header.
    pub fn further_leases(&self) -> impl Iterator<Item = internal::Lease> {
        self.leases().skip(FEW_LEASES_MAX)
    }

    /// Iterates over the sessions in ascending client ID order.
    pub fn sessions(&self) -> impl Iterator<Item = internal::Session> {
        self.sessions.iter().map(|(client_id, session)| session.export(*client_id))
    }

    /// Returns the next chunk of pairs in `range`. See [`ReadView::scan`].
    pub fn scan(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.scan_borrowed(range, limit).into()
    }

    /// A faster version of [`Checkpoint::scan`] whose result borrows the keys and values from the stored records.
    pub fn scan_borrowed(&self, range: &KeyRange, limit: ChunkLimit) -> Found {
        match &self.end {
            Some(end) => self.pin.find(&range.clone().ending_before(end.clone()), limit, Order::Ascending),
            None => self.pin.find(range, limit, Order::Ascending),
        }
    }
}

impl fmt::Debug for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut checkpoint = f.debug_struct("Checkpoint");
        checkpoint.field("applied", &self.applied).field("revision", &self.revision()).finish_non_exhaustive()
    }
}
