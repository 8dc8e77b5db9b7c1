//! TCP connections, with or without TLS.

use std::sync::Arc;

use hyper_util::rt::TokioIo;
use mokv_client::ClientTls;
use mokv_tls::{Connector, Fallback};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::codegen::Service;
use tonic::transport::Uri;

use crate::exit::Failure;

/// A connection of either kind.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connects to `HOST:PORT`.
pub(crate) async fn connect(address: &str, tls: Option<&Arc<ClientTls>>) -> Result<Box<dyn Stream>, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::unavailable(format!("can't connect to {address}: {error}"));
    let Some(tls) = tls else {
        let stream = TcpStream::connect(address).await.map_err(|error| failed(&error))?;
        stream.set_nodelay(true).map_err(|error| failed(&error))?;
        return Ok(Box::new(stream));
    };
    let uri: Uri = format!("http://{address}").parse().map_err(|error| failed(&error))?;
    let stream = Connector::new(tls.clone(), Fallback::None).call(uri).await.map_err(|error| failed(&error))?;
    Ok(Box::new(TokioIo::into_inner(stream)))
}
