//! A running node. This module wires the components together and routes requests between them.
//!
//! Any node accepts any request. Writes are forwarded to the leader in at most one hop. For a linearizable read, the
//! node gets a read index from the leader, waits until it has applied that index, and responds from its own memory.

mod access;
pub mod account;
pub mod backup_link;
pub mod diagnosis;
pub mod error;
pub mod forward;
mod gate;
mod leader;
pub mod leases;
mod limits;
mod options;
pub mod peer_service;
mod reads;
pub mod redis_link;
mod start;
pub mod status;
mod stop;
mod upkeep;
pub mod watches;
pub mod writes;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::Problem;
use mokv_cluster::addresses::GossipFallback;
use mokv_cluster::bootstrap::Bootstrap;
use mokv_cluster::health::Health;
use mokv_cluster::members::membership::Membership;
use mokv_cluster::rejoin_check::RejoinCheck;
use mokv_net::Resolver;
use mokv_proto::internal::{IdentifyRequest, IdentifyResponse};
use mokv_raft::identity::DataDir;
use mokv_raft::identity::incarnation::Starts;
use mokv_raft::log::Log;
use mokv_raft::peer::{Caller, ConnectionClass, Envelope, PeerNetwork, RpcTarget};
use mokv_raft::snapshot::Snapshots;
use mokv_raft::types::NodeId;
use mokv_raft::{Member, Raft};
use mokv_store::Store;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use self::access::login::Logins;
use self::account::Account;
use self::backup_link::BackupLink;
use self::diagnosis::Notes;
use self::leases::cluster_clock::SharedClusterClock;
use self::leases::expiry::Expired;
pub use self::leases::lessor::LeaseTime;
use self::leases::lessor::Lessor;
pub use self::reads::freshness::{Consistency, Freshness};
use self::reads::lease::ReadLease;
use self::reads::rounds::ReadIndexRounds;
use self::reads::sample::ReadSample;
use self::redis_link::RedisSource;
use self::status::NodeStatus;
use self::upkeep::saved_history::HistoryFile;
use self::watches::Watches;
use self::writes::claims::Claims;
use self::writes::proposer::Proposer;
use self::writes::quota::InFlight;
pub use access::admission::{Admission, Audience, ClientTransport, Proof};
pub use access::login::{is_argon2, is_bcrypt};
pub use error::{CallError, Missing};
pub use gate::STALL_MAX;
pub use gate::{CHUNK, Fresh, Gate, HeldView, Named, Past, Pinned, Watch, audit};
pub use leader::{LEADER_RETRY, LeaderClient};
pub use limits::{Limits, TooLong};
pub use mokv_cluster::health::{Readiness, Staleness};
pub use options::{ClientCert, ClientPolicy, Environment, NodeOptions, PlainClients};
pub use reads::{freshness, index as read_index, rounds as read_rounds};
pub use start::{NodeError, check_no_gap};

/// The reason that etcd's clients get from a node that is outside of its cluster.
pub const NOT_JOINED: &str = "this node has not joined a cluster yet. Its log says why";

/// A handle to a running node. Cheap to clone.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    options: NodeOptions,
    tasks: Tasks,
    data_dir: DataDir,
    caller: Caller,
    peers: Arc<GossipFallback>,
    resolver: Resolver,
    membership: Membership,
    store: Store,
    account: Account,
    watches: Watches,
    log: Log,
    snapshots: Snapshots,
    history_file: HistoryFile,
    raft: Raft,
    bootstrap: Bootstrap,
    proposer: Proposer,
    clock: SharedClusterClock,
    lessor: Lessor,
    expired: Mutex<Expired>,
    rounds: ReadIndexRounds,
    /// `None` if read leases are off.
    read_lease: Option<ReadLease>,
    leader: LeaderClient,
    logins: Logins,
    claims: Claims,
    in_flight: InFlight,
    memory_pressure: upkeep::memory::MemoryPressure,
    /// The default quota, once the node has been ready. See [`Node::memory_quota`].
    default_quota: OnceLock<u64>,
    rejoin_check: RejoinCheck,
    health: Health,
    notes: Notes,
    backup: BackupLink,
    /// The reference is weak, because the Redis port holds the node.
    redis: OnceLock<Weak<dyn RedisSource>>,
    read_sample: ReadSample,
    /// Log index after which compaction keeps entries. Set by [`Node::hold_log`].
    log_hold: watch::Sender<Option<u64>>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("name", &self.inner.options.name).finish_non_exhaustive()
    }
}

impl Node {
    /// Returns a sample of the keys recently read on this node.
    pub fn read_sample(&self) -> &ReadSample {
        &self.inner.read_sample
    }

    /// Returns the handle for inspecting and changing the cluster membership.
    pub fn membership(&self) -> &Membership {
        &self.inner.membership
    }

    /// Returns the resolver of host names.
    pub fn resolver(&self) -> &Resolver {
        &self.inner.resolver
    }

    /// Returns this node's ID.
    pub fn node_id(&self) -> NodeId {
        self.inner.caller.node_id
    }

    /// Returns the options that this node was started with.
    pub fn options(&self) -> &NodeOptions {
        &self.inner.options
    }

    /// Returns the size and time limits for client requests.
    pub fn limits(&self) -> &Limits {
        &self.inner.options.limits
    }

    /// Returns the in-memory key-value store. The APIs must not use it, but go through a `Gate`.
    pub fn store(&self) -> &Store {
        &self.inner.store
    }

    /// Returns the store's revision.
    pub fn revision(&self) -> u64 {
        self.inner.store.revision()
    }

    /// Returns the oldest revision that the history can show.
    pub fn oldest_revision(&self) -> u64 {
        self.inner.store.history().oldest
    }

    /// Returns the revision of the last compaction through the etcd API, or 0 if there was none.
    pub fn compacted_revision(&self) -> u64 {
        self.inner.store.compacted()
    }

    /// Returns the memory that the store takes, apart from the sessions.
    pub fn memory_bytes(&self) -> u64 {
        self.inner.store.bytes_without_sessions()
    }

    /// Returns the account of what clients cost this node.
    pub fn account(&self) -> &Account {
        &self.inner.account
    }

    /// Returns the registry of active watches.
    pub fn watches(&self) -> &Watches {
        &self.inner.watches
    }

    /// Returns the on-disk Raft log.
    pub fn log(&self) -> &Log {
        &self.inner.log
    }

    /// Makes compaction keep the log entries after index `after`, subject to the same size limit as for a lagging
    /// member. Pass `None` to release the entries.
    pub fn hold_log(&self, after: Option<u64>) {
        self.inner.log_hold.send_replace(after);
    }

    /// Returns the on-disk snapshot storage.
    pub fn snapshots(&self) -> &Snapshots {
        &self.inner.snapshots
    }

    /// Returns the handle to this node's Raft instance.
    pub fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    /// Returns the component that forms or joins a cluster.
    pub fn bootstrap(&self) -> &Bootstrap {
        &self.inner.bootstrap
    }

    /// Returns the node's data directory.
    pub fn data_dir(&self) -> &DataDir {
        &self.inner.data_dir
    }

    /// Returns the startup check that verifies this node's state with the other members.
    pub fn rejoin_check(&self) -> &RejoinCheck {
        &self.inner.rejoin_check
    }

    /// Returns the verdict on the health of this node and its leader.
    pub fn health(&self) -> &Health {
        &self.inner.health
    }

    /// Returns the known incarnations of this node and its peers. Each restart of a node is a new incarnation.
    pub fn starts(&self) -> &Starts {
        &self.inner.caller.starts
    }

    /// Validates the sender and intended recipient of a request from another node.
    ///
    /// # Errors
    ///
    /// See [`Caller::admit`].
    pub fn admit(&self, envelope: &Envelope) -> Result<(), tonic::Status> {
        self.inner.caller.admit(envelope)
    }

    /// Returns the node's task spawner and source of random numbers.
    pub fn tasks(&self) -> &Tasks {
        &self.inner.tasks
    }

    /// Returns a client for sending requests to the node at `target`.
    pub fn peer(&self, target: &RpcTarget) -> Arc<dyn mokv_raft::peer::Peer> {
        self.inner.peers.peer(&self.inner.caller, target, ConnectionClass::Forward)
    }

    /// Sends an `Identify` request to `member`. Returns `None` if the request fails, times out, or reaches a different
    /// node.
    async fn identity_of(&self, member: &Member, deadline: Instant) -> Option<IdentifyResponse> {
        let target = RpcTarget { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr.clone() };
        let answer = timeout_at(deadline, self.peer(&target).identify(IdentifyRequest {})).await;
        answer.ok()?.ok().filter(|node| node.node_id == member.node_id)
    }

    /// Returns a channel that tracks whether the node is ready to serve requests.
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.inner.health.readiness()
    }

    /// Returns the current status of the node.
    pub fn status(&self) -> NodeStatus {
        let inner = &*self.inner;
        let identity = inner.data_dir.identity();
        let leadership = inner.raft.leadership().borrow().clone();
        let (progress, stats, log) = (inner.raft.progress(), inner.store.stats(), inner.log.metrics());
        let others = inner.raft.members().into_iter().map(|member| member.node_id).filter(|id| *id != self.node_id());
        NodeStatus {
            name: inner.options.name.clone(),
            node_id: identity.node_id,
            cluster_id: identity.cluster_id,
            rpc_addr: inner.options.rpc_addr.clone(),
            state: leadership.role.as_str(),
            leader_id: leadership.leader.map(|(id, _)| id),
            leader_changes: leadership.leader_changes,
            term: leadership.term,
            last_log_index: progress.last_log,
            committed_index: progress.committed,
            applied_index: stats.applied.map_or(0, |at| at.index),
            snapshot_index: progress.snapshot,
            snapshot_bytes: inner.snapshots.latest().map_or(0, |snapshot| snapshot.size),
            log_bytes: inner.log.bytes_since(progress.purged),
            log_age: inner.log.oldest_time().map(|oldest| stats.cluster_time.saturating_duration_since(oldest)),
            log_syncs: log.syncs(),
            log_bytes_written: log.bytes_written(),
            log_entries_written: log.entries_written(),
            consensus: inner.raft.counters().stats(),
            gossip: inner.membership.peers().map(|peers| {
                peers.values().fold(BTreeMap::new(), |mut states, peer| {
                    *states.entry(peer.state).or_default() += 1;
                    states
                })
            }),
            revision: stats.revision,
            keys: stats.keys,
            memory_bytes: self.memory_bytes(),
            memory_quota_bytes: self.memory_quota(),
            memory_budget_bytes: self.options().memory_budget,
            state_hash: stats.state_hash.to_string(),
            sessions: stats.sessions,
            feature_level: inner.store.feature_level(),
            pins: stats.pins,
            prefixes: inner.store.prefixes(),
            account: inner.account.stats().to_vec(),
            history: inner.store.history(),
            watches: inner.watches.stats(),
            cluster_time: stats.cluster_time,
            leases: stats.leases,
            keep_alives: inner.lessor.keep_alives(),
            expired_keys: self.expired_keys(),
            lag: inner.raft.lag(),
            member_lags: others.filter_map(|member| Some((member, inner.raft.lag_of(member)?))).collect(),
            readiness: inner.health.verdict().readiness.clone(),
            disk_full: !inner.log.has_room(),
            warning: self.warning(),
            problems: inner.tasks.problems().list(),
            failures: Problem::ALL.iter().map(|kind| (*kind, inner.tasks.problems().total(*kind))).collect(),
            insecure: self.insecure(),
        }
    }

    /// Describes how this node is open to other machines, if it is.
    fn insecure(&self) -> Option<String> {
        let takes_anyone = self.options().clients.certificate == ClientCert::Optional && !self.enforces_permissions();
        let of_clients = "tls-client-cert is optional and permissions are off, so a client needs no credential";
        let ways: Vec<_> =
            self.options().insecure.as_deref().into_iter().chain(takes_anyone.then_some(of_clients)).collect();
        (!ways.is_empty()).then(|| ways.join("; "))
    }

    fn warning(&self) -> Option<String> {
        let of_bootstrap = self.inner.bootstrap.outlook().borrow().warning.clone();
        let warnings: Vec<_> = of_bootstrap
            .into_iter()
            .chain(self.access_warning().map(str::to_owned))
            .chain(self.membership().etcd_warnings())
            .collect();
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    /// Returns the clock by which keys and leases expire.
    pub fn cluster_clock(&self) -> &SharedClusterClock {
        &self.inner.clock
    }

    /// Returns the lessor, which manages leases while this node is the leader.
    pub(crate) fn lessor(&self) -> &Lessor {
        &self.inner.lessor
    }
}
