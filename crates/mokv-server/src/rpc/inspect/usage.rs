//! Reports space usage and request rates by key prefix. The scan reads a consistent view in chunks, so it does not
//! block writes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use mokv_proto::inspect::{GetUsageRequest, GetUsageResponse, LimitedPrefix, PrefixUsage};
use tokio::time::Instant;
use tonic::Status;

use crate::node::{Freshness, Node};
use crate::rpc::call::status;
use crate::store::access::{Asker, Needs};
use crate::store::{ChunkLimit, Cursor, KeyRange};

/// Default number of prefixes in a usage report.
const LIMIT: u32 = 100;

/// Maximum number of prefixes in a usage report.
const LIMIT_MAX: u32 = 1000;

/// Maximum number of recent revisions used to estimate the write rate.
const CHANGES_MAX: u64 = 100_000;

pub(super) async fn usage(
    node: &Node,
    asker: &Asker,
    request: GetUsageRequest,
    deadline: Instant,
) -> Result<GetUsageResponse, Status> {
    let GetUsageRequest { prefix, delimiter, limit } = request;
    let range = KeyRange::prefix(prefix.clone());
    let delimiter = if delimiter.is_empty() { "/".to_owned() } else { delimiter };
    node.read_barrier(Freshness::LINEARIZABLE, deadline).await.map_err(|error| status::from_error(&error))?;
    node.let_in(asker, || Needs::read(range.clone())).map_err(|error| status::from_error(&error))?;
    let grouping = Grouping { prefix_bytes: prefix.len(), delimiter: delimiter.into_bytes() };
    let limit = if limit == 0 { LIMIT } else { limit.min(LIMIT_MAX) } as usize;
    let view = node.store().view(0).map_err(|error| status::no_view(&error))?;
    let mut largest = Largest { limit, heap: BinaryHeap::new() };
    // `group` counts the keys of the current subfolder, and `direct` counts the keys outside any subfolder. Those need
    // their own counter, because they can sort between subfolders: `b` comes between `a/1` and `c/1`.
    let (mut direct, mut group) = (Group::new(prefix.into_bytes().into()), None::<Group>);
    for pairs in view.chunks(range.clone()) {
        for pair in &pairs {
            let bytes = (pair.key.len() + pair.record.value.len()) as u64;
            match grouping.prefix_of(&pair.key) {
                None => direct.add(bytes),
                Some(prefix) => {
                    if group.as_ref().is_none_or(|group| group.prefix != prefix) {
                        // Copy the prefix, so that it does not keep the keys of its chunk in memory.
                        largest.add(group.replace(Group::new(Bytes::copy_from_slice(&prefix))));
                    }
                    group.iter_mut().for_each(|group| group.add(bytes));
                }
            }
        }
        if Instant::now() >= deadline {
            return Err(status::deadline_exceeded());
        }
        tokio::task::yield_now().await;
    }
    largest.add(group);
    largest.add(Some(direct).filter(|direct| direct.keys > 0));
    let shown = largest.heap.iter().map(|Reverse(group)| (group.prefix.clone(), 0.0)).collect();
    let (reads, writes) = (grouping.reads(node), grouping.writes(node, &range, shown).await);
    let items = largest.heap.into_sorted_vec().into_iter().map(|Reverse(Group { bytes, keys, prefix })| PrefixUsage {
        reads_per_second: reads.get(&prefix).copied().unwrap_or(0.0),
        writes_per_second: writes.get(&prefix).copied().unwrap_or(0.0),
        prefix,
        keys,
        bytes,
    });
    Ok(GetUsageResponse { items: items.collect(), revision: view.revision(), limits: limits(node, asker, &range) })
}

/// Returns the prefixes with limits that overlap `range` and that the caller may read.
pub(super) fn limits(node: &Node, asker: &Asker, range: &KeyRange) -> Vec<LimitedPrefix> {
    let prefixes = node.store().prefixes().into_iter().filter(|prefix| {
        let keys = KeyRange::prefix(prefix.rule.prefix.clone());
        !keys.clone().within(range).is_empty() && node.may(asker, &Needs::read(keys))
    });
    prefixes.map(LimitedPrefix::from).collect()
}

/// Total size and key count for one prefix. Groups are ordered by size.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    bytes: u64,
    keys: u64,
    prefix: Bytes,
}

impl Group {
    fn new(prefix: Bytes) -> Self {
        Self { bytes: 0, keys: 0, prefix }
    }

    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.keys += 1;
    }
}

/// Keeps the `limit` largest groups seen so far.
struct Largest {
    limit: usize,
    heap: BinaryHeap<Reverse<Group>>,
}

impl Largest {
    fn add(&mut self, group: Option<Group>) {
        self.heap.extend(group.map(Reverse));
        if self.heap.len() > self.limit {
            self.heap.pop();
        }
    }
}

/// Groups keys by their first path segment after a common prefix.
struct Grouping {
    prefix_bytes: usize,
    delimiter: Vec<u8>,
}

impl Grouping {
    /// Returns the key up to and including the first delimiter after the common prefix, or `None` if there is no such
    /// delimiter.
    fn prefix_of(&self, key: &Bytes) -> Option<Bytes> {
        let name = key.get(self.prefix_bytes..)?;
        let at = name.windows(self.delimiter.len()).position(|part| part == self.delimiter)?;
        Some(key.slice(..self.prefix_bytes + at + self.delimiter.len()))
    }

    fn group_of(&self, key: &Bytes) -> Bytes {
        self.prefix_of(key).unwrap_or_else(|| key.slice(..self.prefix_bytes.min(key.len())))
    }

    /// Estimates the reads per second for each prefix from a sample of recent reads.
    fn reads(&self, node: &Node) -> BTreeMap<Bytes, f64> {
        let (keys, rate) = node.read_sample().rates();
        keys.iter().fold(BTreeMap::new(), |mut rates, key| {
            *rates.entry(self.group_of(key)).or_default() += rate;
            rates
        })
    }

    /// Estimates the writes per second for each prefix in `rates`, from the last minute of the change history.
    async fn writes(&self, node: &Node, range: &KeyRange, mut rates: BTreeMap<Bytes, f64>) -> BTreeMap<Bytes, f64> {
        let Some((seconds, first)) = node.recent().since() else { return rates };
        let newest = node.store().revision();
        let from = first.max(newest.saturating_sub(CHANGES_MAX)).max(node.store().history().oldest);
        let seconds =
            seconds.as_secs_f64() * newest.saturating_sub(from) as f64 / newest.saturating_sub(first).max(1) as f64;
        let mut cursor = Cursor::after(from);
        while let Ok(changes) = node.store().changes(cursor, range, ChunkLimit::default()) {
            for change in &changes.changes {
                rates.entry(self.group_of(&change.key)).and_modify(|rate| *rate += 1.0 / seconds.max(1.0));
            }
            cursor = changes.next;
            if changes.is_end || cursor.revision() >= newest {
                break;
            }
            tokio::task::yield_now().await;
        }
        rates
    }
}
