//! Implements etcd's `etcdserverpb.Watch` service, which multiplexes many watches over one stream.

mod one;
mod running;

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use mokv_base::environment::runtime::poll_again_later;
use mokv_base::types::error::RequestError;
use mokv_node::account::{CALL_BYTES, Reservation};
use mokv_node::watches::WatchError;
use mokv_node::{CallError, Gate, Missing, Node, Proof};
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use mokv_store::Compacted;
use mokv_store::access::{Needs, Principal};
use tokio::task::yield_now;
use tonic::codegen::http::request::Parts;
use tonic::{Code, Request, Response, Status};

use self::one::{One, Update};
use self::running::{Running, Step};
use super::range::check_not_compacted;
use super::{Etcd, error, range};
use crate::call::audit::Client;
use crate::call::budget::report_refusal;
use crate::call::caller::proof_of;
use crate::call::incoming::Requests;
use crate::call::outgoing::Responses;

/// The method name used for watch requests in the audit log.
const CALL: &str = "etcdserverpb.Watch/Watch";

/// The watch ID used in responses that do not belong to a specific watch.
const NO_WATCH: i64 = -1;

/// A stream with more watches than this has its CPU time measured, so that it cannot starve other connections.
const FEW_WATCHES: usize = 16;

/// Maximum number of idle watches that a stream polls before it yields to other tasks.
const IDLE_WATCHES_MAX: usize = 128;

/// Number of events that a busy stream handles between two checks for new requests. Checking more often would be slow,
/// because a check costs as much as an event.
const EVENTS_IN_A_ROW: usize = 16;

/// Maximum number of attempts to answer a progress request. An attempt fails if one watch lags behind a response that
/// was already sent. After the last attempt the request is dropped, as etcd does when a watch lags.
const PROGRESS_ROUNDS_MAX: usize = 4;

/// Returns whether a refused call is a watch stream whose token has expired or ended.
///
/// As in etcd, such a stream opens and refuses each watch. Only then does jetcd log in again, and Python's `etcd3` would
/// reopen a refused stream without a pause.
pub(crate) fn opens_despite(refusal: &CallError, call: &Parts, node: &Node) -> bool {
    let Proof::Token(token) = proof_of(&call.headers) else { return false };
    let is_about_token = matches!(
        refusal,
        CallError::Unauthenticated { missing: Missing::Token, .. }
            | CallError::Request(RequestError::Unauthenticated(_))
    );
    let is_watch = call.uri.path().strip_prefix('/') == Some(CALL);
    is_watch && is_about_token && node.login_of(&String::from_utf8_lossy(token)).is_some()
}

/// The handlers of the `Watch` service. They are registered in `routes.rs`.
impl Etcd {
    pub(crate) async fn watch(
        &self,
        request: Request<Requests<WatchRequest>>,
    ) -> Result<Response<Responses<WatchResponse>>, Status> {
        let gate = self.begin(&request).await?;
        // Refuse the whole stream while the cluster waits for a restore. Clients retry a failed stream, but they would
        // give up on a cancelled watch.
        if !matches!(gate.principal(), Principal::Unknown(_)) {
            gate.require(Needs::nothing)?;
        }
        gate.budget().keep_until_end(0)?;
        let watches = Watches {
            etcd: self.clone(),
            gate,
            sending: None,
            requests: Some(request.into_inner()),
            running: Running::new(),
            next_id: 0,
            events_in_a_row: 0,
            unfinished: None,
            ready: VecDeque::new(),
            progress: None,
            newest_sent: 0,
            failure: None,
            is_over: false,
        };
        Ok(Response::new(stream::unfold(Box::new(watches), Watches::next).boxed()))
    }
}

/// The state of one gRPC watch stream and all watches created on it.
struct Watches {
    etcd: Etcd,
    gate: Gate,
    /// Memory reservation for the events that are being sent. Only a revision too large to read at once needs one.
    sending: Option<Reservation>,
    /// Incoming requests. `None` once the client has closed its side of the stream, which leaves existing watches
    /// running.
    requests: Option<Requests<WatchRequest>>,
    running: Running<One>,
    next_id: i64,
    /// Number of events since the stream last looked for requests.
    events_in_a_row: usize,
    /// ID of the watch that has sent only some fragments of a response. No other watch may send until the last fragment
    /// is out, or etcd's client loses events.
    unfinished: Option<i64>,
    /// Responses waiting to be sent to the client.
    ready: VecDeque<WatchResponse>,
    progress: Option<PendingProgress>,
    /// The highest revision in the header of any response so far.
    newest_sent: u64,
    /// The error that ends the stream.
    failure: Option<Status>,
    is_over: bool,
}

/// A client's progress request that is waiting for all watches to report their revision.
struct PendingProgress {
    /// IDs of the watches that have not reported their progress yet.
    missing: BTreeSet<i64>,
    /// The lowest revision that any watch has reported so far.
    seen: u64,
    /// Number of attempts to answer this request so far.
    round: usize,
}

/// An event that wakes up the watch stream.
enum Woken {
    Update(i64, Update),
    /// The client's next request, or `None` if the request stream has ended.
    Request(Option<Result<WatchRequest, Status>>),
    Stopping,
}

impl Watches {
    async fn next(mut self: Box<Self>) -> Option<(Result<WatchResponse, Status>, Box<Self>)> {
        while !self.is_over {
            if let Some(failure) = self.failure.take() {
                self.is_over = true;
                return Some((Err(failure), self));
            }
            // Send a progress notification only after all queued responses. One of them may cancel a watch that has
            // missed events, and the client must see that first.
            if self.ready.is_empty() {
                self.tell_progress();
            }
            if let Some(answer) = self.ready.pop_front() {
                let revision = answer.header.as_ref().map_or(0, |header| header.revision.cast_unsigned());
                self.newest_sent = self.newest_sent.max(revision);
                return Some((Ok(answer), self));
            }
            self.sending = None;
            match self.wait().await {
                Woken::Update(_, Update::Stopping) | Woken::Stopping => self.failure = Some(CallError::Stopping.into()),
                Woken::Update(id, update) => self.take(id, update),
                Woken::Request(Some(Ok(request))) => Box::pin(self.answer(request)).await,
                Woken::Request(Some(Err(refusal))) => self.failure = Some(refusal),
                Woken::Request(None) => self.requests = None,
            }
            // Yield if there is nothing to send, so that thousands of filtered events cannot starve other tasks.
            if self.ready.is_empty() {
                yield_now().await;
            }
        }
        None
    }

    async fn wait(&mut self) -> Woken {
        let Self { etcd, gate, requests, running, events_in_a_row, unfinished, .. } = self;
        if let Some(id) = *unfinished
            && let Some(one) = running.get_mut(id)
        {
            return Woken::Update(id, poll_fn(|cx| one.poll_update(cx)).await);
        }
        let mut update = poll_fn(|cx| poll_update(running, gate, cx));
        if (1..EVENTS_IN_A_ROW).contains(events_in_a_row)
            && let Poll::Ready(woken) = poll_fn(|cx| Poll::Ready(update.poll_unpin(cx))).await
        {
            return woken;
        }
        *events_in_a_row = 0;
        let request = async {
            match requests {
                Some(requests) => requests.next().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = etcd.stopping.wait_for(|stopping| *stopping) => Woken::Stopping,
            // Handle requests before events, so that a large backlog of events cannot delay creating or cancelling a
            // watch.
            request = request => Woken::Request(request),
            woken = update => woken,
        }
    }

    async fn answer(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.ask_for_progress(1),
            None => {}
        }
    }

    async fn create(&mut self, mut create: WatchCreateRequest) {
        // Copy the keys, because slices of the request would keep the connection's whole read buffer alive.
        (create.key, create.range_end) =
            (Bytes::copy_from_slice(&create.key), Bytes::copy_from_slice(&create.range_end));
        let refuse = |reason: &str| WatchResponse {
            header: self.etcd.present_header(),
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        };
        if let Principal::Unknown(reason) = self.gate.principal() {
            self.gate.audit(CALL, "refused", reason);
            let reason = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
            return self.ready.push_back(refuse(reason));
        }
        if create.watch_id != 0 && self.running.contains(create.watch_id) {
            return self.ready.push_back(refuse("mvcc: duplicate watch ID provided on the WatchStream"));
        }
        // Treat an empty key as `\0`, the smallest possible key.
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
        let keys = range(&key, &create.range_end);
        if create.start_revision < 0 {
            return self.ready.push_back(refuse("etcdserver: mvcc: required revision has been compacted"));
        }
        if keys.is_empty() {
            return self.ready.push_back(refuse("mvcc: watcher range is empty"));
        }
        let newest = self.etcd.node.revision();
        let start = u64::try_from(create.start_revision).unwrap_or(0);
        let opening = async {
            let kept = self.gate.budget().keep(CALL_BYTES / 2 + 3 * (key.len() + create.range_end.len()))?;
            let after = if start == 0 { newest } else { start - 1 };
            let watch = self.gate.renewed().watch(keys, after).await?;
            check_not_compacted(&self.gate, start)?;
            Ok((watch, kept))
        };
        let opened = match opening.await {
            Ok(opened) => Ok(opened),
            Err(CallError::Watch(WatchError::Compacted(compacted))) => Err(compacted),
            Err(CallError::Withheld { oldest }) => Err(Compacted { oldest: oldest - 1 }),
            Err(CallError::View(_)) => Err(Compacted { oldest: 0 }),
            // The error is temporary, so end the whole stream instead of cancelling the watch. etcd's clients reconnect
            // after a stream ends, but never retry a cancelled watch.
            Err(CallError::Request(error)) if error.is_temporary() => {
                self.failure = Some(CallError::Request(error).into());
                return;
            }
            Err(CallError::Request(refused)) => {
                let answer = refuse("rpc error: code = PermissionDenied desc = etcdserver: permission denied");
                return self.deny(&refused.into(), answer);
            }
            Err(refusal) => {
                report_refusal(self.gate.budget(), &refusal.into());
                return self.ready.push_back(refuse("etcdserver: too many requests"));
            }
        };
        let id = match create.watch_id {
            0 => {
                while self.running.contains(self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            id => id,
        };
        // Include the current revision in the response that confirms the new watch. A client that gave no start
        // revision needs this to know where to resume after a reconnect.
        let header = Some(self.etcd.header(newest));
        self.ready.push_back(WatchResponse { header, watch_id: id, created: true, ..WatchResponse::default() });
        match opened {
            Ok((watch, kept)) => {
                let mut one = One::new(create, watch, kept);
                // Clients apply a progress notification to all their watches. Hold back a pending notification until
                // the new watch has caught up too.
                if let Some(progress) = &mut self.progress {
                    progress.missing.insert(id);
                    one.asked = Some(newest);
                }
                self.running.insert(id, one);
            }
            Err(compacted) => self.cancel_compacted(id, compacted),
        }
    }

    /// Sends `answer`, which cancels a watch that the client may not have.
    ///
    /// If the client's login has ended, ends the stream as unavailable instead. A client that knows the password then
    /// logs in again and resumes its watches.
    fn deny(&mut self, refused: &Status, answer: WatchResponse) {
        Client::of(&self.gate).note_refusal(CALL, refused);
        if refused.code() == Code::Unauthenticated && self.gate.principal().user().is_some() {
            self.failure = Some(error::error(Code::Unavailable, refused.message()));
        } else {
            self.ready.push_back(answer);
        }
    }

    fn cancel(&mut self, watch_id: i64) {
        if self.running.remove(watch_id) {
            self.forget_progress_of(watch_id);
            let header = self.etcd.present_header();
            self.ready.push_back(WatchResponse { header, watch_id, canceled: true, ..Default::default() });
        }
    }

    fn cancel_compacted(&mut self, watch_id: i64, compacted: Compacted) {
        let cancelled = self.compacted(watch_id, compacted);
        self.gate.budget().report_compacted(cancelled.compact_revision.cast_unsigned());
        self.ready.push_back(cancelled);
    }

    /// Builds the response that cancels a watch whose events have been compacted. The client can restart the watch from
    /// `compact_revision`.
    fn compacted(&self, watch_id: i64, compacted: Compacted) -> WatchResponse {
        let first = (compacted.oldest + 1).max(self.etcd.node.compacted_revision());
        let header = Some(ResponseHeader { revision: 0, ..self.etcd.header(0) });
        WatchResponse { header, watch_id, canceled: true, compact_revision: first.cast_signed(), ..Default::default() }
    }

    /// Drops a watch that has failed.
    fn end(&mut self, id: i64) {
        self.running.remove(id);
        self.unfinished = None;
        self.forget_progress_of(id);
    }

    fn forget_progress_of(&mut self, id: i64) {
        if let Some(progress) = &mut self.progress {
            progress.missing.remove(&id);
        }
    }

    /// Asks each watch to report when it has sent all events up to the current revision.
    fn ask_for_progress(&mut self, round: usize) {
        let (wanted, mut missing) = (self.etcd.node.revision(), BTreeSet::new());
        for (id, one) in self.running.wake_all() {
            one.asked = Some(wanted);
            missing.insert(id);
        }
        self.progress = (!missing.is_empty()).then_some(PendingProgress { missing, seen: u64::MAX, round });
    }

    /// Queues the progress notification once all watches have reported. All events up to the reported revision are sent
    /// before the notification.
    fn tell_progress(&mut self) {
        let Some(PendingProgress { seen, round, .. }) = self.progress.take_if(|progress| progress.missing.is_empty())
        else {
            return;
        };
        // Never announce a revision older than an earlier response. After a reconnect, etcd's client resumes all its
        // watches from the announced revision, and would receive events twice.
        if seen < self.newest_sent {
            if round < PROGRESS_ROUNDS_MAX {
                self.ask_for_progress(round + 1);
            }
        } else if seen != u64::MAX {
            let header = Some(self.etcd.header(seen));
            self.ready.push_back(WatchResponse { header, watch_id: NO_WATCH, ..WatchResponse::default() });
        }
    }

    fn take(&mut self, id: i64, update: Update) {
        let mut answer = WatchResponse { watch_id: id, ..WatchResponse::default() };
        self.events_in_a_row += 1;
        match update {
            Update::Changes { events, seen, is_part, is_wanted, gathered } => {
                self.etcd.node.watches().count_events(events.len());
                self.events_in_a_row += events.len().saturating_sub(1);
                self.sending = gathered;
                self.unfinished = is_part.then_some(id);
                if is_wanted {
                    answer.header = Some(self.etcd.header(seen + u64::from(is_part)));
                    (answer.events, answer.fragment) = (events, is_part);
                    self.ready.push_back(answer);
                }
            }
            Update::Idle(seen) => {
                answer.header = Some(self.etcd.header(seen));
                self.ready.push_back(answer);
            }
            Update::Asked(seen) => {
                match (&mut self.progress, seen) {
                    (Some(progress), Some(seen)) => {
                        progress.seen = progress.seen.min(seen);
                        progress.missing.remove(&id);
                    }
                    // Like etcd, drop the progress request if a watch has not started yet. The client will retry.
                    (progress, _) => *progress = None,
                }
            }
            Update::Compacted(compacted) => {
                self.end(id);
                self.cancel_compacted(id, compacted);
            }
            // Report an oversized revision as compacted, so that the client lists the keys again and watches from a
            // later revision.
            Update::TooLarge(revision) => {
                let reason = "one revision has more events than this node can hold in memory: set fragment";
                self.gate.budget().report(&format!("cancelled: {reason}"));
                self.end(id);
                let cancelled = self.compacted(id, Compacted { oldest: revision });
                self.ready.push_back(WatchResponse { cancel_reason: reason.into(), ..cancelled });
            }
            Update::Refused(refused) => {
                self.end(id);
                (answer.header, answer.canceled) = (self.etcd.present_header(), true);
                answer.cancel_reason = "etcdserver: permission denied".into();
                self.deny(&refused, answer);
            }
            Update::Stopping => {}
        }
    }
}

/// Polls the woken watches until one has an update.
fn poll_update(running: &mut Running<One>, gate: &Gate, cx: &mut Context<'_>) -> Poll<Woken> {
    // Measure CPU time only if the stream has many watches. A few watches are quick to poll, and timing them would slow
    // down every event.
    let is_timed = running.count() > FEW_WATCHES;
    let mut step = |cx: &mut Context<'_>| Poll::Ready(running.step(cx, One::poll_update));
    for _ in 0..IDLE_WATCHES_MAX {
        let stepped = match is_timed {
            true => gate.budget().connection().poll_in_turn(cx, &mut Duration::default(), &mut step),
            false => step(cx),
        };
        match ready!(stepped) {
            Step::Ready(id, update) => return Poll::Ready(Woken::Update(id, update)),
            Step::Nothing => {}
            Step::Asleep => return Poll::Pending,
        }
    }
    poll_again_later(cx)
}
