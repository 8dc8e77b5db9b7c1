//! Extracts the connection's TLS state and the client's credentials from a request, so that the node can authenticate
//! the client.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mokv_node::{ClientTransport, Gate, Node, PlainClients, Proof};
use tonic::Request;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Extensions, HeaderMap};

use super::budget::budget_of;
use super::deadline;
use crate::port::open_connections::{ConnectionInfo, Speaker};

/// The metadata key in which etcd clients send their auth token.
const ETCD_TOKEN: &str = "token";

/// Maximum size of a request from an unauthenticated client. Such clients can only log in and run health checks.
pub(crate) const STRANGER_REQUEST_BYTES_MAX: usize = 8 << 10;

pub(crate) fn link_of<'a>(node: &Node, extensions: &'a Extensions) -> ClientTransport<'a> {
    link_of_connection(node, extensions.get())
}

pub(crate) fn link_of_connection<'a>(node: &Node, connection: Option<&'a ConnectionInfo>) -> ClientTransport<'a> {
    let address = connection.and_then(ConnectionInfo::address);
    let (listed, local) = (&node.options().plain_listen, || connection.and_then(ConnectionInfo::local_address));
    let is_listed = || {
        let accepts = |at: &SocketAddr, to: SocketAddr| {
            at.port() == to.port() && (at.ip().is_unspecified() || at.ip() == to.ip())
        };
        local().is_some_and(|to| listed.iter().any(|at| accepts(at, to)))
    };
    let may_be_plain = || match node.options().clients.plain {
        PlainClients::None => false,
        PlainClients::Loopback if listed.is_empty() => is_localhost(address) && is_localhost(local()),
        PlainClients::Loopback => address.is_some_and(|from| from.ip().is_loopback()) && is_listed(),
        PlainClients::Listed => is_listed(),
        PlainClients::All => true,
    };
    match connection.and_then(ConnectionInfo::speaker) {
        Some(Speaker::Secure { identity, has_certificate }) => {
            ClientTransport::Secure { identity, has_certificate: *has_certificate }
        }
        Some(Speaker::Peer { identity, .. }) => ClientTransport::Peer(identity),
        _ if may_be_plain() => ClientTransport::PlainClient,
        Some(Speaker::Plain) => ClientTransport::PlainRefused,
        None => ClientTransport::Unprotected,
    }
}

/// Returns whether `address` is 127.0.0.1 or ::1. Other loopback addresses do not count, because the proxy of a service
/// mesh passes on remote connections from them.
fn is_localhost(address: Option<SocketAddr>) -> bool {
    address.is_some_and(|address| match address.ip() {
        IpAddr::V4(address) => address == Ipv4Addr::LOCALHOST,
        IpAddr::V6(address) => address.is_loopback(),
    })
}

/// Extracts the auth token from the headers, and strips any `Bearer` prefix. Without a token, the client is
/// identified by its connection, for example by its TLS certificate.
pub(crate) fn proof_of(headers: &HeaderMap) -> Proof<'_> {
    let Some(token) = headers.get(AUTHORIZATION).or_else(|| headers.get(ETCD_TOKEN)) else {
        return Proof::Connection;
    };
    let token = match token.as_bytes().split_at_checked("bearer ".len()) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case(b"bearer ") => token,
        _ => token.as_bytes(),
    };
    Proof::Token(token.trim_ascii())
}

/// Creates the `Gate` through which a call accesses the store with its client's permissions. The middleware must have
/// admitted the call.
pub(crate) fn gate_of<T>(node: &Node, request: &Request<T>) -> Gate {
    let principal = request.extensions().get().cloned().unwrap_or_default();
    let deadline = deadline::of_call(request.metadata(), node.limits().request_timeout);
    Gate::new(node.clone(), principal, budget_of(request.extensions()), deadline)
}
