//! Reads the range of an etcd `Range` request one chunk at a time, and applies its filters and its limit.

use bytes::Bytes;
use mokv_node::CHUNK;
use mokv_proto::etcd::etcdserverpb::RangeRequest;
use mokv_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use mokv_proto::etcd::mvccpb::KeyValue;
use mokv_proto::internal::Ranking;
use mokv_proto::internal::ranking::By;
use mokv_store::{ChunkLimit, KeyRange, View};

use super::pair;

/// The progress of a read.
#[derive(Debug, Clone)]
pub(super) struct Walk {
    /// The part of the range that has not been read yet.
    rest: Option<KeyRange>,
    filter: Filter,
    /// For a sorted read with a small limit: the sort order, and how many of the first pairs in that order to keep from
    /// each chunk of the range. `None` keeps all pairs. See [`ranking_of`].
    ranking: Option<(Ranking, usize)>,
    is_descending: bool,
    drops_values: bool,
    /// Number of pairs that may still be returned.
    left: u64,
    /// Whether only `count` is still unknown.
    only_counts: bool,
    /// Number of keys so far, including those that are filtered out or beyond the limit.
    pub(super) count: u64,
    /// Whether the limit has left out a pair.
    pub(super) more: bool,
}

/// The revisions that a request selects. A bound of 0 means that there is no bound on that side.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Filter {
    modified: (i64, i64),
    created: (i64, i64),
}

impl Filter {
    pub(super) fn of(request: &RangeRequest) -> Self {
        Self {
            modified: (request.min_mod_revision, request.max_mod_revision),
            created: (request.min_create_revision, request.max_create_revision),
        }
    }

    pub(super) fn admits(&self, kv: &KeyValue) -> bool {
        self.admits_revisions(kv.create_revision, kv.mod_revision)
    }

    fn admits_revisions(&self, created: i64, modified: i64) -> bool {
        let is_within = |revision, (min, max)| (min == 0 || revision >= min) && (max == 0 || revision <= max);
        is_within(modified, self.modified) && is_within(created, self.created)
    }
}

/// Returns whether the pairs must be collected and sorted, because the request orders them by something other than the
/// key.
pub(super) fn needs_sorting(request: &RangeRequest) -> bool {
    request.sort_target() != SortTarget::Key && !request.count_only
}

/// Returns the request's limit, or `u64::MAX` if it has none.
pub(super) fn limit_of(request: &RangeRequest) -> u64 {
    u64::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(u64::MAX)
}

/// Returns how many keys etcd fetches before it sorts them, where 0 means all. Without an order or a filter, that is
/// one more than the limit, which determines the response's `more` flag.
pub(super) fn looked_at(request: &RangeRequest) -> u64 {
    let needs_all = request.sort_order() != SortOrder::None || Filter::of(request) != Filter::default();
    if needs_all { 0 } else { limit_of(request).checked_add(1).unwrap_or(0) }
}

/// If a request sorts a range and has a small limit, returns the sort order and how many pairs to keep. One pair more
/// than the limit is kept, to compute the response's `more` flag.
pub(super) fn ranking_of(request: &RangeRequest) -> Option<(Ranking, usize)> {
    let by = match request.sort_target() {
        SortTarget::Key => return None,
        SortTarget::Version => By::Version,
        SortTarget::Create => By::CreateRevision,
        SortTarget::Mod => By::ModRevision,
        SortTarget::Value => By::Value,
    };
    let ranking = Ranking { by: by.into(), descending: request.sort_order() == SortOrder::Descend };
    let limit = usize::try_from(limit_of(request)).ok().filter(|limit| *limit < CHUNK.entries_max)?;
    (!request.count_only && looked_at(request) == 0).then_some((ranking, limit + 1))
}

impl Walk {
    /// Starts a walk that returns the pairs of the response. If they [need sorting](needs_sorting), it returns the
    /// pairs to sort.
    pub(super) fn new(keys: KeyRange, request: &RangeRequest) -> Self {
        let sorts = needs_sorting(request);
        Self {
            rest: Some(keys),
            filter: Filter::of(request),
            ranking: ranking_of(request),
            is_descending: !sorts && request.sort_order() == SortOrder::Descend,
            drops_values: request.keys_only && request.sort_target() != SortTarget::Value,
            left: match looked_at(request) {
                _ if request.count_only => 0,
                _ if !sorts => limit_of(request),
                0 => u64::MAX,
                keys => keys,
            },
            only_counts: request.count_only,
            count: 0,
            more: false,
        }
    }

    /// Returns whether the whole range has been counted.
    pub(super) fn is_over(&self) -> bool {
        self.rest.is_none()
    }

    /// Returns whether more pairs may follow.
    pub(super) fn has_pairs(&self) -> bool {
        !self.is_over() && self.left > 0
    }

    /// Reads one chunk. Returns no pairs if all were filtered out, or if only keys are left to count.
    pub(super) fn step(&mut self, view: &View) -> Vec<KeyValue> {
        let Some(keys) = self.rest.take() else { return Vec::new() };
        if self.only_counts {
            let (count, next) = view.count(&keys, ChunkLimit::default());
            self.count += count;
            self.rest = next.map(|next| keys.starting_at(next));
            return Vec::new();
        }
        let wanted = if self.filter == Filter::default() { self.left.saturating_add(1) } else { u64::MAX };
        let limit = ChunkLimit { entries_max: CHUNK.entries_max.min(wanted.try_into().unwrap_or(usize::MAX)), ..CHUNK };
        let admits =
            |created: u64, modified: u64| self.filter.admits_revisions(created.cast_signed(), modified.cast_signed());
        let (chunk, count) = match self.ranking {
            Some(ranking) => view.scan_ranked(&keys, ranking, admits),
            None => {
                let chunk = if self.is_descending { view.scan_back(&keys, limit) } else { view.scan(&keys, limit) };
                let count = chunk.pairs.len();
                (chunk, count)
            }
        };
        self.rest =
            chunk.next.map(|next| if self.is_descending { keys.ending_before(next) } else { keys.starting_at(next) });
        self.count += count as u64;
        let kvs = chunk.pairs.into_iter().map(|found| pair(found.key, found.record));
        let mut kvs: Vec<_> = kvs.filter(|kv| self.filter.admits(kv)).collect();
        self.more = kvs.len() as u64 > self.left;
        self.only_counts = self.more;
        kvs.truncate(self.left.try_into().unwrap_or(usize::MAX));
        self.left -= kvs.len() as u64;
        if self.drops_values {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        kvs
    }
}
