//! Implements etcd's `Range` call, which reads a single key or a range of keys.

use mokv_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use mokv_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use mokv_proto::etcd::mvccpb::KeyValue;
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::Status;

use super::{Etcd, error, pair, range};
use crate::node::{Consistency, Freshness};
use crate::store::access::{Asker, Needs};
use crate::store::{ChunkLimit, KeyRange, View};

impl Etcd {
    pub(super) async fn read(
        &self,
        asker: &Asker,
        request: RangeRequest,
        deadline: Instant,
    ) -> Result<RangeResponse, Status> {
        check(&request)?;
        self.barrier(freshness(request.serializable), deadline).await?;
        if request.range_end.is_empty() && request.revision <= 0 {
            return self.look_up(asker, request);
        }
        let keys = range(&request.key, &request.range_end);
        let view = self.view(asker, &keys, request.revision)?;
        let newest = self.node.store().revision().max(view.revision());
        let mut response = collect(&view, keys, &request, deadline).await?;
        response.header = Some(self.header(if request.revision > 0 { newest } else { view.revision() }));
        Ok(response)
    }

    /// Reads a single key at the latest revision.
    fn look_up(&self, asker: &Asker, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.node.read_sample().note(&request.key);
        let found = self.node.store().get(&request.key);
        self.node.let_read(asker, &request.key).map_err(|error| error::status(&error))?;
        let header = Some(self.header(found.revision));
        let count = i64::from(found.record.is_some());
        let kvs = found.record.map(|record| pair(request.key.clone(), record)).into_iter().collect();
        let (kvs, more) = if request.count_only { (Vec::new(), false) } else { arrange(kvs, &request) };
        Ok(RangeResponse { header, kvs, more, count })
    }

    pub(super) fn let_in(&self, asker: &Asker, needs: impl FnOnce() -> Needs) -> Result<(), Status> {
        self.node.let_in(asker, needs).map(drop).map_err(|error| error::status(&error))
    }

    /// Returns a view of the store at `revision`, or at the latest revision if `revision` is not positive. Fails if the
    /// caller may not read `keys`.
    pub(super) fn view(&self, asker: &Asker, keys: &KeyRange, revision: i64) -> Result<View, Status> {
        let revision = u64::try_from(revision).unwrap_or(0);
        let is_given_up = revision > 0 && revision < self.node.store().compacted();
        let view = self.node.store().view(revision).map_err(|error| error::view(&error));
        self.let_in(asker, || Needs::read(keys.clone()))?;
        if is_given_up { Err(error::compacted()) } else { view }
    }
}

/// Maps etcd's `serializable` flag to a read consistency level.
pub(super) fn freshness(is_serializable: bool) -> Freshness {
    let consistency = if is_serializable { Consistency::Local } else { Consistency::Linearizable };
    Freshness { consistency, ..Freshness::LINEARIZABLE }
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

/// Returns whether the whole range must be read despite the limit, because the request sorts or filters the results.
pub(super) fn needs_all(request: &RangeRequest) -> bool {
    let filters =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    request.sort_order() != SortOrder::None || filters.iter().any(|revision| *revision != 0)
}

/// Returns how many keys to fetch for the request, where 0 means all. One key beyond the limit is fetched to determine
/// the response's `more` flag.
pub(super) fn looked_at(request: &RangeRequest) -> u64 {
    match u64::try_from(request.limit) {
        Ok(limit @ 1..) if !needs_all(request) => limit + 1,
        _ => 0,
    }
}

/// Reads a key range from `view` in chunks and builds the complete response.
pub(super) async fn collect(
    view: &View,
    keys: KeyRange,
    request: &RangeRequest,
    deadline: Instant,
) -> Result<RangeResponse, Status> {
    let wanted = match looked_at(request) {
        _ if request.count_only => 0,
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    let (mut kvs, mut count, mut rest) = (Vec::new(), 0, Some(keys));
    while let Some(keys) = rest {
        let next = if kvs.len() < wanted {
            let chunk = view.scan(&keys, ChunkLimit::default());
            count += chunk.pairs.len() as u64;
            kvs.extend(chunk.pairs.into_iter().map(|found| pair(found.key, found.record)));
            chunk.next
        } else {
            let (more, next) = view.count(&keys, ChunkLimit::default());
            count += more;
            next
        };
        rest = next.map(|next| keys.starting_at(next));
        if rest.is_some() {
            if Instant::now() >= deadline {
                return Err(error::timed_out());
            }
            yield_now().await;
        }
    }
    kvs.truncate(wanted);
    let (kvs, more) = arrange(kvs, request);
    Ok(RangeResponse { header: None, kvs, more, count: count.cast_signed() })
}

/// Applies the request's filters, sort order and limit, in that order. Also returns whether the limit removed any
/// results.
pub(super) fn arrange(mut kvs: Vec<KeyValue>, request: &RangeRequest) -> (Vec<KeyValue>, bool) {
    let is_within = |revision: i64, min: i64, max: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);
    if needs_all(request) {
        kvs.retain(|kv| {
            is_within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
                && is_within(kv.create_revision, request.min_create_revision, request.max_create_revision)
        });
    }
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
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    (kvs, more)
}

#[cfg(test)]
mod tests {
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
