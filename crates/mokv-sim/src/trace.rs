//! The event trace of a simulation run. Every event is added to a running hash and can optionally be printed.
//!
//! Two runs with the same seed must produce the same hash. A mismatch indicates nondeterminism in the simulator or the
//! server.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

/// Number of recent events to include in a failure report.
const RECENT_MAX: usize = 60;

/// The event trace of a run. Cloning is cheap, and clones share the same trace.
#[derive(Clone)]
pub struct Trace {
    begin: Instant,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    hash: Xxh3Default,
    events: u64,
    is_printed: bool,
    recent: VecDeque<String>,
    counts: BTreeMap<String, u64>,
    violation: Option<String>,
}

impl Trace {
    /// Creates an empty trace. If `is_printed` is `true`, each event is printed to stdout as it occurs.
    pub fn new(is_printed: bool) -> Self {
        let state = State { is_printed, ..State::default() };
        Self { begin: Instant::now(), state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the simulated time since the start of the run, in microseconds.
    pub fn now(&self) -> u64 {
        self.begin.elapsed().as_micros().try_into().unwrap_or(u64::MAX)
    }

    /// Records an event with the current simulated time.
    pub fn note(&self, event: impl fmt::Display) {
        let now = self.now();
        let mut state = self.state();
        let line = format!("{:>5}.{:06} {event}", now / 1_000_000, now % 1_000_000);
        state.hash.update(line.as_bytes());
        state.events += 1;
        if state.is_printed {
            print(&line);
        }
        if state.recent.len() == RECENT_MAX {
            state.recent.pop_front();
        }
        state.recent.push_back(line);
    }

    /// Increments the named counter. Counters appear in the run's report.
    pub fn count(&self, what: impl Into<String>) {
        *self.state().counts.entry(what.into()).or_default() += 1;
    }

    /// Records an invariant violation. Only the first violation is reported, because later ones may be caused by it.
    pub fn violate(&self, what: impl fmt::Display) {
        self.note(format_args!("VIOLATION {what}"));
        self.state().violation.get_or_insert_with(|| what.to_string());
    }

    /// Returns the first invariant violation, if any.
    pub fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    /// Returns the hash of all events recorded so far.
    pub fn hash(&self) -> u64 {
        self.state().hash.digest()
    }

    /// Returns the number of events recorded so far.
    pub fn events(&self) -> u64 {
        self.state().events
    }

    /// Returns the current value of each counter.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.state().counts.clone()
    }

    /// Returns the most recent events, oldest first.
    pub fn recent(&self) -> Vec<String> {
        self.state().recent.iter().cloned().collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Prints a trace event to stdout.
#[allow(clippy::print_stdout)]
fn print(line: &str) {
    println!("{line}");
}
