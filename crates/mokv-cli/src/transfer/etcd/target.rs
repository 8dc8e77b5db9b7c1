//! Writes copied keys to the target cluster, each on the condition that no client has changed it there.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::request_op::Request as Op;
use mokv_proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use mokv_proto::etcd::mvccpb::KeyValue;
use tonic::Status;

use super::ledger::{Copied, Ledger};
use super::plan::{self, Allowance, Step};
use super::remote::Remote;
use crate::exit::Failure;
use crate::output::note;
use crate::output::pair::line_key_of_bytes;

/// Maximum number of writes per transaction.
const WRITES_MAX: usize = 100;

/// Maximum size of a transaction with several writes, in bytes. etcd accepts 1.5 MiB by default.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// A change to carry from the source to the target.
pub(super) struct Write {
    pub(super) key: Bytes,
    /// The new state, or `None` to delete the key.
    pub(super) pair: Option<KeyValue>,
    /// The `mod_revision` that the key must have at the target, or 0 if the key must be absent.
    pub(super) expected: i64,
}

/// The reason why a key's state at the source was not copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Miss {
    Conflict,
    TooLarge,
    /// The key's lease no longer existed at the target.
    NoLease,
    /// The target still has the key under an earlier lease, which has expired only at the source.
    Held,
}

/// The target cluster, and the record of what was copied to it.
pub(super) struct Target {
    pub(super) remote: Remote,
    pub(super) ledger: Ledger,
    pub(super) missed: BTreeMap<Bytes, Miss>,
}

impl Write {
    /// If the key is a place in the queue of a lock or an election, returns the `create_revision` that orders it. etcd's
    /// recipes name such keys after their lease.
    pub(super) fn place_in_queue(&self) -> Option<i64> {
        let pair = self.pair.as_ref().filter(|pair| pair.lease != 0)?;
        self.key.ends_with(format!("{:x}", pair.lease).as_bytes()).then_some(pair.create_revision)
    }

    fn bytes(&self) -> usize {
        // The key appears in the condition, too.
        2 * self.key.len() + self.pair.as_ref().map_or(0, |pair| pair.value.len())
    }

    fn condition(&self) -> Compare {
        let (target, target_union) = (CompareTarget::Mod.into(), Some(TargetUnion::ModRevision(self.expected)));
        Compare { key: self.key.clone(), target, target_union, ..Default::default() }
    }

    fn operation(&self) -> RequestOp {
        let key = self.key.clone();
        let request = match self.pair.clone() {
            Some(KeyValue { value, lease, .. }) => {
                Op::RequestPut(PutRequest { key, value, lease, ..Default::default() })
            }
            None => Op::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        };
        RequestOp { request: Some(request) }
    }
}

impl Target {
    /// Records that the target has the source's state of `key` since `target_revision`.
    pub(super) fn agree(&mut self, key: &Bytes, source: Option<&KeyValue>, target_revision: i64) {
        let copied =
            source.map(|pair| Copied { source_revision: pair.mod_revision, target_revision, lease: pair.lease });
        self.ledger.set(key, copied);
        self.missed.remove(key);
    }

    /// Records that `key` was not copied, and says so once.
    pub(super) fn miss(&mut self, key: &Bytes, why: Miss) {
        if self.missed.insert(key.clone(), why) != Some(why) {
            let (key, name) = (line_key_of_bytes(key), self.remote.name);
            match why {
                Miss::Conflict => {
                    note(format_args!("not copied: {key} was changed in both clusters; kept its state in {name}"))
                }
                Miss::Held => note(format_args!("not copied: {key} is still held in {name} under its previous lease")),
                Miss::TooLarge => note(format_args!("not copied: {key} exceeds the request size limit of {name}")),
                Miss::NoLease => note(format_args!("not copied: the lease of {key} has ended in {name}")),
            }
        }
    }

    /// Applies `writes`, which must be for different keys.
    pub(super) async fn write(&mut self, mut writes: Vec<Write>) -> Result<(), Failure> {
        writes.iter().for_each(|write| self.ledger.begin_write(&write.key, write.pair.as_ref()));
        self.ledger.save()?;
        writes.sort_by_key(Write::place_in_queue);
        let (mut writes, queued) = writes.split_at(writes.partition_point(|write| write.place_in_queue().is_none()));
        while !writes.is_empty() {
            let mut bytes = 0;
            let fitting = writes.iter().take(WRITES_MAX).take_while(|write| {
                bytes += write.bytes();
                bytes <= WRITE_BYTES_MAX
            });
            let batch;
            (batch, writes) = writes.split_at(fitting.count().max(1));
            self.write_batch(batch).await?;
        }
        // Give each place in a queue its own revision. Keys with the same revision would all hold the lock.
        for write in queued.chunks(1) {
            self.write_batch(write).await?;
        }
        self.ledger.save()
    }

    /// Writes a batch in one transaction. If the target refuses it, writes each half, down to single keys.
    async fn write_batch(&mut self, batch: &[Write]) -> Result<(), Failure> {
        let mut pending = vec![batch];
        while let Some(batch) = pending.pop() {
            let (compare, success) = batch.iter().map(|write| (write.condition(), write.operation())).unzip();
            let request = TxnRequest { compare, success, failure: Vec::new() };
            let answer = self
                .remote
                .try_ask(request, |channel, request| async move { KvClient::new(channel).txn(request).await });
            let why = match answer.await {
                Ok(answer) if answer.succeeded => {
                    let revision = answer.header.unwrap_or_default().revision;
                    batch.iter().for_each(|write| self.agree(&write.key, write.pair.as_ref(), revision));
                    continue;
                }
                Ok(_) => Miss::Conflict,
                Err(status) => miss_of(&status).ok_or_else(|| self.remote.failed(&status))?,
            };
            match batch {
                [write] if why == Miss::Conflict => self.check_conflict(write).await?,
                [write] => self.miss(&write.key, why),
                _ => {
                    let (first, second) = batch.split_at(batch.len() / 2);
                    pending.extend([second, first]);
                }
            }
        }
        Ok(())
    }

    /// Handles a failed condition. The target may already have the new state, for example after a retried request.
    async fn check_conflict(&mut self, write: &Write) -> Result<(), Failure> {
        let found = self.remote.read(write.key.clone(), Bytes::new(), 0, 1).await;
        let found = found.map_err(|status| self.remote.failed(&status))?.kvs.pop();
        match plan::step(write.pair.as_ref(), found.as_ref(), None, Allowance::default()) {
            Step::Agree => self.agree(&write.key, write.pair.as_ref(), found.map_or(0, |pair| pair.mod_revision)),
            _ => self.miss(&write.key, Miss::Conflict),
        }
        Ok(())
    }
}

/// Returns the reason for an error that concerns only some keys of a transaction, or its size.
fn miss_of(status: &Status) -> Option<Miss> {
    let says = |words: &str| status.message().contains(words);
    if says("lease not found") {
        return Some(Miss::NoLease);
    }
    (says("too large") || says("larger than max") || says("too many operations")).then_some(Miss::TooLarge)
}
