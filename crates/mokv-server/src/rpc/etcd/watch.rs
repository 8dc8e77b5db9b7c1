//! Implements etcd's `etcdserverpb.Watch` service, which multiplexes many watches over one stream.
//!
//! Each watch runs as a future that resolves with the next update and is then restarted. Cancelling a watch drops its
//! future, so no further events are sent for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{AbortHandle, Abortable, BoxFuture};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use mokv_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use mokv_proto::etcd::mvccpb::event::EventType;
use mokv_proto::etcd::mvccpb::{Event, KeyValue};
use tokio::sync::watch as tokio_watch;
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::range::{PAIR_BYTES, check_not_compacted};
use super::{Etcd, pair, range};
use crate::node::account::{CALL_BYTES, Reservation};
use crate::node::watches::WatchError;
use crate::node::{CallError, Gate, Watch};
use crate::rpc::call::audit::Client;
use crate::rpc::call::incoming::Requests;
use crate::rpc::call::outgoing::Responses;
use crate::rpc::kv::watch::at;
use crate::store::access::Needs;
use crate::store::{Change, Changes, Compacted};

/// The method name used for watch requests in the audit log.
const CALL: &str = "etcdserverpb.Watch/Watch";

/// The watch ID used in responses that do not belong to a specific watch.
const NO_WATCH: i64 = -1;

/// Up to this many watches of a stream run without taking turns of their own.
const FEW_WATCHES: usize = 16;

/// Interval between progress notifications for an idle watch. This is the interval that Kubernetes expects.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The handlers of the methods. See `routes.rs`.
impl Etcd {
    pub(in crate::rpc) async fn watch(
        &self,
        request: Request<Requests<WatchRequest>>,
    ) -> Result<Response<Responses<WatchResponse>>, Status> {
        let gate = self.begin(&request).await?;
        // Refuse the whole stream before a restore, because clients take a cancelled watch as final.
        gate.require(Needs::nothing)?;
        gate.budget().keep_until_end(0)?;
        let watches = Watches {
            etcd: self.clone(),
            gate,
            sending: None,
            requests: Some(request.into_inner()),
            running: BTreeMap::new(),
            next_id: 0,
            news: FuturesUnordered::new(),
            ready: VecDeque::new(),
            ask: tokio_watch::Sender::default(),
            progress: None,
            is_over: false,
        };
        Ok(Response::new(stream::unfold(Box::new(watches), Watches::next).boxed()))
    }
}

/// The state of one gRPC watch stream and all watches created on it.
struct Watches {
    etcd: Etcd,
    gate: Gate,
    /// Memory of the large revision that is being sent.
    sending: Option<Reservation>,
    /// Incoming requests. `None` once the client has closed its side of the stream, which leaves existing watches
    /// running.
    requests: Option<Requests<WatchRequest>>,
    running: BTreeMap<i64, AbortHandle>,
    next_id: i64,
    news: FuturesUnordered<Abortable<News>>,
    /// Responses waiting to be sent to the client.
    ready: VecDeque<WatchResponse>,
    /// Signals every watch on the stream to report its progress.
    ask: tokio_watch::Sender<()>,
    progress: Option<Progress>,
    is_over: bool,
}

/// A watch that is waiting for its next update.
type News = BoxFuture<'static, (Box<One>, Update)>;

/// A client's progress request that is waiting for all watches to report their revision.
struct Progress {
    /// IDs of the watches that have not reported their progress yet.
    missing: BTreeSet<i64>,
    /// The lowest revision that any watch has reported so far.
    seen: u64,
}

/// An event that wakes up the watch stream.
enum Woken {
    Update(Box<One>, Update),
    /// The client's next request, or `None` if the request stream has ended.
    Request(Option<Result<WatchRequest, Status>>),
    Stopping,
}

/// An update produced by a single watch.
enum Update {
    Changes {
        events: Vec<Event>,
        seen: u64,
        is_part: bool,
    },
    /// The watch has no further events up to this revision.
    Idle(u64),
    /// Reply to a progress request: all events up to this revision have been delivered. `None` if the watch is partway
    /// through the events of one revision.
    Asked(Option<u64>),
    Compacted(Compacted),
    /// The events of this revision could never fit into one response.
    TooLarge(u64),
    Refused(Status),
    Stopping,
}

impl Watches {
    async fn next(mut self: Box<Self>) -> Option<(Result<WatchResponse, Status>, Box<Self>)> {
        let mut stopping = self.etcd.stopping.clone();
        while !self.is_over {
            if let Some(answer) = self.ready.pop_front() {
                return Some((Ok(answer), self));
            }
            self.sending = None;
            let Self { requests, news, .. } = &mut *self;
            let request = async {
                match requests {
                    Some(requests) => requests.next().await,
                    None => std::future::pending().await,
                }
            };
            let woken = tokio::select! {
                biased;
                _ = stopping.wait_for(|stopping| *stopping) => Woken::Stopping,
                // Handle requests before events, so that a large backlog of events cannot delay creating or cancelling
                // a watch.
                request = request => Woken::Request(request),
                Some(news) = news.next(), if !news.is_empty() => match news {
                    Ok((_, Update::Stopping)) => Woken::Stopping,
                    Ok((one, news)) => Woken::Update(one, news),
                    // Skip a watch that has been cancelled.
                    Err(_) => continue,
                },
            };
            match woken {
                Woken::Update(one, news) => self.take(one, news),
                Woken::Request(Some(Ok(request))) => Box::pin(self.answer(request)).await,
                Woken::Request(Some(Err(refusal))) => {
                    self.is_over = true;
                    return Some((Err(refusal), self));
                }
                Woken::Request(None) => self.requests = None,
                Woken::Stopping => {
                    self.is_over = true;
                    return Some((Err(CallError::Stopping.into()), self));
                }
            }
            // Requests without a response and filtered events would not end this poll, and thousands may follow.
            if self.ready.is_empty() {
                yield_now().await;
            }
        }
        None
    }

    async fn answer(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                if let Some(running) = self.running.remove(&cancel.watch_id) {
                    running.abort();
                    self.forget_progress_of(cancel.watch_id);
                    let header = self.etcd.present_header();
                    let answer =
                        WatchResponse { header, watch_id: cancel.watch_id, canceled: true, ..Default::default() };
                    self.ready.push_back(answer);
                }
            }
            Some(RequestUnion::ProgressRequest(_)) if !self.running.is_empty() => {
                self.progress = Some(Progress { missing: self.running.keys().copied().collect(), seen: u64::MAX });
                self.ask.send_replace(());
            }
            Some(RequestUnion::ProgressRequest(_)) | None => {}
        }
    }

    async fn create(&mut self, mut create: WatchCreateRequest) {
        // Slices of the request would keep the connection's whole read buffer alive.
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
        if create.watch_id != 0 && self.running.contains_key(&create.watch_id) {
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
            let watch = self.gate.watch(keys, if start == 0 { newest } else { start - 1 }).await?;
            check_not_compacted(&self.gate, start)?;
            Ok((watch, kept))
        };
        let opened = match opening.await {
            Ok(opened) => Ok(opened),
            Err(CallError::Watch(WatchError::Compacted(compacted))) => Err(compacted),
            Err(CallError::View(_)) => Err(Compacted { oldest: 0 }),
            Err(CallError::Request(refused)) => {
                Client::of(&self.gate).note_refusal(CALL, &refused.into());
                let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
                return self.ready.push_back(refuse(reason));
            }
            Err(refusal) => {
                self.gate.budget().report_refusal(&refusal.into());
                return self.ready.push_back(refuse("etcdserver: too many requests"));
            }
        };
        let id = match create.watch_id {
            0 => {
                while self.running.contains_key(&self.next_id) {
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
                let progress_at = create.progress_notify.then(|| Instant::now() + PROGRESS_INTERVAL);
                let asked = self.ask.subscribe();

                self.run(Box::new(One {
                    id,
                    create,
                    watch,
                    asked,
                    progress_at,
                    parts: Vec::new(),
                    gathered: None,
                    _kept: kept,
                }));
            }

            Err(compacted) => self.cancel_compacted(id, compacted),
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

    fn run(&mut self, one: Box<One>) {
        let (abort, registration) = AbortHandle::new_pair();
        self.running.insert(one.id, abort);
        // A few watches cannot make one poll long, and timing them would slow down every event.
        let news = match self.running.len() > FEW_WATCHES {
            true => self.gate.budget().clone().in_turns(one.news().boxed()),
            false => one.news().boxed(),
        };
        self.news.push(Abortable::new(news, registration));
    }

    fn forget_progress_of(&mut self, id: i64) {
        if let Some(progress) = &mut self.progress {
            progress.missing.remove(&id);
        }
        self.tell_progress();
    }

    /// Queues the progress notification once all watches have reported. All events up to the reported revision are sent
    /// before the notification.
    fn tell_progress(&mut self) {
        if let Some(progress) = self.progress.take_if(|progress| progress.missing.is_empty())
            && progress.seen != u64::MAX
        {
            let header = Some(self.etcd.header(progress.seen));
            self.ready.push_back(WatchResponse { header, watch_id: NO_WATCH, ..WatchResponse::default() });
        }
    }

    fn take(&mut self, mut one: Box<One>, news: Update) {
        let id = one.id;
        let mut answer = WatchResponse { watch_id: id, ..WatchResponse::default() };
        match news {
            Update::Changes { events, seen, is_part } => {
                self.etcd.node.watches().count_events(events.len());
                self.sending = one.gathered.take();
                if !events.is_empty() || one.create.fragment {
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
                    // Drop the progress request if a watch cannot report its revision yet. The client will retry.
                    (progress, _) => *progress = None,
                }
                self.tell_progress();
            }
            Update::Compacted(compacted) => {
                self.running.remove(&id);
                self.forget_progress_of(id);
                return self.cancel_compacted(id, compacted);
            }
            // Report it like a compaction. Clients then list the keys again, and watch from a later revision.
            Update::TooLarge(revision) => {
                let reason = "one revision has more events than this node can hold in memory: set fragment";
                self.gate.budget().report(&format!("cancelled: {reason}"));
                self.running.remove(&id);
                self.forget_progress_of(id);
                let cancelled = self.compacted(id, Compacted { oldest: revision });
                return self.ready.push_back(WatchResponse { cancel_reason: reason.into(), ..cancelled });
            }
            Update::Refused(refused) => {
                Client::of(&self.gate).note_refusal(CALL, &refused);
                self.running.remove(&id);
                self.forget_progress_of(id);
                (answer.header, answer.canceled) = (self.etcd.present_header(), true);
                answer.cancel_reason = "etcdserver: permission denied".into();
                return self.ready.push_back(answer);
            }
            Update::Stopping => {}
        }
        self.run(one);
    }
}

/// The state of a single watch on a stream.
struct One {
    id: i64,
    create: WatchCreateRequest,
    watch: Watch,
    /// Notified when the client sends a progress request.
    asked: tokio_watch::Receiver<()>,
    /// When the next periodic progress notification is due.
    progress_at: Option<Instant>,
    /// Events buffered until the rest of their revision has been read.
    parts: Vec<Event>,
    /// Memory for `parts`.
    gathered: Option<Reservation>,
    /// Memory for the watch itself.
    _kept: Reservation,
}

impl One {
    async fn news(mut self: Box<Self>) -> (Box<Self>, Update) {
        let news = loop {
            enum Woken {
                Changes(Result<Changes, CallError>),
                Asked,
                Idle,
            }
            let woken = tokio::select! {
                biased;

                changes = self.watch.changes() => Woken::Changes(changes),
                _ = self.asked.changed() => Woken::Asked,
                () = at(self.progress_at) => Woken::Idle,
            };
            match woken {
                Woken::Changes(Err(CallError::Watch(WatchError::Compacted(compacted)))) => {
                    break Update::Compacted(compacted);
                }
                Woken::Changes(Err(CallError::Watch(WatchError::Stopping))) => break Update::Stopping,
                Woken::Changes(Err(refused)) => break Update::Refused(refused.into()),
                Woken::Changes(Ok(changes)) => {
                    let (is_part, seen) = (changes.next.is_within(), changes.next.revision());
                    for change in changes.changes {
                        let event = self.event(change);
                        self.parts.extend(event);
                    }
                    // Send all events of a revision in one response, unless the client has enabled fragmentation.
                    if !is_part || self.create.fragment {
                        break Update::Changes { events: std::mem::take(&mut self.parts), seen, is_part };
                    }
                    if self.gathered.is_none() && !Box::pin(self.reserve_revision()).await {
                        break Update::TooLarge(seen + 1);
                    }
                    yield_now().await;
                }
                Woken::Asked => break Update::Asked(self.watch.progress().filter(|_| self.parts.is_empty())),
                Woken::Idle => {
                    self.progress_at = Some(Instant::now() + PROGRESS_INTERVAL);
                    if let Some(seen) = self.watch.progress().filter(|_| self.parts.is_empty()) {
                        break Update::Idle(seen);
                    }
                }
            }
        };
        if matches!(news, Update::Changes { .. }) {
            self.progress_at = self.create.progress_notify.then(|| Instant::now() + PROGRESS_INTERVAL);
        }
        (self, news)
    }

    /// Reserves memory for the rest of a revision that must be sent in one response. Returns `false` if it could never
    /// fit.
    async fn reserve_revision(&mut self) -> bool {
        let size = self.watch.rest_of_revision().await;
        let values = if self.create.prev_kv { size.value_bytes } else { 0 };
        let bytes = (size.keys as usize + self.parts.len()) * 2 * PAIR_BYTES + (size.key_bytes + values) as usize;
        let fits = bytes <= self.watch.gate().budget().connection().account().single_bytes_max();
        if fits {
            self.gathered = Some(self.watch.gate().budget().reserve_all_results(bytes).await);
        }
        fits
    }

    /// Returns the value that `key` had before the transaction at `revision`. A transaction can write a key more than
    /// once, so the value is taken from the first buffered event for that key and revision.
    fn before(&self, key: &Bytes, revision: u64) -> Option<KeyValue> {
        let is_meant = |kv: &KeyValue| kv.key == key && kv.mod_revision == revision.cast_signed();
        self.parts.iter().find(|event| event.kv.as_ref().is_some_and(is_meant))?.prev_kv.clone()
    }

    /// Converts a change to an etcd event. Returns `None` if the watch's filters exclude it.
    fn event(&self, change: Change) -> Option<Event> {
        let Change { key, revision, new, old } = change;
        let filter = if new.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        if self.create.filters().any(|filtered| filtered == filter) {
            return None;
        }
        let prev_kv = match old.filter(|_| self.create.prev_kv) {
            // The key was already written earlier in the same transaction, so report its value from before the
            // transaction.
            Some(old) if old.mod_revision == revision => self.before(&key, revision),
            old => old.map(|old| pair(key.clone(), old)),
        };
        let (kind, kv) = match new {
            Some(new) => (EventType::Put, pair(key, new)),
            None => (EventType::Delete, KeyValue { key, mod_revision: revision.cast_signed(), ..KeyValue::default() }),
        };
        Some(Event { r#type: kind.into(), kv: Some(kv), prev_kv })
    }
}
