//! Test harness that runs a cluster in one process and provides helpers for waiting on conditions.

pub(crate) mod messages;
pub(crate) mod single;

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mokv_api as rpc;
use mokv_base::environment::disk::{Disk, OsDisk};
use mokv_cluster::bootstrap::core::Mode;
use mokv_net::Connector;
use mokv_node::NodeOptions;
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::api::{Consistency, GetRequest, GetResponse, ListRequest, RequestId, SetRequest, SetResponse};
use mokv_proto::cluster::cluster_client::ClusterClient;
use mokv_proto::cluster::{AddMemberRequest, StatusRequest, StatusResponse};
use mokv_raft::RaftOptions;
use mokv_server::server::{Listeners, RunError, Server};
use mokv_tls::{ClientTls, Fallback, ServerTls};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// Timeout for waiting on a test condition. It is generous so that tests pass on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// Grace period for a node to shut down.
pub(crate) const GRACE: Duration = Duration::from_secs(30);

/// A test cluster whose nodes can be stopped and restarted.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<TestNode>,
    options: fn(&mut NodeOptions),
    /// TLS configuration shared by all nodes, or `None` for plaintext.
    tls: Option<Arc<ServerTls>>,
    dir: TempDir,
}

/// A node in a test cluster. It keeps its data directory and addresses across restarts.
pub(crate) struct TestNode {
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    metrics: SocketAddr,
    pub(crate) data_dir: PathBuf,
    pub(crate) disk: Arc<dyn Disk>,
    /// The address of the Redis port, if the node has one.
    pub(crate) redis: Option<SocketAddr>,
    /// Separate certificates for calls between nodes.
    pub(crate) peer_tls: Option<Arc<ServerTls>>,
    /// How long the node keeps serving after it is told to stop.
    pub(crate) shutdown_delay: Duration,
    /// TLS connector that authenticates with a node certificate, or `None` for plaintext.
    connector: Option<Connector>,
    running: Option<Running>,
}

struct Running {
    stop: oneshot::Sender<()>,
    ended: JoinHandle<Result<(), RunError>>,
}

impl Cluster {
    /// Starts a cluster of `count` nodes.
    pub(crate) async fn start(count: usize) -> Self {
        Self::start_with(count, |_| {}).await
    }

    /// Like [`Cluster::start`], but calls `options` to customize each node's configuration.
    pub(crate) async fn start_with(count: usize, options: fn(&mut NodeOptions)) -> Self {
        Self::start_secure(count, options, None).await
    }

    /// Like [`Cluster::start_with`], but with optional TLS. The harness's clients authenticate with the node
    /// certificate.
    pub(crate) async fn start_secure(count: usize, options: fn(&mut NodeOptions), tls: Option<Arc<ServerTls>>) -> Self {
        let mut cluster = Self::without_nodes(options, tls);
        for _ in 0..count {
            cluster.add_node().await;
        }
        for index in 1..count {
            cluster.join(index, false).await;
        }
        cluster.wait_until_serving().await;
        cluster
    }

    pub(crate) fn without_nodes(options: fn(&mut NodeOptions), tls: Option<Arc<ServerTls>>) -> Self {
        Self { nodes: Vec::new(), options, tls, dir: TempDir::new().expect("directory") }
    }

    /// Starts a new node and returns its index. The first node bootstraps the cluster, and later nodes must be joined
    /// explicitly.
    pub(crate) async fn add_node(&mut self) -> usize {
        self.add_node_with(|_| {}).await
    }

    /// Like [`Cluster::add_node`], but calls `change` before the node starts.
    pub(crate) async fn add_node_with(&mut self, change: impl FnOnce(&mut TestNode)) -> usize {
        let index = self.nodes.len();
        let name = format!("node-{index}");
        let data_dir = self.dir.path().join(&name);
        let (addr, metrics) = (free_addr(), free_addr());
        let connector = self.connector();
        self.nodes.push(TestNode {
            name,
            addr,
            metrics,
            data_dir,
            disk: Arc::new(OsDisk),
            redis: None,
            peer_tls: None,
            shutdown_delay: Duration::ZERO,
            connector,
            running: None,
        });
        change(&mut self.nodes[index]);
        self.start_node(index).await;
        index
    }

    fn connector(&self) -> Option<Connector> {
        let tls = ClientTls::of_node(self.tls.clone()?);
        Some(mokv_tls::connector(Arc::new(tls), Fallback::None))
    }

    /// Starts node `index`. Panics if it is already running.
    pub(crate) async fn start_node(&mut self, index: usize) {
        let change = self.options;
        let node = &mut self.nodes[index];
        assert!(node.running.is_none(), "{} runs already", node.name);
        let mut options = options(&node.name, node.data_dir.clone(), node.addr);
        options.mode = if index == 0 { Mode::Alone } else { Mode::Join };
        options.requires_tls = self.tls.is_some();
        change(&mut options);
        let tls =
            self.tls.clone().map(|tls| rpc::Tls::new(tls, !options.requires_tls).with_nodes(node.peer_tls.clone()));
        let of_calls = self.tls.clone().map(|tls| rpc::Tls::new(tls, false));
        let environment = single::environment(node.disk.clone(), of_calls);
        let tasks = environment.tasks.clone();
        let listeners = Listeners {
            rpc: vec![TcpListener::bind(node.addr).await.expect("rpc port")],
            metrics: vec![TcpListener::bind(node.metrics).await.expect("metrics port")],
            redis: match node.redis {
                Some(addr) => vec![TcpListener::bind(addr).await.expect("Redis port")],
                None => Vec::new(),
            },
        };

        let (host_name, tls_of_pages, delay) = (None, None, node.shutdown_delay);
        let serving = Server {
            backup: None,
            restore_from: None,
            options,
            gossip: None,
            waits_to_be_added: false,
            host_name,
            listeners,
            tls,
            tls_of_pages,
            connection_limit: rpc::ConnectionLimit::default(),
            redis: rpc::RedisOptions { allows_flush_all: true, ..rpc::RedisOptions::default() },
            delay,
            grace: GRACE,
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let ended = tokio::spawn(async move {
            let shutdown = async { drop(stopped.await) };
            let ended = tasks.scope(serving.run(environment, shutdown)).await.map(drop);
            if let Err(error) = &ended {
                eprintln!("the node ended: {error}");
            }
            ended
        });
        node.running = Some(Running { stop, ended });
    }

    /// Shuts down a node gracefully, as on SIGTERM.
    pub(crate) async fn stop_node(&mut self, index: usize) {
        let running = self.nodes[index].running.take().expect("running");
        drop(running.stop);
        running.ended.await.expect("no panic").expect("a clean stop");
    }

    /// Restarts the nodes one at a time, with `options` in place of the cluster's.
    pub(crate) async fn restart_with(&mut self, options: fn(&mut NodeOptions)) {
        self.options = options;
        for index in 0..self.nodes.len() {
            self.stop_node(index).await;
            self.start_node(index).await;
        }
        self.wait_until_serving().await;
    }

    /// Tells a node to stop, and does not wait for it.
    pub(crate) fn begin_to_stop(&mut self, index: usize) {
        drop(self.nodes[index].running.take().expect("running").stop);
    }

    /// Starts a node that is expected to fail, and returns its error message.
    pub(crate) async fn start_refused(&mut self, index: usize) -> String {
        self.start_node(index).await;
        let running = self.nodes[index].running.take().expect("running");
        running.ended.await.expect("no panic").expect_err("refused").to_string()
    }

    /// Adds node `index` to the cluster, retrying until the request succeeds.
    pub(crate) async fn join(&self, index: usize, learner: bool) {
        let rpc_addr = self.nodes[index].addr.to_string();
        eventually("the node joins", || async {
            let request = AddMemberRequest { rpc_addr: rpc_addr.clone(), learner };
            self.nodes[0].cluster().add_member(with_timeout(request)).await
        })
        .await;
    }

    /// Waits until every running node can serve a linearizable read.
    pub(crate) async fn wait_until_serving(&self) {
        for node in self.nodes.iter().filter(|node| node.running.is_some()) {
            eventually("a read works", || async {
                match node.get("none").await {
                    Err(status) if status.code() == tonic::Code::NotFound => Ok(()),
                    other => other.map(drop),
                }
            })
            .await;
        }
    }

    /// Waits for a leader and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        eventually("there is a leader", || async {
            for (index, node) in self.nodes.iter().enumerate() {
                if node.running.is_some() && node.status().await?.state == "leader" {
                    return Ok(index);
                }
            }
            Err(Status::unavailable("no node leads"))
        })
        .await
    }

    /// Returns the index of a running follower.
    pub(crate) async fn follower(&self) -> usize {
        let leader = self.leader().await;
        (0..self.nodes.len()).find(|index| *index != leader && self.nodes[*index].running.is_some()).expect("follower")
    }

    /// Waits until all running nodes reach the same applied index, then asserts that their states match.
    pub(crate) async fn assert_equal_states(&self) {
        eventually("all have applied the same", || async {
            let mut statuses = Vec::new();
            for node in self.nodes.iter().filter(|node| node.running.is_some()) {
                statuses.push(node.status().await?);
            }
            let first = &statuses[0];
            if statuses.iter().any(|status| status.applied_index != first.applied_index) {
                return Err(Status::unavailable("not all have applied the same"));
            }
            for status in &statuses {
                assert_eq!(status.state_hash, first.state_hash, "{} and {} differ", status.name, first.name);
                assert_eq!((status.revision, status.keys), (first.revision, first.keys));
            }
            Ok(())
        })
        .await;
    }
}

impl TestNode {
    pub(crate) fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr)).expect("address");
        self.connector.as_ref().map_or_else(|| endpoint.connect_lazy(), |connector| connector.channel(&endpoint))
    }

    /// Returns a client for this node's key-value service.
    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel())
    }

    /// Returns a client for this node's cluster administration service.
    pub(crate) fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    pub(crate) async fn status(&self) -> Result<StatusResponse, Status> {
        Ok(self.cluster().status(with_timeout(StatusRequest {})).await?.into_inner())
    }

    pub(crate) async fn set(&self, key: &str, value: &str) -> Result<SetResponse, Status> {
        self.set_once(key, value, None).await
    }

    pub(crate) async fn set_once(&self, key: &str, value: &str, id: Option<RequestId>) -> Result<SetResponse, Status> {
        let request = SetRequest { request_id: id, ..messages::set(key, value.to_owned()) };
        Ok(self.kv().set(with_timeout(request)).await?.into_inner())
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<bool, Status> {
        Ok(self.kv().delete(with_timeout(messages::delete(key))).await?.into_inner().existed)
    }

    pub(crate) async fn get(&self, key: &str) -> Result<GetResponse, Status> {
        self.get_at(key, Consistency::Linearizable, 0).await
    }

    pub(crate) async fn get_at(
        &self,
        key: &str,
        consistency: Consistency,
        min_revision: u64,
    ) -> Result<GetResponse, Status> {
        let request = GetRequest { consistency: consistency.into(), min_revision, ..messages::get(key) };
        Ok(self.kv().get(with_timeout(request)).await?.into_inner())
    }

    /// Sends a list request and collects the key-value pairs in the order received.
    pub(crate) async fn list(&self, request: ListRequest) -> Result<Vec<GetResponse>, Status> {
        let mut stream = self.kv().list(with_timeout(request)).await?.into_inner();
        let mut pairs = Vec::new();
        while let Some(pair) = stream.message().await? {
            pairs.push(pair);
        }
        Ok(pairs)
    }
}

/// Returns the default options for a test node.
pub(crate) fn options(name: &str, data_dir: PathBuf, addr: SocketAddr) -> NodeOptions {
    NodeOptions {
        raft: RaftOptions {
            heartbeat_interval: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(500),
            election_timeout_max: Duration::from_millis(1000),
            ..RaftOptions::default()
        },
        ..NodeOptions::new(name, addr.to_string(), data_dir)
    }
}

/// Returns a cluster administration client for the node at `addr`.
pub(crate) fn cluster_client(addr: SocketAddr) -> ClusterClient<Channel> {
    ClusterClient::new(Endpoint::from_shared(format!("http://{addr}")).expect("address").connect_lazy())
}

/// Returns an unused loopback address.
pub(crate) fn free_addr() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], crate::ports::free_port()))
}

fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(10));
    request
}

/// Retries `attempt` until it succeeds. Panics after the test timeout.
pub(crate) async fn eventually<T, F>(what: &str, attempt: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, Status>>,
{
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(status) if Instant::now() > deadline => {
                panic!("timed out after {PATIENCE:?} waiting for: {what}: {status:?}")
            }
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}
