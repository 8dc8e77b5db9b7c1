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
mod handle;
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
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal::Epoch;
use tokio::sync::watch;

pub use self::estimate::cost::{Cost, VISITS_MAX};
pub use self::estimate::split_change::SplitChange;
pub use self::handle::apply::ApplyError;
pub use self::handle::memory::RecordsSeen;
pub use self::handle::reads::Lookup;
pub use self::handle::status::{Position, Progress, Stats};
pub use self::leases::lease_table::LeaseTable;
pub use self::leases::share::is_within_share;
use self::pairs::superseded::Collected;
pub use self::state::load::{LoadError, Loaded, Loader, PairBatch};
pub use self::time::cluster_time::ClusterTime;
pub use self::time::deadline::{Deadline, Now};
pub use self::timeline::purges::{Purges, purged_by_user_ms};
pub use self::writes::named_keys::{named_in_txn, named_keys};
pub use self::writes::txn::{PLANNED_RESULT_BYTES_MAX, TXN_RESULT_BYTES_MAX};
use access::Access;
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
use state::State;
pub use timeline::{Timeline, add_gap};
pub use versions::{KeptVersions, Version};
pub use writes::EXPIRED_MAX;

/// Maximum encoded size in bytes of one item of a [`Checkpoint`], such as a session. A snapshot has room for it.
pub const ITEM_BYTES_MAX: usize = 15_000_000;

/// Number of session and lease IDs to skip on restore, so that IDs issued after the backup are not reused. A 64-bit ID
/// still allows billions of restores.
pub const IDS_SKIPPED: u64 = 1 << 32;

/// Maximum number of bytes that are freed on the calling thread, which takes about a millisecond.
const FREED_INLINE_BYTES_MAX: usize = 4 << 20;

const POISONED: &str = "a thread panicked while holding the store lock, so the state may be inconsistent";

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
    /// Rises by one when the records are unloaded, and again when a snapshot has replaced them. So it is odd meanwhile.
    unloads: AtomicU64,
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
                unloads: AtomicU64::default(),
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

    /// Makes the store free large amounts of memory on background threads. By default, the calling thread does that.
    pub fn free_on(&self, tasks: Tasks) {
        self.shared.tasks.get_or_init(|| tasks);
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
            let keeps_versions = state.access.prefixes().iter().any(|rule| rule.keep_versions > 0);
            self.has_permissions.store(state.access.has_permissions(), Ordering::Release);
            self.keeps_versions.store(keeps_versions, Ordering::Release);
            self.access.send_replace(Arc::new(Access::new(&state.access)));
            // Mark the restore as done last, so that no client request is checked against the old access rules.
            self.restore.store(state.access.restore().into(), Ordering::Release);
        }
    }
}
