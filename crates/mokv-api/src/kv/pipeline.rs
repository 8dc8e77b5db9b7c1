//! The `Pipeline` call, which runs many operations over one gRPC stream.
//!
//! Polling the response stream drives all the work. Each poll reads new requests, starts them, and batches the finished
//! results into one message. This provides backpressure: if the client stops reading responses, the server stops
//! reading requests. In-flight operations are limited in number and total size, and charged to the node's account.
//!
//! Reads from the same message share one read barrier, so a linearizable read costs little more than a lookup. The
//! lookup happens when the response is built. Writes from the same message share one Raft proposal.

mod order;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{FutureExt, Stream, StreamExt};
use mokv_base::environment::traces::CallSpan;
use mokv_base::types::error::RequestError;
use mokv_node::account::{CallBudget, Part, Pressure, Reservation};
use mokv_node::{CallError, Fresh, Freshness, Gate, Named};
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as OperationResult;
use mokv_proto::{api, internal};
use mokv_store::command::{Command, Op, Outcome};
use prost::Message;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Code, Status};

use self::order::{AccessKind, OperationOrder, PendingOperation, Touches};
use super::operations::{Operations, Request, WriteKind};
use crate::call::audit::Client;
use crate::call::budget::report_refusal;
use crate::call::shape::PART_BYTES;
use crate::call::{deadline, status};

/// Maximum number of in-flight operations per stream, equal to a few milliseconds of peak throughput. At this limit,
/// the server stops reading requests.
const OPERATIONS_MAX: usize = 4096;

/// Maximum total size of the in-flight requests on a stream. At this limit, the server stops reading requests.
const REQUEST_BYTES_MAX: usize = 8 << 20;

/// Memory that an in-flight operation takes, apart from its key and value.
const OPERATION_BYTES: usize = 2 * PART_BYTES;

/// What an operation adds to its size if it runs on its own, instead of in a batch.
const STARTED_BYTES: usize = 2 << 10;

/// Maximum number of request messages that one poll reads. This bounds the time of a poll.
const MESSAGES_PER_POLL_MAX: usize = 256;

/// Target size of a response message, chosen to match the transport's write size. A single result that exceeds it is
/// sent in a separate message.
const RESPONSE_BYTES: usize = 32 << 10;

/// Approximate encoded size of a result, excluding its key and value.
const RESULT_BYTES: usize = 32;

/// Maximum number and total size of the writes in one Raft proposal.
const WRITES_MAX: usize = 512;
const WRITES_BYTES_MAX: usize = 256 << 10;

/// Bookkeeping for an in-flight operation.
#[derive(Debug)]
struct Ticket {
    number: u64,
    /// Approximate size of the request.
    bytes: usize,
    /// The operation's entry in the ordering queue. `None` for unordered operations.
    place: Option<PendingOperation>,
    /// The memory budget for the operation's result. `None` if the operation runs in a batch with others.
    result: Option<CallBudget>,
}

/// A `Get` for a key's latest value. It is served as soon as this node is known to be sufficiently up to date.
#[derive(Debug)]
struct Read {
    ticket: Ticket,
    key: String,
}

/// The result of a finished operation.
#[expect(clippy::large_enum_variant, reason = "boxing would add an allocation to every operation")]
enum Finished {
    Operation(Ticket, Result<OperationResult, Status>),
    /// A batch of writes that were proposed together, and the result of each write.
    Writes(Vec<(Ticket, WriteKind)>, Vec<Result<Outcome, RequestError>>),
    /// A batch of reads that shared one read barrier. Holds the reads, their timeout in milliseconds, and the barrier's
    /// result.
    Barrier(Vec<Read>, u32, Result<Fresh, Status>),
}

impl Finished {
    /// Returns the status code of the first error, or `Ok` if there was no error.
    fn code(&self) -> Code {
        let error = match self {
            Self::Operation(_, result) => result.as_ref().err().map(Status::code),
            Self::Writes(_, results) => {
                results.iter().find_map(|result| result.as_ref().err()).map(|error| Status::from(error.clone()).code())
            }
            Self::Barrier(_, _, passed) => passed.as_ref().err().map(Status::code),
        };
        error.unwrap_or(Code::Ok)
    }
}

/// An operation whose response can be sent without further waiting.
enum Ready {
    Answer(u64, Result<OperationResult, Status>, Option<CallBudget>),
    Read(Read, Fresh),
}

/// The response stream of a `Pipeline` call. Polling it runs the client's operations.
struct Pipeline {
    operations: Operations,
    /// Memory of the operations in flight.
    charged: Reservation,
    requests: BoxStream<'static, Result<api::PipelineRequest, Status>>,
    order: OperationOrder,
    /// A wake-up channel for each operation that is waiting for an earlier, conflicting one. Keyed by the waiting
    /// operation's sequence number.
    turns: BTreeMap<u64, oneshot::Sender<()>>,
    running: FuturesUnordered<BoxFuture<'static, Finished>>,
    ready: VecDeque<Ready>,
    /// Number of operations whose response has not been sent yet.
    in_flight: usize,
    bytes_in_flight: usize,
    /// Resolves to the stream's final status when the server starts to shut down.
    closing: BoxFuture<'static, Status>,
    /// Fires at the client's deadline for the whole stream, if the client set one.
    given_up: Option<BoxFuture<'static, ()>>,
    end: End,
}

/// The lifecycle state of a pipeline stream.
enum End {
    /// The stream is accepting new requests.
    Open,
    /// The stream is finishing its in-flight operations and will then end with this result.
    Closing(Result<(), Status>),
    Over,
}

/// Runs the operations from `requests` and returns the stream of responses. The stream ends when the requests end, the
/// client's deadline expires, or the server shuts down.
pub(crate) fn answers(
    operations: Operations,
    requests: impl Stream<Item = Result<api::PipelineRequest, Status>> + Send + 'static,
    given_up: Option<Instant>,
    mut stopping: watch::Receiver<bool>,
) -> BoxStream<'static, Result<api::PipelineResponse, Status>> {
    let closing = async move {
        drop(stopping.wait_for(|stopping| *stopping).await);
        Status::from(CallError::Stopping)
    };
    let pipeline = Pipeline {
        charged: operations.gate.budget().connection().charge(Part::Requests, 0),
        operations,
        requests: requests.boxed(),
        order: OperationOrder::default(),
        turns: BTreeMap::new(),
        running: FuturesUnordered::new(),
        ready: VecDeque::new(),
        in_flight: 0,
        bytes_in_flight: 0,
        closing: closing.boxed(),
        given_up: given_up.map(|at| sleep_until(at).boxed()),
        end: End::Open,
    };
    pipeline.boxed()
}

impl Stream for Pipeline {
    type Item = Result<api::PipelineResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let pipeline = &mut *self;
        if pipeline.given_up.as_mut().is_some_and(|given_up| given_up.poll_unpin(cx).is_ready()) {
            pipeline.give_up();
        }
        let taken = (0..MESSAGES_PER_POLL_MAX).take_while(|_| pipeline.take_request(cx)).count();
        if taken == MESSAGES_PER_POLL_MAX {
            cx.waker().wake_by_ref();
        }
        while let Poll::Ready(Some(done)) = pipeline.running.poll_next_unpin(cx) {
            pipeline.settle(done);
        }
        if !pipeline.ready.is_empty() {
            let response = pipeline.response();
            pipeline.charge();
            return Poll::Ready(Some(Ok(response)));
        }
        if pipeline.in_flight > 0 || matches!(pipeline.end, End::Open) {
            return Poll::Pending;
        }
        match std::mem::replace(&mut pipeline.end, End::Over) {
            End::Closing(Err(status)) => Poll::Ready(Some(Err(status))),
            End::Open | End::Closing(Ok(())) | End::Over => Poll::Ready(None),
        }
    }
}

impl Pipeline {
    /// Reads the next request message and starts its operations. Returns `false` if no message is available, or if the
    /// stream is full or closing.
    fn take_request(&mut self, cx: &mut Context<'_>) -> bool {
        if !matches!(self.end, End::Open) {
            return false;
        }
        if let Poll::Ready(status) = self.closing.poll_unpin(cx) {
            self.end = End::Closing(Err(status));
            return false;
        }
        // Stop reading while too much is in flight. No waker is needed, because the stream is polled again after every
        // response.
        let is_full = self.in_flight >= OPERATIONS_MAX || self.bytes_in_flight >= REQUEST_BYTES_MAX;
        if is_full || (self.in_flight > 0 && self.budget().connection().pressure(Part::Requests) == Pressure::Own) {
            return false;
        }
        match self.requests.poll_next_unpin(cx) {
            Poll::Ready(Some(Ok(request))) => {
                self.start_all(request.operations);
                self.charge();
                return true;
            }
            Poll::Ready(Some(Err(status))) => {
                self.end = End::Closing(Err(status::of_library(&status).unwrap_or(status)));
            }
            Poll::Ready(None) => self.end = End::Closing(Ok(())),
            Poll::Pending => {}
        }
        false
    }

    fn budget(&self) -> &CallBudget {
        self.operations.gate.budget()
    }

    fn charge(&mut self) {
        self.charged.resize(2 * self.bytes_in_flight + self.in_flight * OPERATION_BYTES);
    }

    fn start_all(&mut self, operations: Vec<api::PipelineOperation>) {
        let (mut barriers, mut writes) = (Barriers::default(), Writes::default());
        for api::PipelineOperation { number, timeout_ms, operation, unordered } in operations {
            let Some(operation) = operation else {
                self.in_flight += 1;
                self.ready.push_back(Ready::Answer(number, Err(status::unknown_operation()), None));
                continue;
            };
            let mut ticket = Ticket { number, bytes: weight(&operation), place: None, result: None };
            self.in_flight += 1;
            self.bytes_in_flight += ticket.bytes;
            let turn = if unordered { None } else { self.queue(&operation, &mut ticket) };
            match self.operations.check(operation) {
                Ok(Request::Get(get)) if turn.is_none() && get.revision == 0 => {
                    match self.operations.freshness_of(&get) {
                        Ok(freshness) => barriers.add(freshness, timeout_ms, Read { ticket, key: get.key }),
                        Err(status) => self.settle(Finished::Operation(ticket, Err(status))),
                    }
                }
                Ok(Request::Write(kind, command)) if turn.is_none() && self.is_light(&command) => {
                    writes.add(timeout_ms, ticket, kind, command);
                }
                Ok(request) => self.start(ticket, request, timeout_ms, turn),
                Err(status) => self.settle(Finished::Operation(ticket, Err(status))),
            }
        }
        for group in writes.0 {
            self.start_writes(group);
        }
        for (freshness, timeout_ms, reads) in barriers.0 {
            self.start_reads(freshness, timeout_ms, reads);
        }
    }

    /// Returns whether a write can be batched with others, because its cost is known to be small.
    fn is_light(&self, command: &Command) -> bool {
        let has_ranges = matches!(&command.op, Some(Op::Txn(txn)) if has_ranges(txn));
        !has_ranges && self.operations.gate.result_bytes(command) == Ok(0)
    }

    /// Queues an operation behind earlier conflicting operations. If it must wait, returns a receiver that fires when
    /// it can start.
    fn queue(&mut self, operation: &Operation, ticket: &mut Ticket) -> Option<oneshot::Receiver<()>> {
        let (place, runs) = self.order.arrive(touches(operation)?);
        let turn = (!runs).then(|| {
            let (turn, my_turn) = oneshot::channel();
            self.turns.insert(place.ticket(), turn);
            my_turn
        });
        ticket.place = Some(place);
        turn
    }

    fn start(&mut self, mut ticket: Ticket, request: Request, timeout_ms: u32, turn: Option<oneshot::Receiver<()>>) {
        let deadline = deadline::of_operation(timeout_ms, self.operations.limits().request_timeout);
        ticket.bytes += STARTED_BYTES;
        self.bytes_in_flight += STARTED_BYTES;
        let budget = self.budget().of_operation();
        ticket.result = Some(budget.clone());
        let gate = &self.operations.gate;
        let operations =
            Operations::new(Gate::new(gate.node().clone(), gate.principal().clone(), budget.clone(), deadline));
        self.run(
            "api.KV/Pipeline operation",
            1,
            budget.in_turns(Box::pin(async move {
                if let Some(turn) = turn
                    && timeout_at(deadline, turn).await.is_err()
                {
                    return Finished::Operation(ticket, Err(status::turn_missed()));
                }
                let answer = operations.answer(request).await;
                Finished::Operation(ticket, answer)
            })),
        );
    }

    fn start_writes(&mut self, group: WriteGroup) {
        let WriteGroup { timeout_ms, tickets, commands, .. } = group;
        let deadline = deadline::of_operation(timeout_ms, self.operations.limits().request_timeout);
        let gate = self.operations.gate.until(deadline);
        self.run(
            "api.KV/Pipeline writes",
            tickets.len(),
            async move {
                let results = gate.write_all(commands).await;
                Finished::Writes(tickets, results)
            }
            .boxed(),
        );
    }

    fn start_reads(&mut self, freshness: Freshness, timeout_ms: u32, reads: Vec<Read>) {
        let deadline = deadline::of_operation(timeout_ms, self.operations.limits().request_timeout);
        let gate = self.operations.gate.until(deadline);
        self.run(
            "api.KV/Pipeline reads",
            reads.len(),
            async move {
                let passed = gate.fresh_keys(freshness, Named::Nothing).await.map_err(Status::from);
                Finished::Barrier(reads, timeout_ms, passed)
            }
            .boxed(),
        );
    }

    /// Starts a batch of operations, in its own tracing span if tracing is enabled.
    fn run(&mut self, name: &str, count: usize, mut work: BoxFuture<'static, Finished>) {
        self.running.push(match CallSpan::of_operations(name, count) {
            None => work,
            Some(span) => async move {
                let finished = poll_fn(|cx| {
                    let _entered = span.enter();
                    work.poll_unpin(cx)
                })
                .await;
                span.end(finished.code());
                finished
            }
            .boxed(),
        });
    }

    fn settle(&mut self, done: Finished) {
        match done {
            Finished::Operation(mut ticket, told) => {
                let result = ticket.result.take();
                let number = self.leave(ticket);
                self.ready.push_back(Ready::Answer(number, told, result));
            }
            Finished::Writes(tickets, results) => {
                debug_assert_eq!(tickets.len(), results.len(), "each write should have exactly one result");
                for ((ticket, kind), result) in tickets.into_iter().zip(results) {
                    let told =
                        result.map_err(Status::from).and_then(|outcome| self.operations.to_response(kind, outcome));
                    self.settle(Finished::Operation(ticket, told));
                }
            }
            Finished::Barrier(reads, timeout_ms, Ok(fresh)) => {
                for read in reads {
                    if self.operations.gate.overdue(fresh, Named::Key(read.key.as_bytes())).is_empty() {
                        self.ready.push_back(Ready::Read(read, fresh));
                    } else {
                        // The key may have expired, so its read may have to wait for the leader to delete it. Run this
                        // read separately, so that it does not delay the others.
                        let get = api::GetRequest { key: read.key, ..api::GetRequest::default() };
                        self.start(read.ticket, Request::Get(get), timeout_ms, None);
                    }
                }
            }
            Finished::Barrier(reads, _, Err(status)) => {
                for read in reads {
                    self.settle(Finished::Operation(read.ticket, Err(status.clone())));
                }
            }
        }
    }

    /// Marks an operation as finished and wakes the operations that were waiting for it. Returns the number that the
    /// client uses to match the response to its request.
    fn leave(&mut self, ticket: Ticket) -> u64 {
        self.bytes_in_flight -= ticket.bytes;
        if let Some(place) = ticket.place {
            self.turns.remove(&place.ticket());
            for next in self.order.leave(place) {
                if let Some(turn) = self.turns.remove(&next) {
                    // Sending fails if the waiting operation has already timed out. That operation then removes itself
                    // from the queue.
                    let _ = turn.send(());
                }
            }
        }
        ticket.number
    }

    /// Builds a response from as many finished results as fit in one message.
    fn response(&mut self) -> api::PipelineResponse {
        let mut results = Vec::with_capacity(self.ready.len().min(RESPONSE_BYTES / RESULT_BYTES));
        let mut bytes = 0;
        while bytes < RESPONSE_BYTES
            && let Some(ready) = self.ready.pop_front()
        {
            let (number, told, budget) = match ready {
                Ready::Answer(number, told, budget) => (number, told, budget),
                Ready::Read(Read { ticket, key }, fresh) => {
                    let found = self.operations.look_up(fresh, key);
                    (self.leave(ticket), found.map(OperationResult::Get), None)
                }
            };
            let told = told.unwrap_or_else(|status| {
                Client::of(&self.operations.gate).note_refusal("api.KV/Pipeline", &status);
                report_refusal(self.budget(), &status);
                OperationResult::Error(error(&status))
            });
            let more = RESULT_BYTES + result_bytes(&told);
            if bytes > 0 && more > RESPONSE_BYTES {
                // Send a large result in a separate message to stay within the client's message size limit.
                self.ready.push_front(Ready::Answer(number, Ok(told), budget));
                break;
            }
            budget.inspect(|operation| self.budget().keep_result_of(operation));
            self.in_flight -= 1;
            bytes += more;
            results.push(api::PipelineResult { number, result: Some(told) });
        }
        // Shrink the queue after a burst. The memory budget counts only operations in flight, not spare capacity.
        self.ready.shrink_to(2 * (self.in_flight + 2));
        api::PipelineResponse { results }
    }

    /// Drops all in-flight operations and ends the stream, because the client's deadline has expired.
    fn give_up(&mut self) {
        self.running.clear();
        self.ready.clear();
        self.in_flight = 0;
        self.given_up = None;
        self.end = End::Closing(Err(CallError::DeadlineExceeded.into()));
    }
}

/// The reads in one request message, grouped by consistency level and timeout. The node checks that it is up to date
/// once per group instead of once per read.
#[derive(Default)]
struct Barriers(Vec<(Freshness, u32, Vec<Read>)>);

impl Barriers {
    fn add(&mut self, freshness: Freshness, timeout_ms: u32, read: Read) {
        // Compare only with the last group, because consecutive reads usually have the same consistency level and
        // timeout.
        match self.0.last_mut().filter(|last| (last.0, last.1) == (freshness, timeout_ms)) {
            Some((.., reads)) => reads.push(read),
            None => self.0.push((freshness, timeout_ms, vec![read])),
        }
    }
}

/// The writes in one request message, split into batches that have the same timeout.
#[derive(Default)]
struct Writes(Vec<WriteGroup>);

struct WriteGroup {
    timeout_ms: u32,
    /// Total size of the requests in this batch.
    bytes: usize,
    tickets: Vec<(Ticket, WriteKind)>,
    commands: Vec<Command>,
}

impl Writes {
    fn add(&mut self, timeout_ms: u32, ticket: Ticket, kind: WriteKind, command: Command) {
        let has_room = |last: &&mut WriteGroup| {
            last.timeout_ms == timeout_ms
                && last.commands.len() < WRITES_MAX
                && last.bytes + ticket.bytes <= WRITES_BYTES_MAX
        };
        match self.0.last_mut().filter(has_room) {
            Some(last) => {
                last.bytes += ticket.bytes;
                last.tickets.push((ticket, kind));
                last.commands.push(command);
            }
            None => self.0.push(WriteGroup {
                timeout_ms,
                bytes: ticket.bytes,
                tickets: vec![(ticket, kind)],
                commands: vec![command],
            }),
        }
    }
}

/// Returns whether a transaction reads a range, or may do so in a nested transaction.
fn has_ranges(txn: &internal::Txn) -> bool {
    use internal::txn_op::Op::{Scan, Txn};
    txn.compare.iter().any(|compare| compare.range_end.is_some())
        || txn.then.iter().chain(&txn.otherwise).any(|op| matches!(op.op, Some(Scan(_) | Txn(_))))
}

/// Returns the number of comparisons and operations in a transaction, at any depth.
fn parts(txn: &api::TxnRequest) -> usize {
    let nested = txn.then.iter().chain(&txn.otherwise).map(|op| match &op.op {
        Some(api::txn_op::Op::Txn(nested)) => 1 + parts(nested),
        _ => 1,
    });
    txn.compare.len() + nested.sum::<usize>()
}

/// Returns the keys that an operation may read or write, or `None` if it accesses no keys.
fn touches(operation: &Operation) -> Option<Touches> {
    let key = |key: &String, access| Some(Touches::Key(Bytes::copy_from_slice(key.as_bytes()), access));
    match operation {
        Operation::Get(get) => key(&get.key, AccessKind::Read),
        Operation::Set(set) => Some(Touches::Key(Bytes::copy_from_slice(set.any_key()), AccessKind::Write)),
        Operation::Delete(delete) => key(&delete.key, AccessKind::Write),
        Operation::Increment(increment) => key(&increment.key, AccessKind::Write),
        // `RevokeLease` is a multi-key operation because it deletes all keys attached to the lease.
        Operation::DeleteRange(_) | Operation::Txn(_) | Operation::Count(_) | Operation::RevokeLease(_) => {
            Some(Touches::Everything)
        }
        Operation::OpenSession(_) | Operation::GrantLease(_) | Operation::GetLease(_) => None,
    }
}

/// Returns the approximate size of a request in bytes.
fn weight(operation: &Operation) -> usize {
    match operation {
        Operation::Get(get) => get.key.len(),
        Operation::Set(set) => set.any_key().len() + set.value.len(),
        Operation::Txn(txn) => txn.encoded_len() + parts(txn) * PART_BYTES / 2,
        Operation::DeleteRange(range) => range.encoded_len(),
        Operation::Count(count) => count.encoded_len(),
        Operation::Delete(delete) => delete.key.len(),
        Operation::Increment(increment) => increment.key.len(),
        Operation::OpenSession(_) | Operation::GrantLease(_) | Operation::RevokeLease(_) | Operation::GetLease(_) => 0,
    }
}

/// Returns the approximate payload size of a result in bytes. Small fixed-size results count as 0.
fn result_bytes(result: &OperationResult) -> usize {
    let pair = |pair: &api::GetResponse| pair.key.len() + pair.value.len();
    match result {
        OperationResult::Get(found) => pair(found),
        OperationResult::Set(set) => set.previous.as_ref().map_or(0, pair),
        OperationResult::Delete(delete) => delete.previous.as_ref().map_or(0, pair),
        OperationResult::Txn(txn) => txn.encoded_len(),
        OperationResult::GetLease(lease) => lease.encoded_len(),
        OperationResult::Error(error) => error.encoded_len(),
        OperationResult::DeleteRange(_)
        | OperationResult::Increment(_)
        | OperationResult::Count(_)
        | OperationResult::OpenSession(_)
        | OperationResult::GrantLease(_)
        | OperationResult::RevokeLease(_) => 0,
    }
}

fn error(status: &Status) -> api::PipelineError {
    api::PipelineError {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: Bytes::copy_from_slice(status.details()),
    }
}
