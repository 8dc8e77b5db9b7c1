//! The network API layer, which serves the gRPC port, the Redis port and the metrics port.
//!
//! This is the only layer that handles gRPC and the public message types. It rejects malformed, oversized and excess
//! requests with a specific status before they can affect other connections. All decisions about the data are made by
//! the node.

// The unit tests share a harness with the integration tests, which name this crate from outside.
#[cfg(test)]
extern crate self as mokv_api;

mod auth;
mod call;
mod cluster;
mod edge;
mod etcd;
mod health;
mod inspect;
mod kv;
pub mod metrics;
pub mod peer;
mod port;
mod redis;
mod routes;
mod web;

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use mokv_backup::Backup;
use mokv_base::environment::runtime::WallClock;
use mokv_node::Node;
use mokv_node::watches::Watches;
use mokv_proto::{ETCD_DESCRIPTORS, PUBLIC_DESCRIPTORS};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

pub use self::call::audit;
pub use self::call::status::DOMAIN;
pub use self::edge::CLUSTER;
pub use self::etcd::ETCD_VERSION;
pub use self::health::Health;
pub use self::kv::{CONSISTENCY, REVISION};
use self::metrics::GrpcMetrics;
pub use self::metrics::http;
pub use self::peer::port::PeerPort;
use self::port::incoming::{self, Places};
pub use self::port::incoming::{ConnectionLimit, Listener, USUAL_CONNECTIONS};
pub use self::port::joined_writes::JoinedWrites;
use self::port::open_connections::OpenConnections;
use self::port::protocol;
pub use self::port::send_buffer::LimitedTcp;
pub use self::port::tls::Tls;
pub use self::redis::{REDIS_DATABASES, Redis, RedisOptions, USUAL_REDIS_CONNECTIONS};
#[cfg(all(fuzzing, feature = "lua"))]
pub use self::redis::{fuzz_lua_json, fuzz_lua_pattern, fuzz_lua_source};
use self::routes::Services;
pub use self::web::ROUTES as HTTP_ROUTES;
pub use self::web::gateway::PATHS as GATEWAY_PATHS;
#[cfg(fuzzing)]
pub use self::{
    call::shape::fuzz_request_shape, port::authority::fuzz_headers, redis::fuzz_redis_requests,
    web::gateway::fuzz_gateway_json, web::txn::fuzz_txn_json,
};

/// Maximum size of a request to the health and reflection services, which only ever names something.
const NAME_REQUEST_BYTES_MAX: usize = 4 << 10;

/// Configures the health service or a reflection service, which tonic serves.
/// A response is compressed only if the request was compressed (see
/// [`edge`]).
macro_rules! standard {
    ($service:expr) => {
        $service
            .accept_compressed(tonic::codec::CompressionEncoding::Gzip)
            .send_compressed(tonic::codec::CompressionEncoding::Gzip)
            .max_decoding_message_size(NAME_REQUEST_BYTES_MAX)
    };
}

/// A gRPC service that can be added to the server.
pub trait Service:
    tonic::codegen::Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
    + NamedService
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> Service for S where
    S: tonic::codegen::Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
        + NamedService
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// The gRPC server of a node.
#[derive(Debug)]
pub struct GrpcServer {
    node: Node,
    routes: Routes,
    services: Arc<Services>,
    watches: Watches,
    health: Health,
    metrics: Arc<GrpcMetrics>,
    connections: OpenConnections,
    connection_limit: ConnectionLimit,
    cluster: edge::OwnCluster,
    tls: Arc<OnceLock<Tls>>,
    backup: Arc<OnceLock<Backup>>,
}

impl GrpcServer {
    /// Creates a server with the public services: `api.KV`, `mokv.cluster.v1.Cluster`, `mokv.auth.v1.Auth`, the etcd
    /// API, health and reflection.
    ///
    /// Messages larger than [`Limits::request_bytes_max`](mokv_node::Limits::request_bytes_max) are rejected with
    /// `RESOURCE_EXHAUSTED` before they are read.
    pub fn new(node: Node) -> Self {
        let (health, watches) = (Health::new(node.readiness()), node.watches().clone());
        let own_cluster = edge::OwnCluster::new(node.data_dir().watch_cluster_id());
        let (tls, backup) = (Arc::<OnceLock<Tls>>::default(), Arc::<OnceLock<Backup>>::default());
        let saves = call::saves::Saves::default();
        let services = Arc::new(Services {
            kv: kv::KvService::new(node.clone(), health.stopping()),
            etcd: etcd::Etcd::new(node.clone(), health.stopping(), saves.clone()),
            auth: auth::AuthService::new(node.clone()),
            cluster: cluster::ClusterService::new(node.clone(), saves),
            inspect: inspect::InspectService::new(node.clone(), backup.clone()),
            limits: *node.limits(),
        });
        let routes = Routes::default().add_service(standard!(HealthServer::new(health.clone())));
        let metrics = GrpcMetrics::new(&[PUBLIC_DESCRIPTORS, ETCD_DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET]);
        let connections = OpenConnections::default();
        Self {
            node,
            routes: add_reflection(routes),
            services,
            watches,
            health,
            metrics: Arc::new(metrics),
            connections,
            connection_limit: ConnectionLimit::default(),
            cluster: own_cluster,
            tls,
            backup,
        }
    }

    /// Adds a gRPC service to the server.
    #[must_use]
    pub fn with(mut self, service: impl Service) -> Self {
        self.routes = self.routes.add_service(service);
        self
    }

    /// Adds the services that other nodes call.
    #[must_use]
    pub fn with_peers(self) -> Self {
        let node = self.node.clone();
        self.with(peer::peer_service(node.clone())).with(peer::join_service(node))
    }

    /// Sets the limit for concurrent client connections.
    #[must_use]
    pub fn with_connection_limit(mut self, limit: ConnectionLimit) -> Self {
        self.connection_limit = limit;
        self
    }

    /// Enables TLS and client certificate authentication if `tls` is `Some`.
    #[must_use]
    pub fn with_tls(self, tls: Option<Tls>) -> Self {
        // Ignore the error: if TLS is already configured, the first configuration is kept.
        tls.into_iter().for_each(|tls| drop(self.tls.set(tls)));
        self
    }

    /// Attaches the continuous backup, so that the server can report its status and read historical values from it.
    #[must_use]
    pub fn with_backup(self, backup: Option<Backup>) -> Self {
        if let Some(backup) = backup {
            self.metrics.show_backup(backup.clone());
            // Ignore the error: if a backup is already attached, the first one is kept.
            drop(self.backup.set(backup));
        }
        self
    }

    /// Creates the server of the Redis port. It shares this server's TLS settings, metrics and list of connections.
    pub fn redis(&self, options: RedisOptions) -> Redis {
        Redis::new(self.node.clone(), options, self.tls.get().cloned(), self.connections.clone(), &self.metrics)
    }

    /// Creates the server of etcd's peer URLs. A graceful shutdown waits for its forwarded requests too.
    pub fn peer_port(&self) -> PeerPort {
        PeerPort::new(self.node.clone(), self.connections.clone())
    }

    /// Returns the server's gRPC call metrics.
    pub fn metrics(&self) -> Arc<GrpcMetrics> {
        self.metrics.clone()
    }

    /// Returns a handle to the server's health status.
    pub fn health(&self) -> Health {
        self.health.clone()
    }

    /// Completes when the listener is closed and all clients have disconnected. Other nodes may still be connected (see
    /// [`GrpcServer::serve`]).
    pub fn clients_gone(&self) -> impl Future<Output = ()> + Send + 'static {
        let connections = self.connections.clone();
        async move { connections.closed().await }
    }

    /// Converts the server into a service that can be called in-process, without a network connection.
    pub fn into_service(
        self,
    ) -> impl tonic::codegen::Service<
        Request<Body>,
        Response = Response<Body>,
        Error = Infallible,
        Future: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    > + Clone
    + Send
    + Sync
    + 'static {
        edge::Edge::new(self.node, self.routes, self.services, self.metrics, self.cluster, self.connection_limit)
    }

    /// Serves requests until `shutdown` completes, then shuts down gracefully.
    ///
    /// During shutdown, the server stops accepting connections and calls, closes all watches, and waits for in-flight
    /// calls to finish. Replication streams from the leader stay open until Raft stops, so the caller should wait for
    /// [`GrpcServer::clients_gone`] and then stop the node. The caller is responsible for any timeout.
    pub fn serve(self, listeners: Vec<TcpListener>, shutdown: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(self.serve_on(listeners, shutdown))
    }

    /// Like [`GrpcServer::serve`], on other sockets than the operating system's.
    pub async fn serve_on(self, listener: impl Listener, shutdown: impl Future<Output = ()>) {
        let Self {
            node, routes, services, watches, health, metrics, connections, connection_limit, cluster, tls, ..
        } = self;
        let is_stopping = health.stopping();
        let stopping = async move {
            shutdown.await;
            health.stop();
            // Close all watches, because they never finish on their own and would block the shutdown.
            watches.close();
        };
        let places = Places::new(connection_limit.max);
        metrics.count_connections(places.clone());
        let tls = tls.get().cloned();
        tls.iter().for_each(|tls| metrics.show_tls(tls.clone()));
        let pages = http::Pages::of_node(node.clone(), metrics.clone(), WallClock::System);
        let edge = edge::Edge::new(node.clone(), routes, services, metrics, cluster, connection_limit);
        let (tasks, account) = (node.tasks().clone(), node.account().clone());
        let front = web::Front::new(edge, node, pages);
        let connections = incoming::connections(listener, connections, places, tls);
        protocol::serve(connections, tasks, account, front, is_stopping, stopping).await;
    }
}

/// Adds both versions of the gRPC reflection service. Newer tools use `v1`, while older tools only support `v1alpha`.
fn add_reflection(routes: Routes) -> Routes {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(PUBLIC_DESCRIPTORS)
            .register_encoded_file_descriptor_set(ETCD_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let v1 = builder().build_v1().expect("generated descriptors should be valid");
    let v1alpha = builder().build_v1alpha().expect("generated descriptors should be valid");
    routes.add_service(standard!(v1)).add_service(standard!(v1alpha))
}
