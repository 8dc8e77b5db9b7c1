//! The network abstraction that the agent uses to exchange datagrams and open connections.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

/// A pinned, heap-allocated future that can be sent between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A bidirectional byte stream whose read and write halves operate and close independently.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A type-erased connection to a peer.
pub type BoxStream = Box<dyn Stream>;

/// The network interface of a node. Production code uses [`UdpTcp`](super::UdpTcp), and simulators provide their own
/// implementation.
///
/// All returned futures must be cancel safe. Dropping a future before it completes must not lose a datagram or a
/// connection.
pub trait Transport: Send + Sync + 'static {
    /// Returns the local address on which datagrams and connections are received.
    fn local_addr(&self) -> SocketAddr;

    /// Sends a datagram without blocking. The datagram is silently dropped if it cannot be sent.
    fn send_to(&self, to: SocketAddr, datagram: Bytes);

    /// Receives the next datagram and returns it with the sender's address.
    fn recv_from(&self) -> BoxFuture<'_, io::Result<(SocketAddr, Bytes)>>;

    /// Opens a connection to a peer. The caller is responsible for applying a timeout.
    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<BoxStream>>;

    /// Accepts the next inbound connection and returns it with the peer's address.
    fn accept(&self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>>;
}
