//! Reads keys, and reports derived from keys, on behalf of a client.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::error::RequestError;
use mokv_proto::internal::{Txn, TxnOutcome};
use mokv_store::access::{Access, BACKUP, Needs};
use mokv_store::command::Command;
use mokv_store::{
    Change, Changes, Checkpoint, ChunkLimit, Compacted, Cost, Cursor, KeyCount, KeyRange, Lookup, Prefix, ReadView,
    Record, RecordsSeen, Store, View,
};
use tokio::task::yield_now;

use super::{Gate, Named};
use crate::error::CallError;
use crate::{Consistency, Freshness};

/// Maximum result size of a read-only transaction that runs in one step. A larger result is streamed in chunks.
const SMALL_TXN_BYTES: usize = 2 << 20;

/// Maximum number of keys that a read-only transaction may visit in one step. Above this, its result is streamed.
const SMALL_TXN_VISITS: u64 = 10_000;

/// Proof that the caller has waited for the store to be recent enough. Every read requires one, so no read can skip the
/// wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fresh(Consistency);

impl Fresh {
    /// Allows a read of stale data. Use it to continue an earlier read, or if a later commit checks that the data read
    /// is still current.
    pub const LOCAL: Self = Self(Consistency::Local);

    /// Returns the consistency level of the read.
    pub fn level(self) -> Consistency {
        self.0
    }
}

impl Gate {
    /// Waits until the store satisfies `freshness`.
    pub async fn fresh(&self, freshness: Freshness) -> Result<Fresh, RequestError> {
        self.node.check_has_data()?;
        self.node.read_barrier(freshness, self.deadline).await.map(Fresh)
    }

    /// Waits until the store satisfies `freshness`, and until the expired keys in `named` are deleted. Unlike
    /// [`Gate::fresh`], this may rely on the leader's read lease.
    pub async fn fresh_keys(&self, freshness: Freshness, named: Named<'_>) -> Result<Fresh, RequestError> {
        self.node.check_has_data()?;
        self.without_expired(Fresh(self.node.key_barrier(freshness, self.deadline).await?), named).await
    }

    /// Deletes the expired keys in `named` through the log, and waits until this node has applied the deletion.
    pub async fn without_expired(&self, fresh: Fresh, named: Named<'_>) -> Result<Fresh, RequestError> {
        if self.precedes_catch_up(named) {
            Box::pin(self.await_catch_up()).await?;
        }
        let overdue = self.overdue(fresh, named);
        if !overdue.is_empty() {
            // Boxed, to keep the future of every read small.
            Box::pin(self.expire(&overdue)).await?;
        }
        Ok(fresh)
    }

    /// Waits until the store has every acknowledged write.
    pub async fn latest(&self) -> Result<Fresh, RequestError> {
        self.fresh(Freshness::LINEARIZABLE).await
    }

    /// Waits until this node has every acknowledged membership change. Also works while the cluster is waiting to be
    /// restored.
    pub async fn latest_members(&self) -> Result<(), RequestError> {
        self.node.read_barrier(Freshness::LINEARIZABLE, self.deadline).await.map(drop)
    }

    /// Reads from the store, and returns the result only if the client has the permissions in `needs`.
    pub(super) fn checked<T>(
        &self,
        needs: impl FnOnce() -> Needs,
        read: impl FnOnce(&Store) -> T,
    ) -> Result<T, RequestError> {
        let found = self.read(read)?;
        self.node.authorize(&self.principal, needs)?;
        Ok(found)
    }

    /// Reads from the store, unless it lacks its data.
    pub(super) fn read<T>(&self, read: impl FnOnce(&Store) -> T) -> Result<T, RequestError> {
        self.node.check_has_data()?;
        let seen = self.node.store().records_seen();
        let found = read(self.node.store());
        self.check_kept_records(seen).map(|()| found)
    }

    /// Fails if the store has been unloaded at any time since `seen`.
    pub(super) fn check_kept_records(&self, seen: RecordsSeen) -> Result<(), RequestError> {
        let loading =
            || RequestError::Unavailable { reason: "it is loading a snapshot to catch up with the leader".into() };
        self.node.store().has_kept_records(seen).then_some(()).ok_or_else(loading)
    }

    /// Reads the latest record of `key`.
    pub fn get(&self, fresh: Fresh, key: &[u8]) -> Result<Lookup, RequestError> {
        let mut found = self.read(|store| store.get(key))?;
        found.record.take_if(|_| mutant!(ExpiredKeyHidden) && !self.overdue(fresh, Named::Key(key)).is_empty());
        self.node.authorize_read(&self.principal, key)?;
        self.node.read_sample().note(key);
        Ok(found)
    }

    /// Returns a view of `range` at the latest revision.
    pub fn latest_view(&self, _: Fresh, range: &KeyRange) -> Result<View, CallError> {
        let view = self.checked(|| Needs::read(range.clone()), |store| store.view(0))?;
        Ok(view?.restricted_to(range))
    }

    /// Returns a view of the whole store for computing its hash. The client must be allowed to read all keys, because a
    /// hash can confirm a guessed value.
    pub async fn view_to_hash(&self, _: Fresh, revision: u64) -> Result<View, CallError> {
        let view = self.checked(Needs::nothing, |store| store.view(revision))?;
        if !self.node.may_see_fingerprints(&self.principal) {
            return Err(RequestError::PermissionDenied("a hash needs permission to read all keys".into()).into());
        }
        Ok(sorted(view?).await)
    }

    /// Pins the latest revision, for reading keys that are not known in advance.
    pub fn pin(&self, _: Fresh) -> Pinned {
        Pinned { gate: self.clone(), view: self.read(Store::pin) }
    }

    /// Runs a transaction that writes nothing.
    pub fn read_txn(&self, _: Fresh, txn: &Txn) -> Result<TxnOutcome, RequestError> {
        self.checked(|| Needs::of_txn(txn), |store| store.read_txn(txn))?.map_err(RequestError::Rejected)
    }

    /// Returns whether a read-only transaction is small enough to run in one step with [`Gate::read_txn`].
    pub fn is_small(&self, command: &Command) -> bool {
        let is_small = |cost: Cost| cost.result_bytes() <= SMALL_TXN_BYTES && cost.visits <= SMALL_TXN_VISITS;
        self.node.store().cost(command).is_ok_and(is_small)
    }

    /// Evaluates the comparisons of a read-only transaction without reading its ranges. Also returns a view of the same
    /// revision, from which the caller reads the ranges.
    pub fn read_branches(&self, _: Fresh, txn: &Txn) -> Result<(TxnOutcome, View), RequestError> {
        self.checked(|| Needs::of_txn(txn), |store| store.read_branches(txn))?.map_err(RequestError::Rejected)
    }

    /// Returns the next chunk of the history of `range`.
    pub fn changes(
        &self,
        _: Fresh,
        from: Cursor,
        range: &KeyRange,
    ) -> Result<Result<Changes, Compacted>, RequestError> {
        self.checked(|| Needs::read(range.clone()), |store| store.changes(from, range, ChunkLimit::default()))
    }

    /// Returns the configured prefixes that overlap `range` and that the client may read.
    pub fn prefixes(&self, _: Fresh, range: &KeyRange) -> Result<Vec<Prefix>, RequestError> {
        let mut prefixes = self.checked(Needs::nothing, Store::prefixes)?;
        prefixes.retain(|prefix| {
            let keys = KeyRange::prefix(prefix.rule.prefix.clone());
            !keys.clone().within(range).is_empty() && self.node.may(&self.principal, &Needs::read(keys))
        });
        Ok(prefixes)
    }

    /// Counts the keys in `ranges`. Returns `None` if the client may not read them all.
    pub fn key_count(&self, _: Fresh, ranges: Vec<KeyRange>) -> Option<KeyCount> {
        let needs = Needs { read: ranges, ..Needs::default() };
        self.read(|store| store.count_keys(&needs.read)).ok().filter(|_| self.node.may(&self.principal, &needs))
    }

    /// Captures the store's state for a snapshot, including every acknowledged write. Also works on a node that has
    /// stopped serving clients (`halted`).
    pub async fn checkpoint(&self) -> Result<Checkpoint, RequestError> {
        self.node.state_barrier(Freshness::LINEARIZABLE, self.deadline).await?;
        let checkpoint = self.checked(|| Needs::role(BACKUP), Store::checkpoint)?;
        checkpoint.ok_or_else(|| RequestError::Unavailable { reason: "it has no state yet".into() })
    }

    /// Returns the latest users, roles and permissions. The caller must check that the client may see them.
    pub async fn rules(&self) -> Result<Arc<Access>, RequestError> {
        self.node.check_has_data()?;
        self.node.newest_access(self.deadline).await
    }
}

/// Builds the history indexes that `view` needs to read an old revision. Yields to other tasks between steps.
pub(super) async fn sorted(view: View) -> View {
    while view.sort_some() {
        yield_now().await;
    }
    view
}

/// One revision of the store, from which a client reads single keys.
#[derive(Debug)]
pub struct Pinned {
    gate: Gate,
    /// The pinned view, or an error if the store lacked its data.
    view: Result<ReadView, RequestError>,
}

impl Pinned {
    /// Returns the gate through which the view was opened.
    pub fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Returns the revision that the view shows.
    pub fn revision(&self) -> u64 {
        self.view.as_ref().map_or(0, ReadView::revision)
    }

    /// Fails unless the client may read `key`. Also call this before returning a value that does not come from the
    /// store, but from the client's own uncommitted write.
    pub fn require_read(&self, key: &[u8]) -> Result<(), RequestError> {
        self.gate.node.read_sample().note(key);
        self.gate.node.authorize_read(&self.gate.principal, key)
    }

    /// Looks up `key`, if the caller may read it.
    pub fn get(&self, key: &[u8]) -> Result<Option<Record>, RequestError> {
        let view = self.view.as_ref().map_err(Clone::clone)?;
        self.require_read(key)?;
        Ok(view.get(key))
    }

    /// Returns whether any watched key may have changed. `watched` maps each key to the revision at which it was read.
    pub fn may_have_changed(&self, watched: &BTreeMap<&Bytes, u64>) -> bool {
        /// Limits the search to a few milliseconds.
        const CHUNKS_MAX: usize = 64;
        let (Some(first), Some(last)) = (watched.keys().next(), watched.keys().next_back()) else { return false };
        let range = KeyRange::spanning(first, last);
        let mut cursor = Cursor::after(watched.values().copied().min().unwrap_or_default());
        let is_watched = |change: &Change| watched.get(&change.key).is_some_and(|read_at| change.revision > *read_at);
        for _ in 0..CHUNKS_MAX {
            match self.gate.node.store().changes(cursor, &range, ChunkLimit::default()) {
                Ok(found) if found.changes.iter().any(is_watched) => break,
                Ok(found) if found.is_end => return false,
                Ok(found) => cursor = found.next,
                Err(_) => break,
            }
        }
        true
    }
}
