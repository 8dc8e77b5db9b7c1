//! Listens on etcd's peer URLs.
//!
//! Release `17572ca` uses these ports for gossip. During an upgrade from that release, a node therefore serves both
//! gossip and Raft on them. The first byte of each connection identifies the protocol.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

use super::config::Config;
use super::gossip::{gossip_options, policy};
use super::listeners::{GossipPort, listen};
use super::{GossipSetup, RunError, Stop, reached, start_gossip};
use crate::cluster::etcd_mode::EtcdMode;
use crate::cluster::gossip;
use crate::node::Node;
use crate::rpc::{self, HANDSHAKE, LimitedTcp, Listener, accept_on_any};

/// The first byte of a plaintext HTTP/2 connection. Gossip connections never start with this byte.
const HTTP2: u8 = b'P';

/// Timeout for the first byte of a connection.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of connections that wait for their first byte, or for gossip to accept them.
const WAITING_MAX: usize = 64;

/// The bound peer URLs of a node.
pub(super) struct PeerUrls {
    /// The listeners of each URL, and whether they use TLS.
    listeners: Vec<(Vec<TcpListener>, bool)>,
    config: Config,
}

impl PeerUrls {
    /// Binds the peer URLs. Returns `None` if the node was not started with etcd's flags.
    pub(super) async fn bind(config: &Config) -> Result<Option<Self>, RunError> {
        let Some(etcd) = &config.etcd else { return Ok(None) };
        let mut listeners = Vec::new();
        for mut url in etcd.peer_listeners(config) {
            if url.address.host.is_empty() {
                url.address.host = "0.0.0.0".into();
            }
            listeners.push((listen("peers", &[url.address.to_string()]).await?, url.is_tls));
        }
        Ok(Some(Self { listeners, config: config.clone() }))
    }

    /// Spawns the tasks that serve the peer URLs. They run until the server drains its connections at shutdown.
    pub(super) fn serve(
        self,
        node: &Node,
        port: &rpc::PeerPort,
        tls: Option<&rpc::Tls>,
        stopping: &watch::Receiver<Stop>,
    ) {
        let (to_gossip, for_gossip) = mpsc::channel(WAITING_MAX);
        if let Some(mode) = node.membership().etcd_mode().filter(|mode| mode.is_upgrading()) {
            let gossiping = gossip_until_upgraded(node.clone(), mode.clone(), self.config, for_gossip);
            node.tasks().spawn(async {
                if let Err(error) = gossiping.await {
                    tracing::error!(%error, "cannot gossip, so members of the older release will report this one as failed");
                }
            });
        }
        for (listeners, is_tls) in self.listeners {
            let listener = SharedListener { listeners, to_gossip: to_gossip.clone(), silent: Mutex::default() };
            let (tls, shutdown) = (tls.filter(|_| is_tls).cloned(), reached(stopping.clone(), Stop::Drain));
            node.tasks().spawn(port.clone().serve(listener, tls, shutdown));
        }
    }
}

async fn gossip_until_upgraded(
    node: Node,
    mode: EtcdMode,
    config: Config,
    connections: mpsc::Receiver<TcpStream>,
) -> Result<(), RunError> {
    let listener = GossipPort::beside_peer_urls(&config, connections).await?;
    let (options, (feed, _)) = (gossip_options(&config).await?, gossip::feed());
    let gossip = start_gossip(node.tasks(), &node, GossipSetup { listener, options, feed, policy: policy(&config) })?;
    mode.upgraded().await;
    gossip.shutdown();
    node.membership().forget_peers();
    Ok(())
}

/// A listener that returns Raft connections, and forwards gossip connections to the gossip agent.
struct SharedListener {
    listeners: Vec<TcpListener>,
    /// Closed while the node does not gossip.
    to_gossip: mpsc::Sender<TcpStream>,
    /// The connections whose first byte has not arrived.
    silent: Mutex<FuturesUnordered<FirstByte>>,
}

/// Yields a connection and its first byte, or `None` if the byte does not arrive.
type FirstByte = BoxFuture<'static, Option<(TcpStream, u8)>>;

fn first_byte(connection: TcpStream) -> FirstByte {
    Box::pin(async {
        let mut first = [0];
        let read = timeout(FIRST_BYTE_TIMEOUT, connection.peek(&mut first)).await.ok()?.ok()?;
        (read == 1).then_some((connection, first[0]))
    })
}

impl Listener for SharedListener {
    type Io = LimitedTcp;

    async fn accept(&self) -> io::Result<LimitedTcp> {
        let mut silent = self.silent.lock().await;
        loop {
            tokio::select! {
                biased;
                Some(first) = silent.next() => match first {
                    Some((connection, HANDSHAKE | HTTP2)) => return Ok(LimitedTcp::new(connection)),
                    // Gossip retries if its connection is closed.
                    Some((connection, _)) => drop(self.to_gossip.try_send(connection)),
                    None => {}
                },
                accepted = accept_on_any(&self.listeners), if silent.len() < WAITING_MAX => match self.to_gossip.is_closed() {
                    true => return accepted.map(LimitedTcp::new),
                    false => silent.push(first_byte(accepted?)),
                },
            }
        }
    }

    fn address(io: &LimitedTcp) -> Option<SocketAddr> {
        TcpListener::address(io)
    }
}
