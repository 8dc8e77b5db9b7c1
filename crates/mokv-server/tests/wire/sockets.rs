//! Adapters that replace OS sockets with turmoil's simulated sockets.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use mokv_api::Listener;
use mokv_api::peer::GrpcNetwork;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes, duplex};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};
use turmoil::net::{TcpListener, TcpStream};

/// Returns a channel that lazily connects to `endpoint` over the simulated network.
pub(crate) fn connect(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(Connector)
}

/// Opens simulated TCP connections, resolving the host name on each attempt.
#[derive(Clone)]
pub(crate) struct Connector;

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<TcpStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(async move {
            let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
            Ok(TokioIo::new(TcpStream::connect(address.as_str()).await?))
        })
    }
}

/// Returns a network whose connections pass a proxy. It forwards 64 KiB at a time, whereas a simulated socket takes a write
/// of any size as one segment. Unless it `passes_http1`, it serves only HTTP/2.
pub(crate) fn behind_proxy(passes_http1: bool) -> GrpcNetwork {
    const BYTES: usize = 64 << 10;
    GrpcNetwork::over(tower::service_fn(move |uri| async move {
        let ((near, mut far), mut server) = (duplex(BYTES), Connector.call(uri).await?.into_inner());
        tokio::spawn(async move {
            let mut start = [0; 3];
            far.read_exact(&mut start).await?;
            if !passes_http1 && &start != b"PRI" {
                return far.write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").await;
            }
            server.write_all(&start).await?;
            copy_bidirectional_with_sizes(&mut far, &mut server, BYTES, BYTES).await.map(drop)
        });
        Ok(TokioIo::new(near))
    }))
}

/// A TCP listener on a simulated host.
pub(crate) struct Port(TcpListener);

impl Port {
    pub(crate) async fn open(port: u16) -> io::Result<Self> {
        Ok(Self(TcpListener::bind(("0.0.0.0", port)).await?))
    }
}

impl Listener for Port {
    type Io = TcpStream;

    async fn accept(&self) -> io::Result<TcpStream> {
        Ok(self.0.accept().await?.0)
    }
}
