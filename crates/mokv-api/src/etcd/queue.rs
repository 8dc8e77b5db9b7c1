//! Wait queues for locks and elections, using the same key layout as etcd's clients.
//!
//! Each waiter creates the key `<name>/<lease ID>`. The waiter with the oldest key holds the lock.

use std::cmp::Reverse;

use bytes::Bytes;
use mokv_node::watches::WatchError;
use mokv_node::{CallError, Fresh, Freshness, Gate};
use mokv_proto::internal::{self, Compare, compare, txn_op, txn_result};
use mokv_store::access::Needs;
use mokv_store::command::{self, Command, Op, OutcomeResult};
use mokv_store::{KeyRange, Pair, View};
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::commands::check_sizes;
use super::lease::grant;
use super::{Etcd, error, unexpected, write};
use crate::kv::watch::at;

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
    if status.code() == Code::NotFound {
        Status::new(Code::Unknown, error::translated(status).message())
    } else {
        status
    }
}

/// Builds a transaction that runs `op` only if `key` has not been deleted or recreated since `create_revision`.
pub(super) fn while_held(key: Bytes, create_revision: u64, op: txn_op::Op) -> Command {
    let is_held = Compare { key, target: Some(compare::Target::CreateRevision(create_revision)), ..Compare::default() };
    let then = vec![internal::TxnOp { op: Some(op) }];
    command::of(Op::Txn(internal::Txn {
        compare: vec![is_held],
        then,
        otherwise: Vec::new(),
        planned: true,
        script_time: None,
    }))
}

/// Adds the caller to the wait queue of the lock or election `name`. If `lease` already has an entry in the queue,
/// returns that entry.
pub(super) async fn join(gate: &Gate, name: &Bytes, lease: i64, value: Bytes) -> Result<QueuedKey, Status> {
    let key_of = |lease: i64| Bytes::from([&name[..], format!("/{lease:x}").as_bytes()].concat());
    // Check the key's size before granting a lease. If the lease ID is not known yet, assume the longest one.
    check_sizes(&key_of(if lease == 0 { i64::MAX } else { lease }), &value, gate.node().limits())?;
    let lease = if lease == 0 { grant(gate, 0, TTL).await? } else { lease };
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
        script_time: None,
    };
    let done = write(gate, command::of(Op::Txn(txn))).await?;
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

impl Etcd {
    /// Waits until `entry` reaches the front of its queue, then rechecks the caller's permissions. Deletes the entry if
    /// the wait fails or is cancelled.
    pub(super) async fn await_turn(
        &self,
        gate: &Gate,
        name: &Bytes,
        entry: &QueuedKey,
        deadline: Option<Instant>,
    ) -> Result<(), Status> {
        let leaving = Leaving { gate, entry: Some(entry.clone()) };
        let mut fresh = gate.renewed().fresh(Freshness::at_least(entry.create_revision)).await?;
        let queue = members(name);
        while let Some((before, revision)) = before(gate, fresh, &queue, entry.create_revision).await? {
            let mut stopping = self.stopping.clone();
            tokio::select! {
            biased;
            _ = stopping.wait_for(|stopping| *stopping) => return Err(CallError::Stopping.into()),
            gone = until_deleted(gate, before, revision) => gone?,
            () = at(deadline) => return Err(error::caller_gave_up()),
            }
        }
        // The caller's permissions may have been revoked while it waited.
        if self.node.has_permissions() {
            fresh = gate.renewed().latest().await?;
            gate.require(|| Needs { write: vec![KeyRange::key(entry.key.clone())], ..Needs::read(queue.clone()) })?;
        }
        if gate.get(fresh, &entry.key)?.record.is_none_or(|own| own.create_revision != entry.create_revision) {
            return Err(Status::new(Code::Unknown, "mutex: session is expired"));
        }
        leaving.stay();
        Ok(())
    }
}

/// Waits until `key` is deleted after `revision`. Returns early if the history since `revision` is unavailable. The
/// caller must therefore check whether the key still exists.
async fn until_deleted(gate: &Gate, key: Bytes, revision: u64) -> Result<(), CallError> {
    let deleted = async {
        let mut watch = gate.watch(KeyRange::key(key), revision).await?;
        while watch.changes().await?.changes.iter().all(|change| change.new.is_some()) {}
        Ok(())
    };
    match deleted.await {
        Err(CallError::Watch(WatchError::Compacted(_)) | CallError::Withheld { .. }) => Ok(()),
        ended => ended,
    }
}

/// Finds the key directly ahead of a waiter: the newest key in the queue created before `create_revision`. Also returns
/// the store revision at the time of the lookup.
async fn before(
    gate: &Gate,
    fresh: Fresh,
    queue: &KeyRange,
    create_revision: u64,
) -> Result<Option<(Bytes, u64)>, CallError> {
    let view = gate.view(fresh, queue, 0).await?;
    let rank = |pair: &Pair| Some(pair.record.create_revision).filter(|created| *created < create_revision);
    Ok(highest(&view, rank).await.map(|pair| (pair.key, view.revision())))
}

/// Returns the oldest key in the queue, which belongs to the current lock holder or leader.
pub(super) async fn first(gate: &Gate, fresh: Fresh, queue: &KeyRange) -> Result<Option<Pair>, CallError> {
    Ok(highest(&gate.view(fresh, queue, 0).await?, |pair| Some(u64::MAX - pair.record.create_revision)).await)
}

/// Scans the queue in chunks, and returns the key-value pair with the highest `rank`.
async fn highest(queue: &View, rank: impl Fn(&Pair) -> Option<u64>) -> Option<Pair> {
    let mut highest = None::<(u64, Pair)>;
    for (number, pairs) in queue.chunks(KeyRange::all()).enumerate() {
        if number > 0 {
            yield_now().await;
        }
        let ranked = pairs.into_iter().filter_map(|pair| Some((rank(&pair)?, pair)));
        // Of equal ranks, the smallest key wins.
        highest = highest.into_iter().chain(ranked).min_by_key(|(rank, _)| Reverse(*rank));
    }
    highest.map(|(_, pair)| pair)
}

/// Guard that deletes a queue entry when dropped, unless `stay` was called.
struct Leaving<'a> {
    gate: &'a Gate,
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
        let delete = txn_op::Op::Delete(internal::Delete { key: key.clone(), ..internal::Delete::default() });
        // If the delete fails, the key is removed when its lease expires.
        self.gate.clean_up(while_held(key, create_revision, delete));
    }
}
