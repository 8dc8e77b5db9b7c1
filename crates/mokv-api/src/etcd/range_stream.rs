//! Implements etcd's `RangeStream` call, which returns a range in chunks so that neither side has to buffer the whole
//! result.
//!
//! All chunks are read at the same revision. No read view is held open between chunks, so a slow client cannot force
//! the store to keep old values in memory. If the revision is compacted in the meantime, the stream fails and the
//! client must start over.

use futures_util::stream::{self, StreamExt, TryStreamExt};
use mokv_node::{Gate, Named};
use mokv_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use mokv_store::access::Needs;
use tokio::task::yield_now;
use tonic::Status;

use super::range::{check, check_not_compacted, ending, piece};
use super::walk::{Walk, needs_sorting};
use super::{Etcd, fresh_keys, range};
use crate::call::outgoing::{Large, Responses};

pub(super) async fn begin(
    etcd: &Etcd,
    gate: Gate,
    request: RangeRequest,
) -> Result<Responses<RangeStreamResponse>, Status> {
    check(&request)?;
    if needs_sorting(&request) {
        return Ok(match etcd.read(&gate, request).await? {
            Large::Whole(answer) => stream::iter([Ok(part(answer))]).boxed(),
            Large::Pieces { pieces, .. } => with_header_last(pieces).map_ok(part).boxed(),
        });
    }
    let keys = range(&request.key, &request.range_end);
    let named = Named::Range(&keys).at(request.revision.try_into().unwrap_or(0));
    let fresh = fresh_keys(&gate, request.serializable, named).await?;
    // Check permissions before the stream starts, so that the call itself fails rather than the stream.
    gate.require(|| Needs::read(keys.clone()))?;
    let newest = etcd.node.revision();
    let revision = u64::try_from(request.revision).ok().filter(|revision| *revision > 0).unwrap_or(newest);
    let header = Some(etcd.header(newest));
    let parts = stream::try_unfold(Some((gate, Walk::new(keys.clone(), &request), keys)), move |state| async move {
        let Some((gate, mut walk, keys)) = state else { return Ok(None) };
        while !walk.is_over() {
            check_not_compacted(&gate, revision)?;
            let kvs = walk.step(&gate.view(fresh, &keys, revision).await?);
            if !kvs.is_empty() {
                return Ok(Some((part(piece(kvs)), Some((gate, walk, keys)))));
            }
            yield_now().await;
        }
        Ok(Some((part(RangeResponse { header, ..ending(&walk) }), None)))
    });
    Ok(parts.boxed())
}

fn part(range_response: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse { range_response: Some(range_response) }
}

/// Moves the header from the first piece to the last, where clients of `RangeStream` expect it. Only those two pieces
/// have no pairs.
fn with_header_last(pieces: Responses<RangeResponse>) -> Responses<RangeResponse> {
    let mut header = None;
    let pieces = pieces.try_filter_map(move |mut piece| {
        if piece.header.is_some() {
            header = piece.header;
            return std::future::ready(Ok(None));
        }
        piece.header = header.filter(|_| piece.kvs.is_empty());
        std::future::ready(Ok(Some(piece)))
    });
    pieces.boxed()
}
