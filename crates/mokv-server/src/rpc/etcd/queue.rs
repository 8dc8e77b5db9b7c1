//! Wait queues for locks and elections, using the same key layout as etcd's clients.
//!
//! Each waiter creates the key `<name>/<lease ID>`. The waiter with the oldest key holds the lock.

use std::cmp::Reverse;

use bytes::Bytes;
use mokv_proto::internal::{self, Compare, compare, txn_op, txn_result};
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::commands::check_sizes;
use super::{Etcd, error, unexpected};
use crate::node::{Consistency, Freshness};
use crate::rpc::call::audit::Client;
use crate::rpc::kv::watch::{Reading, at};
use crate::store::access::{Asker, Needs};
use crate::store::command::{self, Command, Op, OutcomeResult};
use crate::store::{KeyRange, Pair};

/// TTL in seconds of the lease that is created when a lock or election request does not specify one.
const TTL: i64 = 60;

/// A client's entry in a lock or election queue.
#[derive(Debug, Clone)]
pub(super) struct QueuedKey {
    pub(super) key: Bytes,
    pub(super) create_revision: u64,
    pub(super) lease: i64,
    /// The key's existing value, or `None` if the key was newly created.
    pub(super) value: Option<Bytes>,
}

/// Returns the key range that holds the queue for the lock or election `name`.
pub(super) fn members(name: &Bytes) -> KeyRange {
    KeyRange::prefix([&name[..], b"/"].concat())
}

/// Changes a `NotFound` status to `Unknown`, which is the code that etcd's lock and election services return.
pub(super) fn failed(status: Status) -> Status {
    if status.code() == Code::NotFound { Status::new(Code::Unknown, status.message()) } else { status }
}

/// Builds a transaction that runs `op` only if `key` has not been deleted or recreated since `create_revision`.
pub(super) fn while_held(key: Bytes, create_revision: u64, op: txn_op::Op) -> Command {
    let is_held = Compare { key, target: Some(compare::Target::CreateRevision(create_revision)), ..Compare::default() };
    let then = vec![internal::TxnOp { op: Some(op) }];
    command::of(Op::Txn(internal::Txn { compare: vec![is_held], then, otherwise: Vec::new(), planned: true }))
}

impl Etcd {
    /// Adds the caller to the queue `name`. If the lease is already in the queue, returns its existing entry.
    pub(super) async fn join(
        &self,
        Client { asker, address }: &Client,
        name: &Bytes,
        lease: i64,
        value: Bytes,
        deadline: Instant,
    ) -> Result<QueuedKey, Status> {
        let key_of = |lease: i64| Bytes::from([&name[..], format!("/{lease:x}").as_bytes()].concat());
        // Check the key's size before granting a lease. If the lease ID is not known yet, assume the longest one.
        check_sizes(&key_of(if lease == 0 { i64::MAX } else { lease }), &value, self.node.limits())?;
        let lease = if lease == 0 { self.grant(asker, 0, TTL, deadline).await? } else { lease };
        let key = key_of(lease);
        let set = internal::Set { key: key.clone(), value, lease_id: lease.cast_unsigned(), ..Default::default() };
        let op = |op| vec![internal::TxnOp { op: Some(op) }];
        let is_absent =
            Compare { key: key.clone(), target: Some(compare::Target::CreateRevision(0)), ..Compare::default() };
        let txn = internal::Txn {
            compare: vec![is_absent],
            then: op(txn_op::Op::Set(set)),
            otherwise: op(txn_op::Op::Get(internal::Get { key: key.clone() })),
            planned: true,
        };
        let done = self.write(asker, self.node.with_address(command::of(Op::Txn(txn)), *address), deadline).await?;
        let OutcomeResult::Txn(mut done) = done else { return Err(unexpected()) };
        let (create_revision, value) = match done.results.pop().and_then(|result| result.result) {
            Some(txn_result::Result::Set(set)) => (set.create_revision, None),
            Some(txn_result::Result::Get(internal::GetOutcome { pair: Some(pair) })) => {
                (pair.create_revision, Some(pair.value))
            }
            _ => return Err(unexpected()),
        };
        Ok(QueuedKey { key, create_revision, lease, value })
    }

    /// Waits until the entry `entry` reaches the front of its queue, then rechecks the caller's permissions. Deletes
    /// the entry if the wait fails or is cancelled.
    pub(super) async fn await_turn(
        &self,
        asker: &Asker,
        name: &Bytes,
        entry: &QueuedKey,
        deadline: Option<Instant>,
    ) -> Result<(), Status> {
        let leaving = Leaving { etcd: self, entry: Some(entry.clone()) };
        let until = Instant::now() + self.node.limits().request_timeout;
        let has_it = Freshness {
            consistency: Consistency::Local,
            min_revision: entry.create_revision,
            ..Freshness::LINEARIZABLE
        };
        self.barrier(has_it, until).await?;
        let queue = members(name);
        let mut reading = Reading::new(self.node.clone(), asker.clone(), queue.clone());
        reading.check()?;
        while let Some((before, revision)) = self.before(&queue, entry.create_revision).await {
            let watch = self.node.watch(asker, KeyRange::key(before), revision);
            let mut watch = watch.map_err(|_| error::error(Code::ResourceExhausted, "too many requests"))?;
            let is_gone = async {
                while let Ok(changes) = watch.changes().await {
                    if changes.changes.iter().any(|change| change.new.is_none()) {
                        return;
                    }
                }
            };
            let mut stopping = self.stopping.clone();
            tokio::select! {
                biased;
                refused = reading.ended() => return Err(refused),
                () = is_gone => {}
                () = at(deadline) => return Err(error::caller_gave_up()),
                _ = stopping.wait_for(|stopping| *stopping) => return Err(error::stopping()),
            }
        }
        self.check_turn(asker, &queue, entry).await?;
        let own = self.node.store().get(&entry.key).record;
        if own.is_none_or(|own| own.create_revision != entry.create_revision) {
            return Err(Status::new(Code::Unknown, "mutex: session is expired"));
        }
        leaving.stay();
        Ok(())
    }

    /// Rechecks the caller's permissions, which may have been revoked while the caller was waiting in the queue.
    async fn check_turn(&self, asker: &Asker, queue: &KeyRange, entry: &QueuedKey) -> Result<(), Status> {
        if !self.node.store().has_permissions() {
            return Ok(());
        }
        self.barrier(Freshness::LINEARIZABLE, Instant::now() + self.node.limits().request_timeout).await?;
        let write = vec![KeyRange::key(entry.key.clone())];
        self.let_in(asker, || Needs { write, ..Needs::read(queue.clone()) })
    }

    /// Finds the key directly ahead of a waiter: the newest key in the queue created before `create_revision`. Also
    /// returns the store revision at the time of the lookup.
    async fn before(&self, queue: &KeyRange, create_revision: u64) -> Option<(Bytes, u64)> {
        let rank = |pair: &Pair| Some(pair.record.create_revision).filter(|created| *created < create_revision);
        self.highest(queue, rank).await.map(|(pair, revision)| (pair.key, revision))
    }

    /// Returns the oldest key in the queue, which belongs to the current lock holder or leader.
    pub(super) async fn first(&self, queue: &KeyRange) -> Option<Pair> {
        self.highest(queue, |pair| Some(u64::MAX - pair.record.create_revision)).await.map(|(pair, _)| pair)
    }

    /// Reads the queue in slices, and returns the pair with the highest rank and the revision that was read.
    async fn highest(&self, queue: &KeyRange, rank: impl Fn(&Pair) -> Option<u64>) -> Option<(Pair, u64)> {
        let view = self.node.store().view(0).expect("the latest revision is always available");
        let mut highest = None::<(u64, Pair)>;
        for (number, pairs) in view.chunks(queue.clone()).enumerate() {
            if number > 0 {
                yield_now().await;
            }
            let ranked = pairs.into_iter().filter_map(|pair| Some((rank(&pair)?, pair)));
            // Of equal ranks, the smallest key wins.
            highest = highest.into_iter().chain(ranked).min_by_key(|(rank, _)| Reverse(*rank));
        }
        highest.map(|(_, pair)| (pair, view.revision()))
    }
}

/// Guard that deletes a queue entry when dropped, unless `stay` was called.
struct Leaving<'a> {
    etcd: &'a Etcd,
    entry: Option<QueuedKey>,
}

impl Leaving<'_> {
    fn stay(mut self) {
        self.entry = None;
    }
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        let Some(QueuedKey { key, create_revision, .. }) = self.entry.take() else { return };
        let etcd = self.etcd.clone();
        self.etcd.node.tasks().spawn(async move {
            let deadline = Instant::now() + etcd.node.limits().request_timeout;
            let delete = txn_op::Op::Delete(internal::Delete { key: key.clone(), ..internal::Delete::default() });
            // Delete the key with the node's privileges, because the caller may have lost write permission. If the
            // delete fails, the key is removed when its lease expires.
            drop(etcd.write(&Asker::Node, while_held(key, create_revision, delete), deadline).await);
        });
    }
}
