//! Checks certificates against certificate revocation lists (CRLs).
//!
//! A CRL applies to a certificate if both were signed by the same key. We do not use the CRL support in rustls, because
//! it matches by issuer name and rejects valid certificates if two CAs share a name.
//!
//! An expired CRL (one past its `nextUpdate` time) stays in effect.
//!
//! A CRL may declare that it covers only some of a CA's certificates. This restriction is safe to ignore, because a CA
//! never uses the same serial number twice.

use std::collections::BTreeSet;

use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use tokio_rustls::rustls::{CertificateError, Error};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::OID_X509_EXT_DELTA_CRL_INDICATOR;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use crate::error::{TlsError, Unusable};
use crate::provider::provider;

/// Maximum number of intermediate certificates to consider in a chain. Any others are ignored, because the number of
/// signature checks grows quadratically.
const INTERMEDIATES_MAX: usize = 16;

/// A parsed revocation list.
#[derive(Debug)]
pub(crate) struct RevocationList {
    pub(crate) der: CertificateRevocationListDer<'static>,
    /// Common name of the issuing CA, used in messages.
    pub(crate) issuer_name: String,
    issuer: Issuer,
    /// Unix time in seconds by which the CA should publish the next revocation list.
    next_update: Option<u64>,
    /// Serial numbers of the revoked certificates, without leading zeros.
    serials: BTreeSet<Vec<u8>>,
    signed: Signed,
}

/// Identifies the issuer of a revocation list by its name and optional key ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Issuer {
    name: Vec<u8>,
    key_id: Option<Vec<u8>>,
}

/// The signed part of a certificate or revocation list, together with its signature.
#[derive(Debug)]
struct Signed {
    message: Vec<u8>,
    signature: Vec<u8>,
}

impl Signed {
    fn of(certificate: &X509Certificate<'_>) -> Self {
        let signature = certificate.signature_value.as_ref().to_vec();
        Self { message: certificate.tbs_certificate.as_ref().to_vec(), signature }
    }

    /// Returns true if the signature is valid for `public_key`. It is safe to try every supported algorithm, because
    /// each one rejects keys of other types.
    fn is_by(&self, public_key: &[u8]) -> bool {
        let algorithms = provider().signature_verification_algorithms.all;
        algorithms
            .iter()
            .any(|algorithm| algorithm.verify_signature(public_key, &self.message, &self.signature).is_ok())
    }
}

impl RevocationList {
    /// Parses a DER-encoded revocation list.
    ///
    /// # Errors
    ///
    /// Fails if the list is malformed or of an unsupported type.
    pub(crate) fn read(der: &[u8]) -> Result<Self, Unusable> {
        let list = match parse_x509_crl(der) {
            Ok(([], list)) => list,
            _ => return Err(Unusable::Damaged),
        };
        check_kind(&list).map_err(Unusable::Unsupported)?;
        let key_id = list.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0.to_vec()),
            _ => None,
        });
        let name = list.issuer();
        let common_name = name.iter_common_name().find_map(|name| name.as_str().ok()).map(str::to_owned);
        Ok(Self {
            der: der.to_vec().into(),
            issuer_name: common_name.unwrap_or_else(|| name.to_string()),
            issuer: Issuer { name: name.as_raw().to_vec(), key_id },
            next_update: list.next_update().and_then(|time| u64::try_from(time.timestamp()).ok()),
            serials: list.iter_revoked_certificates().map(|revoked| without_zeros(revoked.raw_serial())).collect(),
            signed: Signed {
                message: list.tbs_cert_list.as_ref().to_vec(),
                signature: list.signature_value.as_ref().to_vec(),
            },
        })
    }

    /// Returns true if this revocation list has the same issuer as `former` and therefore replaces it.
    pub(crate) fn follows(&self, former: &Self) -> bool {
        self.issuer == former.issuer
    }

    /// Returns true if one of `authorities` signed this revocation list.
    pub(crate) fn is_of(&self, authorities: &[CertificateDer<'_>]) -> bool {
        let mut keys = authorities.iter().filter_map(|authority| public_key(authority));
        keys.any(|key| self.signed.is_by(&key))
    }

    /// Returns true if the revocation list names one of `authorities` as its issuer but its signature does not verify.
    /// Such a list is corrupt or uses an unsupported algorithm, and would silently revoke nothing.
    pub(crate) fn has_wrong_signature(&self, authorities: &[CertificateDer<'_>]) -> bool {
        let is_named = |authority: &&CertificateDer<'_>| {
            parse_x509_certificate(authority).is_ok_and(|(_, authority)| {
                let key_id = key_id(&authority);
                let is_same_key = self.issuer.key_id.is_none() || key_id.is_none() || self.issuer.key_id == key_id;
                authority.subject().as_raw() == self.issuer.name && is_same_key
            })
        };
        let named: Vec<_> = authorities.iter().filter(is_named).cloned().collect();
        !named.is_empty() && !self.is_of(&named)
    }
}

/// Rejects delta CRLs, indirect CRLs and CRLs with unknown critical extensions.
fn check_kind(list: &CertificateRevocationList<'_>) -> Result<(), String> {
    let entries = list.iter_revoked_certificates().flat_map(|revoked| revoked.extensions());
    for extension in list.extensions().iter().chain(entries) {
        if extension.oid == OID_X509_EXT_DELTA_CRL_INDICATOR {
            return Err("delta CRLs are not supported: use the complete CRL".into());
        }
        match extension.parsed_extension() {
            ParsedExtension::IssuingDistributionPoint(point) if point.indirect_crl => {
                return Err("indirect CRLs are not supported: use a separate CRL for each CA".into());
            }
            ParsedExtension::UnsupportedExtension { .. } | ParsedExtension::ParseError { .. } if extension.critical => {
                return Err(format!("the critical extension {} is not supported", extension.oid));
            }
            _ => {}
        }
    }
    Ok(())
}

fn key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    })
}

fn public_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    Some(certificate.public_key().subject_public_key.as_ref().to_vec())
}

/// Returns whether the key of `authority` has signed `certificate`. Their names do not tell, because two CAs may share one.
pub(crate) fn has_signed(authority: &CertificateDer<'_>, certificate: &CertificateDer<'_>) -> bool {
    let signed = parse_x509_certificate(certificate).ok().map(|(_, parsed)| Signed::of(&parsed));
    signed.zip(public_key(authority)).is_some_and(|(signed, key)| signed.is_by(&key))
}

fn without_zeros(serial: &[u8]) -> Vec<u8> {
    serial.iter().copied().skip_while(|byte| *byte == 0).collect()
}

/// The active revocation lists and the public keys of the trusted CAs.
#[derive(Debug)]
pub(crate) struct Revocations {
    lists: Vec<RevocationList>,
    authority_keys: Vec<Vec<u8>>,
}

impl Revocations {
    pub(crate) fn new<'a>(
        lists: &[CertificateRevocationListDer<'static>],
        authorities: impl IntoIterator<Item = &'a CertificateDer<'static>>,
    ) -> Result<Self, TlsError> {
        if lists.is_empty() {
            return Ok(Self { lists: Vec::new(), authority_keys: Vec::new() });
        }
        let read = |der: &CertificateRevocationListDer<'_>| {
            RevocationList::read(der)
                .map_err(|reason| TlsError::new(format!("a revocation list can't be used: {reason:?}")))
        };
        // Fail if a CA's public key cannot be parsed, because its revocation list would otherwise be silently ignored.
        let key = |authority: &CertificateDer<'_>| {
            public_key(authority)
                .ok_or_else(|| TlsError::new("failed to parse a CA's public key, which is needed to verify crl.pem"))
        };
        Ok(Self {
            lists: lists.iter().map(read).collect::<Result<_, _>>()?,
            authority_keys: authorities.into_iter().map(key).collect::<Result<_, _>>()?,
        })
    }

    /// Returns the expired revocation lists issued by `authorities`. `now` is the Unix time in seconds.
    pub(crate) fn expired(
        &self,
        authorities: &[CertificateDer<'_>],
        now: u64,
    ) -> impl Iterator<Item = &RevocationList> {
        self.lists.iter().filter(move |list| list.next_update.is_some_and(|due| due < now) && list.is_of(authorities))
    }

    /// Verifies the leaf certificate `end` and checks that no certificate in its chain is revoked. The `verify`
    /// callback validates the chain using the intermediates passed to it.
    pub(crate) fn verify(
        &self,
        end: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        verify: impl Fn(&[CertificateDer<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.lists.is_empty() {
            return verify(rest);
        }
        let rest = &rest[..rest.len().min(INTERMEDIATES_MAX)];
        verify(rest)?;
        let revoked = || Error::InvalidCertificate(CertificateError::Revoked);
        if self.is_revoked(end, rest) {
            return Err(revoked());
        }
        let valid: Vec<_> = rest.iter().filter(|certificate| !self.is_revoked(certificate, rest)).cloned().collect();
        match valid.len() == rest.len() {
            true => Ok(()),
            // Verify again without the revoked intermediates, because another path to a trusted CA may exist.
            false => verify(&valid).map_err(|_| revoked()),
        }
    }

    /// Returns true if the certificate's serial number is on a revocation list signed by the certificate's issuer. The
    /// issuer may be a trusted CA or an intermediate in `sent`.
    pub(crate) fn is_revoked(&self, certificate: &CertificateDer<'_>, sent: &[CertificateDer<'_>]) -> bool {
        let Ok((_, parsed)) = parse_x509_certificate(certificate) else {
            // Treat an unparsable certificate as revoked, because its serial number cannot be checked.
            return true;
        };
        let serial = without_zeros(parsed.raw_serial());
        let mut lists = self.lists.iter().filter(|list| list.serials.contains(&serial)).peekable();
        if lists.peek().is_none() {
            return false;
        }
        let signed = Signed::of(&parsed);
        let sent_keys = sent.iter().take(INTERMEDIATES_MAX).filter_map(public_key);
        let keys: Vec<_> = self.authority_keys.iter().cloned().chain(sent_keys).collect();
        lists.any(|list| keys.iter().any(|key| list.signed.is_by(key) && signed.is_by(key)))
    }
}
