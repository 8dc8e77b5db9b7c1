//! Connection handling for the gRPC port: connection limits, TLS, protocol detection and write buffering.

pub(super) mod authority;
mod frame_head;
mod http1;
mod http2;
pub(super) mod incoming;
pub(super) mod joined_writes;
pub(super) mod open_connections;
pub(super) mod protocol;
pub(super) mod send_buffer;
mod small_frames;
pub(super) mod strangers;
pub(super) mod tls;

use std::convert::Infallible;

use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

/// Maximum HTTP/2 frame size. With the default of 16 KiB, large messages would need many more system calls.
pub(super) const FRAME_BYTES: u32 = 256 << 10;

/// Maximum size of a request's headers. Large enough for a query string with two percent-encoded 4 KiB keys.
pub(super) const HEADER_BYTES_MAX: u32 = 32 << 10;

/// Trait alias for a service that handles HTTP or gRPC requests. It must always be ready for a call.
pub(super) trait HttpService:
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
