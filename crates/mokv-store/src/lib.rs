//! The store: the in-memory replicated state machine.
//!
//! The store holds the key-value pairs, their revisions, and the sessions that deduplicate retried writes. It uses no
//! clock, randomness or I/O, so the same log produces the same state and [`StateHash`] on every node. Callers are
//! responsible for waiting, read consistency and durability.
//!
//! # Revisions
//!
//! Revisions work as in etcd. The store starts at revision 0, and every write that changes data increments the
//! revision. Each record stores its create revision, its last modified revision and a version counter. Writing an
//! identical value creates a new revision. Rejected commands and deletes of missing keys do not. If a command names
//! keys that have expired, their deletion gets a revision of its own before the command runs.
//!
//! # Locking
//!
//! A single reader-writer lock protects the state and is only held briefly. [`Store::apply`] holds it for a few
//! commands, a read for one lookup, and a scan for one chunk. Longer reads use a [`ReadView`], which makes writers keep
//! the records they overwrite.
//!
//! A panic under the lock may leave the state inconsistent. All later calls then panic too, and the process must exit.

pub mod access;
pub mod command;
mod estimate;
pub mod features;
mod hash;
mod history;
mod leases;
mod map;
mod pairs;
mod prefixes;
mod read;
mod record;
mod scan;
mod sessions;
mod state;
mod time;
mod timeline;
mod versions;
mod writes;

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::{NodeId, Start};
use mokv_proto::internal::access_rules::{Mode, Restore};
use mokv_proto::internal::{Epoch, GrantLease, ScriptTime, Txn, TxnOutcome};
use tokio::sync::watch;

use self::command::{BatchTime, Command, Op, Outcome, Rejection};
pub use self::estimate::cost::{Cost, VISITS_MAX};
pub use self::estimate::split_change::SplitChange;
pub use self::leases::lease_table::LeaseTable;
pub use self::leases::share::is_within_share;
use self::pairs::superseded::Collected;
pub use self::state::load::{LoadError, Loaded, Loader, PairBatch};
pub use self::time::cluster_time::ClusterTime;
pub use self::time::deadline::{Deadline, Now};
pub use self::timeline::purges::{Purges, purged_by_user_ms};
pub use self::writes::named_keys::{named_in_txn, named_keys};
pub use self::writes::txn::{PLANNED_RESULT_BYTES_MAX, TXN_RESULT_BYTES_MAX};
use access::{Access, KeySet};
pub use hash::StateHash;
pub use history::limit::{RECENT_AGE, RecentHistory};
pub use history::saved::{HistoryCopy, HistoryLoader};
pub use history::{Change, Changes, Compacted, Cursor, HISTORY_BYTES, HistoryStats};
pub use leases::{FEW_LEASES_MAX, Lease};
pub use map::key_count::KeyCount;
pub use map::size::Size;
pub use prefixes::Prefix;
pub use read::by_revision::PairsByRevision;
pub use read::forgotten::Search;
pub use read::kept::{PastChunk, PastState, TimeSearch};
pub use read::pin::{Checkpoint, ReadView};
pub use read::view::{View, ViewError};
pub use record::Record;
pub use record::pair_ref::PairRef;
pub use scan::{Chunk, ChunkLimit, KeyRange, Pair};
pub use sessions::{ANSWERS_BYTES_MAX, ANSWERS_MAX, CACHED_BYTES_MAX, SESSIONS_MAX};
use state::{State, garbage_bytes};
pub use timeline::{Timeline, add_gap};
pub use versions::{KeptVersions, Version};
pub use writes::EXPIRED_MAX;

/// Maximum encoded size in bytes of one item of a [`Checkpoint`], such as a session. A snapshot has room for it.
pub const ITEM_BYTES_MAX: usize = 15_000_000;

/// Number of session and lease IDs to skip on restore, so that IDs issued after the backup are not reused. A 64-bit ID
/// still allows billions of restores.
pub const IDS_SKIPPED: u64 = 1 << 32;

/// Maximum number of commands applied per acquisition of the write lock. Applying them takes about 0.1 ms.
const LOCKED_COMMANDS_MAX: usize = 64;

/// The write lock is released after this many bytes of values have been applied. Copying and hashing them takes about
/// 0.1 ms.
const LOCKED_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of bytes that are freed on the calling thread, which takes about a millisecond.
const FREED_INLINE_BYTES_MAX: usize = 4 << 20;

const POISONED: &str = "a thread panicked while holding the store lock, so the state may be inconsistent";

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

/// The result of reading a single key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    /// The store's revision at the time of the read.
    pub revision: u64,
    /// The key's record, or `None` if the key does not exist.
    pub record: Option<Record>,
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

/// Error returned when a log entry cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The entry contains a command that this release does not support. No part of the entry was applied.
    ///
    /// Skipping the entry would make the state diverge, so the node must stop and be upgraded.
    #[error("command {number} of log entry {} (term {}) is not supported by this version: upgrade this node", at.index, at.term)]
    UnknownCommand {
        /// Position of the log entry.
        at: Position,
        /// Zero-based index of the unsupported command within the entry.
        number: usize,
    },
}

/// A handle to the in-memory key-value store. Cloning is cheap, and all clones share the same state.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
}

struct Shared {
    /// Held while a log entry is being applied, so that checkpoints never see a partially applied entry.
    applying: Mutex<()>,
    state: RwLock<State>,
    /// The current access rules. They are published before `progress`, so a task that sees an entry as applied also
    /// sees that entry's rule changes.
    access: watch::Sender<Arc<Access>>,
    /// Whether requests must be checked against the access rules.
    has_permissions: AtomicBool,
    /// Whether any prefix keeps versions.
    keeps_versions: AtomicBool,
    /// Progress of the restore, copied from the access rules because every request checks it.
    restore: AtomicI32,
    /// A copy of the state's epochs, so that heartbeats don't wait for the state lock. It is published before
    /// `progress`.
    epochs: watch::Sender<Vec<Epoch>>,
    progress: watch::Sender<Progress>,
    /// Runs the threads that free large amounts of memory.
    tasks: OnceLock<Tasks>,
}

impl Store {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self {
            shared: Arc::new(Shared {
                applying: Mutex::new(()),
                state: RwLock::new(State::new()),
                access: watch::Sender::default(),
                has_permissions: AtomicBool::new(false),
                keeps_versions: AtomicBool::new(false),
                restore: AtomicI32::default(),
                epochs: watch::Sender::default(),
                progress: watch::Sender::default(),
                tasks: OnceLock::new(),
            }),
        }
    }

    /// Creates an empty store that keeps up to `bytes_max` bytes of change history. See [`Store::changes`].
    pub fn with_history(bytes_max: u64) -> Self {
        let store = Self::new();
        store.shared.write().pairs.remember(usize::try_from(bytes_max).unwrap_or(usize::MAX));
        store
    }

    /// Sets the extra memory for recent changes. Call [`Store::expire_history`] regularly to free that memory again.
    pub fn keep_recent_history(&self, recent: RecentHistory) {
        self.shared.write().pairs.history.keep_recent(recent);
    }

    /// Advances the history's clock to `now` and frees a batch of expired changes. Returns `false` if nothing was
    /// freed.
    pub fn expire_history(&self, now: ClusterTime) -> bool {
        let expired = self.shared.write().pairs.history.expire(now);
        expired.is_some()
    }

    /// Makes the store free large amounts of memory on background threads. By default, the calling thread does that.
    pub fn free_on(&self, tasks: Tasks) {
        self.shared.tasks.get_or_init(|| tasks);
    }

    /// Applies the commands of one log entry in order. Entries must be applied exactly once, in log order. The store's
    /// clock advances to the cluster time in `time`, but never moves backwards.
    ///
    /// Each command is atomic, but the entry as a whole is not. Readers may see a partially applied entry.
    ///
    /// # Errors
    ///
    /// Returns [`ApplyError::UnknownCommand`] if any command is unsupported. In that case, no command is applied.
    pub fn apply(
        &self,
        at: Position,
        time: impl Into<BatchTime>,
        commands: &[Command],
    ) -> Result<Vec<Outcome>, ApplyError> {
        let time = time.into();
        let known = known_commands(at, commands)?;
        let mut outcomes = Vec::with_capacity(known.len());
        let _applying = self.shared.applying();
        let mut rest = &known[..];
        loop {
            let (now, later) = rest.split_at(locked_together(rest));
            let mut state = self.shared.write();
            let cluster_time = state.cluster_time.max(time.cluster_time);
            state.cluster_time = cluster_time;
            state.pairs.history.advance_to(cluster_time);
            if outcomes.is_empty() {
                state.begin_entry(at, time.wall_ms, commands);
                state.follow_clocks(time);
            }
            state.pairs.prefetch(now.iter().filter_map(|(_, op)| match op {
                Op::Set(set) => Some(&set.key[..]),
                Op::Delete(delete) => Some(&delete.key[..]),
                _ => None,
            }));
            outcomes.extend(now.iter().map(|(command, op)| state.execute(command, op, at.term, time)));
            if later.is_empty() {
                state.settle(at);
                let (bytes, garbage) = state.take_discarded();
                drop(state);
                self.shared.free(bytes, garbage);
                break;
            }
            rest = later;
        }
        self.shared.publish();
        Ok(outcomes)
    }

    /// Applies a membership change. `members` lists all nodes in the new membership, and `encoded` is stored verbatim
    /// for use in snapshots.
    pub fn apply_membership(&self, at: Position, encoded: Bytes, members: &[NodeId]) {
        let _applying = self.shared.applying();
        let mut state = self.shared.write();
        state.begin_entry(at, 0, &[]);
        state.membership = encoded;
        state.starts.retain(members);
        state.settle(at);
        drop(state);
        self.shared.publish();
    }

    /// Applies a no-op log entry, which only advances the applied position.
    pub fn apply_blank(&self, at: Position) {
        let _applying = self.shared.applying();
        let mut state = self.shared.write();
        state.begin_entry(at, 0, &[]);
        state.settle(at);
        drop(state);
        self.shared.publish();
    }

    /// Advances the revision by `revisions` and the next client ID by `ids`. Keys and sessions are unchanged.
    ///
    /// This is used when recovering from an older copy of the data. The original cluster may have issued later
    /// revisions and IDs, and these must not be reused. The time of scripts starts afresh, so that a restore
    /// mends a time that wrong clocks have moved ahead.
    ///
    /// Returns `false` and changes nothing if either counter would exceed its limit.
    pub fn skip(&self, revisions: u64, ids: u64) -> bool {
        let _applying = self.shared.applying();
        let skipped = self.shared.write().skip(revisions, ids);
        self.shared.publish();
        skipped
    }

    /// Records the ID of the cluster whose data was last restored.
    pub fn note_source(&self, cluster_id: &str) {
        if let Some(gap) = self.shared.write().pairs.timeline.gaps.last_mut() {
            cluster_id.clone_into(&mut gap.source_cluster_id);
        }
    }

    /// Returns the restores and purges that the store has been through.
    pub fn timeline(&self) -> Timeline {
        self.shared.read().pairs.timeline.clone()
    }

    /// Returns the latest purge of each key.
    pub fn purges(&self) -> Arc<Purges> {
        self.shared.read().pairs.timeline.purges.clone()
    }

    /// Returns the number of purges up to the last fully applied log entry.
    pub fn settled_purges(&self) -> u64 {
        self.shared.read().settled.purges
    }

    /// Returns the latest epochs of the log, oldest first.
    pub fn epochs(&self) -> Vec<Epoch> {
        self.shared.read().epochs.clone()
    }

    /// Atomically replaces the state with a loaded snapshot. Existing read views continue to see the old state.
    pub fn replace(&self, loaded: Loaded) {
        let _applying = self.shared.applying();
        let mut state = self.shared.write();
        let garbage = state.replace(loaded);
        // Publish the snapshot's access rules before unlocking, so that the new data is never read under the old rules.
        self.shared.publish_access(&state);
        drop(state);
        self.shared.publish();
        self.shared.free(garbage_bytes(&garbage), garbage);
    }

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

    /// Returns the kept versions of `key`.
    pub fn versions(&self, key: &[u8]) -> KeptVersions {
        let pairs = &self.shared.read().pairs;
        let keep = pairs.prefixes.versions_to_keep(key);
        KeptVersions { revision: pairs.revision(), keep, versions: pairs.versions.of_key(key) }
    }

    /// Returns whether any prefix keeps versions.
    pub fn keeps_versions(&self) -> bool {
        self.shared.keeps_versions.load(Ordering::Acquire)
    }

    /// Returns whether versions are kept of any key in `range`.
    pub fn keeps_versions_in(&self, range: &KeyRange) -> bool {
        let prefixes = &self.shared.read().pairs.prefixes;
        range
            .only_key()
            .map_or_else(|| !prefixes.kept_within(range).is_empty(), |key| prefixes.versions_to_keep(key) > 0)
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

    /// Returns `true` if permissions are checked, whether violations are rejected or only logged.
    pub fn has_permissions(&self) -> bool {
        self.shared.has_permissions.load(Ordering::Acquire)
    }

    /// Returns the progress of restoring this cluster from a backup.
    pub fn restore(&self) -> Restore {
        Restore::try_from(self.shared.restore.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Returns whether the cluster is new, and waits to be restored from its backup. `has_setting` says whether this node
    /// has `restore-from`, which counts until the leader has recorded that.
    pub fn awaits_restore(&self, has_setting: bool) -> bool {
        let is_new = || !self.stats().is_taken() && self.access().rules().backup().is_none();
        match self.restore() {
            Restore::Done => false,
            // Never serve half of a backup.
            Restore::UnderWay => !mutant!(HalfRestoreServed),
            // A leader of an older release may have let a client write.
            Restore::Awaited => is_new(),
            Restore::None => has_setting && is_new(),
        }
    }

    /// Returns the current access rules.
    pub fn access(&self) -> Arc<Access> {
        self.shared.access.borrow().clone()
    }

    /// Subscribes to changes in the access rules.
    pub fn watch_access(&self) -> watch::Receiver<Arc<Access>> {
        self.shared.access.subscribe()
    }

    /// Returns the owner of a lease, or `None` if the lease has no owner or does not exist.
    pub fn lease_owner(&self, id: u64) -> Option<Arc<str>> {
        self.shared.read().pairs.leases.owner(id).cloned()
    }

    /// Returns the owner of a session, or `None` if the session has no owner or does not exist.
    pub fn session_owner(&self, client_id: u64) -> Option<Arc<str>> {
        self.shared.read().sessions.owner(client_id).cloned()
    }

    /// Returns the earliest relative and the earliest absolute deadline of any key. Lease deadlines are not included.
    pub fn next_deadlines(&self) -> [Option<Deadline>; 2] {
        self.shared.read().pairs.next_deadlines()
    }

    /// Returns whether any key has an absolute deadline.
    pub fn has_absolute_deadlines(&self) -> bool {
        matches!(self.next_deadlines(), [_, Some(_)])
    }

    /// Returns the number of keys that this process has deleted because their TTL or lease ended.
    pub fn expired_keys(&self) -> u64 {
        self.shared.read().expired_keys
    }

    /// Returns the latest time that a Redis script has seen.
    pub fn script_time(&self) -> Option<ScriptTime> {
        self.shared.read().pairs.script_time
    }

    /// Counts the keys in `ranges`, which must not overlap. This takes microseconds, however many there are.
    pub fn count_keys(&self, ranges: &[KeyRange]) -> KeyCount {
        let state = self.shared.read();
        ranges.iter().map(|range| state.pairs.count_expiring(range)).sum()
    }

    /// Looks up a lease by ID.
    pub fn lease(&self, id: u64) -> Option<Lease> {
        self.shared.read().pairs.leases.get(id)
    }

    /// Returns the next chunk of a lease's keys, starting at `from`, or `None` if the lease does not exist. An empty
    /// chunk means that no keys are left.
    pub fn lease_keys(&self, id: u64, from: Bytes) -> Option<Vec<Bytes>> {
        let (state, limit, mut bytes) = (self.shared.read(), ChunkLimit::default(), 0);
        let keys = state.pairs.leases.keys(id)?.range(&KeyRange::all().starting_at(from)).take(limit.entries_max);
        let keys = keys.map(record::key::Key::as_slice).take_while(|key| {
            let has_room = limit.has_room(bytes, key.len());
            bytes += key.len();
            has_room
        });
        Some(keys.map(Bytes::copy_from_slice).collect())
    }

    /// Returns whether `set` contains every key of a lease. This takes one lookup per range of the set, however many
    /// keys the lease has.
    pub fn has_lease_within(&self, id: u64, set: &KeySet) -> bool {
        let state = self.shared.read();
        let Some(keys) = state.pairs.leases.keys(id) else { return true };
        set.gaps().all(|gap| keys.range(&gap).next().is_none())
    }

    /// Estimates what `command` would cost to apply now.
    ///
    /// # Errors
    ///
    /// Fails if it would visit more than [`VISITS_MAX`] keys, or if its result would be too large.
    pub fn cost(&self, command: &Command) -> Result<Cost, Rejection> {
        match command.op.as_ref().filter(|op| estimate::cost::varies(op) || self.keeps_versions()) {
            Some(op) => self.shared.read().pairs.cost(op),
            None => Ok(Cost::default()),
        }
    }

    /// Returns the first limit of a prefix that `command` would exceed now.
    pub fn full_prefix(&self, command: &Command) -> Option<mokv_proto::internal::PrefixFull> {
        self.shared.read().pairs.full_prefix(command.op.as_ref()?)
    }

    /// Returns the bytes that `command` would add to the store as it is now.
    pub fn growth(&self, command: &Command) -> u64 {
        command.op.as_ref().map_or(0, |op| self.shared.read().pairs.growth(op))
    }

    /// Returns the most that `command` can add to the store, whatever other writes do before it.
    pub fn growth_max(&self, command: &Command, value_bytes_max: usize) -> u64 {
        let state = self.keeps_versions().then(|| self.shared.read());
        let kept_bytes = |key: &[u8]| {
            let pairs = &state.as_ref().filter(|state| state.pairs.prefixes.versions_to_keep(key) > 0)?.pairs;
            Some(pairs.get(key).map_or(0, |pair| Size::of_record(pair).bytes()))
        };
        command.op.as_ref().map_or(0, |op| estimate::growth::growth_max(op, value_bytes_max, kept_bytes))
    }

    /// Returns the prefixes that have a rule, in ascending order.
    pub fn prefixes(&self) -> Vec<Prefix> {
        self.shared.read().pairs.prefixes.iter().cloned().collect()
    }

    /// Returns the memory taken by old records that are kept only for open read views.
    pub fn retained_bytes(&self) -> usize {
        let state = self.shared.read();
        state.memory_bytes() - state.data_bytes()
    }

    /// Fails if `grant` would exceed the limit of `max` leases.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::TooManyLeases`] or [`Rejection::LeaseShareUsed`].
    pub fn check_lease_room(&self, grant: &GrantLease, max: usize) -> Result<(), Rejection> {
        let state = self.shared.read();
        state.pairs.leases.check_room(grant, max, state.has_shares())
    }

    /// Returns a cheap point-in-time copy of the lease table.
    pub fn lease_table(&self) -> LeaseTable {
        self.shared.read().pairs.leases.table().clone()
    }

    /// Returns the next chunk of the leases that have keys and an ID above `id`.
    pub fn leases_with_keys(&self, id: u64) -> Vec<Lease> {
        self.shared.read().pairs.leases.with_keys_after(id).take(ChunkLimit::default().entries_max).collect()
    }

    /// Returns up to `limit` expired leases that sort after `position`, ordered by deadline and then by ID. Also
    /// returns the deadline of the next lease.
    pub fn due_leases(
        &self,
        position: (ClusterTime, u64),
        now: ClusterTime,
        limit: usize,
    ) -> (Vec<Lease>, Option<ClusterTime>) {
        let state = self.shared.read();
        let mut leases = state.pairs.leases.by_deadline_after(position).peekable();
        let due = std::iter::from_fn(|| leases.next_if(|lease| lease.deadline <= now)).take(limit).collect();
        (due, leases.next().map(|lease| lease.deadline))
    }

    /// Returns all leases in ascending ID order. Meant for tests, because it holds the store's lock for a long time.
    pub fn leases(&self) -> Vec<Lease> {
        self.shared.read().pairs.leases.iter().collect()
    }

    /// Executes a read-only transaction with etcd semantics.
    ///
    /// # Errors
    ///
    /// Fails if it would visit more than [`VISITS_MAX`] keys, or if its results would exceed the size limit.
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnOutcome, Rejection> {
        self.shared.read().pairs.read_txn(txn)
    }

    /// Like [`Store::read_txn`], but leaves the results of all ranges empty. Also returns a view of the same revision.
    ///
    /// # Errors
    ///
    /// Fails if the comparisons would visit more than [`VISITS_MAX`] keys.
    pub fn read_branches(&self, txn: &Txn) -> Result<(TxnOutcome, View), Rejection> {
        let txn = writes::txn::without_ranges(txn);
        let mut state = self.shared.write();
        let outcome = state.pairs.read_txn(&txn)?;
        Ok((outcome, View::latest(ReadView::locked(&self.shared, &mut state))))
    }

    /// Returns the revision of the last compaction requested through the etcd API, or 0 if there was none.
    pub fn compacted(&self) -> u64 {
        self.shared.read().pairs.compacted()
    }

    /// Returns the store's current revision.
    pub fn revision(&self) -> u64 {
        self.shared.read().pairs.revision()
    }

    /// Returns the next chunk of changes to keys in `range`. A revision is split across chunks only if it exceeds
    /// `limit` on its own.
    ///
    /// # Errors
    ///
    /// Returns [`Compacted`] if changes after `from` have been evicted from the history.
    pub fn changes(&self, from: Cursor, range: &KeyRange, limit: ChunkLimit) -> Result<Changes, Compacted> {
        let state = self.shared.read();
        let (found, purges) = (state.pairs.changes(from, range, limit)?, &state.pairs.timeline.purges);
        let purges = (from.revision() < purges.hidden_before).then(|| Arc::clone(purges));
        drop(state);
        let mut found = Changes::from(found);
        if let Some(purges) = purges {
            found.changes.iter_mut().for_each(|change| purges.redact(change));
        }
        Ok(found)
    }

    /// Advances a cursor past changes outside `range`. To limit its work, it may skip only some of them.
    pub fn skip_unrelated(&self, from: Cursor, range: &KeyRange) -> Cursor {
        let segments = self.shared.read().pairs.history.segments_after(from.revision());
        match history::index::unchanged_until(&segments, range) {
            until if until > from.revision() && !from.is_within() => Cursor::after(until),
            _ => from,
        }
    }

    /// Starts a search for changes to `range` that happened after revision `after` but were evicted from the history.
    ///
    /// # Errors
    ///
    /// Returns [`Compacted`] if an evicted deletion may have affected the range.
    pub fn search_forgotten(&self, after: u64, range: &KeyRange) -> Result<Search, Compacted> {
        Search::new(&self.shared, after, range)
    }

    /// Exempts future large revisions from the history's size limit until [`Store::release_large`] is called. This
    /// gives watchers time to read them.
    pub fn hold_large(&self) {
        self.shared.write().pairs.hold_large();
    }

    /// Allows a large revision that was kept for watchers to be evicted from the history. `revision` must be the oldest
    /// such revision.
    pub fn release_large(&self, revision: u64) {
        let past = self.shared.read().pairs.past(revision - 1);
        // Build the deletion index without holding the lock, so that writers are not blocked.
        let Ok(deletions) = past.map(|past| past.first_deletions()) else { return };
        let garbage = self.shared.write().pairs.release_large(revision, &deletions);
        drop(garbage);
    }

    /// Returns a read-only view of the store at `revision`, or at the current revision if `revision` is 0.
    ///
    /// # Errors
    ///
    /// Returns [`ViewError`] if the revision has been compacted or does not exist yet.
    pub fn view(&self, revision: u64) -> Result<View, ViewError> {
        View::new(&self.shared, revision)
    }

    /// Returns statistics about the change history.
    pub fn history(&self) -> HistoryStats {
        self.shared.read().pairs.history_stats()
    }

    /// Returns the latest recorded incarnation of a member.
    pub fn start_of(&self, node_id: NodeId) -> Option<Start> {
        self.shared.read().starts.get(node_id)
    }

    /// Pins the current revision and returns a view that is unaffected by later writes. Takes well under a microsecond.
    pub fn pin(&self) -> ReadView {
        ReadView::new(&self.shared)
    }

    /// Captures the entire state for a snapshot, first waiting for any entry that is being applied. Returns `None` if
    /// no entry has been applied yet.
    ///
    /// The call is as cheap as [`Store::pin`]. Sessions are copy-on-write, so later writes pay for copying the session
    /// map and each session they modify.
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        let _between_entries = self.shared.applying();
        let applied = self.shared.read().settled.progress.applied?;
        let pin = self.pin();
        let version_cursor = Mutex::new(self.shared.write().pairs.versions.open(pin.revision()));
        let state = self.shared.read();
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

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("progress", &*self.shared.progress.borrow()).finish_non_exhaustive()
    }
}

impl Shared {
    /// Frees `garbage`, which occupies about `bytes`. The caller must not hold the state lock.
    fn free(&self, bytes: usize, garbage: impl Send + 'static) {
        if let Some(tasks) = self.tasks.get().filter(|_| bytes > FREED_INLINE_BYTES_MAX) {
            tasks.free(garbage);
        }
    }

    /// Changes the state of a store that is being restored, outside any log entry.
    fn edit(&self, edit: impl FnOnce(&mut State)) {
        let mut state = self.write();
        edit(&mut state);
        state.settled = state.figures(state.settled.progress.applied);
        drop(state);
        self.publish();
    }

    fn applying(&self) -> MutexGuard<'_, ()> {
        self.applying.lock().expect(POISONED)
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect(POISONED)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect(POISONED)
    }

    /// Removes a batch of old records that no read view needs any more. See [`pairs::superseded::Superseded::collect`].
    fn collect(&self, handles_max: usize) -> Option<Collected> {
        self.write().pairs.collect(handles_max)
    }

    fn publish(&self) {
        let state = self.read();
        let progress = state.settled.progress;
        self.publish_access(&state);
        if state.epochs.last() != self.epochs.borrow().last() {
            self.epochs.send_replace(state.epochs.clone());
        }
        drop(state);
        self.progress.send_replace(progress);
    }

    fn publish_access(&self, state: &State) {
        if state.access.version() != self.access.borrow().version() {
            let access = Access::new(&state.access);
            self.has_permissions.store(access.rules().mode() != Mode::Off, Ordering::Release);
            self.keeps_versions.store(access.rules().keeps_versions(), Ordering::Release);
            let restore = access.rules().restore();
            self.access.send_replace(Arc::new(access));
            // Mark the restore as done last, so that no client request is checked against the old access rules.
            self.restore.store(restore.into(), Ordering::Release);
        }
    }
}

/// A command that this release supports, paired with its operation.
type Known<'a> = (&'a Command, &'a Op);

fn known_commands(at: Position, commands: &[Command]) -> Result<Vec<Known<'_>>, ApplyError> {
    let known = commands.iter().enumerate().map(|(number, command)| match writes::known::operation(command) {
        Some(op) => Ok((command, op)),
        None => Err(ApplyError::UnknownCommand { at, number }),
    });
    known.collect()
}

/// Returns how many of the leading `commands` to apply before releasing the write lock.
fn locked_together(commands: &[Known<'_>]) -> usize {
    let mut bytes = 0;
    let fits = |(_, op): &&Known<'_>| {
        let room = bytes < LOCKED_BYTES_MAX;
        bytes += match op {
            Op::Set(set) => set.value.len(),
            // These commands can touch many keys, so release the lock after each one.
            Op::DeleteRange(_)
            | Op::Txn(_)
            | Op::RevokeLease(_)
            | Op::ExpireKeys(_)
            | Op::ExpireLeases(_)
            | Op::PurgeVersions(_)
            | Op::Install(_) => LOCKED_BYTES_MAX,
            Op::Delete(_)
            | Op::Increment(_)
            | Op::GrantLease(_)
            | Op::OpenSession(_)
            | Op::RecordStart(_)
            | Op::RenewLeases(_)
            | Op::SetAccess(_)
            | Op::Compact(_)
            | Op::BeginRevisions(_)
            | Op::RaiseLevel(_) => 0,
        };
        room
    };
    commands.iter().take(LOCKED_COMMANDS_MAX).take_while(fits).count()
}
