//! Serves TLS and plaintext on the same port, using the first byte of each connection to tell them apart.
//!
//! The TLS handshake runs on the first read or write, so a slow client cannot block the accept loop. The client is
//! identified by its certificate before its first request is read.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use mokv_base::environment::runtime::WallClock;
use mokv_node::account::Culprit;
use mokv_proto::phrases::TLS_HANDSHAKE;
use mokv_tls::{Accepted, Accepting, Certificate, Hello, Identity, ServerTls};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::rustls::pki_types::UnixTime;

use super::open_connections::{ConnectionInfo, Speaker};
use super::tls_problems::{Expiring, report_failed_handshake};

/// The first byte that a TLS client sends: the record type of a handshake message.
const HANDSHAKE: u8 = 0x16;

/// TLS configuration for a node's gRPC port. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Tls {
    server: Arc<ServerTls>,
    /// Separate certificates for calls between nodes. If `None`, nodes use `server` too.
    of_nodes: Option<Arc<ServerTls>>,
    /// Whether plaintext connections are accepted in addition to TLS connections.
    takes_plain: bool,
    plain: Arc<AtomicUsize>,
    /// Whether to always present the peer certificate, regardless of SNI.
    is_for_peer_port: bool,
    /// Whether a certificate must have a common name to identify a user, as in etcd.
    needs_common_name: bool,
}

impl Tls {
    /// Creates a configuration from the server's certificates. If `takes_plain` is true, plaintext connections are also
    /// accepted.
    pub fn new(server: Arc<ServerTls>, takes_plain: bool) -> Self {
        Self {
            server,
            of_nodes: None,
            takes_plain,
            plain: Arc::default(),
            is_for_peer_port: false,
            needs_common_name: false,
        }
    }

    /// Returns the configuration of a port that serves only nodes.
    pub(crate) fn for_peer_port(self) -> Self {
        Self { is_for_peer_port: true, ..self }
    }

    /// Sets whether a certificate needs a common name to identify a user. By default, a subject alternative name is
    /// enough.
    pub fn needing_common_name(self, needs_common_name: bool) -> Self {
        Self { needs_common_name, ..self }
    }

    /// Uses separate certificates for calls between nodes, if `of_nodes` is set.
    #[must_use]
    pub fn with_nodes(self, of_nodes: Option<Arc<ServerTls>>) -> Self {
        Self { of_nodes, ..self }
    }

    /// Returns the certificates for calls between nodes.
    pub fn of_nodes(&self) -> Arc<ServerTls> {
        self.of_nodes.as_ref().unwrap_or(&self.server).clone()
    }

    /// Returns the Unix time in seconds at which the first of this node's certificates expires.
    pub fn expires(&self) -> u64 {
        self.server.certificate().not_after.min(self.of_nodes().certificate().not_after)
    }

    /// Returns the number of times that the TLS files were reloaded. Includes the peer TLS files if `is_for_nodes` is
    /// set.
    fn reloads(&self, is_for_nodes: bool) -> u64 {
        let of_nodes = self.of_nodes.as_ref().filter(|_| is_for_nodes);
        self.server.reloads() + of_nodes.map_or(0, |of_nodes| of_nodes.reloads())
    }

    /// Returns the number of open plaintext connections.
    pub fn plain_connections(&self) -> usize {
        self.plain.load(Ordering::Relaxed)
    }

    /// Returns the server's certificates and TLS settings.
    pub fn server(&self) -> Arc<ServerTls> {
        self.server.clone()
    }

    /// Returns whether plaintext connections are accepted in addition to TLS connections.
    pub fn takes_plain(&self) -> bool {
        self.takes_plain
    }
}

/// A connection whose first byte was consumed to detect TLS. The next read returns that byte again.
pub(super) struct Begun<I> {
    first: Option<u8>,
    io: I,
}

/// Guard that counts a plaintext connection as open until it is dropped.
struct PlainConnection(Arc<AtomicUsize>);

impl PlainConnection {
    fn count(plain: &Arc<AtomicUsize>) -> Self {
        plain.fetch_add(1, Ordering::Relaxed);
        Self(plain.clone())
    }
}

impl Drop for PlainConnection {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// An incoming connection that may use either TLS or plaintext.
pub(crate) struct Transport<I> {
    state: State<I>,
}

enum State<I> {
    /// TLS is disabled on this server.
    Bare(I),
    /// Waiting for the client's first byte.
    Silent(I, Tls, ConnectionInfo),
    /// Waiting to learn whether the caller is a client or a node.
    Hello(Box<Hello<Begun<I>>>, Tls, ConnectionInfo),
    Handshake {
        accepting: Box<Accepting<Begun<I>>>,
        tls: Tls,
        is_for_nodes: bool,
        info: ConnectionInfo,
    },
    Plain {
        begun: Begun<I>,
        _counted: PlainConnection,
    },
    Secure(Box<Secure<I>>),
    Ended,
}

/// An established TLS connection.
struct Secure<I> {
    stream: Accepted<Begun<I>>,
    tls: Tls,
    /// Whether the caller requested this node's peer certificate, which is used only between nodes.
    is_for_nodes: bool,
    /// Whether the client's certificate was refused at the handshake.
    is_anonymous: bool,
    /// Number of times the server had reloaded its certificates when it last verified this client. If the count
    /// changes, the client's certificate is verified again.
    reloads: u64,
    expiring: Option<Expiring>,
}

impl<I> Secure<I> {
    fn identify(&self) -> Identity {
        let now = UnixTime::since_unix_epoch(WallClock::System.now());
        if !self.is_for_nodes {
            return match self.tls.server.identify(&self.stream, now) {
                Identity::User(_) if self.tls.needs_common_name && !self.tls.server.has_common_name(&self.stream) => {
                    Identity::Unnamed
                }
                identity => identity,
            };
        }
        match self.tls.of_nodes().identify(&self.stream, now) {
            // Also reject a node whose certificate is on the clients' revocation list. Many clusters use one CA for
            // clients and nodes, and configure only that list.
            Identity::Node { .. } if self.tls.server.has_revoked(&self.stream) => {
                Identity::Anonymous("your certificate has been revoked".into())
            }
            identity => identity,
        }
    }

    fn could_be_node(&self) -> bool {
        let now = UnixTime::since_unix_epoch(WallClock::System.now());
        self.tls.of_nodes().could_be_node(&self.stream, now) && !self.tls.server.has_revoked(&self.stream)
    }

    fn has_certificate(&self) -> bool {
        self.tls.server.has_certificate(&self.stream)
    }

    /// Returns `true` if the client's certificate is no longer accepted, for example because it was revoked or its CA
    /// was removed. Also returns `true` if it was refused before, so that the client connects again and gets a new check.
    ///
    /// The check runs only after the server reloads its certificates, so expiry alone does not close a connection.
    fn is_refused_now(&mut self) -> bool {
        let reloads = self.tls.reloads(self.is_for_nodes);
        if std::mem::replace(&mut self.reloads, reloads) == reloads || !self.has_certificate() {
            return false;
        }
        self.is_anonymous || matches!(self.identify(), Identity::Anonymous(_))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> Transport<I> {
    /// Wraps a new connection. The client's identity is stored in `info` once it is known.
    pub(crate) fn new(io: I, tls: Option<Tls>, info: ConnectionInfo) -> Self {
        let state = match tls {
            Some(tls) => State::Silent(io, tls, info),
            None => State::Bare(io),
        };
        Self { state }
    }

    /// Returns the connection below TLS, once it carries requests.
    pub(crate) fn socket(&self) -> Option<&I> {
        match &self.state {
            State::Bare(io) | State::Plain { begun: Begun { io, .. }, .. } => Some(io),
            State::Secure(secure) => Some(&secure.stream.get_ref().0.get_ref().io),
            State::Silent(..) | State::Hello(..) | State::Handshake { .. } | State::Ended => None,
        }
    }

    /// Detects whether the client uses TLS. If it does, completes the handshake and identifies the client.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<&mut Self>> {
        loop {
            match &mut self.state {
                State::Bare(_) | State::Plain { .. } | State::Secure(_) => return Poll::Ready(Ok(self)),
                State::Ended => return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
                State::Silent(io, ..) => {
                    let mut byte = [0];
                    let mut read = ReadBuf::new(&mut byte);
                    ready!(Pin::new(io).poll_read(cx, &mut read))?;
                    let first = read.filled().first().copied();
                    let State::Silent(io, tls, info) = std::mem::replace(&mut self.state, State::Ended) else {
                        continue;
                    };
                    let begun = Begun { first, io };
                    self.state = match first {
                        Some(HANDSHAKE) if tls.is_for_peer_port => State::Handshake {
                            accepting: Box::new(tls.of_nodes().accept(begun)),
                            tls,
                            is_for_nodes: true,
                            info,
                        },
                        Some(HANDSHAKE) if tls.of_nodes.is_some() => {
                            State::Hello(Box::new(Hello::new(begun)), tls, info)
                        }
                        Some(HANDSHAKE) => State::Handshake {
                            accepting: Box::new(tls.server.accept(begun)),
                            tls,
                            is_for_nodes: false,
                            info,
                        },
                        _ => {
                            if !tls.takes_plain {
                                info.identify(Speaker::Plain);
                            }
                            State::Plain { begun, _counted: PlainConnection::count(&tls.plain) }
                        }
                    };
                }
                State::Hello(hello, tls, info) => {
                    let begun = ready!(hello.poll_accept(cx, &tls.server, &tls.of_nodes()));
                    let (handshake, server) =
                        begun.inspect_err(|error| report_failed_handshake(&tls.server, info, error))?;
                    let is_for_nodes = !Arc::ptr_eq(&server, &tls.server);
                    self.state = State::Handshake {
                        accepting: Box::new(handshake),
                        tls: tls.clone(),
                        is_for_nodes,
                        info: info.clone(),
                    };
                }
                State::Handshake { accepting, tls, is_for_nodes, info } => {
                    let stream = ready!(Pin::new(&mut **accepting).poll(cx));
                    let server = if *is_for_nodes { tls.of_nodes() } else { tls.server() };
                    let stream = stream.inspect_err(|error| report_failed_handshake(&server, info, error))?;
                    let reloads = tls.reloads(*is_for_nodes);
                    let mut secure = Secure {
                        stream,
                        tls: tls.clone(),
                        is_for_nodes: *is_for_nodes,
                        is_anonymous: false,
                        reloads,
                        expiring: None,
                    };
                    let identity = secure.identify();
                    secure.is_anonymous = matches!(identity, Identity::Anonymous(_));
                    match (&identity, Certificate::of_client(&secure.stream)) {
                        (Identity::Anonymous(reason), Some(_)) => {
                            info.refuse_certificate();
                            info.report(&Culprit { user: None, call: TLS_HANDSHAKE }, &format!("was told: {reason}"));
                        }
                        (Identity::User(_) | Identity::Unnamed, Some(certificate)) => {
                            secure.expiring = Expiring::of(certificate, info);
                        }
                        _ => {}
                    }
                    info.identify(match secure.is_for_nodes {
                        true => Speaker::Peer { identity, is_unlisted: secure.is_anonymous && secure.could_be_node() },
                        false => Speaker::Secure { identity, has_certificate: secure.has_certificate() },
                    });
                    self.state = State::Secure(Box::new(secure));
                }
            }
        }
    }
}

/// Forwards an I/O call to the underlying TLS or plaintext stream.
macro_rules! delegate {
    ($transport:expr, $io:ident => $call:expr) => {
        match &mut $transport.state {
            State::Bare($io) => $call,
            State::Plain { begun, .. } => {
                let $io = &mut begun.io;
                $call
            }
            State::Secure(secure) => {
                let $io = &mut secure.stream;
                $call
            }
            State::Silent(..) | State::Hello(..) | State::Handshake { .. } | State::Ended => {
                Poll::Ready(Err(io::ErrorKind::NotConnected.into()))
            }
        }
    };
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncRead for Transport<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = ready!(self.poll_open(cx))?;
        if let State::Plain { begun, .. } = &mut this.state {
            return Pin::new(begun).poll_read(cx, buf);
        }
        if let State::Secure(secure) = &mut this.state {
            secure.expiring.iter_mut().for_each(Expiring::report_if_due);
            if secure.is_refused_now() {
                let reason = "the certificate is no longer accepted";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason)));
            }
        }
        delegate!(this, io => Pin::new(io).poll_read(cx, buf))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Transport<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = ready!(self.poll_open(cx))?;
        delegate!(this, io => Pin::new(io).poll_write(cx, data))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = ready!(self.poll_open(cx))?;
        delegate!(this, io => Pin::new(io).poll_write_vectored(cx, data))
    }

    fn is_write_vectored(&self) -> bool {
        match &self.state {
            State::Bare(io) | State::Silent(io, ..) => io.is_write_vectored(),
            State::Plain { begun, .. } => begun.io.is_write_vectored(),
            // TLS always supports vectored writes, because it copies the data to encrypt it.
            State::Hello(..) | State::Handshake { .. } | State::Secure(_) | State::Ended => true,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = ready!(self.poll_open(cx))?;
        delegate!(this, io => Pin::new(io).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            State::Silent(io, ..) => Pin::new(io).poll_shutdown(cx),
            State::Hello(..) | State::Handshake { .. } | State::Ended => Poll::Ready(Ok(())),
            _ => delegate!(self, io => Pin::new(io).poll_shutdown(cx)),
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Begun<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buf.remaining() > 0
            && let Some(first) = self.first.take()
        {
            buf.put_slice(&[first]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Begun<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
