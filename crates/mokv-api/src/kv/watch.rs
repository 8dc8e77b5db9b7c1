//! The response stream of a `Watch` call.
//!
//! A watch has no task or queue of its own. Each poll reads the next changes from the store's history, so nothing is
//! buffered for a slow client. If the client falls too far behind, the next poll detects that.
//!
//! A client can ask for the existing keys first. These are also read on demand, one chunk at a time, at the watch's
//! start revision. Compaction can make that revision unreadable, but the watch would then have missed changes and
//! failed anyway.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use mokv_base::types::error::RequestError;
use mokv_node::watches::WatchError;
use mokv_node::{CHUNK, CallError, Consistency, Fresh, Limits, Named, Node, Staleness, Watch};
use mokv_proto::api::{GetResponse, WatchEvent, WatchRequest, WatchResponse, watch_event};
use mokv_store::{Change, Changes, KeyRange, Pair, Record, ViewError};
use prost::Message;
use tokio::time::{Instant, sleep_until};
use tonic::{Request, Response, Status};

use super::convert;
use crate::call::caller::gate_of;
use crate::call::{deadline, status};

/// The response stream of a `Watch` call.
pub(crate) type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

/// Bytes to reserve in a watch response for everything other than the event itself.
const EVENT_OVERHEAD_BYTES: usize = 64;

/// Minimum interval between progress notifications that a client can request.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Validates a watch request and returns its stream of events.
pub(crate) async fn watch(node: &Node, request: Request<WatchRequest>) -> Result<Response<WatchStream>, Status> {
    let gate = gate_of(node, &request);
    let deadline = deadline::of_caller(request.metadata());
    let request = request.into_inner();
    let range = range(&request, node.limits())?;
    let shape = Shape::of(&request, node.limits())?;
    let freshness = convert::freshness(request.consistency, 0, 0)?;
    // On a linearizable watch, a progress notification promises that the client has not missed any change in the
    // cluster. A node cannot confirm that without a leader, so such a watch requires one. Any other linearizable watch
    // ends only if the node knows that it misses changes.
    let least = if shape.progress_interval.is_some() { Staleness::NoLeader } else { Staleness::Behind };
    let ends_at = Some(least).filter(|_| freshness.consistency != Consistency::Local);
    if let Some(staleness) = ends_at.and_then(|least| node.staleness(least)) {
        return Err(stale(staleness));
    }
    let after = match request.start_revision {
        0 => {
            let named = if request.list_first { Named::Range(&range) } else { Named::Nothing };
            gate.without_expired(gate.fresh(freshness).await?, named).await?;
            node.revision()
        }
        start => start - 1,
    };
    let watch = gate.watch(range.clone(), after).await?;
    let next = if request.list_first { Next::List(range) } else { Next::Begin };
    let progress_at = shape.progress_interval.map(|interval| Instant::now() + interval);
    let answers = Answers {
        watch,
        until_stale: ends_at.map_or_else(|| std::future::pending().boxed(), |least| node.until_stale(least).boxed()),
        shape,
        next,
        begin: after,
        goes_on: false,
        deadline,
        progress_at,
    };
    Ok(Response::new(stream::unfold(answers, Answers::next).boxed()))
}

fn range(request: &WatchRequest, limits: &Limits) -> Result<KeyRange, Status> {
    let WatchRequest { key, prefix, start, end, .. } = request;
    if key.is_empty() {
        return Ok(convert::range(prefix.clone(), start.clone(), end.clone(), limits)?);
    }
    if !(prefix.is_empty() && start.is_empty() && end.is_empty()) {
        return Err(status::invalid("key", "specify either a key or a range to watch, not both"));
    }
    convert::check_key(key, limits)?;
    Ok(KeyRange::key(key.clone()))
}

/// Options that control the contents of a watch's responses.
struct Shape {
    previous: bool,
    keys_only: bool,
    puts: bool,
    deletes: bool,
    /// Interval between progress notifications on an idle watch. `None` disables them.
    progress_interval: Option<Duration>,
    /// Maximum response size that the client accepts.
    answer_bytes_max: usize,
}

impl Shape {
    fn of(request: &WatchRequest, limits: &Limits) -> Result<Self, Status> {
        if request.list_first && request.start_revision > 0 {
            return Err(status::invalid("list_first", "set list_first or start_revision, not both"));
        }
        if request.no_puts && request.no_deletes {
            return Err(status::invalid(
                "no_deletes",
                "cannot be combined with no_puts, because no events would remain",
            ));
        }
        let progress_interval = match Duration::from_millis(request.progress_interval_ms) {
            Duration::ZERO => None,
            interval if interval >= PROGRESS_INTERVAL_MIN => Some(interval),
            _ => {
                let description =
                    format!("the interval must be 0 (disabled) or at least {} ms", PROGRESS_INTERVAL_MIN.as_millis());
                return Err(status::invalid("progress_interval_ms", description));
            }
        };
        Ok(Self {
            previous: request.previous,
            keys_only: request.keys_only,
            puts: !request.no_puts,
            deletes: !request.no_deletes,
            progress_interval,
            answer_bytes_max: match request.max_response_bytes {
                0 => limits.answer_bytes_max(),
                bytes => bytes as usize,
            },
        })
    }

    fn wants(&self, change: &Change) -> bool {
        if change.new.is_some() { self.puts } else { self.deletes }
    }
}

/// The kind of response that a watch sends next.
enum Next {
    /// Continue the initial list with this remaining range.
    List(KeyRange),
    /// Send an empty response that contains the watch's start revision.
    Begin,
    Changes,
    /// End the stream, because the watch has failed.
    End,
}

/// The state of an active watch.
struct Answers {
    watch: Watch,
    /// Completes when the watch must end because this node may be out of date.
    until_stale: BoxFuture<'static, Staleness>,
    shape: Shape,
    next: Next,
    /// The revision of the initial list. The watch reports changes after this revision.
    begin: u64,
    /// Whether the previous response had the `more` flag set, so the client expects a continuation.
    goes_on: bool,
    /// The client's deadline, if it set one.
    deadline: Option<Instant>,
    /// When the next progress notification is due.
    progress_at: Option<Instant>,
}

impl Answers {
    async fn next(mut self) -> Option<(Result<WatchResponse, Status>, Self)> {
        let answer = match &self.next {
            Next::End => return None,
            Next::List(range) => {
                let range = range.clone();
                Box::pin(self.list(&range)).await
            }
            Next::Begin => {
                self.next = Next::Changes;
                Ok(WatchResponse { revision: self.begin, ..WatchResponse::default() })
            }
            Next::Changes => self.changes().await,
        };
        match &answer {
            Ok(answer) => {
                self.goes_on = answer.more;
                self.progress_at = self.shape.progress_interval.map(|interval| Instant::now() + interval);
                self.watch.gate().node().watches().count_events(answer.events.len());
            }
            Err(_) => self.next = Next::End,
        }
        Some((answer, self))
    }

    /// Returns the next chunk of the initial list.
    async fn list(&mut self, range: &KeyRange) -> Result<WatchResponse, Status> {
        let mut answer = WatchResponse { revision: self.begin, ..WatchResponse::default() };
        self.next = Next::Changes;
        // The store is empty at revision 0. Return early, because `view(0)` would read the latest revision instead.
        if self.begin == 0 {
            return Ok(answer);
        }
        let view = self.watch.gate().view(Fresh::LOCAL, range, self.begin).await;
        let chunk = view.map(|view| view.scan(range, CHUNK)).map_err(|error| match error {
            CallError::View(ViewError::Compacted(compacted)) => WatchError::Compacted(compacted).into(),
            error => error,
        })?;
        let pairs = chunk.pairs.into_iter().map(|Pair { key, record }| self.pair(key, record, self.begin));
        answer.pairs = pairs.collect();
        if let Some(next) = chunk.next {
            answer.more = true;
            self.next = Next::List(range.clone().starting_at(next));
        }
        Ok(answer)
    }

    /// Waits for the next batch of events or the next progress notification.
    async fn changes(&mut self) -> Result<WatchResponse, Status> {
        loop {
            let changes = tokio::select! {
                biased;

                staleness = &mut self.until_stale => return Err(stale(staleness)),
                changes = self.watch.changes() => Some(changes?),
                () = at(self.deadline) => return Err(CallError::DeadlineExceeded.into()),
                () = at(self.progress_at) => None,
            };
            let answer = match changes {
                Some(changes) => self.events(changes),
                None => self.progress(),
            };
            if let Some(answer) = answer {
                return Ok(answer);
            }
            // All changes were filtered out, and a long history of such changes may follow.
            tokio::task::yield_now().await;
        }
    }

    /// Converts changes to a watch response. Returns `None` if there is nothing to send after filtering.
    fn events(&self, changes: Changes) -> Option<WatchResponse> {
        let (revision, more) = (changes.next.revision(), changes.next.is_within());
        let wanted = changes.changes.into_iter().filter(|change| self.shape.wants(change));
        let events = wanted.map(|change| self.event(change)).collect();
        // The events of one revision can span several responses, and the client waits for a final one with
        // `more = false`. Send that final response even if it has no events.
        let is_awaited = self.goes_on && !more;
        let answer = WatchResponse { revision: revision + u64::from(more), events, pairs: Vec::new(), more };
        (is_awaited || !answer.events.is_empty()).then_some(answer)
    }

    /// Builds a progress notification with the revision up to which all events have been sent. Returns `None` if that
    /// revision is not known.
    fn progress(&mut self) -> Option<WatchResponse> {
        self.progress_at = self.shape.progress_interval.map(|interval| Instant::now() + interval);
        let revision = self.watch.progress()?;
        Some(WatchResponse { revision, ..WatchResponse::default() })
    }

    /// Converts a change to an event. Omits the previous value if the event would otherwise exceed the maximum response
    /// size.
    fn event(&self, change: Change) -> WatchEvent {
        let Change { key, revision, new, old } = change;
        let existed = new.as_ref().is_none_or(|new| new.version > 1);
        let previous_value_omitted = self.shape.previous && existed && old.is_none();
        let previous = old.filter(|_| self.shape.previous).map(|old| self.pair(key.clone(), old, revision - 1));
        let (kind, pair) = match new {
            Some(new) => (watch_event::Kind::Put, self.pair(key, new, revision)),
            None => {
                let (key, key_bytes) = convert::text(key);
                let pair = GetResponse { key, key_bytes, revision, mod_revision: revision, ..GetResponse::default() };
                (watch_event::Kind::Delete, pair)
            }
        };
        let mut event = WatchEvent { kind: kind.into(), pair: Some(pair), previous, previous_value_omitted };
        if event.previous.is_some() && event.encoded_len() + EVENT_OVERHEAD_BYTES > self.shape.answer_bytes_max {
            event.previous_value_omitted = true;
            event.previous.iter_mut().for_each(|previous| {
                previous.key.clear();
                previous.key_bytes.clear();
                previous.value.clear();
            });
        }
        event
    }

    fn pair(&self, key: bytes::Bytes, record: Record, revision: u64) -> GetResponse {
        let remaining = |deadline| self.watch.gate().node().remaining(deadline);
        let mut pair = convert::stored_pair(Pair { key, record }, revision, &remaining);
        if self.shape.keys_only {
            pair.value.clear();
        }
        pair
    }
}

/// Sleeps until `time`, or forever if `time` is `None`.
pub(crate) async fn at(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

fn stale(staleness: Staleness) -> Status {
    let reason = match staleness {
        Staleness::Behind => "it is missing recent writes. Watch another node",
        Staleness::NotReady | Staleness::NoLeader => "it has no leader. Watch another node",
    };
    RequestError::Unavailable { reason: reason.into() }.into()
}
