//! Tests the RPC services with a real client over a loopback connection.

mod agreement;
mod bounds;
mod cluster;
mod connection;
mod data_dir;
mod etcd_watch;
mod http;
mod kv;
mod lease;
mod list;
mod login;
mod pipeline;
mod server;
mod stream_memory;
mod txn;
mod watch;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mokv_proto::api;
use mokv_proto::api::kv_client::KvClient;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::peer::GrpcNetwork;
use super::{DOMAIN, Server, Service};
use crate::cluster::bootstrap::core::Mode;
use crate::environment::disk::OsDisk;
use crate::environment::runtime::Tasks;
use crate::node::account::CallBudget;
use crate::node::{Environment, Gate, Limits, Node, NodeOptions, Readiness};
use crate::raft::RaftOptions;
use crate::raft::log::LogOptions;
use crate::store::access::Principal;

/// Configuration of a test node.
struct Setup {
    /// If true, the node forms a single-node cluster. If false, it never has a leader.
    leads: bool,
    /// Whether a node that does not lead belongs to a cluster.
    has_cluster: bool,
    limits: Limits,
    memory_quota: Option<u64>,
    history_bytes: u64,
    account_bytes: usize,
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
            history_bytes: 64 << 20,
            account_bytes: 1 << 30,
        }
    }
}

impl Setup {
    /// Returns the configuration for a node with no leader and a short request timeout.
    fn leaderless() -> Self {
        let mut setup = Self { leads: false, has_cluster: true, ..Self::default() };
        setup.limits.request_timeout = Duration::from_millis(50);
        setup
    }

    /// Starts a node in a temporary directory. If `leads` is set, waits until the node is ready.
    async fn node(self) -> (Node, TempDir) {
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
            history_bytes: self.history_bytes,
            account_bytes: self.account_bytes,
            ..NodeOptions::new("node-0", "127.0.0.1:8400", dir.path().join("data"))
        };
        let tasks = Tasks::from_os().expect("seed");
        let environment = Environment {
            tasks: tasks.clone(),
            disk: Arc::new(OsDisk),
            peers: Arc::new(GrpcNetwork::default()),
            surroundings: None,
        };
        let node = tasks.scope(Node::start(environment, options)).await.expect("start");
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
struct Running {
    node: Node,
    address: SocketAddr,
    metrics: Arc<crate::rpc::metrics::GrpcMetrics>,
    health: super::Health,
    stop: oneshot::Sender<()>,
    served: JoinHandle<()>,
    _dir: TempDir,
}

impl Running {
    async fn start(setup: Setup) -> Self {
        let (node, dir) = setup.node().await;
        Self::serve(node.clone(), dir, Server::new(node)).await
    }

    async fn start_with(setup: Setup, service: impl Service) -> Self {
        let (node, dir) = setup.node().await;
        Self::serve(node.clone(), dir, Server::new(node).with(service)).await
    }

    async fn serve(node: Node, dir: TempDir, server: Server) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let (stop, stopped) = oneshot::channel();
        let (metrics, health) = (server.metrics(), server.health());
        let served = node.tasks().spawn(server.serve(listener, async { drop(stopped.await) }));
        Self { node, address, metrics, health, stop, served, _dir: dir }
    }

    fn gate(&self) -> Gate {
        let budget = CallBudget::new(self.node.account().open(None), false);
        Gate::new(self.node.clone(), Principal::Plain, budget, Instant::now()).renewed()
    }

    async fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.address)).expect("uri").connect().await.expect("connect")
    }

    async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await)
    }

    /// Writes the key-value pairs in order. In an empty store, the first pair gets revision 1.
    async fn fill<'a>(&self, pairs: impl IntoIterator<Item = (&'a str, &'a str)>) {
        let mut kv = self.kv().await;
        for (key, value) in pairs {
            kv.set(set(key, value.to_owned())).await.expect("set");
        }
    }
}

fn get(key: &str) -> api::GetRequest {
    api::GetRequest { key: key.into(), ..Default::default() }
}

fn set(key: &str, value: impl Into<Bytes>) -> api::SetRequest {
    api::SetRequest { key: key.into(), value: value.into(), request_id: None, ..Default::default() }
}

fn delete(key: &str) -> api::DeleteRequest {
    api::DeleteRequest { key: key.into(), request_id: None, ..Default::default() }
}

/// Asserts that `result` is a mökv error, and returns its code, reason and details.
#[track_caller]
fn reason<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String, ErrorDetails) {
    let status = result.expect_err("an error");
    let details = status.get_error_details();
    let info = details.error_info().unwrap_or_else(|| panic!("no ErrorInfo: {status:?}"));
    assert_eq!(info.domain, DOMAIN);
    (status.code(), info.reason.clone(), details)
}

/// Asserts that the request was rejected because `field` is invalid.
#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(result: Result<T, Status>, field: &str) {
    let (code, reason, details) = reason(result);
    assert_eq!((code, reason.as_str()), (Code::InvalidArgument, "INVALID"));
    let violations = &details.bad_request().expect("BadRequest").field_violations;
    assert_eq!(violations.iter().map(|violation| violation.field.as_str()).collect::<Vec<_>>(), [field]);
}

/// Validates and parses a metrics page. Returns the samples, keyed by metric name and labels.
fn samples(page: &str) -> BTreeMap<String, f64> {
    let mut samples = BTreeMap::new();
    let mut family = "";
    for line in page.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            family = help.split_once(' ').expect("a name and its help").0;
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            assert_eq!(kind.split_once(' ').expect("a name and its kind").0, family);
        } else {
            let (series, value) = line.rsplit_once(' ').expect("a series and its value");
            assert!(series.starts_with(family), "{line} is not of {family}");
            let earlier = samples.insert(series.to_owned(), value.parse().expect("a number"));
            assert_eq!(earlier, None, "{series} appears twice");
        }
    }
    samples
}
