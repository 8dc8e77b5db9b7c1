//! Binds the server's ports. If `localhost` resolves to both an IPv4 and an IPv6 address, the server listens on both.

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::Bytes;
use futures_util::future::select_all;
use mokv_net::Resolver;
use mokv_serf::agent::{BoxFuture, BoxStream, Transport, UdpTcp, bind_tcp};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::config::Config;
use super::{RunError, own_address};

/// Interval between attempts to bind a port that is still in use after an in-process restart.
const CLOSE_POLL: std::time::Duration = std::time::Duration::from_millis(20);

/// Idle time before TCP sends a keepalive probe. Redis uses the same default.
const KEEPALIVE_IDLE: std::time::Duration = std::time::Duration::from_secs(300);

/// The server's bound TCP listeners. Tests construct this directly so that they can use port 0.
pub struct Listeners {
    /// Listeners for gRPC calls from clients and other nodes.
    pub rpc: Vec<TcpListener>,
    /// Listeners for metrics and health probes.
    pub metrics: Vec<TcpListener>,
    /// Listeners for Redis clients. Empty if the Redis port is off.
    pub redis: Vec<TcpListener>,
}

impl Listeners {
    async fn bind(binder: Binder<'_>) -> Result<Self, RunError> {
        let config = binder.config;
        Ok(Self {
            rpc: binder.listen("gRPC", &config.rpc_listen).await?,
            metrics: binder.listen("metrics", &config.metrics_listen).await?,
            redis: match config.redis_listen_addr() {
                Some(address) => binder.open("Redis", &address, bind_with_keepalive).await?,
                None => Vec::new(),
            },
        })
    }
}

/// Binds all ports. If a port is in use, retries until the deadline, because old sockets may
/// still be closing after an in-process restart.
pub(super) async fn open_ports(binder: Binder<'_>, until: Instant) -> Result<(GossipPort, Listeners), RunError> {
    loop {
        let opened = async { Ok((binder.listen_to_gossip().await?, Listeners::bind(binder).await?)) };
        match opened.await {
            Err(RunError::Listen { source, .. })
                if source.kind() == io::ErrorKind::AddrInUse && Instant::now() < until =>
            {
                sleep(CLOSE_POLL).await;
            }
            opened => return opened,
        }
    }
}

/// Binds a port with TCP keepalive enabled, so that dead clients are detected.
async fn bind_with_keepalive(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = bind_tcp(address)?;
    let socket = SockRef::from(&listener);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))?;
    Ok(listener)
}

/// Turns listen addresses into sockets.
#[derive(Clone, Copy)]
pub(super) struct Binder<'a> {
    pub(super) config: &'a Config,
    pub(super) resolver: &'a Resolver,
}

impl Binder<'_> {
    pub(super) async fn listen(self, what: &'static str, addresses: &[String]) -> Result<Vec<TcpListener>, RunError> {
        let mut listeners = Vec::new();
        for address in addresses {
            listeners.extend(self.open(what, address, |address| ready(bind_tcp(address))).await?);
        }
        Ok(listeners)
    }

    async fn listen_to_gossip(self) -> Result<GossipPort, RunError> {
        if self.config.standalone || self.config.etcd.is_some() {
            return Ok(GossipPort::new(Vec::new()));
        }
        self.open("gossip", &self.config.gossip_listen_addr(), UdpTcp::bind).await.map(GossipPort::new)
    }

    async fn open<L, F: Future<Output = io::Result<L>>>(
        self,
        what: &'static str,
        address: &str,
        bind: impl Fn(SocketAddr) -> F,
    ) -> Result<Vec<L>, RunError> {
        let failed = |source| RunError::Listen { what, address: address.to_owned(), source };
        let mut addresses = own_address::look_up(self.resolver, address).await.map_err(failed)?;
        // `[::]` covers both IP versions, or IPv4 on a machine without IPv6. Under etcd's flags so does `0.0.0.0`, as in Go.
        if let [only] = addresses[..]
            && only.ip().is_unspecified()
            && (only.is_ipv6() || self.config.etcd.is_some())
        {
            addresses = vec![(Ipv6Addr::UNSPECIFIED, only.port()).into(), (Ipv4Addr::UNSPECIFIED, only.port()).into()];
        }
        bind_to(&addresses, bind).await.map_err(failed)
    }
}

/// Binds the first address in `addresses` that belongs to this machine. Binding more than one could expose the port to
/// a network that the operator did not intend.
///
/// As an exception, if the list contains only loopback addresses, all of them are bound.
async fn bind_to<L, F: Future<Output = io::Result<L>>>(
    addresses: &[SocketAddr],
    bind: impl Fn(SocketAddr) -> F,
) -> io::Result<Vec<L>> {
    let binds_all = addresses.iter().all(|address| address.ip().is_loopback());
    let (mut bound, mut tried) = (Vec::new(), BTreeSet::new());
    let mut foreign = io::Error::new(io::ErrorKind::NotFound, "the hostname did not resolve to any address");
    // Skip duplicates, because the resolver may return the same address twice.
    for address in addresses.iter().filter(|address| tried.insert(**address)) {
        match bind(*address).await {
            Ok(listener) => bound.push(listener),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(error) => foreign = error,
        }
        if !binds_all && !bound.is_empty() {
            break;
        }
    }
    if bound.is_empty() { Err(foreign) } else { Ok(bound) }
}

/// A gossip transport that listens on one or more addresses. The first address is reported as the local address.
///
/// A standalone node has no address here, so it neither hears nor reaches anyone.
pub struct GossipPort {
    sockets: Vec<UdpTcp>,
}

impl GossipPort {
    fn new(sockets: Vec<UdpTcp>) -> Self {
        Self { sockets }
    }

    /// Returns the socket with the same IP version as `to`, falling back to the first socket.
    fn towards(&self, to: SocketAddr) -> Option<&UdpTcp> {
        let reaches = |one: &&UdpTcp| one.local_addr().is_ipv4() == to.is_ipv4();
        self.sockets.iter().find(reaches).or(self.sockets.first())
    }
}

impl Transport for GossipPort {
    fn local_addr(&self) -> SocketAddr {
        self.sockets.first().map_or((Ipv4Addr::LOCALHOST, 0).into(), Transport::local_addr)
    }

    fn send_to(&self, to: SocketAddr, datagram: Bytes) {
        if let Some(socket) = self.towards(to) {
            socket.send_to(to, datagram);
        }
    }

    fn recv_from(&self) -> BoxFuture<'_, io::Result<(SocketAddr, Bytes)>> {
        first(self.sockets.iter().map(Transport::recv_from).collect())
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<BoxStream>> {
        match self.towards(to) {
            Some(socket) => socket.connect(to),
            None => Box::pin(ready(Err(io::ErrorKind::NotConnected.into()))),
        }
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        first(self.sockets.iter().map(Transport::accept).collect())
    }
}

/// Waits for the first of `futures`, or forever if there are none.
fn first<'a, T: Send + 'a>(futures: Vec<BoxFuture<'a, T>>) -> BoxFuture<'a, T> {
    Box::pin(async { if futures.is_empty() { pending().await } else { select_all(futures).await.0 } })
}

/// Formats the listeners' addresses as a comma-separated list for log messages.
pub(super) fn shown(listeners: &[TcpListener]) -> String {
    let addresses = listeners.iter().filter_map(|listener| listener.local_addr().ok());
    addresses.map(|address| address.to_string()).collect::<Vec<_>>().join(", ")
}

/// These tests run only on Linux, because they need several loopback addresses.
#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    fn address(last: u8, port: u16) -> SocketAddr {
        (Ipv4Addr::new(127, 0, 0, last), port).into()
    }

    #[tokio::test]
    async fn binds_all_loopback_addresses_or_first_local_one() {
        let port = TcpListener::bind(address(91, 0)).await.expect("a port").local_addr().expect("an address").port();
        // 192.0.2.1 is reserved for documentation, so it cannot be bound.
        let foreign = SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), port));
        let listen = async |addresses: &[SocketAddr]| bind_to(addresses, TcpListener::bind).await;
        let twice = [address(91, port), address(92, port), address(91, port)];
        let listeners = listen(&twice).await.expect("two of them");
        assert_eq!(shown(&listeners), format!("127.0.0.91:{port}, 127.0.0.92:{port}"));
        let taken = listen(&[address(93, port), address(92, port)]).await.expect_err("taken");
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        let one = listen(&[foreign, address(94, port), address(95, port)]).await.expect("one of them");
        assert_eq!(shown(&one), format!("127.0.0.94:{port}"));
        assert!(listen(&[foreign]).await.is_err() && listen(&[]).await.is_err());
    }

    #[tokio::test]
    async fn gossip_arrives_at_each_address() {
        let bound = bind_to(&[address(96, 0), address(97, 0)], UdpTcp::bind).await.expect("two ports");
        let addresses: Vec<_> = bound.iter().map(Transport::local_addr).collect();
        let (port, sender) = (GossipPort::new(bound), UdpTcp::bind(address(98, 0)).await.expect("a port"));
        for to in addresses {
            sender.send_to(to, Bytes::from_static(b"hello"));
            assert_eq!(
                port.recv_from().await.expect("a datagram"),
                (sender.local_addr(), Bytes::from_static(b"hello"))
            );
            let (connected, accepted) = tokio::join!(sender.connect(to), port.accept());
            assert!(connected.is_ok() && accepted.is_ok());
        }
    }
}
