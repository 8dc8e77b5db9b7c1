//! The simulated cluster. Each host runs a complete server node with its own disk, and can be started, killed or
//! replaced.

use std::convert::Infallible;
use std::panic;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_api as rpc;
use mokv_backup::revive;
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::{DiskTasks, Tasks, WallClock};
use mokv_base::types::units::{HostPort, millis};
use mokv_cluster::bootstrap::core::Mode;
use mokv_cluster::gossip::{self, Gossip, GossipOptions, GossipPublisher};
use mokv_cluster::last_addresses;
use mokv_cluster::policy::Policy;
use mokv_node::peer_service::PeerService;
use mokv_node::{Environment, Node, Readiness};
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::cluster::cluster_client::ClusterClient;
use mokv_proto::cluster::{
    AddMemberRequest, LeaveRequest, PromoteMemberRequest, RemoveMemberRequest, SetPrefixRequest, StatusRequest,
    TransferLeaderRequest,
};
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_raft::types::NodeId;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Status};
use tower::util::BoxCloneSyncService;

use crate::backup::{self, BackupDisk};
use crate::disk::{Behaviour, Control, left_behind};
use crate::etcd_members::EtcdFlags;
use crate::net::Net;
use crate::observer::Observer;
use crate::plan::{Discovery, Plan};
use crate::seed;
use crate::task::harness;
use crate::trace::Trace;

/// Timeout for a graceful shutdown. Matches the server's default.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// Timeout for a membership change request.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time that a node may keep running after its log has failed.
const FAILURE_NOTICED_MAX: Duration = Duration::from_millis(50);

/// Polling interval when waiting for a condition.
const POLL: Duration = Duration::from_millis(20);

/// A node's gRPC services, called in-process rather than over a socket.
pub type Service = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Infallible>;

/// A handle to the simulated cluster. Cloning is cheap, and clones share the same state.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    plan: Plan,
    trace: Trace,
    net: Net,
    observer: Observer,
    hosts: Mutex<Vec<Host>>,
    rng: Mutex<SmallRng>,
    /// A counter that is incremented whenever a node starts or stops.
    changed: watch::Sender<u64>,
    is_formed: AtomicBool,
    backup: Option<BackupDisk>,
    /// The backup from which to initialize the cluster, if any.
    begins_with: Mutex<Option<SimDisk>>,
    /// Origin of the simulated wall clock that all nodes share.
    epoch: Instant,
}

struct Host {
    addr: String,
    disk: SimDisk,
    control: Control,
    /// Number of times a node has been started on this host. Also used to ignore events from earlier processes.
    starts: u64,
    state: State,
    /// The injected fault, if any, that may cause this node to exit or fail to start. While this is set, such a failure
    /// is expected and doesn't fail the test.
    excuse: Option<Excuse>,
    /// Whether the host is permanently shut down.
    is_gone: bool,
    /// Whether a node that starts on this host with an empty disk bootstraps a new cluster.
    bootstrap: bool,
    /// The hosts in the node's `retry-join`, if they are not all hosts.
    retry_join: Option<Vec<usize>>,
    /// Whether the node has the setting `rejoin-after-leave`.
    rejoins_after_leave: bool,
    /// ID of the node whose data is on this host's disk. `None` until a node has started.
    node_id: Option<NodeId>,
    /// The node's etcd-style flags, if it was started with them.
    etcd_flags: Option<EtcdFlags>,
    /// The offset of the host's wall clock, in milliseconds. The host's Unix time is this offset plus the time since
    /// the simulation started.
    clock_ms: Arc<AtomicU64>,
    /// Whether a scenario has set the host's wall clock. If not, the clock gets a random offset whenever the node
    /// starts.
    has_set_clock: bool,
}

/// An injected fault that allows a node to exit or fail to start. Any other failure is reported as a violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excuse {
    /// A disk operation fails. The node must start successfully once the fault is cleared.
    FailedCall,
    /// The disk is full. The node must start successfully once space is available.
    FullDisk,
    /// The node's data is corrupted. The node may keep failing until its disk is replaced.
    Damage,
    /// The disk is a stale or duplicated copy. The node may keep failing until its disk is replaced.
    OldDisk,
}

impl Excuse {
    fn stays(self) -> bool {
        matches!(self, Self::Damage | Self::OldDisk)
    }
}

enum State {
    Off,
    /// The node is starting up. Holds its tasks so that it can be killed during startup.
    Starting(Tasks),
    On(Running),
    /// The node exited or failed to start, with the given error.
    Ended(String),
}

/// The base Redis port. The node on host `n` advertises `REDIS_PORT + n`.
pub const REDIS_PORT: u16 = 6000;

/// A handle to a running node.
#[derive(Clone)]
pub struct Running {
    /// The server node, for direct access to its internal state.
    pub node: Node,
    /// The node's gRPC services.
    pub service: Service,
    /// The node's Redis port.
    pub redis: Arc<rpc::Redis>,
    watchers: Vec<AbortHandle>,
}

impl Running {
    /// Returns a client for the node's key-value service.
    pub fn kv(&self) -> KvClient<Service> {
        KvClient::new(self.service.clone())
    }

    /// Returns a client for the node's etcd-compatible watch service.
    pub fn etcd_watch(&self) -> WatchClient<Service> {
        WatchClient::new(self.service.clone())
    }

    /// Returns a client for the node's cluster administration service.
    pub fn operator(&self) -> ClusterClient<Service> {
        ClusterClient::new(self.service.clone())
    }
}

impl Cluster {
    /// Creates a cluster with one host for each node in the plan. No nodes are started yet.
    pub fn new(plan: Plan, trace: Trace, net: Net, observer: Observer) -> Self {
        let rng = seed::generator(plan.seed, "cluster");
        let nodes = plan.nodes;
        let backup = plan.backup.then(|| BackupDisk::new(plan.seed, trace.clone()));
        let inner = Inner {
            backup,
            begins_with: Mutex::default(),
            epoch: Instant::now(),
            plan,
            trace,
            net,
            observer,
            hosts: Mutex::default(),
            rng: Mutex::new(rng),
            changed: watch::Sender::default(),
            is_formed: AtomicBool::new(false),
        };
        let cluster = Self { inner: Arc::new(inner) };
        for _ in 0..nodes {
            cluster.add_host();
        }
        cluster
    }

    /// Adds a host with an empty disk and returns its index. No node is started on it.
    pub fn add_host(&self) -> usize {
        let mut hosts = self.hosts();
        let number = hosts.len();
        let addr = format!("host-{number}:8400");
        self.inner.net.add_host();
        let rng = seed::generator(self.inner.plan.seed, &format!("disk {number}"));
        let usual = Behaviour { sync_max: self.inner.plan.sync_max, ..Behaviour::default() };
        hosts.push(Host {
            addr,
            disk: SimDisk::default(),
            control: Control::new(number, self.inner.trace.clone(), rng, usual),
            starts: 0,
            state: State::Off,
            excuse: None,
            is_gone: false,
            bootstrap: number == 0,
            retry_join: None,
            rejoins_after_leave: false,
            node_id: None,
            clock_ms: Arc::default(),
            has_set_clock: false,
            etcd_flags: match self.inner.plan.discovery {
                Discovery::Listed => Some(EtcdFlags::new(0..self.inner.plan.nodes.max(number + 1))),
                Discovery::Kubeadm => Some(EtcdFlags::of_kubeadm(number)),
                Discovery::Operator | Discovery::Alone | Discovery::Expect => None,
            },
        });
        number
    }

    /// Returns the number of hosts.
    pub fn len(&self) -> usize {
        self.hosts().len()
    }

    /// Returns `true` if the cluster has no hosts.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the configuration of this simulation run.
    pub fn plan(&self) -> &Plan {
        &self.inner.plan
    }

    /// Returns the event trace of this simulation run.
    pub fn trace(&self) -> &Trace {
        &self.inner.trace
    }

    /// Returns the simulated network.
    pub fn net(&self) -> &Net {
        &self.inner.net
    }

    /// Makes the cluster initialize itself from `backup`. Must be called before the cluster is formed.
    pub fn begin_with(&self, backup: SimDisk) {
        *self.inner.begins_with.lock().unwrap_or_else(PoisonError::into_inner) = Some(backup);
    }

    fn begins_with(&self) -> Option<SimDisk> {
        self.inner.begins_with.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a copy of the backup disk, or `None` if backups are disabled.
    pub fn backup_disk(&self) -> Option<SimDisk> {
        self.inner.backup.as_ref().map(BackupDisk::copy)
    }

    /// Returns the shared backup disk, or `None` if backups are disabled.
    pub(crate) fn backup(&self) -> Option<&BackupDisk> {
        self.inner.backup.as_ref()
    }

    /// Returns the observer that checks the cluster's invariants.
    pub fn observer(&self) -> &Observer {
        &self.inner.observer
    }

    /// Returns a handle for injecting faults into a host's disk.
    pub fn disk_control(&self, host: usize) -> Control {
        self.hosts()[host].control.clone()
    }

    /// Returns a handle to a host's current disk.
    pub fn disk(&self, host: usize) -> SimDisk {
        self.hosts()[host].disk.clone()
    }

    /// Returns the ID of the node whose data is on a host's disk, even if the node isn't running.
    pub fn node_id(&self, host: usize) -> Option<NodeId> {
        self.hosts()[host].node_id
    }

    /// Returns the node on `host`, or `None` if it isn't running.
    pub fn running(&self, host: usize) -> Option<Running> {
        match &self.hosts()[host].state {
            State::On(running) => Some(running.clone()),
            _ => None,
        }
    }

    /// Returns all running nodes along with their host indexes.
    pub fn all_running(&self) -> Vec<(usize, Running)> {
        (0..self.len()).filter_map(|host| Some((host, self.running(host)?))).collect()
    }

    /// Returns `true` if the node on `host` is running and ready to serve requests.
    pub fn is_ready(&self, host: usize) -> bool {
        self.running(host).is_some_and(|running| *running.node.readiness().borrow() == Readiness::Ready)
    }

    /// Returns `true` if the node on `host` is starting or running.
    pub fn is_up(&self, host: usize) -> bool {
        matches!(self.hosts()[host].state, State::On(_) | State::Starting(_))
    }

    /// Returns the error with which the node on `host` exited or failed to start, if any.
    pub fn ended(&self, host: usize) -> Option<String> {
        match &self.hosts()[host].state {
            State::Ended(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Allows the node on `host` to exit because of an injected fault, without this counting as a violation.
    pub fn excuse(&self, host: usize, why: Excuse) {
        let excuse = &mut self.hosts()[host].excuse;
        *excuse = (*excuse).filter(|excuse| excuse.stays()).or(Some(why));
    }

    /// Returns the host whose node considers itself the leader. If there are several, returns the one with the highest
    /// term.
    pub fn leader(&self) -> Option<usize> {
        let leading = self.all_running().into_iter().filter_map(|(host, running)| {
            let leadership = running.node.raft().leadership().borrow().clone();
            (leadership.role == mokv_raft::RaftRole::Leader).then_some((leadership.term, host))
        });
        leading.max().map(|(_, host)| host)
    }

    /// Starts a node on `host`. Does nothing if a node is already up or the host is permanently shut down.
    pub fn start(&self, host: usize) {
        let mut hosts = self.hosts();
        let count = hosts.len();
        let slot = &mut hosts[host];
        if slot.is_gone || matches!(slot.state, State::On(_) | State::Starting(_)) {
            return;
        }
        slot.starts += 1;
        let is_over = !slot.control.is_about_to_fail() && slot.disk.capacity().is_none();
        if is_over {
            slot.excuse = slot.excuse.filter(|excuse| excuse.stays());
        }
        let (start, addr) = (slot.starts, slot.addr.clone());
        let mut options = self.inner.plan.node_options(host, addr);
        if options.mode == Mode::Alone && !slot.bootstrap {
            options.mode = Mode::Join;
        }
        slot.etcd_flags.iter().for_each(|flags| flags.apply(host, &mut options));
        if !slot.has_set_clock {
            slot.clock_ms.store(millis(backup::clock_offset(self.inner.plan.seed, host, start)), Ordering::Relaxed);
        }
        options.wall_clock = WallClock::Since(self.inner.epoch, slot.clock_ms.clone());
        options.begins_with_backup = self.begins_with().is_some();
        options.rejoins_after_leave = slot.rejoins_after_leave;
        let joined = slot.retry_join.clone().unwrap_or_else(|| (0..count).collect());
        let gossip = self.inner.plan.gossip_options(host, &joined, slot.addr.clone());
        let (feed, surroundings) = gossip::feed();
        let gossip = gossip.map(|options| (options, feed));
        let tasks_seed = seed::derived(self.inner.plan.seed, &format!("node {host} start {start}"));
        let tasks = Tasks::new(tasks_seed, DiskTasks::Inline);
        let resolver = self.inner.net.resolver(tasks.clone());
        let environment = Environment {
            tasks: tasks.clone(),
            disk: slot.control.attach(slot.disk.clone()),
            peers: self.inner.net.of_node(host, tasks.clone(), resolver.clone()),
            resolver,
            surroundings: gossip.is_some().then_some(surroundings),
        };
        slot.state = State::Starting(tasks.clone());
        drop(hosts);
        self.inner.trace.note(format_args!("node {host} is starting (start number {start})"));
        let starting = tasks.spawn(async move {
            last_addresses::load(&*environment.disk, &options.data_dir, &environment.resolver).await;
            Node::start(environment, options).await
        });
        let cluster = self.clone();
        harness(async move {
            match starting.await {
                Ok(Ok(node)) => cluster.started(host, start, node, gossip),
                Ok(Err(error)) => cluster.failed(host, start, error.to_string()),
                // The node was killed or panicked during startup. The panic hook records panics, so there is nothing to
                // report here.
                Err(_) => {}
            }
        });
    }

    fn started(&self, host: usize, start: u64, node: Node, gossip: Option<(GossipOptions, GossipPublisher)>) {
        let mut hosts = self.hosts();
        let slot = &mut hosts[host];
        if slot.starts != start || !matches!(slot.state, State::Starting(_)) {
            return;
        }
        self.inner.trace.note(format_args!("node {host} is running with ID {}", node.node_id()));
        slot.node_id = Some(node.node_id());
        self.inner.observer.started(&node, host, &slot.disk, slot.excuse == Some(Excuse::OldDisk));
        self.inner.net.up(host, PeerService::new(node.clone()));
        if let Some(backup) = &self.inner.backup {
            backup.start(host, &node);
        }
        if let Some(disk) = self.begins_with() {
            node.tasks().spawn(revive::run(node.clone(), Arc::new(backup::target(node.tasks(), Arc::new(disk))), None));
        }
        let server = rpc::GrpcServer::new(node.clone());
        let advertised = HostPort { host: "redis".into(), port: REDIS_PORT + host as u16 };
        let (redis, service) = (
            Arc::new(server.redis(rpc::RedisOptions { advertised, ..Default::default() })),
            Service::new(server.into_service()),
        );
        let mut watchers = vec![
            harness(tap(self.clone(), node.clone())),
            harness(watch_failure(self.clone(), host, start, node.clone())),
            harness(watch_log(self.clone(), host, node.clone())),
        ];
        let uses_gossip = node.membership().etcd_mode().is_none();
        if let Some((options, feed)) = gossip.filter(|_| uses_gossip) {
            let peers = feed.peers();
            let transport = self.inner.net.gossip_of(host);
            let gossip =
                Gossip::start(node.tasks(), node.membership(), transport, node.resolver().clone(), options, feed);
            let gossip = gossip.expect("the gossip tags should fit the size limit");
            node.membership().follow_peers(
                peers,
                Policy { failed_grace: self.inner.plan.failed_grace, ..self.inner.plan.policy.clone() },
            );
            watchers.push(harness(watch_departure(self.clone(), host, node.clone(), Some(gossip))));
        } else if slot.etcd_flags.is_some() {
            watchers.push(harness(watch_departure(self.clone(), host, node.clone(), None)));
        }
        slot.state = State::On(Running { node, service, redis, watchers });
        drop(hosts);
        self.notify();
    }

    /// Simulates a process exit after a fatal error. Reports a violation unless an injected fault explains the error.
    fn failed(&self, host: usize, start: u64, why: String) {
        let excuse = {
            let mut hosts = self.hosts();
            let slot = &mut hosts[host];
            if slot.starts != start {
                return;
            }
            stop_tasks(&slot.state);
            slot.disk = left_behind(slot.disk.copy());
            slot.state = State::Ended(why.clone());
            slot.excuse
        };
        self.inner.net.down(host, false);
        self.inner.trace.count("ended by itself");
        match excuse {
            Some(excuse) => {
                self.inner.trace.note(format_args!("node {host} exited after an injected fault ({excuse:?}): {why}"))
            }
            None => self.inner.trace.violate(format_args!("node {host} exited unexpectedly: {why}")),
        }
        self.notify();
    }

    /// Kills the process on `host`, like `SIGKILL`. All of its writes survive, including unsynced ones.
    pub fn kill(&self, host: usize) {
        let mut hosts = self.hosts();
        let slot = &mut hosts[host];
        stop_tasks(&slot.state);
        slot.disk = left_behind(slot.disk.copy());
        slot.state = State::Off;
        drop(hosts);
        self.inner.trace.note(format_args!("node {host} is killed"));
        self.inner.net.down(host, false);
        self.notify();
    }

    /// Stops all nodes at the end of a run. This breaks the reference cycle between the nodes and the network, which
    /// would otherwise leak memory.
    pub fn end(&self) {
        for (host, slot) in self.hosts().iter_mut().enumerate() {
            stop_tasks(&slot.state);
            slot.state = State::Off;
            self.inner.net.down(host, false);
        }
    }

    /// Kills the process on `host` and prevents it from ever restarting.
    pub fn abandon(&self, host: usize) {
        self.hosts()[host].is_gone = true;
        self.kill(host);
    }

    /// Returns `true` if `host` is permanently shut down.
    pub fn is_gone(&self, host: usize) -> bool {
        self.hosts()[host].is_gone
    }

    /// Makes the node on `host` leave the cluster through the admin API, unless it is the last member.
    /// The node exits once it has left.
    pub async fn leave(&self, host: usize) -> Result<(), Status> {
        let running = self.running(host).ok_or_else(|| Status::unavailable("down"))?;
        let mut operator = running.operator();
        let request = with_timeout(LeaveRequest { member: String::new(), keep_cluster: true });
        let leaving = running.node.tasks().spawn(async move { operator.leave(request).await.map(drop) });
        leaving.await.map_err(|_| Status::unavailable("the node died"))?
    }

    /// Simulates a power failure on `host`. Each unsynced sector and directory entry is randomly kept or lost.
    pub fn cut_power(&self, host: usize) {
        let mut rng = seed::generator(self.rng().random(), "power");
        let kept = [0.0, 0.5, 0.9, 1.0][rng.random_range(0..4)];
        let mut hosts = self.hosts();
        let slot = &mut hosts[host];
        stop_tasks(&slot.state);
        slot.disk = left_behind(slot.disk.crash(|_| rng.random_bool(kept)));
        slot.state = State::Off;
        drop(hosts);
        self.inner.trace.note(format_args!("host {host} lost power; fraction of unsynced data kept: {kept}"));
        self.inner.net.down(host, rng.random_bool(0.5));
        self.notify();
    }

    /// Shuts down the node on `host` gracefully, like `SIGTERM`, and waits for it to exit.
    pub async fn stop(&self, host: usize) {
        let Some(running) = self.running(host) else { return };
        self.inner.trace.note(format_args!("node {host} is shutting down"));
        let start = self.hosts()[host].starts;
        let deadline = Instant::now() + SHUTDOWN_GRACE;
        let node = running.node.clone();
        let stopping = running.node.tasks().spawn(async move {
            node.hand_over(SHUTDOWN_GRACE / 3).await;
        });
        drop(timeout_at(deadline, stopping).await);
        // Stop monitoring the node, so that the shutdown of Raft and the log isn't reported as a failure.
        running.watchers.iter().for_each(AbortHandle::abort);
        // Call `shutdown` from outside the node's own tasks, because it aborts all of them.
        drop(timeout_at(deadline, running.node.shutdown_for_restart(deadline)).await);
        let mut hosts = self.hosts();
        let slot = &mut hosts[host];
        if slot.starts != start || !matches!(slot.state, State::On(_)) {
            return;
        }
        stop_tasks(&slot.state);
        slot.disk = left_behind(slot.disk.copy());
        slot.state = State::Off;
        drop(hosts);
        self.inner.trace.note(format_args!("node {host} has stopped"));
        self.inner.net.down(host, false);
        self.notify();
    }

    /// Pauses the process on `host`, like `SIGSTOP`.
    pub fn pause(&self, host: usize) {
        if let State::On(Running { node, .. }) = &self.hosts()[host].state {
            node.tasks().pause();
        }
        self.inner.trace.note(format_args!("node {host} is paused"));
    }

    /// Sets the wall clock of `host` to the Unix time `time`. The clock keeps running from there, even across restarts.
    pub fn set_wall_clock(&self, host: usize, time: Duration) {
        let slot = &mut self.hosts()[host];
        slot.clock_ms.store(millis(time.saturating_sub(self.inner.epoch.elapsed())), Ordering::Relaxed);
        slot.has_set_clock = true;
    }

    /// Returns whether the process on `host` is paused.
    pub fn is_paused(&self, host: usize) -> bool {
        self.running(host).is_some_and(|running| running.node.tasks().is_paused())
    }

    /// Resumes the paused process on `host`, like `SIGCONT`.
    pub fn resume(&self, host: usize) {
        match &self.hosts()[host].state {
            State::On(Running { node, .. }) => node.tasks().resume(),
            State::Starting(tasks) => tasks.resume(),
            State::Off | State::Ended(_) => {}
        }
        self.inner.trace.note(format_args!("node {host} is resumed"));
    }

    /// Blocks all traffic between `host` and the other hosts until the network is healed.
    pub fn isolate(&self, host: usize) {
        for other in (0..self.len()).filter(|other| *other != host) {
            self.inner.net.cut(host, other);
            self.inner.net.cut(other, host);
        }
    }

    /// Gives a stopped host an empty disk. The next node to start on the host gets a new identity.
    pub fn replace_disk(&self, host: usize) {
        let mut hosts = self.hosts();
        let count = hosts.len();
        let slot = &mut hosts[host];
        assert!(matches!(slot.state, State::Off | State::Ended(_)), "cannot replace the disk of a running node");
        slot.disk = SimDisk::default();
        slot.control.restore();
        slot.state = State::Off;
        slot.excuse = None;
        slot.bootstrap = false;
        slot.node_id = None;
        // If the node uses etcd's flags, switch to the flags that `etcdctl member add` prints for a new member.
        slot.etcd_flags = slot.etcd_flags.take().map(|_| EtcdFlags { is_existing: true, ..EtcdFlags::new(0..count) });
        drop(hosts);
        self.inner.trace.note(format_args!("host {host} gets an empty disk"));
    }

    /// Sets the hosts that the node on `host` has in `retry-join` from its next start on.
    pub fn set_retry_join(&self, host: usize, hosts: &[usize]) {
        self.hosts()[host].retry_join = Some(hosts.to_vec());
    }

    /// Gives the node on `host` the setting `rejoin-after-leave` from its next start on.
    pub fn set_rejoin_after_leave(&self, host: usize) {
        self.hosts()[host].rejoins_after_leave = true;
    }

    /// Gives a stopped host an empty disk, but leaves its settings as they are. The first host then bootstraps again.
    pub fn wipe(&self, host: usize) {
        self.replace_disk(host);
        self.hosts()[host].bootstrap = host == 0;
    }

    /// Sets the etcd flags that the node on `host` uses at its next start.
    pub fn set_etcd_flags(&self, host: usize, flags: EtcdFlags) {
        self.hosts()[host].etcd_flags = Some(flags);
    }

    /// Replaces the disk of a stopped host with `disk`.
    pub fn set_disk(&self, host: usize, disk: SimDisk) {
        let mut hosts = self.hosts();
        hosts[host].disk = disk;
    }

    /// Adds the node on `host` to the cluster, starting it if necessary. Retries until the deadline and returns whether
    /// the node joined.
    pub async fn join(&self, host: usize, deadline: Instant) -> bool {
        if self.hosts()[host].etcd_flags.is_some() {
            let step = || async {
                self.start(host);
                self.add_by_etcd(host).await?;
                let is_voter = self.follows(host, Instant::now() + CHANGE_TIMEOUT).await;
                if is_voter { Ok(()) } else { Err(Status::unavailable("the node does not vote yet")) }
            };
            return self.until(deadline, step).await;
        }
        if self.inner.plan.discovery.has_gossip() {
            return self.follows(host, deadline).await;
        }
        let has_joined = self
            .until(deadline, || async {
                self.start(host);
                let request = AddMemberRequest { rpc_addr: self.hosts()[host].addr.clone(), learner: false };
                let add = |service| async move { ClusterClient::new(service).add_member(with_timeout(request)).await };
                let added = self.call_member(add).await?.into_inner().member.unwrap_or_default();
                match self.node_id(host).is_none_or(|node_id| node_id == added.node_id) {
                    true => Ok(()),
                    false => Err(Status::unavailable(format!("the name led to {}", added.name))),
                }
            })
            .await;
        if let (true, Some(node_id)) = (has_joined, self.node_id(host)) {
            self.inner.observer.membership_changed(node_id, true).await;
        }
        has_joined
    }

    /// Waits for the node on `host` to join and become a voter. Returns `false` on timeout.
    async fn follows(&self, host: usize, deadline: Instant) -> bool {
        let is_voter = || {
            let voters = self.inner.observer.voters();
            voters.len() == 1 && self.node_id(host).is_some_and(|node_id| voters[0].contains(&node_id))
        };
        while !is_voter() {
            if Instant::now() > deadline {
                return false;
            }
            self.start(host);
            sleep(POLL).await;
        }
        true
    }

    /// Removes a member through the admin API, retrying until the deadline.
    ///
    /// Does nothing if the nodes discover each other through gossip. Such a cluster removes the old member
    /// automatically when its replacement joins.
    pub async fn remove(&self, node_id: NodeId, deadline: Instant) -> bool {
        if self.inner.plan.discovery.has_gossip() {
            return true;
        }
        let is_removed = self
            .until(deadline, || async {
                let removed = if self.inner.plan.discovery != Discovery::Operator {
                    self.remove_by_etcd(node_id).await
                } else {
                    self.change(|mut operator| {
                        let request = RemoveMemberRequest { member: node_id.to_string(), force: false };
                        async move { operator.remove_member(with_timeout(request)).await.map(drop) }
                    })
                    .await
                };
                match removed {
                    // Treat `NotFound` as success, because an earlier attempt may have removed the member and lost its
                    // response.
                    Err(status) if status.code() == tonic::Code::NotFound => Ok(()),
                    other => other,
                }
            })
            .await;
        if is_removed {
            self.inner.observer.membership_changed(node_id, false).await;
        }
        is_removed
    }

    /// Promotes a learner to voter. Has no effect if the node is already a voter.
    pub async fn promote(&self, node_id: NodeId) -> Result<(), Status> {
        self.change(|mut operator| {
            let request = PromoteMemberRequest { member: node_id.to_string() };
            async move { operator.promote_member(with_timeout(request)).await.map(drop) }
        })
        .await
    }

    /// Transfers leadership to the most up-to-date voter.
    pub async fn transfer(&self) -> Result<(), Status> {
        self.change(|mut operator| async move {
            operator.transfer_leader(with_timeout(TransferLeaderRequest { member: String::new() })).await.map(drop)
        })
        .await
    }

    /// Sets the rule of a prefix.
    pub async fn set_prefix(&self, rule: &SetPrefixRequest) -> Result<(), Status> {
        self.change(|mut operator| {
            let request = with_timeout(rule.clone());
            async move { operator.set_prefix(request).await.map(drop) }
        })
        .await
    }

    /// Sends an admin request to a randomly chosen running member.
    async fn change<F, R>(&self, call: F) -> Result<(), Status>
    where
        F: Fn(ClusterClient<Service>) -> R,
        R: Future<Output = Result<(), Status>> + Send + 'static,
    {
        self.call_member(|service| call(ClusterClient::new(service))).await
    }

    /// Runs `call` on the services of a randomly chosen running member.
    pub(crate) async fn call_member<T, R>(&self, call: impl FnOnce(Service) -> R) -> Result<T, Status>
    where
        T: Send + 'static,
        R: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let running: Vec<_> =
            self.all_running().into_iter().filter(|(_, running)| !running.node.raft().members().is_empty()).collect();
        if running.is_empty() {
            return Err(Status::unavailable("no cluster member is running"));
        }
        let (_, running) = &running[self.rng().random_range(0..running.len())];
        let calling = running.node.tasks().spawn(call(running.service.clone()));
        match timeout(2 * CHANGE_TIMEOUT, calling).await {
            Ok(Ok(answer)) => {
                let outcome = answer.as_ref().map_or_else(|status| format!("{:?}", status.code()), |_| "Ok".into());
                self.inner.trace.count(format!("admin.{outcome}"));
                answer
            }
            Ok(Err(_)) => Err(Status::unavailable("the node died")),
            Err(_) => Err(Status::deadline_exceeded("no answer")),
        }
    }

    async fn until<F>(&self, deadline: Instant, attempt: impl Fn() -> F) -> bool
    where
        F: Future<Output = Result<(), Status>>,
    {
        loop {
            match attempt().await {
                Ok(()) => return true,
                Err(status) => self.inner.trace.note(format_args!("membership change failed: {}", status.message())),
            }
            if Instant::now() > deadline {
                return false;
            }
            sleep(POLL).await;
        }
    }

    /// Starts all nodes and waits until they have formed a cluster.
    pub async fn form(&self) {
        let hosts = self.len();
        (0..hosts).for_each(|host| self.start(host));
        let deadline = Instant::now() + Duration::from_secs(60);
        for host in 0..hosts {
            while self.running(host).is_none() {
                sleep(POLL).await;
            }
            if host > 0 && !self.join(host, deadline).await {
                return self.inner.trace.violate(format_args!("node {host} could not join"));
            }
        }
        self.inner.is_formed.store(true, Ordering::Relaxed);
    }

    /// Returns `true` once all nodes have joined the cluster. Disks must not be damaged before then, because one node
    /// may hold the only copy of some data.
    pub fn is_formed(&self) -> bool {
        self.inner.is_formed.load(Ordering::Relaxed)
    }

    /// Polls `is_reached` until it returns `true`. Returns `false` if the deadline passes first.
    pub async fn wait(&self, deadline: Instant, is_reached: impl Fn() -> bool) -> bool {
        while !is_reached() {
            if Instant::now() > deadline {
                return false;
            }
            sleep(POLL).await;
        }
        true
    }

    /// Fetches the status of the node on `host` through the admin API.
    pub async fn status(&self, host: usize) -> Result<mokv_proto::cluster::StatusResponse, Status> {
        let running = self.running(host).ok_or_else(|| Status::unavailable("down"))?;
        let mut operator = running.operator();
        let asking = running.node.tasks().spawn(async move { operator.status(StatusRequest {}).await });
        asking.await.map_err(|_| Status::unavailable("the node died"))?.map(tonic::Response::into_inner)
    }

    fn notify(&self) {
        self.inner.changed.send_modify(|changes| *changes += 1);
    }

    fn hosts(&self) -> MutexGuard<'_, Vec<Host>> {
        self.inner.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn rng(&self) -> MutexGuard<'_, SmallRng> {
        self.inner.rng.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CHANGE_TIMEOUT);
    request
}

fn stop_tasks(state: &State) {
    match state {
        State::Starting(tasks) => tasks.abort(),
        State::On(running) => {
            running.node.tasks().abort();
            running.watchers.iter().for_each(AbortHandle::abort);
        }
        State::Off | State::Ended(_) => {}
    }
}

/// Reports the log entries that a node applies to the invariant checker.
async fn tap(cluster: Cluster, node: Node) {
    let mut progress = node.store().progress();
    let mut seen = 0;
    loop {
        progress.borrow_and_update();
        // A clock that drifts by more than 10% voids the lease's guarantee.
        if cluster.plan().lease_clock_rates.iter().all(|rate| (0.9..=1.1).contains(rate)) {
            cluster.observer().compare_marks(&node, cluster.all_running().iter().map(|(_, running)| &running.node));
        }
        cluster.observer().applied(&node, &mut seen).await;
        if progress.changed().await.is_err() {
            return;
        }
    }
}

/// Waits for a node to hit a fatal error, then simulates its process exiting.
async fn watch_failure(cluster: Cluster, host: usize, start: u64, node: Node) {
    let why = node.failed().await;
    cluster.failed(host, start, why);
}

/// Waits for a node to leave the cluster, then simulates its process exiting.
async fn watch_departure(cluster: Cluster, host: usize, node: Node, gossip: Option<Gossip>) {
    node.membership().left().await;
    cluster.trace().note(format_args!("node {host} has left"));
    if let Some(gossip) = gossip {
        drop(timeout(SHUTDOWN_GRACE, gossip.leave()).await);
    }
    cluster.abandon(host);
}

/// Resolves an address by parsing it, since simulated gossip addresses are always IP literals.
/// Reports a violation if a node keeps running after its log has failed.
async fn watch_log(cluster: Cluster, host: usize, node: Node) {
    let mut status = node.log().status();
    let Some(why) = status.wait_for(|now| now.failure.is_some()).await.ok().and_then(|now| now.failure.clone()) else {
        return;
    };
    sleep(FAILURE_NOTICED_MAX).await;
    cluster.trace().violate(format_args!("node {host} kept running after its log failed: {why}"));
}

thread_local! {
    static PANIC: std::cell::RefCell<Option<String>> = const { std::cell::RefCell::new(None) };
}

/// Installs a panic hook that records the first panic on each thread. Call this only once.
pub fn note_panics() {
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        PANIC.with_borrow_mut(|first| {
            first.get_or_insert_with(|| info.to_string());
        });
        before(info);
    }));
}

/// Returns and clears the first panic message recorded on the current thread.
pub fn take_panic() -> Option<String> {
    PANIC.take()
}
