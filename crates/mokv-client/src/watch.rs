//! Watches on keys and ranges. [`WatchBuilder`] configures a watch, and [`Watch`] manages its stream and timeouts.
//!
//! [`Cursor`] tracks the watch's position without performing I/O. It delivers each revision completely, exactly once
//! and in order, even if nodes crash, hang or restart. If changes were missed, the caller receives an error or a fresh
//! listing.

use std::collections::VecDeque;
use std::future::IntoFuture;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use mokv_proto::api::watch_event::Kind;
use mokv_proto::api::{Consistency, WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Code, Request, Status, Streaming};

use crate::client::{Client, Sent};
use crate::duration::millis;
use crate::error::Error;
use crate::pair::Pair;
use crate::range::KeyRange;
use crate::transport::calls::{ANSWER_BYTES_MAX, Opened, Source};
use crate::transport::retry::{Limit, pause};

/// Default time without any message after which a watch switches to another node. A healthy node sends several progress
/// notifications within this time.
const SILENCE: Duration = Duration::from_secs(10);
/// The shortest such time that the client chooses by itself. A busy node may pause for a moment.
const SILENCE_MIN: Duration = Duration::from_secs(2);
/// Number of progress notifications (heartbeats) that a node should send within the watch's idle timeout. With three,
/// the watch doesn't switch nodes just because one or two are late.
const MARKS_PER_SILENCE: u32 = 3;
/// The shortest interval between progress notifications that the server accepts.
const MARK_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// All changes to the watched keys in a single revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// The revision at which the changes were made.
    pub revision: u64,
    /// One event per changed key, in the order in which the changes were applied.
    pub events: Vec<Event>,
}

/// A change to a single key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Event {
    /// The key that changed.
    pub key: String,
    /// The new key-value pair, or `None` if the key was deleted or expired.
    pub pair: Option<Pair>,
    /// The previous key-value pair, if it was requested and the key existed.
    pub previous: Option<Pair>,
}

/// An item returned by a [`Watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchItem {
    /// The changes made to the watched keys in one revision.
    Changes(Changes),
    /// A full listing of the watched keys, which replaces any state that the caller has cached. Only sent if
    /// [`WatchBuilder::list_first`] is set.
    Listed {
        /// The revision at which the keys were listed.
        revision: u64,
        /// The key-value pairs, sorted by key.
        pairs: Vec<Pair>,
        /// `true` if the keys were listed again because the watch fell behind or was disconnected for too long. Any key
        /// missing from `pairs` has been deleted in the meantime.
        again: bool,
    },
}

/// A request to watch a key or a range of keys. See [`Client::watch`].
#[derive(Debug, Clone)]
#[must_use = "a watch does not start unless awaited"]
pub struct WatchBuilder {
    client: Client,
    request: WatchRequest,
    /// Whether the watch is on a single key rather than a range.
    is_of_key: bool,
    silence: Duration,
    /// Longest interval between progress notifications, apart from what `silence` requires.
    progress_max: Duration,
    lists_on_reconnect: bool,
}

impl Client {
    /// Watches a key for changes.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
    /// use mokv_client::WatchItem;
    ///
    /// let mut watch = client.watch("config").list_first().await?;
    /// loop {
    ///     match watch.next().await? {
    ///         WatchItem::Listed { pairs, .. } => println!("current value: {:?}", pairs.first().map(|pair| &pair.value)),
    ///         WatchItem::Changes(changes) => println!("changes: {:?} at revision {}", changes.events, changes.revision),
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// See [`Watch::next`].
    pub fn watch(&self, key: impl Into<String>) -> WatchBuilder {
        let watch = WatchBuilder::new(self, WatchRequest { key: key.into(), ..WatchRequest::default() });
        WatchBuilder { is_of_key: true, ..watch }
    }

    /// Watches a range of keys for changes.
    ///
    /// # Errors
    ///
    /// See [`Watch::next`].
    pub fn watch_range(&self, range: KeyRange) -> WatchBuilder {
        let KeyRange { prefix, start, end } = range;
        WatchBuilder::new(self, WatchRequest { prefix, start, end, ..WatchRequest::default() })
    }
}

impl WatchBuilder {
    fn new(client: &Client, request: WatchRequest) -> Self {
        let request = WatchRequest { max_response_bytes: ANSWER_BYTES_MAX, ..request };
        Self {
            client: client.clone(),
            request,
            is_of_key: false,
            silence: SILENCE,
            progress_max: Duration::MAX,
            lists_on_reconnect: false,
        }
    }

    /// Starts the watch at `revision` (inclusive), which may be in the past. The default of 0 watches only future
    /// changes.
    ///
    /// The watch fails with [`Error::Compacted`] if all nodes have compacted the revision.
    pub fn from_revision(mut self, revision: u64) -> Self {
        self.request.start_revision = revision;
        self
    }

    /// Lists the current key-value pairs first, then delivers all changes made after the listing. If the watch ever
    /// misses changes, it lists the pairs again.
    ///
    /// This can't be combined with [`WatchBuilder::from_revision`].
    pub fn list_first(mut self) -> Self {
        self.request.list_first = true;
        self
    }

    /// Like [`WatchBuilder::list_first`], but also lists the pairs again whenever the watch reconnects.
    ///
    /// Use this to notice a rollback of the cluster's disks, after which revision numbers are reused for different
    /// changes.
    ///
    /// The watch never switches to another cluster. It fails with [`Error::OtherCluster`] instead.
    pub fn list_on_reconnect(self) -> Self {
        Self { lists_on_reconnect: true, ..self.list_first() }
    }

    /// Includes the previous key-value pair in each event.
    pub fn previous(mut self) -> Self {
        self.request.previous = true;
        self
    }

    /// Requests only the keys, without their values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Filters out the events for keys that are created or updated.
    pub fn no_puts(mut self) -> Self {
        self.request.no_puts = true;
        self
    }

    /// Filters out the events for keys that are deleted.
    pub fn no_deletes(mut self) -> Self {
        self.request.no_deletes = true;
        self
    }

    /// Sets the consistency level used to determine the watch's starting revision. The default,
    /// [`Consistency::Linearizable`], starts at the cluster's latest revision and misses no later change.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.request.consistency = consistency.into();
        self
    }

    /// Sets how long to wait for an event or progress notification before switching to another node. Defaults to 10
    /// seconds. A node that stops answering altogether is left within 2 seconds.
    pub fn silence(mut self, silence: Duration) -> Self {
        self.silence = silence;
        self
    }

    /// Asks for a progress notification at this interval, and switches nodes after as few missing ones as is safe.
    pub(crate) fn progress_every(mut self, interval: Duration) -> Self {
        self.silence = (interval * MARKS_PER_SILENCE).clamp(SILENCE_MIN, SILENCE);
        self.progress_max = interval;
        self
    }

    /// Overrides the client's timeout for starting the watch and for resuming it on another node.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }
}

impl IntoFuture for WatchBuilder {
    type Output = Result<Watch, Error>;
    type IntoFuture = Sent<Watch>;

    fn into_future(mut self) -> Self::IntoFuture {
        let interval = (self.silence / MARKS_PER_SILENCE).min(self.progress_max).max(MARK_INTERVAL_MIN);
        self.request.progress_interval_ms = millis(interval);
        Box::pin(async move {
            // Reject an empty key here, because the server would interpret it as "watch all keys".
            if self.is_of_key && self.request.key.is_empty() {
                return Err(Error::Invalid("the key to watch must not be empty".into()));
            }
            let cursor = Cursor::new(self.request)?;
            let mut watch = Watch {
                client: self.client,
                cursor,
                silence: self.silence.max(interval),
                lists_on_reconnect: self.lists_on_reconnect,
                stream: None,
                failing_since: None,
                failures: 0,
                ready: VecDeque::new(),
            };
            while !watch.cursor.has_begun() {
                watch.advance().await?;
            }
            Ok(watch)
        })
    }
}

/// A stream of changes to the watched keys. Dropping it cancels the watch.
///
/// Reading slowly puts little load on the cluster, because nodes don't queue events for each watch. If the history is
/// compacted before the caller has read it, the watch returns an error or a fresh listing.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    cursor: Cursor<Source>,
    silence: Duration,
    lists_on_reconnect: bool,
    stream: Option<Opened<Streaming<WatchResponse>>>,
    /// Time at which the current series of connection attempts started. Reset when a node responds.
    failing_since: Option<Instant>,
    failures: u32,
    ready: VecDeque<WatchItem>,
}

impl Watch {
    /// Waits for the next item. If the serving node fails or stops responding, the watch resumes on another node
    /// without losing events.
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    ///
    /// - [`Error::Unavailable`] if no node responds within the client's timeout. Call this method again to resume where
    ///   the watch left off.
    /// - [`Error::Compacted`] if changes were missed, or [`Error::OtherCluster`] if the cluster was replaced. Both end
    ///   the watch. A watch with `list_first` lists the keys again instead of failing.
    ///
    /// See [`Error`] for other errors.
    pub async fn next(&mut self) -> Result<WatchItem, Error> {
        loop {
            if let Some(item) = self.ready.pop_front() {
                return Ok(item);
            }
            self.advance().await?;
        }
    }

    /// Like `next`, but returns `None` once all changes up to and including `revision` have been delivered.
    ///
    /// # Errors
    ///
    /// Same as [`Watch::next`].
    pub async fn next_until(&mut self, revision: u64) -> Result<Option<WatchItem>, Error> {
        while self.revision() < revision {
            if let Some(item) = self.ready.pop_front() {
                return Ok(Some(item));
            }
            self.advance().await?;
        }
        Ok(None)
    }

    /// Returns the revision up to which all changes have been delivered. Initially, this is the revision at which the
    /// watch started.
    pub fn revision(&self) -> u64 {
        match self.ready.front() {
            Some(WatchItem::Changes(Changes { revision, .. }) | WatchItem::Listed { revision, .. }) => {
                revision.saturating_sub(1)
            }
            None => self.cursor.seen(),
        }
    }

    /// Waits for the next response unless items are ready. Returns all ready items, and the revision up to which
    /// everything has now been delivered.
    pub(crate) async fn delivered(&mut self) -> Result<(VecDeque<WatchItem>, u64), Error> {
        if self.ready.is_empty() {
            self.advance().await?;
        }
        Ok((mem::take(&mut self.ready), self.cursor.seen()))
    }

    /// Returns whether the watch still follows the cluster that `client` is bound to.
    pub(crate) fn is_of(&self, client: &Client) -> bool {
        Arc::ptr_eq(&self.client.shared, &client.shared)
    }

    /// Processes one response or error from the stream, or opens a stream if none is open.
    async fn advance(&mut self) -> Result<(), Error> {
        let Some(opened) = &mut self.stream else { return self.begin().await };
        if !self.client.is_local(&opened.source) {
            self.stream = None;
            return Ok(());
        }
        let answer = tokio::select! {
            biased;
            answer = timeout(self.silence, opened.stream.message()) => answer,
            () = opened.source.frozen() => Ok(Err(Status::unavailable("the node has stopped answering"))),
        };
        let error = match answer {
            Ok(Ok(Some(answer))) => {
                (self.failing_since, self.failures) = (None, 0);
                self.ready.extend(self.cursor.answered(answer));
                return Ok(());
            }
            Ok(Ok(None)) => Error::Unavailable("the node closed the watch stream".into()),
            Ok(Err(status)) => {
                opened.source.broke(&status);
                Error::of_stream(&status)
            }
            Err(_) => Error::Unavailable(format!("the watch received no response for {:?}", self.silence)),
        };
        let source = opened.source.clone();
        self.stream = None;
        source.avoid();
        self.failed(source, error)
    }

    /// Opens a stream that starts or resumes the watch at the cursor's position.
    async fn begin(&mut self) -> Result<(), Error> {
        let since = *self.failing_since.get_or_insert_with(Instant::now);
        let deadline = since + self.client.timeout;
        // Retry immediately after the first failure, and back off after further failures.
        if let Some(pauses) = self.failures.checked_sub(2) {
            sleep_until(deadline.min(Instant::now() + pause(pauses, self.client.draw()))).await;
        }
        if self.lists_on_reconnect {
            self.cursor.list_again();
        }
        let request = self.cursor.request();
        let opened = self.client.open(Limit { timeout: self.client.timeout, deadline }, |attempt| {
            // Don't set a gRPC deadline, because it would limit the lifetime of the whole stream.
            let request = Request::new(request.clone());
            async move { keep_refusal(attempt.kv().watch(request).await) }
        });
        match opened.await {
            Ok(Opened { source, stream: Ok(answers) }) => {
                self.stream = Some(Opened { source, stream: answers.into_inner() });
                Ok(())
            }
            Ok(Opened { source, stream: Err(status) }) => {
                source.avoid();
                self.failed(source, Error::of_stream(&status))
            }
            // The cluster was replaced. Switch to the new cluster and list the keys again.
            Err(Error::OtherCluster(_)) if self.cursor.asked.list_first && !self.lists_on_reconnect => {
                self.client = self.client.start_over();
                self.cursor.list_again();
                Ok(())
            }
            Err(error) => {
                self.failing_since = None;
                self.failures += 1;
                Err(error)
            }
        }
    }

    fn failed(&mut self, source: Source, error: Error) -> Result<(), Error> {
        self.failures += 1;
        let out_of_time = self.failing_since.is_some_and(|since| since.elapsed() >= self.client.timeout);
        match self.cursor.failed(source, error) {
            Next::Again(_) if !out_of_time => Ok(()),
            Next::Again(error) | Next::End(error) => {
                self.failing_since = None;
                Err(error)
            }
        }
    }
}

/// Wraps a "revision compacted" error as `Ok(Err(status))`, so that the retry loop doesn't treat it as fatal. The watch
/// can then try another node, which may still have the revision.
fn keep_refusal<T>(answer: Result<T, Status>) -> Result<Result<T, Status>, Status> {
    match answer {
        Err(status) if status.code() == Code::OutOfRange => Ok(Err(status)),
        answer => answer.map(Ok),
    }
}

/// Tracks the position of a watch, so that the watch can be resumed on another node.
#[derive(Debug)]
struct Cursor<N> {
    /// The caller's original request.
    asked: WatchRequest,
    phase: Phase,
    /// Whether at least one response has been received.
    is_confirmed: bool,
    /// Nodes that have already compacted the revision that the watch needs next.
    forgetful: Vec<N>,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for the first response, which contains the starting revision.
    Beginning,
    /// Receiving a full listing. Pairs are buffered until the listing is complete, and discarded if the stream fails.
    Listing { pairs: Vec<Pair>, again: bool },
    /// Receiving changes. All revisions up to `seen` have been delivered, and `part` buffers a partially received
    /// revision.
    Following { seen: u64, part: Option<Changes> },
}

/// The action to take after a watch stream fails.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// Resume the watch by sending [`Cursor::request`] to another node.
    Again(Error),
    /// Return the error to the caller.
    End(Error),
}

impl<N: PartialEq> Cursor<N> {
    fn new(asked: WatchRequest) -> Result<Self, Error> {
        let phase = match (asked.list_first, asked.start_revision) {
            (true, 0) => Phase::Listing { pairs: Vec::new(), again: false },
            (true, _) => {
                return Err(Error::Invalid("list_first cannot be combined with a start revision".into()));
            }
            (false, 0) => Phase::Beginning,
            (false, start) => Phase::Following { seen: start - 1, part: None },
        };
        Ok(Self { asked, phase, is_confirmed: false, forgetful: Vec::new() })
    }

    /// Returns `true` once a node has confirmed the watch and any initial listing is complete.
    fn has_begun(&self) -> bool {
        self.is_confirmed && matches!(self.phase, Phase::Following { .. })
    }

    fn seen(&self) -> u64 {
        match self.phase {
            Phase::Following { seen, .. } => seen,
            Phase::Beginning | Phase::Listing { .. } => 0,
        }
    }

    /// Builds the request that starts or resumes the watch. A partially received listing or revision is discarded and
    /// requested again.
    fn request(&mut self) -> WatchRequest {
        let mut request = self.asked.clone();
        match &mut self.phase {
            Phase::Beginning => {}
            Phase::Listing { pairs, again } => {
                pairs.clear();
                if *again {
                    // Use a linearizable read, so that the new listing isn't older than the events already delivered.
                    request.set_consistency(Consistency::Linearizable);
                }
            }
            Phase::Following { seen, part } => {
                *part = None;
                request.list_first = false;
                request.start_revision = *seen + 1;
            }
        }
        request
    }

    fn answered(&mut self, answer: WatchResponse) -> Vec<WatchItem> {
        self.is_confirmed = true;
        self.forgetful.clear();
        match &mut self.phase {
            Phase::Beginning => {
                self.phase = Phase::Following { seen: answer.revision, part: None };
                Vec::new()
            }
            Phase::Listing { pairs, again } => {
                pairs.extend(answer.pairs.into_iter().map(Pair::from));
                if answer.more {
                    return Vec::new();
                }
                let (revision, pairs, again) = (answer.revision, mem::take(pairs), *again);
                self.phase = Phase::Following { seen: revision, part: None };
                vec![WatchItem::Listed { revision, pairs, again }]
            }
            Phase::Following { seen, part } => follow(seen, part, answer),
        }
    }

    /// Restarts the watch with a full listing after changes were missed.
    fn list_again(&mut self) {
        if let Phase::Following { .. } = self.phase {
            self.phase = Phase::Listing { pairs: Vec::new(), again: true };
        }
    }

    fn failed(&mut self, node: N, error: Error) -> Next {
        match error {
            Error::Unavailable(_) => Next::Again(error),
            Error::Compacted { .. } if self.asked.list_first => {
                self.list_again();
                Next::Again(error)
            }
            // Try the other nodes before giving up, because a node that joined recently has less history.
            Error::Compacted { .. } if !self.forgetful.contains(&node) => {
                self.forgetful.push(node);
                Next::Again(error)
            }
            error => Next::End(error),
        }
    }
}

/// Groups a response's events by revision and returns the groups. If the last revision continues in the next response,
/// its events are held back in `part`.
fn follow(seen: &mut u64, part: &mut Option<Changes>, answer: WatchResponse) -> Vec<WatchItem> {
    let whole_until = if answer.more { answer.revision.saturating_sub(1) } else { answer.revision };
    let mut items = Vec::new();
    for event in answer.events {
        let kind = event.kind();
        let Some(pair) = event.pair.map(Pair::from) else { continue };
        let revision = pair.mod_revision;
        // Skip events that have already been delivered, in case a node resumes from an earlier revision than requested.
        if revision <= *seen {
            continue;
        }
        if part.as_ref().is_some_and(|part| part.revision != revision) {
            items.extend(part.take().map(WatchItem::Changes));
        }
        let (key, previous) = (pair.key.clone(), event.previous.map(Pair::from));
        let event = Event { key, pair: (kind == Kind::Put).then_some(pair), previous };
        part.get_or_insert_with(|| Changes { revision, events: Vec::new() }).events.push(event);
    }
    items.extend(part.take_if(|part| part.revision <= whole_until).map(WatchItem::Changes));
    *seen = whole_until.max(*seen);
    items
}

#[cfg(test)]
mod tests {
    use mokv_proto::api::{GetResponse, WatchEvent};

    use super::*;

    fn event(key: &str, revision: u64, kind: Kind) -> WatchEvent {
        let pair = GetResponse { key: key.into(), mod_revision: revision, ..GetResponse::default() };
        WatchEvent { kind: kind.into(), pair: Some(pair), ..WatchEvent::default() }
    }

    fn put(key: &str, revision: u64) -> WatchEvent {
        event(key, revision, Kind::Put)
    }

    fn answer(revision: u64, more: bool, events: impl IntoIterator<Item = WatchEvent>) -> WatchResponse {
        WatchResponse { revision, events: events.into_iter().collect(), pairs: Vec::new(), more }
    }

    fn listed(revision: u64, more: bool, keys: &[&str]) -> WatchResponse {
        let pairs = keys.iter().map(|&key| GetResponse { key: key.into(), ..GetResponse::default() }).collect();
        WatchResponse { revision, events: Vec::new(), pairs, more }
    }

    fn cursor(asked: WatchRequest) -> Cursor<u8> {
        Cursor::new(asked).expect("a valid request")
    }

    /// Formats watch items for assertions. For example, `7 a b-` means that revision 7 set `a` and deleted `b`.
    fn told(items: Vec<WatchItem>) -> Vec<String> {
        let names = |changes: &Changes| {
            let events = changes.events.iter();
            events
                .map(|event| format!(" {}{}", event.key, if event.pair.is_some() { "" } else { "-" }))
                .collect::<String>()
        };
        let tell = |item: WatchItem| match item {
            WatchItem::Changes(changes) => format!("{}{}", changes.revision, names(&changes)),
            WatchItem::Listed { revision, pairs, again } => {
                let keys: Vec<_> = pairs.iter().map(|pair| pair.key.as_str()).collect();
                format!("{revision} = {}{}", keys.join(" "), if again { " again" } else { "" })
            }
        };
        items.into_iter().map(tell).collect()
    }

    fn unavailable() -> Error {
        Error::Unavailable("broke".into())
    }

    const NODE: u8 = 0;
    const OTHER: u8 = 1;

    #[test]
    fn revisions_are_delivered_complete_and_once() {
        let mut cursor = cursor(WatchRequest::default());
        assert!(!cursor.has_begun());
        assert!(cursor.answered(answer(4, false, [])).is_empty());
        assert!(cursor.has_begun());
        let events = [put("a", 5), event("b", 5, Kind::Delete), put("a", 6)];
        assert_eq!(told(cursor.answered(answer(8, false, events))), ["5 a b-", "6 a"]);
        assert_eq!(cursor.seen(), 8);
        // Revision 9 is split across several responses, and is not delivered until it is complete.
        assert!(cursor.answered(answer(9, true, [put("a", 9)])).is_empty());
        assert_eq!(cursor.seen(), 8);
        assert!(cursor.answered(answer(9, true, [put("b", 9)])).is_empty());
        assert_eq!(told(cursor.answered(answer(10, true, [put("c", 9), put("a", 10)]))), ["9 a b c"]);
        // The event for revision 11 shows that revision 10 is complete, so both are delivered.
        assert_eq!(told(cursor.answered(answer(11, false, [put("a", 11)]))), ["10 a", "11 a"]);
        assert!(cursor.answered(answer(12, true, [put("a", 12)])).is_empty());
        assert_eq!(told(cursor.answered(answer(12, false, []))), ["12 a"]);
    }

    #[test]
    fn watch_resumes_after_the_last_complete_revision() {
        let mut cursor = cursor(WatchRequest { key: "a".into(), ..WatchRequest::default() });
        assert_eq!(cursor.failed(NODE, unavailable()), Next::Again(unavailable()));
        assert_eq!(cursor.request().start_revision, 0, "the watch has no start revision yet");
        cursor.answered(answer(4, false, []));
        cursor.answered(answer(6, true, [put("a", 6)]));
        assert_eq!(cursor.failed(NODE, unavailable()), Next::Again(unavailable()));
        let request = cursor.request();
        assert_eq!((request.start_revision, request.key.as_str()), (6, "a"));
        // The watch resumes on a lagging node, which resends an old event. The cursor must skip that event.
        assert!(cursor.answered(answer(3, false, [])).is_empty());
        let events = [put("a", 4), put("a", 6)];
        assert_eq!(told(cursor.answered(answer(6, false, events))), ["6 a"]);
        assert_eq!(cursor.request().start_revision, 7);
        // A progress notification without events also advances the resume position.
        cursor.answered(answer(20, false, []));
        assert_eq!(cursor.request().start_revision, 21);
    }

    #[test]
    fn compacted_revision_is_retried_on_other_nodes() {
        let mut cursor = cursor(WatchRequest { start_revision: 3, ..WatchRequest::default() });
        assert!(!cursor.has_begun(), "no node has confirmed the watch");
        let compacted = || Error::Compacted { oldest: 5, message: "forgotten".into() };
        assert_eq!(cursor.failed(NODE, compacted()), Next::Again(compacted()));
        assert_eq!(cursor.failed(OTHER, compacted()), Next::Again(compacted()));
        assert_eq!(cursor.request().start_revision, 3);
        assert_eq!(cursor.failed(NODE, compacted()), Next::End(compacted()));
        // A successful response clears the list of nodes that reported compaction, so they are tried again.
        cursor.answered(answer(7, false, []));
        assert_eq!(cursor.failed(NODE, compacted()), Next::Again(compacted()));
        let invalid = || Error::Invalid("key".into());
        assert_eq!(cursor.failed(NODE, invalid()), Next::End(invalid()));
    }

    #[test]
    fn interrupted_listing_restarts() {
        let mut cursor = cursor(WatchRequest {
            list_first: true,
            consistency: Consistency::Local.into(),
            ..WatchRequest::default()
        });
        assert!(cursor.answered(listed(5, true, &["a"])).is_empty());
        assert_eq!(cursor.failed(NODE, unavailable()), Next::Again(unavailable()));
        let request = cursor.request();
        assert!(request.list_first && request.consistency() == Consistency::Local);
        assert!(cursor.answered(listed(6, true, &["b"])).is_empty());
        assert!(!cursor.has_begun());
        assert_eq!(told(cursor.answered(listed(6, false, &["c"]))), ["6 = b c"]);
        assert!(cursor.has_begun());
        assert_eq!(told(cursor.answered(answer(7, false, [put("b", 7)]))), ["7 b"]);

        // After a compaction error, the cursor requests a new listing with a linearizable read.
        let compacted = || Error::Compacted { oldest: 50, message: "forgotten".into() };
        assert_eq!(cursor.failed(NODE, compacted()), Next::Again(compacted()));
        assert_eq!(cursor.failed(NODE, compacted()), Next::Again(compacted()));
        let request = cursor.request();
        assert!(request.list_first && request.start_revision == 0);
        assert_eq!(request.consistency(), Consistency::Linearizable);
        assert_eq!(told(cursor.answered(listed(60, false, &["d"]))), ["60 = d again"]);
        // Once the listing is complete, a failover resumes at the next revision without listing again.
        assert_eq!(cursor.failed(NODE, unavailable()), Next::Again(unavailable()));
        let request = cursor.request();
        assert!(!request.list_first && request.start_revision == 61);
    }

    #[test]
    fn list_first_with_a_start_revision_is_rejected() {
        let asked = WatchRequest { list_first: true, start_revision: 3, ..WatchRequest::default() };
        assert!(matches!(Cursor::<u8>::new(asked), Err(Error::Invalid(_))));
    }
}
