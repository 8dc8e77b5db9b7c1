//! Issues and renews a node certificate from a cluster key file. Nodes use it, and so do commands that act as root.

use std::path::PathBuf;

use tokio_rustls::rustls::pki_types::UnixTime;

use crate::certificate::Certificate;
use crate::client::Reread;
use crate::cluster_key::ClusterKey;
use crate::error::TlsError;
use crate::files::Contents;
use crate::{NODE_NAME, pem};

/// Describes a node certificate that its owner issues for itself. The certificate's private key exists only in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelfIssued {
    /// Path of the cluster key file.
    pub key_file: PathBuf,
    /// The certificate's common name.
    pub name: String,
    /// The host names and IP addresses that the certificate is valid for, besides the loopback addresses.
    pub hosts: Vec<String>,
}

impl SelfIssued {
    /// Reads the key file, and returns its CAs with a certificate. `now` is the Unix time in seconds.
    ///
    /// Keeps the certificate of `in_use` if it comes from the key in use, names all hosts, and is in the first half of its
    /// life.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or damaged, or if a host is invalid.
    pub fn read(&self, in_use: Option<&Contents>, now: u64) -> Result<Contents, TlsError> {
        let (path, key) = (&self.key_file, ClusterKey::read(&self.key_file)?);
        let authorities = pem::certificates(path, key.authorities().as_bytes())?;
        if let Some(in_use) = in_use
            && in_use.authorities.first() == authorities.first()
            && self.is_current(in_use, now)
        {
            return Ok(Contents { authorities, ..in_use.clone() });
        }
        let made = key.issuer()?.node(&self.name, &self.hosts, NODE_NAME, now)?;
        let own = (pem::certificates(path, made.cert.as_bytes())?, pem::private_key(path, made.key.as_bytes())?);
        Ok(Contents { own: Some(own), authorities, node_authorities: None, revoked: Vec::new() })
    }

    fn is_current(&self, contents: &Contents, now: u64) -> bool {
        let certificate = contents.own.as_ref().and_then(|(chain, _)| Certificate::read(chain.first()?).ok());
        certificate.is_some_and(|certificate| {
            (certificate.not_before..certificate.not_before.midpoint(certificate.not_after)).contains(&now)
                && self.hosts.iter().all(|host| certificate.is_valid_for(host))
        })
    }
}

impl Reread for SelfIssued {
    fn reread(&self, in_use: &Contents) -> Result<(Contents, Option<TlsError>), TlsError> {
        Ok((self.read(Some(in_use), UnixTime::now().as_secs())?, None))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::RotationStep;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;

    #[test]
    fn a_certificate_is_renewed_only_for_a_reason() {
        let dir = tempfile::tempdir().expect("a directory");
        let (key_file, mut key) = (dir.path().join("key"), ClusterKey::generate(NOW).expect("a key"));
        fs::write(&key_file, key.to_text()).expect("a file");
        let hosts = ["10.0.0.1", "fd00:0::1", "*.DB.example.com"].map(String::from).into();
        let issued = SelfIssued { key_file, name: "n".into(), hosts };
        let first = issued.read(None, NOW).expect("a certificate");
        let renews = |issued: &SelfIssued, now| issued.read(Some(&first), now).expect("a certificate").own != first.own;

        assert!(!renews(&issued, NOW + 180 * DAY));
        assert!(renews(&issued, NOW + 185 * DAY), "half of its life is over");
        assert!(renews(&issued, NOW - DAY), "the clock was ahead");
        assert!(renews(&SelfIssued { hosts: vec!["10.0.0.2".into()], ..issued.clone() }, NOW), "a new address");
        for (step, is_renewed) in [(RotationStep::Trust, false), (RotationStep::Use, true)] {
            key = key.rotate(step, NOW).expect("the next step");
            fs::write(&issued.key_file, key.to_text()).expect("a file");
            assert_eq!(renews(&issued, NOW), is_renewed, "{step:?}");
            assert_eq!(issued.read(Some(&first), NOW).expect("a certificate").authorities.len(), 2);
        }
    }
}
