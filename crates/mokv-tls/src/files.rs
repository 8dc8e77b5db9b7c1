//! Locates and loads the TLS files of a node or client.

use std::path::{Path, PathBuf};
use std::{fs, io};

use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::certificate::Certificate;
use crate::error::TlsError;
use crate::revocation::RevocationList;
use crate::{key_pair, pem};

/// Paths of the TLS files. Each file is either given explicitly or looked up in `dir` under the name used in Kubernetes
/// TLS Secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// Directory to search for files that have no explicit path.
    pub dir: Option<PathBuf>,
    /// Path of the certificate and its intermediates. Defaults to `tls.crt` in `dir`.
    pub cert: Option<PathBuf>,
    /// Path of the private key. Defaults to `tls.key` in `dir`.
    pub key: Option<PathBuf>,
    /// Path of the trusted CA certificates. Defaults to `ca.crt` in `dir`.
    pub ca: Option<PathBuf>,
    /// Path of the certificate revocation lists. Defaults to `crl.pem` in `dir`.
    pub crl: Option<PathBuf>,
}

/// The parsed contents of the TLS files.
#[derive(Debug, PartialEq, Eq)]
pub struct Contents {
    /// The local certificate chain and its private key, if configured.
    pub own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// Trusted CA certificates from `ca.crt`.
    pub authorities: Vec<CertificateDer<'static>>,
    /// Separate CAs for node certificates, if `node-ca.crt` exists.
    pub node_authorities: Option<Vec<CertificateDer<'static>>>,
    /// Certificate revocation lists from `crl.pem`.
    pub revoked: Vec<CertificateRevocationListDer<'static>>,
}

impl Contents {
    /// Returns the CAs that are trusted to issue node certificates.
    pub(crate) fn authorities_of_nodes(&self) -> &[CertificateDer<'static>] {
        self.node_authorities.as_ref().unwrap_or(&self.authorities)
    }
}

impl Clone for Contents {
    fn clone(&self) -> Self {
        Self {
            own: self.own.as_ref().map(|(chain, key)| (chain.clone(), key.clone_key())),
            authorities: self.authorities.clone(),
            node_authorities: self.node_authorities.clone(),
            revoked: self.revoked.clone(),
        }
    }
}

impl Files {
    /// Uses the standard file names in `dir` for all TLS files.
    pub fn in_dir(dir: impl Into<PathBuf>) -> Self {
        Self { dir: Some(dir.into()), ..Self::default() }
    }

    /// Returns true if no file or directory is configured.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn path(&self, named: Option<&PathBuf>, name: &str) -> Option<PathBuf> {
        named.cloned().or_else(|| Some(self.dir.as_ref()?.join(name)))
    }

    /// Parses all certificates in a file, in the order they appear.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or malformed, or contains no certificates.
    pub fn certificates_in(path: &Path) -> Result<Vec<Certificate>, TlsError> {
        let (path, bytes) = read(Some(path.to_owned()), true)?.unwrap_or_default();
        let certificates = pem::certificates(&path, &bytes)?;
        let said = certificates.iter().map(|der| Certificate::read(der).map_err(TlsError::new));
        said.collect()
    }

    /// Reads and validates all TLS files.
    ///
    /// # Errors
    ///
    /// Fails if a required file is missing, or if any file is unreadable or invalid.
    pub fn read(&self) -> Result<Contents, TlsError> {
        let contents = self.read_with_optional_ca()?;
        match contents.authorities.is_empty() {
            true => Err(TlsError::new("no CA certificate is configured: specify a CA file or a TLS directory")),
            false => Ok(contents),
        }
    }

    /// Like [`Files::read`], but returns no authorities if neither `ca` nor `dir` is set.
    ///
    /// # Errors
    ///
    /// Fails if any file is missing, unreadable or invalid.
    pub fn read_with_optional_ca(&self) -> Result<Contents, TlsError> {
        let contents = self.read_certificates()?;
        let revoked = self.read_revocation_lists(&contents)?.into_iter().map(|list| list.der).collect();
        Ok(Contents { revoked, ..contents })
    }

    /// Reloads the TLS files. `in_use` holds the previously loaded contents.
    ///
    /// If a revocation list is missing or unreadable, the previous list is kept and the problem is returned as the
    /// second value. This way, a failed download or a deleted file cannot make a revoked certificate valid again.
    ///
    /// To undo a revocation, install a newer list without the certificate. To stop using revocation lists, delete
    /// `crl.pem` and restart. If `crl` is set explicitly, the file must exist at startup.
    ///
    /// # Errors
    ///
    /// Fails like [`Files::read`], except for problems with the revocation lists.
    pub fn read_again(&self, in_use: &Contents) -> Result<(Contents, Option<TlsError>), TlsError> {
        let contents = self.read_certificates()?;
        let lists = match self.read_revocation_lists(&contents) {
            Ok(lists) => lists,
            Err(error) => {
                let problem = format!("{error}. The previous revocation lists stay in use");
                return Ok((Contents { revoked: in_use.revoked.clone(), ..contents }, Some(TlsError::new(problem))));
            }
        };
        let mut revoked: Vec<_> = lists.iter().map(|list| list.der.clone()).collect();
        let mut missing = Vec::new();
        for former in in_use.revoked.iter().filter(|der| !revoked.contains(der)).cloned().collect::<Vec<_>>() {
            let Ok(list) = RevocationList::read(&former) else { continue };
            if lists.iter().any(|newer| newer.follows(&list)) {
                continue;
            }
            // This revocation list has disappeared from the file. That is expected after its CA was replaced, so report
            // it only if the CA is still configured or if no lists are left.
            //
            // Keep enforcing the list either way, because a replaced CA remains trusted for a while.
            if lists.is_empty() || list.is_of(&contents.authorities) || list.is_of(contents.authorities_of_nodes()) {
                missing.push(format!("{:?}", list.issuer_name));
            }
            revoked.push(former);
        }
        let file = self.path(self.crl.as_ref(), "crl.pem").filter(|_| !missing.is_empty());
        let problem = file.map(|file| {
            TlsError::new(format!(
                "{} no longer has the revocation list of {}, so the previous list stays in use. Restore the list, or \
                 restart the node to run without it",
                file.display(),
                missing.join(", ")
            ))
        });
        Ok((Contents { revoked, ..contents }, problem))
    }

    /// Reads all TLS files except the revocation lists.
    fn read_certificates(&self) -> Result<Contents, TlsError> {
        let cert = read(self.path(self.cert.as_ref(), "tls.crt"), self.cert.is_some())?;
        let key = read(self.path(self.key.as_ref(), "tls.key"), self.key.is_some())?;
        let own = match (cert, key) {
            (Some((cert_path, cert)), Some((key_path, key))) => {
                let (chain, key) = (pem::certificates(&cert_path, &cert)?, pem::private_key(&key_path, &key)?);
                key_pair::check(&cert_path, &chain, &key_path, &key)?;
                Some((chain, key))
            }
            (None, None) => None,
            (Some((path, _)), None) => {
                return Err(TlsError::new(format!(
                    "no private key found for {}: tls.key is missing and no key file is configured",
                    path.display()
                )));
            }
            (None, Some((path, _))) => {
                let path = path.display();
                return Err(TlsError::new(format!(
                    "no certificate found for {path}: tls.crt is missing and no certificate file is configured"
                )));
            }
        };
        let ca = read(self.path(self.ca.as_ref(), "ca.crt"), true)?;
        let node_ca = read(self.dir.as_ref().map(|dir| dir.join("node-ca.crt")), false)?;
        Ok(Contents {
            own,
            authorities: ca.map(|(path, bytes)| pem::certificates(&path, &bytes)).transpose()?.unwrap_or_default(),
            node_authorities: node_ca.map(|(path, bytes)| pem::certificates(&path, &bytes)).transpose()?,
            revoked: Vec::new(),
        })
    }

    /// Reads the revocation lists and verifies the signature of each list issued by a CA in `contents`.
    fn read_revocation_lists(&self, contents: &Contents) -> Result<Vec<RevocationList>, TlsError> {
        let Some((path, bytes)) = read(self.path(self.crl.as_ref(), "crl.pem"), self.crl.is_some())? else {
            return Ok(Vec::new());
        };
        let lists = pem::revocation_lists(&path, &bytes)?;
        let authorities = [&contents.authorities[..], contents.authorities_of_nodes()].concat();
        match lists.iter().find(|list| list.has_wrong_signature(&authorities)) {
            Some(list) => Err(TlsError::new(format!(
                "{}: the revocation list of {:?} has an invalid signature: get a new copy from the CA",
                path.display(),
                list.issuer_name
            ))),
            None => Ok(lists),
        }
    }
}

type Read = (PathBuf, Vec<u8>);

/// Reads a file. Returns `None` if no path is given, or if the file is optional and does not exist.
fn read(path: Option<PathBuf>, is_needed: bool) -> Result<Option<Read>, TlsError> {
    let Some(path) = path else { return Ok(None) };
    match fs::read(&path) {
        Ok(bytes) => Ok(Some((path, bytes))),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !is_needed => Ok(None),
        Err(error) => Err(TlsError::new(format!("{}: {error}", path.display()))),
    }
}
