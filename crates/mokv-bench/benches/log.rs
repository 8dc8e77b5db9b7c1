//! Benchmarks synced log appends in batches of 1, 16 and 256 entries. Each entry takes about 300 bytes on disk.
//!
//! Other processes share the disk, so only compare results from the same run. Batches of 256 should reach at least 40
//! times the throughput of single entries.

#![allow(clippy::disallowed_methods, missing_docs)]

use std::sync::Arc;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use mokv_base::environment::disk::OsDisk;
use mokv_base::environment::runtime::Tasks;
use mokv_raft::log::{Log, LogOptions};
use mokv_raft::types::{self, Entry, TypeConfig};
use mokv_store::command::Batch;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use tokio::runtime::Runtime;

/// Payload size per log entry. With the record header and log position, an entry takes about 300 bytes on disk.
const VALUE_BYTES: usize = 240;

/// Number of entries after which the log is purged. This simulates snapshotting and keeps the log from growing without
/// bound.
const ENTRIES_MAX: u64 = 500_000;

fn entry(index: u64) -> Entry {
    let batch = Batch::from_encoded(vec![7; VALUE_BYTES].into());
    Entry { log_id: types::log_id(1, index), payload: openraft::EntryPayload::Normal(batch) }
}

async fn append(log: &mut Log, count: u64) {
    let next = log.last().map_or(0, |last| last.index + 1);
    let (flushed, durable) = TypeConfig::oneshot();
    log.append((next..next + count).map(entry), IOFlushed::signal(flushed)).await.expect("append");
    durable.await.expect("an answer").expect("durable");
    if next % ENTRIES_MAX < count && next > 0 {
        log.purge(types::log_id(1, next - 1)).await.expect("purge");
    }
}

fn appends(criterion: &mut Criterion) {
    // Use Cargo's target directory, because the system temp directory may be a RAM disk.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("directory");
    let runtime = Runtime::new().expect("runtime");
    let tasks = Tasks::from_os().expect("seed");
    let opening = Log::open(&tasks, Arc::new(OsDisk), dir.path().join("log"), LogOptions::default());
    let mut log = runtime.block_on(opening).expect("open");
    let mut group = criterion.benchmark_group("append_and_sync");
    for count in [1, 16, 256] {
        group.throughput(Throughput::Elements(count));
        group.bench_function(format!("batch of {count}"), |bencher| {
            bencher.iter(|| runtime.block_on(append(&mut log, count)));
        });
    }
    group.finish();
    runtime.block_on(log.close()).expect("close");
}

criterion_group!(benches, appends);
criterion_main!(benches);
