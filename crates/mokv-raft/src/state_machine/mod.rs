//! Implements openraft's state machine on top of the [`Store`]. Handles new entries, replay at startup and snapshots.
//!
//! An entry that cannot be decoded stops the node, because skipping it would make this node diverge from the rest of
//! the cluster.

pub mod replay;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::problems::{self, Problem};
use mokv_base::types::backoff::Backoff;
use mokv_proto::internal;
use mokv_store::command::{Outcome, Outcomes};
use mokv_store::{Position, Store};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::metrics::ConsensusMetrics;
use crate::snapshot::{SNAPSHOT_RETRY_MAX, SnapshotError, SnapshotInfo, Snapshots};
use crate::types::{
    self, Entry, LogId, NodeId, SnapshotMeta, StoredMembership, TypeConfig, log_id, log_id_from_proto,
    stored_membership_from_proto,
};

/// Maximum time spent applying a backlog of entries before other tasks get to run.
const APPLY_SLICE: Duration = Duration::from_millis(2);

type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotInfo>;

type Callback = Box<dyn FnOnce(&[Outcome]) + Send>;

/// Callbacks that wait for the outcomes of entries which this node has not proposed. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Awaited(Arc<Mutex<BTreeMap<Position, Vec<Callback>>>>);

impl Awaited {
    pub(crate) fn add(&self, entry: Position, callback: Callback) {
        self.0.locked().entry(entry).or_default().push(callback);
    }

    /// Removes the callbacks of all entries up to `applied`, and returns those of `applied` itself.
    fn take(&self, applied: Position) -> Vec<Callback> {
        let mut awaited = self.0.locked();
        while let Some(missed) = awaited.first_entry().filter(|first| *first.key() < applied) {
            missed.remove();
        }
        awaited.remove(&applied).unwrap_or_default()
    }
}

/// Adapter that exposes the store as an openraft state machine. Cheap to clone.
#[derive(Clone)]
pub struct StateMachine {
    store: Store,
    snapshots: Snapshots,
    cluster_id: watch::Receiver<Option<String>>,
    counters: Arc<ConsensusMetrics>,
    awaited: Awaited,
    copies_bytes_max: u64,
    /// Held while a snapshot is written, and while the store is unloaded.
    copying: Arc<tokio::sync::Mutex<()>>,
    /// The last snapshot that was described. Sending it then reads no file here, where an error would stop Raft.
    described: Arc<Mutex<Option<(SnapshotInfo, SnapshotMeta)>>>,
}

impl StateMachine {
    /// Creates a state machine backed by `store`. Snapshots are tagged with `cluster_id` and saved in `snapshots`.
    pub fn new(
        store: Store,
        snapshots: Snapshots,
        cluster_id: watch::Receiver<Option<String>>,
        counters: Arc<ConsensusMetrics>,
    ) -> Self {
        let (awaited, copying, described) = Default::default();
        Self { store, snapshots, cluster_id, counters, awaited, copies_bytes_max: u64::MAX, copying, described }
    }

    /// See [`RaftOptions::copies_bytes_max`](crate::RaftOptions::copies_bytes_max).
    pub(crate) fn keeping_two_copies_up_to(self, copies_bytes_max: u64) -> Self {
        Self { copies_bytes_max, ..self }
    }

    pub(crate) fn awaited(&self) -> Awaited {
        self.awaited.clone()
    }

    async fn describe(&self, info: SnapshotInfo) -> io::Result<Snapshot> {
        if let Some((_, meta)) = self.described.locked().clone().filter(|(known, _)| *known == info) {
            return Ok(Snapshot { meta, snapshot: info });
        }
        let head = self.snapshots.head(&info).await.map_err(io::Error::other)?;
        let meta = SnapshotMeta {
            last_log_id: Some(log_id_from_proto(&info.last_log_id)),
            last_membership: decode_membership(&head.membership)?,
        };
        *self.described.locked() = Some((info, meta.clone()));
        Ok(Snapshot { meta, snapshot: info })
    }

    /// Makes one attempt to write a snapshot of the store.
    ///
    /// Each attempt takes a fresh point-in-time view of the store. Holding one view across retries would keep
    /// overwritten values in memory.
    async fn take_snapshot(&self) -> Result<SnapshotInfo, SnapshotError> {
        let _copying = self.copying.lock().await;
        let Some(checkpoint) = self.store.checkpoint() else { return Err(SnapshotError::Cancelled) };
        let cluster_id = self.cluster_id.borrow().clone().unwrap_or_default();
        let began = Instant::now();
        let written = self.snapshots.write(checkpoint, &cluster_id).await?;
        self.counters.wrote_snapshot(began.elapsed());
        Ok(written)
    }
}

/// Decodes a membership from the protobuf bytes kept in the store.
pub fn decode_membership(encoded: &[u8]) -> io::Result<StoredMembership> {
    let stored = internal::StoredMembership::decode(encoded).map_err(io::Error::other)?;
    stored_membership_from_proto(stored).map_err(io::Error::other)
}

pub(crate) fn position(id: &LogId) -> Position {
    Position { term: id.leader_id.term, index: id.index }
}

/// Applies a committed entry to `store`. Used on leaders and followers, during replay, and when restoring a backup.
///
/// # Errors
///
/// Fails if this release cannot decode the entry or does not support one of its commands.
pub fn apply_entry(store: &Store, entry: &Entry, is_follower: bool) -> io::Result<Vec<Outcome>> {
    let at = position(&entry.log_id);
    match &entry.payload {
        EntryPayload::Blank => store.apply_blank(at),
        EntryPayload::Membership(membership) => {
            let stored = StoredMembership::new(Some(entry.log_id), membership.clone());
            let encoded = types::stored_membership_to_proto(&stored).encode_to_vec();
            let members: Vec<NodeId> = membership.nodes().map(|(id, _)| *id).collect();
            store.apply_membership(at, encoded.into(), &members);
        }
        EntryPayload::Normal(batch) => {
            let (time, mut commands) = batch.decode().map_err(io::Error::other)?;
            if mutant!(FollowersReorder) && is_follower {
                commands.rotate_right(1);
            }
            return store.apply(at, time, &commands).map_err(io::Error::other);
        }
    }
    Ok(Vec::new())
}

/// Panics if `next` does not directly follow `applied`. Applying an entry out of order would make this node's state
/// diverge from the other nodes.
fn assert_follows(applied: Option<Position>, next: Position) {
    let follows = applied.is_none_or(|applied| next.index == applied.index + 1 && next.term >= applied.term);
    assert!(follows, "the entry {next:?} does not follow the last applied one, {applied:?}");
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotInfo;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let Some(checkpoint) = self.store.checkpoint() else { return Ok((None, StoredMembership::default())) };
        let applied = checkpoint.applied();
        Ok((Some(log_id(applied.term, applied.index)), decode_membership(checkpoint.membership())?))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut yielded = Instant::now();
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let began = Instant::now();
            assert_follows(self.store.stats().applied, position(&entry.log_id));
            let outcomes = apply_entry(&self.store, &entry, responder.is_none())?;
            self.counters.applied(began.elapsed());
            self.awaited.take(position(&entry.log_id)).into_iter().for_each(|callback| callback(&outcomes));
            if let Some(responder) = responder {
                responder.send(Outcomes(outcomes));
            }
            if yielded.elapsed() > APPLY_SLICE {
                tokio::task::yield_now().await;
                yielded = Instant::now();
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotInfo) -> io::Result<()> {
        let old_bytes = self.store.stats().memory_bytes;
        // Small pairs take several times their size in a snapshot, so the old data is often the better estimate.
        let fits = old_bytes + self.store.history().bytes + old_bytes.max(snapshot.size) <= self.copies_bytes_max;
        let copying = if fits { None } else { Some(self.copying.lock().await) };
        copying.iter().for_each(|_| self.store.unload());
        let loaded = self.snapshots.load(&snapshot).await.map_err(io::Error::other)?;
        let applied = self.store.stats().applied.map(|applied| applied.index);
        assert!(applied <= Some(snapshot.last_log_id.index), "a snapshot never undoes an applied entry");
        self.store.replace(loaded);
        *self.described.locked() = Some((snapshot, meta.clone()));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        match self.snapshots.latest() {
            Some(info) => self.describe(info).await.map(Some),
            None => Ok(None),
        }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotInfo;

    /// Builds a snapshot, retrying for as long as the disk is full.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let this = &*self;
        let attempt = move || async move {
            match this.take_snapshot().await {
                Err(SnapshotError::DiskFull) => Err("the disk is full. Free up disk space"),
                taken => Ok(taken),
            }
        };
        let backoff = Backoff::new(SNAPSHOT_RETRY_MAX, SNAPSHOT_RETRY_MAX);
        let taken = problems::retry(Problem::Snapshot, "cannot write a snapshot", backoff, attempt).await;
        self.describe(taken.map_err(io::Error::other)?).await
    }
}
