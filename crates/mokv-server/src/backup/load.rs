//! Point-in-time restore. Loads the last snapshot before the requested point, then replays the log with the same code
//! that a running node uses.

use std::io;

use futures_util::{StreamExt, stream};
use openraft::EntryPayload;
use tokio::task::yield_now;

use super::names::BaseName;
use super::object::{decode_log, unpack};
use super::target::Target;
use super::{BackupError, Catalog, Moment, log_path, part_path, read_catalog};
use crate::raft::snapshot::codec::{Block, Decoder};
use crate::raft::snapshot::push_block;
use crate::raft::state_machine::apply_entry;
use crate::raft::types::Entry;
use crate::store::command::Batch;
use crate::store::{Loaded, Loader, Position, Store};

/// Number of log objects to prefetch during replay.
const AHEAD: usize = 8;

/// Number of snapshot bytes to decode before yielding to other tasks.
const PIECE_BYTES: u64 = 1 << 20;

/// A store restored from a backup, with its metadata.
#[derive(Debug)]
pub struct Restored {
    /// The restored data.
    pub store: Store,
    /// ID of the cluster that wrote the backup.
    pub cluster_id: String,
    /// The leader's timestamp for the last restored write, in Unix milliseconds. It is 0 if all data came from a
    /// snapshot.
    pub time_ms: u64,
}

/// Condition for stopping the log replay.
#[derive(Debug, Clone, Copy)]
enum Stop {
    /// Replay all available entries.
    Never,
    /// Stop before the first entry that was proposed after this time.
    After(u64),
    /// Stop after the first entry that brings the store to this revision or beyond.
    At(u64),
    /// Stop partway through a log entry that contains several writes. The fields are the entry's index and the revision
    /// to stop at.
    Within(u64, u64),
}

/// The position at which a log replay stopped.
struct End {
    /// The leader's timestamp for the last replayed write, in Unix milliseconds.
    time_ms: u64,
    /// Index of the last applied entry.
    index: u64,
}

/// Restores the state at `moment` from the backup into a new in-memory store.
///
/// # Errors
///
/// Fails if the backup is inaccessible or corrupt, or does not cover `moment`.
pub async fn load(target: &dyn Target, folder: &str, moment: Moment) -> Result<Restored, BackupError> {
    let catalog = read_catalog(target, folder).await?;
    if catalog.newest_base().is_none() {
        return Err(BackupError::Empty(target.name()));
    }
    let restoring = Restoring { target, folder, catalog };
    match moment {
        Moment::Newest | Moment::Time(_) => {
            let stop = if let Moment::Time(limit) = moment { Stop::After(limit) } else { Stop::Never };
            let (restored, end) = restoring.load(moment, stop).await?;
            // Fail if the replay stopped at missing log entries, because they may hold writes that the restore needs.
            let is_cut = restoring.catalog.has_gap_after(end.index);
            if is_cut { Err(BackupError::Gap(restored.store.stats().revision)) } else { Ok(restored) }
        }
        Moment::Revision(wanted) => {
            let (restored, end) = restoring.load(moment, Stop::At(wanted)).await?;
            match restored.store.stats().revision {
                found if found < wanted && restoring.catalog.has_gap_after(end.index) => Err(BackupError::Gap(found)),
                found if found < wanted => Err(BackupError::TooLate { revision: found, time_ms: end.time_ms }),
                found if found == wanted => Ok(restored),
                // The last entry contained several writes and overshot the requested revision. Replay again and stop
                // partway through that entry.
                _ => restoring.load(moment, Stop::Within(end.index, wanted)).await.map(|(restored, _)| restored),
            }
        }
    }
}

/// A restore in progress. Holds the backup's location and the list of objects stored there.
struct Restoring<'a> {
    target: &'a dyn Target,
    folder: &'a str,
    catalog: Catalog,
}

impl Restoring<'_> {
    async fn load(&self, moment: Moment, stop: Stop) -> Result<(Restored, End), BackupError> {
        let mut damaged = None;
        for base in self.catalog.bases_for(moment) {
            match load_base(self.target, self.folder, &self.catalog, base).await {
                Ok((cluster_id, state)) => {
                    let store = Store::new();
                    store.replace(state);
                    let end = self.replay(base, stop, &store).await?;
                    return Ok((Restored { store, cluster_id, time_ms: end.time_ms }, end));
                }
                Err(error @ BackupError::Damaged { .. }) => {
                    tracing::warn!(%error, "backup snapshot is damaged; falling back to the previous snapshot");
                    damaged = damaged.or(Some(error));
                }
                Err(error) => return Err(error),
            }
        }
        let begin = self.catalog.spans().first().map_or(0, |span| span.from_ms);
        Err(damaged.unwrap_or(BackupError::TooEarly(begin)))
    }

    /// Replays the log entries that follow the snapshot `base` into `store`, until the `stop` condition is met.
    async fn replay(&self, base: BaseName, stop: Stop, store: &Store) -> Result<End, BackupError> {
        let logs = stream::iter(self.catalog.after(base.index)).map(|name| async move {
            let bytes = self.target.get(&log_path(self.folder, &name)).await;
            (name, bytes)
        });
        let mut logs = std::pin::pin!(logs.buffered(AHEAD));
        let mut end = End { time_ms: 0, index: base.index };
        while let Some((name, bytes)) = logs.next().await {
            let damaged = |problem: String| BackupError::Damaged {
                object: log_path(self.folder, &name),
                problem,
                revision: store.stats().revision,
            };
            let object = decode_log(&bytes?).map_err(damaged)?;
            for entry in object.entries {
                let index = entry.log_id.index;
                if index <= end.index {
                    continue;
                }
                if index != end.index + 1 {
                    return Err(damaged(format!("entry {} is missing", end.index + 1)));
                }
                let proposed_ms =
                    if let EntryPayload::Normal(batch) = &entry.payload { batch.wall_time_ms() } else { 0 };
                if matches!(stop, Stop::After(limit) if proposed_ms > limit) {
                    return Ok(end);
                }
                end = End { time_ms: end.time_ms.max(proposed_ms), index };
                if let (Stop::Within(last, revision), EntryPayload::Normal(batch)) = (stop, &entry.payload)
                    && index == last
                {
                    apply_until(store, &entry, batch, revision).map_err(|error| damaged(error.to_string()))?;
                    return Ok(end);
                }
                apply_entry(store, &entry, false).map_err(|error| damaged(error.to_string()))?;
                if matches!(stop, Stop::At(revision) if store.stats().revision >= revision) {
                    return Ok(end);
                }
            }
            if let Some(expected) = object.state_hash.filter(|_| end.index == name.last) {
                let found = store.stats().state_hash;
                if found != expected {
                    return Err(damaged(format!(
                        "state hash mismatch after replaying the log: found {found}, expected {expected}"
                    )));
                }
            }
            yield_now().await;
        }
        Ok(end)
    }
}

/// Applies a log entry's commands one at a time until the store reaches `revision`.
///
/// The store applies each log index only once, so each command is given its own index, counting up from the entry's
/// index.
fn apply_until(store: &Store, entry: &Entry, batch: &Batch, revision: u64) -> io::Result<()> {
    let (cluster_time, commands) = batch.decode().map_err(io::Error::other)?;
    for (index, command) in (entry.log_id.index..).zip(&commands) {
        if store.stats().revision >= revision {
            break;
        }
        let at = Position { term: entry.log_id.leader_id.term, index };
        store.apply(at, cluster_time, std::slice::from_ref(command)).map_err(io::Error::other)?;
    }
    Ok(())
}

async fn load_base(
    target: &dyn Target,
    folder: &str,
    catalog: &Catalog,
    base: BaseName,
) -> Result<(String, Loaded), BackupError> {
    let damaged =
        |problem: String| BackupError::Damaged { object: format!("{folder}base/{base}"), problem, revision: 0 };
    let (mut decoder, mut loader, mut cluster_id) = (Decoder::new(), None, String::new());
    for part in catalog.parts(base) {
        let packed = target.get(&part_path(folder, &part)).await?;
        for piece in unpack(&packed, PIECE_BYTES) {
            decoder.push(&piece.map_err(|error| damaged(error.to_string()))?);
            while let Some(block) = decoder.next_block().map_err(|error| damaged(error.to_string()))? {
                take(block, &mut loader, &mut cluster_id).map_err(damaged)?;
            }
            yield_now().await;
        }
    }
    decoder.finish().map_err(|error| damaged(error.to_string()))?;
    let loader = loader.ok_or_else(|| damaged("the snapshot header is missing".into()))?;
    Ok((cluster_id, loader.finish().map_err(|error| damaged(error.to_string()))?))
}

fn take(block: Block, loader: &mut Option<Loader>, cluster_id: &mut String) -> Result<(), String> {
    match (block, loader) {
        (Block::Head(head), loader) => {
            cluster_id.clone_from(&head.cluster_id);
            *loader = Some(Loader::new(*head).map_err(|error| error.to_string())?);
        }
        (block, Some(loader)) => push_block(loader, block).map_err(|error| error.to_string())?,
        (_, None) => return Err("the snapshot header is missing".into()),
    }
    Ok(())
}
