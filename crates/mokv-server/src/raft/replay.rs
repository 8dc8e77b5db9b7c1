//! Replays the committed log entries after a restart.
//!
//! openraft can do this too, but it reads, decodes and applies entries on one thread. Here, a second thread reads and
//! decodes ahead, which shortens the restart of a large node.

use std::io;
use std::pin::pin;

use futures_util::StreamExt;
use openraft::EntryPayload;
use openraft::storage::{RaftLogReader, RaftLogStorage};
use tokio::sync::mpsc;

use super::log::Log;
use super::state_machine::{apply_entry, position};
use super::types::Entry;
use crate::environment::runtime::Tasks;
use crate::store::command::Command;
use crate::store::{ClusterTime, Position, Store};

/// Maximum number of entries that are passed between the two threads at once.
const CHUNK_ENTRIES_MAX: usize = 16;

/// Maximum number of decoded chunks waiting to be applied.
const CHUNKS_AHEAD: usize = 4;

/// A log entry that is ready to be applied.
enum Decoded {
    Commands(Position, ClusterTime, Vec<Command>),
    /// A blank entry or a membership change.
    Other(Entry),
}

impl Decoded {
    fn new(entry: Entry) -> io::Result<Self> {
        let EntryPayload::Normal(batch) = &entry.payload else { return Ok(Self::Other(entry)) };
        let damaged = |error| io::Error::other(format!("cannot decode log entry {}: {error}", entry.log_id.index));
        let (cluster_time, commands) = batch.decode().map_err(damaged)?;
        Ok(Self::Commands(position(&entry.log_id), cluster_time, commands))
    }

    fn apply_to(self, store: &Store) -> io::Result<()> {
        match self {
            Self::Commands(at, time, commands) => store.apply(at, time, &commands).map(drop).map_err(io::Error::other),
            Self::Other(entry) => apply_entry(store, &entry, true).map(drop),
        }
    }
}

/// Applies the committed entries that follow the snapshot in `store`. The caller must check that none were purged.
///
/// Does nothing if no snapshot is loaded. openraft then replays the log itself, or reports the damaged snapshot.
pub(crate) async fn committed(tasks: &Tasks, log: &mut Log, store: &Store) -> io::Result<()> {
    let (Some(applied), Some(committed)) = (store.stats().applied, log.read_committed().await?) else { return Ok(()) };
    let mut reader = log.get_log_reader().await;
    let (sender, mut chunks) = mpsc::channel::<Vec<io::Result<Decoded>>>(CHUNKS_AHEAD);
    let reading = tasks.run_disk("log-replay", async move {
        let entries = reader.entries_stream(applied.index + 1..committed.index + 1).await;
        let mut decoded = pin!(entries.map(|entry| Decoded::new(entry?)).ready_chunks(CHUNK_ENTRIES_MAX));
        while let Some(chunk) = decoded.next().await {
            if sender.send(chunk).await.is_err() {
                break;
            }
        }
        Ok(())
    });
    let applying = async move {
        while let Some(chunk) = chunks.recv().await {
            chunk.into_iter().try_for_each(|entry| entry?.apply_to(store))?;
        }
        Ok(())
    };
    let (read, applied) = futures_util::future::join(reading, applying).await;
    read.and(applied)
}
