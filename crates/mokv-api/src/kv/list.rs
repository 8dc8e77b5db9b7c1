//! Streams the response to a `List` call from a consistent view of the store, one chunk at a time.

use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use mokv_node::{CHUNK, HeldView};
use mokv_proto::api::GetResponse;
use mokv_store::{ChunkLimit, Deadline, KeyRange, View};
use tokio::task::yield_now;
use tonic::Status;

use super::convert;
use crate::call::outgoing::Responses;

/// The parameters of a `List` request.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) range: KeyRange,
    /// Maximum number of key-value pairs to return.
    pub(crate) limit: u64,
    /// Whether to return keys without their values.
    pub(crate) keys_only: bool,
    /// Whether to return keys in descending order.
    pub(crate) reverse: bool,
}

/// Returns the pairs that `query` selects. The view is released when the last of them has been read from it, or when the
/// stream is dropped. `remaining` converts a key's expiry time to its remaining TTL.
pub(crate) fn pairs(
    view: HeldView,
    query: Query,
    remaining: impl Fn(Deadline) -> Duration + Send + 'static,
) -> Responses<GetResponse> {
    view.guard();
    let chunks = stream::try_unfold(Some((view, query, remaining)), async |state| {
        let Some((view, mut query, remaining)) = state else { return Ok::<_, Status>(None) };
        let (pairs, more) = view.read(|view| next_chunk(view, &mut query, &remaining))?;
        if pairs.is_empty() {
            yield_now().await;
        }
        Ok(Some((stream::iter(pairs).map(Ok), (more && query.limit > 0).then_some((view, query, remaining)))))
    });
    chunks.try_flatten().boxed()
}

/// Reads the next chunk and advances `query` past it. Also returns whether the range has more keys.
fn next_chunk(view: &View, query: &mut Query, remaining: &impl Fn(Deadline) -> Duration) -> (Vec<GetResponse>, bool) {
    let wanted = usize::try_from(query.limit).unwrap_or(usize::MAX);
    let limit = ChunkLimit { entries_max: CHUNK.entries_max.min(wanted), ..CHUNK };
    let mut chunk = match query.reverse {
        false => view.scan(&query.range, limit),
        true => view.scan_back(&query.range, limit),
    };
    chunk.pairs.truncate(wanted);
    query.limit -= chunk.pairs.len() as u64;
    let more = chunk.next.is_some();
    if let Some(next) = chunk.next {
        let range = std::mem::take(&mut query.range);
        query.range = if query.reverse { range.ending_before(next) } else { range.starting_at(next) };
    }
    let pairs = chunk.pairs.into_iter().map(|mut pair| {
        if query.keys_only {
            pair.record.value = Default::default();
        }
        convert::stored_pair(pair, view.revision(), remaining)
    });
    (pairs.collect(), more)
}
