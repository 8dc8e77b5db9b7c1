//! Decides what a certificate in a CA file is trusted for: to stand for itself, and to sign others if it is a CA.
//!
//! OpenSSL marks a self-signed certificate as a CA. rustls refuses a CA's certificate from a server or a client, and lets
//! every root sign. OpenSSL and Go do neither.

use std::time::Duration;

use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use crate::certificate::{Certificate, has_usage};
use crate::error::TlsError;

/// Returns the trusted certificates that may sign others.
pub(crate) fn roots(trusted: &[CertificateDer<'static>]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in trusted.iter().filter(|der| !is_barred_from_signing(der)) {
        roots.add(authority.clone()).map_err(|error| TlsError::new(format!("invalid CA certificates: {error}")))?;
    }
    Ok(roots)
}

/// Applies OpenSSL's rules for a root. Version 1 has no extensions, so such a certificate may sign.
pub(crate) fn is_barred_from_signing(der: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = parse_x509_certificate(der) else { return false };
    let is_ca = parsed.basic_constraints().ok().flatten().map(|constraints| constraints.value.ca);
    let signs = parsed.key_usage().ok().flatten().map(|usage| usage.value.key_cert_sign());
    parsed.version() == X509Version::V3 && (signs == Some(false) || is_ca.or(signs) != Some(true))
}

/// Checks the dates and the usage of a trusted certificate. `server` is the name that a server must have, or `None` for
/// a client.
pub(crate) fn verify(end: &CertificateDer<'_>, server: Option<&ServerName<'_>>, time: UnixTime) -> Result<(), Error> {
    let mut certificate = Certificate::read(end).map_err(|_| CertificateError::BadEncoding)?;
    let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
    let (not_before, not_after) = (at(certificate.not_before), at(certificate.not_after));
    if certificate.names.is_empty() {
        // `openssl req -x509` adds no alternative names by default. Like curl, use the common name then.
        certificate.names.extend(certificate.common_name.clone());
    }
    let error = match server {
        _ if time < not_before => CertificateError::NotValidYetContext { time, not_before },
        _ if time > not_after => CertificateError::ExpiredContext { time, not_after },
        None if !has_usage(end, |usage| usage.client_auth) => CertificateError::InvalidPurpose,
        Some(_) if !has_usage(end, |usage| usage.server_auth) => CertificateError::InvalidPurpose,
        Some(name) if !certificate.is_valid_for(&name.to_str()) => CertificateError::NotValidForName,
        _ => return Ok(()),
    };
    Err(error.into())
}
