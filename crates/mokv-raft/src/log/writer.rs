//! The writer task, which persists log requests in order and acknowledges them once they are durable.
//!
//! Queued requests are batched into a group that shares one sync. A truncation or purge first flushes the current
//! group. This ensures that an entry is never acknowledged after it has been removed.
//!
//! A failed write or sync is fatal and is never retried. All pending and future requests fail.
//!
//! A full disk is not fatal while reserved space remains. The writer only enters the second half of a segment once it
//! knows whether the next segment could be allocated. If allocation fails, the remaining half is used as follows:
//!
//! - 5/8 for entries that are already in flight ([`UNDER_WAY_SHARE`]).
//! - 2/8 for entries that a new leader needs to establish its leadership ([`ALLOWANCE_SHARE`]).
//! - 1/8 for votes.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::FutureExt;
use mokv_base::environment::disk::Disk;
use mokv_base::environment::disk::guarded::is_released;
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use openraft::storage::IOFlushed;
use rand::Rng;
use rand::rngs::SmallRng;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::awaited::Synced;
use super::error::{LogFailure, is_full};
use super::mark::{Mark, MarkFile};
use super::metrics::LogMetrics;
use super::record::{self, LogRecord, RECORDS_AT, State};
use super::recovery::{Recovered, Written};
use super::segment::{Allocation, PIECE_BYTES, RecordLocation, Segment};
use super::tail::Tail;
use super::{LogOptions, LogStatus};
use crate::types::{Entry, LogId, TypeConfig, Vote};

/// Size in bytes at which a write batch stops accepting more requests. This bounds the latency of the requests already
/// in the batch.
const GROUP_BYTES_MAX: usize = 4 << 20;

/// Fraction of a segment reserved for entries that are already in flight when the disk fills up.
pub(super) const UNDER_WAY_SHARE: Share = Share(5);

/// Fraction of each log segment that is reserved so that a new leader can take over while the disk is full. This space
/// holds the entries that the leader must replicate first. See [`Log::take_allowance`](super::Log::take_allowance).
pub(super) const ALLOWANCE_SHARE: Share = Share(2);

/// Fraction of each log segment that is reserved for elections while the disk is full. This space holds votes and the
/// entry that this node appends if it wins.
///
/// The three reserves together take up half of a segment (8 sixteenths).
pub(super) const VOTES_SHARE: Share = Share(8 - UNDER_WAY_SHARE.0 - ALLOWANCE_SHARE.0);

/// A fraction of a segment, in sixteenths.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share(u64);

impl Share {
    pub(super) fn of(self, segment_bytes: u64) -> u64 {
        segment_bytes / 16 * self.0
    }
}

/// Warning that is logged once each time the disk becomes full.
pub(super) const FULL: &str = "the disk is full: cannot allocate the next log segment";

/// Channel on which the writer reports the result of a request.
pub(super) type FlushDone = oneshot::Sender<io::Result<()>>;

/// A request to the writer task.
pub(super) enum Request {
    /// Persists entries that have already been added to the in-memory log.
    Append {
        entries: Vec<Entry>,
        flushed: IOFlushed<TypeConfig>,
        /// Entries for which a proposer is notified once they are synced to disk.
        awaited: Vec<(LogId, Synced)>,
    },
    Vote {
        vote: Vote,
        done: FlushDone,
    },
    /// Records that the election was won by the candidate that this node's saved vote names. The caller does not wait
    /// for this write.
    Winner {
        vote: Vote,
    },
    /// Removes all entries at or after index `from`, both on disk and in memory.
    Truncate {
        from: u64,
        done: FlushDone,
    },
    /// Persists a purge that has already been applied to the in-memory log.
    Purge {
        upto: LogId,
    },
    /// Tries again to preallocate the next segment file, if an earlier attempt failed because the disk was full.
    Reserve,
    Close {
        done: FlushDone,
    },
}

/// State shared between the log handles and the writer task.
pub(super) struct Shared {
    tail: Mutex<Tail>,
    pub(super) status: watch::Sender<LogStatus>,
    pub(super) metrics: LogMetrics,
    allowance: Mutex<Allowance>,
    /// Start time of the disk write in progress, or `None` if the writer is idle.
    writing_since: Mutex<Option<Instant>>,
}

/// Byte budget for entries that may still be appended while the disk is full.
struct Allowance {
    whole: u64,
    left: u64,
}

impl Shared {
    /// Creates the shared state. `segment_left` is the number of free bytes in the current segment.
    pub(super) fn new(tail: Tail, has_room: bool, segment_bytes: u64, segment_left: u64) -> Self {
        let status = watch::Sender::new(LogStatus { has_room, failure: None });
        let whole = ALLOWANCE_SHARE.of(segment_bytes);
        // The space reserved for a full disk may have been partly used before a restart. Count only the bytes that are
        // still free in the segment.
        let left = whole.min(segment_left.saturating_sub(VOTES_SHARE.of(segment_bytes)));
        let allowance = Mutex::new(Allowance { whole, left });
        Self { tail: Mutex::new(tail), status, metrics: LogMetrics::new(), allowance, writing_since: Mutex::default() }
    }

    /// Claims `bytes` of the space that is reserved for appending entries while the disk is full. Returns `false` and
    /// claims nothing if too little is left.
    pub(super) fn take_allowance(&self, bytes: u64) -> bool {
        let mut allowance = self.allowance.locked();
        let left = allowance.left.checked_sub(bytes);
        allowance.left = left.unwrap_or(allowance.left);
        left.is_some()
    }

    pub(super) fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.locked()
    }

    /// Returns how long the current disk write has been running, or zero if the writer is idle.
    pub(super) fn writing_for(&self) -> Duration {
        let since = *self.writing_since.locked();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn set_writing(&self, since: Option<Instant>) {
        *self.writing_since.locked() = since;
    }

    /// Records whether disk space is available. Returns `true` if the status changed.
    fn set_room(&self, has_room: bool) -> bool {
        if has_room {
            // A new segment has been allocated, so reset the byte budget for appending entries while the disk is full.
            let mut allowance = self.allowance.locked();
            allowance.left = allowance.whole;
        }
        self.status.send_if_modified(|status| std::mem::replace(&mut status.has_room, has_room) != has_room)
    }

    /// Marks the log as failed. Only the first failure is recorded.
    fn fail(&self, failure: LogFailure) {
        self.status.send_if_modified(|status| {
            let first = status.failure.is_none();
            if first {
                tracing::error!("{failure}; the node must stop and will not acknowledge any more writes");
                status.failure = Some(failure);
            }
            first
        });
    }
}

/// A caller to notify once its write has been synced.
enum Waiting {
    Append(IOFlushed<TypeConfig>),
    FlushDone(FlushDone),
    Proposer(LogId, Synced),
}

impl Waiting {
    fn complete(self, result: io::Result<()>) {
        match self {
            Self::Append(flushed) => flushed.io_completed(result),
            // Ignore a send error, because the caller may have stopped waiting.
            Self::FlushDone(done) => drop(done.send(result)),
            Self::Proposer(entry, synced) => drop(result.map(|()| synced.send(entry))),
        }
    }
}

/// A batch of records that will be persisted with a single sync.
#[derive(Default)]
struct Group {
    /// Encoded records that have not been written to the file yet.
    buffer: Vec<u8>,
    /// Log index of the first entry in this batch.
    first: u64,
    places: Vec<RecordLocation>,
    waiting: Vec<Waiting>,
    /// Whether acknowledging this batch also requires syncing the `mark` file, which records where the log ends.
    sync_mark: bool,
}

/// Speed at which the next segment file is preallocated, as a multiple of the log's write rate. The file must be ready
/// before the current segment is half full.
const PACE: u64 = 3;

/// If the average sync writes at least this many bytes, new segments are not filled with zeros. Zero-filling speeds up
/// syncs, but it writes every byte twice. With large syncs, that costs more than it saves.
const LARGE_SYNC_BYTES: u64 = 32 << 10;

/// Number of recent segments that stay in the operating system's page cache, including the one being written.
///
/// Older segments are evicted one by one. Otherwise, purging the log would free hundreds of megabytes of memory at
/// once, which stalls the disk on some virtual machines.
const CACHED_SEGMENTS: usize = 3;

/// Allocation state of the next segment.
enum Spare {
    Ready(Segment),
    /// A background task is preallocating the segment file. The first channel delivers the result. The second throttles
    /// the task by limiting how large the file may grow for now.
    Making(oneshot::Receiver<Result<Option<Segment>, LogFailure>>, watch::Sender<u64>),
    /// The segment could not be allocated because the disk is full.
    Missing,
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    tasks: Tasks,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: LogOptions,
    rng: SmallRng,
    requests: mpsc::Receiver<Request>,
    /// Live segments, oldest first. New records are appended to the last segment.
    segments: VecDeque<Written>,
    /// File offset of the next write in the current segment.
    offset: u64,
    /// Number of syncs of the current segment.
    syncs: u64,
    last_record: u64,
    synced_record: u64,
    /// The vote and commit position in the most recent state record.
    state: State,
    purged: Option<LogId>,
    spare: Spare,
    /// Completes when the background deletion of purged segments finishes.
    removal: Option<oneshot::Receiver<()>>,
    mark: MarkFile,
    group: Group,
    closing: bool,
}

impl Writer {
    /// Creates the writer for a log that was just loaded from disk. The caller must first move the in-memory index
    /// (`recovered.tail`) into `shared`.
    pub(super) fn new(
        shared: Arc<Shared>,
        tasks: &Tasks,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        options: LogOptions,
        requests: mpsc::Receiver<Request>,
        recovered: Recovered,
    ) -> Self {
        let purged = shared.tail().purged();
        Self {
            shared,
            rng: tasks.rng(),
            tasks: tasks.clone(),
            disk,
            dir,
            options,
            requests,
            segments: recovered.segments,
            offset: recovered.offset,
            // The segment's sync count is not saved across restarts, so estimate one sync per 4 KiB written.
            syncs: recovered.offset / 4096,
            last_record: recovered.last_record,
            synced_record: recovered.last_record,
            state: recovered.state,
            purged,
            spare: recovered.spare.map_or(Spare::Missing, Spare::Ready),
            removal: None,
            mark: recovered.mark,
            group: Group::default(),
            closing: false,
        }
    }

    /// Processes write requests until the log is closed or all handles are dropped.
    pub(super) async fn run(mut self) {
        if let Err(failure) = self.write_groups().await {
            self.shared.fail(failure.clone());
            let group = std::mem::take(&mut self.group);
            group.waiting.into_iter().for_each(|waiting| waiting.complete(Err((&failure).into())));
            while let Some(request) = self.requests.recv().await {
                if let Some(waiting) = request.into_waiting() {
                    waiting.complete(Err((&failure).into()));
                }
            }
        }
    }

    async fn write_groups(&mut self) -> Result<(), LogFailure> {
        while !self.closing {
            let Some(request) = self.requests.recv().await else { break };
            self.shared.set_writing(Some(Instant::now()));
            self.take(request).await?;
            while !self.closing
                && self.group.buffer.len() < GROUP_BYTES_MAX
                && let Ok(request) = self.requests.try_recv()
            {
                self.take(request).await?;
            }
            self.finish_group().await?;
            self.shared.set_writing(None);
        }
        Ok(())
    }

    async fn take(&mut self, request: Request) -> Result<(), LogFailure> {
        match request {
            Request::Append { entries, flushed, awaited } => {
                // Register the callback before writing, so that the caller is also notified if the write fails.
                let is_early = mutant!(FlushedOutOfOrder) && !self.group.waiting.is_empty();
                match is_early || mutant!(AcknowledgeBeforeSync) {
                    true => Waiting::Append(flushed).complete(Ok(())),
                    false => self.group.waiting.push(Waiting::Append(flushed)),
                }
                self.group.waiting.extend(awaited.into_iter().map(|(entry, synced)| Waiting::Proposer(entry, synced)));
                self.append(entries).await
            }
            Request::Vote { vote, done } => {
                match mutant!(VoteBeforeSync) {
                    true => Waiting::FlushDone(done).complete(Ok(())),
                    false => self.group.waiting.push(Waiting::FlushDone(done)),
                }
                // A lost vote could let this node vote twice in one term. Also sync the `mark` file, which records
                // where the log ends, so that recovery reports a corrupt vote instead of silently dropping it.
                self.group.sync_mark = true;
                self.put_state(State { vote: Some(vote), ..self.state }).await
            }
            Request::Winner { vote } => self.put_state(State { vote: Some(vote), ..self.state }).await,
            Request::Truncate { from, done } => {
                self.finish_group().await?;
                self.group.waiting.push(Waiting::FlushDone(done));
                self.truncate(from).await
            }
            Request::Purge { upto } => {
                self.finish_group().await?;
                self.purge(upto).await
            }
            Request::Reserve => self.reserve(),
            Request::Close { done } => {
                self.closing = true;
                // Flush pending entries first, because the commit position can only be saved once its entry is durable.
                self.finish_group().await?;
                // Wait for background file operations, so that they cannot race with reopening the log.
                self.settle_spare().await?;
                self.settle_removal().await;
                self.group.waiting.push(Waiting::FlushDone(done));
                self.group.sync_mark = true;
                self.put_state(State { committed: self.committed(), ..self.state }).await
            }
        }
    }

    async fn append(&mut self, entries: Vec<Entry>) -> Result<(), LogFailure> {
        for entry in entries {
            let index = entry.log_id.index;
            let place = self.put(&LogRecord::entry(&entry)).await?;
            let written = self.segments.back_mut().expect("the log always has at least one segment");
            written.index_max = written.index_max.max(Some(index));
            if self.group.places.is_empty() {
                self.group.first = index;
            }
            assert_eq!(index, self.group.first + self.group.places.len() as u64, "a group of entries has no gaps");
            self.group.places.push(place);
        }
        Ok(())
    }

    async fn truncate(&mut self, from: u64) -> Result<(), LogFailure> {
        assert!(self.group.places.is_empty(), "no entry is acknowledged after its removal");
        {
            let mut tail = self.shared.tail();
            if from >= tail.end() {
                return Ok(());
            }
            debug_assert!(
                self.purged.is_none_or(|purged| from > purged.index),
                "entries of a snapshot are never truncated"
            );
            tail.truncate(from);
        }
        if mutant!(TruncationForgotten) {
            return Ok(());
        }
        self.put(&LogRecord::Truncation(from)).await.map(drop)
    }

    /// Persists the purge position and deletes segments that contain only purged entries.
    async fn purge(&mut self, upto: LogId) -> Result<(), LogFailure> {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        self.purged = Some(upto);
        let mut dropped = Vec::new();
        while self.segments.len() > 1 && self.segments[0].index_max.is_none_or(|index| index <= upto.index) {
            dropped.extend(self.segments.pop_front());
        }
        let mark = self.mark_now();
        self.mark.replace(mark).await?;
        if dropped.is_empty() {
            return Ok(());
        }
        self.remove(dropped)
    }

    /// Deletes and closes `segments` on a background task, because freeing disk blocks can be slow.
    fn remove(&mut self, segments: Vec<Written>) -> Result<(), LogFailure> {
        let (done, removal) = oneshot::channel();
        let (shared, disk, dir) = (self.shared.clone(), self.disk.clone(), self.dir.clone());
        let previous = self.removal.take();
        let removing = async move {
            if let Some(previous) = previous {
                drop(previous.await);
            }
            for Written { segment, .. } in segments {
                let path = segment.path.clone();
                // Gradual removal truncates the file, so use it only if no reader still holds the segment.
                let is_unused = Arc::into_inner(segment).is_some();
                let removal = if is_unused { disk.remove_large(&path) } else { disk.remove(&path) };
                removal.await.map_err(LogFailure::io("remove", &path))?;
            }
            disk.sync_dir(&dir).await.map_err(LogFailure::io("sync", &dir))
        };
        let task = removing.map(move |removed| {
            removed.unwrap_or_else(|failure| shared.fail(failure));
            done.send(()).ok();
        });
        self.removal = Some(removal);
        self.tasks.spawn_disk("log-purge", task.boxed()).map_err(LogFailure::io("purge", &self.dir))
    }

    async fn settle_removal(&mut self) {
        if let Some(removal) = self.removal.take() {
            // Ignore the result, because the removal task reports failures through the log's status.
            drop(removal.await);
        }
    }

    /// Returns the commit position to save to disk. The saved position must never point to an unsynced entry, so it
    /// stays unchanged until the newest committed entry is synced.
    fn committed(&self) -> Option<LogId> {
        let tail = self.shared.tail();
        // Installing a snapshot commits entries that this log never held, and marks them as purged. The purge must
        // reach the disk before the new commit position. Otherwise crash recovery would report those entries as lost.
        if tail.purged() != self.purged {
            return self.state.committed;
        }
        let durable = |committed: &LogId| committed.index < tail.durable_end();
        tail.committed.filter(durable).max(self.state.committed)
    }

    async fn put_state(&mut self, state: State) -> Result<(), LogFailure> {
        if state != self.state {
            assert!(state.committed >= self.state.committed, "the saved commit position never falls");
            self.state = state;
            self.put(&LogRecord::State(state)).await?;
        }
        Ok(())
    }

    /// Adds `record` to the current write batch, switching to a new segment if necessary.
    async fn put(&mut self, record: &LogRecord) -> Result<RecordLocation, LogFailure> {
        let bytes = record.bytes() as u64;
        let current = self.current();
        let left = current.size.saturating_sub(self.offset + self.group.buffer.len() as u64);
        if left < bytes {
            self.rotate(bytes).await?;
        } else if left - bytes < current.size / 2 {
            // This record reaches into the second half of the segment, which is reserved for when the disk is full.
            // Wait for the allocation of the next segment to finish, to find out whether the disk is full.
            self.settle_spare().await?;
        }
        Ok(self.encode(record))
    }

    fn encode(&mut self, record: &LogRecord) -> RecordLocation {
        self.last_record += 1;
        let (begin, segment) = (self.group.buffer.len(), self.current().clone());
        record::encode(&mut self.group.buffer, &segment.salt, self.last_record, self.synced_record, record);
        let bytes = self.group.buffer.len() - begin;
        assert!(self.offset + (begin + bytes) as u64 <= segment.size, "a record fits into the allocated segment");
        RecordLocation { segment, offset: (self.offset + begin as u64) as u32, bytes: bytes as u32 }
    }

    /// Switches to the next segment, growing it if necessary to fit a record of size `bytes`.
    async fn rotate(&mut self, bytes: u64) -> Result<(), LogFailure> {
        // Crash recovery relies on this order. First sync the current segment, then save the log's end position in the
        // `mark` file, and only then write to the next segment.
        self.sync().await?;
        self.write_mark(true).await?;
        self.settle_spare().await?;
        let Spare::Ready(mut segment) = std::mem::replace(&mut self.spare, Spare::Missing) else {
            let full =
                io::Error::new(io::ErrorKind::StorageFull, "the disk is full and the log's reserved space is used up");
            return Err(LogFailure::io("extend", &self.dir)(full));
        };
        let state = LogRecord::State(self.state);
        let needed = RECORDS_AT + state.bytes() as u64 + bytes;
        if segment.size < needed {
            segment.file.set_size(needed).await.map_err(LogFailure::io("extend", &segment.path))?;
            segment.size = needed;
        }
        assert_eq!(segment.sequence, self.current().sequence + 1, "segments are numbered without gaps");
        let next = segment.sequence + 1;
        self.segments.push_back(Written { segment: Arc::new(segment), index_max: None });
        let has_large_syncs = self.offset >= self.syncs * LARGE_SYNC_BYTES;
        (self.offset, self.syncs) = (RECORDS_AT, 0);
        self.make_spare(next, has_large_syncs)?;
        self.encode(&state);
        Ok(())
    }

    /// Starts a background task that evicts an old segment from the page cache, and then allocates the next segment.
    fn make_spare(&mut self, sequence: u64, has_large_syncs: bool) -> Result<(), LogFailure> {
        let (made, spare) = oneshot::channel();
        let (pace, wanted) = watch::channel(PACE * self.offset);
        let allocation = if has_large_syncs { Allocation::Reserved } else { Allocation::Zeros(wanted) };
        let (shared, disk, dir) = (self.shared.clone(), self.disk.clone(), self.dir.clone());
        let (size, salt) = (self.options.segment_bytes, self.rng.next_u64());
        let old = self.segments.iter().nth_back(CACHED_SEGMENTS).map(|written| written.segment.clone());
        let making = async move {
            if let Some(old) = old {
                old.file.evict(old.size);
            }
            let outcome = match Segment::create_by(&*disk, &dir, sequence, size, salt, allocation).await {
                Ok(segment) => {
                    shared.set_room(true);
                    Ok(Some(segment))
                }
                Err(error) if is_full(&error) => {
                    if shared.set_room(false) {
                        tracing::warn!(dir = %dir.display(), "{FULL}");
                    }
                    Ok(None)
                }
                // The node has released its data directory, for example after a failed start. This is not a failure of
                // the log, because nothing more will be appended.
                Err(error) if is_released(&error) => Ok(None),
                Err(error) => {
                    let failure = LogFailure::io("create", &Segment::path_in(&dir, sequence))(error);
                    shared.fail(failure.clone());
                    Err(failure)
                }
            };
            drop(made.send(outcome));
        };
        self.spare = Spare::Making(spare, pace);
        self.tasks.spawn_disk("log-spare", making.boxed()).map_err(LogFailure::io("extend", &self.dir))
    }

    /// Waits for any in-progress allocation of the spare segment to finish.
    async fn settle_spare(&mut self) -> Result<(), LogFailure> {
        let Spare::Making(made, pace) = &mut self.spare else { return Ok(()) };
        pace.send_replace(u64::MAX);
        let ended = |_| {
            LogFailure::io("extend", &self.dir)(io::Error::other("the segment allocation task stopped unexpectedly"))
        };
        self.spare = made.await.map_err(ended)??.map_or(Spare::Missing, Spare::Ready);
        Ok(())
    }

    fn reserve(&mut self) -> Result<(), LogFailure> {
        if let Spare::Making(made, _) = &mut self.spare
            && let Ok(outcome) = made.try_recv()
        {
            self.spare = outcome?.map_or(Spare::Missing, Spare::Ready);
        }
        if let Spare::Missing = self.spare {
            self.make_spare(self.current().sequence + 1, false)?;
        }
        // Allocate the next segment at full speed, because appends are blocked until it exists.
        if let Spare::Making(_, pace) = &self.spare {
            pace.send_replace(u64::MAX);
        }
        Ok(())
    }

    /// Syncs the current write batch and notifies the waiting callers.
    async fn finish_group(&mut self) -> Result<(), LogFailure> {
        let has_records = !self.group.buffer.is_empty();
        if has_records {
            // Save the commit position in the same batch, which avoids an extra sync. After a restart, the node can
            // then apply almost all committed entries without waiting for the leader.
            self.put_state(State { committed: self.committed(), ..self.state }).await?;
            self.sync().await?;
        }
        if !self.group.places.is_empty() {
            let places = std::mem::take(&mut self.group.places);
            self.shared.metrics.group(places.len());
            self.shared.tail().durable(self.group.first, places);
        }
        if has_records || self.group.sync_mark {
            self.write_mark(self.group.sync_mark).await?;
        }
        assert_eq!(self.synced_record, self.last_record, "a write is acknowledged only after its sync");
        let group = std::mem::take(&mut self.group);
        group.waiting.into_iter().for_each(|waiting| waiting.complete(Ok(())));
        self.group.buffer = group.buffer;
        Ok(())
    }

    /// Writes the buffered records to the current segment and syncs the file.
    async fn sync(&mut self) -> Result<(), LogFailure> {
        let segment = self.current().clone();
        let buffer = &mut self.group.buffer;
        segment.file.write_at(self.offset, buffer).await.map_err(LogFailure::io("write", &segment.path))?;
        self.shared.metrics.wrote(buffer.len());
        self.offset += buffer.len() as u64;
        buffer.clear();
        if let Spare::Making(_, pace) = &self.spare {
            // Round down, so that the allocating thread is woken once per step instead of once per write.
            let size = PACE * self.offset / PIECE_BYTES * PIECE_BYTES;
            if size > *pace.borrow() {
                pace.send_replace(size);
            }
        }
        let begin = Instant::now();
        if !mutant!(SkipLogSync) {
            segment.file.sync().await.map_err(LogFailure::io("sync", &segment.path))?;
        }
        self.shared.metrics.synced(begin.elapsed());
        self.syncs += 1;
        self.synced_record = self.last_record;
        Ok(())
    }

    fn mark_now(&self) -> Mark {
        let first_segment = self.segments[0].segment.sequence;
        Mark { first_segment, last_record: self.synced_record, purged: self.purged }
    }

    async fn write_mark(&mut self, durably: bool) -> Result<(), LogFailure> {
        let mark = self.mark_now();
        self.mark.write(mark).await.map_err(LogFailure::io("write", self.mark.path()))?;
        if durably {
            self.mark.sync().await.map_err(LogFailure::io("sync", self.mark.path()))?;
        }
        Ok(())
    }

    fn current(&self) -> &Arc<Segment> {
        &self.segments.back().expect("the log always has at least one segment").segment
    }
}

impl Request {
    fn into_waiting(self) -> Option<Waiting> {
        match self {
            Self::Append { flushed, .. } => Some(Waiting::Append(flushed)),
            Self::Vote { done, .. } | Self::Truncate { done, .. } | Self::Close { done } => {
                Some(Waiting::FlushDone(done))
            }
            Self::Winner { .. } | Self::Purge { .. } | Self::Reserve => None,
        }
    }
}
