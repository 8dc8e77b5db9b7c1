//! Connection handling for the gRPC port: connection limits, TLS, protocol detection and write buffering.

pub(super) mod authority;
mod http1;
mod http2;
pub(super) mod incoming;
pub(super) mod joined_writes;
pub(super) mod open_connections;
pub(super) mod protocol;
pub(super) mod strangers;
pub(super) mod tls;

use std::convert::Infallible;

use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

use crate::node::account::Account;

/// Maximum HTTP/2 frame size. With the default of 16 KiB, large messages would need many more system calls.
pub(super) const FRAME_BYTES: u32 = 256 << 10;

/// Maximum size of a request's headers. Large enough for a query string with two percent-encoded 4 KiB keys.
pub(super) const HEADER_BYTES_MAX: u32 = 32 << 10;

/// The HTTP/2 flow control windows, in bytes. They limit how much a client can send before the node reads it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Windows {
    pub(super) stream: usize,
    pub(super) connection: usize,
}

impl Windows {
    /// Returns the windows that suit the size of the account, which does not cover this memory.
    pub(super) fn of(account: &Account) -> Self {
        let connection = (account.bytes() / 64).clamp(1 << 20, 8 << 20);
        Self { stream: connection / 4, connection }
    }
}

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
