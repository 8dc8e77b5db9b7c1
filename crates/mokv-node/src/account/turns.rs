//! Shares the runtime's threads between busy connections and everything else.
//!
//! Long work is written in slices, but a thousand runnable slices would still delay a heartbeat by a second. So a
//! connection that has used a [`QUANTUM`] stops until its next turn. Each thread gives one turn, then runs all other
//! tasks, then gives the next. Work that cannot be sliced runs on a few threads of its own.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::environment::runtime::yield_while_crowded;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::coop::has_budget_remaining;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::cycle::{Cycle, QueuePosition};
use super::steps::{LONG_STEP, QUANTUM, SHORT};
use super::{Account, CALL_BYTES, ConnectionBudget, Part};

/// A connection must yield to others once it has used `QUANTUM` of CPU time within this interval. Polls of at least
/// `LONG_STEP` also add up across intervals.
const MEMORY: Duration = Duration::from_millis(20);

/// Once a call has used this much CPU time, all its polls count against its connection's time slice, however short they
/// are.
const LONG_CALL: Duration = Duration::from_micros(250);

/// Number of open calls from which even the short steps of a connection are counted.
const MANY_CALLS: usize = 512;

/// Time that it takes to receive a call and to start its task.
const CALL_START: Duration = Duration::from_micros(10);

/// A connection that was quiet may use this much time before it queues behind the busy ones.
const HEAD_START: Duration = Duration::from_millis(5);

/// Maximum number of calls that are woken in one turn. If a thread's queue overflows, tokio moves half of its tasks to
/// a queue that it rarely checks.
const WOKEN_MAX: usize = 96;

pub(super) struct Turns {
    queue: Mutex<TurnQueue>,
    cycle: Cycle,
    /// Notified when a connection waits for a turn, or the cycle must end.
    is_needed: Notify,
    /// One permit for each job that may run on its own thread.
    threads: Semaphore,
}

struct TurnQueue {
    /// The connections that wait for a turn, by position and ID. The one that has used the least time goes first.
    waiting: BTreeMap<(Duration, u64), ConnectionBudget>,
    /// The highest position that has had its turn.
    reached: Duration,
}

/// The time that one connection has used.
pub(super) struct CpuUse {
    /// Whether the connection must wait for a turn.
    is_due: AtomicBool,
    state: Mutex<DebtState>,
    queue_position: Arc<Mutex<QueuePosition>>,
    /// Held while a job of the connection waits for a thread or runs on one.
    computing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct DebtState {
    spent: Duration,
    /// Number of steps that `spent` covers.
    steps: u32,
    since: Option<Instant>,
    /// Total time of the long polls (at least [`LONG_STEP`]) in the connection's current CPU time slice.
    spent_in_long_steps: Duration,
    /// The connection's latest position in the queue. Each turn moves it back by the time used.
    position: Duration,
    /// Time that `position` already includes, but that the connection has not used yet.
    prepaid: Duration,
    /// The calls that wait for a turn. The connection is in the queue if and only if there are any.
    wakers: VecDeque<Waker>,
}

impl DebtState {
    fn advance_to(&mut self, position: Duration) {
        self.position = self.position.max(position);
    }

    /// Moves the connection back, so that `time` is paid for.
    fn pay(&mut self, time: Duration) {
        self.position += time.saturating_sub(self.prepaid);
        self.prepaid = self.prepaid.max(time);
    }
}

fn workers() -> usize {
    Handle::current().metrics().num_workers()
}

impl Turns {
    pub(super) fn new() -> Self {
        let threads = Semaphore::new(workers().div_ceil(2));
        let queue = Mutex::new(TurnQueue { waiting: BTreeMap::new(), reached: HEAD_START });
        Self { queue, cycle: Cycle::new(workers()), is_needed: Notify::new(), threads }
    }

    /// Returns the record of a new connection.
    pub(super) fn open(&self) -> CpuUse {
        CpuUse {
            is_due: AtomicBool::new(false),
            state: Mutex::default(),
            queue_position: self.cycle.open(),
            computing: tokio::sync::Mutex::default(),
        }
    }

    fn push(&self, budget: &ConnectionBudget, state: &mut DebtState) {
        let mut queue = self.queue.locked();
        state.advance_to(queue.reached.saturating_sub(HEAD_START));
        let used = state.spent.max(QUANTUM);
        state.pay(used);
        state.prepaid -= used;
        queue.waiting.insert((state.position, budget.0.id), budget.clone());
        self.is_needed.notify_one();
    }

    fn pop(&self) -> Option<ConnectionBudget> {
        let mut queue = self.queue.locked();
        let ((position, _), budget) = queue.waiting.pop_first()?;
        queue.reached = queue.reached.max(position);
        Some(budget)
    }
}

pub(super) fn start(account: &Account) {
    for _ in 0..workers() {
        account.0.tasks.spawn(give_turns(account.clone()));
    }
}

async fn give_turns(account: Account) {
    let turns = &account.0.turns;
    loop {
        // The runtime resumes this task only after it has run the other tasks and checked the sockets and timers.
        yield_now().await;
        yield_while_crowded().await;
        let has_postponed_calls = turns.cycle.begin(WOKEN_MAX);
        let Some(budget) = turns.pop() else {
            if !has_postponed_calls {
                turns.is_needed.notified().await;
            }
            continue;
        };
        let woken: Vec<_> = {
            let mut state = budget.0.cpu_use.state.locked();
            // Wake about as many calls as fit into the turn.
            let step = state.spent.checked_div(state.steps).unwrap_or_default();
            let fitting = QUANTUM.as_nanos().checked_div(step.as_nanos()).map_or(WOKEN_MAX, |steps| steps as usize + 1);
            let count = state.wakers.len().min(fitting).min(WOKEN_MAX);
            (state.spent, state.spent_in_long_steps, state.steps) = (Duration::ZERO, Duration::ZERO, 0);
            budget.0.cpu_use.is_due.store(false, Ordering::Relaxed);
            turns.cycle.give_turn(&budget.0.cpu_use.queue_position);
            if state.wakers.len() > count {
                turns.push(&budget, &mut state);
            }
            state.wakers.drain(..count).collect()
        };
        woken.into_iter().for_each(Waker::wake);
    }
}

impl ConnectionBudget {
    /// Runs one step of a call, unless it must first wait for a turn or a cycle. Adds the step's time to `spent`.
    pub fn poll_in_turn<T>(
        &self,
        cx: &mut Context<'_>,
        spent: &mut Duration,
        step: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        ready!(self.poll_turn(cx));
        ready!(self.poll_cycle(cx));
        let stopwatch = self.account().0.tasks.stopwatch();
        let polled = step(cx);
        let took = stopwatch.used();
        *spent += took;
        let turns = &self.account().0.turns;
        if turns.cycle.spend(&self.0.cpu_use.queue_position, stopwatch.began, took) {
            turns.is_needed.notify_one();
        }
        if took >= SHORT || *spent >= LONG_CALL || self.has_many_calls() {
            self.spend(stopwatch.began, took);
        }
        polled
    }

    /// Returns `Pending` if the connection has used up its [`QUANTUM`] and must wait for a turn.
    pub fn poll_turn(&self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.0.cpu_use.is_due.load(Ordering::Relaxed) {
            return Poll::Ready(());
        }
        let mut state = self.0.cpu_use.state.locked();
        state.wakers.push_back(cx.waker().clone());
        if state.wakers.len() == 1 {
            self.account().0.turns.push(self, &mut state);
        }
        Poll::Pending
    }

    /// Returns `Pending` if the call must wait for a later cycle. Raft's connections call only [`Self::poll_turn`], so
    /// they are never postponed.
    fn poll_cycle(&self, cx: &Context<'_>) -> Poll<()> {
        let turns = &self.account().0.turns;
        let polled = turns.cycle.poll_step(&self.0.cpu_use.queue_position, cx);
        if polled.is_pending() {
            turns.is_needed.notify_one();
        }
        polled
    }

    /// Ends the connection's CPU time slice early, so that other tasks run before its calls continue.
    pub fn end_turn(&self) {
        self.0.cpu_use.is_due.store(true, Ordering::Relaxed);
    }

    /// Waits for a turn with only half the `HEAD_START`, so that light clients go first. Call it before a long step.
    ///
    /// The `expected` time is paid in advance. So shorter work goes first, and the connection keeps its position until it
    /// has used that time.
    pub async fn give_way(&self, expected: Duration) {
        let reached = self.account().0.turns.queue.locked().reached;
        {
            let mut state = self.0.cpu_use.state.locked();
            state.advance_to(reached.saturating_sub(HEAD_START / 2));
            state.pay(expected);
        }
        self.end_turn();
        yield_now().await;
    }

    /// Returns whether clients have recently filled a cycle.
    pub fn is_overloaded(&self) -> bool {
        self.account().0.turns.cycle.is_overloaded()
    }

    /// Records that a call has arrived, so that a flood of calls is read in turns, too.
    pub fn note_call(&self) {
        if self.has_many_calls() {
            self.spend(Instant::now(), CALL_START);
        }
    }

    fn has_many_calls(&self) -> bool {
        self.held(Part::Calls) + self.held(Part::Streams) >= MANY_CALLS * CALL_BYTES
    }

    fn spend(&self, began: Instant, took: Duration) {
        let mut state = self.0.cpu_use.state.locked();
        if state.since.is_none_or(|since| began - since > MEMORY) {
            (state.spent, state.steps, state.since) = (Duration::ZERO, 0, Some(began));
        }
        if took >= LONG_STEP {
            state.spent_in_long_steps += took;
        }
        (state.spent, state.steps) = (state.spent + took, state.steps + 1);
        // tokio interrupts a task after a number of reads and writes, and queues it again. A thousand such tasks would
        // fill the runtime's queue for a second before any has used its quantum, so the interruption ends the turn.
        if state.spent.max(state.spent_in_long_steps) >= QUANTUM || !has_budget_remaining() {
            self.end_turn();
        }
    }
}

impl ConnectionBudget {
    /// Runs a job that would keep a thread of the runtime busy for too long. Jobs wait for one of a few threads, which
    /// the connections get in rotation. Returns `None` if the job panicked, no thread could be started, or the node is
    /// stopping.
    pub async fn compute<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (done, result) = oneshot::channel();
        let _wanted = self.start_job(Box::new(move || drop(done.send(job()))));
        result.await.ok()
    }

    /// Runs `job` in the connection's turn, unless the returned receiver is dropped before. The job is boxed so that
    /// this compiles only once.
    fn start_job(&self, job: Box<dyn FnOnce() + Send>) -> oneshot::Receiver<()> {
        let (mut caller, wanted) = oneshot::channel();
        let budget = self.clone();
        // Wait in a task, because a caller that is no longer polled would keep its place for ever.
        self.account().0.tasks.spawn(async move {
            let account = &budget.account().0;
            let turn = async { (budget.0.cpu_use.computing.lock().await, account.turns.threads.acquire().await) };
            let _turn = tokio::select! {
                biased;
                () = caller.closed() => return,
                turn = turn => turn,
            };
            drop(account.tasks.compute("client-work", job).await);
        });
        wanted
    }
}
