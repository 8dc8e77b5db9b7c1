//! Identifies the client of a TLS connection by its certificate.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{CertificateError, Error};
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use crate::audience::{Audience, NodeNames};
use crate::certificate::{Certificate, has_usage};
use crate::error::TlsError;
use crate::key_pair::unsupported_key;
use crate::provider::provider;
use crate::revocation::{RevocationList, Revocations};
use crate::trusted;
use crate::words::{self, Authorities};

/// Maximum number of attempts to verify a certificate chain. To apply the grace period, verification is retried with an
/// adjusted time whenever a certificate is expired or not yet valid.
const CHAIN_MAX: usize = 4;

/// The identity of a client, as established by its TLS certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// The client has no acceptable certificate. Contains the reason.
    Anonymous(Arc<str>),
    /// A user, identified by the name in the client certificate.
    User(Arc<str>),
    /// The client has a trusted certificate that names no user.
    Unnamed,
    /// A node of this cluster.
    Node {
        /// True if the certificate is outside its validity period but within the grace period. It is then accepted only
        /// for calls between nodes.
        is_out_of_date: bool,
    },
}

/// The certificates of a CA file, and the verifier of those that they have signed. `None` if none of them may sign.
type Verifier = (Vec<CertificateDer<'static>>, Option<Arc<dyn ClientCertVerifier>>);

/// The trusted CAs and revocation lists used to verify client certificates.
pub(crate) struct Trust {
    of_users: Verifier,
    of_nodes: Verifier,
    revocations: Revocations,
    authorities_of_users: Authorities,
    authorities_of_nodes: Authorities,
    nodes: NodeNames,
    /// Grace period during which a node certificate is still accepted outside its validity period.
    grace: Duration,
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").field("authorities", &self.authorities_of_users).finish_non_exhaustive()
    }
}

impl Trust {
    pub(crate) fn new(
        of_users: &[CertificateDer<'static>],
        of_nodes: &[CertificateDer<'static>],
        revoked: &[CertificateRevocationListDer<'static>],
        nodes: NodeNames,
        grace: Duration,
    ) -> Result<Self, TlsError> {
        let file_of_nodes = if of_nodes == of_users { "the node's ca.crt" } else { "the node's node-ca.crt" };
        Ok(Self {
            of_users: verifier(of_users)?,
            of_nodes: verifier(of_nodes)?,
            revocations: Revocations::new(revoked, of_users.iter().chain(of_nodes))?,
            authorities_of_users: Authorities::new("the node's ca.crt", of_users),
            authorities_of_nodes: Authorities::new(file_of_nodes, of_nodes),
            nodes,
            grace,
        })
    }

    /// Verifies a client's certificate chain and returns its identity. If verification fails, the identity is anonymous
    /// and carries an explanation for the client.
    pub(crate) fn identify(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Identity {
        let anonymous = |reason: String| Identity::Anonymous(reason.into());
        let Some(end) = chain.first() else {
            return anonymous("you sent no certificate: set --tls-dir, --cluster-key-file, or --cert and --key".into());
        };
        let certificate = match Certificate::read(end) {
            Ok(certificate) => certificate,
            Err(reason) => return anonymous(format!("your certificate is not accepted: {reason}")),
        };
        // The handshake has not checked that the client owns the key of such a certificate.
        if let Some(why) = unsupported(end) {
            return anonymous(format!("your certificate {certificate} {why}"));
        }
        // If a node's certificate fails verification, reject it rather than trying it as a user certificate.
        let is_node = self.nodes.find(&certificate).is_some();
        if !is_node && matches!(self.nodes.audience, Audience::Nodes { .. }) {
            return anonymous(format!("your certificate {certificate} {}", self.nodes.lack()));
        }
        // If nodes are identified by host name, also require the `serverAuth` usage. The name alone is not enough,
        // because the certificate of a client on a node's host often contains the same host name.
        if is_node && matches!(&self.nodes.audience, Audience::Nodes { hosts } if !hosts.is_empty()) && !may_serve(end)
        {
            return anonymous(format!(
                "your certificate {certificate} is not a node certificate because it lacks the usage serverAuth"
            ));
        }
        let identified = match is_node {
            true => self.verify_node(chain, now).map(|is_out_of_date| Identity::Node { is_out_of_date }),
            false => self.verify(&self.of_users, chain, now).map(|()| match certificate.user() {
                Some(user) => Identity::User(user.into()),
                None => Identity::Unnamed,
            }),
        };
        identified.unwrap_or_else(|error| {
            let authorities = if is_node { &self.authorities_of_nodes } else { &self.authorities_of_users };
            let why = words::refusal(&certificate, &error, authorities, now);
            anonymous(format!("your certificate {certificate} {why}; see mokv cert show"))
        })
    }

    /// Returns whether `chain` is a valid node certificate, without checking its host name.
    pub(crate) fn could_be_node(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> bool {
        chain.first().is_some_and(|end| unsupported(end).is_none() && may_serve(end))
            && self.verify_node(chain, now).is_ok()
    }

    /// Returns whether the first certificate of `chain` is on a revocation list.
    pub(crate) fn has_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain.split_first().is_some_and(|(end, rest)| self.revocations.is_revoked(end, rest))
    }

    /// Returns a warning for each expired revocation list issued by one of `authorities`.
    pub(crate) fn warnings_of_lists(&self, authorities: &[CertificateDer<'_>], now: UnixTime) -> Vec<String> {
        let warning = |list: &RevocationList| {
            format!(
                "the revocation list of {:?} has expired. It is still enforced but may lack recent revocations, so \
                 replace it with a current list",
                list.issuer_name
            )
        };
        self.revocations.expired(authorities, now.as_secs()).map(warning).collect()
    }

    /// Returns the reason why peers would reject `chain` as a node's client certificate, or `None` if they would accept
    /// it.
    pub(crate) fn refusal_of_node(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Option<String> {
        let error = self.verify_node(chain, now).err()?;
        let certificate = Certificate::read(chain.first()?).ok()?;
        Some(words::refusal(&certificate, &error, &self.authorities_of_nodes, now))
    }

    /// Verifies a node certificate. Returns true if it was accepted only because of the expiry grace period.
    fn verify_node(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<bool, Error> {
        verify_overlooking(now, self.grace, |as_of| self.verify(&self.of_nodes, chain, as_of))
    }

    fn verify(&self, verifier: &Verifier, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let (end, rest) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let (authorities, verifier) = verifier;
        self.revocations.verify(end, rest, |rest| match verifier {
            _ if authorities.contains(end) => trusted::verify(end, None, now),
            Some(verifier) => verifier.verify_client_cert(end, rest, now).map(drop),
            None => Err(CertificateError::UnknownIssuer.into()),
        })
    }
}

/// Returns whether the certificate allows the `serverAuth` usage. Every node needs it, because it acts as a TLS server.
fn may_serve(certificate: &CertificateDer<'_>) -> bool {
    has_usage(certificate, |usage| usage.server_auth)
}

/// Says why rustls cannot check signatures by this certificate's key, if it cannot. The text follows the certificate's
/// name.
pub(crate) fn unsupported(certificate: &CertificateDer<'_>) -> Option<String> {
    if let Some(key) = unsupported_key(certificate) {
        return Some(format!(
            "has an unsupported key ({key}): use RSA with at least 2048 bits, P-256, P-384 or Ed25519"
        ));
    }
    let error = ParsedCertificate::try_from(certificate).err()?;
    Some(match parse_x509_certificate(certificate) {
        Ok((_, parsed)) if parsed.version() != X509Version::V3 => {
            "is not an X.509 version 3 certificate: sign it again \
            with an extension, such as extendedKeyUsage=clientAuth"
                .into()
        }
        _ => format!("is not accepted: {error}"),
    })
}

/// Creates a client certificate verifier that ignores revocation. [`Revocations`] checks revocation separately.
fn verifier(authorities: &[CertificateDer<'static>]) -> Result<Verifier, TlsError> {
    let roots = Some(trusted::roots(authorities)?).filter(|roots| !roots.is_empty());
    let verifier = roots.map(|roots| WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build());
    let verifier = verifier.transpose().map_err(|error| TlsError::new(format!("invalid CA certificates: {error}")))?;
    Ok((authorities.to_vec(), verifier))
}

/// Runs `verify` with a grace period for certificates that are expired or not yet valid. Returns true if the grace
/// period was needed.
///
/// For example, if a certificate expired less than `grace` ago, `verify` is called again with the last time at which
/// that certificate was valid.
pub(crate) fn verify_overlooking(
    now: UnixTime,
    grace: Duration,
    verify: impl Fn(UnixTime) -> Result<(), Error>,
) -> Result<bool, Error> {
    let mut as_of = now;
    for _ in 0..CHAIN_MAX {
        let error = match verify(as_of) {
            Ok(()) => return Ok(as_of != now),
            Err(error) => error,
        };
        let Some(valid) =
            nearest_valid(&error).filter(|valid| valid.as_secs().abs_diff(now.as_secs()) <= grace.as_secs())
        else {
            return Err(error);
        };
        as_of = valid;
    }
    verify(now).map(|()| false)
}

/// For an "expired" or "not yet valid" error, returns the nearest time at which the certificate is valid.
fn nearest_valid(error: &Error) -> Option<UnixTime> {
    match error {
        Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => Some(*not_after),
        Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }) => Some(*not_before),
        _ => None,
    }
}
