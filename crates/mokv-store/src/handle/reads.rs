//! Reads keys, and opens views and checkpoints.

use std::sync::Mutex;

use bytes::Bytes;
use mokv_proto::internal::{Txn, TxnOutcome};

use crate::command::Rejection;
use crate::map::key_count::KeyCount;
use crate::read::pin::{Checkpoint, ReadView};
use crate::read::view::{View, ViewError};
use crate::record::Record;
use crate::scan::KeyRange;
use crate::{Store, writes};

/// The result of reading a single key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    /// The store's revision at the time of the read.
    pub revision: u64,
    /// The key's record, or `None` if the key does not exist.
    pub record: Option<Record>,
}

impl Store {
    /// Reads the current record for `key`.
    pub fn get(&self, key: &[u8]) -> Lookup {
        let state = self.shared.read();
        let revision = state.pairs.revision();
        let stored = state.pairs.get(key).cloned();
        drop(state);
        Lookup { revision, record: stored.map(Record::from) }
    }

    /// Fast path for reading `key` at an old `revision`. Returns `None` if the caller must use a [view](Store::view)
    /// instead.
    pub fn trace(&self, key: &Bytes, revision: u64) -> Option<Option<Record>> {
        let stored = self.shared.read().pairs.trace(key, revision)?.cloned();
        Some(stored.map(Record::from))
    }

    /// Counts the keys in `ranges`, which must not overlap. This takes microseconds, however many there are.
    pub fn count_keys(&self, ranges: &[KeyRange]) -> KeyCount {
        let state = self.shared.read();
        ranges.iter().map(|range| state.pairs.count_expiring(range)).sum()
    }

    /// Executes a read-only transaction with etcd semantics.
    ///
    /// # Errors
    ///
    /// Fails if it would visit more than [`VISITS_MAX`](crate::VISITS_MAX) keys, or if its results would exceed
    /// the size limit.
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnOutcome, Rejection> {
        self.shared.read().pairs.read_txn(txn)
    }

    /// Like [`Store::read_txn`], but leaves the results of all ranges empty. Also returns a view of the same revision.
    ///
    /// # Errors
    ///
    /// Fails if the comparisons would visit more than [`VISITS_MAX`](crate::VISITS_MAX) keys.
    pub fn read_branches(&self, txn: &Txn) -> Result<(TxnOutcome, View), Rejection> {
        let txn = writes::txn::without_ranges(txn);
        let mut state = self.shared.write();
        let outcome = state.pairs.read_txn(&txn)?;
        Ok((outcome, View::latest(ReadView::locked(&self.shared, &mut state))))
    }

    /// Returns a read-only view of the store at `revision`, or at the current revision if `revision` is 0.
    ///
    /// # Errors
    ///
    /// Returns [`ViewError`] if the revision has been compacted or does not exist yet.
    pub fn view(&self, revision: u64) -> Result<View, ViewError> {
        View::new(&self.shared, revision)
    }

    /// Pins the current revision and returns a view that is unaffected by later writes. Takes well under a microsecond.
    pub fn pin(&self) -> ReadView {
        ReadView::new(&self.shared)
    }

    /// Captures the entire state for a snapshot, first waiting for any entry that is being applied. Returns `None` if
    /// no entry has been applied yet, or if the records are [unloaded](Store::unload).
    ///
    /// The call is as cheap as [`Store::pin`]. Sessions are copy-on-write, so later writes pay for copying the session
    /// map and each session they modify.
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        let _between_entries = self.shared.applying();
        let applied = self.shared.read().settled.progress.applied.filter(|_| self.is_loaded())?;
        let pin = self.pin();
        let version_cursor = Mutex::new(self.shared.write().pairs.versions.open(pin.revision()));
        let state = self.shared.read();
        assert_eq!(pin.revision(), state.settled.progress.revision, "a checkpoint is taken between two entries");
        Some(Checkpoint {
            pin,
            version_cursor,
            versions: state.pairs.versions.len(),
            applied,
            membership: state.membership.clone(),
            keys: state.settled.keys,
            state_hash: state.settled.hash,
            next_client_id: state.sessions.next_client_id(),
            sessions: state.sessions.share(),
            starts: state.starts.export(),
            cluster_time: state.settled.cluster_time,
            next_lease_id: state.pairs.leases.next_id(),
            leases: state.pairs.leases.table().clone(),
            feature_level: state.feature_level,
            deletions: state.pairs.deletions().export(),
            access: state.access.export(),
            compacted: state.pairs.compacted(),
            script_time: state.pairs.script_time,
            majority_ms: state.pairs.majority_ms,
            awaits_bump: state.pairs.awaits_bump,
            last_changes: state.pairs.last_changes(),
            timeline: state.pairs.export_timeline(),
            epochs: state.epochs.clone(),
            end: state.installed_until(),
        })
    }
}
