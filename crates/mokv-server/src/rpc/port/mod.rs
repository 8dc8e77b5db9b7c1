//! Connection handling for the gRPC port: connection limits, TLS, protocol detection and write buffering.

mod authority;
pub(super) mod http1;
pub(super) mod incoming;
pub(super) mod joined_writes;
pub(super) mod open_connections;
mod strangers;
pub(super) mod tls;

/// Maximum HTTP/2 frame size. With the default of 16 KiB, large messages would need many more system calls.
pub(super) const FRAME_BYTES: u32 = 256 << 10;

/// Maximum size of a request's headers. Large enough for a query string with two percent-encoded 4 KiB keys.
pub(super) const HEADER_BYTES_MAX: u32 = 32 << 10;
