//! Checks that a private key matches its certificate and is supported by rustls.

use std::path::Path;

use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::ParsedCertificate;
use x509_parser::parse_x509_certificate;
use x509_parser::public_key::PublicKey;

use crate::certificate::Certificate;
use crate::error::TlsError;
use crate::provider::provider;

/// Minimum size of an RSA key in bits. The `ring` crate rejects smaller keys.
const RSA_BITS_MIN: usize = 2048;

/// OIDs of the elliptic curves that rustls supports with `ring`: P-256 and P-384.
const CURVES: [&str; 2] = ["1.2.840.10045.3.1.7", "1.3.132.0.34"];

/// Checks that the private key is supported and matches the first certificate in `chain`.
pub(crate) fn check(
    cert_path: &Path,
    chain: &[CertificateDer<'static>],
    key_path: &Path,
    key: &PrivateKeyDer<'static>,
) -> Result<(), TlsError> {
    let (cert_file, key_file) = (cert_path.display(), key_path.display());
    let signing = provider().key_provider.load_private_key(key.clone_key()).map_err(|_| {
        let reason = match chain.first().and_then(unsupported_key) {
            Some(kind) => {
                format!(
                    "can't be used because it is {kind}. Use a P-256 key, or an RSA key with at least {RSA_BITS_MIN} \
                     bits"
                )
            }
            None => "is damaged or of an unsupported type. Supported types are P-256, P-384, Ed25519 and RSA".into(),
        };
        TlsError::new(format!("{key_file}: the key {reason}"))
    })?;
    let Some(public_key) = signing.public_key() else { return Ok(()) };
    let is_its = |certificate: &CertificateDer<'static>| {
        ParsedCertificate::try_from(certificate).is_ok_and(|parsed| parsed.subject_public_key_info() == public_key)
    };
    match chain.iter().position(is_its) {
        Some(0) => Ok(()),
        Some(position) => Err(TlsError::new(format!(
            "{cert_file} is in the wrong order: the certificate for {key_file} must come first, but is at position \
             {}. Put its issuers after it",
            position + 1
        ))),
        None => {
            let certificate = chain.first().ok_or_else(|| TlsError::new(format!("{cert_file} is empty")))?;
            let certificate = Certificate::read(certificate)
                .map_err(|reason| TlsError::new(format!("{cert_file}: the certificate can't be used: {reason}")))?;
            Err(TlsError::new(format!(
                "{key_file}: the key does not match the certificate {certificate} in {cert_file}. Replace both files \
                 together"
            )))
        }
    }
}

/// Returns a description of the certificate's key type, such as "P-521", if rustls does not support it.
pub(crate) fn unsupported_key(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    let key = certificate.public_key();
    match key.parsed().ok()? {
        PublicKey::RSA(rsa) if rsa.key_size() < RSA_BITS_MIN => Some(format!("RSA with {} bits", rsa.key_size())),
        PublicKey::EC(_) => {
            let curve = key.algorithm.parameters.as_ref()?.as_oid().ok()?.to_id_string();
            let name = match curve.as_str() {
                "1.3.132.0.35" => "P-521".to_owned(),
                "1.3.132.0.10" => "secp256k1".to_owned(),
                _ => format!("for the curve {curve}"),
            };
            Some(name).filter(|_| !CURVES.contains(&curve.as_str()))
        }
        PublicKey::DSA(_) => Some("DSA".into()),
        _ => None,
    }
}
