//! The one queue in which client connections wait for processor time.
//!
//! A *step* is one poll of a call. Steps run at once, until they have used a [`BURST`] without letting the runtime check
//! its sockets and timers. From then on, a step runs only in its connection's *turn*, until the queue is empty again.
//! All other tasks run between two turns.
//!
//! Half of the time goes to the cheapest connections, so that a lease renewal passes thousands of large reads. A
//! connection's *cost* is the time that its latest turn took, or the time that its requests are still expected to take,
//! if that is more. The other half goes to the connections that have waited longest, so that none starves. Expensive
//! connections of a similar cost go in their order of arrival.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::{Account, ConnectionBudget};

/// Time that a connection may use in one turn.
pub const QUANTUM: Duration = Duration::from_millis(1);

/// Time that steps may use in a row without a turn, for each thread of the runtime.
pub(super) const BURST: Duration = Duration::from_millis(4);

/// The node is overloaded while a connection has waited this long. A connection that has used this much time therefore
/// loses its place in the queue.
pub(super) const OVERLOAD: Duration = Duration::from_millis(100);

/// Time that it takes to receive a call and to start its task.
const CALL_START: Duration = Duration::from_micros(10);

/// Maximum number of cheap connections that get their turns together. It limits the harm if their steps prove long.
pub(super) const TOGETHER_MAX: usize = 8;

/// Maximum number of calls that are woken together. More could overflow the thread's own queue of tasks.
const WOKEN_MAX: usize = 96;

/// Maximum number of times that a turn is put off for the tasks in the runtime's shared queue.
const YIELDS_MAX: usize = 8;

pub(super) struct ClientQueue {
    waiting: Mutex<Waiting>,
    /// Whether `waiting` has connections, or one of them has its turn. Steps read this instead of taking the lock.
    is_in_use: AtomicBool,
    /// Nanoseconds that steps have used since the runtime last ran its other tasks.
    burst_nanos: AtomicU64,
    burst_nanos_max: u64,
    /// Notified when a connection begins to wait, or a burst should end.
    is_needed: Notify,
}

/// The connections that wait for a turn. If a connection's [`Usage`] is locked too, it is locked first.
#[derive(Default)]
struct Waiting {
    /// The connections and their costs.
    by_age: BTreeMap<Ticket, (Duration, ConnectionBudget)>,
    by_cost: BTreeSet<(Duration, Ticket)>,
    last_number: u64,
    /// Number of connections that have their turn.
    running: usize,
}

/// The time at which a connection began to wait, and a number that breaks ties.
type Ticket = (Instant, u64);

/// The processor time that one connection has used and has announced.
#[derive(Default)]
pub(super) struct Usage {
    /// Time of the latest step.
    step: Duration,
    /// Time of the latest turn, or of the latest step if that needed no turn.
    used: Duration,
    /// Time that the connection's requests are still expected to take.
    expected: Duration,
    /// Time that the current turn has taken so far, or `None` between turns.
    turn: Option<Duration>,
    /// Whether the current turn allows another step.
    may_step: bool,
    /// Number of large requests or pipelines that have been announced and have not ended.
    announced: usize,
    /// The connection's place, and the time that it has used there. It is kept while `announced` is not zero, so that a
    /// request that has begun ends before others begin and take memory.
    place: Option<(Ticket, Duration)>,
    /// The calls that wait. Between turns, the connection is in the queue if and only if there are any.
    wakers: VecDeque<Waker>,
    /// Whether a call has arrived that must wait. The socket is then not read before the next turn.
    has_waiting_call: bool,
}

impl Usage {
    /// Returns the usage of a new connection, which goes behind those that are known to be cheap.
    pub(super) fn new() -> Self {
        Self { used: QUANTUM / 4, ..Self::default() }
    }

    fn spend(&mut self, took: Duration) {
        self.turn = self.turn.map(|turn| turn + took);
        (self.step, self.used) = (took, self.turn.unwrap_or(took));
        self.may_step &= self.used < QUANTUM;
        self.expected = self.expected.saturating_sub(took);
    }

    /// Begins a turn, and returns about as many waiting calls as fit into it, up to `count_max`.
    fn begin_turn(&mut self, count_max: usize) -> impl Iterator<Item = Waker> {
        (self.turn, self.may_step, self.has_waiting_call) = (Some(Duration::ZERO), true, false);
        let fitting =
            QUANTUM.as_nanos().checked_div(self.step.as_nanos()).map_or(count_max, |steps| steps as usize + 1);
        self.wakers.drain(..self.wakers.len().min(fitting).min(count_max))
    }
}

impl Waiting {
    fn push(&mut self, budget: &ConnectionBudget, usage: &mut Usage) {
        self.last_number += 1;
        let (ticket, _) = *usage.place.get_or_insert_with(|| ((Instant::now(), self.last_number), Duration::ZERO));
        let cost = usage.used.max(usage.expected);
        self.by_cost.insert((cost, ticket));
        let earlier = self.by_age.insert(ticket, (cost, budget.clone()));
        debug_assert!(earlier.is_none(), "a connection is in the queue only once");
    }

    /// Removes the oldest or the cheapest connection, and the following ones while all together cost a [`QUANTUM`] at most.
    fn take(&mut self, is_by_age: bool) -> Vec<ConnectionBudget> {
        let (mut taken, mut total) = (Vec::new(), Duration::ZERO);
        while taken.len() < TOGETHER_MAX {
            let oldest = self.by_age.first_key_value().map(|(ticket, (cost, _))| (*cost, *ticket));
            let may_pass = |cost| !is_by_age && oldest.is_some_and(|(oldest, _)| cost <= QUANTUM.max(oldest / 2));
            let next = self.by_cost.first().copied().filter(|(cost, _)| may_pass(*cost)).or(oldest);
            let Some((cost, ticket)) = next.filter(|(cost, _)| taken.is_empty() || total + *cost <= QUANTUM) else {
                break;
            };
            self.by_cost.remove(&(cost, ticket));
            taken.extend(self.by_age.remove(&ticket).map(|(_, budget)| budget));
            total += cost;
        }
        self.running += taken.len();
        taken
    }
}

impl ClientQueue {
    pub(super) fn new(threads: usize) -> Self {
        let (waiting, is_in_use, burst_nanos, is_needed) = Default::default();
        Self { waiting, is_in_use, burst_nanos, burst_nanos_max: threads as u64 * BURST.as_nanos() as u64, is_needed }
    }

    /// Returns whether a step needs a turn.
    fn is_busy(&self) -> bool {
        self.is_in_use.load(Relaxed) || self.burst_nanos.load(Relaxed) >= self.burst_nanos_max
    }

    fn spend(&self, took: Duration) {
        let nanos = took.as_nanos() as u64;
        // End the burst early, or steps that are far apart would use it up.
        let (before, early) = (self.burst_nanos.fetch_add(nanos, Relaxed), self.burst_nanos_max / 4);
        if before < early && before + nanos >= early {
            self.is_needed.notify_one();
        }
    }

    fn push(&self, budget: &ConnectionBudget, usage: &mut Usage) {
        let mut waiting = self.waiting.locked();
        waiting.push(budget, usage);
        self.is_in_use.store(true, Relaxed);
        self.is_needed.notify_one();
    }

    /// Ends the turns of `ended`, and returns the time that they have used.
    fn end_turns(&self, ended: &[ConnectionBudget]) -> Duration {
        let end_turn = |budget: &ConnectionBudget| {
            let mut usage = budget.0.usage.locked();
            usage.may_step = false;
            let turn = usage.turn.take().unwrap_or_default();
            let place = usage.place.map(|(ticket, used)| (ticket, used + turn));
            usage.place = place.filter(|(_, used)| usage.announced > 0 && *used < OVERLOAD);
            if !usage.wakers.is_empty() {
                self.push(budget, &mut usage);
            }
            turn
        };
        let used = ended.iter().map(end_turn).sum();
        let mut waiting = self.waiting.locked();
        waiting.running -= ended.len();
        self.is_in_use.store(waiting.running > 0 || !waiting.by_age.is_empty(), Relaxed);
        used
    }
}

/// Gives turns to the waiting connections. One such task runs for each thread of the runtime.
pub(super) async fn give_turns(account: Account) {
    let (queue, runtime) = (&account.0.queue, Handle::current().metrics());
    // The time that the oldest connections have had, and the cheapest ones have not had yet.
    let mut owed = Duration::ZERO;
    loop {
        let is_by_age = owed.is_zero();
        let taken = queue.waiting.locked().take(is_by_age);
        if taken.is_empty() {
            queue.is_needed.notified().await;
        }
        for budget in &taken {
            let woken: Vec<_> = budget.0.usage.locked().begin_turn(WOKEN_MAX / taken.len()).collect();
            woken.into_iter().for_each(Waker::wake);
        }
        // The runtime resumes this task after it has run the thread's own tasks and checked the sockets and timers. Tasks
        // that another thread has woken, or that did not fit, are in a shared queue that a busy thread rarely checks.
        yield_now().await;
        for _ in (0..YIELDS_MAX).take_while(|_| runtime.global_queue_depth() > 0) {
            yield_now().await;
        }
        let used = queue.end_turns(&taken);
        // Count at least the time of a call, or turns that use nothing would never pay off what is owed.
        owed = if is_by_age { used } else { owed.saturating_sub(used.max(CALL_START)) };
        queue.burst_nanos.store(0, Relaxed);
    }
}

impl Account {
    /// Returns whether clients ask for more processor time than this node has, so that their calls wait noticeably.
    pub fn is_overloaded(&self) -> bool {
        self.0.queue.waiting.locked().by_age.keys().next().is_some_and(|(since, _)| since.elapsed() >= OVERLOAD)
    }
}

impl ConnectionBudget {
    /// Runs one step of a call on any API, unless it must first wait for a turn. Adds the step's time to `spent`.
    pub fn poll_in_turn<T>(
        &self,
        cx: &mut Context<'_>,
        spent: &mut Duration,
        step: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        ready!(self.poll_turn(cx));
        let stopwatch = self.account().0.tasks.stopwatch();
        let polled = step(cx);
        let took = stopwatch.used();
        *spent += took;
        self.0.usage.locked().spend(took);
        self.account().0.queue.spend(took);
        polled
    }

    fn poll_turn(&self, cx: &Context<'_>) -> Poll<()> {
        let queue = &self.account().0.queue;
        if !queue.is_busy() {
            return Poll::Ready(());
        }
        let mut usage = self.0.usage.locked();
        if usage.may_step {
            return Poll::Ready(());
        }
        if usage.wakers.is_empty() && usage.turn.is_none() {
            queue.push(self, &mut usage);
        }
        if !usage.wakers.back().is_some_and(|last| last.will_wake(cx.waker())) {
            usage.wakers.push_back(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Records that a client's call has arrived.
    pub(super) fn note_call(&self) {
        let queue = &self.account().0.queue;
        queue.spend(CALL_START);
        if queue.is_busy() {
            let mut usage = self.0.usage.locked();
            if usage.may_step {
                usage.spend(CALL_START);
            }
            usage.has_waiting_call = true;
        }
    }

    /// Returns `Pending` while the socket must not be read, because its calls wait for a turn. What they cannot handle
    /// yet then stays with the kernel. The connection of another node never waits.
    pub fn poll_may_read(&self, cx: &Context<'_>) -> Poll<()> {
        let has_waiters = |usage: &Usage| usage.has_waiting_call || !usage.wakers.is_empty();
        let may_wait = self.account().0.queue.is_busy() && has_waiters(&self.0.usage.locked());
        if may_wait { self.poll_turn(cx) } else { Poll::Ready(()) }
    }

    /// Announces a large request or a pipeline.
    pub(super) fn announce(&self) -> Announcement {
        self.0.usage.locked().announced += 1;
        Announcement { connection: self.clone(), time: Duration::ZERO }
    }
}

/// Keeps a connection's place in the queue, and adds to its cost, until it is dropped.
#[derive(Debug)]
pub(super) struct Announcement {
    connection: ConnectionBudget,
    time: Duration,
}

impl Announcement {
    /// Raises the expected time to `time`. Returns `true` if the caller must yield, because its turn has ended.
    pub(super) fn raise(&mut self, time: Duration) -> bool {
        if time <= self.time {
            return false;
        }
        let mut usage = self.connection.0.usage.locked();
        (usage.expected, usage.may_step) = (usage.expected + time - self.time, false);
        self.time = time;
        self.connection.account().0.queue.is_busy()
    }

    /// Takes back the expected time, because that work is done.
    pub(super) fn settle(&mut self) {
        let mut usage = self.connection.0.usage.locked();
        usage.expected = usage.expected.saturating_sub(std::mem::take(&mut self.time));
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        self.settle();
        let mut usage = self.connection.0.usage.locked();
        usage.announced -= 1;
        usage.place = usage.place.filter(|_| usage.announced > 0);
    }
}
