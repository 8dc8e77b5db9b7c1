//! Converts the changes of a single watch to etcd's events.

use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mokv_base::environment::runtime::poll_again_later;
use mokv_node::account::Reservation;
use mokv_node::watches::WatchError;
use mokv_node::{CallError, Watch};
use mokv_proto::etcd::etcdserverpb::WatchCreateRequest;
use mokv_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use mokv_proto::etcd::mvccpb::event::EventType;
use mokv_proto::etcd::mvccpb::{Event, KeyValue};
use mokv_store::{Change, Changes, Compacted};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

use crate::etcd::pair;
use crate::etcd::range::PAIR_BYTES;

/// Interval between progress notifications for an idle watch. This is the interval that Kubernetes expects.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// An update produced by a single watch.
pub(super) enum Update {
    Changes {
        events: Vec<Event>,
        seen: u64,
        is_part: bool,
        /// Whether to send a response. This is `false` if the watch's filters have removed all events.
        is_wanted: bool,
        /// Memory reservation for `events`. Only a revision that is too large to read at once needs one.
        gathered: Option<Reservation>,
    },
    /// The watch has no further events up to this revision.
    Idle(u64),
    /// Reply to a progress request: all events up to this revision have been delivered. `None` if the watch starts
    /// at a future revision.
    Asked(Option<u64>),
    Compacted(Compacted),
    /// The events of this revision could never fit into one response.
    TooLarge(u64),
    Refused(Status),
    Stopping,
}

/// The state of a single watch on a stream.
pub(super) struct One {
    create: WatchCreateRequest,
    watch: Watch,
    /// The revision that this watch must reach before it answers a progress request. `None` if no request is waiting.
    pub(super) asked: Option<u64>,
    /// Timer for the next periodic progress notification.
    idle: Option<Pin<Box<Sleep>>>,
    /// Events buffered until the rest of their revision has been read.
    parts: Vec<Event>,
    /// A future that reserves memory for `parts`. If the revision's events can never fit into memory, it returns that
    /// revision as its error.
    reserving: Option<BoxFuture<'static, Result<Reservation, u64>>>,
    /// Memory for `parts`.
    gathered: Option<Reservation>,
    /// Memory for the watch itself.
    _kept: Reservation,
}

impl One {
    pub(super) fn new(create: WatchCreateRequest, watch: Watch, kept: Reservation) -> Self {
        let idle = create.progress_notify.then(|| Box::pin(sleep(PROGRESS_INTERVAL)));
        Self { create, watch, asked: None, idle, parts: Vec::new(), reserving: None, gathered: None, _kept: kept }
    }

    pub(super) fn poll_update(&mut self, cx: &mut Context<'_>) -> Poll<Update> {
        if let Some(reserving) = &mut self.reserving {
            match ready!(reserving.poll_unpin(cx)) {
                Ok(gathered) => (self.reserving, self.gathered) = (None, Some(gathered)),
                Err(revision) => return Poll::Ready(Update::TooLarge(revision)),
            }
        }
        let Poll::Ready(changes) = self.watch.poll_changes(cx) else { return self.poll_progress(cx) };
        Poll::Ready(match changes {
            Ok(changes) => return self.take(changes).map_or_else(|| poll_again_later(cx), Poll::Ready),
            Err(CallError::Watch(WatchError::Compacted(compacted))) => Update::Compacted(compacted),
            Err(CallError::Watch(WatchError::Stopping)) => Update::Stopping,
            Err(refused) => Update::Refused(refused.into()),
        })
    }

    /// Reports the watch's progress if the client has asked for it or the periodic timer has fired.
    fn poll_progress(&mut self, cx: &mut Context<'_>) -> Poll<Update> {
        if let Some(wanted) = self.asked {
            let has_started = self.create.start_revision.cast_unsigned() <= wanted + 1;
            let seen = self.progress().filter(|seen| has_started && *seen >= wanted);
            if has_started && seen.is_none() {
                return poll_again_later(cx);
            }
            self.asked = None;
            return Poll::Ready(Update::Asked(seen));
        }
        let Some(idle) = &mut self.idle else { return Poll::Pending };
        ready!(idle.poll_unpin(cx));
        self.put_off_progress();
        self.progress().map_or_else(|| poll_again_later(cx), |seen| Poll::Ready(Update::Idle(seen)))
    }

    fn progress(&mut self) -> Option<u64> {
        self.watch.progress().filter(|_| self.parts.is_empty())
    }

    fn put_off_progress(&mut self) {
        if let Some(idle) = &mut self.idle {
            idle.as_mut().reset(Instant::now() + PROGRESS_INTERVAL);
        }
    }

    /// Converts changes to events. Returns `None` if the events are buffered until their revision is complete.
    fn take(&mut self, changes: Changes) -> Option<Update> {
        let (is_part, seen) = (changes.next.is_within(), changes.next.revision());
        if self.parts.is_empty() {
            self.parts.reserve_exact(changes.changes.len());
        }
        for change in changes.changes {
            let event = self.event(change);
            self.parts.extend(event);
        }
        // Send all events of a revision in one response, unless the client has enabled fragmentation.
        if !is_part || self.create.fragment {
            self.put_off_progress();
            let (events, gathered) = (mem::take(&mut self.parts), self.gathered.take());
            let is_wanted = !events.is_empty() || self.create.fragment;
            return Some(Update::Changes { events, seen, is_part, is_wanted, gathered });
        }
        if self.gathered.is_none() {
            self.reserving = Some(self.reserve_revision(seen + 1));
        }
        None
    }

    /// Reserves memory for all of this watch's events in `revision`, so that they can be sent in one response. Fails if
    /// they can never fit.
    fn reserve_revision(&self, revision: u64) -> BoxFuture<'static, Result<Reservation, u64>> {
        let (rest, budget) = (self.watch.rest_of_revision(), self.watch.gate().budget().clone());
        let (has_old_values, parts) = (self.create.prev_kv, self.parts.len());
        Box::pin(async move {
            let size = rest.await;
            let values = if has_old_values { size.value_bytes } else { 0 };
            let bytes = (size.keys as usize + parts) * 2 * PAIR_BYTES + (size.key_bytes + values) as usize;
            if bytes > budget.connection().account().single_bytes_max() {
                return Err(revision);
            }
            Ok(budget.reserve_all_results(bytes).await)
        })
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
