//! Startup and shutdown of a node. Build a [`Config`](config::Config) and call [`run`].
//!
//! A graceful shutdown runs these steps within a single grace period:
//!
//! 1. Report that the node is not ready.
//! 2. Transfer leadership while still serving requests.
//! 3. Stop accepting connections and finish in-flight requests.
//! 4. Stop Raft, close the log and save the change history.
//!
//! A stopped node remains a cluster member. A node that leaves its cluster shuts down automatically.

mod cluster_key;
pub mod config;
mod default_name;
mod error;
mod gossip;
mod listeners;
mod open_files;
mod own_address;
mod peer_urls;
mod permissions;
mod protection;
mod restart;
#[doc(hidden)]
pub mod systemd;
mod tls;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mokv_proto::internal::access_rules;
use mokv_serf::agent::Transport;
use mokv_tls::ServerTls;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

pub use self::error::RunError;
use self::listeners::GossipPort;
#[doc(hidden)]
use mokv_api as rpc;
use mokv_backup::target::Target;
use mokv_backup::{Backup, BackupOptions, revive};
use mokv_base::environment::runtime::{Tasks, WallClock};
use mokv_cluster::bootstrap::core::Mode;
use mokv_cluster::gossip::{Gossip, GossipOptions, GossipPublisher};
use mokv_cluster::policy::Policy;
use mokv_node::diagnosis::observer;
use mokv_node::{Environment, Node, NodeError, NodeOptions, Readiness};
use mokv_raft::identity::etcd_data;

pub use self::listeners::Listeners;
use self::peer_urls::PeerUrls;
pub use self::protection::check as check_protection;
pub use self::restart::run;
pub use self::tls::check_all as check_all_tls;

/// Limits the leadership transfer during shutdown to a third of the grace period. A transfer that takes longer has no
/// advantage over a normal election.
const HAND_OVER_PART: u32 = 3;

/// The shutdown grace period divided by this number is the time reserved for the final disk sync. The node stops saving
/// its change history when only that much time is left.
const LAST_SYNC_PART: u32 = 5;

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
    /// The node stopped gossip because a member had its name. That conflict may be over, so the server must restart.
    NameReleased,
}

impl ExitReason {
    fn in_words(&self) -> &'static str {
        match self {
            Self::Stopped => "shutting down on request",
            Self::Left => "shutting down after leaving the cluster",
            Self::Dissolved => "restarting to join another cluster",
            Self::Added => "restarting as a cluster member",
            Self::Renamed(_) => "restarting under a new name",
            Self::NameReleased => "restarting after a name conflict",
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
    /// The bound listeners.
    pub listeners: Listeners,
    /// TLS configuration of the gRPC port, or `None` for plaintext.
    pub tls: Option<rpc::Tls>,
    /// TLS configuration of the metrics port, or `None` for plaintext.
    pub tls_of_pages: Option<Arc<ServerTls>>,
    /// The limit for concurrent client connections.
    pub connection_limit: rpc::ConnectionLimit,
    /// The settings of the Redis port, which apply if it has a listener.
    pub redis: rpc::RedisOptions,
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
        self.run_with(environment, None, None, shutdown).await
    }

    async fn run_with(
        self,
        environment: Environment,
        peer_urls: Option<PeerUrls>,
        cluster_key_file: Option<PathBuf>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<ExitReason, RunError> {
        let tasks = environment.tasks.clone();
        let node = tokio::select! {
            biased;
            node = Node::start(environment, self.options) => node?,
            () = systemd::ask_for_time() => unreachable!("ask_for_time never returns"),
        };
        node.journal().keep_in(
            &tasks,
            node.data_dir().disk(),
            node.options().data_dir.clone(),
            WallClock::System.now(),
        );
        check_data_fits(&node).await?;
        check_empty_on_purpose(&node).await?;
        if let Some(tls) = &self.tls {
            [tls.server(), tls.of_nodes()].into_iter().for_each(|server| node.show_certificate(server));
            tasks.spawn(tls::follow_members(node.clone(), tls.of_nodes()));
        }
        node.data_dir().keep_etcd_out().await;
        let (stop, stopping) = watch::channel(Stop::No);
        let backup = self.backup.map(|setup| Backup::start(node.clone(), setup.target, setup.options));
        if let Some(target) = self.restore_from {
            tasks.spawn(revive::run(node.clone(), target, backup.as_ref().map(|backup| backup.target().clone())));
        }
        let grpc = rpc::GrpcServer::new(node.clone())
            .with_backup(backup.clone())
            .with_peers()
            .with_tls(self.tls.clone())
            .with_connection_limit(self.connection_limit);
        let (metrics, clients_gone) = (grpc.metrics(), grpc.clients_gone());
        announce(&node, &self.listeners, self.gossip.as_ref());
        let gossip = self.gossip.map(|gossip| start_gossip(&tasks, &node, gossip)).transpose()?;
        if let (Some(gossip), Some(path)) = (&gossip, cluster_key_file) {
            tasks.spawn(cluster_key::follow_gossip_keys(tasks.clone(), gossip.agent().clone(), path));
        }
        if let Some(peer_urls) = peer_urls {
            peer_urls.serve(&node, &grpc.peer_port(), self.tls.as_ref(), &stopping);
        }
        if !self.listeners.redis.is_empty() {
            tasks.spawn(
                grpc.redis(self.redis).serve(self.listeners.redis, Box::pin(reached(stopping.clone(), Stop::Drain))),
            );
        }
        let mut serving = tasks.spawn(grpc.serve(self.listeners.rpc, Box::pin(reached(stopping.clone(), Stop::Drain))));
        let pages = rpc::http::Pages::of_node(node.clone(), metrics, WallClock::System);
        let (listener, tls, page_tasks) = (self.listeners.metrics, self.tls_of_pages, tasks.clone());
        let page = tasks.spawn(async move {
            rpc::http::serve(&listener, &page_tasks, pages, tls, reached(stopping, Stop::Now)).await;
        });
        systemd::start(&tasks, node.readiness());
        tasks.spawn(announce_ready(node.readiness()));

        let ended = tokio::select! {
            biased;
            () = shutdown => Ok(ExitReason::Stopped),
            () = node.must_dissolve() => Ok(ExitReason::Dissolved),
            name = new_name(&node, self.host_name.as_deref()) => Ok(ExitReason::Renamed(name)),
            () = wait_out_name_conflict(&node, gossip.as_ref()) => Ok(ExitReason::NameReleased),
            () = node.membership().left() => Ok(ExitReason::Left),
            () = added(&node), if self.waits_to_be_added => Ok(ExitReason::Added),
            reason = node.failed() => Err(RunError::Failed(reason)),
            error = protection::auth_comes_too_late(&node) => Err(error),
            reason = open_files::exhausted() => Err(RunError::Failed(reason)),
            served = &mut serving => Err(RunError::Failed(format!("the gRPC server exited unexpectedly: {served:?}"))),
        };
        let running = Running { node, backup, gossip, stop, page, delay: self.delay, grace: self.grace };
        running.stop(&ended, clients_gone).await?;
        ended
    }
}

/// The parts of a server that have to be stopped in order.
struct Running {
    node: Node,
    backup: Option<Backup>,
    gossip: Option<Gossip>,
    stop: watch::Sender<Stop>,
    /// The task that serves the metrics port.
    page: JoinHandle<()>,
    delay: Duration,
    grace: Duration,
}

impl Running {
    async fn stop(
        self,
        ended: &Result<ExitReason, RunError>,
        clients_gone: impl Future<Output = ()>,
    ) -> Result<(), RunError> {
        self.announce_stop(ended);
        let delay = if matches!(ended, Ok(ExitReason::Stopped)) { self.delay } else { Duration::ZERO };
        let begin = Instant::now() + delay;
        let deadline = begin + self.grace;
        if ended.is_ok() {
            self.drain(begin, clients_gone).await;
        }
        self.stop.send_replace(Stop::Now);
        // Wait for the metrics server to exit, so that its port is free for a restart.
        drop(timeout_at(deadline, self.page).await);
        if let (Some(gossip), Ok(ExitReason::Left)) = (&self.gossip, ended) {
            drop(timeout_at(deadline, gossip.leave()).await);
        }
        let shutdown = async {
            let dissolved =
                if matches!(ended, Ok(ExitReason::Dissolved)) { self.node.dissolve().await } else { Ok(()) };
            match ended {
                Ok(ExitReason::Stopped) => self.node.shutdown_for_restart(deadline - self.grace / LAST_SYNC_PART).await,
                _ => self.node.shutdown().await,
            }
            dissolved
        };
        let Ok(dissolved) = timeout_at(deadline, shutdown).await else {
            tracing::warn!("shutdown-grace has expired; no longer waiting for requests and disk writes in progress");
            self.node.tasks().abort();
            return Ok(());
        };
        Ok(dissolved.map_err(NodeError::Identity)?)
    }

    /// Tells the journal, the log and systemd why the server stops.
    fn announce_stop(&self, ended: &Result<ExitReason, RunError>) {
        let why = ended.as_ref().map_or_else(ToString::to_string, |reason| reason.in_words().to_owned());
        observer::note_end(&self.node, ended.is_err(), why);
        match ended {
            Ok(_) => tracing::info!(grace = ?self.grace, "stopping"),
            Err(error) => tracing::error!(%error, "stopping"),
        }
        if matches!(ended, Ok(ExitReason::Left) | Err(_)) {
            systemd::stopping(self.grace);
        }
    }

    /// Transfers leadership, serves until `begin`, and then finishes the open requests and the backup.
    async fn drain(&self, begin: Instant, clients_gone: impl Future<Output = ()>) {
        let step = self.grace / HAND_OVER_PART;
        let step_deadline = || (begin + self.grace).min(Instant::now() + step);
        self.node.hand_over(step).await;
        sleep_until(begin).await;
        self.stop.send_replace(Stop::Drain);
        let drained = timeout_at(step_deadline(), clients_gone).await;
        tracing::debug!(complete = drained.is_ok(), "requests drained");
        // Flush the remaining changes to the backup. If leadership has been transferred, the new leader uploads them
        // instead.
        if let Some(backup) = &self.backup {
            drop(timeout_at(step_deadline(), backup.flush()).await);
        }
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
    let started = Gossip::start(tasks, node.membership(), Arc::new(listener), node.resolver().clone(), options, feed);
    started.map_err(|error| RunError::Gossip(error.to_string()))
}

/// Stops the node if its stored members or permissions require TLS settings that it does not have.
async fn check_data_fits(node: &Node) -> Result<(), RunError> {
    let (options, members) = (node.options(), node.membership().members().len());
    let has_permissions = node.store().access().rules().mode() == access_rules::Mode::On;
    let problem = if options.is_standalone && members > 1 {
        format!(
            "this node accepts no peers, but its cluster has {members} members. A cluster needs TLS between its nodes: \
             set cluster-key-file, tls-dir or the tls-peer- settings"
        )
    } else if (options.etcd.is_some() || options.etcd_peer_port.is_some()) && !options.requires_tls && has_permissions {
        "permissions are on, so the members must verify each other: set --peer-cert-file, --peer-key-file and \
         --peer-trusted-ca-file. A single member may set MOKV_PLAIN_CLIENTS=all instead"
            .to_owned()
    } else {
        return Ok(());
    };
    node.shutdown().await;
    Err(RunError::Tls(problem))
}

/// Guards against a wrong data directory path after a restore. Fails if this node is empty, but a snapshot was restored
/// one directory level above or below its data directory.
async fn check_empty_on_purpose(node: &Node) -> Result<(), NodeError> {
    if node.store().stats().is_taken() {
        return Ok(());
    }
    let checked = etcd_data::check_none_restored_nearby(&*node.data_dir().disk(), node.data_dir().path()).await;
    if checked.is_err() {
        node.shutdown().await;
    }
    Ok(checked?)
}

/// Logs when the node first becomes ready. Programs that launch etcd wait for these words.
async fn announce_ready(mut readiness: watch::Receiver<Readiness>) {
    if readiness.wait_for(|now| *now == Readiness::Ready).await.is_ok() {
        tracing::info!("ready to serve client requests");
    }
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

/// Stops gossip if a running member has this new node's name, so that this node cannot replace that member during a
/// reboot. Completes when gossip should start again. If there is no conflict, it never completes.
async fn wait_out_name_conflict(node: &Node, gossip: Option<&Gossip>) {
    let Some(gossip) = gossip else { return std::future::pending().await };
    let owner = node.bootstrap().name_owner().await;
    tracing::warn!(member = owner.rpc_addr, "a running member has this node's name; stopping gossip");
    gossip.shutdown();
    tokio::select! {
        biased;
        () = added(node) => {}
        () = node.bootstrap().name_released(&owner) => {}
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
    let gossip =
        gossip.filter(|_| !node.options().is_standalone).map(|gossip| gossip.listener.local_addr().to_string());
    tracing::info!(
        name = node.options().name,
        node_id = node.node_id(),
        data_dir = %node.options().data_dir.display(),
        rpc,
        gossip,
        peer_urls = node.options().etcd.as_ref().map(|etcd| etcd.peer_urls.join(",")),
        metrics = listeners::shown(&listeners.metrics),
        redis = (!listeners.redis.is_empty()).then(|| listeners::shown(&listeners.redis)),
        "serving"
    );
    node.status().warning.inspect(|warning| tracing::warn!("{warning}"));
    if is_alone && node.options().mode == Mode::Join && node.membership().members().is_empty() {
        tracing::warn!(
            "this node is not in a cluster and has no addresses to join. Start it with --bootstrap to form a cluster \
             or --retry-join HOST:PORT to join one, or add it from an existing cluster with `mokv member add {rpc}`. \
             To try mökv locally, run `mokv dev`"
        );
    }
}
