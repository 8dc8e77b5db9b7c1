//! Starts a node: opens its storage, starts Raft, and wires up the other components.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use mokv_base::environment::disk::Disk;
use mokv_base::environment::huge_pages;
use mokv_base::environment::runtime::Tasks;
use mokv_cluster::addresses::GossipFallback;
use mokv_cluster::bootstrap::Bootstrap;
use mokv_cluster::bootstrap::core::{LocalNode, Mode};
use mokv_cluster::etcd_mode::EtcdMode;
use mokv_cluster::health::{Health, Sources};
use mokv_cluster::members::leave_state::LeaveState;
use mokv_cluster::members::membership::Membership;
use mokv_cluster::rejoin_check::RejoinCheck;
use mokv_cluster::{autopilot, feature_level, last_addresses, members, record_starts};
use mokv_raft::identity::incarnation::Starts;
use mokv_raft::identity::{DataDir, IdentityError};
use mokv_raft::log::{Log, LogError, LogOptions};
use mokv_raft::peer::Caller;
use mokv_raft::snapshot::{SnapshotError, Snapshots};
use mokv_raft::types::{self, log_id_from_proto};
use mokv_raft::{Parts, Raft, StartError};
use mokv_store::Store;
use tokio::sync::watch;

use crate::access::login::Logins;
use crate::account::Account;
use crate::backup_link::{BackupLink, awaited_restore};
use crate::diagnosis::{Notes, observer};
use crate::forward::Forwarder;
use crate::leases::cluster_clock::SharedClusterClock;
use crate::leases::expiry;
use crate::leases::lessor::Lessor;
use crate::reads::lease::ReadLease;
use crate::reads::rounds::ReadIndexRounds;
use crate::reads::sample::ReadSample;
use crate::upkeep::saved_history::HistoryFile;
use crate::upkeep::{compaction, history, memory};
use crate::watches::Watches;
use crate::writes::claims::Claims;
use crate::writes::proposer::{Proposer, Proposing};
use crate::writes::quota::InFlight;
use crate::{Environment, Inner, LeaderClient, Node, NodeOptions, access};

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
    /// The operating system refused a thread or its file descriptors.
    #[error("can't start the consensus thread: {0}")]
    Thread(std::io::Error),
    /// The cluster could not be formed.
    #[error("this node could not form a cluster: {0}")]
    Bootstrap(String),
    /// The log has no peer URLs, and etcd's flags cannot replace them.
    #[error("this data directory does not store the members' peer URLs yet, and {0}")]
    NoPeerUrls(String),
}

impl Node {
    /// Starts a node on its data directory. Must be called inside [`Tasks::scope`].
    ///
    /// # Errors
    ///
    /// See [`NodeError`].
    pub fn start(environment: Environment, options: NodeOptions) -> BoxFuture<'static, Result<Self, NodeError>> {
        Box::pin(async move {
            let Environment { tasks, disk, peers, resolver, surroundings } = environment;
            let peers = Arc::new(GossipFallback::new(peers));
            tasks.start_consensus_thread().map_err(NodeError::Thread)?;
            // Whatever is started with `parts.tasks` runs on the consensus thread.
            let consensus = tasks.for_consensus();
            let starting = start_raft(consensus.clone(), disk, peers.clone(), &options);
            let (parts, snapshots, last) = consensus.scope(starting).await?;
            let etcd = etcd_mode(&options, &parts)?;
            let bootstrap = match etcd.clone() {
                Some(etcd) => Bootstrap::start_listed(local_node(&options), parts.clone(), etcd).await,
                None => Bootstrap::start(local_node(&options), parts.clone(), surroundings).await,
            };
            let bootstrap = bootstrap.map_err(NodeError::Bootstrap)?;

            let rejoin_check = RejoinCheck::start(&parts, last, &options.raft);
            let health = Health::new(&parts);
            parts.tasks.spawn(record_starts::record(
                parts.caller.starts.clone(),
                parts.raft.clone(),
                parts.log.clone(),
            ));
            parts.tasks.spawn(feature_level::raise(parts.clone()));
            let watches = Watches::start(&tasks, parts.store.clone());
            let RequestPath { leader, rounds, clock, lessor, proposer } =
                RequestPath::start(&parts, &options, &rejoin_check, &health);
            let log_hold = watch::Sender::new(None);
            compaction::start(&parts, snapshots.clone(), options.snapshot_log_bytes, log_hold.subscribe());
            let membership = start_membership(&parts, &options, peers.clone(), &bootstrap, &health, etcd);
            parts.tasks.spawn(last_addresses::save(membership.clone(), resolver.clone()));

            let Parts { caller, data_dir, log, store, raft, .. } = parts;
            let inner = Inner {
                history_file: HistoryFile::new(tasks.clone(), data_dir.clone()),
                account: Account::start(&tasks, options.account_bytes),
                read_lease: ReadLease::start(&tasks, &raft, options.raft.lease.length),
                options,
                tasks,
                data_dir,
                caller,
                peers,
                resolver,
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
                expired: Default::default(),
                rounds,
                leader,
                logins: Logins::default(),
                claims: Claims::default(),
                in_flight: InFlight::default(),
                memory_pressure: Default::default(),
                default_quota: Default::default(),
                rejoin_check,
                health,
                notes: Notes::default(),
                backup: BackupLink::default(),
                redis: Default::default(),
                read_sample: ReadSample::default(),
                log_hold,
            };
            let node = Self { inner: Arc::new(inner) };
            node.tasks().spawn(observer::observe(node.clone()));
            node.health().start(Sources {
                host: Box::new(node.clone()),
                bootstrap: node.bootstrap().outlook(),
                rejoin_check: node.rejoin_check().clone(),
                has_etcd_flags: node.options().etcd.is_some(),
            });
            node.load_login_uses().await;
            node.tasks().spawn(node.clone().share_login_uses());
            expiry::start(&node);
            node.tasks().spawn(history::expire(node.clone()));
            consensus.spawn(memory::run(node.clone()));
            node.tasks().spawn(awaited_restore::run(node.clone()));
            if node.options().begins_with_permissions {
                node.tasks().spawn(access::begin(node.clone()));
            }
            Ok(node)
        })
    }
}

/// Opens the data directory, and starts Raft on it. Also returns the ID of the last entry that was on disk before.
async fn start_raft(
    tasks: Tasks,
    disk: Arc<dyn Disk>,
    peers: Arc<GossipFallback>,
    options: &NodeOptions,
) -> Result<(Parts, Snapshots, Option<types::LogId>), NodeError> {
    let data_dir = DataDir::open(&tasks, disk, options.data_dir.clone(), &options.name).await?;
    let node_id = data_dir.identity().node_id;
    let store = Store::with_history(options.history_bytes);
    store.keep_recent_history(options.recent_history);
    store.free_on(tasks.clone());
    let snapshots = Snapshots::open(&tasks, data_dir.disk(), data_dir.snapshot_dir()).await?;
    let is_large = snapshots.latest().is_some_and(|latest| latest.size >= HUGE_PAGES_SNAPSHOT_BYTES_MIN);
    let _huge_pages = is_large.then(huge_pages::Allowed::begin);
    let log = open_storage(&tasks, &data_dir, options.log.clone(), &snapshots, &store).await?;
    HistoryFile::new(tasks.clone(), data_dir.clone()).load(&store).await;
    let last = last_entry(&log, &snapshots);
    // Count this start only after all storage checks have passed, so that a failed start does not create a new
    // incarnation.
    let starts = Starts::new(node_id, data_dir.begin_start().await?, store.clone());
    let caller = Caller { node_id, cluster_id: data_dir.watch_cluster_id(), starts, older_members: Default::default() };
    let earlier_promise = data_dir.note_promise(options.raft.lease.promise()).await?;
    let raft = Raft::start(
        caller.clone(),
        &options.raft,
        earlier_promise,
        &tasks,
        log.clone(),
        snapshots.clone(),
        store.clone(),
        peers.clone(),
    );
    let raft = raft.await?;
    Ok((Parts { tasks, caller, data_dir, log, store, raft, peers }, snapshots, last))
}

fn etcd_mode(options: &NodeOptions, parts: &Parts) -> Result<Option<EtcdMode>, NodeError> {
    let Some(etcd) = &options.etcd else { return Ok(None) };
    members::etcd::check_flags(&parts.raft.membership(), parts.caller.node_id, etcd).map_err(NodeError::NoPeerUrls)?;
    Ok(Some(EtcdMode::new(etcd.clone(), options.name.clone(), options.mode == Mode::Join)))
}

fn local_node(options: &NodeOptions) -> LocalNode {
    let (name, rpc_addr) = (options.name.clone(), options.rpc_addr.clone());
    LocalNode { name, rpc_addr, mode: options.mode, restores: options.begins_with_backup }
}

/// The components that a read or a write passes on its way to the leader and into the log.
struct RequestPath {
    leader: LeaderClient,
    rounds: ReadIndexRounds,
    clock: SharedClusterClock,
    lessor: Lessor,
    proposer: Proposer,
}

impl RequestPath {
    fn start(parts: &Parts, options: &NodeOptions, rejoin_check: &RejoinCheck, health: &Health) -> Self {
        let Parts { caller, log, store, raft, peers, .. } = parts;
        // Batch on the clients' side, so that only whole batches change the thread, and reads need not change it at all.
        let tasks = &parts.tasks.for_clients();
        let forwarder = Forwarder::new(
            tasks,
            caller.clone(),
            peers.clone(),
            raft.clone(),
            log.clone(),
            store.progress(),
            health.cut_off(),
        );
        let leader = LeaderClient::new(raft.clone(), forwarder, rejoin_check.clone(), health.cut_off());
        let rounds = ReadIndexRounds::start(tasks, raft.clone(), leader.clone(), options.limits.request_timeout);
        let clock = SharedClusterClock::new(raft.leadership(), store.clone());
        let lessor = Lessor::new(clock.clone(), store.clone(), rounds.leader().clone());
        let bytes_max = usize::try_from(log.reserve_bytes()).unwrap_or(usize::MAX);
        let wall_clock = options.wall_clock.clone();
        let proposing = Proposing {
            raft: raft.clone(),
            clock: clock.clone(),
            lessor: lessor.clone(),
            bytes_max,
            cut_off: health.cut_off(),
            wall_clock,
        };
        Self { leader, rounds, clock, lessor, proposer: Proposer::start(tasks, proposing) }
    }
}

/// Creates the handle for membership changes, and starts the autopilot that uses it.
fn start_membership(
    parts: &Parts,
    options: &NodeOptions,
    addresses: Arc<GossipFallback>,
    bootstrap: &Bootstrap,
    health: &Health,
    etcd: Option<EtcdMode>,
) -> Membership {
    let membership = Membership {
        tasks: parts.tasks.clone(),
        caller: parts.caller.clone(),
        raft: parts.raft.clone(),
        health: health.clone(),
        data_dir: parts.data_dir.clone(),
        store: parts.store.clone(),
        leave_state: LeaveState::new(parts.tasks.clone(), parts.data_dir.clone(), options.pod_uid.clone()),
        rejoins_after_leave: options.rejoins_after_leave,
        restores: options.begins_with_backup,
        requires_tls: options.requires_tls,
        addresses,
        etcd,
        bootstrap: bootstrap.outlook(),
        following: watch::Sender::default(),
    };
    autopilot::start(&parts.tasks, &membership, parts.log.clone());
    parts.tasks.spawn(members::claim::run(membership.clone()));
    members::etcd::start(&membership, &parts.log);
    membership
}

/// Minimum snapshot size in bytes for which a starting node uses huge pages.
const HUGE_PAGES_SNAPSHOT_BYTES_MIN: u64 = 256 << 20;

/// Opens the log and loads the latest snapshot. Checks that no entries are missing between them.
pub(crate) async fn open_storage(
    tasks: &Tasks,
    data_dir: &DataDir,
    options: LogOptions,
    snapshots: &Snapshots,
    store: &Store,
) -> Result<Log, NodeError> {
    data_dir.check_log_is_kept(Log::owns_file).await?;
    let opening_log = Log::open(tasks, data_dir.disk(), data_dir.log_dir(), options);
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

/// Checks that no entries are missing between the newest snapshot and the start of the log.
pub fn check_no_gap(log: &Log, snapshots: &Snapshots) -> Result<(), NodeError> {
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
