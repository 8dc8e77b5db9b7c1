//! Reports space usage and request rates by key prefix. The scan reads a consistent view in chunks, so it does not
//! block writes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use mokv_node::{Fresh, Gate, Node};
use mokv_proto::inspect::{GetUsageRequest, GetUsageResponse, LimitedPrefix, PrefixUsage};
use mokv_store::{Cursor, KeyRange};
use tonic::Status;

use crate::call::delimiters::Delimiters;

/// Default number of prefixes in a usage report.
const LIMIT: u32 = 100;

/// Maximum number of prefixes in a usage report.
const LIMIT_MAX: u32 = 1000;

/// Maximum number of recent revisions used to estimate the write rate.
const CHANGES_MAX: u64 = 100_000;

pub(super) async fn usage(gate: &Gate, request: GetUsageRequest) -> Result<GetUsageResponse, Status> {
    let GetUsageRequest { prefix, delimiter, other_delimiters, limit } = request;
    let range = KeyRange::prefix(prefix.clone());
    let delimiter = if delimiter.is_empty() && other_delimiters.is_empty() { "/" } else { delimiter.as_str() };
    let delimiters = Delimiters::new(delimiter, &other_delimiters)?;
    let fresh = gate.latest().await?;
    let grouping = Grouping { prefix_bytes: prefix.len(), delimiters };
    let limit = if limit == 0 { LIMIT } else { limit.min(LIMIT_MAX) } as usize;
    let view = gate.view(fresh, &range, 0).await?;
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
        gate.pause().await?;
    }
    largest.add(group);
    largest.add(Some(direct).filter(|direct| direct.keys > 0));
    let shown = largest.heap.iter().map(|Reverse(group)| (group.prefix.clone(), 0.0)).collect();
    let reads = grouping.reads(gate.node());
    let writes = grouping.writes(gate, &range, shown).await;
    let items = largest.heap.into_sorted_vec().into_iter().map(|Reverse(Group { bytes, keys, prefix })| PrefixUsage {
        reads_per_second: reads.get(&prefix).copied().unwrap_or(0.0),
        writes_per_second: writes.get(&prefix).copied().unwrap_or(0.0),
        prefix,
        keys,
        bytes,
    });
    let limits = gate.prefixes(fresh, &range)?.into_iter().map(LimitedPrefix::from).collect();
    Ok(GetUsageResponse { items: items.collect(), revision: view.revision(), limits })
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
    delimiters: Delimiters,
}

impl Grouping {
    fn prefix_of(&self, key: &Bytes) -> Option<Bytes> {
        self.delimiters.folder_of(key, self.prefix_bytes)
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
    async fn writes(&self, gate: &Gate, range: &KeyRange, mut rates: BTreeMap<Bytes, f64>) -> BTreeMap<Bytes, f64> {
        let node = gate.node();
        let Some((seconds, first)) = node.recent().since() else { return rates };
        let newest = node.revision();
        let from = first.max(newest.saturating_sub(CHANGES_MAX)).max(node.oldest_revision());
        let seconds =
            seconds.as_secs_f64() * newest.saturating_sub(from) as f64 / newest.saturating_sub(first).max(1) as f64;
        let mut cursor = Cursor::after(from);
        while let Ok(Ok(changes)) = gate.changes(Fresh::LOCAL, cursor, range) {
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
