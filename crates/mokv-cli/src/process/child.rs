//! Runs the user's command for `mokv lock`, `elect`, `watch`, `pull` and `run`.
//!
//! The command receives details such as the lock's key in environment variables. Its exit code becomes the exit code of
//! `mokv`.
//!
//! The command runs in its own process group, so that it can be killed together with its children before another client
//! acquires the lock. Signals are forwarded to the group, and the group is given the `Terminal` on demand. If `mokv`
//! itself is killed or suspended, a separate [`guard`](crate::process::guard) process kills the group.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::ops::ControlFlow;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use mokv_client::{LeaderGuard, LockGuard};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, WaitStatus, getpgid, getpgrp, getpid, getppid, getsid,
    kill_process, waitid, waitpid,
};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::exit::Failure;
use crate::process::group::{FORWARDED, GRACE, kill_rest, signal_group, terminate};
use crate::process::guard::Guard;
use crate::process::program::own_program;
use crate::process::signals::{Signals, is_ignored};
use crate::process::terminal::Terminal;

/// Maximum grace period between SIGTERM and SIGKILL after the lock is lost. It is short because another client may
/// already hold the lock.
const LOST_GRACE: Duration = Duration::from_secs(1);

/// Send SIGTERM to the child process when only a third of the lease's TTL remains.
const TERM_DIVISOR: u32 = 3;

/// Send SIGKILL to the child process when only a tenth of the lease's TTL remains.
const KILL_DIVISOR: u32 = 10;

/// Signal listeners for supervising child processes. The listeners are reused, so that no signal is lost after one
/// child exits and before the next one starts.
pub struct ChildSignals {
    forwarded: Signals,
    stops: Signals,
    children: Signals,
    /// The termination signal that has been received, and when.
    ending: Option<(Signal, Instant)>,
    /// Signals that are forwarded to the child, but never terminate this process.
    harmless: &'static [Signal],
}

impl ChildSignals {
    /// Starts listening for the signals.
    pub fn new() -> Result<Self, Failure> {
        let forwarded: Vec<_> = FORWARDED.into_iter().filter(|signal| !is_ignored(*signal)).collect();
        Ok(Self {
            forwarded: Signals::of(&forwarded)?,
            stops: Signals::of(&[Signal::TSTP])?,
            children: Signals::of(&[Signal::CHILD])?,
            ending: None,
            harmless: &[],
        })
    }

    /// Like [`ChildSignals::new`], for a command that runs as a service. Without a terminal, SIGHUP is a reload request
    /// and is only forwarded to the child. With a terminal, SIGHUP means that the terminal was closed.
    pub fn of_service() -> Result<Self, Failure> {
        let harmless: &[Signal] = if io::stderr().is_terminal() {
            &[Signal::USR1, Signal::USR2]
        } else {
            &[Signal::USR1, Signal::USR2, Signal::HUP]
        };
        Ok(Self { harmless, ..Self::new()? })
    }

    /// Returns whether a termination signal has been received.
    pub fn should_exit(&self) -> bool {
        self.ending.is_some()
    }

    /// Fails if the termination signal was SIGHUP, which means that the terminal was closed.
    pub fn check_terminal(&self) -> Result<(), Failure> {
        match self.ending {
            Some((Signal::HUP, _)) => {
                Err(Failure::interrupted(Signal::HUP, "stopped, because the terminal was closed"))
            }
            _ => Ok(()),
        }
    }

    fn receive(&mut self, signal: Signal) {
        if !self.harmless.contains(&signal) && self.ending.is_none_or(|(earlier, _)| earlier != Signal::TERM) {
            self.ending = Some((signal, Instant::now()));
        }
    }

    /// Waits for a termination signal, or returns immediately if one was already received. Call this only while no
    /// child process is running.
    pub async fn end(&mut self) {
        while !self.should_exit() {
            tokio::select! {
                signal = self.forwarded.next() => self.receive(signal),
                _ = self.stops.next() => stop(),
            }
        }
    }

    /// Runs `work`, or returns `None` at a termination signal. Call this only while no child process is running.
    pub async fn unless_ended<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.end() => None,
            done = work => Some(done),
        }
    }
}

/// What to do with a running command.
pub enum Order {
    /// Send this signal to the command, but not to its children.
    Signal(Signal),
    /// Terminate the command and its children.
    Stop,
}

/// A lock or election leadership that must be held while a child process runs.
pub trait Held {
    /// Returns whether it has been lost.
    fn is_lost(&self) -> bool;
    /// Returns how much longer it is certain to be held.
    fn certain_for(&self) -> Duration;
    /// Completes when it is lost.
    fn lost(&self) -> impl Future<Output = ()> + Send;
    /// Completes when it could be lost within `margin`.
    fn lost_within(&self, margin: Duration) -> impl Future<Output = ()> + Send;
}

impl Held for LockGuard {
    fn is_lost(&self) -> bool {
        self.is_lost()
    }

    fn certain_for(&self) -> Duration {
        self.certain_for()
    }

    fn lost(&self) -> impl Future<Output = ()> + Send {
        self.lost()
    }

    fn lost_within(&self, margin: Duration) -> impl Future<Output = ()> + Send {
        self.lost_within(margin)
    }
}

impl Held for LeaderGuard {
    fn is_lost(&self) -> bool {
        self.is_lost()
    }

    fn certain_for(&self) -> Duration {
        self.certain_for()
    }

    fn lost(&self) -> impl Future<Output = ()> + Send {
        self.lost()
    }

    fn lost_within(&self, margin: Duration) -> impl Future<Output = ()> + Send {
        self.lost_within(margin)
    }
}

/// A command to run, with its environment variables and input.
pub struct Run<'a> {
    /// The program and its arguments.
    pub command: &'a [OsString],
    /// Additional environment variables.
    pub variables: Vec<(&'a str, OsString)>,
    /// Data for the child's standard input. If `None`, the child inherits standard input.
    pub stdin: Option<Vec<u8>>,
}

impl Run<'_> {
    /// Runs the command to completion, with no time limit.
    pub async fn until_ended(self, signals: &mut ChildSignals) -> Result<(), Failure> {
        let mut running = self.launch(signals).await?;
        running.begin(None);
        let ended = running.ended().await;
        running.end_rest(GRACE).await;
        ended
    }

    /// Runs the command, and terminates it if it takes longer than `limit`.
    pub async fn within(self, limit: Duration, signals: &mut ChildSignals) -> Result<(), Failure> {
        let mut running = self.launch(signals).await?;
        running.begin(None);
        if let Some(ended) = running.ended_before(sleep(limit)).await.break_value() {
            return ended;
        }
        drop(running.stop().await);
        Err(Failure::error(format!("it did not end within {limit:?}, and was stopped")))
    }

    /// Runs the command, and carries out each order that `next_order` returns. That function must be cancel safe.
    ///
    /// Returns `None` if the command was stopped by an order, and no termination signal has been received.
    pub async fn with_orders(
        self,
        mut next_order: impl AsyncFnMut() -> Order,
        signals: &mut ChildSignals,
    ) -> Result<Option<()>, Failure> {
        let mut running = self.launch(signals).await?;
        running.begin(None);
        loop {
            let order = match running.ended_before(next_order()).await {
                ControlFlow::Break(ended) => return ended.map(Some),
                ControlFlow::Continue(order) => order,
            };
            // A child that received a termination signal may already be shutting down. Let its grace period end before
            // carrying out `order`, which signals or stops the child.
            while let Some((_, received)) = running.signals.ending.filter(|(_, received)| received.elapsed() < GRACE) {
                if let ControlFlow::Break(ended) = running.ended_before(sleep_until(received + GRACE)).await {
                    return ended.map(Some);
                }
            }
            running.signals.ending.take_if(|(signal, _)| *signal != Signal::TERM);
            match order {
                Order::Signal(signal) => kill_process(running.group, signal).unwrap_or_default(),
                Order::Stop => break,
            }
        }
        let ended = running.stop().await;
        if running.signals.should_exit() { ended.map(Some) } else { Ok(None) }
    }

    /// Runs the command while this process holds a lock or is the leader of an election.
    ///
    /// If the underlying lease is about to expire, terminates the command early and returns `None`.
    pub async fn while_held(
        self,
        held: &impl Held,
        ttl: Duration,
        signals: &mut ChildSignals,
    ) -> Result<Option<()>, Failure> {
        let mut running = self.launch(signals).await?;
        if held.is_lost() || held.certain_for() <= ttl / TERM_DIVISOR {
            signal_group(running.group, Signal::KILL);
            running.ended().await.unwrap_or_default();
            return Ok(None);
        }
        let kill_margin = ttl / KILL_DIVISOR;
        let left = || held.certain_for().saturating_sub(kill_margin);
        running.begin(Some(left()));
        loop {
            tokio::select! {
                biased;
                ended = running.ended() => {
                    running.end_rest(left().min(GRACE)).await;
                    return ended.map(Some);
                }
                () = held.lost_within(ttl / TERM_DIVISOR) => break,
                () = sleep(kill_margin) => running.guard.allow(running.group, Some(left())),
            }
        }
        let grace = if held.is_lost() { left().min(LOST_GRACE) } else { left() };
        let kill_at = Instant::now() + grace;
        terminate(running.group);
        drop(timeout_at(kill_at, running.ended()).await);
        kill_rest(running.group, kill_at).await;
        running.ended().await.unwrap_or_default();
        running.guard.end();
        Ok(None)
    }

    /// Spawns the child process, which stays suspended until [`Running::begin`] is called.
    async fn launch(self, signals: &mut ChildSignals) -> Result<Running<'_>, Failure> {
        let cannot = |error: io::Error| Failure::error(format!("can't start a process for the command: {error}"));
        let mut command = Command::new(own_program().map_err(cannot)?);
        command.arg("launch").arg(getpid().to_string()).arg("--").args(self.command);
        command.envs(self.variables).process_group(0);
        if self.stdin.is_some() {
            command.stdin(Stdio::piped());
        }
        let mut child = command.spawn().map_err(cannot)?;
        feed(&mut child, self.stdin);
        let group = i32::try_from(child.id())
            .ok()
            .and_then(Pid::from_raw)
            .ok_or_else(|| Failure::error("the child process has no valid process ID"))?;
        let guard = Guard::start().await?;
        // Wait until the child is ready, which it indicates by suspending itself. The child might exit instead, so pass
        // `NOWAIT` to keep its exit status available for `Running::ended`.
        waitid(WaitId::Pid(group), WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)
            .map_err(|error| cannot(error.into()))?;
        Ok(Running { group, guard, terminal: Terminal::default(), signals })
    }
}

/// A running child process.
struct Running<'a> {
    /// The child's process ID, which is also its process group ID.
    group: Pid,
    guard: Guard,
    terminal: Terminal,
    signals: &'a mut ChildSignals,
}

impl Running<'_> {
    /// Resumes the suspended child so that it executes the command. If `time` is set, the watchdog process kills the
    /// command after that time, unless [`Guard::allow`] extends the limit.
    fn begin(&mut self, time: Option<Duration>) {
        self.guard.allow(self.group, time);
        signal_group(self.group, Signal::CONT);
    }

    /// Waits for the child to exit, forwarding signals to it in the meantime. This method is cancel safe.
    async fn ended(&mut self) -> Result<(), Failure> {
        loop {
            let options = WaitOptions::NOHANG | WaitOptions::UNTRACED;
            match waitpid(Some(self.group), options)
                .map_err(|error| Failure::error(format!("can't wait for the child process: {error}")))?
            {
                None => {}
                Some((_, status)) if status.stopped() => {
                    self.stopped(status);
                    continue;
                }
                Some((_, status)) => {
                    self.terminal.take_back();
                    return exited(status);
                }
            }
            tokio::select! {
                biased;
                _ = self.signals.children.next() => {}
                signal = self.signals.forwarded.next() => {
                    if ![Signal::USR1, Signal::USR2].contains(&signal) {
                        self.signals.receive(signal);
                    }
                    signal_group(self.group, signal);
                }
                _ = self.signals.stops.next() => if has_shell() {
                    signal_group(self.group, Signal::TSTP);
                    stop();
                    signal_group(self.group, Signal::CONT);
                }
            }
        }
    }

    /// Waits for `event`. If the child exits first, cleans up and breaks with the child's result.
    async fn ended_before<T>(&mut self, event: impl Future<Output = T>) -> ControlFlow<Result<(), Failure>, T> {
        tokio::select! {
            biased;
            ended = self.ended() => {
                self.end_rest(GRACE).await;
                ControlFlow::Break(ended)
            }
            happened = event => ControlFlow::Continue(happened),
        }
    }

    /// Terminates the child and its process group, and returns the child's result.
    async fn stop(&mut self) -> Result<(), Failure> {
        let kill_at = Instant::now() + GRACE;
        terminate(self.group);
        let ended = timeout_at(kill_at, self.ended()).await;
        kill_rest(self.group, kill_at).await;
        let ended = match ended {
            Ok(ended) => ended,
            Err(_) => self.ended().await,
        };
        self.guard.end();
        ended
    }

    /// Cleans up after the child has exited.
    ///
    /// If a termination signal was received, the rest of the child's process group is terminated too. After a normal
    /// exit, background processes keep running, because the child may have started a daemon on purpose.
    async fn end_rest(&mut self, grace: Duration) {
        if self.signals.should_exit() {
            terminate(self.group);
            kill_rest(self.group, Instant::now() + grace).await;
        }
        self.guard.end();
    }

    /// Handles a child process that was suspended by a signal.
    ///
    /// - If the child needs the terminal and `mokv` is in the foreground, hands over the terminal and resumes the
    ///   child.
    /// - Otherwise, if `mokv` was started from a shell, suspends `mokv` too, so that the shell sees a stopped job.
    /// - If there is no shell, leaves the child suspended.
    fn stopped(&mut self, status: WaitStatus) {
        let wants_terminal =
            [Signal::TTIN, Signal::TTOU].map(|signal| Some(signal.as_raw())).contains(&status.stopping_signal());
        if !(wants_terminal && self.terminal.give_to(self.group)) {
            if !has_shell() {
                return;
            }
            let had_terminal = self.terminal.take_back();
            stop();
            if wants_terminal || had_terminal {
                self.terminal.give_to(self.group);
            }
        }
        signal_group(self.group, Signal::CONT);
    }
}

/// Suspends this process until the shell resumes it. Does nothing if the parent is not a shell.
fn stop() {
    if has_shell() {
        // Suspend this process. The signal takes effect before `kill` returns, so the call blocks until the shell
        // resumes the process.
        kill_process(getpid(), Signal::STOP).unwrap_or_default();
    }
}

/// Returns whether the parent looks like a job-control shell, i.e. it is in the same session but in a different process
/// group.
fn has_shell() -> bool {
    let parent = getppid();
    parent.is_some() && getsid(parent).ok() == getsid(None).ok() && getpgid(parent).ok() != Some(getpgrp())
}

/// Writes `stdin` to the child in the background. Write errors are ignored, because the child does not have to read its
/// input.
fn feed(child: &mut Child, stdin: Option<Vec<u8>>) {
    if let (Some(mut pipe), Some(bytes)) = (child.stdin.take(), stdin) {
        // Use a dedicated thread, because the write blocks indefinitely if the child never reads the pipe.
        thread::spawn(move || drop(pipe.write_all(&bytes)));
    }
}

/// Converts a wait status into a result. Following shell convention, a process killed by signal N has exit code 128 +
/// N.
fn exited(status: WaitStatus) -> Result<(), Failure> {
    let code = status.exit_status().or_else(|| status.terminating_signal().map(|signal| 128 + signal)).unwrap_or(1);
    match u8::try_from(code) {
        Ok(0) => Ok(()),
        Ok(code) => Err(Failure::of_command(code)),
        Err(_) => Err(Failure::of_command(1)),
    }
}
