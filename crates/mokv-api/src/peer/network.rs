//! Keeps the connections to other nodes.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use mokv_base::environment::lock::Locked;
use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::{self, Problem};
use mokv_net::{BoxError, Connector, Resolver, Stream};
use mokv_raft::peer::{ConnectionClass, RpcTarget, refusal};
use mokv_tls::{ClientTls, Fallback};
use tokio::time::{Instant, timeout};
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, ConnectError, Status};

use crate::port::FRAME_BYTES;
use crate::port::open_connections::REFUSED_CONNECTION_AGE_MIN;
use crate::port::tls::Tls;

/// Timeout for connecting to another node. A healthy node accepts connections much faster than this.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the response to a keep-alive ping. Together with the ping interval, it limits how long a call to a dead
/// host can hang.
pub(super) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between keep-alive pings on a connection that receives no data.
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// HTTP/2 flow control window. Large enough for several maximum-size append requests to be in flight.
const WINDOW_BYTES: u32 = 8 << 20;

/// Connects to other nodes over gRPC. Clones share their connections, which open on first use, and again after a failure
/// or when a host name moves.
#[derive(Clone)]
pub struct GrpcNetwork {
    sockets: Sockets,
    /// Whether a peer URL's scheme decides if TLS is used.
    follows_schemes: bool,
    channels: Arc<Mutex<BTreeMap<Route, Opened>>>,
}

struct Opened {
    channel: Channel,
    at: Instant,
    /// The value of [`Resolver::moves`] at that time.
    moves: u64,
}

#[derive(Clone)]
enum Sockets {
    Real(Tasks, Resolver, Option<Tls>),
    Simulated(Arc<dyn Fn(&Endpoint) -> Channel + Send + Sync>, Arc<dyn Fn(Uri) -> Opening + Send + Sync>),
}

type Opening = BoxFuture<'static, Result<Box<dyn Stream>, BoxError>>;

/// Identifies the calls that share a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    rpc_addr: String,
    pub(super) class: ConnectionClass,
    /// Whether the calls check the recipient's ID. Only such calls may use a host's last good address.
    is_to_member: bool,
}

impl Route {
    pub(super) fn to(target: &RpcTarget, class: ConnectionClass) -> Self {
        Self { rpc_addr: target.rpc_addr.clone(), class, is_to_member: target.node_id.is_some() }
    }

    fn uri(&self) -> Result<Uri, Status> {
        let invalid = |error| Status::invalid_argument(format!("{} is not a valid address: {error}", self.rpc_addr));
        match self.scheme_and_address() {
            (_, "") => Err(Status::unavailable("the member has no address yet")),
            (_, address) => format!("http://{address}").parse().map_err(invalid),
        }
    }

    pub(super) fn scheme_and_address(&self) -> (&str, &str) {
        self.rpc_addr.split_once("://").unwrap_or(("", &self.rpc_addr))
    }
}

impl GrpcNetwork {
    /// Creates the network of the node that has `tasks`. It uses TCP, and TLS if `tls` is given.
    pub fn new(tasks: Tasks, resolver: Resolver, tls: Option<Tls>) -> Self {
        Self { sockets: Sockets::Real(tasks, resolver, tls), follows_schemes: false, channels: Arc::default() }
    }

    /// Creates a network that gets its connections from `connector`, for example over simulated sockets.
    pub fn over<C, I>(connector: C) -> Self
    where
        C: Service<Uri, Response = TokioIo<I>, Error = io::Error, Future: Send> + Clone + Send + Sync + 'static,
        I: Stream + 'static,
    {
        let for_channels = connector.clone();
        let channel = move |endpoint: &Endpoint| endpoint.connect_with_connector_lazy(for_channels.clone());
        let open = move |uri| -> Opening {
            let opening = timeout(CONNECT_TIMEOUT, connector.clone().call(uri));
            Box::pin(async { Ok(Box::new(opening.await??.into_inner()) as Box<dyn Stream>) })
        };
        let sockets = Sockets::Simulated(Arc::new(channel), Arc::new(open));
        Self { sockets, follows_schemes: false, channels: Arc::default() }
    }

    /// Makes each peer URL's scheme decide whether TLS is used. Without TLS files, dialling an `https` URL then fails.
    pub fn by_scheme(self) -> Self {
        Self { follows_schemes: true, ..self }
    }

    pub(super) fn channel(&self, route: &Route) -> Result<Channel, Status> {
        let moves = match &self.sockets {
            Sockets::Real(_, resolver, _) => resolver.moves(route.scheme_and_address().1),
            Sockets::Simulated(..) => 0,
        };
        let mut channels = self.channels.locked();
        if let Some(opened) = channels.get(route).filter(|opened| opened.moves == moves) {
            return Ok(opened.channel.clone());
        }
        let channel = self.open(route)?;
        channels.insert(route.clone(), Opened { channel: channel.clone(), at: Instant::now(), moves });
        Ok(channel)
    }

    fn open(&self, route: &Route) -> Result<Channel, Status> {
        let endpoint = Endpoint::from(route.uri()?)
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .max_frame_size(FRAME_BYTES)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        let (tasks, resolver, tls) = match &self.sockets {
            Sockets::Real(tasks, resolver, tls) => (tasks, resolver, tls),
            Sockets::Simulated(channel, _) => return Ok(channel(&endpoint)),
        };
        let tasks = if route.class.is_for_consensus() { tasks.for_consensus() } else { tasks.for_clients() };
        let _entered = tasks.enter();
        Ok(self.connector(route, resolver, tls.as_ref())?.channel(&endpoint))
    }

    /// Opens a connection that no other call shares. Its socket belongs to the caller's runtime.
    pub(super) async fn connect(&self, route: &Route) -> Result<Box<dyn Stream>, Status> {
        let (uri, (_, address)) = (route.uri()?, route.scheme_and_address());
        let opening = match &self.sockets {
            Sockets::Real(_, resolver, tls) => {
                self.connector(route, resolver, tls.as_ref())?.open(address, Some(CONNECT_TIMEOUT))
            }
            Sockets::Simulated(_, open) => open(uri),
        };
        opening.await.map_err(|error| Status::from_error(Box::new(ConnectError(error))))
    }

    fn connector(&self, route: &Route, resolver: &Resolver, tls: Option<&Tls>) -> Result<Connector, Status> {
        let connector = match (tls, if self.follows_schemes { route.scheme_and_address().0 } else { "" }) {
            (None, "https") => {
                return Err(Status::unauthenticated(
                    "an https peer URL needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file on every member",
                ));
            }
            (None, _) | (_, "http") => Connector::default(),
            (Some(tls), _) => {
                let fallback = if tls.takes_plain() { Fallback::Plain } else { Fallback::None };
                mokv_tls::connector(Arc::new(ClientTls::of_node(tls.of_nodes())), fallback)
            }
        };
        Ok(connector.resolving(resolver.clone(), route.is_to_member))
    }

    /// Makes the next call open a new connection.
    pub(super) fn close(&self, route: &Route) {
        self.channels.locked().remove(route);
    }

    /// Handles a failed call. Gives up the connection if it leads to another server or carries a refused certificate,
    /// because a new one may get another address or certificate.
    pub(super) fn failed(&self, route: &Route, status: &Status) {
        if let Some(reason) = refusal(status) {
            problems::report(
                Problem::RefusedPeer,
                format_args!("can't connect to the node at {}: {reason}", route.rpc_addr),
            );
        }
        let is_unauthenticated = status.code() == Code::Unauthenticated;
        if let (Sockets::Real(_, _, Some(tls)), true) = (&self.sockets, is_unauthenticated) {
            tls.of_nodes().note_refused();
        }
        if is_unauthenticated
            || matches!(status.code(), Code::PermissionDenied | Code::FailedPrecondition | Code::Unimplemented)
        {
            let is_young = |opened: &Opened| opened.at.elapsed() < REFUSED_CONNECTION_AGE_MIN;
            self.channels.locked().retain(|other, opened| other != route || is_young(opened));
        }
    }
}
