//! Turns certificate verification errors into actionable messages.

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error};

use crate::certificate::Certificate;
use crate::key_pair::unsupported_key;
use crate::trusted::is_barred_from_signing;

/// Summary of the CAs in a file, used in error messages.
#[derive(Debug)]
pub(crate) enum Authorities {
    File {
        /// Description of the CA file for error messages, such as "your ca.crt".
        file: &'static str,
        named: Vec<Named>,
    },
    /// The operating system's root certificates, which are too many to list.
    System,
}

#[derive(Debug)]
pub(crate) struct Named {
    name: String,
    /// The CA's key type, if rustls does not support it.
    unsupported_key: Option<String>,
    may_sign: bool,
}

impl Authorities {
    /// Summarizes the CA certificates that were loaded from `file`.
    pub(crate) fn new(file: &'static str, certificates: &[CertificateDer<'static>]) -> Self {
        let named = certificates.iter().map(|der| Named {
            name: Certificate::read(der).map_or_else(
                |_| "an unreadable CA".into(),
                |certificate| certificate.user().unwrap_or("an unnamed CA").to_owned(),
            ),
            unsupported_key: unsupported_key(der),
            may_sign: !is_barred_from_signing(der),
        });
        Self::File { file, named: named.collect() }
    }

    /// Explains why `certificate` cannot be traced to a trusted CA. Returns a phrase such as "was not issued by any CA
    /// in ca.crt", which the caller appends to the certificate's name.
    fn none_signed(&self, certificate: &Certificate) -> String {
        let issuer = &certificate.issuer;
        let Self::File { file, named } = self else {
            return "was not issued by any CA that this system trusts: specify the server's CA file or a TLS directory"
                .into();
        };
        let mut same_name = named.iter().filter(|named| named.name == *issuer).peekable();
        if same_name.peek().is_none() {
            let names: Vec<_> = named.iter().map(|named| format!("{:?}", named.name)).collect();
            return format!("was not issued by any CA in {file} ({})", names.join(", "));
        }
        if !same_name.clone().any(|named| named.may_sign) {
            return format!("is not in {file}, and {issuer:?} in that file is not a CA that may sign certificates");
        }
        match same_name.find_map(|named| named.unsupported_key.as_ref()) {
            Some(key) => format!("was signed with an unsupported key: the key of CA {issuer:?} is {key}"),
            None => format!(
                "was issued by a CA named {issuer:?}, but the CA with that name in {file} has a different key: use a \
                 certificate and ca.crt from the same CA"
            ),
        }
    }
}

/// Explains why a certificate was rejected. Returns a phrase such as "was revoked", which the caller appends to the
/// certificate's name.
pub(crate) fn refusal(certificate: &Certificate, error: &Error, authorities: &Authorities, now: UnixTime) -> String {
    let Error::InvalidCertificate(reason) = error else { return format!("is not accepted: {error}") };
    match reason {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired {} ago", span(now.as_secs().saturating_sub(not_after.as_secs())))
        }
        CertificateError::NotValidYetContext { not_before, .. } => format!(
            "is not valid for another {}: check the clocks on both machines",
            span(not_before.as_secs().saturating_sub(now.as_secs()))
        ),
        CertificateError::Revoked => "was revoked".into(),
        CertificateError::UnknownIssuer
        | CertificateError::BadSignature
        | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            authorities.none_signed(certificate)
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage: nodes need both client and server authentication, and users need \
             client authentication"
                .into()
        }
        _ if certificate.is_ca => match authorities {
            Authorities::File { file, .. } => {
                format!("is a CA certificate, which is accepted only if it is itself in {file}")
            }
            Authorities::System => authorities.none_signed(certificate),
        },
        reason => format!("is not accepted: {reason}"),
    }
}

/// Formats a duration in its largest whole unit, such as "2 hours".
fn span(seconds: u64) -> String {
    let (count, unit) = match seconds {
        0..60 => (seconds, "second"),
        60..3_600 => (seconds / 60, "minute"),
        3_600..86_400 => (seconds / 3_600, "hour"),
        _ => (seconds / 86_400, "day"),
    };
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_duration_in_largest_unit() {
        let spans = [0, 1, 59, 60, 7_200, 86_399, 86_400, 864_000].map(span);
        let expected = ["0 seconds", "1 second", "59 seconds", "1 minute", "2 hours", "23 hours", "1 day", "10 days"];
        assert_eq!(spans, expected);
    }
}
