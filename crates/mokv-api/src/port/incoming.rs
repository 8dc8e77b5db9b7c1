//! Accepts connections on the gRPC port.
//!
//! This module limits the number of connections and closes those that do not send the HTTP/2 preface in time. After the
//! preface, HTTP/2 pings detect dead clients.
//!
//! Incoming data passes through an [`AuthorityFilter`]. For most clients, the filter is removed after the first
//! request.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::{FutureExt, Stream, stream};
use mokv_base::problems::{Problem, Tracker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Sleep, sleep};
use tokio_util::io::poll_read_buf;

use super::authority::{AuthorityFilter, PREFACE};
use super::joined_writes::JoinedWrites;
use super::open_connections::{ConnectionAddresses, ConnectionInfo, OpenConnection, OpenConnections};
use super::send_buffer::LimitedTcp;
use super::small_frames::SmallFrames;
use super::strangers::UnauthenticatedConnections;
use super::tls::{Tls, Transport};

/// A node logs a warning at startup if its open file limit allows fewer client connections than this.
pub const USUAL_CONNECTIONS: usize = 8192;

/// The maximum number of client connections, and the resource that limits it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimit {
    /// Maximum number of concurrent client connections.
    pub max: usize,
    /// Name of the limiting resource, as shown in error messages.
    pub cause: &'static str,
}

impl Default for ConnectionLimit {
    fn default() -> Self {
        Self { max: USUAL_CONNECTIONS, cause: "the server's options" }
    }
}

/// Number of extra connections reserved for other nodes, so that clients cannot cut a node off from its cluster by
/// using up all connections. Further connections wait in the listen backlog.
const NODE_CONNECTIONS: usize = 64;

/// Timeout for a new client to send the HTTP/2 connection preface. On a slot that is reserved for nodes, a node must also
/// send a request within this time.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

/// The start of the HTTP/2 preface. One byte is not enough to detect HTTP/2, because `PUT` and `POST` also start with
/// `P`.
const HTTP2: &[u8] = b"PRI";

/// Size of the read buffer used while the `:authority` filter is active.
const FILTERED_BYTES: usize = 16 << 10;

/// Delay before retrying a failed `accept`. The usual cause is running out of file descriptors, so an immediate retry
/// would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A source of incoming connections: a TCP listener in production, or a simulated listener in tests.
pub trait Listener: Send + Sync + 'static {
    /// The type of an accepted connection.
    type Io: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Accepts the next connection. Errors are temporary, so the caller may retry.
    fn accept(&self) -> impl Future<Output = io::Result<Self::Io>> + Send;

    /// Returns the remote address of a connection, if it has one.
    fn address(_: &Self::Io) -> Option<SocketAddr> {
        None
    }

    /// Returns the address that the client has connected to, if there is one.
    fn local_address(_: &Self::Io) -> Option<SocketAddr> {
        None
    }
}

impl Listener for TcpListener {
    type Io = LimitedTcp;

    async fn accept(&self) -> io::Result<LimitedTcp> {
        accept_on_any(std::slice::from_ref(self)).await.map(LimitedTcp::new)
    }

    fn address(io: &LimitedTcp) -> Option<SocketAddr> {
        io.tcp().peer_addr().ok().map(canonical)
    }

    fn local_address(io: &LimitedTcp) -> Option<SocketAddr> {
        io.tcp().local_addr().ok().map(canonical)
    }
}

/// Turns `::ffff:10.0.0.1` into `10.0.0.1`. A socket for both IP versions reports IPv4 addresses in the first form.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Listens on several addresses at once, for example all addresses that a host name resolves to.
impl Listener for Vec<TcpListener> {
    type Io = LimitedTcp;

    async fn accept(&self) -> io::Result<LimitedTcp> {
        accept_on_any(self).await.map(LimitedTcp::new)
    }

    fn address(io: &LimitedTcp) -> Option<SocketAddr> {
        TcpListener::address(io)
    }

    fn local_address(io: &LimitedTcp) -> Option<SocketAddr> {
        TcpListener::local_address(io)
    }
}

/// Accepts the next connection that arrives at one of the `listeners`.
async fn accept_on_any(listeners: &[TcpListener]) -> io::Result<TcpStream> {
    let accepted = poll_fn(|cx| {
        let mut accepted = listeners.iter().map(|listener| listener.poll_accept(cx));
        accepted.find(Poll::is_ready).unwrap_or(Poll::Pending)
    });
    let (tcp, _) = accepted.await?;
    // Disable Nagle's algorithm so that small responses are sent immediately. This fails if the connection is already
    // closed, which the next read will report.
    drop(tcp.set_nodelay(true));
    Ok(tcp)
}

/// Limits the number of concurrent client connections.
#[derive(Debug, Clone)]
pub(crate) struct Places {
    free: Arc<Semaphore>,
    /// Maximum number of client connections.
    pub(crate) max: usize,
    strangers: UnauthenticatedConnections,
}

impl Places {
    pub(crate) fn new(max: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(max)), max, strangers: UnauthenticatedConnections::new((max / 2).max(1)) }
    }

    /// Returns the number of connection slots in use. This may include one slot acquired in advance for the next
    /// connection.
    pub(crate) fn taken(&self) -> usize {
        self.max.saturating_sub(self.free.available_permits())
    }
}

/// Returns an endless stream of accepted connections. The listener and each connection are registered in `open`.
pub(crate) fn connections<L: Listener>(
    listener: L,
    open: OpenConnections,
    places: Places,
    tls: Option<Tls>,
) -> impl Stream<Item = Connection<L::Io>> {
    let Places { free, strangers, .. } = places;
    let for_nodes = Arc::new(Semaphore::new(NODE_CONNECTIONS));
    let listening = open.open(None, None);
    stream::unfold((listener, listening), move |(listener, listening)| {
        let (free, for_nodes, open, tls) = (free.clone(), for_nodes.clone(), open.clone(), tls.clone());
        let strangers = strangers.clone();
        async move {
            let (mut permit, mut is_for_nodes) = tokio::select! {
                biased;
                permit = free.clone().acquire_owned() => (permit.ok()?, false),
                permit = for_nodes.acquire_owned() => (permit.ok()?, true),
            };
            let io = accept(&listener).await;
            if let (true, Ok(freed)) = (is_for_nodes, free.try_acquire_owned()) {
                (permit, is_for_nodes) = (freed, false);
            }
            let (stranger, closed) = (!is_for_nodes).then(|| strangers.add()).unzip();
            let counted = open.open(addresses::<L>(&io), stranger);
            let connection = Connection::new(io, tls, permit, counted, closed);
            Some((connection, (listener, listening)))
        }
    })
}

/// Returns the addresses of both ends of a connection.
pub(crate) fn addresses<L: Listener>(io: &L::Io) -> Option<ConnectionAddresses> {
    Some(ConnectionAddresses { remote: L::address(io)?, local: L::local_address(io) })
}

/// Accepts the next connection. If `accept` fails, records a problem and retries after a short delay.
pub(crate) async fn accept<L: Listener>(listener: &L) -> L::Io {
    let mut tracker = Tracker::new(Problem::Listener);
    loop {
        match Listener::accept(listener).await {
            Ok(io) => return io,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracker.fail(format_args!("failed to accept a connection: {error}"));
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// An accepted connection. It counts toward the connection limit until it is dropped.
pub(crate) struct Connection<I> {
    io: JoinedWrites<Transport<I>>,
    /// Number of bytes of the HTTP/2 preface that have not been read yet.
    missing_preface: usize,
    /// The [`OPENING_TIMEOUT`]. `None` once the client has met it.
    opening: Option<Pin<Box<Sleep>>>,
    /// The `:authority` filter and its buffers. `None` once filtering is no longer needed.
    filtered: Option<Box<Filtered>>,
    /// Merges small HTTP/2 frames. `None` for an HTTP/1 connection.
    small_frames: Option<SmallFrames>,
    /// Signals that this connection has been evicted because there are too many unauthenticated connections. `None`
    /// once the client has authenticated (see [`UnauthenticatedConnections`]).
    closed: Option<oneshot::Receiver<()>>,
    open: OpenConnection,
    _permit: OwnedSemaphorePermit,
}

/// An `AuthorityFilter` together with its input and output buffers.
struct Filtered {
    filter: AuthorityFilter,
    input: BytesMut,
    output: BytesMut,
}

impl Filtered {
    fn new() -> Box<Self> {
        let filter = AuthorityFilter::new();
        Box::new(Self { filter, input: BytesMut::new(), output: BytesMut::new() })
    }

    fn is_done(&self) -> bool {
        self.filter.is_done() && self.output.is_empty()
    }

    /// Reads from `io` and passes the data through the filter. Returns the number of bytes read, or 0 at EOF.
    fn poll_fill<I: AsyncRead + Unpin>(&mut self, io: &mut I, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.input.reserve(FILTERED_BYTES);
        let read = ready!(poll_read_buf(Pin::new(&mut *io), cx, &mut self.input))?;
        self.filter.pass(&mut self.input, &mut self.output);
        Poll::Ready(Ok(read))
    }

    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.output.is_empty() {
            if ready!(self.poll_fill(io, cx))? == 0 {
                return Poll::Ready(Ok(()));
            }
        }
        buf.put_slice(&self.output.split_to(self.output.len().min(buf.remaining())));
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> Connection<I> {
    /// Wraps an accepted socket.
    ///
    /// `closed` fires if the connection must close to make room for a newer one. Pass `None` if the connection uses one
    /// of the slots reserved for cluster members.
    fn new(
        io: I,
        tls: Option<Tls>,
        permit: OwnedSemaphorePermit,
        open: OpenConnection,
        closed: Option<oneshot::Receiver<()>>,
    ) -> Self {
        if closed.is_none() {
            open.info().keep_for_nodes();
        }
        let io = JoinedWrites::new(Transport::new(io, tls, open.info()));
        Self {
            io,
            missing_preface: PREFACE.len(),
            opening: Some(Box::pin(sleep(OPENING_TIMEOUT))),
            filtered: Some(Filtered::new()),
            small_frames: None,
            closed,
            open,
            _permit: permit,
        }
    }

    /// Peeks at the client's first bytes and returns whether the client uses HTTP/2.
    pub(super) async fn speaks_http2(&mut self) -> io::Result<bool> {
        poll_fn(|cx| self.poll_speaks_http2(cx)).await
    }

    fn poll_speaks_http2(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        loop {
            let Some(filtered) = &mut self.filtered else { return Poll::Ready(Ok(true)) };
            if filtered.output.len() >= HTTP2.len() {
                return Poll::Ready(Ok(filtered.output.starts_with(HTTP2)));
            }
            let filled = filtered.poll_fill(&mut self.io, cx);
            if ready!(self.unless_unwelcome(cx, filled))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Fails a pending read or write if the client has missed the [`OPENING_TIMEOUT`], or if it was evicted because there
    /// are too many unauthenticated connections.
    fn unless_unwelcome<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        self.opening.take_if(|_| self.missing_preface == 0 && !self.open.info().is_for_nodes());
        if self.opening.as_mut().is_some_and(|timeout| timeout.poll_unpin(cx).is_ready()) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        if let Some(Poll::Ready(evicted)) = self.closed.as_mut().map(|closed| closed.poll_unpin(cx)) {
            self.closed = None;
            if evicted.is_ok() {
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
        }
        Poll::Pending
    }

    fn poll_read_filtered(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Some(filtered) = &mut self.filtered else { return Pin::new(&mut self.io).poll_read(cx, buf) };
        let read = filtered.poll_read(&mut self.io, cx, buf);
        if filtered.is_done() {
            self.filtered = None;
        }
        read
    }
}

impl<I> Connection<I> {
    pub(super) fn info(&self) -> ConnectionInfo {
        self.open.info()
    }

    /// Starts merging small HTTP/2 frames. Must be called before the first read.
    pub(super) fn join_small_frames(&mut self) {
        self.small_frames = Some(SmallFrames::new());
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncRead for Connection<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.open.connection().is_some_and(|budget| budget.poll_may_read(cx).is_pending()) {
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let read = self.poll_read_filtered(cx, buf);
        if let Some(small_frames) = &mut self.small_frames {
            let joined = small_frames.join(&mut buf.filled_mut()[before..]);
            buf.set_filled(before + joined);
        }
        self.missing_preface = self.missing_preface.saturating_sub(buf.filled().len() - before);
        self.unless_unwelcome(cx, read)
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Connection<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, data);
        if let (Poll::Ready(Ok(bytes)), Some(budget)) = (&written, self.open.connection()) {
            budget.note_moved(*bytes);
        }
        self.unless_unwelcome(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed =
            if self.open.is_direct() { self.io.poll_flush_now(cx) } else { Pin::new(&mut self.io).poll_flush(cx) };
        self.unless_unwelcome(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn connected() -> (TcpStream, Connection<LimitedTcp>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let client = TcpStream::connect(listener.local_addr().expect("address")).await.expect("connect");
        let mut incoming = Box::pin(connections(listener, OpenConnections::default(), Places::new(1), None));
        (client, incoming.next().await.expect("never ends"))
    }

    #[tokio::test]
    async fn only_nodes_may_exceed_the_connection_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let mut incoming = Box::pin(connections(listener, OpenConnections::default(), Places::new(1), None));
        let mut clients = Vec::new();
        let mut next = async || {
            let mut client = TcpStream::connect(address).await.expect("connect");
            client.write_all(&[0; PREFACE.len()]).await.expect("write");
            clients.push(client);
            let mut connection = incoming.next().await.expect("never ends");
            connection.read_exact(&mut [0; PREFACE.len()]).await.expect("read");
            connection
        };
        let first = next().await;
        let (mut node, mut client) = (next().await, next().await);
        assert_eq!([&first, &node, &client].map(|of| of.info().is_for_nodes()), [false, true, true]);
        drop(first);
        assert!(!next().await.info().is_for_nodes(), "a client slot should be free again");
        node.info().called_by_node("/mokv.internal.v1.Join/Identify");
        tokio::time::pause();
        assert_eq!(client.read_u8().await.expect_err("cut").kind(), io::ErrorKind::TimedOut);
        let later = tokio::time::timeout(OPENING_TIMEOUT * 10, node.read_u8()).await;
        assert!(later.is_err(), "{later:?}");
    }

    #[tokio::test]
    async fn oldest_unauthenticated_connection_is_closed_at_the_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let mut incoming = Box::pin(connections(listener, OpenConnections::default(), Places::new(4), None));
        let mut clients = Vec::new();
        let mut next = async || {
            clients.push(TcpStream::connect(address).await.expect("connect"));
            incoming.next().await.expect("never ends")
        };
        let (mut known, mut oldest) = (next().await, next().await);
        known.info().called_by_known();
        let (_second, _third) = (next().await, next().await);
        assert_eq!(oldest.read_u8().await.expect_err("closed").kind(), io::ErrorKind::ConnectionAborted);
        clients[0].write_all(b"x").await.expect("write");
        assert_eq!(known.read_u8().await.expect("open"), b'x');
    }

    #[tokio::test]
    async fn incomplete_preface_times_out() {
        let (mut client, mut connection) = connected().await;
        client.write_all(&[0; PREFACE.len() - 1]).await.expect("write");
        let mut first = [0; PREFACE.len() - 1];
        connection.read_exact(&mut first).await.expect("read the partial preface");
        tokio::time::pause();
        let error = connection.read_u8().await.expect_err("cut");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn connection_may_idle_after_the_preface() {
        let (mut client, mut connection) = connected().await;
        client.write_all(&[0; PREFACE.len()]).await.expect("write");
        let mut first = [0; PREFACE.len()];
        connection.read_exact(&mut first).await.expect("read");
        tokio::time::pause();
        let later = tokio::time::timeout(OPENING_TIMEOUT * 10, connection.read_u8()).await;
        assert!(later.is_err(), "{later:?}");
    }
}
