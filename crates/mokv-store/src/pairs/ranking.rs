//! Selects the top records of a range by version, revision or value. Locks use this to find their oldest waiter.

use itertools::Itertools;
use mokv_proto::internal::Ranking;
use mokv_proto::internal::ranking::By;

use crate::record::Stored;

/// Returns the `count` records that rank first, in that order. `records` must be in ascending key order.
pub(crate) fn first<'a>(
    records: impl Iterator<Item = &'a Stored>,
    ranking: Ranking,
    count: usize,
) -> impl Iterator<Item = &'a Stored> {
    let by = ranking.by();
    let rank = |record: &'a Stored| match by {
        By::Version => (record.meta().version, &[][..]),
        By::CreateRevision => (record.meta().create_revision, &[][..]),
        By::ModRevision => (record.mod_revision(), &[][..]),
        By::Value => (0, record.value()),
    };
    let ranked = records.enumerate().map(|(place, record)| (rank(record), place, record));
    let first = ranked.k_smallest_by(count, |(a, a_place, _), (b, b_place, _)| {
        let order = if ranking.descending { b.cmp(a) } else { a.cmp(b) };
        order.then(a_place.cmp(b_place))
    });
    first.map(|(_, _, record)| record)
}
