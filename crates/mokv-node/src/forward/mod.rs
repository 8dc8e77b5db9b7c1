//! Forwards client requests from a follower to the leader over a single stream.
//!
//! Requests and responses are batched, and responses may arrive out of order. A request is forwarded at most one hop.
//! If the receiver is not the leader, the request fails with [`ForwardFailure::NotLeader`].
//!
//! The follower delays the response to a write until it has applied the write itself. This lets the client see its own
//! write in a local read on the same node. If the leader says where a write is in the log, the follower may commit it
//! early, and then takes the result from its own store.

pub(crate) mod abandon;
pub mod placed;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::error::RequestError;
use mokv_cluster::health::CutOff;
use mokv_proto::internal::forward_error::Kind;
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::forward_result::Result as LeaderAnswer;
use mokv_proto::internal::{
    ForwardError, ForwardItem, ForwardRequest, ForwardResponse, ForwardResult, LeaderMark, LogId, Placement,
};
use mokv_raft::log::Log;
use mokv_raft::peer::{Caller, ConnectionClass, MessageStream, Peer, PeerNetwork, RpcTarget, millis};
use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{Raft, leader_changed};
use mokv_store::Progress;
use mokv_store::access::Principal;
use mokv_store::command::{Outcome, OutcomeResult, Rejection};
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use self::abandon::Abandon;
use self::placed::Placed;

/// Maximum number of requests or responses batched into one message.
const ITEMS_MAX: usize = 256;

/// Size in bytes at which a message is closed. Without this limit, a few large items could exceed the size limit for
/// messages between nodes, which would fail every request on the stream.
const MESSAGE_BYTES: usize = 1 << 20;

/// Size in bytes of the largest result that fits into a message between nodes.
const RESULT_BYTES_MAX: usize = 60 << 20;

/// Capacity of the forwarding queue. When the queue is full, callers wait for a free slot until their deadline.
const QUEUE_MAX: usize = 16 * 1024;

/// Maximum time that a call waits for this node to apply entries which it may never get, because its disk is full or it
/// is stopping. A forwarded write is then answered anyway, and a read fails.
pub(crate) const APPLY_MAX: Duration = Duration::from_millis(200);

/// Error from a request sent to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardFailure {
    /// The target node is not the leader or could not be reached. The request had no effect.
    NotLeader,
    /// The outcome is unknown. The write may have been applied, or may still be applied later.
    Unknown(String),
    /// The leader rejected the request, so it had no effect.
    Refused(RequestError),
}

/// Forwards requests to the current leader. Cheap to clone.
#[derive(Clone)]
pub struct Forwarder {
    caller: Caller,
    peers: Arc<dyn PeerNetwork>,
    tasks: Tasks,
    raft: Raft,
    log: Log,
    progress: watch::Receiver<Progress>,
    cut_off: watch::Receiver<Option<CutOff>>,
    link: Arc<Mutex<Option<ForwardHandle>>>,
}

/// Handle to the forwarding stream to a specific leader.
struct ForwardHandle {
    leader: (NodeId, MemberInfo),
    jobs: mpsc::Sender<Job>,
    pending: Pending,
}

impl ForwardHandle {
    /// Returns whether the stream can still send requests and receive responses.
    fn is_open(&self) -> bool {
        !self.jobs.is_closed() && !self.pending.lock().has_failed
    }
}

struct Job {
    principal: Principal,
    call: Call,
    deadline: Instant,
    reply: oneshot::Sender<Result<LeaderAnswer, ForwardFailure>>,
}

impl Forwarder {
    /// Creates a forwarder. `caller` identifies this node, and `progress` tracks the entries that its store has
    /// applied.
    pub fn new(
        tasks: &Tasks,
        caller: Caller,
        peers: Arc<dyn PeerNetwork>,
        raft: Raft,
        log: Log,
        progress: watch::Receiver<Progress>,
        cut_off: watch::Receiver<Option<CutOff>>,
    ) -> Self {
        Self { caller, peers, tasks: tasks.clone(), raft, log, progress, cut_off, link: Arc::default() }
    }

    /// Forwards a request to the leader and waits for the response.
    ///
    /// Requests other than writes are safe to retry. On a connection error, they fail with
    /// [`ForwardFailure::NotLeader`] rather than [`ForwardFailure::Unknown`].
    ///
    /// # Errors
    ///
    /// See [`ForwardFailure`].
    pub async fn ask(
        &self,
        leader: &(NodeId, MemberInfo),
        principal: Principal,
        call: Call,
        deadline: Instant,
    ) -> Result<LeaderAnswer, ForwardFailure> {
        let (reply, answer) = oneshot::channel();
        if self.jobs(leader).send(Job { principal, call, deadline, reply }).await.is_err() {
            return Err(ForwardFailure::NotLeader);
        }
        // If the reply channel was dropped, the request was never sent, so it is safe to retry.
        answer.await.unwrap_or(Err(ForwardFailure::NotLeader))
    }

    /// Returns the request queue of the stream to `leader`, opening a new stream if needed.
    fn jobs(&self, leader: &(NodeId, MemberInfo)) -> mpsc::Sender<Job> {
        let mut link = self.link.locked();
        if let Some(link) = link.as_ref().filter(|link| link.leader == *leader && link.is_open()) {
            return link.jobs.clone();
        }
        let (jobs, queue) = mpsc::channel(QUEUE_MAX);
        let target = RpcTarget { node_id: Some(leader.0), rpc_addr: leader.1.rpc_addr.clone() };
        let peer = self.peers.peer(&self.caller, &target, ConnectionClass::Forward);
        let replaced = leader_changed(self.raft.leadership(), leader.0);
        let raft = self.raft.clone();
        let unapplied = Unapplied::new(self.progress.clone(), move |committed| raft.learn_commit(committed));
        let pending = Pending::default();
        let (raft, log, progress, cut_off) =
            (self.raft.clone(), self.log.clone(), self.progress.clone(), self.cut_off.clone());
        let abandon = Abandon { raft, log, progress, cut_off, leader: leader.0 };
        let running = run_link(peer, abandon.clone(), queue, pending.clone(), replaced, unapplied);
        let current = Arc::downgrade(&self.link);
        let unanswered = pending.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = running => {}
                never = abandon.watch_for_delays(|| unanswered.lock().jobs.keys().next().copied()) => match never {},
                reason = abandon.until_hopeless(), if !mutant!(ForwardedWriteWaits) => {
                    unanswered.fail_unless(&reason, |after| abandon.ends_its_term(after));
                }
            }
            // Drop the closed link now, so that requests left in its queue fail instead of waiting for their deadline.
            if let Some(current) = current.upgrade() {
                current.locked().take_if(|link| !link.is_open());
            }
        });
        *link = Some(ForwardHandle { leader: leader.clone(), jobs: jobs.clone(), pending });
        jobs
    }
}

/// Forwards requests to the leader until the stream fails or the leader changes.
///
/// After a leader change, the stream stays open until all in-flight requests complete. Once the stream closes, the old
/// leader can shut down without interrupting any of them.
async fn run_link(
    peer: Arc<dyn Peer>,
    abandon: Abandon,
    queue: mpsc::Receiver<Job>,
    pending: Pending,
    replaced: impl Future<Output = ()> + Send + 'static,
    mut unapplied: Unapplied<impl Fn(&LogId) + Send + 'static>,
) {
    let (numbered, raft) = (pending.clone(), abandon.raft.clone());
    let requests =
        stream::unfold((queue, Box::pin(replaced), false), |(mut queue, mut replaced, is_busy)| async move {
            let mut jobs = Vec::new();
            let received = tokio::select! {
                biased;
                received = queue.recv_many(&mut jobs, ITEMS_MAX) => received,
                () = &mut replaced => {
                    // Drain the queue instead of just dropping it. A job that is being sent at this moment would
                    // otherwise stay in the channel, and its caller would wait until the deadline.
                    queue.close();
                    while queue.recv().await.is_some() {}
                    0
                }
            };
            // Under load, yield once so that more requests can join the queue and be forwarded in the same batch.
            if is_busy && received > 0 {
                tokio::task::yield_now().await;
                jobs.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(ITEMS_MAX - received));
            }
            let is_busy = jobs.len() > 1;
            (received > 0).then_some((jobs, (queue, replaced, is_busy)))
        });
    let requests = requests
        .flat_map(move |jobs| stream::iter(in_messages(numbered.number(jobs, abandon.last_entry()).items)))
        .map(|items| ForwardRequest { items });
    match peer.forward(requests.boxed()).await {
        Ok(mut answers) => {
            let reason = loop {
                let answer = tokio::select! {
                    biased;
                    results = unapplied.next() => {
                        pending.settle(results);
                        continue;
                    }
                    answer = answers.next() => answer,
                };
                match answer {
                    Some(Ok(mut response)) => {
                        if let Some(leader) = &response.leader {
                            commit_early(&raft, leader, std::mem::take(&mut response.placements), &pending);
                        }
                        pending.settle(unapplied.hold(response));
                    }
                    Some(Err(status)) => break status.message().to_owned(),
                    None => break "the stream to the leader ended".to_owned(),
                }
            };
            unapplied.answers.into_iter().for_each(|answers| pending.settle(answers.results));
            pending.fail(&reason);
        }
        Err(status) => pending.fail(status.message()),
    }
}

/// Commits the placed writes as soon as this node has synced them, and answers each with the outcome from the local
/// store. The leader's own result arrives in any case, and counts if it comes first.
fn commit_early(raft: &Raft, leader: &LeaderMark, placements: Vec<Placement>, pending: &Pending) {
    for of_entry in placements.chunk_by(|one, other| one.entry == other.entry) {
        let Some(entry) = of_entry[0].entry else { continue };
        let (placements, pending) = (of_entry.to_vec(), pending.clone());
        raft.when_applied(entry, move |outcomes| {
            let result = |Placement { number, command, .. }| {
                let outcome = outcomes.get(command as usize).filter(|outcome| has_effect(outcome))?;
                Some(ForwardResult { number, result: Some(LeaderAnswer::Outcome(outcome.clone())) })
            };
            pending.settle(placements.into_iter().filter_map(result).collect());
        });
    }
    raft.commit_early(leader);
}

/// Returns `false` if the command was skipped because the access rules changed after it was authorized. Such a command
/// must be authorized and proposed again.
pub(crate) fn has_effect(outcome: &Outcome) -> bool {
    !matches!(outcome.result, Some(OutcomeResult::Rejected(reason)) if reason == i32::from(Rejection::AccessChanged))
}

/// Buffers the leader's responses to writes until this node has applied those writes. Responses are kept in log order.
struct Unapplied<F> {
    progress: watch::Receiver<Progress>,
    /// Callback that notifies the local Raft instance that an entry is committed and can be applied.
    learn_commit: F,
    answers: VecDeque<UnappliedAnswers>,
}

struct UnappliedAnswers {
    index: u64,
    until: Instant,
    results: Vec<ForwardResult>,
}

impl<F: Fn(&LogId)> Unapplied<F> {
    fn new(progress: watch::Receiver<Progress>, learn_commit: F) -> Self {
        Self { progress, learn_commit, answers: VecDeque::new() }
    }

    /// Returns the results that can be delivered immediately. Write results are buffered if this node has not applied
    /// the writes yet.
    fn hold(&mut self, response: ForwardResponse) -> Vec<ForwardResult> {
        let ForwardResponse { results, applied, .. } = response;
        let Some(applied) = applied.filter(|applied| !has_applied(&self.progress.borrow(), applied.index)) else {
            return results;
        };
        (self.learn_commit)(&applied);
        let is_write = |result: &ForwardResult| matches!(result.result, Some(LeaderAnswer::Outcome(_)));
        let (writes, others): (Vec<_>, Vec<_>) = results.into_iter().partition(is_write);
        if !writes.is_empty() {
            let until = Instant::now() + APPLY_MAX;
            self.answers.push_back(UnappliedAnswers { index: applied.index, until, results: writes });
        }
        others
    }

    /// Returns the oldest buffered results once their writes are applied or the wait times out. Never completes if the
    /// buffer is empty.
    async fn next(&mut self) -> Vec<ForwardResult> {
        let Some(first) = self.answers.front() else { return std::future::pending().await };
        let applied = self.progress.wait_for(|progress| has_applied(progress, first.index));
        drop(timeout_at(first.until, applied).await);
        self.answers.pop_front().map(|answers| answers.results).unwrap_or_default()
    }
}

fn has_applied(progress: &Progress, index: u64) -> bool {
    progress.applied.map_or(0, |at| at.index) >= index
}

/// Forwarded requests that are waiting for a response from the leader.
#[derive(Clone, Default)]
struct Pending {
    unanswered: Arc<Mutex<Unanswered>>,
}

#[derive(Default)]
struct Unanswered {
    last_number: u64,
    jobs: BTreeMap<u64, Sent>,
    /// When `jobs` grows to this size, cancelled requests are removed from it.
    sweep_at: usize,
    /// Whether the response stream has ended. Later requests must not be sent, because nobody would read the responses.
    has_failed: bool,
}

struct Sent {
    is_write: bool,
    /// See [`Abandon::last_entry`].
    after: Option<LogId>,
    reply: oneshot::Sender<Result<LeaderAnswer, ForwardFailure>>,
}

impl Pending {
    fn lock(&self) -> std::sync::MutexGuard<'_, Unanswered> {
        self.unanswered.locked()
    }

    fn number(&self, jobs: Vec<Job>, after: Option<LogId>) -> ForwardRequest {
        let mut unanswered = self.lock();
        if unanswered.jobs.len() >= unanswered.sweep_at {
            unanswered.jobs.retain(|_, sent| !sent.reply.is_closed());
            unanswered.sweep_at = (2 * unanswered.jobs.len()).max(4 * ITEMS_MAX);
        }
        let now = Instant::now();
        let mut items = Vec::with_capacity(jobs.len());
        for job in jobs {
            // Don't send a request if nobody would receive the response.
            if job.reply.is_closed() || unanswered.has_failed {
                continue;
            }
            unanswered.last_number += 1;
            let number = unanswered.last_number;
            let is_write = matches!(job.call, Call::Command(_));
            unanswered.jobs.insert(number, Sent { is_write, after, reply: job.reply });
            let timeout_ms = millis(job.deadline.saturating_duration_since(now));
            let term = after.map_or(0, |entry| entry.term);
            items.push(ForwardItem { number, call: Some(job.call), timeout_ms, asker: job.principal.into(), term });
        }
        ForwardRequest { items }
    }

    fn settle(&self, results: Vec<ForwardResult>) {
        let mut unanswered = self.lock();
        for result in results {
            if let Some(Sent { reply, .. }) = unanswered.jobs.remove(&result.number) {
                drop(reply.send(match result.result {
                    Some(LeaderAnswer::Error(error)) => Err(failure(error)),
                    Some(answer) => Ok(answer),
                    None => Err(ForwardFailure::Unknown("unrecognized response from the leader".into())),
                }));
            }
        }
    }

    fn fail(&self, reason: &str) {
        self.fail_unless(reason, |_| false);
    }

    /// Fails all pending requests. A write is reported as safe to retry if `ends_its_term` proves from the log that it
    /// had no effect. Any other write has an unknown outcome.
    fn fail_unless(&self, reason: &str, ends_its_term: impl Fn(LogId) -> bool) {
        let mut unanswered = self.lock();
        unanswered.has_failed = true;
        for Sent { is_write, after, reply } in std::mem::take(&mut unanswered.jobs).into_values() {
            let failure = if is_write && !after.is_some_and(&ends_its_term) && !mutant!(UnknownSaidToHaveFailed) {
                ForwardFailure::Unknown(reason.to_owned())
            } else {
                ForwardFailure::NotLeader
            };
            drop(reply.send(Err(failure)));
        }
    }
}

/// Serves a forwarding stream on the leader. Requests are passed to `handle` concurrently and may complete in any
/// order.
///
/// `applied` returns the leader's last applied entry. The follower delays its responses to writes until it has also
/// applied that entry. `leader_mark` returns what the follower needs to commit the writes whose [`Placed`] was told.
pub fn serve<H, F>(
    requests: MessageStream<ForwardRequest>,
    handle: H,
    applied: impl Fn() -> Option<LogId> + Send + 'static,
    leader_mark: impl Fn() -> Option<LeaderMark> + Send + 'static,
) -> MessageStream<ForwardResponse>
where
    H: Fn(Principal, Call, Instant, Placed) -> F + Send + Sync + 'static,
    F: Future<Output = Result<LeaderAnswer, ForwardFailure>> + Send + 'static,
{
    let (follower, mut placements) = mpsc::unbounded_channel();
    let placements = stream::poll_fn(move |context| placements.poll_recv(context))
        .ready_chunks(ITEMS_MAX)
        .map(move |placements| ForwardResponse { placements, leader: leader_mark(), ..ForwardResponse::default() });
    let handle = Arc::new(handle);
    let results = requests
        .flat_map(|ForwardRequest { items, .. }| stream::iter(items))
        .map(move |item| {
            let deadline = Instant::now() + Duration::from_millis(item.timeout_ms.into());
            let (principal, term) = (item.asker.into(), (item.term > 0).then_some(item.term));
            let placed = Placed { number: item.number, term, follower: Some(follower.clone()) };
            let handle = handle.clone();
            // Call `handle` inside the async block. Creating its future outside and capturing it would double the
            // block's size.
            async move {
                let answer = match item.call {
                    Some(call) => handle(principal, call, deadline, placed).await,
                    None => Err(ForwardFailure::Unknown("the leader did not recognize the forwarded request".into())),
                };
                let answer = answer.and_then(|answer| match answer.encoded_len() {
                    ..=RESULT_BYTES_MAX => Ok(answer),
                    _ => Err(ForwardFailure::Unknown("the result is too large to send between nodes".into())),
                });
                let answer = answer.unwrap_or_else(|failure| LeaderAnswer::Error(error(failure)));
                ForwardResult { number: item.number, result: Some(answer) }
            }
        })
        .buffer_unordered(QUEUE_MAX)
        .ready_chunks(ITEMS_MAX)
        .flat_map(|results| stream::iter(in_messages(results)))
        .map(move |results| {
            // Send the applied index only if at least one request succeeded. If every request failed, this node may no
            // longer be the leader, so the follower must not rely on this node's index.
            let leads = results.iter().any(|result| !matches!(result.result, Some(LeaderAnswer::Error(_))));
            ForwardResponse { results, applied: applied().filter(|_| leads), ..ForwardResponse::default() }
        });
    // End the stream after the last result. The placements would never end by themselves.
    let responses = stream::select(results.map(Some).chain(stream::iter([None])), placements.map(Some));
    responses.scan((), |(), response| std::future::ready(response)).boxed()
}

/// Splits `items` into runs of about [`MESSAGE_BYTES`], keeping their order. A larger item gets a run of its own.
fn in_messages<T: Message>(items: Vec<T>) -> Vec<Vec<T>> {
    if items.iter().map(T::encoded_len).sum::<usize>() <= MESSAGE_BYTES {
        return vec![items];
    }
    let (mut messages, mut bytes) = (Vec::<Vec<T>>::new(), 0);
    for item in items {
        bytes += item.encoded_len();
        match messages.last_mut().filter(|_| bytes <= MESSAGE_BYTES) {
            Some(message) => message.push(item),
            None => {
                bytes = item.encoded_len();
                messages.push(vec![item]);
            }
        }
    }
    messages
}

fn error(failure: ForwardFailure) -> ForwardError {
    let with = |kind: Kind, message: String| ForwardError { kind: kind.into(), message, ..ForwardError::default() };
    let (kind, message) = match failure {
        ForwardFailure::NotLeader => (Kind::NotLeader, String::new()),
        ForwardFailure::Unknown(reason) => (Kind::UnknownOutcome, reason),
        ForwardFailure::Refused(RequestError::DiskFull) => (Kind::DiskFull, String::new()),
        ForwardFailure::Refused(RequestError::QuotaExceeded { used, quota }) => {
            return ForwardError { used, quota, ..with(Kind::Quota, String::new()) };
        }
        ForwardFailure::Refused(RequestError::Rejected(rejection)) => {
            let message = RequestError::Rejected(rejection).to_string();
            return ForwardError { rejection: rejection.into(), ..with(Kind::Unavailable, message) };
        }
        ForwardFailure::Refused(RequestError::Unavailable { reason }) => (Kind::Unavailable, reason),
        ForwardFailure::Refused(RequestError::Unauthenticated(reason)) => (Kind::Unauthenticated, reason),
        ForwardFailure::Refused(RequestError::PermissionDenied(reason)) => (Kind::PermissionDenied, reason),
        ForwardFailure::Refused(other) => (Kind::Unavailable, other.to_string()),
    };
    with(kind, message)
}

fn failure(error: ForwardError) -> ForwardFailure {
    match error.kind() {
        _ if error.rejection() != Rejection::Unspecified => {
            ForwardFailure::Refused(RequestError::Rejected(error.rejection()))
        }
        Kind::NotLeader => ForwardFailure::NotLeader,
        Kind::DiskFull => ForwardFailure::Refused(RequestError::DiskFull),
        Kind::Quota => ForwardFailure::Refused(RequestError::QuotaExceeded { used: error.used, quota: error.quota }),
        Kind::Unavailable => ForwardFailure::Refused(RequestError::Unavailable { reason: error.message }),
        Kind::Unauthenticated => ForwardFailure::Refused(RequestError::Unauthenticated(error.message)),
        Kind::PermissionDenied => ForwardFailure::Refused(RequestError::PermissionDenied(error.message)),
        Kind::UnknownOutcome | Kind::Unspecified => ForwardFailure::Unknown(error.message),
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::internal::{self, ReadIndex};

    use super::*;

    #[test]
    fn large_items_get_messages_of_their_own() {
        let items = [10, 20, MESSAGE_BYTES, 30, MESSAGE_BYTES / 2, MESSAGE_BYTES / 2].map(|bytes| vec![1_u8; bytes]);
        let messages = in_messages(items.to_vec());
        assert_eq!(messages.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 2, 1]);
        assert_eq!(messages.concat(), items);
    }
    use mokv_store::Position;

    #[test]
    fn failures_round_trip() {
        let failures = [
            ForwardFailure::NotLeader,
            ForwardFailure::Unknown("lost".into()),
            ForwardFailure::Refused(RequestError::DiskFull),
            ForwardFailure::Refused(RequestError::QuotaExceeded { used: 5, quota: 4 }),
            ForwardFailure::Refused(RequestError::Unauthenticated("who?".into())),
            ForwardFailure::Refused(RequestError::PermissionDenied("no".into())),
            ForwardFailure::Refused(RequestError::Rejected(Rejection::SessionExpired)),
            ForwardFailure::Refused(RequestError::Unavailable { reason: "busy".into() }),
        ];
        for sent in failures {
            assert_eq!(failure(error(sent.clone())), sent);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn write_response_waits_for_local_apply() {
        let at = |index| Progress { applied: Some(Position { term: 1, index }), ..Progress::default() };
        let (publish, progress) = watch::channel(at(4));
        let learnt = Arc::new(Mutex::new(Vec::new()));
        let learn_commit = |committed: &LogId| learnt.lock().expect("a lock").push(committed.index);
        let mut unapplied = Unapplied::new(progress, learn_commit);
        let result = |number, result| ForwardResult { number, result: Some(result) };
        let write = |number| result(number, LeaderAnswer::Outcome(internal::Outcome::default()));
        let response =
            |results, index| ForwardResponse { results, applied: Some(LogId { term: 1, index }), ..Default::default() };
        assert_eq!(unapplied.hold(response(vec![write(1)], 4)), [write(1)]);

        let read = result(3, LeaderAnswer::ReadIndex(internal::LogId::default()));
        assert_eq!(unapplied.hold(response(vec![write(2), read.clone()], 5)), [read]);
        assert_eq!(unapplied.hold(response(vec![write(4)], 6)), []);
        assert_eq!(*learnt.lock().expect("a lock"), [5, 6], "the node need not wait for the leader's next request");
        publish.send_replace(at(5));
        let began = Instant::now();
        assert_eq!(unapplied.next().await, [write(2)]);
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert_eq!(unapplied.next().await, [write(4)], "the response is released after the timeout");
        assert_eq!(began.elapsed(), APPLY_MAX);
    }

    #[tokio::test]
    async fn only_leader_reports_applied_index() {
        let applied = async |answer: Result<LeaderAnswer, ForwardFailure>| {
            let item =
                ForwardItem { call: Some(Call::ReadIndex(ReadIndex {})), timeout_ms: 1000, ..Default::default() };
            let requests = stream::iter([ForwardRequest { items: vec![item] }]).boxed();
            let handle = move |_, _, _, _| std::future::ready(answer.clone());
            let mut responses = serve(requests, handle, || Some(LogId { term: 1, index: 9 }), || None);
            responses.next().await.expect("a response").applied
        };
        let answer = LeaderAnswer::ReadIndex(LogId::default());
        assert_eq!(applied(Ok(answer)).await, Some(LogId { term: 1, index: 9 }));
        assert_eq!(applied(Err(ForwardFailure::NotLeader)).await, None);
    }

    #[test]
    fn link_closes_when_either_direction_ends() {
        let open = || {
            let (jobs, queue) = mpsc::channel(1);
            (ForwardHandle { leader: Default::default(), jobs, pending: Pending::default() }, queue)
        };
        let (link, queue) = open();
        assert!(link.is_open());
        drop(queue);
        assert!(!link.is_open(), "the request stream has ended");

        let (link, _queue) = open();
        link.pending.fail("cut");
        assert!(!link.is_open(), "the response stream has ended");
    }

    #[tokio::test]
    async fn unsent_jobs_have_no_effect_and_sent_writes_are_unknown() {
        let pending = Pending::default();
        let job = |call| {
            let (reply, answer) = oneshot::channel();
            (Job { principal: Principal::Plain, call, deadline: Instant::now(), reply }, answer)
        };
        let (write, write_answer) = job(Call::Command(mokv_store::command::set("k", "v")));
        let (read, read_answer) = job(Call::ReadIndex(ReadIndex {}));
        let (gone, _) = job(Call::ReadIndex(ReadIndex {}));
        assert_eq!(pending.number(vec![write, read, gone], None).items.len(), 2);
        pending.fail("cut");
        assert_eq!(write_answer.await.expect("answer"), Err(ForwardFailure::Unknown("cut".into())));
        assert_eq!(read_answer.await.expect("answer"), Err(ForwardFailure::NotLeader));

        let (late, mut late_answer) = job(Call::Command(mokv_store::command::set("k", "v")));
        assert_eq!(pending.number(vec![late], None).items, [], "nothing should be sent after the stream has failed");
        assert_eq!(late_answer.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
