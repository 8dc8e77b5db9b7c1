//! Runs a single node whose internals a test can inspect. The unit tests in `src/rpc/tests` include this file too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mokv_api::metrics::GrpcMetrics;
use mokv_api::peer::GrpcNetwork;
use mokv_api::{GrpcServer, Health, Service, Tls};
use mokv_base::environment::disk::{Disk, OsDisk};
use mokv_base::environment::runtime::Tasks;
use mokv_cluster::bootstrap::core::Mode;
use mokv_net::Resolver;
use mokv_node::{Environment, Limits, Node, NodeError, NodeOptions, Readiness};
use mokv_proto::api::kv_client::KvClient;
use mokv_raft::RaftOptions;
use mokv_raft::log::LogOptions;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};

use super::messages::set;

/// Returns a resolver whose lookups all fail, so that the tests' made-up names reach no name server.
pub(crate) fn without_names() -> Resolver {
    Resolver::new(|_, reply| drop(reply))
}

/// Returns the environment of a node with real tasks and no gossip.
pub(crate) fn environment(disk: Arc<dyn Disk>, tls: Option<Tls>) -> Environment {
    let (tasks, resolver) = (Tasks::from_os().expect("seed"), without_names());
    let peers = Arc::new(GrpcNetwork::new(tasks.clone(), resolver.clone(), tls));
    Environment { tasks, disk, peers, resolver, surroundings: None }
}

/// Starts a node that has no listeners.
pub(crate) async fn start(options: NodeOptions) -> Result<Node, NodeError> {
    let environment = environment(Arc::new(OsDisk), None);
    let tasks = environment.tasks.clone();
    tasks.scope(Node::start(environment, options)).await
}

/// Configuration of a test node.
pub(crate) struct Setup {
    /// If true, the node forms a single-node cluster. If false, it never has a leader.
    pub(crate) leads: bool,
    /// Whether a node that does not lead belongs to a cluster.
    pub(crate) has_cluster: bool,
    pub(crate) limits: Limits,
    pub(crate) memory_quota: Option<u64>,
    pub(crate) memory_budget: Option<u64>,
    pub(crate) history_bytes: u64,
    pub(crate) account_bytes: usize,
}

impl Default for Setup {
    fn default() -> Self {
        let limits = Limits {
            key_bytes_max: 16,
            value_bytes_max: 1 << 20,
            request_bytes_max: 2 << 20,
            txn_operations_max: 128,
            request_timeout: Duration::from_secs(10),
        };
        Self {
            leads: true,
            has_cluster: false,
            limits,
            memory_quota: None,
            memory_budget: None,
            history_bytes: 64 << 20,
            account_bytes: 1 << 30,
        }
    }
}

impl Setup {
    /// Returns the configuration for a node with no leader and a short request timeout.
    pub(crate) fn leaderless() -> Self {
        let mut setup = Self { leads: false, has_cluster: true, ..Self::default() };
        setup.limits.request_timeout = Duration::from_millis(50);
        setup
    }

    /// Starts a node in a temporary directory. If `leads` is set, waits until the node is ready.
    pub(crate) async fn node(self) -> (Node, TempDir) {
        let dir = TempDir::new().expect("directory");
        let options = NodeOptions {
            mode: if self.leads { Mode::Alone } else { Mode::Join },
            raft: RaftOptions {
                heartbeat_interval: Duration::from_millis(50),
                election_timeout_min: Duration::from_millis(150),
                election_timeout_max: Duration::from_millis(300),
                ..RaftOptions::default()
            },
            log: LogOptions { segment_bytes: 64 << 10, ..LogOptions::default() },
            limits: self.limits,
            memory_quota: self.memory_quota,
            memory_budget: self.memory_budget,
            fits_budget: true,
            history_bytes: self.history_bytes,
            account_bytes: self.account_bytes,
            ..NodeOptions::new("node-0", "127.0.0.1:8400", dir.path().join("data"))
        };
        let node = start(options).await.expect("start");
        if self.leads {
            let ready = |readiness: &Readiness| *readiness == Readiness::Ready;
            node.readiness().wait_for(ready).await.expect("ready");
        } else if self.has_cluster {
            node.data_dir().set_cluster_id("0123456789abcdef0123456789abcdef").await.expect("a cluster");
        }
        (node, dir)
    }
}

/// A test node with a running gRPC server.
pub(crate) struct Running {
    pub(crate) node: Node,
    pub(crate) address: SocketAddr,
    pub(crate) metrics: Arc<GrpcMetrics>,
    pub(crate) health: Health,
    pub(crate) stop: oneshot::Sender<()>,
    pub(crate) served: JoinHandle<()>,
    _dir: TempDir,
}

impl Running {
    pub(crate) async fn start(setup: Setup) -> Self {
        let (node, dir) = setup.node().await;
        Self::serve(node.clone(), dir, GrpcServer::new(node)).await
    }

    pub(crate) async fn start_with(setup: Setup, service: impl Service) -> Self {
        let (node, dir) = setup.node().await;
        Self::serve(node.clone(), dir, GrpcServer::new(node).with(service)).await
    }

    pub(crate) async fn serve(node: Node, dir: TempDir, server: GrpcServer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let (stop, stopped) = oneshot::channel();
        let (metrics, health) = (server.metrics(), server.health());
        let served = node.tasks().spawn(server.serve(vec![listener], Box::pin(async { drop(stopped.await) })));
        Self { node, address, metrics, health, stop, served, _dir: dir }
    }

    pub(crate) async fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.address)).expect("uri").connect().await.expect("connect")
    }

    pub(crate) async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await)
    }

    /// Writes the key-value pairs in order. In an empty store, the first pair gets revision 1.
    pub(crate) async fn fill<'a>(&self, pairs: impl IntoIterator<Item = (&'a str, &'a str)>) {
        let mut kv = self.kv().await;
        for (key, value) in pairs {
            kv.set(set(key, value.to_owned())).await.expect("set");
        }
    }
}
