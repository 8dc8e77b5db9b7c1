//! Turns a [`Config`] into a [`Server`], runs it, and starts it again if its name, address or cluster changes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mokv_api as rpc;
use mokv_backup::place::{self, Place, PlaceOptions};
use mokv_backup::target::Target;
use mokv_base::environment::disk::OsDisk;
use mokv_base::environment::process::machine_bytes;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::units::HostPort;
use mokv_cluster::gossip::{self, GossipOptions};
use mokv_cluster::last_addresses;
use mokv_net::Resolver;
use mokv_node::{Environment, Limits, NodeError, NodeOptions, account};
use mokv_raft::identity::{DataDir, etcd_data, hostname};
use mokv_raft::log::LogOptions;
use mokv_raft::replication::network::NetworkOptions;
use mokv_raft::{LeaseOptions, RaftOptions};
use mokv_serf::agent::Transport;
use mokv_store::RecentHistory;
use tokio::time::Instant;

use super::config::{Config, memory};
use super::gossip::{gossip_options, policy};
use super::listeners::{Binder, GossipPort, open_ports};
use super::peer_urls::PeerUrls;
use super::{
    BackupSetup, ExitReason, GossipSetup, RunError, Server, default_name, open_files, own_address, permissions,
    protection, systemd, tls,
};

/// Timeout for a follower to persist appended entries, as a multiple of the maximum election timeout.
const APPEND_TIMEOUT_PART: u32 = 2;

/// Maximum time to wait for the old ports to be released after an in-process restart.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to wait for the previous pod, or the node's previous run, to unlock the data directory. Kubernetes
/// replaces a force-deleted pod immediately, even if its container is still shutting down.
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
    let insecure = protection::check(&config).await?;
    insecure.iter().for_each(|how| tracing::warn!("this node is insecure: {how}"));
    let cluster_key_file = config.tls.as_ref().and_then(|tls| tls.cluster_key_file.clone());
    etcd_data::check(&OsDisk, &config.data_dir).await.map_err(NodeError::Identity)?;
    if config.has_default_name {
        hostname::check(&OsDisk, &config.data_dir, &config.node_name).await.map_err(NodeError::Identity)?;
    }
    let (connection_limit, redis) = port_limits(&config)?;
    let host_name = config.has_default_name.then(|| config.node_name.clone());
    let (mut is_restart, stop_max) = (false, config.shutdown_delay + config.shutdown_grace);
    let resolver = Resolver::system();
    last_addresses::load(&OsDisk, &config.data_dir, &resolver).await;
    loop {
        let binder = Binder { config: &config, resolver: &resolver };
        let patience = if is_restart { CLOSE_TIMEOUT } else { Duration::ZERO };
        let (gossip_listener, listeners) = open_ports(binder, Instant::now() + patience).await?;

        let peer_urls = PeerUrls::bind(binder).await?;
        let tasks = Tasks::from_os()?;
        // The previous pod, or a slow disk write of the previous run, may still hold the directory's lock.
        if config.pod_uid.is_some() || is_restart {
            tokio::select! {
                biased;
                () = shutdown.as_mut() => return Ok(()),
                () = tasks.scope(DataDir::released(&tasks, Arc::new(OsDisk), &config.data_dir, PREDECESSOR_MAX)) => {}
            }
        }
        is_restart = true;
        if let Some(name) = earlier_name(&tasks, &config, host_name.as_deref()).await {
            config.node_name = name;
        }
        let tls = tls::start(&tasks, &config).await?;
        let tls_of_pages = tls.as_ref().filter(|_| config.metrics_tls).map(rpc::Tls::server);
        // Wait for the advertised address to resolve, because other nodes cannot reach this node until it does. Serve
        // health probes in the meantime.
        let waiting = rpc::http::Pages::starting(format!("{} does not resolve yet", config.advertise_gossip_addr));
        let gossip = tokio::select! {
            biased;
            () = shutdown.as_mut() => return Ok(()),
            () = std::future::ready(()), if peer_urls.is_some() => None,
            options = gossip_options(&config, &resolver, gossip_listener.local_addr().ip()) => Some(options?),
            () = rpc::http::serve(&listeners.metrics, &tasks, waiting, tls_of_pages.clone(), std::future::pending()) => {
                return Ok(());
            }
        };
        let (name, advertised) = (&config.advertise_gossip_addr, gossip.as_ref().map(|gossip| gossip.advertise.ip()));
        let waits_to_be_added = rejoin_if_left(&tasks, &config).await?;
        let (environment, gossip) = connect(
            &tasks,
            &config,
            &resolver,
            tls.as_ref(),
            (!waits_to_be_added).then_some(gossip_listener).zip(gossip),
        );
        let server = Server {
            options: NodeOptions { insecure: insecure.clone(), ..node_options(&config) },
            gossip,
            waits_to_be_added,
            host_name: host_name.clone().filter(|host_name| *host_name == config.node_name),
            listeners,
            tls,
            tls_of_pages,
            connection_limit,
            redis: redis.clone(),
            backup: backup_setup(&tasks, &config),
            restore_from: restore_source(&tasks, &config),
            delay: config.shutdown_delay,
            grace: config.shutdown_grace,
        };
        let mut moved_to = None;
        let moved = async { Some(own_address::changed(&resolver, name, advertised?, &config.retry_join).await) };
        let stop = async {
            tokio::select! {
                biased;
                () = shutdown.as_mut() => systemd::stopping(stop_max),
                Some(now) = moved => moved_to = Some(now),
            }
        };
        let ended = tasks.scope(server.run_with(environment, peer_urls, cluster_key_file.clone(), stop)).await;
        match ended.map_err(|error| permissions::explained(error, &config.data_dir))? {
            ExitReason::Stopped if moved_to.is_some() => {
                tracing::info!(now = ?moved_to, "the address of {name} has changed; restarting with the new address");
            }
            ExitReason::Stopped | ExitReason::Left => return Ok(()),
            ExitReason::Dissolved => tracing::info!("restarting as a new node"),
            ExitReason::Added => {
                tracing::info!("this node was added to a cluster; restarting with gossip enabled")
            }
            ExitReason::NameReleased => tracing::info!("restarting after a name conflict"),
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

/// Returns the limit for connections to the gRPC port, and the settings of the Redis port.
fn port_limits(config: &Config) -> Result<(rpc::ConnectionLimit, rpc::RedisOptions), RunError> {
    /// An idle Redis connection takes far less memory than a gRPC connection.
    const REDIS_PER_GRPC: usize = 4;
    let (memory, cause) = match config.memory_budget {
        Some(budget) => (budget, "memory-budget"),
        None => (machine_bytes(), "the machine's memory"),
    };
    let affordable = memory::connections_max(memory);
    let of_redis = if config.redis_port.is_some() { rpc::USUAL_REDIS_CONNECTIONS } else { 0 };
    let usual = rpc::USUAL_CONNECTIONS + of_redis;
    let files = open_files::prepare(usual)?;
    let of_redis = files / usual * of_redis + files % usual * of_redis / usual;
    let redis = rpc::RedisOptions {
        connections_max: of_redis.min(affordable.saturating_mul(REDIS_PER_GRPC)),
        has_scripts: config.redis_scripts,
        allows_flush_all: config.redis_flush_all,
        advertised: config.redis_advertise_addr.clone().unwrap_or(rpc::RedisOptions::default().advertised),
        master_names: config.redis_master_names.clone(),
    };
    let of_files = rpc::ConnectionLimit { max: files - of_redis, cause: "the open file limit (ulimit -n)" };
    Ok((if affordable < of_files.max { rpc::ConnectionLimit { max: affordable, cause } } else { of_files }, redis))
}

/// Returns the unique name that the node chose in an earlier run, because another node had the same `host_name`.
async fn earlier_name(tasks: &Tasks, config: &Config, host_name: Option<&str>) -> Option<String> {
    let host_name = host_name?;
    let known = tasks.scope(DataDir::name_in(tasks, Arc::new(OsDisk), &config.data_dir)).await;
    // Ignore read errors here. They are reported later, when the data directory is opened.
    known.ok().flatten().filter(|name| default_name::is_with_id(name, host_name))
}

/// Applies `rejoin-after-leave`. Returns whether the node must wait until an operator adds it again.
///
/// Such a node must not gossip. If it did, the leader would discover the node and add it back automatically.
async fn rejoin_if_left(tasks: &Tasks, config: &Config) -> Result<bool, RunError> {
    if !config.rejoin_after_leave || config.etcd.is_some() {
        return Ok(false);
    }
    let (dir, name, pod_uid) = (config.data_dir.clone(), &config.node_name, config.pod_uid.as_deref());
    let beginning = DataDir::begin_again(tasks, Arc::new(OsDisk), dir, name, pod_uid);
    let waits_to_be_added = tasks.scope(beginning).await.map_err(NodeError::Identity)?;
    if waits_to_be_added {
        tracing::warn!(
            "this node has left its cluster and will rejoin when its pod is replaced. To add it now, run: mokv member \
             add {}",
            config.advertise_addr
        );
    }
    Ok(waits_to_be_added)
}

/// Connects a node to the real disk and network, and to gossip if it is given.
fn connect(
    tasks: &Tasks,
    config: &Config,
    resolver: &Resolver,
    tls: Option<&rpc::Tls>,
    gossip: Option<(GossipPort, GossipOptions)>,
) -> (Environment, Option<GossipSetup>) {
    let (feed, surroundings) = gossip::feed();
    let environment = Environment {
        tasks: tasks.clone(),
        disk: Arc::new(OsDisk),
        peers: Arc::new(tls::network(tasks.clone(), resolver.clone(), tls, config)),
        resolver: resolver.clone(),
        surroundings: gossip.is_some().then_some(surroundings),
    };
    (environment, gossip.map(|(listener, options)| GossipSetup { listener, options, feed, policy: policy(config) }))
}

fn backup_setup(tasks: &Tasks, config: &Config) -> Option<BackupSetup> {
    let target = Arc::new(backup_place(tasks, config, config.backup_to.as_ref()?));
    Some(BackupSetup { target, options: config.backup })
}

fn restore_source(tasks: &Tasks, config: &Config) -> Option<Arc<dyn Target>> {
    let source = backup_place(tasks, config, config.restore_from.as_ref()?);
    Some(Arc::new(source.allow_unencrypted(config.restore_unencrypted)))
}

fn node_options(config: &Config) -> NodeOptions {
    let needs_root_user = tls::is_only_for_clients(config);
    let advertised_gossip = config.advertise_gossip_addr.parse::<HostPort>().ok();
    NodeOptions {
        mode: config.mode,
        redis_addr: config.redis_advertise_addr.as_ref().map(ToString::to_string),
        raft: RaftOptions {
            heartbeat_interval: config.heartbeat_interval,
            election_timeout_min: config.election_timeout_min,
            election_timeout_max: config.election_timeout_max,
            suspect_after: RaftOptions::default().suspect_after.filter(|_| !config.has_own_timing),
            network: NetworkOptions {
                append_timeout: APPEND_TIMEOUT_PART * config.election_timeout_max,
                ..NetworkOptions::default()
            },
            lease: LeaseOptions { length: config.read_lease, ..LeaseOptions::default() },
            copies_bytes_max: memory::copies_max(config.memory_budget.unwrap_or_else(machine_bytes)),
        },
        leases_all_reads: config.leases_all_reads,
        never_votes: !config.voter,
        log: LogOptions { segment_bytes: config.log_segment_bytes, cache_bytes_max: config.memory.log_cache },
        limits: Limits {
            key_bytes_max: config.max_key_bytes,
            value_bytes_max: config.max_value_bytes,
            request_bytes_max: config.max_request_bytes,
            txn_operations_max: config.max_txn_ops,
            request_timeout: config.request_timeout,
        },
        memory_quota: config.memory.quota,
        default_memory_quota: config.default_quota(),
        leases_max: config.memory.leases_max(config.memory_budget.unwrap_or_else(machine_bytes)),
        memory_budget: config.memory_budget,
        fits_budget: config.memory_budget.is_some_and(|budget| !config.memory.is_tight(budget)),
        account_bytes: config.memory_budget.map_or(account::DEFAULT_BYTES, |budget| config.memory.account(budget)),
        states_bytes_max: config.memory_budget.map_or(u64::MAX, |budget| config.memory.states(budget)),
        pod_uid: config.pod_uid.clone(),
        rejoins_after_leave: config.rejoin_after_leave,
        snapshot_log_bytes: config.snapshot_log_bytes,
        history_bytes: config.memory.history,
        recent_history: match config.has_default_history {
            true => config.memory.recent_history(config.memory_budget),
            false => RecentHistory::Off,
        },
        begins_with_permissions: config.auth,
        begins_with_backup: config.restore_from.is_some(),
        audits_writes: config.audit_writes,
        http_origins: config.http_origins.clone(),
        has_console: config.ui,
        requires_tls: needs_root_user || config.tls.as_ref().is_some_and(|tls| !tls.takes_plain),
        has_cluster_key: config.tls.as_ref().is_some_and(|tls| tls.cluster_key_file.is_some()),
        is_standalone: config.standalone,
        needs_root_user,
        clients: config.clients,
        plain_listen: config.plain_listen.clone(),
        bcrypt_cost: config.etcd.as_ref().map(|etcd| etcd.bcrypt_cost),
        token_ttl: config.etcd.as_ref().and_then(|etcd| etcd.token_ttl),
        has_etcd_metrics: config.etcd_metrics,
        etcd_peer_port: advertised_gossip.filter(|_| config.etcd_peer_urls).map(|address| address.port),
        etcd: config.etcd.as_ref().map(|etcd| etcd.options(config)),
        has_gateway: config.etcd.as_ref().is_none_or(|etcd| etcd.has_gateway),
        ..NodeOptions::new(&config.node_name, &config.advertise_addr, &config.data_dir)
    }
}

fn backup_place(tasks: &Tasks, config: &Config, to: &str) -> Place {
    let secrets = config.backup_secrets.clone();
    let place = PlaceOptions { to: to.to_owned(), secrets, variables: place::variables() };
    Place::new(tasks.clone(), Arc::new(OsDisk), place)
}
