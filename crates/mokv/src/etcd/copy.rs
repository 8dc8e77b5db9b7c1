//! Copies all keys from a source cluster to a target cluster, and optionally mirrors later changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::request_op::Request as Op;
use mokv_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use mokv_proto::etcd::mvccpb::{Event, KeyValue};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_stream::StreamExt;
use tonic::Status;

use super::leases::Leases;
use super::remote::Remote;
use crate::exit::Failure;
use crate::output::note;
use crate::progress::Progress;
use crate::signals::Signals;

/// Maximum number of keys per range request. Kept small because values may be large.
const PAGE_KEYS: i64 = 500;

/// Maximum number of writes per transaction.
const WRITES_MAX: usize = 100;

/// Soft limit on the total size of the values in one transaction, in bytes.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// Interval at which leases are synced from the source cluster to the target cluster.
const LEASES_INTERVAL: Duration = Duration::from_millis(500);

const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// Maximum number of attempts for a write that fails because its lease has expired on the target cluster.
const LEASE_TRIES: usize = 3;

/// State of a copy from one cluster to another.
pub(crate) struct Copy {
    from: Remote,
    to: Remote,
    leases: Leases,
    /// Keys seen on the source cluster so far. If one of them disappears from the source, it is also deleted from the
    /// target.
    copied: BTreeSet<Box<[u8]>>,
    /// Whether to also delete keys that exist only on the target cluster.
    deletes_others: bool,
}

impl Copy {
    pub(crate) fn new(from: Remote, to: Remote, deletes_others: bool) -> Self {
        Self { leases: Leases::new(&to), from, to, copied: BTreeSet::new(), deletes_others }
    }

    /// Syncs the target cluster with a consistent snapshot of the source and returns the snapshot's revision. `done` is
    /// the verb for the summary message, e.g. "imported".
    pub(crate) async fn copy(&mut self, done: &'static str) -> Result<i64, Failure> {
        loop {
            if let Some(revision) = self.copy_one_revision(done).await? {
                return Ok(revision);
            }
            note(format_args!(
                "{} compacted the revision being copied: retrying from its latest revision",
                self.from.name
            ));
        }
    }

    /// Copies all keys as of the source cluster's current revision, and returns that revision. Returns `None` if the
    /// source discards the revision through compaction before the copy finishes.
    async fn copy_one_revision(&mut self, done: &'static str) -> Result<Option<i64>, Failure> {
        let no_end = Bytes::from_static(&[0]);
        let first = self.from.read(no_end.clone(), no_end.clone(), 0, 1).await;
        let first = first.map_err(|status| self.from.failed(&status))?;
        let revision = first.header.unwrap_or_default().revision;
        let mut progress = Progress::new(Some(first.count.cast_unsigned()), done);
        self.leases.compare(&mut self.from, &mut self.to).await?;
        let (mut next, mut seen, mut others) = (Some(no_end.clone()), 0, 0);
        while let Some(key) = next {
            let page = match self.from.read(key.clone(), no_end.clone(), revision, PAGE_KEYS).await {
                Ok(page) => page,
                Err(status) if is_compacted(&status) => return Ok(None),
                Err(status) => return Err(self.from.failed(&status)),
            };
            next = page.kvs.last().filter(|_| page.more).map(|last| after(&last.key));
            let mut there = self.read_target(key, next.clone().unwrap_or_else(|| no_end.clone())).await?;
            let mut writes = Vec::new();
            for KeyValue { key, value, lease, .. } in page.kvs {
                seen += 1;
                self.copied.insert(key[..].into());
                let is_there =
                    |(found, its_lease): (Bytes, i64)| found == value && its_lease == self.leases.at_target(lease);
                if !there.remove(&key).is_some_and(is_there) {
                    writes.push(Op::RequestPut(PutRequest { key, value, lease, ..Default::default() }));
                }
                progress.add(seen);
            }
            for key in there.into_keys() {
                if self.copied.remove(&key[..]) || self.deletes_others {
                    writes.push(Op::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }));
                } else {
                    others += 1;
                }
            }
            self.write(writes).await?;
        }
        progress.finish();
        if others > 0 {
            note(format_args!("kept {others} key(s) that exist in {} but not in {}", self.to.name, self.from.name));
        }
        Ok(Some(revision))
    }

    /// Reads a key range from the target cluster. Returns the value and lease ID of each key.
    async fn read_target(&mut self, start: Bytes, end: Bytes) -> Result<BTreeMap<Bytes, (Bytes, i64)>, Failure> {
        let (mut found, mut next) = (BTreeMap::new(), Some(start));
        while let Some(key) = next {
            let page = self.to.read(key, end.clone(), 0, PAGE_KEYS).await.map_err(|status| self.to.failed(&status))?;
            next = page.kvs.last().filter(|_| page.more).map(|last| after(&last.key));
            found.extend(page.kvs.into_iter().map(|kv| (kv.key, (kv.value, kv.lease))));
        }
        Ok(found)
    }

    /// Mirrors all changes after `revision` to the target cluster until a signal is received, then runs a final full
    /// sync.
    pub(crate) async fn follow(&mut self, mut revision: i64, signals: &mut Signals) -> Result<(), Failure> {
        let name = self.from.name;
        note(format_args!(
            "following {name}'s changes: switch your clients over, then press Ctrl-C once all writes to {name} have stopped"
        ));
        let mut ticks = interval(LEASES_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut watch = self.from.watch(revision + 1).await?;
        loop {
            let answer = tokio::select! {
                biased;
                _ = signals.next() => break,
                answer = watch.next() => answer,
                _ = ticks.tick() => {
                    self.leases.compare(&mut self.from, &mut self.to).await?;
                    continue;
                }
            };
            match answer {
                Some(Ok(answer)) if answer.compact_revision > 0 => {
                    note(format_args!("{name} compacted changes before they were copied: starting a full sync"));
                    revision = self.copy("copied").await?;
                    watch = self.from.watch(revision + 1).await?;
                }
                Some(Ok(answer)) if answer.canceled => {
                    return Err(Failure::error(format!("{name} cancelled the watch: {}", answer.cancel_reason)));
                }
                Some(Ok(answer)) => {
                    let newest = answer.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision)).max();
                    self.apply(answer.events).await?;
                    revision = newest.unwrap_or(revision);
                }
                Some(Err(_)) | None => {
                    sleep(RECONNECT_PAUSE).await;
                    watch = self.from.watch(revision + 1).await?;
                }
            }
        }
        note(format_args!("running a final comparison of both clusters; press Ctrl-C again to skip it"));
        tokio::select! {
            biased;
            compared = self.copy("compared") => {
                let revision = compared?;
                note(format_args!("stopped: all data from {name} has been copied, up to revision {revision}"));
            }
            _ = signals.next() => note(format_args!("stopped at {name}'s revision {revision}; the final comparison was skipped")),
        }
        Ok(())
    }

    async fn apply(&mut self, events: Vec<Event>) -> Result<(), Failure> {
        // Keep only the last change to each key.
        let mut last = BTreeMap::new();
        for event in events {
            let is_put = event.r#type == 0;
            let Some(KeyValue { key, value, lease, .. }) = event.kv else { continue };
            let op = if is_put {
                self.copied.insert(key[..].into());
                if lease != 0 && self.leases.at_target(lease) == 0 {
                    self.leases.compare(&mut self.from, &mut self.to).await?;
                }
                Op::RequestPut(PutRequest { key: key.clone(), value, lease, ..Default::default() })
            } else {
                self.copied.remove(&key[..]);
                Op::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() })
            };
            last.insert(key, op);
        }
        self.write(last.into_values().collect()).await
    }

    async fn write(&mut self, ops: Vec<Op>) -> Result<(), Failure> {
        let mut ops = ops.into_iter().peekable();
        while ops.peek().is_some() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while let Some(op) = ops.next_if(|_| batch.len() < WRITES_MAX && bytes < WRITE_BYTES_MAX) {
                bytes += if let Op::RequestPut(put) = &op { put.value.len() } else { 0 };
                batch.push(op);
            }
            self.write_batch(&batch).await?;
        }
        Ok(())
    }

    /// Writes a batch to the target cluster in one transaction. If a lease has expired on the target (e.g. during an
    /// outage), the lease is granted again and the write is retried.
    async fn write_batch(&mut self, batch: &[Op]) -> Result<(), Failure> {
        let mut tries = 0;
        loop {
            let success = batch.iter().cloned().map(|op| match op {
                Op::RequestPut(put) => {
                    let lease = self.leases.at_target(put.lease);
                    Op::RequestPut(PutRequest { lease, ..put })
                }
                op => op,
            });
            let success = success.map(|op| RequestOp { request: Some(op) }).collect();
            let written =
                self.to.try_ask(TxnRequest { success, ..Default::default() }, |channel, request| async move {
                    KvClient::new(channel).txn(request).await
                });
            tries += 1;
            match written.await {
                Ok(_) => return Ok(()),
                Err(status) if status.message().contains("lease not found") && tries < LEASE_TRIES => {
                    self.leases.restore(&mut self.from, &mut self.to).await?;
                }
                Err(status) => return Err(self.to.failed(&status)),
            }
        }
    }
}

/// Returns the smallest key that sorts after `key`.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

fn is_compacted(status: &Status) -> bool {
    status.message().contains("revision has been compacted")
}
