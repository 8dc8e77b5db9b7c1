//! Extracts the relevant fields from an X.509 certificate.

use std::fmt;
use std::net::IpAddr;

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::server::TlsStream;
use x509_parser::extensions::{ExtendedKeyUsage, GeneralName};
use x509_parser::parse_x509_certificate;

/// Warn that a certificate needs renewal when less than a fifth of its lifetime remains.
const RENEWED_PART: u64 = 5;

/// The certificate fields needed for messages and authorization. Parsing does not verify the certificate, so the values
/// may be untrusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Common name of the subject.
    pub common_name: Option<String>,
    /// DNS names and IP addresses from the subject alternative name extension.
    pub names: Vec<String>,
    /// Common name of the issuer, or its full distinguished name if it has no common name.
    pub issuer: String,
    /// Serial number in hexadecimal.
    pub serial: String,
    /// Start of the validity period, as Unix time in seconds.
    pub not_before: u64,
    /// End of the validity period, as Unix time in seconds.
    pub not_after: u64,
    /// Whether this is a CA certificate.
    pub is_ca: bool,
}

impl Certificate {
    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    ///
    /// Returns an error message if the certificate is malformed.
    pub fn read(der: &CertificateDer<'_>) -> Result<Self, String> {
        let (_, parsed) =
            parse_x509_certificate(der).map_err(|error| format!("failed to parse the certificate: {error}"))?;
        let common_name = |name: &x509_parser::x509::X509Name<'_>| {
            name.iter_common_name().find_map(|name| name.as_str().ok()).map(str::to_owned)
        };
        let alternative = parsed
            .subject_alternative_name()
            .map_err(|error| format!("failed to parse the subject alternative names: {error}"))?;
        let names = alternative.iter().flat_map(|names| &names.value.general_names).filter_map(name).collect();
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        Ok(Self {
            common_name: common_name(parsed.subject()).filter(|name| !name.is_empty()),
            names,
            issuer: common_name(parsed.issuer()).unwrap_or_else(|| parsed.issuer().to_string()),
            serial: parsed.raw_serial_as_string(),
            not_before: seconds(parsed.validity().not_before),
            not_after: seconds(parsed.validity().not_after),
            is_ca: parsed.is_ca(),
        })
    }

    /// Returns the certificate that a client has presented, if it has presented a readable one.
    pub fn of_client<I>(stream: &TlsStream<I>) -> Option<Self> {
        Self::read(stream.get_ref().1.peer_certificates()?.first()?).ok()
    }

    /// Returns the user name for this certificate. This is the common name, or the first alternative name if there is
    /// no common name.
    pub fn user(&self) -> Option<&str> {
        self.common_name.as_deref().or_else(|| self.names.first().map(String::as_str))
    }

    /// Returns a warning if the certificate has expired or will expire soon. `now` is the Unix time in seconds.
    pub fn warning(&self, now: u64) -> Option<String> {
        let left = self.not_after.saturating_sub(now);
        match left {
            0 => Some(format!(
                "the certificate {self} has expired and must be renewed. Clients already reject it, and other nodes \
                 will after the grace period"
            )),
            _ if left < self.not_after.saturating_sub(self.not_before) / RENEWED_PART => {
                Some(format!("the certificate {self} expires in {} days: renew it", left / 86_400))
            }
            _ => None,
        }
    }

    /// Returns true if `name` is one of the certificate's alternative names, ignoring case. Wildcards do not match.
    pub fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own.eq_ignore_ascii_case(name))
    }

    /// Returns true if one of the certificate's alternative names matches `host`, exactly or as a wildcard.
    pub fn is_valid_for(&self, host: &str) -> bool {
        match host.parse::<IpAddr>() {
            Ok(address) => self.has_name(&address.to_string()),
            Err(_) => {
                self.has_name(host)
                    || host.split_once('.').is_some_and(|(_, domain)| self.has_name(&format!("*.{domain}")))
            }
        }
    }
}

/// Formats the certificate for messages, for example `"app" (serial 3f:0a, from "our CA")`.
impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} (serial {}, from {:?})", self.user().unwrap_or("nobody"), self.serial, self.issuer)
    }
}

/// Returns whether the certificate allows the wanted key usage. A certificate without a list of usages allows any
/// usage.
pub(crate) fn has_usage(certificate: &CertificateDer<'_>, is_wanted: fn(&ExtendedKeyUsage<'_>) -> bool) -> bool {
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return false };
    parsed.extended_key_usage().is_ok_and(|usage| usage.is_none_or(|usage| is_wanted(usage.value)))
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?;
            Some(address.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_before_certificate_expires() {
        let certificate = Certificate {
            common_name: Some("n0".into()),
            names: vec![],
            issuer: "ca".into(),
            serial: "1".into(),
            not_before: 0,
            not_after: 100 * 86_400,
            is_ca: false,
        };
        let said = |day: u64| certificate.warning(day * 86_400).unwrap_or_default();
        assert_eq!((said(1), said(80)), (String::new(), String::new()));
        assert!(said(81).ends_with("expires in 19 days: renew it") && said(100).contains("has expired"));
    }
}
