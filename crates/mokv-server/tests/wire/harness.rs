//! Test harness that runs a cluster on simulated `turmoil` hosts.
//!
//! Each test scenario runs on a separate client host. It can partition the network directly with `turmoil::partition`.
//! Other faults, such as crashes and latency changes, are queued for the simulation loop to apply.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Once};
use std::time::{Duration, UNIX_EPOCH};

use mokv_api as rpc;
use mokv_api::peer::GrpcNetwork;
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::{DiskTasks, Tasks, WallClock};
use mokv_client::Client;
use mokv_cluster::bootstrap::GossipView;
use mokv_cluster::bootstrap::core::Mode;
use mokv_cluster::discovery::{GossipPeer, Namesake, PeerState, PeerTags, Peers};
use mokv_net::Resolver;
use mokv_node::status::NodeStatus;
use mokv_node::{Environment, Node, NodeOptions};
use mokv_raft::RaftOptions;
use mokv_raft::identity::incarnation::{IncarnationHistory, Starts};
use mokv_raft::log::LogOptions;
use mokv_raft::peer::Caller;
use mokv_raft::replication::network::NetworkOptions;
use mokv_raft::types::NodeId;
use mokv_server::server::ExitReason;
use mokv_store::Store;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep};
use turmoil::Sim;

use crate::sockets::{self, Port};

/// Name of the simulated host that runs the test scenario and its clients.
pub(crate) const CLIENTS: &str = "clients";

/// Polling interval when waiting for a condition.
const POLL: Duration = Duration::from_millis(10);

/// Default timeout when waiting for a condition. Tests of timing guarantees use tighter limits.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// Maximum duration of one run, in simulated time.
const RUN_MAX: Duration = Duration::from_secs(180);

/// Default number of seeds per test. Override it with `MOKV_WIRE_SEEDS`.
const SEEDS: u64 = 2;

/// Timeout for append requests, matching the default in production.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_millis(2800);

const PORT: u16 = 8400;

/// Configuration of a simulation.
pub(crate) struct Setup {
    /// Number of nodes. By default, the first node bootstraps the cluster.
    pub(crate) nodes: usize,
    /// Whether to join all nodes into one cluster before the scenario starts.
    pub(crate) form: bool,
    /// Whether to enable mock gossip, which the scenario controls through [`World::gossip`].
    pub(crate) gossip: bool,
    pub(crate) options: fn(&mut NodeOptions),
    /// Customizes the simulated network.
    pub(crate) network: fn(&mut turmoil::Builder),
    /// Creates a node's connections to the other nodes.
    pub(crate) peers: fn() -> GrpcNetwork,
}

impl Default for Setup {
    fn default() -> Self {
        let peers = || GrpcNetwork::over(sockets::Connector);
        Self { nodes: 3, form: true, gossip: false, options: |_| {}, network: |_| {}, peers }
    }
}

impl Setup {
    /// Runs `scenario` once for each configured seed.
    pub(crate) fn run<F>(self, scenario: impl Fn(World) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        for seed in seeds() {
            self.run_seed(seed, &scenario);
        }
    }

    /// Runs `scenario` with the given seed and returns its result.
    pub(crate) fn run_seed<F, T: 'static>(&self, seed: u64, scenario: impl FnOnce(World) -> F) -> T
    where
        F: Future<Output = T> + 'static,
    {
        name_on_panic(seed);
        let mut network = turmoil::Builder::new();
        network
            .rng_seed(seed)
            .enable_random_order()
            .epoch(UNIX_EPOCH)
            .simulation_duration(RUN_MAX)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(5))
            .tcp_capacity(256);
        (self.network)(&mut network);
        let mut sim = network.build();
        let world = World::new(seed, self);
        for host in &world.inner.hosts {
            let host = host.clone();
            sim.host(host.options.name.clone(), move || host.clone().run());
        }
        let (form, result) = (self.form, Rc::new(RefCell::new(None)));
        let (told, playing) = (result.clone(), scenario(world.clone()));
        let beginning = world.clone();
        sim.client(CLIENTS, async move {
            if form {
                beginning.form().await;
            }
            *told.borrow_mut() = Some(playing.await);
            Ok(())
        });
        while !sim.step().expect("the run goes on") {
            world.carry_out(&mut sim);
        }
        result.take().expect("the scenario has ended")
    }
}

/// Returns the seeds to run, as selected by `MOKV_WIRE_SEED` or `MOKV_WIRE_SEEDS`.
fn seeds() -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    match number("MOKV_WIRE_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("MOKV_WIRE_SEEDS").unwrap_or(SEEDS),
    }
}

thread_local! {
    /// Seed of the simulation running on this thread.
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Installs a panic hook that prints the seed, so that a failure can be reproduced. A hook is needed because unwinding
/// through the simulation may abort the process.
fn name_on_panic(seed: u64) {
    static HOOK: Once = Once::new();
    SEED.set(Some(seed));
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if let Some(seed) = SEED.take() {
                eprintln!("failed with MOKV_WIRE_SEED={seed}");
            }
            report(panic);
        }));
    });
}

/// Handle through which a scenario inspects and controls the simulation. Cheap to clone.
#[derive(Clone)]
pub(crate) struct World {
    inner: Rc<Inner>,
}

struct Inner {
    seed: u64,
    rng: RefCell<SmallRng>,
    hosts: Vec<Rc<Host>>,
    orders: RefCell<VecDeque<(Order, oneshot::Sender<()>)>>,
}

/// An action that the simulation loop performs on behalf of the scenario.
enum Order {
    Crash(usize),
    Start(usize),
    Latency(usize, usize, Duration),
    LossRate(f64),
}

/// A simulated host that runs one node. Its disk persists across restarts.
struct Host {
    seed: u64,
    options: NodeOptions,
    peers: fn() -> GrpcNetwork,
    disk: RefCell<SimDisk>,
    running: RefCell<Option<Node>>,
    /// Number of times the node has been started.
    starts: RefCell<u64>,
    closing: Notify,
    gossip: Option<Gossip>,
}

/// Channels that feed mock gossip state to a node.
#[derive(Default)]
struct Gossip {
    peers: watch::Sender<Arc<Peers>>,
    has_joined: watch::Sender<bool>,
    namesake: watch::Sender<Option<Namesake>>,
}

impl Host {
    /// The host's entry point. Runs the node and restarts it whenever its cluster dissolves.
    async fn run(self: Rc<Self>) -> turmoil::Result {
        while self.run_node().await? == ExitReason::Dissolved {}
        Ok(())
    }

    async fn run_node(&self) -> Result<ExitReason, Box<dyn std::error::Error>> {
        let start = self.starts.replace_with(|starts| *starts + 1);
        let tasks = Tasks::new(self.seed ^ (start << 32), DiskTasks::Inline);
        let disk = self.disk.borrow().clone();
        let peers = Arc::new((self.peers)());
        // The simulated sockets resolve their own names.
        let resolver = Resolver::new(|host, reply| reply.send(Ok(vec![(turmoil::lookup(host), 0).into()])));
        let environment = Environment {
            tasks: tasks.clone(),
            disk: Arc::new(disk),
            peers,
            resolver,
            surroundings: self.surroundings(),
        };
        let serving = async {
            let node = Node::start(environment, self.options.clone()).await?;
            let server = rpc::GrpcServer::new(node.clone()).with_peers();
            self.running.replace(Some(node.clone()));
            let port = Port::open(PORT).await?;
            let mut leadership = node.raft().leadership();
            tokio::select! {
                biased;
                failed = leadership.wait_for(|now| now.failure.is_some()) => Err(failed?.failure.clone().unwrap_or_default().into()),
                () = node.must_dissolve() => {
                    self.running.replace(None);
                    node.dissolve().await?;
                    node.shutdown().await;
                    Ok(ExitReason::Dissolved)
                }
                () = server.serve_on(port, self.closing.notified()) => Ok(ExitReason::Stopped),
            }
        };
        tasks.scope(serving).await
    }

    fn surroundings(&self) -> Option<GossipView> {
        let Gossip { peers, has_joined, namesake } = self.gossip.as_ref()?;
        let (peers, has_joined, namesake) = (peers.subscribe(), has_joined.subscribe(), namesake.subscribe());
        let (reached, claimant) = (watch::Sender::default().subscribe(), watch::Sender::default());
        Some(GossipView { peers, has_joined, namesake, reached, claimant })
    }

    /// Returns the gossip entry for this host's node, or `None` if the node is not running.
    fn peer(&self) -> Option<GossipPeer> {
        let node = self.running.borrow().clone()?;
        let identity = node.data_dir().identity();
        let tags = PeerTags {
            node_id: identity.node_id,
            cluster_id: identity.cluster_id,
            rpc_addr: self.options.rpc_addr.clone(),
            version: "1".into(),
            has_keys: false,
            role: Default::default(),
        };
        Some(GossipPeer {
            name: self.options.name.clone(),
            gossip_addr: SocketAddr::from(([127, 0, 0, 1], 8401)),
            state: PeerState::Alive,
            since: Instant::now(),
            tags: Some(tags),
        })
    }
}

impl World {
    fn new(seed: u64, setup: &Setup) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let host = |index: usize| {
            let mut options = NodeOptions {
                mode: if index == 0 { Mode::Alone } else { Mode::Join },
                raft: RaftOptions {
                    network: NetworkOptions { append_timeout: APPEND_TIMEOUT, ..NetworkOptions::default() },
                    ..RaftOptions::default()
                },
                // Use small segments, because the simulated disk is held in memory.
                log: LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() },
                // The state includes the time of day, so the real clock would make runs of one seed differ.
                wall_clock: WallClock::Fixed(Duration::from_secs(1_800_000_000)),
                ..NodeOptions::new(name(index), address(index), "/data")
            };
            (setup.options)(&mut options);
            let seed = rng.random();
            Rc::new(Host {
                seed,
                options,
                peers: setup.peers,
                disk: RefCell::default(),
                running: RefCell::default(),
                starts: RefCell::default(),
                closing: Notify::new(),
                gossip: setup.gossip.then(Gossip::default),
            })
        };
        let hosts = (0..setup.nodes).map(host).collect();
        let inner = Inner { seed, rng: RefCell::new(rng), hosts, orders: RefCell::default() };
        Self { inner: Rc::new(inner) }
    }

    /// Joins all nodes into one cluster and waits for a leader.
    pub(crate) async fn form(&self) {
        let all_run = || (0..self.inner.hosts.len()).all(|index| self.running(index).is_some());
        self.until("all run", PATIENCE, all_run).await;
        for index in 1..self.inner.hosts.len() {
            self.join(index).await;
        }
        self.leader().await;
    }

    /// Exchanges gossip state among the given nodes. Any other peers that they know are marked as failed.
    pub(crate) fn gossip(&self, among: impl IntoIterator<Item = usize>) {
        let hosts: Vec<&Rc<Host>> = among.into_iter().map(|index| &self.inner.hosts[index]).collect();
        let seen: Peers = hosts.iter().filter_map(|host| Some((host.options.name.clone(), host.peer()?))).collect();
        for Gossip { peers, has_joined, .. } in hosts.iter().filter_map(|host| host.gossip.as_ref()) {
            let mut now = seen.clone();
            for (name, peer) in peers.borrow().iter() {
                now.entry(name.clone()).or_insert_with(|| GossipPeer { state: PeerState::Failed, ..peer.clone() });
            }
            peers.send_replace(Arc::new(now));
            has_joined.send_replace(hosts.len() > 1);
        }
    }

    /// Clears a node's gossip state, as if it had never seen any peers.
    pub(crate) fn forget_gossip(&self, index: usize) {
        if let Some(gossip) = &self.inner.hosts[index].gossip {
            gossip.peers.send_replace(Arc::default());
            gossip.has_joined.send_replace(false);
        }
    }

    /// Returns `true` if any node, running or crashed, has a cluster ID on disk.
    pub(crate) fn has_cluster_on_disk(&self) -> bool {
        let has_cluster = |host: &Rc<Host>| {
            let disk = host.disk.borrow();
            let file = host.options.data_dir.join("identity");
            disk.paths().contains(&file) && String::from_utf8_lossy(&disk.content(&file)).contains("\ncluster-id")
        };
        self.inner.hosts.iter().any(has_cluster)
    }

    /// Repeatedly exchanges gossip among the given nodes until `holds` returns `true`. Returns the elapsed time.
    pub(crate) async fn gossip_until(
        &self,
        what: &str,
        within: Duration,
        among: &[usize],
        holds: impl Fn() -> bool,
    ) -> Duration {
        self.until(what, within, || {
            self.gossip(among.iter().copied());
            holds()
        })
        .await
    }

    /// Adds node `index` to the cluster as a voter.
    pub(crate) async fn join(&self, index: usize) {
        self.join_as(index, false).await;
    }

    /// Adds node `index` to the cluster as a voter or learner, retrying until the request succeeds.
    pub(crate) async fn join_as(&self, index: usize, learner: bool) {
        let client = self.client();
        let deadline = Instant::now() + PATIENCE;
        while let Err(error) = client.add_member(&address(index), learner).await {
            assert!(Instant::now() < deadline, "{} does not join: {error}", name(index));
            sleep(POLL).await;
        }
    }

    /// Executes the simulation actions that the scenario has queued.
    fn carry_out(&self, sim: &mut Sim<'_>) {
        let orders = std::mem::take(&mut *self.inner.orders.borrow_mut());
        for (order, done) in orders {
            match order {
                Order::Crash(index) => {
                    let host = &self.inner.hosts[index];
                    sim.crash(name(index));
                    host.running.replace(None);
                    let left = host.disk.borrow().crash(|_| self.inner.rng.borrow_mut().random());
                    host.disk.replace(left);
                }
                Order::Start(index) => sim.bounce(name(index)),
                Order::Latency(a, b, latency) => sim.set_link_latency(name(a), name(b), latency),
                Order::LossRate(rate) => sim.set_fail_rate(rate),
            }
            done.send(()).expect("the scenario waits for it");
        }
    }

    async fn order(&self, order: Order) {
        let (done, carried_out) = oneshot::channel();
        self.inner.orders.borrow_mut().push_back((order, done));
        carried_out.await.expect("the simulation goes on");
    }

    /// Crashes a host. Its connections are reset and a random subset of its unsynced writes is lost.
    pub(crate) async fn crash(&self, index: usize) {
        self.order(Order::Crash(index)).await;
    }

    /// Restarts a crashed host with its existing disk.
    pub(crate) async fn start(&self, index: usize) {
        self.order(Order::Start(index)).await;
    }

    /// Closes a host's port and drains its connections, as a stopping node does.
    pub(crate) fn close_port(&self, index: usize) {
        self.inner.hosts[index].closing.notify_one();
    }

    /// Replaces a crashed host's disk with an empty one.
    pub(crate) fn wipe(&self, index: usize) {
        self.inner.hosts[index].disk.take();
    }

    /// Sets the one-way latency between nodes `a` and `b`.
    pub(crate) async fn set_latency(&self, a: usize, b: usize, latency: Duration) {
        self.order(Order::Latency(a, b, latency)).await;
    }

    /// Sets the probability that sending a message temporarily breaks its link.
    pub(crate) async fn set_loss_rate(&self, rate: f64) {
        self.order(Order::LossRate(rate)).await;
    }

    /// Heals all partitions and delivers any held messages.
    pub(crate) fn mend(&self) {
        let hosts: Vec<String> = (0..self.inner.hosts.len()).map(name).chain([CLIENTS.to_owned()]).collect();
        for (at, host) in hosts.iter().enumerate() {
            hosts[at + 1..].iter().for_each(|other| turmoil::release(host.as_str(), other.as_str()));
        }
    }

    /// Returns a random number in `range` from the scenario's seeded generator.
    pub(crate) fn random(&self, range: std::ops::Range<u64>) -> u64 {
        self.inner.rng.borrow_mut().random_range(range)
    }

    /// Returns the simulated disk of node `index`.
    pub(crate) fn disk(&self, index: usize) -> SimDisk {
        self.inner.hosts[index].disk.borrow().clone()
    }

    /// Returns node `index`, or `None` if it is not running.
    pub(crate) fn running(&self, index: usize) -> Option<Node> {
        self.inner.hosts[index].running.borrow().clone()
    }

    /// Returns node `index`. Panics if it is not running.
    pub(crate) fn node(&self, index: usize) -> Node {
        self.running(index).expect("the node runs")
    }

    pub(crate) fn status(&self, index: usize) -> NodeStatus {
        self.node(index).status()
    }

    /// Returns the status of every running node.
    pub(crate) fn statuses(&self) -> Vec<NodeStatus> {
        (0..self.inner.hosts.len()).filter_map(|index| Some(self.running(index)?.status())).collect()
    }

    /// Returns a client with all nodes as endpoints. The client retries writes whose responses are lost.
    pub(crate) fn client(&self) -> Client {
        self.client_of(0..self.inner.hosts.len())
    }

    /// Returns a client that only connects to the given nodes.
    pub(crate) fn client_of(&self, nodes: impl IntoIterator<Item = usize>) -> Client {
        let endpoints: Vec<String> = nodes.into_iter().map(address).collect();
        Client::connect_over(&format!("{}?routing=single", endpoints.join(",")), sockets::connect, self.inner.seed)
            .expect("endpoints")
    }

    /// Returns an RPC identity that poses as cluster member `node_id`.
    pub(crate) fn impostor(&self, node_id: NodeId) -> Caller {
        let (_, cluster_id) = watch::channel(self.status(0).cluster_id);
        let own = IncarnationHistory::default();
        Caller {
            node_id,
            cluster_id,
            starts: Starts::new(node_id, own, Store::new()),
            older_members: Default::default(),
        }
    }

    /// Waits until `holds` returns `true` and returns the elapsed time. Panics if the `within` timeout expires.
    pub(crate) async fn until(&self, what: &str, within: Duration, mut holds: impl FnMut() -> bool) -> Duration {
        let began = Instant::now();
        while !holds() {
            assert!(began.elapsed() < within, "timed out after {within:?} waiting for: {what}\n{:#?}", self.outline());
            sleep(POLL).await;
        }
        began.elapsed()
    }

    /// Returns a one-line summary of each running node, for failure messages.
    fn outline(&self) -> Vec<String> {
        let line = |status: NodeStatus| {
            format!(
                "{} ({}): {}, term {}, leader {:?}, log {}, committed {}, applied {}, snapshot {}",
                status.name,
                status.node_id,
                status.state,
                status.term,
                status.leader_id,
                status.last_log_index,
                status.committed_index,
                status.applied_index,
                status.snapshot_index,
            )
        };
        self.statuses().into_iter().map(line).collect()
    }

    /// Waits until all running nodes agree on a leader, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        self.until("one leads", PATIENCE, || self.leads().is_some()).await;
        self.leads().expect("just seen")
    }

    /// Returns the leader's index if all running nodes agree on the leader.
    pub(crate) fn leads(&self) -> Option<usize> {
        let leading = |index: &usize| self.running(*index).is_some_and(|node| node.status().state == "leader");
        let leader = (0..self.inner.hosts.len()).find(leading)?;
        let id = Some(self.status(leader).node_id);
        self.statuses().iter().all(|status| status.leader_id == id).then_some(leader)
    }

    /// Waits for a leader and returns the indexes of the other running nodes.
    pub(crate) async fn followers(&self) -> Vec<usize> {
        let leader = self.leader().await;
        (0..self.inner.hosts.len()).filter(|index| *index != leader && self.running(*index).is_some()).collect()
    }

    /// Waits until all running nodes have applied the whole log, then asserts that their states match.
    pub(crate) async fn settle(&self, within: Duration) -> NodeStatus {
        let settled = || {
            let statuses = self.statuses();
            let last = statuses.iter().map(|status| status.last_log_index).max();
            self.leads().is_some() && statuses.iter().all(|status| Some(status.applied_index) == last)
        };
        self.until("all have applied everything", within, settled).await;
        let statuses = self.statuses();
        for status in &statuses {
            assert_eq!(status.state_hash, statuses[0].state_hash, "{} and {} differ", status.name, statuses[0].name);
        }
        statuses.into_iter().next().expect("a node")
    }
}

/// Returns the name of node `index`, which is also its host name.
pub(crate) fn name(index: usize) -> String {
    format!("node-{index}")
}

/// Returns the RPC address of node `index`.
pub(crate) fn address(index: usize) -> String {
    format!("{}:{PORT}", name(index))
}
