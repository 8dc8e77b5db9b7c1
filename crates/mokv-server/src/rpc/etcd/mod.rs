//! The etcd v3 API, implemented as a stateless translation layer on top of the node.
//!
//! See `docs/etcd.md` for the differences from etcd.

mod auth;
mod cluster;
mod commands;
pub(super) mod error;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod past;
mod queue;
mod range;
mod range_stream;
mod require_leader;
mod txn;
mod walk;
mod watch;

use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mokv_proto::etcd::etcdserverpb::ResponseHeader;
use mokv_proto::etcd::mvccpb::KeyValue;
use mokv_proto::internal;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};
use xxhash_rust::xxh3::xxh3_64;

pub(super) use self::require_leader::RequiredLeader;
use crate::node::{Consistency, Freshness, Node};
use crate::rpc::call::bill::Bill;
use crate::rpc::call::caller::asker_of;
use crate::rpc::call::deadline;
use crate::store::access::Asker;
use crate::store::command::{self, Command, OutcomeResult};
use crate::store::features::{ETCD, ETCD_3_7};
use crate::store::{KeyRange, Record, Store};

/// The newest release of etcd whose API mökv serves.
pub const ETCD_VERSION: &str = "3.7.1";

/// The etcd version that mökv reports. Clients use it to detect features, so every member of the cluster must support
/// that version's API.
pub(super) struct Release {
    pub(super) server: &'static str,
    pub(super) cluster: &'static str,
}

impl Release {
    pub(super) fn of(store: &Store) -> Self {
        match store.feature_level() >= ETCD_3_7 {
            true => Self { server: ETCD_VERSION, cluster: "3.7.0" },
            false => Self { server: "3.6.6", cluster: "3.6.0" },
        }
    }
}

/// Timeout for a newly formed cluster to confirm that all members support the etcd API.
const READY_WITHIN: Duration = Duration::from_secs(3);

/// Implements all etcd gRPC services. Cheap to clone.
#[derive(Clone)]
pub(super) struct Etcd {
    node: Node,
    /// Becomes `true` when the server starts to shut down.
    stopping: tokio::sync::watch::Receiver<bool>,
    known: Arc<Known>,
}

/// Cached values that never change once they are set.
#[derive(Default)]
struct Known {
    is_ready: AtomicBool,
    cluster_id: OnceLock<u64>,
}

impl Etcd {
    pub(super) fn new(node: Node, stopping: tokio::sync::watch::Receiver<bool>) -> Self {
        Self { node, stopping, known: Arc::default() }
    }

    fn deadline(&self, metadata: &MetadataMap) -> Instant {
        deadline::of_call(metadata, self.node.limits().request_timeout)
    }

    /// Returns the deadline and the caller of a request, once the API can be used.
    fn begin<T>(&self, request: &Request<T>) -> impl Future<Output = Result<(Instant, Asker), Status>> + use<'_, T> {
        let (deadline, asker) = (self.deadline(request.metadata()), asker_of(request.extensions()));
        async move { self.ready(deadline).await.map(|()| (deadline, asker)) }
    }

    /// Waits until the etcd API can be used. All members must support the API, and the store's revision must be at
    /// least 1.
    async fn ready(&self, deadline: Instant) -> Result<(), Status> {
        if self.known.is_ready.load(Ordering::Relaxed) {
            return Ok(());
        }
        // Box the slow path, which rarely runs. Otherwise its state would increase the size of every request's future.
        Box::pin(self.become_ready(deadline)).await
    }

    async fn become_ready(&self, deadline: Instant) -> Result<(), Status> {
        let store = self.node.store();
        let mut progress = store.progress();
        let until = deadline.min(Instant::now() + READY_WITHIN);
        // Wait for a newly started node to catch up instead of rejecting the request, because many etcd clients have no
        // other endpoint to try.
        self.node.await_catch_up(until).await;
        let has_level = timeout_at(until, progress.wait_for(|_| store.feature_level() >= ETCD)).await;
        if !has_level.is_ok_and(|level| level.is_ok()) {
            let reason =
                "etcdserver: not ready: a member of the cluster is not up, or runs a release without etcd's API";
            return Err(Status::unavailable(reason));
        }
        if store.revision() == 0 {
            self.barrier(Freshness::LINEARIZABLE, deadline).await?;
        }
        if store.revision() == 0 {
            self.write(&Asker::Node, command::begin_revisions(), deadline).await?;
            let begun = timeout_at(deadline, progress.wait_for(|progress| progress.revision > 0)).await;
            if !begun.is_ok_and(|begun| begun.is_ok()) {
                return Err(error::timed_out());
            }
        }
        self.known.is_ready.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn barrier(&self, freshness: Freshness, deadline: Instant) -> Result<(), Status> {
        self.node.read_barrier(freshness, deadline).await.map(drop).map_err(|error| error::status(&error))
    }

    /// Waits until the store is fresh enough for a client that reads keys.
    async fn key_barrier(&self, is_serializable: bool, deadline: Instant) -> Result<(), Status> {
        let consistency = if is_serializable { Consistency::Local } else { Consistency::Linearizable };
        let freshness = Freshness { consistency, ..Freshness::LINEARIZABLE };
        self.node.key_barrier(freshness, deadline).await.map(drop).map_err(|error| error::status(&error))
    }

    async fn write(&self, asker: &Asker, command: Command, deadline: Instant) -> Result<OutcomeResult, Status> {
        let outcome = self.node.write(asker, command, deadline).await.map_err(|error| error::status(&error))?;
        outcome.result.ok_or_else(unexpected)
    }

    /// Like [`Etcd::write`], for a command whose result can be large. Reserves memory for the result first.
    async fn write_charged(
        &self,
        asker: &Asker,
        bill: &Bill,
        command: Command,
        deadline: Instant,
    ) -> Result<OutcomeResult, Status> {
        if let Some(bytes) = self.result_bytes(asker, bill, &command)? {
            timeout_at(deadline, bill.reserve_result(bytes)).await.map_err(|_| error::timed_out())?;
        }
        self.write(asker, self.node.with_address(command, bill.payer().address()), deadline).await
    }

    fn result_bytes(&self, asker: &Asker, bill: &Bill, command: &Command) -> Result<Option<usize>, Status> {
        bill.result_bytes(&self.node, asker, command).map_err(|error| error::status(&error))
    }

    /// Builds an etcd response header with the cluster ID, member ID, Raft term and the given revision.
    fn header(&self, revision: u64) -> ResponseHeader {
        let cluster_id = match self.known.cluster_id.get() {
            Some(id) => *id,
            None => match &self.node.data_dir().identity().cluster_id {
                Some(id) => *self.known.cluster_id.get_or_init(|| xxh3_64(id.as_bytes()).max(1)),
                None => 0,
            },
        };
        ResponseHeader {
            cluster_id,
            member_id: self.node.node_id(),
            revision: revision.cast_signed(),
            raft_term: self.node.raft().term(),
        }
    }

    /// Builds a response header with this node's current revision.
    fn present_header(&self) -> Option<ResponseHeader> {
        Some(self.header(self.node.store().revision()))
    }
}

/// Returns the error for a state machine result that does not match the command. This indicates a bug.
fn unexpected() -> Status {
    Status::new(Code::Internal, "etcdserver: the state machine returned an unexpected result type")
}

/// Converts etcd's `key` and `range_end` to a range. An empty end selects a single key, and an end of `\0` means no
/// upper bound.
fn range(key: &bytes::Bytes, end: &bytes::Bytes) -> KeyRange {
    match &end[..] {
        [] => KeyRange::key(key.clone()),
        [0] => KeyRange::all().starting_at(key.clone()),
        _ => KeyRange::all().starting_at(key.clone()).ending_before(end.clone()),
    }
}

fn pair(key: bytes::Bytes, record: Record) -> KeyValue {
    KeyValue {
        key,
        create_revision: record.create_revision.cast_signed(),
        mod_revision: record.mod_revision.cast_signed(),
        version: record.version.cast_signed(),
        value: record.value,
        lease: record.lease_id.cast_signed(),
    }
}

fn pair_of_outcome(pair: internal::Pair) -> KeyValue {
    KeyValue {
        key: pair.key,
        create_revision: pair.create_revision.cast_signed(),
        mod_revision: pair.mod_revision.cast_signed(),
        version: pair.version.cast_signed(),
        value: pair.value,
        lease: pair.lease_id.cast_signed(),
    }
}
