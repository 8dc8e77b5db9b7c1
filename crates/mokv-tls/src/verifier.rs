//! Verifies the certificates of servers, for clients and for nodes that dial their peers.

use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
};

use crate::NODE_NAME;
use crate::audience::{Audience, NodeNames};
use crate::certificate::Certificate;
use crate::error::TlsError;
use crate::identity::verify_overlooking;
use crate::provider::provider;
use crate::revocation::Revocations;
use crate::trusted;
use crate::words::{self, Authorities};

/// The identity that a server's certificate must prove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// Accept a certificate that matches the host name or belongs to any cluster node. Accepting node certificates lets
    /// clients connect through a load balancer or a forwarded port, where the host name would not match.
    Server,
    /// Accept only a node certificate, regardless of the dialed address.
    Node,
}

/// Builds a rustls client configuration. `own` is the optional client certificate chain and its key.
pub(crate) fn config(
    verifier: Arc<ServerVerifier>,
    own: Option<&(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let wrong = |error: Error| TlsError::new(format!("the certificate can't be used: {error}"));
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(wrong)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match own {
        Some((chain, key)) => config.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(wrong)?,
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Verifies a server certificate with rustls, against either the dialed host or the DNS name shared by all nodes.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    provider: Arc<CryptoProvider>,
    roots: RootCertStore,
    trusted: Vec<CertificateDer<'static>>,
    revocations: Revocations,
    nodes: NodeNames,
    /// `None` accepts only a certificate that matches the host name.
    expected: Option<Expected>,
    /// Grace period during which a certificate is still accepted outside its validity period.
    grace: Duration,
    authorities: Authorities,
}

impl ServerVerifier {
    pub(crate) fn new(
        authorities: &[CertificateDer<'static>],
        revoked: &[CertificateRevocationListDer<'static>],
        node_name: &str,
        expected: Expected,
        grace: Duration,
    ) -> Result<Self, TlsError> {
        let roots = trusted::roots(authorities)?;
        let revocations = Revocations::new(revoked, authorities)?;
        ServerName::try_from(node_name)
            .map_err(|_| TlsError::new(format!("the TLS node name {node_name:?} is not a valid hostname")))?;
        let (trusted, authorities) = (authorities.to_vec(), Authorities::new("your ca.crt", authorities));
        let nodes = NodeNames { audience: Audience::Everyone, shared: node_name.to_owned() };
        Ok(Self {
            provider: provider(),
            roots,
            trusted,
            revocations,
            nodes,
            expected: Some(expected),
            grace,
            authorities,
        })
    }

    /// Sets how the certificates of nodes are recognized.
    pub(crate) fn recognizing(self, nodes: NodeNames) -> Self {
        Self { nodes, ..self }
    }

    /// Creates a verifier that trusts the system's `roots` and requires the certificate to match the host name.
    ///
    /// Being a node certificate is not sufficient here, because the system's CAs may also sign the nodes of other
    /// clusters.
    pub(crate) fn of_system(
        roots: &[CertificateDer<'static>],
        revoked: &[CertificateRevocationListDer<'static>],
    ) -> Result<Self, TlsError> {
        let verifier = Self::new(roots, revoked, NODE_NAME, Expected::Server, Duration::ZERO)?;
        Ok(Self { expected: None, authorities: Authorities::System, ..verifier })
    }

    /// Returns the reason why peers would reject `chain` as a node's server certificate, or `None` if they would accept
    /// it.
    pub(crate) fn refusal_of_node(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Option<String> {
        let (end, rest) = chain.split_first()?;
        let error = self.verify_node(end, rest, now).err()?;
        Some(words::refusal(&Certificate::read(end).ok()?, &error, &self.authorities, now))
    }

    fn verify_node(&self, end: &CertificateDer<'_>, rest: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let name = Certificate::read(end).ok().and_then(|certificate| self.nodes.find(&certificate));
        let name = name.and_then(|name| ServerName::try_from(name).ok()).ok_or(CertificateError::NotValidForName)?;
        self.verify(end, rest, &name, now)
    }

    fn verify(
        &self,
        end: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let verify = |as_of| {
            self.revocations.verify(end, rest, |rest| match self.trusted.contains(end) {
                true => trusted::verify(end, Some(name), as_of),
                false => {
                    let (end, algorithms) =
                        (ParsedCertificate::try_from(end)?, self.provider.signature_verification_algorithms.all);
                    verify_server_cert_signed_by_trust_anchor(&end, &self.roots, rest, as_of, algorithms)?;
                    verify_server_name(&end, name)
                }
            })
        };
        verify_overlooking(now, self.grace, verify).map(drop)
    }

    /// Converts a rustls verification error into one that explains the problem to the user.
    fn explained(&self, end: &CertificateDer<'_>, dialled: &ServerName<'_>, error: &Error, now: UnixTime) -> Error {
        let what = match Certificate::read(end) {
            Err(reason) => format!("the server's certificate is not accepted: {reason}"),
            Ok(certificate) => {
                let is_of_peer = matches!(self.nodes.audience, Audience::Nodes { .. });
                let why = match error {
                    _ if is_of_peer && self.nodes.find(&certificate).is_none() => self.nodes.lack(),
                    Error::InvalidCertificate(
                        CertificateError::NotValidForNameContext { .. } | CertificateError::NotValidForName,
                    ) => format!(
                        "is valid for {}, but not for {}{}",
                        if certificate.names.is_empty() { "no name".into() } else { certificate.names.join(", ") },
                        dialled.to_str(),
                        self.expected
                            .map(|_| format!(" or the TLS node name ({})", self.nodes.shared))
                            .unwrap_or_default()
                    ),
                    error => words::refusal(&certificate, error, &self.authorities, now),
                };
                format!("the server's certificate {certificate} {why}")
            }
        };
        Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(TlsError::new(what)))))
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        dialled: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify_node = || self.verify_node(end, rest, now);
        let verified = match self.expected {
            None => self.verify(end, rest, dialled, now),
            Some(Expected::Node) => verify_node(),
            Some(Expected::Server) => {
                self.verify(end, rest, dialled, now).or_else(|error| verify_node().map_err(|_| error))
            }
        };
        match verified {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(error) => Err(self.explained(end, dialled, &error, now)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::create::{Authority, Created};

    #[test]
    fn with_system_roots_the_node_name_does_not_replace_the_host_name() {
        let now = UnixTime::now();
        let ca = Created::authority("ca", now.as_secs()).expect("a CA");
        let authority = Authority::read(&ca.cert, &ca.key).expect("a CA");
        let node = authority.node("n", &["db.test".into()], NODE_NAME, now.as_secs()).expect("a certificate");
        let [ca, node] = [ca, node].map(|made| CertificateDer::from_pem_slice(made.cert.as_bytes()).expect("PEM"));
        let roots = [ca];
        let accepts = |verifier: &ServerVerifier| {
            let name = |host: &'static str| ServerName::try_from(host).expect("a name");
            ["db.test", "other.test"].map(|host| verifier.verify_server_cert(&node, &[], &name(host), &[], now).is_ok())
        };
        let own = ServerVerifier::new(&roots, &[], NODE_NAME, Expected::Server, Duration::ZERO).expect("a verifier");
        assert_eq!(accepts(&own), [true, true]);
        assert_eq!(accepts(&ServerVerifier::of_system(&roots, &[]).expect("a verifier")), [true, false]);
    }
}
