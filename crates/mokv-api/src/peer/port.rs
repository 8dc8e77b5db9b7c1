//! Serves etcd's peer URLs, which carry the calls between nodes and nothing else.
//!
//! An `https` URL requires a node's certificate. An `http` URL trusts every caller, as it does in etcd.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, Either, Ready, ready};
use mokv_node::Node;
use mokv_tls::Identity;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response, StatusCode, Version};
use tonic::service::Routes;

use super::{frames, join_service, peer_service, rejected};
use crate::call::http::text;
use crate::port::incoming::{self, Places};
use crate::port::open_connections::{ConnectionInfo, OpenConnections, Speaker};
use crate::port::protocol;
use crate::port::tls::Tls;

/// Maximum number of connections to one peer URL. Each member opens up to seven.
const CONNECTIONS_MAX: usize = 256;

const ONLY_FOR_MEMBERS: &str = "this is a peer URL, which serves only the members: connect to a client URL";

/// Calls that a host may make even if it is not a known peer, provided that it has a valid node certificate. Removed
/// members and wiped nodes need these calls.
const OPEN_TO_UNLISTED: [&str; 2] = ["/mokv.internal.v1.Join/Announce", "/mokv.internal.v1.Join/Claim"];

/// The server of a node's peer URLs. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerPort {
    node: Node,
    routes: Routes,
    connections: OpenConnections,
}

impl PeerPort {
    pub(crate) fn new(node: Node, connections: OpenConnections) -> Self {
        let routes = Routes::new(peer_service(node.clone())).add_service(join_service(node.clone())).prepare();
        Self { node, routes, connections }
    }

    /// Serves one peer URL until `shutdown` completes. `tls` is `None` for an `http` URL.
    pub fn serve(
        self,
        listeners: Vec<TcpListener>,
        tls: Option<Tls>,
        shutdown: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (places, tls) = (Places::new(CONNECTIONS_MAX), tls.map(Tls::for_peer_port));
            let connections = incoming::connections(listeners, self.connections.clone(), places, tls);
            let (tasks, account) = (self.node.tasks().clone(), self.node.account().clone());
            let (stop, stopping) = watch::channel(false);
            let shutdown = async {
                shutdown.await;
                stop.send_replace(true);
            };
            protocol::serve(connections, tasks, account, self, stopping, shutdown).await;
        })
    }

    fn admit(&self, path: &str, speaker: Option<&Speaker>) -> Result<(), Status> {
        let is_alone = || {
            let members = self.node.raft().membership().members;
            matches!(&members[..], [only] if only.node_id == self.node.node_id())
        };
        match speaker {
            _ if !path.starts_with("/mokv.internal.") => Err(Status::unimplemented(ONLY_FOR_MEMBERS)),
            Some(Speaker::Peer { identity: Identity::Node { .. }, .. }) => Ok(()),
            Some(Speaker::Peer { is_unlisted: true, .. }) if OPEN_TO_UNLISTED.contains(&path) => Ok(()),
            Some(Speaker::Peer { identity: Identity::Anonymous(reason), .. }) => {
                Err(Status::unauthenticated(&**reason))
            }
            Some(_) => Err(Status::unauthenticated("this peer URL requires https and a node's certificate")),
            // Reject Raft calls in a single-node cluster. It has no peers, and such calls would bypass permission
            // checks.
            None if path.starts_with("/mokv.internal.v1.Peer/") && is_alone() => {
                Err(Status::failed_precondition("this node is the only member of its cluster"))
            }
            None => Ok(()),
        }
    }
}

impl Service<Request<Body>> for PeerPort {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<Ready<Result<Response<Body>, Infallible>>, <Routes as Service<Request<Body>>>::Future>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Refuse other HTTP/1.1 requests, because a web page could make a browser send them to this private port.
        if request.version() < Version::HTTP_2 && !frames::is_requested(&request) {
            return Either::Left(ready(Ok(text(StatusCode::NOT_FOUND, "text/plain", format!("{ONLY_FOR_MEMBERS}\n")))));
        }
        let connection = request.extensions().get::<ConnectionInfo>();
        if let Err(refusal) = self.admit(request.uri().path(), connection.and_then(ConnectionInfo::speaker)) {
            return Either::Left(ready(Ok(rejected(&request, refusal).into_http())));
        }
        if let Some(connection) = connection {
            connection.called_by_known();
            connection.called_by_node(request.uri().path());
        }
        Either::Right(self.routes.call(request))
    }
}
