//! The calls that read the past: `Recall`, `ReadPast` and `ListVersions`. The gate chooses the source.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use mokv_node::backup_link::Moment;
use mokv_node::{Gate, Named, Past};
use mokv_proto::inspect::{
    ListVersionsRequest, ListVersionsResponse, PastPair, ReadPastRequest, ReadPastResponse, read_past_request,
};
use mokv_store::{KeyRange, PastState, Record};
use tokio::task::yield_now;
use tonic::Status;

use crate::kv::convert;

pub(super) type PastStream = BoxStream<'static, Result<ReadPastResponse, Status>>;

pub(super) async fn versions(gate: &Gate, request: &ListVersionsRequest) -> Result<ListVersionsResponse, Status> {
    convert::check_key(&request.key, gate.node().limits())?;
    let fresh = gate.without_expired(gate.latest().await?, Named::Key(request.key.as_bytes())).await?;
    Ok(gate.versions(fresh, request).await?)
}

pub(super) async fn recall(gate: &Gate, request: ReadPastRequest) -> Result<PastStream, Status> {
    let (range, moment) = query(request);
    Ok(responses(gate.recall(gate.latest().await?, range, moment).await?, Ok))
}

/// Like [`recall`], but reads only the backup. Fails at a purged value, which its clients would take for an empty one.
pub(super) async fn read_past(gate: &Gate, request: ReadPastRequest) -> Result<PastStream, Status> {
    let (range, moment) = query(request);
    Ok(responses(gate.read_backup(range, moment).await?, |pair| match pair.purged {
        false => Ok(pair),
        true => Err(Status::failed_precondition(format!(
            "the value of {} was purged. To read the other keys, use the `mokv restore` of this release or the call Recall",
            KeyRange::key(pair.key).in_words()
        ))),
    }))
}

fn query(request: ReadPastRequest) -> (KeyRange, Moment) {
    let range = if request.single_key { KeyRange::key(request.prefix) } else { KeyRange::prefix(request.prefix) };
    let moment = match request.moment {
        Some(read_past_request::Moment::TimeMs(time_ms)) => Moment::Time(time_ms),
        Some(read_past_request::Moment::Revision(revision)) => Moment::Revision(revision),
        None => Moment::Newest,
    };
    (range, moment)
}

/// Streams the head of `past`, and then its pairs. Each pair must pass `check`.
fn responses(past: Past, check: fn(PastPair) -> Result<PastPair, Status>) -> PastStream {
    let head = past.head.clone();
    let rest = stream::try_unfold(past, move |mut past| async move {
        yield_now().await;
        let Some(states) = past.next_chunk()? else { return Ok(None) };
        let pairs = states.into_iter().filter_map(pair).map(check).collect::<Result<_, _>>()?;
        Ok(Some((ReadPastResponse { pairs, ..ReadPastResponse::default() }, past)))
    });
    stream::iter([Ok(head)]).chain(rest).boxed()
}

fn pair((key, state): (Bytes, PastState)) -> Option<PastPair> {
    match state {
        PastState::Absent => None,
        PastState::Purged => Some(PastPair { key, purged: true, ..PastPair::default() }),
        PastState::Present(Record { value, create_revision, mod_revision, version, lease_id, deadline }) => {
            let ends = lease_id != 0 || deadline.is_some();
            Some(PastPair { key, value, mod_revision, ends, purged: false, create_revision, version })
        }
    }
}
