//! Implements etcd's `Range` call, which reads a single key or a range of keys.
//!
//! The response is one gRPC message, which begins with its length. A large range is therefore read twice from the same
//! view: once to measure it, and once to send it in pieces. Only a range that must be sorted is held in memory.

use std::iter;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use mokv_node::account::Part;
use mokv_node::{CHUNK, CallError, Fresh, Gate, HeldView, Named};
use mokv_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use mokv_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use mokv_proto::etcd::mvccpb::KeyValue;
use mokv_store::{Compacted, KeyRange, Lookup, View, ViewError};
use prost::Message;
use tokio::task::yield_now;
use tonic::{Code, Status};

use super::walk::{Filter, Walk, limit_of, needs_sorting};
use super::{Etcd, error, fresh_keys, pair, range};
use crate::call::outgoing::{Large, Responses};

/// Memory that a collected pair takes apart from its key and value, including its share of the room for sorting.
pub(super) const PAIR_BYTES: usize = 256;

/// Estimated CPU cost of sorting or converting one key-value pair. The unit is the cost of formatting one byte.
/// [`CallBudget::compute`] moves a job to another thread if its total cost is high.
pub(super) const PAIR_WORK: usize = 32;

/// A `RangeResponse` as a stream of pieces, with its total encoded length.
pub(super) struct Pieces {
    pub(super) length: usize,
    pub(super) pieces: Responses<RangeResponse>,
}

impl Pieces {
    /// Splits a complete response into pieces, so that encoding it does not need a second full copy in memory.
    pub(super) fn of(mut response: RangeResponse) -> Self {
        let length = response.encoded_len();
        let head = RangeResponse { header: response.header.take(), ..RangeResponse::default() };
        let kvs = std::mem::take(&mut response.kvs).into_iter().map(|kv| piece(vec![kv]));
        Self { length, pieces: stream::iter(iter::once(head).chain(kvs).chain([response]).map(Ok)).boxed() }
    }
}

impl From<Pieces> for Large<RangeResponse> {
    fn from(Pieces { length, pieces }: Pieces) -> Self {
        Self::Pieces { length, pieces }
    }
}

/// What a first pass over a range has found.
#[derive(Default)]
pub(super) struct RangeSurvey {
    pairs: usize,
    /// The encoded size of the pairs.
    length: usize,
    /// The largest total size of the keys of a chunk. A pair keeps the keys of its whole chunk alive.
    key_bytes_max: usize,
    /// The number of values whose length has 0, 1, 2... binary digits.
    value_sizes: [usize; 25],
}

impl RangeSurvey {
    fn add(&mut self, piece: &RangeResponse) {
        self.pairs += piece.kvs.len();
        self.length += piece.encoded_len();
        self.key_bytes_max = self.key_bytes_max.max(piece.kvs.iter().map(|kv| kv.key.len()).sum());
        for kv in &piece.kvs {
            let digits = (usize::BITS - kv.value.len().leading_zeros()) as usize;
            self.value_sizes[digits.min(self.value_sizes.len() - 1)] += 1;
        }
    }

    /// Returns an upper bound for the total size of any `count` values.
    fn largest_values(&self, mut count: usize) -> usize {
        let of_each_size = self.value_sizes.iter().enumerate().rev().map(|(digits, values)| {
            let taken = count.min(*values);
            count -= taken;
            taken << digits
        });
        of_each_size.sum()
    }

    /// Reads to the end of the range.
    async fn finish(&mut self, gate: &Gate, view: &HeldView, walk: &mut Walk) -> Result<(), Status> {
        while !walk.is_over() {
            pause(gate, view).await?;
            self.add(&piece(view.read(|view| walk.step(view))?));
        }
        Ok(())
    }

    /// Builds a streamed response for a range, in two passes. The first pass continues from `walk`, and only computes
    /// the response's length. The second pass reads the range again from `start`, and streams the pairs.
    pub(super) async fn respond(
        mut self,
        gate: &Gate,
        view: Arc<HeldView>,
        (start, mut walk): (Walk, Walk),
        header: Option<ResponseHeader>,
    ) -> Result<Pieces, Status> {
        view.guard();
        self.finish(gate, &view, &mut walk).await?;
        let (head, end) = (RangeResponse { header, ..RangeResponse::default() }, ending(&walk));
        let length = head.encoded_len() + self.length + end.encoded_len();
        let pieces = stream::iter([Ok(head)]).chain(pieces(view, start)).chain(stream::iter([Ok(end)]));
        Ok(Pieces { length, pieces: pieces.boxed() })
    }

    /// Returns the memory that [`collect`] needs for the request.
    pub(super) async fn bytes_to_collect(
        gate: &Gate,
        view: &HeldView,
        keys: KeyRange,
        request: &RangeRequest,
    ) -> Result<usize, Status> {
        let (mut survey, mut walk) = (Self::default(), Walk::new(keys, request));
        survey.add(&piece(view.read(|view| walk.step(view))?));
        survey.finish(gate, view, &mut walk).await?;
        let kept = survey.pairs.min(kept_max(request));
        Ok(kept * PAIR_BYTES + survey.length.min(kept * survey.key_bytes_max + survey.largest_values(kept)))
    }
}

impl Etcd {
    pub(super) async fn read(&self, gate: &Gate, request: RangeRequest) -> Result<Large<RangeResponse>, Status> {
        check(&request)?;
        let keys = (!request.range_end.is_empty()).then(|| range(&request.key, &request.range_end));
        let named = keys.as_ref().map_or(Named::Key(&request.key), Named::Range);
        let fresh = fresh_keys(gate, request.serializable, named.at(request.revision.try_into().unwrap_or(0))).await?;
        if let Some(keys) = keys {
            return Box::pin(self.read_range(gate, fresh, keys, request)).await;
        }
        let found = match u64::try_from(request.revision) {
            Ok(revision @ 1..) => {
                let record = Box::pin(gate.get_at(fresh, &request.key, revision)).await?;
                check_not_compacted(gate, revision)?;
                Lookup { revision: self.node.revision().max(revision), record }
            }
            _ => gate.get(fresh, &request.key)?,
        };
        Ok(Large::Whole(self.one_key(found, &request)))
    }

    async fn read_range(
        &self,
        gate: &Gate,
        fresh: Fresh,
        keys: KeyRange,
        request: RangeRequest,
    ) -> Result<Large<RangeResponse>, Status> {
        let view = view(gate, fresh, &keys, request.revision).await?;
        let newest = self.node.revision().max(view.revision());
        let header = Some(self.header(if request.revision > 0 { newest } else { view.revision() }));
        let view = HeldView::new(self.node.clone(), view, None);
        if needs_sorting(&request) {
            // Reserve memory for the pairs to sort. Measuring them takes an extra pass over the range, so skip this if
            // the request asks for only one pair, as lock clients do.
            if request.limit != 1 {
                let bytes = RangeSurvey::bytes_to_collect(gate, &view, keys.clone(), &request).await?;
                view.guard();
                reserve(gate, bytes).await?;
            }
            let sorted = collect(gate, &view, keys, &request).await?;
            let sorted = RangeResponse { header, ..sorted };
            return Ok(if sorted.encoded_len() <= CHUNK.bytes_max {
                Large::Whole(sorted)
            } else {
                Pieces::of(sorted).into()
            });
        }
        let start = Walk::new(keys, &request);
        let (mut survey, mut walk) = (RangeSurvey::default(), start.clone());
        let first = piece(view.read(|view| walk.step(view))?);
        // Keep the pairs only if they are all there is, and can be encoded without waiting.
        if walk.is_over() && !gate.budget().connection().is_waiting(Part::Responses) {
            return Ok(Large::Whole(RangeResponse { header, kvs: first.kvs, ..ending(&walk) }));
        }
        survey.add(&first);
        drop(first);
        Ok(survey.respond(gate, Arc::new(view), (start, walk), header).await?.into())
    }

    /// Builds the response to a request for a single key.
    fn one_key(&self, found: Lookup, request: &RangeRequest) -> RangeResponse {
        let header = Some(self.header(found.revision));
        let count = i64::from(found.record.is_some());
        let kvs = found.record.map(|record| pair(request.key.clone(), record)).into_iter().collect();
        let (kvs, more) = if request.count_only { (Vec::new(), false) } else { arrange(kvs, request) };
        RangeResponse { header, kvs, more, count }
    }
}

/// Returns a view of `keys` at `revision`, or at the latest revision if `revision` is not positive.
pub(super) async fn view(gate: &Gate, fresh: Fresh, keys: &KeyRange, revision: i64) -> Result<View, CallError> {
    let revision = u64::try_from(revision).unwrap_or(0);
    let view = gate.view(fresh, keys, revision).await?;
    check_not_compacted(gate, revision)?;
    Ok(view)
}

/// Fails if a client has compacted `revision`, even if the history still contains it.
pub(super) fn check_not_compacted(gate: &Gate, revision: u64) -> Result<(), CallError> {
    let oldest = gate.node().compacted_revision();
    if (1..oldest).contains(&revision) { Err(ViewError::from(Compacted { oldest }).into()) } else { Ok(()) }
}

pub(super) fn check(request: &RangeRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(error::invalid("invalid sort option"));
    }
    Ok(())
}

pub(super) fn piece(kvs: Vec<KeyValue>) -> RangeResponse {
    RangeResponse { kvs, ..RangeResponse::default() }
}

/// Returns the fields of the response that are known only at the end of a walk.
pub(super) fn ending(walk: &Walk) -> RangeResponse {
    RangeResponse { more: walk.more, count: walk.count.cast_signed(), ..RangeResponse::default() }
}

/// Lets other tasks run between two chunks.
async fn pause(gate: &Gate, view: &HeldView) -> Result<(), CallError> {
    view.guard();
    gate.pause().await
}

fn pieces(view: Arc<HeldView>, walk: Walk) -> Responses<RangeResponse> {
    let pieces = stream::try_unfold((view, walk), async |(view, mut walk)| {
        while walk.has_pairs() {
            let kvs = view.read(|view| walk.step(view))?;
            if !kvs.is_empty() {
                return Ok(Some((piece(kvs), (view, walk))));
            }
            yield_now().await;
        }
        Ok(None)
    });
    pieces.boxed()
}

/// Reserves memory for pairs that must be collected. Refuses at once if they could never fit.
pub(super) async fn reserve(gate: &Gate, bytes: usize) -> Result<(), Status> {
    let bytes_max = gate.budget().connection().account().single_bytes_max();
    if bytes > bytes_max {
        let reason = format!(
            "the result needs {} MiB of memory, and a request may use {} MiB: set a limit, read in pages, or use Range \
             or RangeStream in key order, which can return any number of keys",
            bytes.div_ceil(1 << 20),
            bytes_max >> 20
        );
        return Err(error::error(Code::ResourceExhausted, &reason));
    }
    Ok(gate.reserve_result(bytes).await?)
}

/// Returns how many pairs [`collect`] gathers before it drops those beyond the limit.
fn kept_max(request: &RangeRequest) -> usize {
    usize::try_from(limit_of(request)).unwrap_or(usize::MAX).saturating_mul(2).saturating_add(CHUNK.entries_max)
}

/// Builds a whole response in memory, without its header. The memory must be reserved already.
pub(super) async fn collect(
    gate: &Gate,
    view: &HeldView,
    keys: KeyRange,
    request: &RangeRequest,
) -> Result<RangeResponse, Status> {
    let (mut walk, mut kvs, mut more) = (Walk::new(keys, request), Vec::new(), false);
    loop {
        kvs.append(&mut view.read(|view| walk.step(view))?);
        if needs_sorting(request) && (walk.is_over() || kvs.len() >= kept_max(request)) {
            // Keep the values until the end, because they may be sorted again.
            let request = RangeRequest { keys_only: request.keys_only && walk.is_over(), ..request.clone() };
            let is_cut;
            (kvs, is_cut) = gate.budget().compute(kvs.len() * PAIR_WORK, move || arrange(kvs, &request)).await?;
            more |= is_cut;
        }
        if walk.is_over() {
            return Ok(RangeResponse { kvs, more: more || walk.more, ..ending(&walk) });
        }
        pause(gate, view).await?;
    }
}

/// Applies the request's filters, sort order and limit, in that order. Also returns whether the limit removed any
/// results.
pub(super) fn arrange(mut kvs: Vec<KeyValue>, request: &RangeRequest) -> (Vec<KeyValue>, bool) {
    let filter = Filter::of(request);
    kvs.retain(|kv| filter.admits(kv));
    let is_descending = request.sort_order() == SortOrder::Descend;
    // Skip sorting for ascending key order, because the results are already in that order. The sort is stable, so ties
    // keep their key order.
    if is_descending || request.sort_target() != SortTarget::Key {
        kvs.sort_by(|a, b| {
            let order = match request.sort_target() {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            };
            if is_descending { order.reverse() } else { order }
        });
    }
    let limit = usize::try_from(limit_of(request)).unwrap_or(usize::MAX);
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    (kvs, more)
}

#[cfg(test)]
mod tests {
    use super::super::walk::looked_at;
    use super::*;

    fn kvs() -> Vec<KeyValue> {
        let kv = |key: &'static str, mod_revision, value: &'static str| KeyValue {
            key: key.into(),
            value: value.into(),
            mod_revision,
            ..Default::default()
        };
        vec![kv("a", 4, "z"), kv("b", 3, "y"), kv("c", 2, "x")]
    }

    fn keys(request: &RangeRequest) -> (String, bool) {
        let (kvs, more) = arrange(kvs(), request);
        (kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key)).collect(), more)
    }

    #[test]
    fn results_are_filtered_then_sorted_then_limited() {
        let request = RangeRequest { limit: 1, max_mod_revision: 3, ..Default::default() };
        assert_eq!((keys(&request), looked_at(&request)), (("b".into(), true), 0));
        let by_value = RangeRequest { sort_target: SortTarget::Value.into(), ..Default::default() };
        assert_eq!(keys(&by_value), ("cba".into(), false));
        let newest = RangeRequest {
            sort_target: SortTarget::Mod.into(),
            sort_order: SortOrder::Descend.into(),
            limit: 2,
            ..Default::default()
        };
        assert_eq!((keys(&newest), looked_at(&newest)), (("ab".into(), true), 0));
        let by_version = RangeRequest { sort_target: SortTarget::Version.into(), ..newest };
        assert_eq!(keys(&by_version), ("ab".into(), true), "ties should keep their key order");
        assert_eq!(looked_at(&RangeRequest { limit: 2, ..Default::default() }), 3);
    }
}
