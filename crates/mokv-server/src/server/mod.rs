//! Startup and shutdown of a node. Build a [`Config`] and call [`run`].
//!
//! A graceful shutdown runs these steps within a single grace period:
//!
//! 1. Report that the node is not ready.
//! 2. Transfer leadership while still serving requests.
//! 3. Stop accepting connections and finish in-flight requests.
//! 4. Stop Raft and close the log.
//!
//! A stopped node remains a cluster member. A node that leaves its cluster shuts down automatically.

pub mod config;
mod default_name;
mod listeners;
mod open_files;
mod own_address;
mod permissions;
#[doc(hidden)]
pub mod systemd;
mod tls;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mokv_serf::agent::Transport;
use mokv_tls::ServerTls;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use self::config::{Config, EncryptKey, KeySource};
#[doc(hidden)]
pub use self::listeners::Listeners;
use self::listeners::{GossipPort, open_ports};
pub use self::tls::check as check_tls;
use crate::backup::place::{self, Place, PlaceOptions};
use crate::backup::target::Target;
use crate::backup::{Backup, BackupOptions, revive};
use crate::cluster::bootstrap::core::Mode;
use crate::cluster::gossip::{self, Gossip, GossipOptions, GossipPublisher};
use crate::cluster::join_addrs::{self, Lookup};
use crate::cluster::policy::Policy;
use crate::environment::disk::{self, OsDisk};
use crate::environment::runtime::{Tasks, WallClock};
use crate::identity::{DataDir, IdentityError, etcd_data};
use crate::node::diagnosis::observer;
use crate::node::{Environment, Limits, Node, NodeError, NodeOptions};
use crate::raft::RaftOptions;
use crate::raft::log::LogOptions;
use crate::raft::network::NetworkOptions;
use crate::rpc;

/// Limits the leadership transfer during shutdown to a third of the grace period. A transfer that takes longer has no
/// advantage over a normal election.
const HAND_OVER_PART: u32 = 3;

/// Timeout for a follower to persist appended entries, as a multiple of the maximum election timeout.
const APPEND_TIMEOUT_PART: u32 = 2;

/// Maximum time to wait for the old ports to be released after an in-process restart.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Name of the file in `tls-dir` that holds the gossip encryption key.
const GOSSIP_KEY: &str = "gossip.key";

/// An error that prevented the server from starting or forced it to stop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A port could not be opened.
    #[error("can't listen on {address} for {what}: {source}")]
    Listen {
        /// The service that needs the port: gRPC, gossip or metrics.
        what: &'static str,
        /// The address that could not be bound.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// An operating system facility, such as the random number generator, failed.
    #[error("operating system error: {0}")]
    System(#[from] io::Error),
    /// The TLS certificates could not be loaded.
    #[error("TLS: {0}")]
    Tls(String),
    /// Gossip could not be started with the given configuration.
    #[error("gossip: {0}")]
    Gossip(String),
    /// The node failed to start.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// Permission was denied, and the data directory contains files owned by another user.
    #[error(
        "{error}. {} belongs to user {owner}, but this process runs as user {user}. To fix this, run: chown -R {user} \
         {}",
        .path.display(),
        .dir.display()
    )]
    Permission {
        /// The underlying permission error.
        error: Box<Self>,
        /// The first file found that is owned by another user.
        path: PathBuf,
        /// User ID of the file's owner.
        owner: u32,
        /// Effective user ID of this process.
        user: u32,
        /// The data directory.
        dir: PathBuf,
    },
    /// The node stopped because it could not continue safely, for example after a disk failure or an inconsistency in
    /// its state.
    #[error("the node stopped because it cannot continue safely: {0}")]
    Failed(String),
}

impl RunError {
    /// Returns true if the node can never start with this data directory again, so a supervisor should not restart it.
    pub fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Node(NodeError::Identity(
                IdentityError::Left(_) | IdentityError::Refused { .. } | IdentityError::EtcdData(_)
            ))
        )
    }
}

/// Maximum time to wait for a previous pod to release the data directory. Kubernetes replaces a force-deleted pod
/// immediately, even if its container is still shutting down.
const PREDECESSOR_MAX: Duration = Duration::from_secs(60);

/// Runs a node until `shutdown` completes or the node leaves its cluster. Needs a tokio runtime with I/O and timers.
///
/// To stop the node, complete `shutdown` and wait for this function to return. Dropping the future skips the graceful
/// shutdown, and may leave the node's tasks running.
///
/// # Errors
///
/// Returns a [`RunError`] if the server fails to start or has to stop unexpectedly.
pub async fn run(config: Config, shutdown: impl Future<Output = ()> + Send) -> Result<(), RunError> {
    run_boxed(config, Box::pin(shutdown)).await
}

/// Boxes the server's future, so that it is compiled once in this crate instead of in every crate that awaits it.
#[inline(never)]
fn run_boxed(config: Config, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), RunError>> {
    Box::pin(run_until(config, shutdown))
}

async fn run_until(mut config: Config, mut shutdown: BoxFuture<'_, ()>) -> Result<(), RunError> {
    config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    if config.lease_reads {
        tracing::warn!(
            "lease-reads has no effect and should be removed; leader-lease reads are served as linearizable reads"
        );
    }
    etcd_data::check(&OsDisk, &config.data_dir).await.map_err(NodeError::Identity)?;
    let connections_max = open_files::prepare();
    let host_name = config.has_default_name.then(|| config.node_name.clone());
    let (mut patience, stop_max) = (Duration::ZERO, config.shutdown_delay + config.shutdown_grace);
    loop {
        let (gossip_listener, listeners) = open_ports(&config, Instant::now() + patience).await?;
        patience = CLOSE_TIMEOUT;
        let tasks = Tasks::from_os()?;
        if config.pod_uid.is_some() {
            tokio::select! {
                biased;
                () = shutdown.as_mut() => return Ok(()),
                () = tasks.scope(DataDir::released(&tasks, Arc::new(OsDisk), &config.data_dir, PREDECESSOR_MAX)) => {}
            }
        }
        if let Some(host_name) = &host_name {
            let known = tasks.scope(DataDir::name_in(&tasks, Arc::new(OsDisk), &config.data_dir)).await;
            // Ignore read errors here. They are reported later, when the data directory is opened.
            if let Some(name) = known.ok().flatten().filter(|name| default_name::is_with_id(name, host_name)) {
                config.node_name = name;
            }
        }
        let tls = match &config.tls {
            Some(tls) => Some(tls::start(&tasks, tls).await?),
            None => None,
        };
        let tls_of_pages = tls.as_ref().filter(|_| config.metrics_tls).map(rpc::Tls::server);
        // Wait for the advertised address to resolve, because other nodes cannot reach this node until it does. Serve
        // health probes in the meantime.
        let waiting = rpc::http::Pages::starting(format!("{} does not resolve yet", config.advertise_gossip_addr));
        let gossip = tokio::select! {
            biased;
            () = shutdown.as_mut() => return Ok(()),
            options = gossip_options(&config) => options?,
            () = rpc::http::serve(&listeners.metrics, &tasks, waiting, tls_of_pages.clone(), std::future::pending()) => {
                return Ok(());
            }
        };
        let mut waits_to_be_added = false;
        if config.rejoin_after_leave {
            let (dir, name, pod_uid) = (config.data_dir.clone(), &config.node_name, config.pod_uid.as_deref());
            let beginning = DataDir::begin_again(&tasks, Arc::new(OsDisk), dir, name, pod_uid);
            waits_to_be_added = tasks.scope(beginning).await.map_err(NodeError::Identity)?;
        }
        let (name, advertised) = (&config.advertise_gossip_addr, gossip.advertise.ip());
        let (feed, surroundings) = gossip::feed();
        let environment = Environment {
            tasks: tasks.clone(),
            disk: Arc::new(OsDisk),
            peers: Arc::new(tls::network(tls.as_ref())),
            surroundings: (!waits_to_be_added).then_some(surroundings),
        };
        if waits_to_be_added {
            tracing::warn!(
                "this node has left its cluster and will rejoin when its pod is replaced. To add it now, run: mokv \
                 member add {}",
                config.advertise_addr
            );
        }
        // A node that has left its cluster must not gossip until an operator adds it again. If it did, the leader would
        // discover the node and add it back automatically.
        let gossip = (!waits_to_be_added).then(|| GossipSetup {
            listener: gossip_listener,
            options: gossip,
            feed,
            policy: policy(&config),
        });
        let serving = Server {
            options: node_options(&config),
            gossip,
            waits_to_be_added,
            host_name: host_name.clone().filter(|host_name| *host_name == config.node_name),
            listeners,
            tls,
            tls_of_pages,
            connections_max,
            backup: config
                .backup_to
                .as_ref()
                .map(|to| BackupSetup { target: Arc::new(backup_place(&tasks, &config, to)), options: config.backup }),
            restore_from: config.restore_from.as_ref().map(|from| {
                Arc::new(backup_place(&tasks, &config, from).allow_unencrypted(config.restore_unencrypted)) as _
            }),
            delay: config.shutdown_delay,
            grace: config.shutdown_grace,
        };
        let mut moved_to = None;
        let stop = async {
            tokio::select! {
                biased;
                () = shutdown.as_mut() => systemd::stopping(stop_max),
                now = own_address::changed(name, advertised, &config.retry_join) => moved_to = Some(now),
            }
        };
        let ended = tasks.scope(serving.run(environment, stop)).await;
        match ended.map_err(|error| permissions::explained(error, &config.data_dir))? {
            ExitReason::Stopped if moved_to.is_some() => {
                tracing::info!(now = ?moved_to, "the address of {name} has changed; restarting with the new address");
            }
            ExitReason::Stopped | ExitReason::Left => return Ok(()),
            ExitReason::Dissolved => tracing::info!("restarting as a new node"),
            ExitReason::Added => {
                tracing::info!("this node was added to a cluster; restarting with gossip enabled")
            }
            ExitReason::Renamed(name) => {
                tracing::info!(
                    name,
                    "another node already uses this hostname as its name; restarting with a unique name"
                );
                config.node_name = name;
            }
        }
    }
}

fn node_options(config: &Config) -> NodeOptions {
    NodeOptions {
        mode: config.mode,
        raft: RaftOptions {
            heartbeat_interval: config.heartbeat_interval,
            election_timeout_min: config.election_timeout_min,
            election_timeout_max: config.election_timeout_max,
            network: NetworkOptions {
                append_timeout: APPEND_TIMEOUT_PART * config.election_timeout_max,
                ..NetworkOptions::default()
            },
        },
        log: LogOptions { segment_bytes: config.log_segment_bytes, cache_bytes_max: config.memory.log_cache },
        limits: Limits {
            key_bytes_max: config.max_key_bytes,
            value_bytes_max: config.max_value_bytes,
            request_bytes_max: config.max_request_bytes,
            txn_operations_max: config.max_txn_ops,
            request_timeout: config.request_timeout,
        },
        memory_quota: config.memory.quota,
        memory_budget: config.memory_budget,
        states_bytes_max: config.memory_budget.map_or(u64::MAX, |budget| config.memory.states(budget)),
        pod_uid: config.pod_uid.clone(),
        snapshot_log_bytes: config.snapshot_log_bytes,
        history_bytes: config.memory.history,
        begins_with_permissions: config.auth,
        begins_with_backup: config.restore_from.is_some(),
        audits_writes: config.audit_writes,
        http_origins: config.http_origins.clone(),
        has_console: config.ui,
        requires_tls: config.tls.as_ref().is_some_and(|tls| !tls.takes_plain),
        ..NodeOptions::new(&config.node_name, &config.advertise_addr, &config.data_dir)
    }
}

fn backup_place(tasks: &Tasks, config: &Config, to: &str) -> Place {
    let secrets = config.backup_secrets.clone();
    let place = PlaceOptions { to: to.to_owned(), secrets, variables: place::variables() };
    Place::new(tasks.clone(), Arc::new(OsDisk), place)
}

fn policy(config: &Config) -> Policy {
    Policy { max_voters: config.max_voters, failed_grace: config.failed_grace, ..Policy::default() }
}

async fn gossip_options(config: &Config) -> Result<GossipOptions, RunError> {
    let advertise = &config.advertise_gossip_addr;
    let name = advertise;
    let advertise = own_address::look_up_patiently(name).await;
    own_address::warn_of_loopback(name, advertise, &config.retry_join).await;
    let key = gossip_key(config).await?;
    if key.is_none() && config.tls.is_some() {
        tracing::warn!(
            "gossip is not encrypted, so an attacker could forge messages to get members removed: put the same \
             {GOSSIP_KEY} in every node's tls-dir"
        );
    }
    Ok(GossipOptions {
        name: config.node_name.clone(),
        advertise,
        rpc_addr: config.advertise_addr.clone(),
        join_addrs: config.retry_join.clone(),
        keyring: key.map(EncryptKey::into_keyring),
        takes_plain: config.tls.as_ref().is_some_and(|tls| tls.takes_plain),
    })
}

/// Loads the gossip encryption key. Returns `None` if gossip is not encrypted.
///
/// # Errors
///
/// Fails if the configured key file is missing or does not contain a valid key.
pub async fn gossip_key(config: &Config) -> Result<Option<EncryptKey>, RunError> {
    match &config.encrypt_key {
        None => match config.tls.as_ref().and_then(|tls| tls.files.dir.as_ref()) {
            Some(dir) => read_key(&dir.join(GOSSIP_KEY)).await,
            None => Ok(None),
        },
        Some(KeySource::Given(key)) => Ok(Some(key.clone())),
        Some(KeySource::File(path)) => {
            let missing = || RunError::Gossip(format!("{}: no such file", path.display()));
            read_key(path).await?.ok_or_else(missing).map(Some)
        }
    }
}

/// Reads the gossip encryption key from `path`. Returns `None` if the file does not exist.
async fn read_key(path: &Path) -> Result<Option<EncryptKey>, RunError> {
    let failed = |reason: String| RunError::Gossip(format!("{}: {reason}", path.display()));
    match disk::read(&OsDisk, path).await {
        Ok(text) => mokv_tls::decode_text(&text).parse().map(Some).map_err(failed),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(error.to_string())),
    }
}

/// Exit reason of a server that shut down cleanly.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub enum ExitReason {
    /// A shutdown was requested.
    Stopped,
    /// The node left its cluster.
    Left,
    /// The node abandoned its empty cluster in order to join another one. Its data directory has been reset, and the
    /// server must restart as a new node.
    Dissolved,
    /// The node was added to a cluster again after leaving one. The server must restart with gossip enabled.
    Added,
    /// The node has not joined a cluster yet, and its default name is already taken. The server must restart with the
    /// given name.
    Renamed(String),
}

impl ExitReason {
    fn in_words(&self) -> &'static str {
        match self {
            Self::Stopped => "stops: it was told to",
            Self::Left => "stops: it has left its cluster",
            Self::Dissolved => "starts again, to join another cluster",
            Self::Added => "starts again, as a member",
            Self::Renamed(_) => "starts again under another name",
        }
    }
}

/// Everything that a server needs to start gossip.
#[doc(hidden)]
pub struct GossipSetup {
    /// The bound gossip sockets.
    pub listener: GossipPort,
    /// The node's gossip identity and the addresses to join.
    pub options: GossipOptions,
    /// Passes information from gossip, such as the list of peers, to the node. The receiving end is
    /// `Environment::surroundings`.
    pub feed: GossipPublisher,
    /// Policy for adding and removing Raft members based on gossip.
    pub policy: Policy,
}

/// Configuration of a node's continuous backup.
#[doc(hidden)]
pub struct BackupSetup {
    /// The directory or bucket that stores the backup.
    pub target: Arc<dyn Target>,
    /// Upload interval and retention period.
    pub options: BackupOptions,
}

/// A configured server that has not been started yet.
#[doc(hidden)]
pub struct Server {
    /// Configuration of the node.
    pub options: NodeOptions,
    /// Gossip configuration, or `None` to run without gossip.
    pub gossip: Option<GossipSetup>,
    /// True if the node has left its cluster and must stay out of gossip until an operator adds it again.
    pub waits_to_be_added: bool,
    /// The hostname, if the node is named after its host by default. Such a node picks a new name if another node
    /// already uses this one.
    pub host_name: Option<String>,
    /// The bound gRPC and metrics listeners.
    pub listeners: Listeners,
    /// TLS configuration of the gRPC port, or `None` for plaintext.
    pub tls: Option<rpc::Tls>,
    /// TLS configuration of the metrics port, or `None` for plaintext.
    pub tls_of_pages: Option<Arc<ServerTls>>,
    /// Maximum number of concurrent client connections.
    pub connections_max: usize,
    /// Configuration of the continuous backup, or `None` if backups are disabled.
    pub backup: Option<BackupSetup>,
    /// The backup to initialize a new cluster from, if any.
    pub restore_from: Option<Arc<dyn Target>>,
    /// Time to keep serving after a shutdown request, so that load balancers can stop routing to the node.
    pub delay: Duration,
    /// Maximum duration of the graceful shutdown. The timer starts after `delay` has elapsed.
    pub grace: Duration,
}

impl Server {
    /// Runs the server until `shutdown` completes or the node leaves its cluster. Must be called inside
    /// [`Tasks::scope`].
    ///
    /// # Errors
    ///
    /// Returns a [`RunError`] if the node fails to start or has to stop unexpectedly.
    pub async fn run(
        self,
        environment: Environment,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<ExitReason, RunError> {
        let (tasks, disk) = (environment.tasks.clone(), environment.disk.clone());
        let node = tokio::select! {
            biased;
            node = Node::start(environment, self.options) => node?,
            () = systemd::ask_for_time() => unreachable!("ask_for_time never returns"),
        };
        node.journal().keep_in(&tasks, disk, node.options().data_dir.clone());
        tasks.spawn(observer::observe(node.clone(), WallClock::System));
        self.tls.iter().for_each(|tls| node.show_certificate(tls.server().clone()));
        let (stop, stopping) = watch::channel(Stop::No);
        let backup = self.backup.map(|setup| Backup::start(node.clone(), setup.target, setup.options));
        if let Some(target) = self.restore_from {
            tasks.spawn(revive::run(node.clone(), target, backup.as_ref().map(|backup| backup.target().clone())));
        }
        let grpc = rpc::Server::new(node.clone())
            .with_backup(backup.clone())
            .with(rpc::peer::peer_service(node.clone()))
            .with(rpc::peer::join_service(node.clone()))
            .with_tls(self.tls)
            .with_connections_max(self.connections_max);
        let (metrics, clients_gone) = (grpc.metrics(), grpc.clients_gone());
        announce(&node, &self.listeners, self.gossip.as_ref());
        let gossip = self.gossip.map(|gossip| start_gossip(&tasks, &node, gossip)).transpose()?;
        let mut serving = tasks.spawn(grpc.serve(self.listeners.rpc, reached(stopping.clone(), Stop::Drain)));
        let pages = rpc::http::Pages::of_node(node.clone(), metrics, WallClock::System);
        let (listener, tls, page_tasks) = (self.listeners.metrics, self.tls_of_pages, tasks.clone());
        let page = tasks.spawn(async move {
            rpc::http::serve(&listener, &page_tasks, pages, tls, reached(stopping, Stop::Now)).await;
        });
        systemd::start(&tasks, node.readiness());

        let ended = tokio::select! {
            biased;
            () = shutdown => Ok(ExitReason::Stopped),
            () = node.must_dissolve() => Ok(ExitReason::Dissolved),
            name = new_name(&node, self.host_name.as_deref()) => Ok(ExitReason::Renamed(name)),
            () = node.membership().left() => Ok(ExitReason::Left),
            () = added(&node), if self.waits_to_be_added => Ok(ExitReason::Added),
            reason = node.failed() => Err(RunError::Failed(reason)),
            served = &mut serving => Err(RunError::Failed(format!("the gRPC server exited unexpectedly: {served:?}"))),
        };
        let why = ended.as_ref().map_or_else(ToString::to_string, |reason| reason.in_words().to_owned());
        observer::note_end(&node, WallClock::System, &why);
        match &ended {
            Ok(_) => tracing::info!(grace = ?self.grace, "stopping"),
            Err(error) => tracing::error!(%error, "stopping"),
        }
        if matches!(ended, Ok(ExitReason::Left) | Err(_)) {
            systemd::stopping(self.grace);
        }
        let delay = if matches!(ended, Ok(ExitReason::Stopped)) { self.delay } else { Duration::ZERO };
        let begin = Instant::now() + delay;
        let deadline = begin + self.grace;
        if ended.is_ok() {
            node.hand_over(self.grace / HAND_OVER_PART).await;
            sleep_until(begin).await;
            stop.send_replace(Stop::Drain);
            let drained = timeout_at(deadline.min(Instant::now() + self.grace / HAND_OVER_PART), clients_gone).await;
            tracing::debug!(complete = drained.is_ok(), "requests drained");
            // Flush the remaining changes to the backup. If leadership has been transferred, the new leader uploads
            // them instead.
            if let Some(backup) = &backup {
                drop(timeout_at(deadline.min(Instant::now() + self.grace / HAND_OVER_PART), backup.flush()).await);
            }
        }
        stop.send_replace(Stop::Now);
        // Wait for the metrics server to exit, so that its port is free for a restart.
        drop(timeout_at(deadline, page).await);
        if let (Some(gossip), Ok(ExitReason::Left)) = (&gossip, &ended) {
            drop(timeout_at(deadline, gossip.leave()).await);
        }
        if matches!(ended, Ok(ExitReason::Dissolved)) {
            node.dissolve().await.map_err(NodeError::Identity)?;
        } else if timeout_at(deadline, node.shutdown()).await.is_err() {
            tracing::warn!("shutdown-grace has expired; dropping requests that are still in progress");
        }
        ended
    }
}

/// The current phase of the server's shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stop {
    No,
    Drain,
    Now,
}

async fn reached(mut stopping: watch::Receiver<Stop>, stage: Stop) {
    // Ignore the error, because a dropped sender also means that the server has stopped.
    drop(stopping.wait_for(|now| *now >= stage).await);
}

/// Starts gossip. The node must already be running, because peers may send it requests as soon as they discover it.
fn start_gossip(tasks: &Tasks, node: &Node, setup: GossipSetup) -> Result<Gossip, RunError> {
    let GossipSetup { listener, mut options, feed, policy } = setup;
    if options.advertise.port() == 0 {
        options.advertise.set_port(listener.local_addr().port());
    }
    node.membership().follow_peers(feed.peers(), policy);
    let lookup: Arc<Lookup> = Arc::new(join_addrs::system_lookup);
    let started = Gossip::start(tasks, node.data_dir(), Arc::new(listener), lookup, options, feed);
    started.map_err(|error| RunError::Gossip(error.to_string()))
}

/// Waits until the node's default name conflicts with another node's, then returns a unique name. Never completes if
/// `host_name` is `None`.
async fn new_name(node: &Node, host_name: Option<&str>) -> String {
    match host_name {
        Some(host_name) => {
            node.needs_name().await;
            default_name::with_id(host_name, node.node_id())
        }
        None => std::future::pending().await,
    }
}

/// Waits until the node belongs to a cluster.
async fn added(node: &Node) {
    // Waiting cannot fail, because `node` keeps the channel's sender alive.
    drop(node.data_dir().watch_cluster_id().wait_for(Option::is_some).await);
}

fn announce(node: &Node, listeners: &Listeners, gossip: Option<&GossipSetup>) {
    let rpc = listeners::shown(&listeners.rpc);
    let is_alone = gossip.is_some_and(|gossip| gossip.options.join_addrs.is_empty());
    let gossip = gossip.map(|gossip| gossip.listener.local_addr().to_string());
    tracing::info!(
        name = node.options().name,
        node_id = node.node_id(),
        data_dir = %node.options().data_dir.display(),
        rpc,
        gossip = gossip.unwrap_or_default(),
        metrics = listeners::shown(&listeners.metrics),
        "serving"
    );
    if is_alone && node.options().mode == Mode::Join && node.membership().members().is_empty() {
        tracing::warn!(
            "this node is not in a cluster and has no addresses to join. Start it with --bootstrap to form a cluster \
             or --retry-join HOST:PORT to join one, or add it from an existing cluster with `mokv member add {rpc}`. \
             To try mökv locally, run `mokv dev`"
        );
    }
}
