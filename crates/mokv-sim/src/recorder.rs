//! Records the history of a run in the format that the consistency checkers expect.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mokv_check::{Change, Event, History, Op, Outcome, Seen, Watch};

use crate::trace::Trace;

/// Records client calls and committed writes. Cloning is cheap, and clones share the same history.
#[derive(Clone)]
pub struct Recorder {
    trace: Trace,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    events: Vec<Event>,
    last_call: u64,
    /// Maps each request ID (client ID and sequence number) to the ID of its call.
    requests: BTreeMap<(u64, u64), u64>,
    keeps_nothing: bool,
}

impl Recorder {
    /// Creates a recorder with an empty history.
    pub fn new(trace: Trace) -> Self {
        Self { trace, state: Arc::default() }
    }

    /// Makes `history` return an empty history, which effectively disables the history checks.
    pub fn keep_nothing(&self) {
        self.state().keeps_nothing = true;
    }

    /// Records the start of a client call and returns the call's ID.
    pub fn call(&self, client: u64, op: Op) -> u64 {
        let at = self.trace.now();
        let mut state = self.state();
        state.last_call += 1;
        let id = state.last_call;
        state.events.push(Event::Call { id, client, at, op });
        id
    }

    /// Associates a request ID with a call, so that all retries of the write count as one call.
    pub fn request(&self, client_id: u64, sequence: u64, call: u64) {
        self.state().requests.insert((client_id, sequence), call);
    }

    /// Records the result of the call with the given ID.
    pub fn answer(&self, id: u64, result: Outcome) {
        let at = self.trace.now();
        self.state().events.push(Event::Return { id, at, result });
    }

    /// Records a committed write. `request` is the write's client ID and sequence number, if it has them.
    pub fn commit(&self, revision: u64, changes: Vec<Change>, request: Option<(u64, u64)>) {
        let mut state = self.state();
        let call = request.and_then(|request| state.requests.get(&request).copied());
        state.events.push(Event::Commit { node: 0, revision, changes, call });
    }

    /// Records the expiry of keys and leases.
    pub fn expiry(&self, revision: u64, changes: Vec<Change>, leases: Vec<u64>) {
        let at = self.trace.now();
        let keys = changes.into_iter().map(|change| match change {
            Change::Put { key, .. } | Change::Delete { key } => key,
        });
        let keys = keys.collect();
        self.state().events.push(Event::Expiry { node: 0, at, revision, keys, leases });
    }

    /// Records that the time of keys has caught up by `by_ms`.
    pub fn catch_up(&self, by_ms: u64) {
        let at = self.trace.now();
        self.state().events.push(Event::CatchUp { at, by_ms });
    }

    /// Records the start of a watch and returns the watch's ID.
    pub fn watch(&self, client: u64, watch: Watch) -> u64 {
        let at = self.trace.now();
        let mut state = self.state();
        state.last_call += 1;
        let id = state.last_call;
        state.events.push(Event::Watch { id, client, at, watch });
        id
    }

    /// Records a response received by the watch with the given ID.
    pub fn seen(&self, id: u64, seen: Seen) {
        let at = self.trace.now();
        self.state().events.push(Event::Seen { id, at, seen });
    }

    /// Records that a watch has ended, and why.
    pub fn unwatch(&self, id: u64, reason: String) {
        let at = self.trace.now();
        self.state().events.push(Event::Unwatch { id, at, reason });
    }

    /// Returns a copy of the history recorded so far.
    pub fn history(&self) -> History {
        let state = self.state();
        if state.keeps_nothing { History::default() } else { History { events: state.events.clone() } }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
