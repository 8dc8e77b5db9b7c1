//! A tonic connector for gRPC over TLS.

use std::error::Error as StdError;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{CertificateError, Error, OtherError};
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint, Uri};
use tower_service::Service;

use crate::client::ClientTls;
use crate::error::TlsError;
use crate::server::READ_BYTES;

type BoxError = Box<dyn StdError + Send + Sync>;

/// Behavior of the connector when the server does not support TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// Fail the connection attempt.
    None,
    /// Reconnect in plaintext. Intended for migrating a running cluster to TLS. This mode does not protect against an
    /// attacker who impersonates a node.
    Plain,
}

/// Opens gRPC connections over TLS. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Connector {
    tcp: HttpConnector,
    tls: Arc<ClientTls>,
    fallback: Fallback,
}

impl Connector {
    /// Creates a connector with the given TLS configuration and fallback behavior.
    pub fn new(tls: Arc<ClientTls>, fallback: Fallback) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        Self { tcp, tls, fallback }
    }

    /// Returns a channel to `endpoint` that connects on first use.
    pub fn connect(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(self.clone())
    }
}

type Stream = Either<TcpStream, TlsStream<BufReader<TcpStream>>>;

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (tcp, mut again) = (self.tcp.call(uri.clone()), self.tcp.clone());
        let (tls, fallback) = (self.tls.clone(), self.fallback);
        Box::pin(async move {
            let tcp = tcp.await?.into_inner();
            let host = tls.server_name(uri.host().unwrap_or_default().trim_matches(['[', ']'])).to_owned();
            let tcp = BufReader::with_capacity(READ_BYTES, tcp);
            let handshake = TlsConnector::from(tls.config()).connect(ServerName::try_from(host)?, tcp).await;
            match handshake {
                Ok(tls) => Ok(TokioIo::new(Either::Right(tls))),
                Err(error) if fallback == Fallback::Plain && !is_of_certificate(&error) => {
                    tracing::debug!(%uri, %error, "TLS handshake failed; falling back to plaintext");
                    Ok(TokioIo::new(Either::Left(again.call(uri).await?.into_inner())))
                }
                Err(error) => Err(in_words(error)),
            }
        })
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
