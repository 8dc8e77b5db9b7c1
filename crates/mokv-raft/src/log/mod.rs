//! On-disk storage for the Raft log, the vote and the commit position.
//!
//! The log directory contains segment files (see `record`) and a small file with the log's known bounds (see `mark`).
//! The log guarantees that:
//!
//! - Acknowledged writes survive a crash or power loss.
//! - Unacknowledged writes may be lost, but are never reordered.
//! - A log that has lost acknowledged data fails to open and is not repaired (see `recovery`).
//!
//! The caller interprets entries, decides when to snapshot and purge, and rejects requests while the disk is full.
//!
//! Entries, truncations, votes and commit positions are all appended to a single sequence of records. One sync can
//! therefore persist any mix of requests, and recovery simply replays the sequence. Data that a reader or recovery may
//! still need is never overwritten.
//!
//! One task performs all writes (`writer`), and another reads entries that are no longer cached (`reader`). All
//! in-memory state is in `tail`, behind a briefly held lock.

use std::ops::{Bound, Range, RangeBounds};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures_util::{FutureExt, Stream, TryStreamExt, stream};
use mokv_base::environment::disk::Disk;
use mokv_base::environment::runtime::Tasks;
use mokv_store::ClusterTime;
use mokv_store::command::Batch;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::{mpsc, oneshot, watch};

use crate::term::election_window::ElectionWindow;
use crate::term::term_state::TermState;
use crate::types::{Entry, LogId, TypeConfig, Vote, log_id_to_proto};

mod awaited;
mod error;
mod mark;
mod metrics;
mod reader;
mod record;
mod recovery;
mod segment;
mod tail;
#[cfg(test)]
mod tests;
mod writer;

use awaited::AwaitedBatches;
pub use error::{LogError, LogFailure};
pub use metrics::LogMetrics;
use reader::ReadRequest;
#[cfg(fuzzing)]
pub use record::fuzz_record;
pub use tail::ENTRY_OVERHEAD_BYTES;
use tail::Tail;
use writer::{ALLOWANCE_SHARE, FlushDone, Request, Shared, UNDER_WAY_SHARE, Writer};

/// Capacity of the writer's request queue. Senders wait when it is full, but openraft rarely has this many requests in
/// flight.
const REQUESTS_MAX: usize = 4096;

/// Capacity of the queue of disk reads. Each peer typically has at most one read pending.
const READS_MAX: usize = 64;

/// Maximum number of bytes to read for one replication message or one replay batch. Large enough to amortize
/// per-message overhead, but small enough not to delay heartbeats.
const BATCH_BYTES_MAX: u64 = 1 << 20;

/// Minimum segment size in bytes. The segment header alone takes 512 bytes.
const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// Maximum segment size in bytes. The size is limited because recovery loads a whole segment into memory.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Configuration for the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogOptions {
    /// Size of each segment file in bytes, clamped to between 4 KiB and 1 GiB. A change only affects new segments.
    pub segment_bytes: u64,
    /// Maximum size of the entry cache in bytes. Entries that are not yet synced stay in memory regardless of this
    /// limit.
    pub cache_bytes_max: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 16 << 20, cache_bytes_max: 64 << 20 }
    }
}

/// The health of the log: whether it has disk space and whether it has failed.
#[derive(Debug, Clone)]
pub struct LogStatus {
    /// `false` if the disk is too full to allocate the next segment.
    ///
    /// While the disk is full, callers must reject proposals and append requests before they reach the log. See
    /// [`Log::reserve_bytes`] and [`Log::take_allowance`].
    pub has_room: bool,
    /// The fatal error that stopped the log, if any.
    pub failure: Option<LogFailure>,
}

/// Handle to a node's Raft log. Clones are cheap and refer to the same log.
#[derive(Clone)]
pub struct Log {
    reader: LogReader,
    requests: mpsc::Sender<Request>,
    reserve_bytes: u64,
    allowance_bytes: u64,
    awaited: AwaitedBatches,
    /// Learns of each vote and membership entry before it takes effect. Only openraft's handle has it.
    term_state: Option<TermState>,
    /// Notified when a vote is written. Set only in the handle that openraft uses.
    election_window: Option<ElectionWindow>,
}

/// Read-only handle to the Raft log. Cheap to clone.
#[derive(Clone)]
pub struct LogReader {
    shared: Arc<Shared>,
    reads: mpsc::Sender<ReadRequest>,
    batch_bytes_max: u64,
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tail = self.tail();
        f.debug_struct("Log").field("first", &tail.first()).field("last", &tail.last()).finish_non_exhaustive()
    }
}

impl Log {
    /// Returns whether a file with this name is part of a log.
    pub fn owns_file(name: &str) -> bool {
        name == mark::FILE_NAME || segment::Segment::sequence_of(name).is_some()
    }

    /// Opens the log in `dir`, creating an empty log if none exists.
    ///
    /// The caller must hold the data directory lock, because a log must not be opened twice.
    ///
    /// # Errors
    ///
    /// Fails if the log has lost data, uses a newer format, or hits an I/O error. The log is left unchanged, except
    /// that a torn final write may have been cleared. An existing log opens even if the disk is full (see
    /// [`LogStatus::has_room`]).
    pub async fn open(
        tasks: &Tasks,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        mut options: LogOptions,
    ) -> Result<Self, LogError> {
        options.segment_bytes = options.segment_bytes.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let recovery = {
            let (disk, dir, options, mut rng) = (disk.clone(), dir.clone(), options.clone(), tasks.rng());
            async move { Ok(recovery::recover(&*disk, &dir, &options, &mut rng).await) }
        };
        let mut recovered = tasks.run_disk("log-open", recovery).await.map_err(LogError::io("open", &dir))??;

        let tail = std::mem::replace(&mut recovered.tail, Tail::new(0));
        let current = &recovered.segments.back().expect("the log always has at least one segment").segment;
        let left = current.size.saturating_sub(recovered.offset);
        if recovered.spare.is_none() {
            tracing::warn!(dir = %dir.display(), "{}", writer::FULL);
        }
        let shared = Arc::new(Shared::new(tail, recovered.spare.is_some(), options.segment_bytes, left));
        let (requests, requested) = mpsc::channel(REQUESTS_MAX);
        let (reads, asked) = mpsc::channel(READS_MAX);
        let reserve_bytes = UNDER_WAY_SHARE.of(options.segment_bytes);
        let allowance_bytes = ALLOWANCE_SHARE.of(options.segment_bytes);
        // Keep each replication message small enough to fit in a follower's reserved disk space. This assumes that all
        // members use the same segment size.
        let batch_bytes_max = BATCH_BYTES_MAX.min(reserve_bytes / 2);
        let writer = Writer::new(shared.clone(), tasks, disk, dir.clone(), options, requested, recovered);
        tasks.spawn_disk("log", writer.run().boxed()).map_err(LogError::io("open", &dir))?;
        tasks.spawn_disk("log-read", reader::run(asked).boxed()).map_err(LogError::io("open", &dir))?;
        let reader = LogReader { shared, reads, batch_bytes_max };
        Ok(Self {
            reader,
            requests,
            reserve_bytes,
            allowance_bytes,
            awaited: AwaitedBatches::default(),
            term_state: None,
            election_window: None,
        })
    }

    /// Returns a handle that reports each vote and membership entry that it writes.
    pub(crate) fn reporting_to(&self, term_state: TermState, election_window: ElectionWindow) -> Self {
        Self { term_state: Some(term_state), election_window: Some(election_window), ..self.clone() }
    }

    /// Returns a channel that receives the ID of the entry with `batch` once it is synced. Call this before the entry is
    /// appended.
    pub(crate) fn when_synced(&self, batch: &Batch) -> oneshot::Receiver<LogId> {
        self.awaited.add(batch)
    }

    /// Subscribes to the log's status. The process should exit if the status reports a failure.
    pub fn status(&self) -> watch::Receiver<LogStatus> {
        self.reader.shared.status.subscribe()
    }

    /// Returns `false` if the disk is too full to allocate the next segment. See [`LogStatus::has_room`].
    pub fn has_room(&self) -> bool {
        self.reader.shared.status.borrow().has_room
    }

    /// Returns how long the current disk write has been running, or zero if idle. A large value indicates a stalled
    /// disk.
    pub fn writing_for(&self) -> Duration {
        self.reader.shared.writing_for()
    }

    /// Retries allocating the next segment in the background. The result is reported through [`LogStatus::has_room`].
    pub fn try_reserve(&self) {
        // This request is best effort. Drop it if the writer is busy and its queue is full.
        drop(self.requests.try_send(Request::Reserve));
    }

    /// Returns the number of bytes of unsynced entries that are guaranteed to fit if the disk fills up.
    ///
    /// Each entry counts as its payload size plus [`ENTRY_OVERHEAD_BYTES`]. If more is in flight when
    /// [`LogStatus::has_room`] becomes `false`, the log may fail and stop the process.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes
    }

    /// Returns `true` if the log contains the given entry (synced or not), or if `index` has already been purged.
    pub fn has(&self, term: u64, index: u64) -> bool {
        self.tail().has(term, index)
    }

    /// Claims `bytes` of the emergency space set aside for a new leader's entries. Returns `true` if the entries may be
    /// appended even though the disk is full.
    ///
    /// Compute `bytes` as described in [`Log::reserve_bytes`], plus one [`ENTRY_OVERHEAD_BYTES`] per append. The
    /// allowance is refilled when disk space becomes available.
    pub fn take_allowance(&self, bytes: u64) -> bool {
        self.reader.shared.take_allowance(bytes)
    }

    /// Returns the size of the emergency space before any of it is claimed. See [`Log::take_allowance`].
    pub(crate) fn allowance_bytes(&self) -> u64 {
        self.allowance_bytes
    }

    /// Returns the ID of the last entry, even if it is not yet synced. If the log is empty, returns the last purged ID.
    pub fn last(&self) -> Option<LogId> {
        self.tail().last()
    }

    /// Returns the highest index that has been synced to disk or purged.
    pub fn durable_index(&self) -> Option<u64> {
        self.tail().durable_end().checked_sub(1)
    }

    /// Returns the ID of the last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.tail().purged()
    }

    /// Returns the approximate timestamp of the oldest entry, or `None` if the log is empty.
    ///
    /// The result may be up to one second early. An entry without a timestamp inherits one from the preceding entries.
    pub fn oldest_time(&self) -> Option<ClusterTime> {
        self.tail().oldest_time()
    }

    /// Returns the approximate on-disk size, in bytes, of all entries after `index`.
    pub fn bytes_since(&self, index: u64) -> u64 {
        self.tail().bytes_since(index)
    }

    /// Returns an upper bound for the size of the append request that carries the entry after `index`.
    pub fn next_append_bytes(&self, index: u64) -> u64 {
        let tail = self.tail();
        let all = tail.bytes_since(index);
        let first = all - tail.bytes_since(index.saturating_add(1));
        all.min(BATCH_BYTES_MAX).max(first)
    }

    /// Returns the highest index that can be purged while retaining at least `bytes` of entries, or 0 if the log is too
    /// small.
    pub fn droppable_keeping(&self, bytes: u64) -> u64 {
        self.tail().droppable_keeping(bytes)
    }

    /// Returns the metrics collected since the log was opened.
    pub fn metrics(&self) -> &LogMetrics {
        &self.reader.shared.metrics
    }

    /// Syncs all pending writes and closes the log. Any later request fails.
    ///
    /// # Errors
    ///
    /// Returns an error if the log has failed or is already closed.
    pub async fn close(&self) -> io::Result<()> {
        self.ask(|done| Request::Close { done }).await
    }

    fn tail(&self) -> std::sync::MutexGuard<'_, Tail> {
        self.reader.shared.tail()
    }

    /// Sends a request to the writer task and waits for the result.
    async fn ask(&self, request: impl FnOnce(FlushDone) -> Request) -> io::Result<()> {
        let (done, outcome) = oneshot::channel();
        self.requests.send(request(done)).await.map_err(|_| self.ended())?;
        outcome.await.map_err(|_| self.ended())?
    }

    async fn write_vote(&self, vote: Vote) -> io::Result<()> {
        self.ask(|done| Request::Vote { vote, done }).await?;
        self.tail().vote = Some(vote);
        Ok(())
    }

    /// Returns the error to report after the writer task has stopped.
    fn ended(&self) -> io::Error {
        match &self.reader.shared.status.borrow().failure {
            Some(failure) => failure.into(),
            None => io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed"),
        }
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let tail = self.tail();
        Ok(LogState { last_purged_log_id: tail.purged(), last_log_id: tail.last() })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.reader.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        if let Some(term_state) = &self.term_state {
            term_state.enter(vote.leader_id.term);
        }
        let (saved, committed) = {
            let tail = self.tail();
            (tail.vote, tail.committed.as_ref().map(log_id_to_proto))
        };
        let Some(window) = &self.election_window else { return self.write_vote(vote).await };
        if let Some(saved) = saved.filter(|saved| saved.leader_id != vote.leader_id) {
            let (before, term) = (saved.leader_id.term, vote.leader_id.term);
            // A committed vote names the winner, whom this node need not have voted for.
            assert!(
                term > before || (term == before && vote.committed),
                "a node votes once in a term: {saved}, {vote}"
            );
        }
        window.begin_save(&vote, committed.map_or(0, |entry| entry.term));
        // This write only marks an already saved vote as the winning one. Losing that mark in a crash is harmless, so
        // do not wait for the sync. The mark still reaches the disk before the new leader's entries.
        if saved.is_some_and(|saved| saved.leader_id == vote.leader_id) {
            self.requests.send(Request::Winner { vote }).await.map_err(|_| self.ended())?;
            self.tail().vote = Some(vote);
        } else {
            self.write_vote(vote).await?;
        }
        window.end_save(&vote);
        Ok(())
    }

    /// Records the commit position in memory. A later write persists the position once the committed entry itself is
    /// durable.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.tail().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.tail().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let queue = self.requests.reserve().await.map_err(|_| self.ended())?;
        let change = entries.iter().rfind(|entry| matches!(entry.payload, EntryPayload::Membership(_)));
        if let (Some(change), Some(term_state)) = (change, &self.term_state) {
            term_state.begin_change(log_id_to_proto(&change.log_id));
        }
        let awaited = self.awaited.take(&entries);
        let mut tail = self.tail();
        for entry in &entries {
            tail.append(entry.clone()).map_err(io::Error::other)?;
        }
        // Unlock before waking the writer, which needs the lock right away. Entries still arrive in log order, because
        // only one task appends.
        drop(tail);
        queue.send(Request::Append { entries, flushed: callback, awaited });
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |last| last.index + 1);
        self.ask(|done| Request::Truncate { from, done }).await
    }

    /// Purges entries up to and including `upto`. Their segment files are deleted in the background.
    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let queue = self.requests.reserve().await.map_err(|_| self.ended())?;
        let mut tail = self.tail();
        tail.purge(upto);
        queue.send(Request::Purge { upto });
        Ok(())
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        self.read(indexes(&range), u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let entries = self.read(start..end, self.batch_bytes_max).await?;
        // Return nothing if the start of the range was purged concurrently, because openraft would otherwise send the
        // follower entries with a gap. On an empty result, openraft waits and eventually sends a snapshot.
        let is_whole = entries.first().is_some_and(|first| first.log_id.index == start);
        Ok(if is_whole { entries } else { Vec::new() })
    }

    /// Streams the entries in `range` lazily, so that replay after a restart does not load the whole log into memory.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let range = {
            let (range, tail) = (indexes(&range), self.shared.tail());
            range.start.max(tail.first())..range.end.min(tail.end())
        };
        let batches = stream::try_unfold((self.clone(), range), |(reader, range)| async move {
            if range.is_empty() {
                return Ok(None);
            }
            let batch = reader.read(range.clone(), BATCH_BYTES_MAX).await?;
            if batch.first().is_none_or(|entry| entry.log_id.index != range.start) {
                let error = format!("log entry {} was removed before it could be read", range.start);
                return Err(io::Error::other(error));
            }
            let rest = range.start + batch.len() as u64..range.end;
            Ok(Some((stream::iter(batch.into_iter().map(Ok)), (reader, rest))))
        });
        batches.try_flatten()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.tail().vote)
    }
}

impl LogReader {
    /// Reads the entries in `range`, up to a total of `bytes_max`. The first entry is returned even if it exceeds the
    /// limit.
    async fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let reading = self.shared.tail().read(range, bytes_max);
        if reading.on_disk.is_empty() {
            return Ok(reading.cached);
        }
        let ended = || io::Error::new(io::ErrorKind::BrokenPipe, "the log reader task has stopped");
        let (done, outcome) = oneshot::channel();
        let request = ReadRequest { entries: reading.on_disk, done };
        self.reads.send(request).await.map_err(|_| ended())?;
        let mut entries = outcome.await.map_err(|_| ended())??;
        entries.extend(reading.cached);
        Ok(entries)
    }
}

fn indexes(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}
