//! Batches requests for the read index, which is the log index that a linearizable read must wait for.
//!
//! Only one request, called a round, is in flight at a time. On a follower, a round is one RPC to the leader.
//!
//! A read cannot join a round that has already started, because the result could miss a recent write. Reads that arrive
//! during a round wait and share the next one.

use std::future::Future;

use mokv_proto::internal::LogId;
use tokio::sync::{mpsc, oneshot};

use crate::environment::mutants::mutant;
use crate::environment::runtime::Tasks;
use crate::raft::ReadIndexError;

/// Maximum number of reads queued for a read index. When the queue is full, callers wait for a free slot until their
/// deadline.
const QUEUE_MAX: usize = 64 * 1024;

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
    pub fn start<F, R>(tasks: &Tasks, round: F) -> Self
    where
        F: Fn() -> R + Send + 'static,
        R: Future<Output = ReadIndexResult<T>> + Send + 'static,
    {
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        tasks.spawn(run(round, waiting));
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

async fn run<T, F, R>(round: F, mut queue: mpsc::Receiver<oneshot::Sender<ReadIndexResult<T>>>)
where
    T: Clone,
    F: Fn() -> R,
    R: Future<Output = ReadIndexResult<T>>,
{
    let mut readers = Vec::new();
    while queue.recv_many(&mut readers, QUEUE_MAX).await > 0 {
        readers.retain(|reader| !reader.is_closed());
        if readers.is_empty() {
            continue;
        }
        let answer = round().await;
        if mutant!(ReadJoinsRunningRound) {
            while let Ok(reader) = queue.try_recv() {
                readers.push(reader);
            }
        }
        for reader in readers.drain(..) {
            drop(reader.send(answer.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::sync::Semaphore;

    use super::*;
    use crate::environment::runtime::DiskTasks;

    /// To be linearizable, a read must use a read index that was requested after the read started.
    #[tokio::test]
    async fn a_read_never_uses_a_round_that_began_before_it() {
        let tasks = Tasks::new(1, DiskTasks::Inline);
        let rounds = Arc::new(AtomicU64::new(0));
        let finish = Arc::new(Semaphore::new(0));
        let gate = ReadIndexBatcher::start(&tasks, {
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
}
