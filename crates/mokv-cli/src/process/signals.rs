//! Signal handling for graceful shutdown.

use std::fs;
use std::future::poll_fn;
use std::task::Poll;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

use crate::exit::Failure;

/// Signals that request termination: a terminal hangup, Ctrl-C, or a stop request from a supervisor.
const ENDING: [Signal; 3] = [Signal::HUP, Signal::INT, Signal::TERM];

/// A listener for a set of Unix signals. The signals' default actions remain disabled even after the listener is
/// dropped.
pub struct Signals {
    sources: Vec<(Signal, unix::Signal)>,
}

impl Signals {
    /// Starts listening for SIGTERM and SIGINT.
    pub fn new() -> Result<Self, Failure> {
        Self::of(&[Signal::TERM, Signal::INT])
    }

    /// Starts listening for the given signals.
    pub fn of(signals: &[Signal]) -> Result<Self, Failure> {
        let mut sources = Vec::new();
        for number in signals {
            let source = signal(SignalKind::from_raw(number.as_raw()));
            let source = source.map_err(|error| Failure::error(format!("can't install signal handlers: {error}")))?;
            sources.push((*number, source));
        }
        Ok(Self { sources })
    }

    /// Waits for the next signal. Never completes if the set of signals is empty.
    pub async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let mut sources = self.sources.iter_mut();
            let ready = sources.find_map(|(number, source)| source.poll_recv(cx).is_ready().then_some(*number));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Runs `work` until it completes or a termination signal arrives. On a signal, `work` is dropped so that its
/// destructors can remove temporary files, and the command fails with `message`.
pub async fn until_interrupted<T>(message: &str, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let ending: Vec<_> = ENDING.into_iter().filter(|signal| !is_ignored(*signal)).collect();
    let mut signals = Signals::of(&ending)?;
    tokio::select! {
        biased;
        done = work => done,
        signal = signals.next() => Err(Failure::interrupted(signal, message)),
    }
}

/// Returns whether this process ignores `signal`, e.g. because it was started with `nohup`.
///
/// The check requires Linux's `/proc`. On other systems, this returns `true` only for SIGHUP, so that callers leave its
/// inherited handling unchanged.
pub fn is_ignored(signal: Signal) -> bool {
    let Ok(status) = fs::read_to_string("/proc/self/status") else { return signal == Signal::HUP };
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    (ignored >> (signal.as_raw() - 1)) & 1 == 1
}
