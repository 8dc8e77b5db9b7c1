//! The etcd v3 API, implemented as a stateless translation layer on top of the node.
//!
//! See `docs/etcd.md` for the differences from etcd.

mod auth;
mod cluster;
mod commands;
pub(crate) mod error;
mod kv;
mod large_txn;
mod lease;
mod lock;
mod maintenance;
mod member_addresses;
mod member_change;
mod past;
mod queue;
mod range;
mod range_stream;
mod require_leader;
mod snapshot;
mod txn;
mod walk;
mod watch;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use mokv_base::types::error::RequestError;
use mokv_node::{Fresh, Freshness, Gate, Named, Node};
use mokv_proto::etcd::etcdserverpb::ResponseHeader;
use mokv_proto::etcd::mvccpb::KeyValue;
use mokv_proto::internal;
use mokv_store::command::{Command, OutcomeResult};
use mokv_store::{KeyRange, Record};
use tonic::{Code, Request, Status};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::require_leader::RequiredLeader;
pub(crate) use self::watch::opens_despite;
use crate::call::caller::gate_of;
use crate::call::deadline;
use crate::call::saves::Saves;

/// The newest release of etcd whose API mökv serves.
pub const ETCD_VERSION: &str = "3.7.1";

/// The version that etcd's API reports for the cluster and its storage.
pub(crate) const CLUSTER_VERSION: &str = "3.7.0";

/// Implements all etcd gRPC services. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Etcd {
    node: Node,
    /// Becomes `true` when the server starts to shut down.
    stopping: tokio::sync::watch::Receiver<bool>,
    known: Arc<Known>,
    saves: Saves,
}

/// Cached values that never change once they are set.
#[derive(Default)]
struct Known {
    is_ready: AtomicBool,
    /// The cluster's ID and this member's ID.
    ids: OnceLock<(u64, u64)>,
}

impl Etcd {
    pub(crate) fn new(node: Node, stopping: tokio::sync::watch::Receiver<bool>, saves: Saves) -> Self {
        Self { node, stopping, known: Arc::default(), saves }
    }

    fn gate<T>(&self, request: &Request<T>) -> Gate {
        gate_of(&self.node, request)
    }

    /// Returns the `Gate` through which this request accesses the node. First waits until the etcd API is ready: the
    /// store's revision must be at least 1.
    fn begin<T>(&self, request: &Request<T>) -> impl Future<Output = Result<Gate, Status>> + use<'_, T> {
        let gate = self.gate(request);
        async move {
            if !self.known.is_ready.load(Ordering::Relaxed) {
                // Boxed, to keep the future of every call small.
                Box::pin(gate.enable_etcd()).await?;
                self.known.is_ready.store(true, Ordering::Relaxed);
            }
            Ok(gate)
        }
    }

    /// Builds an etcd response header with the cluster ID, member ID, Raft term and the given revision.
    fn header(&self, revision: u64) -> ResponseHeader {
        let (cluster_id, member_id) = self.ids();
        ResponseHeader { cluster_id, member_id, revision: revision.cast_signed(), raft_term: self.node.raft().term() }
    }

    /// Returns `(cluster_id, member_id)`. The cluster ID is 0 until the node joins a cluster.
    fn ids(&self) -> (u64, u64) {
        if let Some(ids) = self.known.ids.get() {
            return *ids;
        }
        let node_id = self.node.node_id();
        let Some(cluster_id) = self.node.data_dir().identity().cluster_id else { return (0, node_id) };
        let hashed = xxh3_64(cluster_id.as_bytes()).max(1);
        let ids = match self.node.membership().etcd_mode().map(|_| self.node.raft().label_of(node_id)) {
            Some(Some(label)) => (if label.cluster_id == 0 { hashed } else { label.cluster_id }, label.member_id),
            // Do not cache the IDs yet, because they can change when this node joins.
            Some(None) => return (hashed, node_id),
            None => (hashed, node_id),
        };
        *self.known.ids.get_or_init(|| ids)
    }

    /// Returns the ID that etcd's tools see for the node `node_id`.
    fn member_id(&self, node_id: u64) -> u64 {
        self.node.raft().label_of(node_id).map_or(node_id, |label| label.member_id)
    }

    /// Builds a response header with this node's current revision.
    fn present_header(&self) -> Option<ResponseHeader> {
        Some(self.header(self.node.revision()))
    }
}

/// Waits until this node is up to date enough to read the `named` keys. The read is linearizable unless
/// `is_serializable` is set.
async fn fresh_keys(gate: &Gate, is_serializable: bool, named: Named<'_>) -> Result<Fresh, RequestError> {
    gate.fresh_keys(if is_serializable { Freshness::at_least(0) } else { Freshness::LINEARIZABLE }, named).await
}

async fn write(gate: &Gate, command: Command) -> Result<OutcomeResult, Status> {
    gate.write(command).await?.result.ok_or_else(unexpected)
}

/// Returns the error for a state machine result that does not match the command. This indicates a bug.
fn unexpected() -> Status {
    error::error(Code::Internal, "the state machine returned an unexpected result type")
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
