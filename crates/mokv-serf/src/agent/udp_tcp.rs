//! The production transport, which binds a UDP socket and a TCP listener to the same address.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};

use bytes::{Bytes, BytesMut};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::transport::{BoxFuture, BoxStream, Transport};

/// Maximum size of a UDP datagram, in bytes.
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Maximum number of attempts to find an ephemeral port that is free for both TCP and UDP.
const PORT_ATTEMPTS: usize = 32;

/// Number of connections that may wait to be accepted. Clients open whole pools at once.
const BACKLOG: i32 = 1024;

/// Binds a TCP listener. `[::]` covers IPv4 too, whatever the system's default is.
pub fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket(addr, Type::STREAM)?;
    // Let a restarted node bind while its old connections are in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.bind(&addr.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn socket(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, None)?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// A transport that listens for UDP and TCP on the same address.
///
/// When bound to `[::]`, the transport also handles IPv4.
/// IPv4-mapped peer addresses are converted to plain IPv4, because nodes are compared by address.
#[derive(Debug)]
pub struct UdpTcp {
    local_addr: SocketAddr,
    udp: UdpSocket,
    tcp: TcpListener,
    /// Reusable receive buffer. Each datagram is copied out into an allocation of its exact size.
    buffer: Mutex<BytesMut>,
}

impl UdpTcp {
    /// Binds a UDP socket and a TCP listener to `addr`. If the port is 0, picks a port that is free for both protocols.
    pub async fn bind(addr: SocketAddr) -> io::Result<Self> {
        let mut attempts = if addr.port() == 0 { PORT_ATTEMPTS } else { 1 };
        loop {
            attempts -= 1;
            match Self::bind_once(addr).await {
                // Retry, because the port that the OS picked for TCP is already in use for UDP.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && attempts > 0 => {}
                result => return result,
            }
        }
    }

    async fn bind_once(addr: SocketAddr) -> io::Result<Self> {
        let (tcp, udp) = (bind_tcp(addr)?, socket(addr, Type::DGRAM)?);
        // Do not set SO_REUSEADDR on this socket, because two nodes could then silently share a port.
        udp.bind(&tcp.local_addr()?.into())?;
        let udp = UdpSocket::from_std(udp.into())?;
        let local_addr = udp.local_addr()?;
        // Wait for write readiness now, because `try_send_to` fails until tokio has seen the socket become writable.
        udp.writable().await?;
        let buffer = Mutex::new(BytesMut::with_capacity(DATAGRAM_BYTES_MAX));
        Ok(Self { local_addr, udp, tcp, buffer })
    }

    /// Receives a datagram without blocking. Fails with `WouldBlock` if no datagram is available.
    fn try_recv(&self) -> io::Result<(SocketAddr, Bytes)> {
        let mut buffer = self.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        buffer.clear();
        let (_, from) = self.udp.try_recv_buf_from(&mut *buffer)?;
        Ok((canonical(from), Bytes::copy_from_slice(&buffer)))
    }
}

impl Transport for UdpTcp {
    fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    fn send_to(&self, to: SocketAddr, datagram: Bytes) {
        // Treat send errors, such as a full buffer or a missing route, as ordinary packet loss.
        let _ = self.udp.try_send_to(&datagram, mapped(to, self.local_addr));
    }

    fn recv_from(&self) -> BoxFuture<'_, io::Result<(SocketAddr, Bytes)>> {
        Box::pin(async {
            loop {
                self.udp.readable().await?;
                match self.try_recv() {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    result => return result,
                }
            }
        })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<BoxStream>> {
        Box::pin(async move {
            let stream = TcpStream::connect(to).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as BoxStream)
        })
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async {
            let (stream, from) = self.tcp.accept().await?;
            stream.set_nodelay(true)?;
            Ok((Box::new(stream) as BoxStream, canonical(from)))
        })
    }
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4. Other addresses are returned unchanged.
fn canonical(addr: SocketAddr) -> SocketAddr {
    match addr.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddr::new(ip.into(), addr.port()),
        IpAddr::V6(_) => addr,
    }
}

/// Converts an IPv4 destination to an IPv4-mapped IPv6 address if the local socket uses IPv6.
fn mapped(to: SocketAddr, local: SocketAddr) -> SocketAddr {
    match (to.ip(), local.ip()) {
        (IpAddr::V4(ip), IpAddr::V6(_)) => SocketAddr::new(ip.to_ipv6_mapped().into(), to.port()),
        _ => to,
    }
}

#[cfg(test)]
#[allow(clippy::print_stderr)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;

    /// Generous timeout for operations on the loopback interface.
    const PATIENCE: Duration = Duration::from_secs(10);

    async fn any(ip: impl Into<IpAddr>) -> UdpTcp {
        UdpTcp::bind(SocketAddr::new(ip.into(), 0)).await.expect("bind")
    }

    fn loopback(port: u16) -> SocketAddr {
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)
    }

    async fn received(transport: &UdpTcp) -> (SocketAddr, Bytes) {
        timeout(PATIENCE, transport.recv_from()).await.expect("a datagram").expect("receive")
    }

    async fn exchange(one: &UdpTcp, other: &UdpTcp, to: SocketAddr) {
        one.send_to(to, Bytes::from_static(b"datagram"));
        let (from, datagram) = received(other).await;
        assert_eq!(datagram, "datagram");
        other.send_to(from, Bytes::from_static(b"back"));
        let (from, datagram) = received(one).await;
        assert_eq!((from, datagram), (to, Bytes::from_static(b"back")));

        let (connected, accepted) = tokio::join!(one.connect(to), other.accept());
        let (mut connected, (mut accepted, _)) = (connected.expect("connect"), accepted.expect("accept"));
        connected.write_all(b"stream").await.expect("write");
        connected.shutdown().await.expect("shut down");
        let mut read = Vec::new();
        timeout(PATIENCE, accepted.read_to_end(&mut read)).await.expect("an end").expect("read");
        assert_eq!(read, b"stream");
    }

    #[tokio::test]
    async fn datagrams_and_connections_arrive_at_one_port() {
        let (one, other) = (any(Ipv4Addr::LOCALHOST).await, any(Ipv4Addr::LOCALHOST).await);
        assert_ne!(one.local_addr().port(), 0);
        exchange(&one, &other, other.local_addr()).await;
    }

    /// Returns `true` if IPv6 is available. Containers often have IPv6 disabled.
    async fn has_ipv6() -> bool {
        let has = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).await.is_ok();
        if !has {
            eprintln!("SKIPPED: IPv6 is not available");
        }
        has
    }

    #[tokio::test]
    async fn ipv6_is_supported() {
        if !has_ipv6().await {
            return;
        }
        let (one, other) = (any(Ipv6Addr::LOCALHOST).await, any(Ipv6Addr::LOCALHOST).await);
        exchange(&one, &other, other.local_addr()).await;
    }

    #[tokio::test]
    async fn ipv6_wildcard_handles_ipv4() {
        if !has_ipv6().await {
            return;
        }
        let (wildcard, four) = (any(Ipv6Addr::UNSPECIFIED).await, any(Ipv4Addr::LOCALHOST).await);
        exchange(&four, &wildcard, loopback(wildcard.local_addr().port())).await;
        exchange(&wildcard, &four, four.local_addr()).await;
    }

    #[tokio::test]
    async fn the_largest_datagram_arrives() {
        let (one, other) = (any(Ipv4Addr::LOCALHOST).await, any(Ipv4Addr::LOCALHOST).await);
        for size in [65_507, 0, 1400] {
            let datagram = Bytes::from(vec![7; size]);
            one.send_to(other.local_addr(), datagram.clone());
            assert_eq!(received(&other).await, (one.local_addr(), datagram));
        }
    }

    #[tokio::test]
    async fn bind_fails_if_tcp_or_udp_port_is_in_use() {
        let taken = any(Ipv4Addr::LOCALHOST).await;
        let error = UdpTcp::bind(taken.local_addr()).await.expect_err("taken");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);

        let udp = UdpSocket::bind(loopback(0)).await.expect("bind");
        let error = UdpTcp::bind(udp.local_addr().expect("address")).await.expect_err("taken");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    /// This test uses a dedicated loopback address so that no other test can take the port between the two binds.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn port_can_be_rebound_immediately() {
        let one = any(Ipv4Addr::new(127, 0, 0, 77)).await;
        let addr = one.local_addr();
        let other = any(Ipv4Addr::LOCALHOST).await;
        exchange(&other, &one, addr).await;
        drop(one);
        UdpTcp::bind(addr).await.expect("bind again");
    }
}
