//! Runs watches through the etcd API and converts their responses to the history checker's types.

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use mokv_check::{Pair, Seen, Watch, WatchEvent, Watched};
use mokv_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use mokv_proto::etcd::mvccpb::event::EventType;
use mokv_proto::etcd::mvccpb::{Event, KeyValue};
use mokv_store::KeyRange;
use tokio::time::sleep;
use tonic::Status;

use crate::cluster::Running;

/// Interval between progress requests on a watch stream.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Opens a watch through the etcd API and returns its stream of responses.
pub(crate) async fn watch(
    running: &Running,
    watch: &Watch,
) -> Result<BoxStream<'static, Result<Seen, Status>>, Status> {
    let begins = watch.start_revision == 0;
    let answers = running.etcd_watch().watch(requests(create(watch))).await?.into_inner();
    let told = move |answer: Result<WatchResponse, Status>| answer.and_then(|answer| seen(answer, begins)).transpose();
    Ok(answers.filter_map(move |answer| ready(told(answer))).boxed())
}

fn requests(create: WatchCreateRequest) -> impl Stream<Item = WatchRequest> + Send {
    let request = |request| WatchRequest { request_union: Some(request) };
    let progress = stream::repeat(()).then(move |()| async move {
        sleep(PROGRESS_INTERVAL).await;
        request(RequestUnion::ProgressRequest(WatchProgressRequest {}))
    });
    stream::once(ready(request(RequestUnion::CreateRequest(create)))).chain(progress)
}

fn create(watch: &Watch) -> WatchCreateRequest {
    let (key, range_end) = bounds(&watch.keys);
    let left_out = [(watch.no_puts, FilterType::Noput), (watch.no_deletes, FilterType::Nodelete)];
    WatchCreateRequest {
        key,
        range_end,
        start_revision: watch.start_revision.cast_signed(),
        filters: left_out.into_iter().filter(|(is_out, _)| *is_out).map(|(_, filter)| filter.into()).collect(),
        prev_kv: watch.previous,
        ..WatchCreateRequest::default()
    }
}

/// Converts the watched keys to etcd's `key` and `range_end`. An unbounded start or end is encoded as a NUL byte.
fn bounds(keys: &Watched) -> (Bytes, Bytes) {
    let range = match keys {
        Watched::Key(key) => return (key.clone().into(), Bytes::new()),
        Watched::Range(range) => range,
    };
    let (start, end) = match &*range.prefix {
        "" => (range.start.clone().into(), range.end.clone().into()),
        prefix => KeyRange::prefix(prefix.to_owned()).to_bounds(),
    };
    let or_zero = |bound: Bytes| if bound.is_empty() { Bytes::from_static(&[0]) } else { bound };
    (or_zero(start), or_zero(end))
}

/// Converts an etcd watch response for the history checker.
///
/// etcd's initial "created" response is normally skipped. If the watch starts at the latest revision (`begins` is
/// `true`), the response is kept, because it reports which revision that is.
fn seen(answer: WatchResponse, begins: bool) -> Result<Option<Seen>, Status> {
    if answer.canceled {
        return Err(match answer.compact_revision {
            0 => Status::cancelled(answer.cancel_reason),
            revision => Status::out_of_range(format!("revisions before {revision} have been compacted")),
        });
    }
    if answer.created && !begins {
        return Ok(None);
    }
    let revision = answer.header.map_or(0, |header| header.revision).cast_unsigned();
    let events = answer.events.into_iter().map(event).collect();
    Ok(Some(Seen { revision, events, pairs: Vec::new(), more: answer.fragment }))
}

fn event(event: Event) -> WatchEvent {
    let is_put = event.r#type() == EventType::Put;
    let found = pair(event.kv.unwrap_or_default());
    WatchEvent {
        key: found.key.clone(),
        revision: found.mod_revision,
        pair: is_put.then_some(found),
        previous: event.prev_kv.map(pair),
    }
}

fn pair(found: KeyValue) -> Pair {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Pair {
        key: text(&found.key),
        value: text(&found.value),
        create_revision: found.create_revision.cast_unsigned(),
        mod_revision: found.mod_revision.cast_unsigned(),
        version: found.version.cast_unsigned(),
        lease: found.lease.cast_unsigned(),
    }
}
