//! Replays the committed log entries after a restart.
//!
//! openraft can do this too, but it reads, decodes and applies entries on one thread. Here, a second thread reads and
//! decodes ahead, which shortens the restart of a large node.

use std::io;
use std::pin::pin;

use futures_util::StreamExt;
use mokv_base::environment::runtime::Tasks;
use mokv_store::command::{BatchTime, Command};
use mokv_store::{Position, Store};
use openraft::EntryPayload;
use openraft::storage::{RaftLogReader, RaftLogStorage};
use tokio::sync::mpsc;

use super::{apply_entry, position};
use crate::log::Log;
use crate::types::Entry;

/// Maximum number of entries that are passed between the two threads at once.
const CHUNK_ENTRIES_MAX: usize = 16;

/// Maximum number of decoded chunks waiting to be applied.
const CHUNKS_AHEAD: usize = 4;

/// A log entry that is ready to be applied.
enum Decoded {
    /// An entry's position, times and decoded commands.
    Commands(Position, BatchTime, Vec<Command>),
    /// A blank entry or a membership change.
    Other(Entry),
}

impl Decoded {
    fn new(entry: Entry) -> io::Result<Self> {
        let EntryPayload::Normal(batch) = entry.payload else { return Ok(Self::Other(entry)) };
        let damaged = |error| io::Error::other(format!("cannot decode log entry {}: {error}", entry.log_id.index));
        let (time, commands) = batch.decode().map_err(damaged)?;
        Ok(Self::Commands(position(&entry.log_id), time, commands))
    }

    fn apply_to(self, store: &Store) -> io::Result<()> {
        match self {
            Self::Commands(at, time, commands) => store.apply(at, time, &commands).map(drop).map_err(io::Error::other),
            Self::Other(entry) => apply_entry(store, &entry, true).map(drop),
        }
    }
}

/// Applies the committed entries that follow the snapshot in `store`.
///
/// Does nothing if no snapshot is loaded. openraft then replays the log itself, or reports the damaged snapshot.
pub async fn committed(tasks: &Tasks, log: &mut Log, store: &Store) -> io::Result<()> {
    let (Some(applied), Some(committed)) = (store.stats().applied, log.read_committed().await?) else { return Ok(()) };
    let first = applied.index + 1;
    if first > committed.index {
        return Ok(());
    }
    let mut reader = log.get_log_reader().await;
    if reader.try_get_log_entries(first..=first).await?.is_empty() {
        return Err(io::Error::other(format!("log entry {first}, which follows the latest snapshot, is missing")));
    }
    let (sender, mut chunks) = mpsc::channel::<Vec<io::Result<Decoded>>>(CHUNKS_AHEAD);
    let reading = tasks.run_disk("log-replay", async move {
        let entries = reader.entries_stream(first..committed.index + 1).await;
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
            // Yield, so that the server can keep extending systemd's startup timeout.
            tokio::task::yield_now().await;
        }
        Ok(())
    };
    let (read, applied) = futures_util::future::join(reading, applying).await;
    read.and(applied)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_base::environment::runtime::DiskTasks;
    use mokv_store::ClusterTime;
    use mokv_store::command::{self, Batch};
    use openraft::storage::RaftLogStorageExt;

    use super::*;
    use crate::log::LogOptions;
    use crate::types::log_id;

    fn set(index: u64) -> Entry {
        let batch = Batch::new(&[command::set("key", index.to_string())], ClusterTime::default());
        Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(batch) }
    }

    /// Replays `entries` up to `commit_index`, into a store that has applied entry 1.
    async fn replay(entries: impl Iterator<Item = Entry>, commit_index: u64) -> io::Result<Store> {
        let (tasks, store) = (Tasks::new(1, DiskTasks::Inline), Store::new());
        let options = LogOptions { segment_bytes: 4096, cache_bytes_max: 1500 };
        let mut log = Log::open(&tasks, Arc::new(SimDisk::default()), "/log".into(), options).await.expect("open");
        log.blocking_append(entries.collect::<Vec<_>>()).await.expect("append");
        log.save_committed(Some(log_id(1, commit_index))).await?;
        apply_entry(&store, &set(1), true)?;
        committed(&tasks, &mut log, &store).await.map(|()| store)
    }

    #[tokio::test]
    async fn applies_each_committed_entry_once() {
        let store = replay((1..=200).map(set), 150).await.expect("replay");
        let record = store.get(b"key").record.expect("the key");
        assert_eq!((&record.value[..], record.version), (&b"150"[..], 150));
    }

    #[tokio::test]
    async fn gap_after_the_snapshot_is_an_error() {
        let error = replay((3..=5).map(set), 5).await.expect_err("a gap");
        assert!(error.to_string().contains("log entry 2"), "{error}");
    }

    #[tokio::test]
    async fn undecodable_entry_is_an_error() {
        let damaged = Entry { payload: EntryPayload::Normal(Batch::from_encoded(vec![0xff].into())), ..set(2) };
        let error = replay([set(1), damaged].into_iter().chain((3..=200).map(set)), 200).await.expect_err("damage");
        assert!(error.to_string().contains("cannot decode log entry 2"), "{error}");
    }
}
