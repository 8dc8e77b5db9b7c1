//! Server-side TLS: accepts connections, identifies clients and reloads certificates.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig, SignatureScheme,
};
use tokio_rustls::{Accept, LazyConfigAcceptor, TlsAcceptor, server};

use crate::audience::{Audience, NodeNames, PEER_SERVER_NAME};
use crate::certificate::{Certificate, has_usage};
use crate::error::TlsError;
use crate::files::Contents;
use crate::identity::{Identity, Trust, unsupported};
use crate::provider::provider;
use crate::rotation::Rotation;
use crate::verifier::{self, Expected, ServerVerifier};

/// A future for a server-side TLS handshake in progress.
pub type Accepting<I> = Accept<BufReader<I>>;

/// An established server-side TLS connection.
pub type Accepted<I> = server::TlsStream<BufReader<I>>;

/// Size of the socket read buffer, which matches the maximum TLS record size. Without the buffer, rustls reads only 4
/// KiB at a time.
pub(crate) const READ_BYTES: usize = 16 << 10;

/// Options for verifying node certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerTlsOptions {
    /// The DNS name that marks a certificate as a node certificate.
    pub node_name: String,
    /// Grace period during which a node certificate is still accepted outside its validity period.
    pub expiry_grace: Duration,
}

/// Accepts TLS connections and identifies their clients. Certificates can be reloaded at runtime.
#[derive(Debug)]
pub struct ServerTls {
    options: ServerTlsOptions,
    state: RwLock<State>,
    reloads: AtomicU64,
    /// Whether another node has refused this node's certificate since the last reload.
    is_refused: AtomicBool,
}

#[derive(Debug)]
struct State {
    rotation: Rotation,
    nodes: NodeNames,
    side: Arc<Side>,
}

/// The TLS configuration used for new connections. Rebuilt whenever the certificates change.
struct Side {
    acceptor: TlsAcceptor,
    /// Acceptor for the metrics port, which supports only HTTP/1.1.
    pages: TlsAcceptor,
    /// Client configuration for connections to other nodes.
    outgoing: Arc<ClientConfig>,
    /// The server certificate verifier used for connections to other nodes. `None` if the files are only for clients.
    servers: Option<Arc<ServerVerifier>>,
    trust: Trust,
    certificate: Certificate,
}

impl fmt::Debug for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Side").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

impl Side {
    fn new(rotation: &Rotation, options: &ServerTlsOptions, nodes: &NodeNames) -> Result<Self, TlsError> {
        let (presented, newest) = (rotation.presented(), rotation.newest());
        let (chain, key) =
            presented.own.as_ref().ok_or_else(|| TlsError::new("a node needs a certificate and its key"))?;
        let certificate = Certificate::read(&chain[0])
            .map_err(|reason| TlsError::new(format!("invalid node certificate: {reason}")))?;
        let wrong = |error: Error| TlsError::new(format!("the certificate {certificate} can't be used: {error}"));
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(wrong)?
            .with_client_cert_verifier(Arc::new(OwnsItsKey(provider())))
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(wrong)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let pages = TlsAcceptor::from(Arc::new(config.clone()));
        config.alpn_protocols.insert(0, b"h2".to_vec());
        let (of_users, of_nodes) = (rotation.trusted_users(), rotation.trusted_nodes());
        let trust = Trust::new(&of_users, &of_nodes, &newest.revoked, nodes.clone(), options.expiry_grace)?;
        let (outgoing, servers) = if nodes.audience == Audience::Clients {
            let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
            let trusts_nobody = config.map_err(wrong)?.with_root_certificates(RootCertStore::empty());
            (Arc::new(trusts_nobody.with_no_client_auth()), None)
        } else {
            let servers =
                ServerVerifier::new(&of_nodes, &newest.revoked, &nodes.shared, Expected::Node, options.expiry_grace)?;
            let servers = Arc::new(servers.recognizing(nodes.clone()));
            (verifier::config(servers.clone(), presented.own.as_ref())?, Some(servers))
        };
        Ok(Self { acceptor: TlsAcceptor::from(Arc::new(config)), pages, outgoing, servers, trust, certificate })
    }
}

impl ServerTls {
    /// Creates the server's TLS state from the loaded files.
    ///
    /// # Errors
    ///
    /// Fails if the certificate or key is missing or unusable, or if the certificate is not a node certificate.
    pub fn new(contents: Contents, options: ServerTlsOptions) -> Result<Self, TlsError> {
        Self::for_audience(contents, options, Audience::Everyone)
    }

    /// Like [`ServerTls::new`], for files that may be only for clients or only for nodes.
    ///
    /// # Errors
    ///
    /// See [`ServerTls::new`]. Any certificate will do for [`Audience::Clients`].
    pub fn for_audience(contents: Contents, options: ServerTlsOptions, audience: Audience) -> Result<Self, TlsError> {
        let (rotation, nodes) = (Rotation::new(contents), NodeNames { audience, shared: options.node_name.clone() });
        let side = Side::new(&rotation, &options, &nodes)?;
        if nodes.audience != Audience::Clients && nodes.find(&side.certificate).is_none() {
            let advice = match &nodes.audience {
                Audience::Nodes { hosts } if !hosts.is_empty() => "Add this node's host to the certificate",
                _ => "Create one with `mokv cert create-node`, or keep this one and set tls-peer-hosts or standalone",
            };
            return Err(TlsError::new(format!("the certificate {} {}. {advice}", side.certificate, nodes.lack())));
        }
        let state = RwLock::new(State { rotation, nodes, side: Arc::new(side) });
        Ok(Self { options, state, reloads: AtomicU64::new(0), is_refused: AtomicBool::new(false) })
    }

    /// Replaces the hosts that the certificates of nodes are valid for.
    ///
    /// # Errors
    ///
    /// Fails if the TLS configuration cannot be rebuilt. The previous hosts then stay in use.
    pub fn set_node_hosts(&self, hosts: Vec<String>) -> Result<(), TlsError> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let nodes = NodeNames { audience: Audience::Nodes { hosts }, ..state.nodes.clone() };
        if nodes.audience != state.nodes.audience {
            state.side = Arc::new(Side::new(&state.rotation, &self.options, &nodes)?);
            state.nodes = nodes;
            self.reloads.fetch_add(1, Ordering::Release);
        }
        Ok(())
    }

    /// Returns whom these files are for.
    pub fn audience(&self) -> Audience {
        self.state.read().unwrap_or_else(PoisonError::into_inner).nodes.audience.clone()
    }

    pub(crate) fn is_only_for_nodes(&self) -> bool {
        matches!(self.audience(), Audience::Nodes { .. })
    }

    fn side(&self) -> Arc<Side> {
        self.state.read().unwrap_or_else(PoisonError::into_inner).side.clone()
    }

    /// Returns the client configuration for connections to other nodes.
    pub(crate) fn outgoing(&self) -> Arc<ClientConfig> {
        self.side().outgoing.clone()
    }

    /// Returns the certificate that this node currently presents.
    pub fn certificate(&self) -> Certificate {
        self.side().certificate.clone()
    }

    /// Returns the most recent valid contents of the TLS files, to pass to
    /// [`Files::read_again`](crate::Files::read_again).
    pub fn contents(&self) -> Contents {
        self.state.read().unwrap_or_else(PoisonError::into_inner).rotation.newest().clone()
    }

    /// Returns the reason why peers would reject this node's certificate, or `None` if they would accept it. Assumes
    /// that they trust the same CAs.
    ///
    /// A rejection is not fatal, because the node may have no peers, or its peers may trust additional CAs.
    pub fn refusal(&self, now: UnixTime) -> Option<String> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let (chain, _) = state.rotation.presented().own.as_ref()?;
        let Side { certificate, trust, servers, .. } = &*state.side;
        let servers = servers.as_ref()?;
        let why = trust.refusal_of_node(chain, now).or_else(|| servers.refusal_of_node(chain, now))?;
        let authorities = state.rotation.trusted_nodes();
        let mut signers = chain.iter().skip(1).chain(&authorities).filter_map(|der| Certificate::read(der).ok());
        let hint = match signers.any(|signer| signer.user() == Some(&certificate.issuer)) {
            true => String::new(),
            false => format!(
                ". If {:?} is an intermediate CA, append its certificate to the node's tls.crt",
                certificate.issuer
            ),
        };
        Some(format!("other nodes refuse this node's certificate {certificate}, which {why}{hint}"))
    }

    /// Returns whether this node's certificate has the usage `clientAuth`, which it needs to connect to other nodes.
    pub fn may_dial(&self) -> bool {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        state
            .rotation
            .presented()
            .own
            .as_ref()
            .is_some_and(|(chain, _)| has_usage(&chain[0], |usage| usage.client_auth))
    }

    /// Returns a warning for each expired revocation list.
    pub fn expired_lists(&self, now: UnixTime) -> Vec<String> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let newest = state.rotation.newest();
        let mut authorities = [&newest.authorities[..], newest.authorities_of_nodes()].concat();
        authorities.extend(newest.own.iter().flat_map(|(chain, _)| chain.iter().skip(1).cloned()));
        state.side.trust.warnings_of_lists(&authorities, now)
    }

    /// Records that another node has refused this node's certificate. The next reload then presents the newest one
    /// without the usual delay.
    pub fn note_refused(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
    }

    /// Records that a caller has rejected this node's certificate. Anyone can do that, so it counts as a refusal only if
    /// the node's own files no longer trust that certificate either.
    pub fn note_rejected(&self) {
        if self.state.read().unwrap_or_else(PoisonError::into_inner).rotation.has_dropped_own_authority() {
            self.note_refused();
        }
    }

    /// Returns whether a new certificate waits for the other nodes to get its CA.
    pub fn is_waiting(&self) -> bool {
        self.state.read().unwrap_or_else(PoisonError::into_inner).rotation.is_waiting()
    }

    /// Applies newly read TLS files and advances any pending rotation. Returns true if the configuration changed.
    ///
    /// # Errors
    ///
    /// Fails if the new files are invalid, or if they would replace a working certificate with one that peers reject.
    /// The previous files then stay in use.
    pub fn reload(&self, contents: Contents, since_start: Duration, now: UnixTime) -> Result<bool, TlsError> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let is_new = !state.rotation.knows(&contents);
        if is_new {
            // Validate the new files before changing any state.
            let next = Self::for_audience(contents.clone(), self.options.clone(), state.nodes.audience.clone())?;
            let refusal = next.refusal(now).filter(|_| contents.own != state.rotation.newest().own);
            let present = state.rotation.presented().own.as_ref().map_or(&[][..], |(chain, _)| chain);
            if let Some(refusal) = refusal
                && state.side.trust.refusal_of_node(present, now).is_none()
            {
                return Err(TlsError::new(refusal));
            }
            let chain = contents.own.as_ref().map_or(&[][..], |(chain, _)| chain);
            let is_known = state.nodes.audience == Audience::Clients
                || matches!(state.side.trust.identify(chain, now), Identity::Node { .. });
            state.rotation.take(contents, is_known, since_start);
        }
        let is_expired = state.side.certificate.not_after <= now.as_secs();
        let is_refused = self.is_refused.swap(false, Ordering::Relaxed);
        if state.rotation.advance(is_expired || is_refused, since_start) || is_new {
            state.side = Arc::new(Side::new(&state.rotation, &self.options, &state.nodes)?);
            self.reloads.fetch_add(1, Ordering::Release);
            return Ok(true);
        }
        Ok(false)
    }

    /// Like [`ServerTls::reload`], but without its delays: the new certificate is presented, and a removed CA is no longer
    /// trusted, at once. This suits a cluster key, whose operator takes these steps one by one.
    ///
    /// # Errors
    ///
    /// Fails if the contents are invalid, or share no CA with the previous contents. Those then stay in use.
    pub fn replace(&self, contents: Contents) -> Result<bool, TlsError> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        if state.rotation.knows(&contents) {
            return Ok(false);
        }
        if !contents.authorities.iter().any(|authority| state.rotation.newest().authorities.contains(authority)) {
            return Err(TlsError::new(
                "the file has none of the keys that this node uses. Put the previous file back and replace its key with \
                 `mokv cert rotate-key`, or restart all nodes",
            ));
        }
        let rotation = Rotation::new(contents);
        state.side = Arc::new(Side::new(&rotation, &self.options, &state.nodes)?);
        state.rotation = rotation;
        self.reloads.fetch_add(1, Ordering::Release);
        Ok(true)
    }

    /// Returns the number of times the TLS configuration has changed since startup.
    pub fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::Acquire)
    }

    /// Returns true if the client presented a certificate.
    pub fn has_certificate<I>(&self, stream: &server::TlsStream<I>) -> bool {
        stream.get_ref().1.peer_certificates().is_some_and(|chain| !chain.is_empty())
    }

    /// Returns true if the client presented a certificate with a common name.
    pub fn has_common_name<I>(&self, stream: &server::TlsStream<I>) -> bool {
        Certificate::of_client(stream).is_some_and(|certificate| certificate.common_name.is_some())
    }

    /// Starts the TLS handshake on an incoming connection.
    pub fn accept<I: AsyncRead + AsyncWrite + Unpin>(&self, io: I) -> Accepting<I> {
        self.side().acceptor.accept(BufReader::with_capacity(READ_BYTES, io))
    }

    /// Starts the TLS handshake on a connection to the metrics port, offering only HTTP/1.1.
    pub fn accept_for_pages<I: AsyncRead + AsyncWrite + Unpin>(&self, io: I) -> Accepting<I> {
        self.side().pages.accept(BufReader::with_capacity(READ_BYTES, io))
    }

    /// Returns whether the client's certificate is on one of this server's revocation lists.
    pub fn has_revoked<I>(&self, stream: &server::TlsStream<I>) -> bool {
        self.side().trust.has_revoked(stream.get_ref().1.peer_certificates().unwrap_or_default())
    }

    /// Returns whether the client has a valid node certificate, without checking its host name.
    pub fn could_be_node<I>(&self, stream: &server::TlsStream<I>, now: UnixTime) -> bool {
        self.side().trust.could_be_node(stream.get_ref().1.peer_certificates().unwrap_or_default(), now)
    }

    /// Returns the client's identity, verified against the current CAs and revocation lists.
    pub fn identify<I>(&self, stream: &server::TlsStream<I>, now: UnixTime) -> Identity {
        self.side().trust.identify(stream.get_ref().1.peer_certificates().unwrap_or_default(), now)
    }
}

/// Reads the first message of a handshake, to choose between the certificate for clients and the one for nodes.
pub struct Hello<I>(LazyConfigAcceptor<BufReader<I>>);

impl<I: AsyncRead + AsyncWrite + Unpin> Hello<I> {
    /// Starts reading from an incoming connection.
    pub fn new(io: I) -> Self {
        Self(LazyConfigAcceptor::new(Acceptor::default(), BufReader::with_capacity(READ_BYTES, io)))
    }

    /// Returns the rest of the handshake, and which of `for_clients` and `for_nodes` the caller asked for.
    pub fn poll_accept(
        &mut self,
        cx: &mut Context<'_>,
        for_clients: &Arc<ServerTls>,
        for_nodes: &Arc<ServerTls>,
    ) -> Poll<io::Result<(Accepting<I>, Arc<ServerTls>)>> {
        let begun = ready!(Pin::new(&mut self.0).poll(cx))?;
        let server = if begun.client_hello().server_name() == Some(PEER_SERVER_NAME) { for_nodes } else { for_clients };
        Poll::Ready(Ok((begun.into_stream(server.side().acceptor.config().clone()), server.clone())))
    }
}

/// A verifier that accepts any certificate as long as the client holds its private key. [`Trust`] validates the
/// certificate after the handshake, because gRPC clients do not show handshake errors to the user.
///
/// An [`unsupported`] certificate passes unchecked for the same reason. [`Trust`] always rejects it.
#[derive(Debug)]
struct OwnsItsKey(Arc<CryptoProvider>);

impl ClientCertVerifier for OwnsItsKey {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if unsupported(cert).is_some() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if unsupported(cert).is_some() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        // Ask for P-521 too. Otherwise such a client would send no certificate, and never learn why it is refused.
        let mut schemes = self.0.signature_verification_algorithms.supported_schemes();
        schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
        schemes
    }
}
