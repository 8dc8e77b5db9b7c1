//! Generates CA, node and client certificates.

use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData,
};
use time::OffsetDateTime;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::ParsedCertificate;

use crate::certificate::Certificate;
use crate::error::TlsError;
use crate::pem;
use crate::provider::provider;

/// Validity period of a generated CA certificate.
const AUTHORITY_LIFE: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Validity period of a generated node or client certificate.
const LIFE: Duration = Duration::from_secs(365 * 86_400);

/// New certificates are backdated by this amount to tolerate clock skew between machines.
const BACKDATED: Duration = Duration::from_secs(3600);

/// Loopback names added to every node certificate, so that local clients can connect.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Length of a generated gossip key in bytes.
pub(crate) const GOSSIP_KEY_BYTES: usize = 32;

/// The validity period of a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Life {
    /// One year.
    Year,
    /// Until the CA expires.
    OfAuthority,
}

/// A newly generated certificate and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Created {
    /// The certificate in PEM format.
    pub cert: String,
    /// The private key in PEM format.
    pub key: String,
}

/// A certificate authority that can issue node and client certificates.
#[derive(Debug)]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
}

/// Generates an ECDSA P-256 key pair. P-384 is avoided because it makes handshakes several times slower.
fn new_key() -> Result<KeyPair, TlsError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| failed(&error))
}

/// Generates a gossip encryption key, in base64.
///
/// # Errors
///
/// Fails if the system's random number generator is unavailable.
pub fn gossip_key() -> Result<String, TlsError> {
    let mut key = [0; GOSSIP_KEY_BYTES];
    provider().secure_random.fill(&mut key).map_err(|_| TlsError::new("failed to generate the gossip key"))?;
    Ok(STANDARD.encode(key))
}

fn failed(error: &rcgen::Error) -> TlsError {
    TlsError::new(format!("failed to generate the certificate: {error}"))
}

impl Created {
    /// Generates a self-signed CA certificate. `now` is the Unix time in seconds.
    ///
    /// # Errors
    ///
    /// Fails if the system's random number generator is unavailable.
    pub fn authority(name: &str, now: u64) -> Result<Self, TlsError> {
        let mut params = params(name, now, AUTHORITY_LIFE)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = new_key()?;
        let cert = params.self_signed(&key).map_err(|error| failed(&error))?;
        Ok(Self { cert: cert.pem(), key: key.serialize_pem() })
    }
}

impl Authority {
    /// Loads an existing CA from its PEM-encoded certificate and private key.
    ///
    /// # Errors
    ///
    /// Fails if either input is malformed or the key does not match the certificate.
    pub fn read(cert: &str, key: &str) -> Result<Self, TlsError> {
        let key = KeyPair::from_pem(key).map_err(|error| TlsError::new(format!("invalid CA key: {error}")))?;
        let public_key = key.subject_public_key_info();
        let is_its = |certificate: &CertificateDer<'static>| {
            ParsedCertificate::try_from(certificate)
                .is_ok_and(|parsed| parsed.subject_public_key_info().as_ref() == public_key)
        };
        // Find the certificate that matches the key. During a CA rotation, `ca.crt` contains both the old and the new
        // CA, in any order.
        let certificates = pem::certificates(Path::new("ca.crt"), cert.as_bytes())?;
        let certificate = certificates.iter().find(|certificate| is_its(certificate)).ok_or_else(|| {
            TlsError::new(
                "ca.key does not match any CA in ca.crt: use the matching ca.crt, or create a new CA with `mokv cert \
                 create-ca --next`",
            )
        })?;
        let issuer = Issuer::from_ca_cert_der(certificate, key);
        Ok(Self { issuer: issuer.map_err(|error| TlsError::new(format!("invalid CA certificate: {error}")))? })
    }

    /// Issues a node certificate that is valid for `hosts`, `node_name` and the loopback addresses.
    ///
    /// # Errors
    ///
    /// Fails if a hostname is invalid.
    pub fn node(&self, name: &str, hosts: &[String], node_name: &str, now: u64) -> Result<Created, TlsError> {
        let mut names = vec![node_name.to_owned()];
        for host in hosts.iter().map(String::as_str).chain(LOOPBACK) {
            if !names.iter().any(|name| name == host) {
                names.push(host.to_owned());
            }
        }
        let mut params = params(name, now, LIFE)?;
        params.subject_alt_names = CertificateParams::new(names).map_err(|error| failed(&error))?.subject_alt_names;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(&params)
    }

    /// Issues a client certificate for `user`.
    ///
    /// # Errors
    ///
    /// Fails if the system's random number generator is unavailable.
    pub fn client(&self, user: &str, now: u64) -> Result<Created, TlsError> {
        self.client_until(user, now, None)
    }

    /// Like [`Authority::client`], with `not_after` as the end of the validity period if it is given.
    pub(crate) fn client_until(&self, user: &str, now: u64, not_after: Option<u64>) -> Result<Created, TlsError> {
        let life = not_after.map_or(LIFE, |end| Duration::from_secs(end.saturating_sub(now)));
        let mut params = params(user, now, life)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(&params)
    }

    fn sign(&self, params: &CertificateParams) -> Result<Created, TlsError> {
        let key = new_key()?;
        let cert = params.signed_by(&key, &self.issuer).map_err(|error| failed(&error))?;
        Ok(Created { cert: cert.pem(), key: key.serialize_pem() })
    }
}

/// Returns a CA name that is not yet used in the PEM bundle `certificates`, appending a number to `name` if needed.
///
/// If two CAs share a name, some TLS libraries confuse their revocation lists and reject all certificates.
///
/// # Errors
///
/// Fails if `certificates` is malformed.
pub fn unused_name(name: &str, certificates: &str) -> Result<String, TlsError> {
    let number = |der: &CertificateDer<'static>| {
        let taken = Certificate::read(der).ok()?.common_name?;
        match taken.strip_prefix(name)? {
            "" => Some(1),
            rest => rest.strip_prefix(' ')?.parse::<u32>().ok(),
        }
    };
    let certificates = pem::certificates(Path::new("ca.crt"), certificates.as_bytes())?;
    Ok(match certificates.iter().filter_map(number).max() {
        Some(last) => format!("{name} {}", last.saturating_add(1)),
        None => name.to_owned(),
    })
}

fn params(common_name: &str, now: u64, life: Duration) -> Result<CertificateParams, TlsError> {
    let now = i64::try_from(now).ok().and_then(|now| OffsetDateTime::from_unix_timestamp(now).ok());
    let now = now.ok_or_else(|| TlsError::new("the system time is out of range"))?;
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    (params.not_before, params.not_after) = (now - BACKDATED, now + life);
    Ok(params)
}
