//! A view of the store that stays open while a client reads a long response.
//!
//! As long as a view is open, the store keeps the old value of every key that changes. A task therefore closes the view
//! if the client is too slow. The response cannot do that itself, because it is not polled while the client reads
//! nothing.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_store::{ChunkLimit, View};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::backup_link::BackupCopy;
use crate::{CallError, Node};

/// Chunk size for reading a long response from the store. It is small, because each connection holds one chunk while it
/// waits for memory.
pub const CHUNK: ChunkLimit = ChunkLimit { entries_max: 256, bytes_max: 128 << 10 };

/// A view is closed if the client reads nothing for this long.
pub const STALL_MAX: Duration = Duration::from_secs(30);

/// Interval between checks of a view.
const TICK: Duration = Duration::from_millis(250);

/// A state of the data that takes memory while it is open.
pub trait Held: Send + 'static {
    /// Returns the view of the node's own store that this holds, if any.
    fn view(&self) -> Option<&View>;
}

impl Held for View {
    fn view(&self) -> Option<&View> {
        Some(self)
    }
}

impl Held for Box<dyn BackupCopy> {
    fn view(&self) -> Option<&View> {
        None
    }
}

/// A view that is closed if its reader is too slow.
#[derive(Debug)]
pub struct HeldView<V = View> {
    state: Arc<Mutex<State<V>>>,
    node: Node,
    /// The client's deadline, if it set one.
    deadline: Option<Instant>,
    guard: OnceLock<AbortHandle>,
}

#[derive(Debug)]
struct State<V> {
    /// The view, or why it was closed.
    view: Result<V, CallError>,
    last_read: Instant,
}

impl<V: Held> HeldView<V> {
    /// Holds `view` until `deadline`, or until the client stops reading.
    pub fn new(node: Node, view: V, deadline: Option<Instant>) -> Self {
        let state = Arc::new(Mutex::new(State { view: Ok(view), last_read: Instant::now() }));
        Self { state, node, deadline, guard: OnceLock::new() }
    }

    /// Holds `view` until the client stops reading, and [guards](Self::guard) it at once.
    pub(super) fn guarded(node: Node, view: V) -> Self {
        let held = Self::new(node, view, None);
        held.guard();
        held
    }

    /// Reads from the view. Fails if it has been closed.
    pub fn read<T>(&self, read: impl FnOnce(&V) -> T) -> Result<T, CallError> {
        let mut state = self.state.locked();
        state.last_read = Instant::now();
        state.view.as_ref().map(read).map_err(CallError::clone)
    }

    /// Starts the task that closes the view if the client is too slow. Call this before waiting for the client in the
    /// middle of a response.
    pub fn guard(&self) {
        let task = || guard(self.state.clone(), self.node.clone(), self.deadline);
        self.guard.get_or_init(|| self.node.tasks().spawn(task()).abort_handle());
    }
}

impl<V> Drop for HeldView<V> {
    fn drop(&mut self) {
        self.guard.get().into_iter().for_each(AbortHandle::abort);
        // Close the view explicitly, because the aborted task may keep the shared state alive a little longer.
        self.state.locked().view = Err(CallError::DeadlineExceeded);
    }
}

async fn guard(state: Arc<Mutex<State<impl Held>>>, node: Node, deadline: Option<Instant>) {
    let (store, bytes_max) = (node.store(), node.account().single_bytes_max());
    let (revision, retained_before) = (store.revision(), store.retained_bytes());
    // Close the view if the store keeps more than `bytes_max` of old values, but only if that amount has grown since
    // this task started. Old values that were already there may belong to an older view or to a snapshot.
    let retains_too_much = || store.retained_bytes() > bytes_max.max(retained_before + bytes_max / 4);
    let reason = loop {
        let must_close = timeout(TICK, node.until_views_must_close()).await.is_ok();
        let is_of_past = state.locked().view.as_ref().ok().and_then(Held::view).map(View::is_of_past);
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            break CallError::DeadlineExceeded;
        } else if state.locked().last_read.elapsed() >= STALL_MAX {
            break CallError::ReadTooSlow(format!("the client read nothing for {STALL_MAX:?}"));
        } else if is_of_past.is_some() && (must_close || retains_too_much()) {
            break CallError::ReadTooSlow("too many keys were changed while the client read it".into());
        } else if is_of_past == Some(true) && revision < store.history().oldest {
            break CallError::ReadTooSlow("its revision was compacted while the client read it".into());
        }
    };
    state.locked().view = Err(reason);
}
