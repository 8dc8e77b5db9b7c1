//! Per-node task management and random number generation.
//!
//! A node starts inside [`Tasks::scope`], and every task it spawns, including openraft's, belongs to its [`Tasks`].
//! [`Tasks::abort`] cancels them all to simulate a crash. All random numbers derive from the node's seed. Timers need
//! no wrapper, because the simulator can pause `tokio::time`.
//!
//! Consensus has a thread of its own, so that clients cannot delay it. A simulated node has only one thread.

// This module implements task spawning, so it is allowed to spawn tasks and threads directly.
#![allow(clippy::disallowed_methods)]

use std::cell::Cell;
use std::future::{Future, pending};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use futures_util::FutureExt;
use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use rand::rngs::{SmallRng, SysRng};
use rand::{Rng, SeedableRng, TryRng};
use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::task::{AbortHandle, JoinHandle, yield_now};

use crate::environment::lock::Locked;
use crate::environment::problem_list::Problems;
use crate::environment::process::{WaitMeter, anonymous_bytes};
use crate::environment::stopwatch::Stopwatch;

/// A boxed future that can be spawned as a task.
pub type BoxTask = Pin<Box<dyn Future<Output = ()> + Send + 'static>>;

tokio::task_local! {
    static NODE: Tasks;
}

thread_local! {
    static IS_CONSENSUS: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the caller runs on a node's consensus thread.
pub fn is_consensus_thread() -> bool {
    IS_CONSENSUS.get()
}

/// Selects how to run tasks that block on disk I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskTasks {
    /// Runs each disk task on a dedicated thread. Used in production.
    Threads,
    /// Runs disk tasks as ordinary async tasks. Used with the simulated disk, which never blocks. This mode also
    /// supports [pausing](Tasks::pause) the node.
    Inline,
}

/// A node's task spawner and seeded random number generator. Clones are cheap and share the same state.
#[derive(Clone)]
pub struct Tasks {
    inner: Arc<Inner>,
    /// Whether this handle spawns on the consensus thread.
    is_for_consensus: bool,
}

/// The two runtimes of a node that has a consensus thread.
struct Runtimes {
    clients: Handle,
    consensus: Handle,
}

struct Inner {
    disk_tasks: DiskTasks,
    runtimes: OnceLock<Runtimes>,
    rng: Mutex<SmallRng>,
    problems: Problems,
    running: Mutex<Running>,
    /// Wakers of the tasks to resume, or `None` if the node is not paused.
    paused: Mutex<Option<Vec<Waker>>>,
}

struct Running {
    aborted: bool,
    handles: Vec<AbortHandle>,
    /// Length of `handles` at which finished tasks are next removed from the list.
    sweep_at: usize,
}

/// Minimum number of task handles to accumulate before removing finished ones.
const SWEEP_MIN: usize = 64;

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks").field("disk_tasks", &self.inner.disk_tasks).finish_non_exhaustive()
    }
}

impl Tasks {
    /// Creates a task set whose random numbers are derived from `seed`.
    pub fn new(seed: u64, disk_tasks: DiskTasks) -> Self {
        Self {
            inner: Arc::new(Inner {
                disk_tasks,
                runtimes: OnceLock::new(),
                rng: Mutex::new(SmallRng::seed_from_u64(seed)),
                problems: Problems::default(),
                running: Mutex::new(Running { aborted: false, handles: Vec::new(), sweep_at: SWEEP_MIN }),
                paused: Mutex::new(None),
            }),
            is_for_consensus: false,
        }
    }

    /// Creates a task set for production, with a random seed from the OS and dedicated threads for disk I/O.
    pub fn from_os() -> io::Result<Self> {
        let seed = SysRng.try_next_u64().map_err(io::Error::other)?;
        Ok(Self::new(seed, DiskTasks::Threads))
    }

    /// Starts the consensus thread, unless the node is simulated. The current runtime serves everything else. The thread
    /// ends with [`Tasks::abort`], or with that runtime.
    pub fn start_consensus_thread(&self) -> io::Result<()> {
        if self.inner.disk_tasks == DiskTasks::Inline || self.inner.runtimes.get().is_some() {
            return Ok(());
        }
        let (started, handle) = std::sync::mpsc::channel();
        let (running, stopped) = tokio::sync::oneshot::channel::<()>();
        // Build the runtime on its thread, because dropping one inside another runtime would panic.
        std::thread::Builder::new().name("consensus".into()).spawn(move || {
            IS_CONSENSUS.set(true);
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    drop(started.send(Ok(runtime.handle().clone())));
                    drop(runtime.block_on(stopped));
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        let consensus = handle.recv().map_err(io::Error::other)??;
        self.inner.runtimes.get_or_init(|| Runtimes { clients: Handle::current(), consensus });
        self.for_clients().spawn(pending::<()>().map(move |()| drop(running)));
        Ok(())
    }

    /// Returns a handle that spawns on the consensus thread. Its tasks must be short, whatever clients send.
    pub fn for_consensus(&self) -> Self {
        Self { inner: self.inner.clone(), is_for_consensus: true }
    }

    /// Returns a handle that spawns on the runtime that serves clients.
    pub fn for_clients(&self) -> Self {
        Self { inner: self.inner.clone(), is_for_consensus: false }
    }

    /// Makes libraries create their tasks, timers and sockets where this handle spawns, until the guard is dropped.
    pub fn enter(&self) -> Option<EnterGuard<'_>> {
        self.runtime().map(Handle::enter)
    }

    /// Returns `None` if the node has only the current runtime.
    fn runtime(&self) -> Option<&Handle> {
        self.inner.runtimes.get().map(|both| if self.is_for_consensus { &both.consensus } else { &both.clients })
    }

    /// Runs `future` in this node's context, so that the tasks it spawns belong to this node.
    pub async fn scope<F: Future>(&self, future: F) -> F::Output {
        NODE.scope(self.clone(), future).await
    }

    /// Returns the current node's task set, or `None` if called outside [`Tasks::scope`].
    pub fn current() -> Option<Self> {
        NODE.try_with(Clone::clone).ok()
    }

    /// Spawns a task that is cancelled when [`Tasks::abort`] is called.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        // Box the future, so that tokio's task code is compiled once per output type instead of once per future.
        let scoped = NODE.scope(self.clone(), future.boxed());
        let _entered = self.enter();
        let handle = match self.inner.disk_tasks {
            DiskTasks::Threads => tokio::spawn(scoped),
            DiskTasks::Inline => tokio::spawn(Pausable { task: Box::pin(scoped), tasks: self.clone() }),
        };
        self.register(handle.abort_handle());
        handle
    }

    /// Spawns a task that may block on disk I/O.
    ///
    /// In production the task gets a dedicated thread and cannot be aborted, so it must exit when its channels close.
    pub fn spawn_disk(&self, name: &str, task: BoxTask) -> io::Result<()> {
        match self.inner.disk_tasks {
            DiskTasks::Inline => {
                self.spawn(task);
            }
            DiskTasks::Threads => {
                let scoped = NODE.scope(self.clone(), task);
                std::thread::Builder::new().name(name.into()).spawn(move || futures_executor::block_on(scoped))?;
            }
        }
        Ok(())
    }

    /// Runs `job` on a task that may block on disk I/O, and returns its result.
    pub async fn run_disk<T, F>(&self, name: &str, job: F) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send + 'static,
    {
        let (done, result) = tokio::sync::oneshot::channel();
        self.spawn_disk(name, async move { drop(done.send(job.await)) }.boxed())?;
        result.await.map_err(|_| io::Error::other("the disk task stopped before completing the operation"))?
    }

    /// Drops a large value on its own thread. If no thread can be started, the value is dropped on the current thread.
    pub fn free(&self, value: impl Send + 'static) {
        drop(self.spawn_disk("free", async move { drop(value) }.boxed()));
    }

    /// Runs a long computation on a thread of tokio's pool, so that it does not delay requests and heartbeats.
    pub async fn compute<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let computing = match self.inner.disk_tasks {
            DiskTasks::Inline => self.spawn(async move { job() }),
            DiskTasks::Threads => {
                let tasks = self.for_clients();
                let runtime = tasks.runtime().cloned().unwrap_or_else(Handle::current);
                runtime.spawn_blocking(move || NODE.sync_scope(tasks, job))
            }
        };
        Ok(computing.await?)
    }

    /// Aborts all of the node's tasks, as in a crash. Tasks spawned later are aborted immediately.
    pub fn abort(&self) {
        let mut running = self.lock_running();
        running.aborted = true;
        for handle in running.handles.drain(..) {
            handle.abort();
        }
    }

    /// Suspends all tasks of a simulated node until [`Tasks::resume`] is called, like SIGSTOP. The clock keeps running.
    pub fn pause(&self) {
        self.lock_paused().get_or_insert_default();
    }

    /// Returns whether the node's tasks are paused.
    pub fn is_paused(&self) -> bool {
        self.lock_paused().is_some()
    }

    /// Resumes the tasks of a paused node.
    pub fn resume(&self) {
        let waiting = self.lock_paused().take();
        waiting.into_iter().flatten().for_each(Waker::wake);
    }

    /// Returns a new random number generator, seeded from the node's generator.
    pub fn rng(&self) -> SmallRng {
        let mut rng = self.inner.rng.locked();
        SmallRng::seed_from_u64(rng.next_u64())
    }

    /// Returns the problems that this node's tasks have recorded.
    pub fn problems(&self) -> &Problems {
        &self.inner.problems
    }

    /// Starts measuring how long the node's threads wait for a processor.
    pub fn wait_meter(&self) -> WaitMeter {
        match self.inner.disk_tasks {
            DiskTasks::Threads => WaitMeter::start(),
            DiskTasks::Inline => WaitMeter::default(),
        }
    }

    /// Returns the resident memory that the kernel cannot take back, or `None` if it is unknown, as in a simulation.
    pub fn anonymous_bytes(&self) -> Option<u64> {
        (self.inner.disk_tasks == DiskTasks::Threads).then(anonymous_bytes)?
    }

    /// Starts measuring the processor time of the current thread.
    pub fn stopwatch(&self) -> Stopwatch {
        match self.inner.disk_tasks {
            DiskTasks::Threads => Stopwatch::start(),
            DiskTasks::Inline => Stopwatch::start_simulated(),
        }
    }

    fn register(&self, handle: AbortHandle) {
        let mut running = self.lock_running();
        if running.aborted {
            handle.abort();
            return;
        }
        running.handles.push(handle);
        if running.handles.len() >= running.sweep_at {
            running.handles.retain(|handle| !handle.is_finished());
            running.sweep_at = SWEEP_MIN.max(running.handles.len() * 2);
        }
    }

    fn lock_paused(&self) -> std::sync::MutexGuard<'_, Option<Vec<Waker>>> {
        self.inner.paused.locked()
    }

    fn lock_running(&self) -> std::sync::MutexGuard<'_, Running> {
        self.inner.running.locked()
    }
}

/// Wraps a task so that it is not polled while its node is paused.
struct Pausable<T> {
    task: Pin<Box<dyn Future<Output = T> + Send>>,
    tasks: Tasks,
}

impl<T> Future for Pausable<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if let Some(waiting) = &mut *self.tasks.lock_paused() {
            waiting.push(cx.waker().clone());
            return Poll::Pending;
        }
        self.task.as_mut().poll(cx)
    }
}

/// A source of wall-clock time. No guarantee depends on the clock of a single node.
#[derive(Debug, Clone)]
pub enum WallClock {
    /// The operating system's clock.
    System,
    /// A simulated clock that is frozen at the given time since the Unix epoch.
    Fixed(Duration),
    /// A simulated clock that keeps running. Holds a start instant, and the Unix time in milliseconds at that instant.
    /// Changing the Unix time makes the clock jump.
    Since(tokio::time::Instant, Arc<AtomicU64>),
}

impl WallClock {
    /// Returns the time since the Unix epoch, or zero if the clock is set before the epoch.
    pub fn now(&self) -> Duration {
        match self {
            Self::System => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            Self::Fixed(since_epoch) => *since_epoch,
            Self::Since(start, start_ms) => Duration::from_millis(start_ms.load(Ordering::Relaxed)) + start.elapsed(),
        }
    }
}

/// The async runtime for openraft. Wraps tokio, but uses [`Tasks::current`] to spawn tasks and generate random numbers.
#[derive(Debug)]
pub struct NodeRuntime(TokioRuntime);

impl AsyncRuntime for NodeRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        match Tasks::current() {
            Some(tasks) => tasks.spawn(future),
            None => TokioRuntime::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        match Tasks::current() {
            Some(tasks) => tasks.rng(),
            None => rand::make_rng(),
        }
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    /// Runs `f` inline instead of on a new thread, which is openraft's default.
    async fn spawn_blocking<F, T>(f: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Ok(f())
    }
}

/// Returns `Pending`, and wakes the caller after the other runnable tasks have run. This is `yield_now` for a poll function.
pub fn poll_again_later<T>(cx: &mut Context<'_>) -> Poll<T> {
    let _: Poll<()> = pin!(yield_now()).poll(cx);
    Poll::Pending
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn abort_ends_tasks_of_openraft_too() {
        let tasks = Tasks::new(1, DiskTasks::Inline);
        let ended = tasks.scope(async {
            let task = NodeRuntime::spawn(std::future::pending::<()>());
            tasks.abort();
            task.await
        });
        assert!(ended.await.expect_err("aborted").is_cancelled());
        assert!(tasks.spawn(async {}).await.expect_err("started after the abort").is_cancelled());
    }

    #[tokio::test]
    async fn consensus_runs_while_the_clients_thread_is_blocked_and_ends_with_the_node() {
        let tasks = Tasks::new(1, DiskTasks::Threads);
        tasks.start_consensus_thread().expect("a thread");
        let (clients, (ran, has_run)) = (tasks.clone(), std::sync::mpsc::channel());
        let parent = tasks.for_consensus().spawn(async move {
            let of_openraft = NodeRuntime::spawn(async { is_consensus_thread() }).await;
            ran.send(of_openraft.expect("a task")).expect("a receiver");
            // This task is not one of the node's, like those of hyper.
            (clients.spawn(async { is_consensus_thread() }), tokio::spawn(pending::<()>()))
        });
        assert_eq!(has_run.recv_timeout(Duration::from_secs(60)), Ok(true));
        let (of_clients, of_library) = parent.await.expect("a task");
        assert!(!of_clients.await.expect("a task"));
        tasks.abort();
        assert!(of_library.await.expect_err("the thread has ended").is_cancelled());
    }

    #[tokio::test]
    async fn computations_share_threads() {
        let (tasks, mut threads) = (Tasks::new(1, DiskTasks::Threads), Vec::new());
        // A thread may still be busy just after its result has arrived, so the next job may get a new one.
        for _ in 0..1000 {
            let thread = tasks.compute(|| std::thread::current().id()).await.expect("a thread");
            assert_ne!(thread, std::thread::current().id());
            if threads.contains(&thread) {
                return;
            }
            threads.push(thread);
        }
        panic!("each job has started a thread");
    }

    #[tokio::test]
    async fn pause_and_resume_control_tasks() {
        let tasks = Tasks::new(1, DiskTasks::Inline);
        let (step, steps) = tokio::sync::watch::channel(0);
        tasks.spawn(async move {
            loop {
                step.send_modify(|step| *step += 1);
                tokio::task::yield_now().await;
            }
        });
        let wait = || async {
            for _ in 0..10 {
                tokio::task::yield_now().await
            }
        };
        wait().await;
        tasks.pause();
        let at = *steps.borrow();
        assert!(at > 0);
        wait().await;
        assert_eq!(*steps.borrow(), at);
        tasks.resume();
        wait().await;
        assert!(*steps.borrow() > at);
        tasks.abort();
    }

    #[tokio::test]
    async fn random_numbers_follow_from_the_seed() {
        let draw = |seed| async move {
            let tasks = Tasks::new(seed, DiskTasks::Inline);
            tasks.scope(async { [NodeRuntime::thread_rng().next_u64(), NodeRuntime::thread_rng().next_u64()] }).await
        };
        assert_eq!(draw(7).await, draw(7).await);
        assert_ne!(draw(7).await, draw(8).await);
    }

    #[tokio::test]
    async fn disk_jobs_return_their_result() {
        for disk_tasks in [DiskTasks::Threads, DiskTasks::Inline] {
            let tasks = Tasks::new(1, disk_tasks);
            assert_eq!(tasks.run_disk("job", async { Ok(5) }).await.expect("job"), 5);
        }
    }
}
