//! A running node. This module wires the components together and routes requests between them.
//!
//! Any node accepts any request. Writes are forwarded to the leader in at most one hop. For a linearizable read, the
//! node gets the commit index from the leader, waits until it has applied that index, and responds from its own memory.

mod access;
pub(crate) mod backup_link;
mod compaction;
pub mod diagnosis;
pub mod forward;
pub mod freshness;
mod leader;
mod leaderless;
pub mod leases;
mod limits;
mod login;
mod login_turns;
pub mod peer_service;
pub mod proposer;
pub mod read_index;
pub mod read_rounds;
mod read_sample;
mod readiness;
mod reads;
pub mod status;
mod stop;
pub mod watches;
mod writes;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use mokv_proto::internal::{IdentifyRequest, IdentifyResponse};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use self::backup_link::BackupLink;
use self::diagnosis::Notes;
use self::forward::Forwarder;
pub use self::freshness::{Consistency, Freshness};
use self::leases::cluster_clock::SharedClusterClock;
use self::leases::expiry::{self, Expired};
pub use self::leases::lessor::LeaseTime;
use self::leases::lessor::Lessor;
use self::login::Logins;
use self::proposer::{Proposer, Proposing};
use self::read_rounds::ReadIndexRounds;
use self::read_sample::ReadSample;
use self::status::NodeStatus;
use self::watches::Watches;
use crate::cluster::addresses::Addresses;
use crate::cluster::autopilot;
use crate::cluster::bootstrap::core::{LocalNode, Mode};
use crate::cluster::bootstrap::{Bootstrap, GossipView};
use crate::cluster::failover::Failover;
use crate::cluster::feature_level;
use crate::cluster::leave_state::LeaveState;
use crate::cluster::membership::Membership;
use crate::cluster::record_starts;
use crate::cluster::rejoin_check::RejoinCheck;
use crate::environment::disk::Disk;
use crate::environment::huge_pages;
use crate::environment::runtime::{Tasks, WallClock};
use crate::identity::incarnation::Starts;
use crate::identity::{DataDir, IdentityError};
use crate::peer::{Caller, ConnectionClass, Envelope, PeerNetwork, Target};
use crate::raft::log::{Log, LogError, LogOptions};
use crate::raft::room::{self, Shortage};
use crate::raft::snapshot::{SnapshotError, Snapshots};
use crate::raft::types::{self, NodeId, log_id_from_proto};
use crate::raft::{Member, Parts, Raft, RaftOptions, StartError};
use crate::store::Store;

#[cfg(test)]
mod crash_tests;

pub use leader::LeaderClient;
pub use limits::Limits;

/// A node's external dependencies. All nondeterminism enters through them, so that a simulator can control it.
pub struct Environment {
    /// Task spawner and source of random numbers.
    pub tasks: Tasks,
    /// Access to the file system.
    pub disk: Arc<dyn Disk>,
    /// Network connections to other nodes.
    pub peers: Arc<dyn PeerNetwork>,
    /// The other nodes as seen through gossip. If `None`, a bootstrapping node can only form a single-node cluster, and
    /// does so immediately.
    pub surroundings: Option<GossipView>,
}

/// Configuration of a node.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Directory that holds all of the node's persistent data.
    pub data_dir: PathBuf,
    /// Human-readable name of the node.
    pub name: String,
    /// The `host:port` address at which other nodes reach this node.
    pub rpc_addr: String,
    /// Determines how the node forms or joins a cluster when its data directory is empty.
    pub mode: Mode,
    /// Raft consensus settings.
    pub raft: RaftOptions,
    /// Settings for the on-disk Raft log.
    pub log: LogOptions,
    /// Size and time limits for client requests.
    pub limits: Limits,
    /// Maximum size of the store in bytes. At this limit, writes that would grow the store are rejected.
    pub memory_quota: Option<u64>,
    /// Memory in bytes that the store and a copy loaded from the backup may use together.
    pub states_bytes_max: u64,
    /// Memory in bytes that the whole process may use, or `None` for no limit.
    pub memory_budget: Option<u64>,
    /// A snapshot is taken when the log has grown by this many bytes, or by a quarter of the store's size if that
    /// is larger. The same amount of log is kept after a snapshot, so that lagging members can catch up.
    pub snapshot_log_bytes: u64,
    /// Maximum size of the change history in bytes. The history serves reads at older revisions, and watches that lag
    /// or start in the past.
    pub history_bytes: u64,
    /// UID of the Kubernetes pod that this node runs in, if any.
    pub pod_uid: Option<String>,
    /// Whether all connections must use TLS.
    pub requires_tls: bool,
    /// Whether a new cluster enables permissions before serving clients.
    pub begins_with_permissions: bool,
    /// Whether a new cluster is restored from a backup before serving clients. See
    /// [`backup::revive`](crate::backup::revive).
    pub begins_with_backup: bool,
    /// Whether every write is recorded in the audit log.
    pub audits_writes: bool,
    /// Web origins allowed to use the HTTP API, such as `https://mokv.example.com`. The node also accepts requests
    /// addressed to these host names.
    pub http_origins: Vec<String>,
    /// Whether to serve the web console at `/ui/`.
    pub has_console: bool,
    /// Clock used to timestamp log entries. The timestamps are only used for point-in-time restores from a backup.
    pub wall_clock: WallClock,
}

impl NodeOptions {
    /// Returns the default options for a node that joins an existing cluster.
    pub fn new(name: impl Into<String>, rpc_addr: impl Into<String>, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            name: name.into(),
            rpc_addr: rpc_addr.into(),
            mode: Mode::Join,
            raft: RaftOptions::default(),
            log: LogOptions::default(),
            limits: Limits::default(),
            memory_quota: None,
            states_bytes_max: u64::MAX,
            memory_budget: None,
            snapshot_log_bytes: 64 << 20,
            history_bytes: 64 << 20,
            pod_uid: None,
            requires_tls: false,
            begins_with_permissions: false,
            begins_with_backup: false,
            audits_writes: false,
            http_origins: Vec::new(),
            has_console: true,
            wall_clock: WallClock::System,
        }
    }
}

/// Error returned when a node fails to start. A failed start leaves the data directory in no worse a state than a crash
/// would.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory is in use, is unreadable, has an incompatible version, or belongs to a node that must not
    /// restart.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The Raft log is corrupt or unreadable.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A snapshot is corrupt or unreadable.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A snapshot file is missing, which leaves a gap between the newest snapshot and the start of the log.
    #[error(
        "the newest snapshot covers entries up to {snapshot}, but the log has dropped those up to {purged}: a snapshot is \
         missing. Put it back, or move the data directory away and let this node join as a new one"
    )]
    MissingSnapshot {
        /// Index of the last entry in the newest snapshot, or 0 if there is no snapshot.
        snapshot: u64,
        /// Index of the last entry purged from the log.
        purged: u64,
    },
    /// Raft failed to start.
    #[error(transparent)]
    Raft(#[from] StartError),
    /// The cluster could not be formed.
    #[error("this node could not form a cluster: {0}")]
    Bootstrap(String),
}

/// Whether the node is ready to serve requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The node has a leader and has caught up with the log.
    Ready,
    /// The node is not ready, for the given reason.
    NotReady(String),
    /// The node is not ready because there is no leader or the leader is unreachable.
    NoLeader(String),
}

/// A handle to a running node. Cheap to clone.
///
/// The methods are split across several files:
///
/// | file | contents |
/// |---|---|
/// | `mod.rs` | startup and accessors |
/// | `writes.rs` | writes and the leader's admission checks |
/// | `reads.rs` | read barriers |
/// | `leader.rs` | sending and handling requests to the leader |
/// | `leases/mod.rs` | keep-alives and lease lifetimes |
/// | `access.rs` | authorization |
/// | `login.rs` | passwords and tokens |
/// | `status.rs` | status and metric values |
/// | `stop.rs` | leadership transfer and shutdown |
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    options: NodeOptions,
    tasks: Tasks,
    data_dir: DataDir,
    caller: Caller,
    peers: Arc<Addresses>,
    membership: Membership,
    store: Store,
    watches: Watches,
    log: Log,
    snapshots: Snapshots,
    raft: Raft,
    bootstrap: Bootstrap,
    proposer: Proposer,
    clock: SharedClusterClock,
    lessor: Lessor,
    expired: Expired,
    rounds: ReadIndexRounds,
    leader: LeaderClient,
    logins: Logins,
    rejoin_check: RejoinCheck,
    failover: Failover,
    readiness: watch::Receiver<Readiness>,
    leaderless: watch::Receiver<bool>,
    /// Whether the voters are out of disk space or memory. See [`room::start`].
    shortage: watch::Receiver<Shortage>,
    notes: Notes,
    backup: BackupLink,
    read_sample: ReadSample,
    draining: watch::Sender<bool>,
    /// Log index after which compaction keeps entries. Set by [`Node::hold_log`].
    log_hold: watch::Sender<Option<u64>>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("name", &self.inner.options.name).finish_non_exhaustive()
    }
}

/// Minimum snapshot size in bytes for which a starting node uses huge pages.
const HUGE_PAGES_SNAPSHOT_BYTES_MIN: u64 = 256 << 20;

/// Opens the log and loads the latest snapshot. Checks that no entries are missing between them.
async fn open_storage(
    tasks: &Tasks,
    disk: Arc<dyn Disk>,
    data_dir: &DataDir,
    options: LogOptions,
    snapshots: &Snapshots,
    store: &Store,
) -> Result<Log, NodeError> {
    let opening_log = Log::open(tasks, disk, data_dir.log_dir(), options);
    let (log, ()) = futures_util::future::join(opening_log, preload_snapshot(snapshots, store)).await;
    let log = log?;
    check_no_gap(&log, snapshots)?;
    Ok(log)
}

/// Loads the latest snapshot into `store`. Doing this while the log is being read shortens a restart.
///
/// Errors are ignored here. If the store is still empty when Raft starts, Raft loads the snapshot and reports the error.
async fn preload_snapshot(snapshots: &Snapshots, store: &Store) {
    if let Some(latest) = snapshots.latest()
        && let Ok(loaded) = snapshots.load(&latest).await
    {
        store.replace(loaded);
    }
}

impl Node {
    /// Starts a node on its data directory. Must be called inside [`Tasks::scope`].
    ///
    /// # Errors
    ///
    /// See [`NodeError`].
    pub async fn start(environment: Environment, options: NodeOptions) -> Result<Self, NodeError> {
        let Environment { tasks, disk, peers, surroundings } = environment;
        let peers = Arc::new(Addresses::new(peers));
        let data_dir = DataDir::open(&tasks, disk.clone(), options.data_dir.clone(), &options.name).await?;
        let node_id = data_dir.identity().node_id;
        let store = Store::with_history(options.history_bytes);
        store.free_on(tasks.clone());
        let snapshots = Snapshots::open(&tasks, disk.clone(), data_dir.snapshot_dir()).await?;
        let is_large = snapshots.latest().is_some_and(|latest| latest.size >= HUGE_PAGES_SNAPSHOT_BYTES_MIN);
        let huge_pages = is_large.then(huge_pages::Allowed::new);
        let log = open_storage(&tasks, disk, &data_dir, options.log.clone(), &snapshots, &store).await?;
        let last = last_entry(&log, &snapshots);
        // Count this start only after all storage checks have passed, so that a failed start does not create a new
        // incarnation.
        let starts = Starts::new(node_id, data_dir.begin_start().await?, store.clone());
        let caller = Caller { node_id, cluster_id: data_dir.watch_cluster_id(), starts };
        let raft = Raft::start(
            caller.clone(),
            &options.raft,
            &tasks,
            log.clone(),
            snapshots.clone(),
            store.clone(),
            peers.clone(),
        )
        .await?;
        drop(huge_pages);
        let parts = Parts {
            tasks: tasks.clone(),
            caller: caller.clone(),
            data_dir: data_dir.clone(),
            log: log.clone(),
            store: store.clone(),
            raft: raft.clone(),
            peers: peers.clone(),
        };
        let bootstrap = Bootstrap::start(
            LocalNode {
                name: options.name.clone(),
                rpc_addr: options.rpc_addr.clone(),
                mode: options.mode,
                restores: options.begins_with_backup,
            },
            parts.clone(),
            surroundings,
        );
        let bootstrap = bootstrap.await.map_err(NodeError::Bootstrap)?;

        let rejoin_check = RejoinCheck::start(&parts, last, &options.raft);
        let (draining, drained) = watch::channel(false);
        let failover = Failover::start(&parts, rejoin_check.clone(), drained.clone());
        tasks.spawn(record_starts::record(caller.starts.clone(), raft.clone(), log.clone()));
        tasks.spawn(feature_level::raise(parts.clone()));
        let watches = Watches::start(&tasks, store.clone());
        let forwarder = Forwarder::new(&tasks, caller.clone(), peers.clone(), raft.clone(), store.progress());
        let leader = LeaderClient::new(raft.clone(), forwarder, rejoin_check.clone());
        let rounds = ReadIndexRounds::start(&tasks, raft.clone(), leader.clone(), options.limits.request_timeout);
        let clock = SharedClusterClock::new(raft.leadership(), store.clone());
        let lessor = Lessor::new(clock.clone(), store.clone(), rounds.leader().clone());
        let bytes_max = usize::try_from(log.reserve_bytes()).unwrap_or(usize::MAX);
        let wall_clock = options.wall_clock;
        let proposing =
            Proposing { raft: raft.clone(), clock: clock.clone(), lessor: lessor.clone(), bytes_max, wall_clock };
        let proposer = Proposer::start(&tasks, proposing);
        let (begins_with_backup, backup) = (options.begins_with_backup, BackupLink::default());
        let readiness = readiness::watch(
            &parts,
            rounds.any().clone(),
            bootstrap.outlook(),
            drained,
            begins_with_backup,
            backup.clone(),
        );
        let leaderless = leaderless::watch(&tasks, readiness.clone(), options.raft.election_timeout_max);
        let log_hold = watch::Sender::new(None);
        compaction::start(&parts, snapshots.clone(), options.snapshot_log_bytes, log_hold.subscribe());
        let shortage = room::start(&parts, options.raft.heartbeat_interval);
        let membership = Membership {
            tasks: tasks.clone(),
            caller: caller.clone(),
            raft: raft.clone(),
            data_dir: data_dir.clone(),
            store: store.clone(),
            leave_state: LeaveState::new(tasks.clone(), data_dir.clone(), options.pod_uid.clone()),
            addresses: peers.clone(),
            election_timeout_max: options.raft.election_timeout_max,
            bootstrap: bootstrap.outlook(),
            following: watch::Sender::default(),
        };
        autopilot::start(&tasks, &membership, log.clone());
        let inner = Inner {
            options,
            tasks,
            data_dir,
            caller,
            peers,
            membership,
            store,
            watches,
            log,
            snapshots,
            raft,
            bootstrap,
            proposer,
            clock,
            lessor,
            expired: Expired::default(),
            rounds,
            leader,
            logins: Logins::default(),
            rejoin_check,
            failover,
            readiness,
            leaderless,
            shortage,
            notes: Notes::default(),
            backup,
            read_sample: ReadSample::default(),
            draining,
            log_hold,
        };
        let node = Self { inner: Arc::new(inner) };
        expiry::start(&node, node.inner.expired.clone());
        if node.options().begins_with_permissions {
            node.tasks().spawn(access::begin(node.clone()));
        }
        Ok(node)
    }

    /// Returns a sample of the keys recently read on this node.
    pub fn read_sample(&self) -> &ReadSample {
        &self.inner.read_sample
    }

    /// Returns the handle for inspecting and changing the cluster membership.
    pub fn membership(&self) -> &Membership {
        &self.inner.membership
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

    /// Returns the in-memory key-value store.
    pub fn store(&self) -> &Store {
        &self.inner.store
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

    /// Returns the component that detects when the leader's process has exited.
    pub fn failover(&self) -> &Failover {
        &self.inner.failover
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
    pub fn peer(&self, target: &Target) -> Arc<dyn crate::peer::Peer> {
        self.inner.peers.peer(&self.inner.caller, target, ConnectionClass::Forward)
    }

    /// Sends an `Identify` request to `member`. Returns `None` if the request fails, times out, or reaches a different
    /// node.
    async fn identity_of(&self, member: &Member, deadline: Instant) -> Option<IdentifyResponse> {
        let target = Target { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr.clone() };
        let answer = timeout_at(deadline, self.peer(&target).identify(IdentifyRequest {})).await;
        answer.ok()?.ok().filter(|node| node.node_id == member.node_id)
    }

    /// Returns a channel that tracks whether the node is ready to serve requests.
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.inner.readiness.clone()
    }

    /// Returns a channel that tracks whether the node has had no leader for longer than the election timeout.
    pub(crate) fn leaderless(&self) -> watch::Receiver<bool> {
        self.inner.leaderless.clone()
    }

    /// Returns the current status of the node.
    pub fn status(&self) -> NodeStatus {
        let inner = &*self.inner;
        let identity = inner.data_dir.identity();
        let leadership = inner.raft.leadership().borrow().clone();
        let (progress, stats, log) = (inner.raft.progress(), inner.store.stats(), inner.log.metrics());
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
            memory_bytes: stats.memory_bytes,
            memory_quota_bytes: inner.options.memory_quota,
            state_hash: stats.state_hash.to_string(),
            sessions: stats.sessions,
            feature_level: inner.store.feature_level(),
            pins: stats.pins,
            history: inner.store.history(),
            watches: inner.watches.stats(),
            cluster_time: stats.cluster_time,
            leases: stats.leases,
            keep_alives: inner.lessor.keep_alives(),
            expired_keys: inner.expired.keys(),
            readiness: inner.readiness.borrow().clone(),
            disk_full: !inner.log.has_room(),
            warning: self.warning(),
        }
    }

    fn warning(&self) -> Option<String> {
        let of_bootstrap = self.inner.bootstrap.outlook().borrow().warning.clone();
        let warnings: Vec<_> = of_bootstrap.into_iter().chain(self.access_warning().map(str::to_owned)).collect();
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    /// Returns the clock by which keys and leases expire.
    pub(crate) fn cluster_clock(&self) -> &SharedClusterClock {
        &self.inner.clock
    }

    /// Returns the lessor, which manages leases while this node is the leader.
    pub(crate) fn lessor(&self) -> &Lessor {
        &self.inner.lessor
    }
}

/// Checks that no entries are missing between the newest snapshot and the start of the log.
pub(crate) fn check_no_gap(log: &Log, snapshots: &Snapshots) -> Result<(), NodeError> {
    let snapshot = snapshots.latest().map_or(0, |snapshot| snapshot.last_log_id.index);
    match log.purged() {
        Some(purged) if purged.index > snapshot => Err(NodeError::MissingSnapshot { snapshot, purged: purged.index }),
        _ => Ok(()),
    }
}

/// Returns the ID of the last entry on disk, whether in the log or in a snapshot.
fn last_entry(log: &Log, snapshots: &Snapshots) -> Option<types::LogId> {
    let snapshot = snapshots.latest().map(|snapshot| log_id_from_proto(&snapshot.last_log_id));
    log.last().max(snapshot)
}
