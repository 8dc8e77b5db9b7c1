//! Tracks the client connections that graceful shutdown waits for.
//!
//! Replication connections from other nodes are excluded. They stay open until Raft stops, and Raft must keep running
//! until all clients are done. Waiting for them would always run into the shutdown timeout.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mokv_node::account::{Account, ConnectionBudget, Culprit};
use mokv_tls::Identity;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::codegen::http::Extensions;

use super::strangers::UnauthenticatedConnection;

/// A connection whose calls are refused is replaced once it is this old. The delay limits the rate of handshakes, and lets
/// a short command read the reason.
pub(crate) const REFUSED_CONNECTION_AGE_MIN: Duration = Duration::from_secs(2);

/// The calls of the peer service that only a connection of consensus carries.
const CONSENSUS_CALLS: [&str; 5] = ["Append", "Vote", "TransferLeader", "Snapshot", "Ping"];

/// Counts the open connections that graceful shutdown waits for. The listener counts as one connection, because it can
/// still accept new ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct OpenConnections(Arc<watch::Sender<usize>>);

impl OpenConnections {
    /// Registers a connection. It counts as open until the returned [`OpenConnection`] is dropped.
    pub(crate) fn open(
        &self,
        addresses: Option<ConnectionAddresses>,
        stranger: Option<UnauthenticatedConnection>,
    ) -> OpenConnection {
        self.0.send_modify(|open| *open += 1);
        let (open, is_counted) = (self.clone(), AtomicBool::new(true));
        let (is_for_nodes, is_for_consensus, is_direct) = Default::default();
        let (speaker, budget, certificate_refused, closing) = Default::default();
        let state = State {
            open,
            is_counted,
            is_for_nodes,
            is_for_consensus,
            is_direct,
            speaker,
            budget,
            certificate_refused,
            closing,
            addresses,
            stranger,
        };
        OpenConnection(ConnectionInfo(Arc::new(state)))
    }

    /// Waits until all counted connections are closed.
    pub(crate) async fn closed(&self) {
        // This cannot fail, because `self` keeps the sender alive.
        drop(self.0.subscribe().wait_for(|open| *open == 0).await);
    }
}

/// The addresses of both ends of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionAddresses {
    pub(super) remote: SocketAddr,
    pub(super) local: Option<SocketAddr>,
}

/// Guard that counts a connection as open until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenConnection(ConnectionInfo);

impl OpenConnection {
    pub(crate) fn info(&self) -> ConnectionInfo {
        self.0.clone()
    }

    pub(super) fn is_direct(&self) -> bool {
        self.0.0.is_direct.load(Ordering::Relaxed)
    }

    pub(super) fn connection(&self) -> Option<&ConnectionBudget> {
        self.0.0.budget.get()
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.do_not_wait();
    }
}

/// The identity of a connected client. Used only when the server has TLS enabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Speaker {
    /// A TLS client, identified by its certificate.
    Secure { identity: Identity, has_certificate: bool },
    /// A caller that claims to be another node. It connected to the peer port, or used SNI to ask for the certificate
    /// that is used between nodes.
    Peer {
        identity: Identity,
        /// Whether the certificate was rejected only because its host is not a known peer.
        is_unlisted: bool,
    },
    /// A plaintext client on a server that requires TLS. Its requests are untrusted, because they could be intercepted
    /// or forged.
    Plain,
}

/// Information about a connection, attached to each of its requests.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionInfo(Arc<State>);

#[derive(Debug)]
struct State {
    open: OpenConnections,
    is_counted: AtomicBool,
    /// Whether only cluster members may use this connection. Set if the connection was accepted after the client
    /// connection limit was reached. Cleared as soon as a member sends a request on it.
    is_for_nodes: AtomicBool,
    /// Whether the connection has carried one of [`CONSENSUS_CALLS`], and so belongs on the consensus thread.
    is_for_consensus: AtomicBool,
    /// Whether a flush sends at once, without waiting for more responses.
    is_direct: AtomicBool,
    /// The client's identity. Unset for a plaintext connection to a server that does not require TLS.
    speaker: OnceLock<Speaker>,
    /// When the client's certificate was refused. Unset if it was accepted, or if there is none.
    certificate_refused: OnceLock<Instant>,
    /// Asks an HTTP/2 connection to close gracefully.
    closing: Notify,
    /// Set before the first request is read.
    budget: OnceLock<ConnectionBudget>,
    addresses: Option<ConnectionAddresses>,
    /// Entry in the registry of unauthenticated connections. `None` if the connection is reserved for nodes.
    stranger: Option<UnauthenticatedConnection>,
}

impl ConnectionInfo {
    /// Records the client's identity. Called before the first request is read.
    pub(super) fn identify(&self, speaker: Speaker) {
        // `set` fails only if it is called twice, and each connection is identified only once.
        drop(self.0.speaker.set(speaker));
    }

    /// Records that the client has presented a certificate that is not accepted.
    pub(super) fn refuse_certificate(&self) {
        self.0.certificate_refused.get_or_init(Instant::now);
    }

    /// Records that a call was refused as unauthenticated. Closes the connection and returns `true` if its certificate was
    /// refused, because only a new connection can present a renewed one.
    pub(crate) fn refuse_call(&self) -> bool {
        let closes = self.0.certificate_refused.get().is_some_and(|at| at.elapsed() >= REFUSED_CONNECTION_AGE_MIN);
        if closes {
            self.0.closing.notify_one();
        }
        closes
    }

    /// Completes when [`ConnectionInfo::refuse_call`] closes the connection.
    pub(super) async fn closing(&self) {
        self.0.closing.notified().await;
    }

    /// Tells `mokv doctor` about a problem of this connection.
    pub(super) fn report(&self, culprit: &Culprit, what: &str) {
        self.0.budget.get().inspect(|budget| budget.report(culprit, what));
    }

    /// Registers the connection with the node's account.
    pub(crate) fn open_account(&self, account: &Account) -> ConnectionBudget {
        self.0.budget.get_or_init(|| account.open(self.address())).clone()
    }

    /// Returns who pays for a request. A request from inside the process counts as a connection of its own.
    pub(crate) fn budget_of(request: &Extensions, account: &Account) -> ConnectionBudget {
        request.get::<Self>().map_or_else(|| account.open(None), |connection| connection.open_account(account))
    }

    /// Returns the client's address.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.0.addresses.map(|addresses| addresses.remote)
    }

    /// Returns the address that the client has connected to.
    pub(crate) fn local_address(&self) -> Option<SocketAddr> {
        self.0.addresses?.local
    }

    pub(crate) fn speaker(&self) -> Option<&Speaker> {
        self.0.speaker.get()
    }

    /// Records that an authenticated client has sent a request on this connection.
    pub(crate) fn called_by_known(&self) {
        if let Some(stranger) = &self.0.stranger {
            stranger.become_known();
        }
    }

    /// Reserves this connection for other nodes. Client requests on it will be rejected.
    pub(super) fn keep_for_nodes(&self) {
        self.0.is_for_nodes.store(true, Ordering::Relaxed);
    }

    /// Records that another node has called `path` on this connection, which allows the connection to stay open.
    pub(crate) fn called_by_node(&self, path: &str) {
        self.0.is_for_nodes.store(false, Ordering::Relaxed);
        if path.strip_prefix("/mokv.internal.v1.Peer/").is_some_and(|call| CONSENSUS_CALLS.contains(&call)) {
            self.0.is_for_consensus.store(true, Ordering::Relaxed);
        }
    }

    /// Makes each flush send at once.
    pub(crate) fn stop_joining_writes(&self) {
        self.0.is_direct.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_for_consensus(&self) -> bool {
        self.0.is_for_consensus.load(Ordering::Relaxed)
    }

    pub(crate) fn is_for_nodes(&self) -> bool {
        self.0.is_for_nodes.load(Ordering::Relaxed)
    }

    /// Lets graceful shutdown proceed without waiting for this connection to close.
    pub(crate) fn do_not_wait(&self) {
        if self.0.is_counted.swap(false, Ordering::Relaxed) {
            self.0.open.0.send_modify(|open| *open -= 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn shutdown_ignores_excluded_connections() {
        let connections = OpenConnections::default();
        let (port, client, node) =
            (connections.open(None, None), connections.open(None, None), connections.open(None, None));
        let is_closed = || connections.closed().now_or_never().is_some();
        node.info().do_not_wait();
        drop(port);
        assert!(!is_closed(), "a client is still connected");
        let info = client.info();
        drop(client);
        assert!(is_closed());
        info.do_not_wait();
        drop(node);
        assert!(is_closed(), "each counts once");
    }
}
