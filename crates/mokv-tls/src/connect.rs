//! Opens connections with TLS.

use std::io;
use std::sync::Arc;

use mokv_net::{BoxError, Connector, Remote, Stream};
use tokio::io::BufReader;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{CertificateError, Error, OtherError};

use crate::client::ClientTls;
use crate::error::TlsError;
use crate::server::READ_BYTES;

/// Behavior of the connector when the server does not support TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// Fail the connection attempt.
    None,
    /// Reconnect in plaintext. Intended for migrating a running cluster to TLS. This mode does not protect against an
    /// attacker who impersonates a node.
    Plain,
}

/// Returns a connector that uses TLS.
pub fn connector(tls: Arc<ClientTls>, fallback: Fallback) -> Connector {
    Connector::new(move |remote| open(remote, tls.clone(), fallback))
}

async fn open(remote: Remote, tls: Arc<ClientTls>, fallback: Fallback) -> Result<Box<dyn Stream>, BoxError> {
    let tcp = BufReader::with_capacity(READ_BYTES, remote.connect().await?);
    let name = ServerName::try_from(tls.server_name(remote.host()).to_owned())?;
    match TlsConnector::from(tls.config()).connect(name, tcp).await {
        Ok(tls) => Ok(Box::new(tls)),
        Err(error) if fallback == Fallback::Plain && !is_of_certificate(&error) => {
            tracing::debug!(host = remote.host(), %error, "TLS handshake failed; falling back to plaintext");
            Ok(Box::new(remote.connect().await?))
        }
        Err(error) => Err(in_words(error)),
    }
}

fn cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns true if the handshake failed because the server's certificate was rejected.
fn is_of_certificate(error: &io::Error) -> bool {
    matches!(cause(error), Some(Error::InvalidCertificate(_)))
}

/// Converts common handshake failures into actionable error messages. Returns other errors unchanged.
fn in_words(error: io::Error) -> BoxError {
    match cause(&error) {
        Some(Error::InvalidCertificate(CertificateError::Other(OtherError(ours)))) => {
            TlsError::new(ours.to_string()).into()
        }
        Some(Error::InvalidMessage(_)) => {
            TlsError::new("the server does not use TLS: omit --tls-dir and https://, or enable TLS on the server")
                .into()
        }
        _ => error.into(),
    }
}
