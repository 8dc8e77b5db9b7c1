//! Connection handling for the gRPC port: connection limits, TLS, protocol detection and write buffering.

pub(crate) mod authority;
mod frame_head;
mod http1;
mod http2;
pub(crate) mod incoming;
pub(crate) mod joined_writes;
pub(crate) mod open_connections;
pub(crate) mod protocol;
pub(crate) mod send_buffer;
mod small_frames;
pub(crate) mod strangers;
pub(crate) mod tls;
mod tls_problems;

use std::convert::Infallible;
use std::time::Duration;

use tokio::io::{AsyncRead, copy, sink};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

/// Maximum HTTP/2 frame size. With the default of 16 KiB, large messages would need many more system calls.
pub(crate) const FRAME_BYTES: u32 = 256 << 10;

/// Maximum size of a request's headers. Large enough for a query string with two percent-encoded 4 KiB keys.
pub(crate) const HEADER_BYTES_MAX: u32 = 32 << 10;

/// Time that a closing connection waits for what its client has already sent.
const LINGER: Duration = Duration::from_secs(1);

/// Discards input until the client closes its side, for at most [`LINGER`]. If input reached a closed socket, the kernel
/// would reset the connection, and the client could lose the end of its last response.
pub(crate) async fn linger(socket: &mut (impl AsyncRead + Unpin)) {
    drop(timeout(LINGER, copy(socket, &mut sink())).await);
}

/// Trait alias for a service that handles HTTP or gRPC requests. It must always be ready for a call.
pub(crate) trait HttpService:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> HttpService for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
        + Clone
        + Send
        + Sync
        + 'static
{
}
