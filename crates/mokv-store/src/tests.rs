//! Tests for the store as a whole, including model-based and concurrency tests.

mod bounds;
mod data_model;
mod expiry;
mod history;
mod long_history;
mod model;
mod purged_sessions;
mod range_deletes;
mod rules;
mod tenants;
mod threads;
mod versions;
pub(crate) mod visits;

use mokv_proto::internal;

use crate::command::{self, OutcomeResult, Rejection, RequestId};
use bytes::Bytes;
use mokv_proto::internal::Txn;

use super::access::KeySet;
use super::command::{BatchTime, Command, Op, Outcome};
use super::handle::apply::{LOCKED_BYTES_MAX, LOCKED_COMMANDS_MAX, known_commands, locked_together};
use crate::*;

/// The highest feature level of stored data below the base level.
const LEVEL_11: u32 = 11;

/// A test store that assigns consecutive log positions to the entries it applies.
struct Log {
    store: Store,
    term: u64,
    index: u64,
    cluster_time: ClusterTime,
    /// The Unix time that a majority of the clocks have reached.
    majority_ms: u64,
}

impl Log {
    fn new() -> Self {
        Self { store: Store::new(), term: 1, index: 0, cluster_time: ClusterTime::default(), majority_ms: 0 }
    }

    fn next(&mut self) -> Position {
        self.index += 1;
        Position { term: self.term, index: self.index }
    }

    /// Applies `commands` as the next log entry.
    fn apply(&mut self, commands: &[Command]) -> Vec<Outcome> {
        let at = self.next();
        let time = BatchTime { majority_ms: self.majority_ms, ..self.cluster_time.into() };
        self.store.apply(at, time, commands).expect("known commands")
    }

    /// Applies a single command as the next log entry and returns its result.
    fn one(&mut self, command: Command) -> OutcomeResult {
        self.apply(&[command]).swap_remove(0).result.expect("a result")
    }

    fn checkpoint(&self) -> Checkpoint {
        self.store.checkpoint().expect("something applied")
    }
}

fn of_session(client_id: u64, sequence: u64, first_unanswered: u64, mut command: Command) -> Command {
    command.id = Some(RequestId { client_id, sequence, first_unanswered });
    command
}

fn rejected(reason: Rejection) -> OutcomeResult {
    OutcomeResult::Rejected(reason.into())
}

/// Collects all pairs in `range` by calling `chunk` until the scan is complete.
fn scan_all(mut chunk: impl FnMut(&KeyRange) -> Chunk, mut range: KeyRange) -> Vec<internal::Pair> {
    let mut pairs = Vec::new();
    loop {
        let Chunk { pairs: more, next } = chunk(&range);
        pairs.extend(more.into_iter().map(internal::Pair::from));
        match next {
            Some(next) => range = range.starting_at(next),
            None => return pairs,
        }
    }
}

/// Loads a checkpoint through the snapshot loader and returns the resulting state.
fn reload(checkpoint: &Checkpoint) -> Result<Loaded, LoadError> {
    let mut loader = Loader::new(checkpoint.head("cluster"))?;
    checkpoint.further_leases().try_for_each(|lease| loader.push_lease(&lease))?;
    checkpoint.sessions().try_for_each(|session| loader.push_session(session))?;
    let pairs = scan_all(|range| checkpoint.scan(range, ChunkLimit::default()), KeyRange::all());
    pairs.into_iter().try_for_each(|pair| loader.push_pair(pair))?;
    while let Some(versions) = checkpoint.next_versions(ChunkLimit::default()) {
        versions.iter().try_for_each(|version| loader.push_version(version))?;
    }
    loader.finish()
}

/// Asserts that the incrementally maintained hashes and memory counters match a full recount.
fn check_counters(store: &Store) {
    let state = store.shared.read();
    let (pairs_hash, pairs_bytes) = state.pairs.recount();
    let (sessions_hash, sessions_bytes) = state.sessions.recount();
    assert_eq!((state.pairs.hash(), state.pairs.memory_bytes()), (pairs_hash, pairs_bytes));
    assert_eq!((state.sessions.hash(), state.sessions.memory_bytes()), (sessions_hash, sessions_bytes));
}
