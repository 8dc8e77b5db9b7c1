//! The account of what clients cost this node, in memory and in processor time.
//!
//! Each client connection is a [`ConnectionBudget`]. It reserves memory before it uses it, and takes turns with the others when
//! requests keep the threads busy. Calls between nodes are not charged, so Raft never waits for the account.
//!
//! | file | job |
//! |---|---|
//! | `call.rs` | holds the reservations of one call, on any API |
//! | `pool.rs` | grants memory, and queues the connections that wait for it |
//! | `stalls.rs` | closes connections that hold memory which others wait for |
//! | `queue.rs` | grants processor time, and queues the connections that wait for it |
//! | `threads.rs` | runs work that cannot be split into steps |
//! | `offenders.rs` | remembers who was refused, for `mokv doctor` |

mod call;
mod offenders;
mod pool;
mod queue;
mod stalls;
#[cfg(test)]
mod tests;
mod threads;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use mokv_base::environment::lock::Locked;
use mokv_base::environment::runtime::Tasks;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};

pub use self::call::{
    Admitted, CallBudget, FREE_BYTES, MANY_ITEMS, PARSE_SLOWDOWN, SMALL_RESULT_BYTES, Windows, charged,
};
pub use self::offenders::{Culprit, Offenders};
use self::pool::Pool;
pub use self::pool::{Pressure, Reservation};
pub use self::queue::QUANTUM;
use self::queue::{ClientQueue, Usage};

/// Size of the account on a node that has no memory budget.
pub const DEFAULT_BYTES: usize = 2 << 30;

/// Memory that an open call takes, whatever it does: its task, its HTTP/2 stream and a small request.
pub const CALL_BYTES: usize = 4 << 10;

/// What memory is used for. Each part has its own pool.
///
/// A call that holds memory of one part waits only for later parts. Calls therefore never wait for each other in a
/// circle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Open calls that end soon, pipelines and keep-alives. A call is refused if this part is full.
    Calls,
    /// Watches, waits for locks and other calls that may never end. They are refused if this part is full. They have
    /// a part of their own, so that leaked watches cannot stop reads, writes or keep-alives.
    Streams,
    /// Requests that have arrived and wait for their turn. A request is refused if this part is full.
    Queued,
    /// Requests that are being received, decoded or run.
    Requests,
    /// Results that are not encoded yet.
    Results,
    /// Responses that the client has not read yet.
    Responses,
}

impl Part {
    /// All parts, in order.
    pub const ALL: [Self; 6] =
        [Self::Calls, Self::Streams, Self::Queued, Self::Requests, Self::Results, Self::Responses];

    /// Returns the part's name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Calls => "calls",
            Self::Streams => "streams",
            Self::Queued => "queued",
            Self::Requests => "requests",
            Self::Results => "results",
            Self::Responses => "responses",
        }
    }

    fn percent(self) -> usize {
        match self {
            Self::Calls => 12,
            Self::Streams => 36,
            Self::Queued => 8,
            Self::Requests | Self::Results | Self::Responses => 14,
        }
    }

    /// Returns whether a call waits for this part if it is full. Otherwise, the call is refused.
    fn has_queue(self) -> bool {
        matches!(self, Self::Requests | Self::Results | Self::Responses)
    }
}

/// How much of one part is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartStats {
    /// Which part this is.
    pub part: Part,
    /// Bytes reserved now.
    pub used: usize,
    /// Bytes that can be reserved.
    pub capacity: usize,
    /// Number of reservations that wait.
    pub waiting: usize,
}

/// A node's account. Cheap to clone.
#[derive(Clone)]
pub struct Account(Arc<Shared>);

struct Shared {
    bytes: usize,
    pools: [Pool; Part::ALL.len()],
    /// The open connections, by ID.
    states: Mutex<BTreeMap<u64, Weak<BudgetState>>>,
    last_id: AtomicU64,
    /// Notified when a reservation begins to wait.
    queued: Notify,
    queue: ClientQueue,
    /// One permit for each job that may run on its own thread.
    threads: Semaphore,
    offenders: Offenders,
    tasks: Tasks,
}

impl Account {
    /// Opens an account of `bytes`, and starts its tasks.
    pub fn start(tasks: &Tasks, bytes: usize) -> Self {
        let workers = Handle::current().metrics().num_workers();
        let account = Self(Arc::new(Shared {
            bytes,
            pools: Part::ALL.map(|part| Pool::new(part, bytes / 100 * part.percent())),
            states: Mutex::default(),
            last_id: AtomicU64::default(),
            queued: Notify::new(),
            queue: ClientQueue::new(workers),
            threads: Semaphore::new(workers.div_ceil(2)),
            offenders: Offenders::default(),
            tasks: tasks.clone(),
        }));
        tasks.spawn(stalls::evict(account.clone()));
        for _ in 0..workers {
            tasks.spawn(queue::give_turns(account.clone()));
        }
        account
    }

    /// Registers a client connection.
    pub fn open(&self, address: Option<SocketAddr>) -> ConnectionBudget {
        let state = Arc::new(BudgetState {
            id: self.0.last_id.fetch_add(1, Ordering::Relaxed),
            account: self.clone(),
            address,
            user: OnceLock::new(),
            held: Default::default(),
            waiting: Default::default(),
            positions: Default::default(),
            receiving: AtomicUsize::default(),
            moved: AtomicUsize::default(),
            usage: Mutex::new(Usage::new()),
            computing: Default::default(),
            culprit: Mutex::default(),
            evicted: Notify::new(),
        });
        self.0.states.locked().insert(state.id, Arc::downgrade(&state));
        ConnectionBudget(state)
    }

    /// Returns the size of the whole account in bytes.
    pub fn bytes(&self) -> usize {
        self.0.bytes
    }

    /// Returns the most memory that a single request may take or keep alive. A request that needs more is refused.
    pub fn single_bytes_max(&self) -> usize {
        self.0.bytes / 3
    }

    /// Returns about how many watches can be open at a time.
    pub fn watches_max(&self) -> usize {
        self.pool(Part::Streams).stats(Part::Streams).capacity / 9 * 8 / (CALL_BYTES + CALL_BYTES / 8)
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.0.states.locked().len()
    }

    fn budgets(&self) -> Vec<ConnectionBudget> {
        // Upgrade after unlocking, because dropping the last handle of a connection takes the same lock.
        let states: Vec<_> = self.0.states.locked().values().cloned().collect();
        states.iter().filter_map(Weak::upgrade).map(ConnectionBudget).collect()
    }

    /// Returns the current use of each part.
    pub fn stats(&self) -> [PartStats; Part::ALL.len()] {
        Part::ALL.map(|part| self.pool(part).stats(part))
    }

    /// Returns the record of refused and very expensive requests.
    pub fn offenders(&self) -> &Offenders {
        &self.0.offenders
    }

    fn pool(&self, part: Part) -> &Pool {
        &self.0.pools[part as usize]
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.stats()).finish()
    }
}

/// One client connection's handle to the account. Cheap to clone.
#[derive(Clone)]
pub struct ConnectionBudget(Arc<BudgetState>);

struct BudgetState {
    id: u64,
    account: Account,
    address: Option<SocketAddr>,
    /// The first user who called on this connection.
    user: OnceLock<Arc<str>>,
    /// Bytes reserved in each part.
    held: [AtomicUsize; Part::ALL.len()],
    /// Number of reservations that wait for each part.
    waiting: [AtomicUsize; Part::ALL.len()],
    /// The position of the connection's latest waiter in the queue of each part.
    positions: [AtomicU64; Part::ALL.len()],
    /// Number of requests that have memory reserved and have not fully arrived.
    receiving: AtomicUsize,
    /// Bytes sent and received so far. Wraps around.
    moved: AtomicUsize,
    usage: Mutex<Usage>,
    /// Held while a job of the connection waits for a thread or runs on one.
    computing: tokio::sync::Mutex<()>,
    /// The latest call that reserved much memory. It is blamed if the connection is evicted.
    culprit: Mutex<Culprit>,
    evicted: Notify,
}

impl Drop for BudgetState {
    fn drop(&mut self) {
        self.account.0.states.locked().remove(&self.id);
    }
}

impl ConnectionBudget {
    /// Returns the account that this connection uses.
    pub fn account(&self) -> &Account {
        &self.0.account
    }

    /// Returns the client's address, if it is known.
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.address
    }

    /// Returns the bytes of `part` that this connection holds.
    pub fn held(&self, part: Part) -> usize {
        self.0.held[part as usize].load(Ordering::Relaxed)
    }

    /// Counts this connection towards the share of `user`, unless another user has called on it before.
    pub fn note_user(&self, user: &Arc<str>) {
        self.0.user.get_or_init(|| user.clone());
    }

    /// Returns whether a call on this connection waits for `part`.
    pub fn is_waiting(&self, part: Part) -> bool {
        self.0.waiting[part as usize].load(Ordering::Relaxed) > 0
    }

    /// Records that data was sent to or received from the client, which shows that it has not stalled.
    pub fn note_moved(&self, bytes: usize) {
        self.0.moved.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Marks the connection as holding memory for an incomplete request, until the guard is dropped.
    pub fn receiving(&self) -> Receiving<'_> {
        self.0.receiving.fetch_add(1, Ordering::Relaxed);
        Receiving(self)
    }

    /// Sets the call to blame if this connection is evicted.
    pub fn blame(&self, culprit: Culprit) {
        *self.0.culprit.locked() = culprit;
    }

    /// Records a refused or very expensive call of this connection.
    pub fn report(&self, culprit: &Culprit, what: &str) {
        self.account().offenders().note(culprit, self.0.address, what);
    }

    /// Runs `serving` as one of `tasks`, until it ends or the connection is evicted.
    pub fn serve(&self, tasks: &Tasks, serving: impl Future<Output = ()> + Send + 'static) {
        let budget = self.clone();
        // Boxed, because the task would otherwise hold the future twice.
        let serving = Box::pin(serving);
        tasks.spawn(async move {
            tokio::select! {
                biased;
                () = serving => {}
                () = budget.evicted() => {}
            }
        });
    }

    /// Completes when the connection must be closed, because it holds memory that others wait for.
    async fn evicted(&self) {
        self.0.evicted.notified().await;
    }
}

impl fmt::Debug for ConnectionBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionBudget").field("held", &self.0.held).finish_non_exhaustive()
    }
}

/// The guard that [`ConnectionBudget::receiving`] returns.
#[derive(Debug)]
pub struct Receiving<'a>(&'a ConnectionBudget);

impl Drop for Receiving<'_> {
    fn drop(&mut self) {
        self.0.0.receiving.fetch_sub(1, Ordering::Relaxed);
    }
}
