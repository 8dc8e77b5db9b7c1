//! Batches requests for the read index, which is the log index that a linearizable read must wait for.
//!
//! A round is one read index request, shared by a batch of reads. A read cannot join a round that has already started,
//! because the result could miss a recent write. Reads that arrive during a round share the next one.
//!
//! If the nodes are close to each other, a round starts only after the previous one has ended. That keeps batches
//! large. If they are far apart, rounds overlap, because waiting would cost a read a second network round trip.

use std::future::Future;
use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::first_done;
use mokv_proto::internal::LogId;
use mokv_raft::ReadIndexError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// Maximum number of reads queued for a read index. When the queue is full, callers wait for a free slot until their
/// deadline.
const QUEUE_MAX: usize = 64 * 1024;

/// If the round-trip time exceeds this, a read index request may start before the previous one has finished.
const DISTANT: Duration = Duration::from_micros(750);

/// Maximum number of read index requests that may start within one network round-trip time.
const ROUNDS_PER_TRIP: u32 = 16;

/// Minimum time between the starts of two overlapping read index requests.
const GAP_MIN: Duration = Duration::from_micros(250);

/// Maximum number of read index requests in flight. It is reached only if responses stop arriving.
const ROUNDS_MAX: usize = 32;

/// Length of one measurement window for the round-trip time. The fastest read index request in the last two windows
/// serves as the estimate.
const PERIOD: Duration = Duration::from_secs(2);

/// Whether a read index request (a round) may start before the previous one has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// One round at a time.
    Never,
    /// Read index requests may overlap, but only if the round-trip time between the nodes is long.
    IfDistant,
}

/// Decides when the next round may start.
struct Pace {
    overlap: Overlap,
    last_began: Instant,
    period_began: Instant,
    /// Duration of the fastest read index request in the current and in the previous `PERIOD`.
    shortest: [Option<Duration>; 2],
}

impl Pace {
    fn new(overlap: Overlap, now: Instant) -> Self {
        Self { overlap, last_began: now, period_began: now, shortest: [None; 2] }
    }

    fn note_round(&mut self, began: Instant, now: Instant) {
        if now - self.period_began >= PERIOD {
            (self.period_began, self.shortest) = (now, [None, self.shortest[0]]);
        }
        self.shortest[0] = Some(self.shortest[0].map_or(now - began, |shortest| shortest.min(now - began)));
    }

    /// Returns when the next read index request may start, or `None` if a running request must finish first.
    /// `in_flight` is the number of running requests.
    fn next_start(&self, in_flight: usize) -> Option<Instant> {
        if in_flight == 0 {
            return Some(self.last_began);
        }
        let round_trip = self.shortest.into_iter().flatten().min()?;
        let overlaps = self.overlap == Overlap::IfDistant && round_trip > DISTANT && in_flight < ROUNDS_MAX;
        overlaps.then(|| self.last_began + GAP_MIN.max(round_trip / ROUNDS_PER_TRIP))
    }
}

type ReadIndexResult<T> = Result<T, ReadIndexError>;

/// Lets concurrent reads share one read index request. Cheap to clone. The background task exits when the last clone is
/// dropped.
#[derive(Debug)]
pub struct ReadIndexBatcher<T = LogId> {
    queue: mpsc::Sender<oneshot::Sender<ReadIndexResult<T>>>,
}

impl<T> Clone for ReadIndexBatcher<T> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone() }
    }
}

impl<T: Clone + Send + 'static> ReadIndexBatcher<T> {
    /// Spawns the batching task, which calls `round` to fetch one read index for each batch of reads.
    pub fn start<F, R>(tasks: &Tasks, overlap: Overlap, round: F) -> Self
    where
        F: Fn() -> R + Send + 'static,
        R: Future<Output = ReadIndexResult<T>> + Send + 'static,
    {
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        tasks.spawn(run(overlap, round, waiting));
        Self { queue }
    }

    /// Returns a log index that covers every write acknowledged before this call.
    ///
    /// # Errors
    ///
    /// See [`ReadIndexError`].
    pub async fn read_index(&self) -> ReadIndexResult<T> {
        let (reply, answer) = oneshot::channel();
        if self.queue.send(reply).await.is_err() {
            return Err(ReadIndexError::NotLeader);
        }
        answer.await.unwrap_or(Err(ReadIndexError::NotLeader))
    }
}

async fn run<T, F, R>(overlap: Overlap, round: F, mut queue: mpsc::Receiver<oneshot::Sender<ReadIndexResult<T>>>)
where
    T: Clone,
    F: Fn() -> R,
    R: Future<Output = ReadIndexResult<T>>,
{
    let mut pace = Pace::new(overlap, Instant::now());
    let mut waiting: Vec<oneshot::Sender<_>> = Vec::new();
    let mut rounds = Vec::new();
    loop {
        let (next_start, now) = (pace.next_start(rounds.len()), Instant::now());
        if !waiting.is_empty() && next_start.is_some_and(|start| start <= now) {
            let mut readers = std::mem::take(&mut waiting);
            readers.retain(|reader| !reader.is_closed());
            if !readers.is_empty() {
                pace.last_began = now;
                let answer = round();
                rounds.push(Box::pin(async move { (answer.await, readers, now) }));
                let rounds_max = if overlap == Overlap::Never { 1 } else { ROUNDS_MAX };
                debug_assert!(rounds.len() <= rounds_max, "the rounds in flight are limited");
            }
            continue;
        }
        let room = if next_start.is_some() { QUEUE_MAX - waiting.len() } else { 0 };
        let is_paced = next_start.is_some() && !waiting.is_empty();
        tokio::select! {
            biased;
            (answer, mut readers, began) = first_done(&mut rounds) => {
                if answer.is_ok() {
                    pace.note_round(began, Instant::now());
                }
                if mutant!(ReadJoinsRunningRound) {
                    readers.extend(std::iter::from_fn(|| queue.try_recv().ok()));
                    readers.extend(rounds.is_empty().then(|| waiting.drain(..)).into_iter().flatten());
                }
                readers.into_iter().for_each(|reader| drop(reader.send(answer.clone())));
            }
            received = queue.recv_many(&mut waiting, room), if room > 0 => if received == 0 { return },
            () = async { sleep_until(next_start.unwrap_or(now)).await }, if is_paced => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use mokv_base::environment::runtime::DiskTasks;
    use tokio::sync::Semaphore;

    use super::*;

    /// To be linearizable, a read must use a read index that was requested after the read started.
    #[tokio::test]
    async fn a_read_never_uses_a_round_that_began_before_it() {
        let tasks = Tasks::new(1, DiskTasks::Inline);
        let rounds = Arc::new(AtomicU64::new(0));
        let finish = Arc::new(Semaphore::new(0));
        let gate = ReadIndexBatcher::start(&tasks, Overlap::IfDistant, {
            let (rounds, finish) = (rounds.clone(), finish.clone());
            move || {
                let index = rounds.fetch_add(1, Ordering::SeqCst) + 1;
                let finish = finish.clone();
                async move {
                    finish.acquire().await.expect("open").forget();
                    Ok(LogId { term: 1, index })
                }
            }
        });
        let ask = || {
            let gate = gate.clone();
            tasks.spawn(async move { gate.read_index().await.expect("index").index })
        };

        let first = ask();
        while rounds.load(Ordering::SeqCst) < 1 {
            tokio::task::yield_now().await;
        }
        let meanwhile = [ask(), ask(), ask()];
        tokio::task::yield_now().await;
        finish.add_permits(1);
        assert_eq!(first.await.expect("first"), 1);
        finish.add_permits(1);
        for read in meanwhile {
            assert_eq!(read.await.expect("meanwhile"), 2);
        }
        assert_eq!(rounds.load(Ordering::SeqCst), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_wait_for_one_round_trip_if_rounds_overlap() {
        const TRIP: Duration = Duration::from_millis(32);
        let tasks = Tasks::new(1, DiskTasks::Inline);
        for (overlap, slowest) in [(Overlap::IfDistant, TRIP + TRIP / 32), (Overlap::Never, 2 * TRIP - TRIP / 32)] {
            let batcher = ReadIndexBatcher::start(&tasks, overlap, || async {
                let began = Instant::now();
                tokio::time::sleep(TRIP).await;
                Ok(began)
            });
            batcher.read_index().await.expect("the first round measures the distance");
            let read = async |number: u32| {
                tokio::time::sleep(TRIP / 32 * number).await;
                let began = Instant::now();
                assert!(batcher.read_index().await.expect("a round") >= began, "the round began before the read");
                began.elapsed()
            };
            let took = futures_util::future::join_all((0..30).map(read)).await;
            assert_eq!(took.into_iter().max(), Some(slowest));
        }
    }
}
