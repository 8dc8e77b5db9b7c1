//! Verifies a certificate that is itself in the CA file, as a self-signed one is.
//!
//! OpenSSL marks such a certificate as a CA, and rustls refuses a CA's certificate from a server or a client. OpenSSL and
//! Go accept it.

use std::time::Duration;

use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error};

use crate::certificate::Certificate;
use crate::identity::has_usage;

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
