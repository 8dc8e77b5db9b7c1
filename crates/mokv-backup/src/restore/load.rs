//! Point-in-time restore. Loads the last snapshot before the requested point, then replays the log with the same code
//! that a running node uses. Every kind of restore goes through here, and gets the requested state or an error.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::process;
use mokv_base::environment::runtime::Tasks;
use mokv_raft::snapshot::codec::{Block, Decoder};
use mokv_raft::snapshot::push_block;
use mokv_raft::state_machine::apply_entry;
use mokv_raft::types::Entry;
use mokv_store::command::{Batch, BatchTime, Command, expire_named};
use mokv_store::{Loader, Position, StateHash, Store, named_keys};
use openraft::EntryPayload;
use tokio::time::sleep;

use crate::format::names::{BaseName, LogName, log_path, part_path};
use crate::format::object::{LogObject, decode_log, uncompressed_size, unpack};
use crate::restore::source::{self, ClusterBackup, Fetched, fetch};
use crate::target::listing::{LogPages, Logs};
use crate::target::{Target, TargetError};
use crate::{BackupError, Catalog, Moment};

/// Maximum number and total size of the log objects that are downloaded together as a group. An object of unknown size
/// forms its own group.
const GROUP_OBJECTS_MAX: usize = 64;
const GROUP_BYTES_MAX: u64 = 2 << 20;

/// Number of groups that are downloaded ahead of the replay.
const GROUPS_AHEAD: usize = 2;

/// Number of uncompressed bytes to load between two checks of the memory use.
const PIECE_BYTES: u64 = 1 << 20;

/// Memory in bytes that the store needs for a key, beyond the key's size in a snapshot.
const KEY_OVERHEAD_BYTES: u64 = 48;

/// The process's memory is measured each time the restored data has grown by this many bytes.
const MEASURE_BYTES: u64 = 4 << 20;

/// Memory in bytes that a restore may add between two measurements, including its buffers.
const HEADROOM_BYTES: u64 = 16 << 20;

/// The allocator returns freed memory to the operating system within this time.
const RELEASED_WITHIN: Duration = Duration::from_millis(1100);

/// A store restored from a backup, with its metadata.
#[derive(Debug, Clone)]
pub struct Restored {
    /// The restored data.
    pub store: Store,
    /// ID of the cluster that wrote the backup.
    pub cluster_id: String,
    /// The leader's timestamp for the last restored write, in Unix milliseconds. It is 0 if all data came from a
    /// snapshot.
    pub time_ms: u64,
}

/// The memory that a restore may use.
#[derive(Clone, Copy)]
pub(crate) struct Room<'a> {
    pub(crate) bytes_max: u64,
    /// Memory in bytes that the whole process may use. The restore fails before it would exceed this.
    pub(crate) budget: Option<u64>,
    /// The node's task spawner, used to run work on another thread. `None` if nothing else runs in this process.
    pub(crate) tasks: Option<&'a Tasks>,
}

impl Room<'_> {
    /// Runs `job` on a new thread, so that the node keeps serving requests. A short-lived thread also lets the
    /// allocator release the memory sooner.
    async fn run<T: Send + 'static>(self, job: impl FnOnce() -> T + Send + 'static) -> Result<T, BackupError> {
        let Some(tasks) = self.tasks else { return Ok(job()) };
        let done = tasks.run_disk("backup-load", async { Ok(job()) }).await;
        done.map_err(|error| BackupError::Local(format!("failed to load the backup: {error}")))
    }

    /// Drops `store`, and waits until its memory is free.
    pub(crate) async fn free(self, store: Store) {
        drop(self.run(move || drop(store)).await);
    }
}

/// Condition for stopping the log replay.
#[derive(Debug, Clone, Copy)]
enum Stop {
    /// Replay all available entries.
    Never,
    /// Stop after the entry with this index.
    After(u64),
    /// Stop after the first entry that brings the store to this revision or beyond.
    At(u64),
    /// Stop partway through a log entry that contains several writes. The fields are the entry's index and the revision
    /// to stop at.
    Within(u64, u64),
    /// Continue past this log index until the replayed data is proven genuine. Unencrypted objects could be forged, so
    /// the proof is a matching state hash in a later encrypted object.
    Confirmed(u64),
}

/// The result of downloading a log object. See [`fetch`].
struct Download {
    log: LogName,
    path: String,
    fetched: Result<Result<Fetched, String>, TargetError>,
}

/// The reason why a log object could not be applied.
enum Halt {
    Target(TargetError),
    /// The object could not be read. The store is unchanged, so the replay can try another object with the same
    /// entries.
    Unreadable {
        log: LogName,
        path: String,
        problem: String,
    },
    /// The object turned out to be damaged after some of its entries were applied. `revision` is the store's revision
    /// before those entries.
    Wrong {
        path: String,
        problem: String,
        revision: u64,
    },
}

/// The progress of a log replay.
#[derive(Clone)]
struct Replay {
    base: BaseName,
    restored: Restored,
    /// Index of the last applied entry.
    index: u64,
    /// Path of the first unencrypted object that was applied. Such an object could be forged. Cleared once a later
    /// encrypted object has a matching state hash, which proves that the earlier data is genuine.
    unconfirmed: Option<String>,
    /// See [`Restoring::live_hash`].
    live_hash: Option<(u64, StateHash)>,
}

impl Replay {
    fn revision(&self) -> u64 {
        self.restored.store.stats().revision
    }

    fn check_live_hash(&self) -> Result<(), String> {
        match self.live_hash {
            Some((index, hash)) if index == self.index && hash != self.restored.store.stats().state_hash => {
                Err(format!("the state after entry {index} differs from that of the running cluster"))
            }
            _ => Ok(()),
        }
    }

    fn is_at(&self, stop: Stop) -> bool {
        match stop {
            Stop::Never => false,
            Stop::After(index) | Stop::Within(index, _) => self.index >= index,
            Stop::At(revision) => self.revision() >= revision,
            Stop::Confirmed(index) => self.index >= index && self.unconfirmed.is_none(),
        }
    }

    /// Applies objects from the front of `waiting`, until `stop` is reached or about [`PIECE_BYTES`] have been applied.
    ///
    /// Small objects are batched, because starting a thread for each one would take longer than downloading it.
    fn apply_some(&mut self, waiting: &mut VecDeque<Download>, stop: Stop) -> Result<(), Halt> {
        let mut applied_bytes = 0;
        while applied_bytes < PIECE_BYTES
            && !self.is_at(stop)
            && let Some(Download { log, path, fetched }) = waiting.pop_front()
        {
            let unreadable = |problem| Halt::Unreadable { log, path: path.clone(), problem };
            let Fetched { bytes, is_authentic } = fetched.map_err(Halt::Target)?.map_err(unreadable)?;
            let object = decode_log(&bytes).map_err(unreadable)?;
            let range = [object.entries.first(), object.entries.last()].map(|end| Some(end?.log_id.index));
            if range != [Some(log.first), Some(log.last)] {
                return Err(unreadable("the log indexes in the object differ from those in its name".into()));
            }
            let revision = self.revision();
            self.apply(&path, &object, is_authentic, stop).map_err(|problem| Halt::Wrong {
                path,
                problem,
                revision,
            })?;
            applied_bytes += uncompressed_size(&bytes);
        }
        Ok(())
    }

    /// Applies the new entries of a log object, up to `stop`. Fails if an entry is missing or invalid, or a state hash
    /// does not match.
    fn apply(&mut self, path: &str, object: &LogObject, is_authentic: bool, stop: Stop) -> Result<(), String> {
        if !is_authentic {
            self.unconfirmed.get_or_insert_with(|| path.to_owned());
        }
        for entry in &object.entries {
            let (index, store) = (entry.log_id.index, &self.restored.store);
            if index <= self.index {
                continue;
            }
            if self.is_at(stop) {
                return Ok(());
            }
            if index != self.index + 1 {
                return Err(format!("entry {} is missing", self.index + 1));
            }
            let applied = match (stop, &entry.payload) {
                (Stop::Within(last, revision), EntryPayload::Normal(batch)) if index == last => {
                    self.index = index;
                    self.restored.time_ms = batch.wall_time_ms();
                    return apply_until(store, entry, batch, revision).map_err(|error| error.to_string());
                }
                _ => apply_entry(store, entry, false),
            };
            applied.map_err(|error| error.to_string())?;
            self.index = index;
            self.check_live_hash()?;
            if let EntryPayload::Normal(batch) = &entry.payload
                && batch.wall_time_ms() > 0
            {
                self.restored.time_ms = batch.wall_time_ms();
            }
        }
        let Some(expected) = object.state_hash else { return Ok(()) };
        let found = self.restored.store.stats().state_hash;
        if found != expected {
            return Err(format!("state hash mismatch after replaying the log: found {found}, expected {expected}"));
        }
        if is_authentic {
            self.unconfirmed = None;
        }
        Ok(())
    }
}

/// Restores the state at `moment` from the backup into a new in-memory store.
///
/// # Errors
///
/// Fails if the backup is inaccessible or corrupt, or does not cover `moment`.
pub async fn load(target: &dyn Target, folder: &str, moment: Moment) -> Result<Restored, BackupError> {
    Restoring::open(target, folder, Room { bytes_max: u64::MAX, budget: None, tasks: None }).await?.load(moment).await
}

/// A restore from one cluster's backup.
pub(crate) struct Restoring<'a> {
    source: ClusterBackup<'a>,
    room: Room<'a>,
    /// Size of the restored data when the process's memory was last measured.
    measured_at: u64,
    /// Paths of the unusable objects found so far, relative to the cluster's backup folder. The restore may succeed
    /// without them.
    pub(crate) damaged: Vec<String>,
    /// The running cluster's state hash, and the log index at which it was taken. The replay must reach the same hash.
    pub(crate) live_hash: Option<(u64, StateHash)>,
    /// The highest feature level that the restore has seen, even if it failed later.
    pub(crate) feature_level: u32,
    /// A key whose last change the replay should locate. See [`Store::track`].
    pub(crate) tracked: Option<Bytes>,
}

impl<'a> Restoring<'a> {
    pub(crate) async fn open(target: &'a dyn Target, folder: &'a str, room: Room<'a>) -> Result<Self, BackupError> {
        Ok(Self {
            source: ClusterBackup::open(target, folder).await?,
            room,
            measured_at: 0,
            damaged: Vec::new(),
            live_hash: None,
            feature_level: 0,
            tracked: None,
        })
    }

    /// Returns whether the newest snapshot has a log index above `index`.
    pub(crate) fn begins_after(&self, index: u64) -> bool {
        self.source.outline.catalog.newest_base().is_some_and(|base| base.index > index)
    }

    /// Restores the state at `moment`.
    pub(crate) async fn load(&mut self, moment: Moment) -> Result<Restored, BackupError> {
        let restored = self.locate_and_replay(moment).await?;
        if !matches!(moment, Moment::Time(time_ms) if restored.time_ms > time_ms) {
            return Ok(restored);
        }
        // The replay went past the requested time, because the leader uploaded more writes during the restore. Restore
        // again, and stop before those writes.
        self.room.free(restored.store).await;
        self.locate_and_replay(moment).await
    }

    async fn locate_and_replay(&mut self, moment: Moment) -> Result<Restored, BackupError> {
        let (latest_base, stop) = match moment {
            Moment::Newest => (u64::MAX, Stop::Never),
            Moment::Revision(revision) => {
                let base = self.source.outline.catalog.bases_for(moment).first().copied();
                (base.ok_or_else(|| self.too_early())?.index, Stop::At(revision))
            }
            Moment::Time(time_ms) => match self.source.locate(time_ms).await? {
                source::EndPosition::End => (u64::MAX, Stop::Never),
                source::EndPosition::After(index) => (index, Stop::After(index)),
                source::EndPosition::BeforeGap(index) => {
                    let replay = self.replay_from(index, Stop::Never).await?;
                    return Err(BackupError::Gap(self.discard(replay).await));
                }
                source::EndPosition::Either(earlier, later) => {
                    let (earlier, later) = (self.revision_at(earlier).await?, self.revision_at(later).await?);
                    return Err(BackupError::TimeOccursTwice { earlier, later });
                }
            },
        };
        let (mut replay, mut stop) = (self.replay_from(latest_base, stop).await?, stop);
        if let Stop::At(wanted) = stop
            && replay.revision() > wanted
        {
            // The last entry had several writes and went past the revision. Replay again, and stop within that entry.
            let base = replay.base;
            stop = Stop::Within(replay.index, wanted);
            self.discard(replay).await;
            replay = self.replay_from(base.index, stop).await?;
        }
        let Some(object) = replay.unconfirmed.clone() else { return Ok(replay.restored) };
        // The replay used unencrypted objects, which could be forged. Verify them by replaying further, up to the state
        // hash in an encrypted object.
        let (base, index) = (replay.base, replay.index);
        self.discard(replay).await;
        if !matches!(stop, Stop::Never) {
            match self.replay_from(base.index, Stop::Confirmed(index)).await {
                Ok(confirmed) => {
                    self.discard(confirmed).await;
                    return Ok(self.replay_from(base.index, stop).await?.restored);
                }
                Err(BackupError::TooLate { .. } | BackupError::Gap(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.note_damaged(&object);
        Err(BackupError::Unencrypted(object))
    }

    async fn revision_at(&mut self, index: u64) -> Result<u64, BackupError> {
        let replay = self.replay_from(index, Stop::After(index)).await?;
        Ok(self.discard(replay).await)
    }

    /// Frees the store of `replay` and returns its revision.
    async fn discard(&self, replay: Replay) -> u64 {
        let revision = replay.revision();
        self.room.free(replay.restored.store).await;
        revision
    }

    fn too_early(&self) -> BackupError {
        BackupError::TooEarly(self.source.outline.catalog.bases().first().map_or(0, |base| base.time_ms))
    }

    fn note_damaged(&mut self, path: &str) {
        self.damaged.push(path.strip_prefix(self.source.folder).unwrap_or(path).to_owned());
    }

    fn damaged(&mut self, object: String, problem: String, revision: u64) -> BackupError {
        self.note_damaged(&object);
        BackupError::Damaged { object, problem, revision }
    }

    /// Fails if `bytes` of restored data exceed `bytes_max`, or if the process is about to exceed its memory budget.
    async fn check_room(&mut self, bytes: u64) -> Result<(), BackupError> {
        let Room { bytes_max, budget, .. } = self.room;
        if bytes > bytes_max {
            return Err(BackupError::TooLarge(bytes_max));
        }
        let Some(budget) = budget.filter(|_| bytes.abs_diff(self.measured_at) > MEASURE_BYTES) else { return Ok(()) };
        self.measured_at = bytes;
        let is_tight = |headroom| process::anonymous_bytes() > Some(budget.saturating_sub(headroom));
        // Pause when memory is nearly exhausted, so that the allocator can return freed buffers to the operating
        // system.
        if is_tight(2 * HEADROOM_BYTES) {
            sleep(RELEASED_WITHIN).await;
        }
        if is_tight(HEADROOM_BYTES) { Err(BackupError::TooLarge(bytes)) } else { Ok(()) }
    }

    /// Loads the newest usable snapshot that ends at or before the entry `index`, and replays the log up to `stop`.
    async fn replay_from(&mut self, index: u64, stop: Stop) -> Result<Replay, BackupError> {
        let mut damaged = None;
        for base in self.source.outline.catalog.bases().into_iter().rev().filter(|base| base.index <= index) {
            match self.load_base(base).await {
                Ok(mut replay) => {
                    let Err(error) = self.replay(&mut replay, stop).await else { return Ok(replay) };
                    self.discard(replay).await;
                    return Err(match (error, damaged) {
                        // Report the damaged snapshot as the cause. The replay only hit the gap in the log because it
                        // had to fall back to an older snapshot.
                        (BackupError::Gap(revision), Some(BackupError::Damaged { object, problem, .. })) => {
                            let problem = format!("{problem}; the log from an older snapshot has a gap");
                            BackupError::Damaged { object, problem, revision }
                        }
                        (error, _) => error,
                    });
                }
                Err(error @ BackupError::Damaged { .. }) => {
                    tracing::warn!(%error, "backup snapshot is damaged; falling back to the previous snapshot");
                    damaged = damaged.or(Some(error));
                }
                Err(error) => return Err(error),
            }
        }
        Err(damaged.unwrap_or_else(|| self.too_early()))
    }

    /// Replays the log up to `stop`. Where an object is damaged, uses any other object that has the same entries.
    async fn replay(&mut self, replay: &mut Replay, stop: Stop) -> Result<(), BackupError> {
        let mut pages = LogPages::after(self.source.target, self.source.folder, replay.index);
        let (mut logs, mut damaged, mut listed_at) = (Logs::new(), None, None);
        while !replay.is_at(stop) {
            logs.retain(|log, _| log.last > replay.index);
            let chain = Catalog::default().with_logs(logs.keys().copied()).after(replay.index);
            if !chain.is_empty() {
                if let Some((log, error)) = self.replay_chain(replay, groups(&chain, &logs), stop).await? {
                    logs.remove(&log);
                    damaged = Some((log, error));
                }
                continue;
            }
            // List the next page of log objects, but only if the previous page advanced the replay.
            if listed_at.replace(replay.index) != Some(replay.index)
                && let Some(mut page) = pages.next().await?
            {
                logs.append(&mut page);
                continue;
            }
            let is_cut = !logs.is_empty() || self.source.outline.reached() > replay.index;
            return match (damaged.filter(|(log, _)| log.last > replay.index), stop) {
                (_, Stop::Never) if mutant!(RestoreStopsSilently) => Ok(()),
                (Some((_, error)), _) => Err(error),
                (None, _) if is_cut => Err(BackupError::Gap(replay.revision())),
                (None, Stop::Never) => Ok(()),
                (None, _) => {
                    let time_ms = replay.restored.time_ms.max(replay.base.time_ms);
                    Err(BackupError::TooLate { revision: replay.revision(), time_ms })
                }
            };
        }
        Ok(())
    }

    /// Downloads and applies the log objects in `groups`, up to `stop`. Stops at the first unreadable object and
    /// returns it.
    async fn replay_chain(
        &mut self,
        replay: &mut Replay,
        groups: Vec<Vec<LogName>>,
        stop: Stop,
    ) -> Result<Option<(LogName, BackupError)>, BackupError> {
        let ClusterBackup { target, folder, .. } = self.source;
        let download = |log: LogName| async move {
            let path = log_path(folder, &log);
            Download { fetched: fetch(target, &path).await, log, path }
        };
        let groups = stream::iter(groups).map(|group| join_all(group.into_iter().map(download)));
        // Prefetch only from a bucket. A directory is fast enough that prefetching would only waste memory.
        let ahead = if target.is_directory() { 1 } else { GROUPS_AHEAD };
        let (mut groups, mut waiting) = (std::pin::pin!(groups.buffered(ahead)), VecDeque::new());
        while !replay.is_at(stop) {
            if waiting.is_empty() {
                let Some(group) = groups.next().await else { break };
                waiting = group.into();
            }
            let mut next = replay.clone();
            let applied;
            (applied, *replay, waiting) =
                self.room.run(move || (next.apply_some(&mut waiting, stop), next, waiting)).await?;
            self.feature_level = self.feature_level.max(replay.restored.store.feature_level());
            match applied {
                Ok(()) => self.check_room(replay.restored.store.stats().memory_bytes).await?,
                Err(Halt::Target(error)) => return Err(error.into()),
                Err(Halt::Unreadable { log, path, problem }) => {
                    return Ok(Some((log, self.damaged(path, problem, replay.revision()))));
                }
                Err(Halt::Wrong { path, problem, revision }) => return Err(self.damaged(path, problem, revision)),
            }
        }
        Ok(None)
    }

    async fn load_base(&mut self, base: BaseName) -> Result<Replay, BackupError> {
        let (mut loading, mut unconfirmed, mut path) = (Loading::default(), None, String::new());
        for part in self.source.outline.catalog.parts(base) {
            path = part_path(self.source.folder, &part);
            let fetched = fetch(self.source.target, &path).await?;
            let Fetched { bytes, is_authentic } = fetched.map_err(|problem| self.damaged(path.clone(), problem, 0))?;
            if !is_authentic {
                unconfirmed.get_or_insert_with(|| path.clone());
            }
            let bytes_max = self.room.bytes_max;
            let pushed = self.room.run(move || loading.push(&bytes, bytes_max).map(|()| loading)).await?;
            loading = pushed.map_err(|problem| self.damaged(path.clone(), problem, 0))?;
            self.check_room(loading.memory_bytes).await?;
        }
        let restored = self.room.run(move || loading.finish(base)).await?;
        let restored = restored.map_err(|problem| self.damaged(path.clone(), problem, 0))?;
        self.feature_level = self.feature_level.max(restored.store.feature_level());
        if let Some(key) = &self.tracked {
            restored.store.track(key.clone());
        }
        let replay = Replay { base, restored, index: base.index, unconfirmed, live_hash: self.live_hash };
        replay.check_live_hash().map_err(|problem| self.damaged(path, problem, 0))?;
        Ok(replay)
    }
}

/// Applies `command` to a store that was loaded from a backup and is not in service.
pub(crate) fn apply_to_copy(copy: &Store, command: Command) {
    apply_to_copy_at(copy, BatchTime::default(), &[Command { access_version: copy.access().version(), ..command }]);
}

/// Applies a batch to a store that is not in service.
pub(crate) fn apply_to_copy_at(copy: &Store, time: BatchTime, commands: &[Command]) {
    let at = copy.stats().applied.map(|applied| Position { index: applied.index + 1, ..applied });
    drop(at.map(|at| copy.apply(at, time, commands).expect("commands of this release")));
}

/// Splits `chain` into groups that are small enough to download at once.
fn groups(chain: &[LogName], sizes: &Logs) -> Vec<Vec<LogName>> {
    let (mut groups, mut bytes) = (Vec::<Vec<LogName>>::new(), 0);
    for log in chain {
        let size = sizes.get(log).copied().flatten().unwrap_or(GROUP_BYTES_MAX);
        match groups.last_mut() {
            Some(group) if group.len() < GROUP_OBJECTS_MAX && bytes + size <= GROUP_BYTES_MAX => {
                group.push(*log);
                bytes += size;
            }
            _ => {
                groups.push(vec![*log]);
                bytes = size;
            }
        }
    }
    groups
}

/// Applies a log entry's commands one at a time until the store reaches `revision`.
///
/// The store applies each log index only once, so each command is given its own index, counting up from the entry's
/// index.
fn apply_until(store: &Store, entry: &Entry, batch: &Batch, revision: u64) -> io::Result<()> {
    let (time, commands) = batch.decode().map_err(io::Error::other)?;
    // A command first deletes the expired keys that it refers to, in a separate revision. Make that deletion its own
    // step, so that the replay can stop at its revision.
    let steps = commands.into_iter().flat_map(|command| {
        let named = command.op.as_ref().map(named_keys).filter(|_| store.has_base_level());
        named.filter(|keys| !keys.is_empty()).map(expire_named).into_iter().chain([command])
    });
    for (index, command) in (entry.log_id.index..).zip(steps) {
        if store.stats().revision >= revision {
            break;
        }
        let at = Position { term: entry.log_id.leader_id.term, index };
        store.apply(at, time, &[command]).map_err(io::Error::other)?;
    }
    Ok(())
}

/// A snapshot that is being decoded.
#[derive(Default)]
struct Loading {
    decoder: Decoder,
    loader: Option<Loader>,
    cluster_id: String,
    /// Estimate of the memory that the store will need.
    memory_bytes: u64,
}

impl Loading {
    /// Decodes the next compressed part. Stops early if the store would need more than `bytes_max`.
    fn push(&mut self, part: &[u8], bytes_max: u64) -> Result<(), String> {
        for piece in unpack(part, PIECE_BYTES) {
            self.push_piece(&piece.map_err(|error| error.to_string())?)?;
            if self.memory_bytes > bytes_max {
                break;
            }
        }
        Ok(())
    }

    fn push_piece(&mut self, piece: &[u8]) -> Result<(), String> {
        self.decoder.push(piece);
        self.memory_bytes += piece.len() as u64;
        while let Some(block) = self.decoder.next_block().map_err(|error| error.to_string())? {
            match (block, &mut self.loader) {
                (Block::Head(head), loader) => {
                    self.cluster_id.clone_from(&head.cluster_id);
                    self.memory_bytes += head.keys.saturating_add(head.versions).saturating_mul(KEY_OVERHEAD_BYTES);
                    *loader = Some(Loader::new(*head).map_err(|error| error.to_string())?);
                }
                (block, Some(loader)) => push_block(loader, block).map_err(|error| error.to_string())?,
                (_, None) => return Err("the snapshot header is missing".into()),
            }
        }
        Ok(())
    }

    fn finish(self, base: BaseName) -> Result<Restored, String> {
        self.decoder.finish().map_err(|error| error.to_string())?;
        let loader = self.loader.ok_or("the snapshot header is missing")?;
        let state = loader.finish().map_err(|error| error.to_string())?;
        if state.applied().index != base.index {
            return Err("the log index in the snapshot differs from the one in its name".into());
        }
        // Keep no history, because only the final state is read.
        let store = Store::with_history(0);
        store.replace(state);
        Ok(Restored { store, cluster_id: self.cluster_id, time_ms: 0 })
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::internal::Set;
    use mokv_raft::types::log_id;
    use mokv_store::ClusterTime;
    use mokv_store::command::{self, Op};
    use mokv_store::features::BASE_LEVEL;
    use openraft::EntryPayload;

    use super::*;

    #[test]
    fn a_restore_can_stop_between_an_expiry_and_the_write_that_caused_it() {
        let store = Store::new();
        let brief = command::of(Op::Set(Set { key: "k".into(), ttl_ms: 1, ..Set::default() }));
        let commands = [command::raise_level(BASE_LEVEL), brief];
        store.apply(Position { term: 1, index: 1 }, ClusterTime::default(), &commands).expect("known commands");
        let batch = Batch::new(&[command::set("k", "new")], ClusterTime::from_millis(5));
        let entry = Entry { log_id: log_id(1, 2), payload: EntryPayload::Normal(batch.clone()) };
        apply_until(&store, &entry, &batch, 2).expect("a valid entry");
        assert_eq!((store.revision(), store.get(b"k").record), (2, None));
    }

    #[test]
    fn a_replay_fails_if_it_differs_from_the_running_cluster() {
        let entry = |value: &'static str| Entry {
            log_id: log_id(1, 1),
            payload: EntryPayload::Normal(Batch::new(&[command::set("k", value)], ClusterTime::default())),
        };
        let live = Store::new();
        apply_entry(&live, &entry("live"), false).expect("a known command");
        for value in ["live", "other"] {
            let mut replay = Replay {
                base: BaseName { index: 0, revision: 0, time_ms: 0, random: 0 },
                restored: Restored { store: Store::new(), cluster_id: String::new(), time_ms: 0 },
                index: 0,
                unconfirmed: None,
                live_hash: Some((1, live.stats().state_hash)),
            };
            let object = LogObject { entries: vec![entry(value)], state_hash: None };
            assert_eq!(replay.apply("log", &object, true, Stop::Never).is_ok(), value == "live");
        }
    }
}
