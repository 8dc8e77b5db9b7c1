//! Implements etcd's `RangeStream` call, which returns a range in chunks so that neither side has to buffer the whole
//! result.
//!
//! All chunks are read at the same revision. No read view is held open between chunks, so a slow client cannot force
//! the store to keep old values in memory. If the revision is compacted in the meantime, the stream fails and the
//! client must start over.

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mokv_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader};
use tokio::time::Instant;
use tonic::Status;

use super::range::{check, freshness, needs_all};
use super::{Etcd, error, pair, range};
use crate::store::access::{Asker, Needs};
use crate::store::{ChunkLimit, KeyRange};

type Parts = BoxStream<'static, Result<RangeStreamResponse, Status>>;

pub(super) async fn begin(
    etcd: &Etcd,
    asker: &Asker,
    request: RangeRequest,
    deadline: Instant,
) -> Result<Parts, Status> {
    check(&request)?;
    // Sorted or filtered requests need the whole range, so send the result as a single message.
    if needs_all(&request) || request.sort_target != 0 {
        let answer = etcd.read(asker, request, deadline).await?;
        return Ok(stream::once(async { Ok(part(answer)) }).boxed());
    }
    etcd.barrier(freshness(request.serializable), deadline).await?;
    let keys = range(&request.key, &request.range_end);
    etcd.let_in(asker, || Needs::read(keys.clone()))?;
    let store = etcd.node.store();
    let newest = store.revision();
    let revision = u64::try_from(request.revision).ok().filter(|revision| *revision > 0).unwrap_or(newest);
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let reading = Reading {
        header: etcd.header(newest),
        etcd: etcd.clone(),
        revision,
        rest: Some(keys),
        left: if request.count_only { 0 } else { limit },
        keys_only: request.keys_only,
        counts_only: request.count_only,
        is_cut: false,
        count: 0,
        is_over: false,
    };
    Ok(stream::unfold(reading, Reading::next).boxed())
}

fn part(range_response: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse { range_response: Some(range_response) }
}

struct Reading {
    header: ResponseHeader,
    etcd: Etcd,
    revision: u64,
    /// The part of the range that has not been read yet.
    rest: Option<KeyRange>,
    /// Number of keys that can still be sent before the request's limit is reached.
    left: usize,
    keys_only: bool,
    counts_only: bool,
    /// Whether the range contains more keys than the request's limit.
    is_cut: bool,
    count: u64,
    is_over: bool,
}

impl Reading {
    async fn next(mut self) -> Option<(Result<RangeStreamResponse, Status>, Self)> {
        if self.is_over {
            return None;
        }
        while let Some(keys) = self.rest.take() {
            let read = self.read(keys);
            match read {
                Ok(kvs) if kvs.is_empty() => tokio::task::yield_now().await,
                Ok(kvs) => return Some((Ok(part(RangeResponse { kvs, ..RangeResponse::default() })), self)),
                Err(error) => {
                    self.is_over = true;
                    return Some((Err(error), self));
                }
            }
        }
        self.is_over = true;
        let last = RangeResponse {
            header: Some(self.header),
            kvs: Vec::new(),
            more: self.is_cut,
            count: self.count.cast_signed(),
        };
        Some((Ok(part(last)), self))
    }

    /// Reads the next chunk of the range. Once the limit is reached, only counts the keys and returns an empty list.
    fn read(&mut self, keys: KeyRange) -> Result<Vec<mokv_proto::etcd::mvccpb::KeyValue>, Status> {
        let store = self.etcd.node.store();
        if self.revision < store.compacted() {
            return Err(error::compacted());
        }
        let view = store.view(self.revision).map_err(|error| error::view(&error))?;
        if self.left == 0 {
            let (count, next) = view.count(&keys, ChunkLimit::default());
            self.count += count;
            self.is_cut |= count > 0 && !self.counts_only;
            self.rest = next.map(|next| keys.starting_at(next));
            return Ok(Vec::new());
        }
        let mut chunk = view.scan(&keys, ChunkLimit::default());
        self.count += chunk.pairs.len() as u64;
        self.is_cut |= chunk.pairs.len() > self.left;
        chunk.pairs.truncate(self.left);
        self.left -= chunk.pairs.len();
        self.rest = chunk.next.map(|next| keys.starting_at(next));
        let kvs = chunk.pairs.into_iter().map(|found| pair(found.key, found.record)).map(|mut kv| {
            if self.keys_only {
                kv.value.clear();
            }
            kv
        });
        Ok(kvs.collect())
    }
}
