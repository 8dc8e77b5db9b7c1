//! Multiplexes the operations of concurrent callers over one stream to a node.
//!
//! Whenever the stream can accept a message, the queued operations are sent as one batch. Responses are batched too. If
//! an operation fails, the error indicates whether it was sent, so the caller can decide whether a retry is safe.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mokv_proto::api::kv_client::KvClient;
use mokv_proto::api::{PipelineError, PipelineOperation, PipelineRequest, PipelineResponse, PipelineResult};
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming};

use crate::duration::millis;
use crate::transport::cluster_channel::ClusterChannel;
use crate::transport::operation::{Answer, Operation};

/// Maximum number of operations in one batch.
const OPERATIONS_MAX: usize = 512;
/// Maximum size of a batch in bytes. Larger operations are sent as unary RPCs, because an oversized message would make
/// the server close the stream for all callers.
const MESSAGE_BYTES: usize = 256 << 10;
/// Maximum size in bytes of a transaction in a batch. A larger transaction could have too many operations or other
/// elements for the server, which would then close the stream.
const TXN_BYTES: usize = 8 << 10;
/// Maximum number of times to yield before sending a batch, so that other tasks can add operations to it.
const YIELDS_MAX: usize = 8;
/// Idle time after which the stream is closed to free server resources.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The reason why a pipelined operation received no response.
#[derive(Debug)]
pub(crate) enum Failed {
    /// The operation is too large for a batch, and was not sent.
    TooLarge,
    /// The stream could not be opened. The status determines whether the operation may have taken effect.
    NotOpened(Status),
    /// The stream ended before the operation was sent, so the operation had no effect. The status is `None` if the
    /// stream closed normally.
    NotSent(Option<Status>),
    /// The stream failed while the operation was in flight.
    Lost(Status),
    /// The deadline passed before the operation was sent, so it had no effect.
    LateUnsent,
    /// The operation was sent, but no response arrived before the deadline.
    Late,
}

/// Sends batches of operations to one node over a stream that is opened on demand.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    /// The send queue of the most recently opened stream. The stream may have closed since.
    queue: Mutex<Option<mpsc::UnboundedSender<Job>>>,
}

/// Tracks when the last response from a node was received.
#[derive(Debug, Clone)]
pub(crate) struct Heard(Arc<Mutex<Option<Instant>>>);

impl Heard {
    pub(crate) fn never() -> Self {
        Self(Arc::default())
    }

    pub(crate) fn now(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Returns `true` if the node has responded at least once.
    pub(crate) fn is_ever(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Returns `true` if the node has responded at or after `moment`.
    pub(crate) fn is_since(&self, moment: Instant) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|heard| heard >= moment)
    }

    /// Returns `true` if the node responded in the second half of the period from `began` to `until`, or later. An
    /// earlier response doesn't count, because the node may have hung since then.
    pub(crate) fn is_within(&self, began: Instant, until: Instant) -> bool {
        let halfway = began + until.saturating_duration_since(began) / 2;
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|heard| heard > halfway)
    }
}

#[derive(Debug)]
struct Job {
    operation: Operation,
    bytes: usize,
    deadline: Instant,
    stage: Arc<Stage>,
    reply: oneshot::Sender<Result<Answer, Failed>>,
}

/// The state of a queued operation. Transitions are atomic, so an operation is either sent or withdrawn by its caller,
/// but never both.
#[derive(Debug, Default)]
struct Stage(AtomicU8);

impl Stage {
    const QUEUED: u8 = 0;
    const SENT: u8 = 1;
    const WITHDRAWN: u8 = 2;

    /// Marks the operation as sent. Returns `false` if the caller has already withdrawn it.
    fn send(&self) -> bool {
        self.0.compare_exchange(Self::QUEUED, Self::SENT, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Marks the operation as withdrawn. Returns `false` if it has already been sent.
    fn withdraw(&self) -> bool {
        self.0.compare_exchange(Self::QUEUED, Self::WITHDRAWN, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl Pipeline {
    /// Queues an operation, opening a stream if necessary, and returns a future for the response.
    ///
    /// The operation is queued immediately, not on the first poll. This keeps the future small, because it doesn't have
    /// to store the operation.
    pub(crate) fn call(
        &self,
        kv: impl FnOnce() -> KvClient<ClusterChannel>,
        heard: &Heard,
        operation: Operation,
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer, Failed>> {
        let (reply, answer) = oneshot::channel();
        let stage = Arc::<Stage>::default();
        let bytes = operation.encoded_len();
        let bytes_max = if matches!(operation, Operation::Txn(_)) { TXN_BYTES } else { MESSAGE_BYTES };
        let is_too_large = bytes > bytes_max;
        if !is_too_large {
            self.hand_over(kv, heard, Job { operation, bytes, deadline, stage: stage.clone(), reply });
        }
        async move {
            if is_too_large {
                return Err(Failed::TooLarge);
            }
            match timeout_at(deadline, answer).await {
                Ok(Ok(answered)) => answered,
                // The stream task or its runtime shut down before the operation was sent.
                Ok(Err(_)) if stage.withdraw() => Err(Failed::NotSent(None)),
                Ok(Err(_)) => {
                    Err(Failed::Lost(Status::unavailable("the stream task stopped before the response arrived")))
                }
                Err(_) if stage.withdraw() => Err(Failed::LateUnsent),
                Err(_) => Err(Failed::Late),
            }
        }
    }

    /// Queues a job on the stream, opening a new stream if necessary.
    fn hand_over(&self, kv: impl FnOnce() -> KvClient<ClusterChannel>, heard: &Heard, job: Job) {
        let mut current = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let job = match &*current {
            Some(queue) => match queue.send(job) {
                Ok(()) => return,
                Err(refused) => refused.0,
            },
            None => job,
        };
        // An unbounded channel is safe here, because each caller queues one operation and then waits for its response.
        let (queue, jobs) = mpsc::unbounded_channel();
        // Sending can't fail, because we still hold the receiver.
        drop(queue.send(job));
        tokio::spawn(Stream::new(jobs, heard.clone()).run(kv()));
        *current = Some(queue);
    }
}

/// State of the background task that drives one pipeline stream.
struct Stream {
    jobs: mpsc::UnboundedReceiver<Job>,
    /// A job that didn't fit into the previous batch. It goes first in the next batch.
    held: Option<Job>,
    pending: Pending,
    heard: Heard,
    sent: Instant,
}

/// The reason why a pipeline stream ended.
enum End {
    /// The stream could not be opened.
    NotOpened(Status),
    Broken(Status),
    /// The stream was closed because it was idle or no longer needed.
    Closed,
}

/// A reserved slot for one message in the outgoing channel.
type Permit<'a> = mpsc::Permit<'a, PipelineRequest>;

impl Stream {
    fn new(jobs: mpsc::UnboundedReceiver<Job>, heard: Heard) -> Self {
        Self { jobs, held: None, pending: Pending::default(), heard, sent: Instant::now() }
    }

    async fn run(mut self, mut kv: KvClient<ClusterChannel>) {
        let (requests, body) = mpsc::channel(1);
        let end = match self.open(kv.pipeline(ReceiverStream::new(body)), &requests).await {
            Ok(answers) => self.pass(answers, &requests).await,
            Err(status) => End::NotOpened(status),
        };
        self.pending.fail(&end);
        self.refuse(&end).await;
    }

    /// Closes the queue and fails all operations that haven't been sent yet.
    async fn refuse(&mut self, end: &End) {
        self.jobs.close();
        // Ignore send errors, which only mean that the caller has stopped waiting.
        let give_back = |job: Job| drop(job.reply.send(Err(end.of_unsent())));
        self.held.take().into_iter().for_each(give_back);
        // Drain the queue with `recv`, which also waits for jobs that other threads are in the middle of queueing.
        while let Some(job) = self.jobs.recv().await {
            give_back(job);
        }
    }

    /// Waits for the stream to open. Operations queued in the meantime are sent without waiting for the response
    /// headers.
    async fn open(
        &mut self,
        opening: impl Future<Output = Result<Response<Streaming<PipelineResponse>>, Status>>,
        requests: &mpsc::Sender<PipelineRequest>,
    ) -> Result<Streaming<PipelineResponse>, Status> {
        tokio::pin!(opening);
        loop {
            tokio::select! {
                biased;
                opened = &mut opening => return opened.map(Response::into_inner),
                Some((permit, job)) = next(requests, &mut self.held, &mut self.jobs) => self.send(permit, job).await,
            }
        }
    }

    /// Sends queued operations and delivers responses to their callers until the stream ends.
    async fn pass(
        &mut self,
        mut answers: Streaming<PipelineResponse>,
        requests: &mpsc::Sender<PipelineRequest>,
    ) -> End {
        let mut is_needed = true;
        loop {
            let is_idle = self.pending.is_empty();
            if is_idle && !is_needed {
                return End::Closed;
            }
            tokio::select! {
                biased;
                answer = answers.message() => match answer {
                    Ok(Some(response)) => {
                        self.heard.now();
                        self.pending.settle(response);
                    }
                    Ok(None) => return End::Broken(Status::unavailable("the node closed the stream")),
                    Err(status) => return End::Broken(status),
                },
                job = next(requests, &mut self.held, &mut self.jobs), if is_needed => match job {
                    Some((permit, job)) => self.send(permit, job).await,
                    // Either all callers are gone or the node has stopped accepting requests. Stop sending, but keep
                    // reading the responses to operations in flight.
                    None => {
                        is_needed = false;
                        self.refuse(&End::Closed).await;
                    }
                },
                () = sleep_until(self.sent + IDLE_MAX), if is_idle => return End::Closed,
            }
        }
    }

    /// Sends a batch consisting of `first` and as many other queued operations as fit.
    async fn send(&mut self, permit: Permit<'_>, first: Job) {
        // Yield to other tasks until the queue stops growing, so that operations from concurrent callers end up in the
        // same batch.
        let mut waiting = None;
        for _ in 0..YIELDS_MAX {
            if waiting.replace(self.jobs.len()) == Some(self.jobs.len()) {
                break;
            }
            yield_now().await;
        }
        self.sent = Instant::now();
        let (mut operations, mut bytes) = (Vec::new(), 0);
        let mut next = Some(first);
        while let Some(job) = next {
            bytes += job.bytes;
            if bytes > MESSAGE_BYTES {
                self.held = Some(job);
                break;
            }
            operations.extend(self.pending.begin(job, self.sent));
            next = if operations.len() < OPERATIONS_MAX { self.jobs.try_recv().ok() } else { None };
        }
        if !operations.is_empty() {
            permit.send(PipelineRequest { operations });
        }
    }
}

/// Waits for capacity in the outgoing channel and for the next job. Returns `None` if either channel is closed.
async fn next<'a>(
    requests: &'a mpsc::Sender<PipelineRequest>,
    held: &mut Option<Job>,
    jobs: &mut mpsc::UnboundedReceiver<Job>,
) -> Option<(Permit<'a>, Job)> {
    let permit = requests.reserve().await.ok()?;
    let job = match held.take() {
        Some(job) => job,
        None => jobs.recv().await?,
    };
    Some((permit, job))
}

impl End {
    /// Returns the error for operations that were in flight when the stream ended.
    fn of_sent(&self) -> Failed {
        match self {
            Self::NotOpened(status) => Failed::NotOpened(status.clone()),
            Self::Broken(status) => Failed::Lost(status.clone()),
            Self::Closed => Failed::NotSent(None),
        }
    }

    /// Returns the error for operations that were still queued when the stream ended.
    fn of_unsent(&self) -> Failed {
        match self {
            Self::NotOpened(status) | Self::Broken(status) => Failed::NotSent(Some(status.clone())),
            Self::Closed => Failed::NotSent(None),
        }
    }
}

/// Operations that have been sent and are waiting for a response.
#[derive(Debug, Default)]
struct Pending {
    last_number: u64,
    replies: BTreeMap<u64, oneshot::Sender<Result<Answer, Failed>>>,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    /// Registers a job as in flight and returns the operation to send. Returns `None` if the caller has cancelled it.
    fn begin(&mut self, job: Job, now: Instant) -> Option<PipelineOperation> {
        if job.reply.is_closed() || !job.stage.send() {
            return None;
        }
        self.last_number += 1;
        self.replies.insert(self.last_number, job.reply);
        let timeout_ms = time_on_server(job.deadline.saturating_duration_since(now));
        // Allow the server to reorder operations. This is safe because a caller that needs a particular order waits for
        // one response before sending the next operation.
        let operation = Some(job.operation);
        Some(PipelineOperation { number: self.last_number, timeout_ms, operation, unordered: true })
    }

    fn settle(&mut self, response: PipelineResponse) {
        for PipelineResult { number, result } in response.results {
            // Ignore responses that don't match a pending operation.
            let Some(reply) = self.replies.remove(&number) else { continue };
            let answer = match result {
                Some(answer) => Ok(answer),
                None => Err(Failed::Lost(Status::internal("the response contains no result"))),
            };
            drop(reply.send(answer));
        }
    }

    fn fail(&mut self, end: &End) {
        for (_, reply) in std::mem::take(&mut self.replies) {
            drop(reply.send(Err(end.of_sent())));
        }
    }
}

/// Returns the timeout to send to the server, in milliseconds.
///
/// The server can only process operations as a group if their timeouts are equal. The value is rounded down slightly to
/// make that more likely.
fn time_on_server(time_left: Duration) -> u32 {
    // Send at least 1 ms, because 0 means "no timeout".
    let time_left = u32::try_from(millis(time_left)).unwrap_or(u32::MAX).max(1);
    // Round down by keeping only the six most significant bits.
    let step = 1 << (u32::BITS - time_left.leading_zeros()).saturating_sub(6);
    time_left / step * step
}

/// Converts the error of a pipelined operation into a gRPC status.
pub(crate) fn status(error: PipelineError) -> Status {
    Status::with_details(Code::from(error.code), error.message, error.details)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_timeouts_are_rounded_down_slightly() {
        let on_server = |millis| time_on_server(Duration::from_millis(millis));
        assert_eq!([on_server(0), on_server(1), on_server(63), on_server(993), on_server(1000)], [1, 1, 63, 992, 992]);
        assert_eq!([on_server(1999), on_server(2000), on_server(1 << 20)], [1984, 1984, 1 << 20]);
        assert_eq!(time_on_server(Duration::MAX), 63 << 26);
        for left in (1..100_000).step_by(7) {
            let shorter = u64::from(on_server(left));
            assert!(shorter <= left && shorter >= left - left / 32, "{left}: {shorter}");
        }
    }
}
