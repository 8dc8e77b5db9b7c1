//! TLS support for mökv nodes and clients, built on rustls and `ring`.
//!
//! [`Files`] locates the certificate, private key and trusted CAs. The server derives an [`Identity`] from each
//! client's certificate. An invalid client certificate does not fail the handshake. The problem is reported in the
//! first response instead, because gRPC clients hide handshake errors.
//!
//! Every node certificate includes a shared DNS name, `node.mokv.internal` by default. Nodes verify this name instead
//! of the peer's address, so they can change addresses and share a certificate. [`Audience`] has the alternatives.

mod audience;
mod certificate;
mod client;
#[cfg(feature = "create")]
mod cluster_key;
mod connect;
#[cfg(feature = "create")]
pub mod create;
mod error;
mod files;
mod identity;
mod key_pair;
mod look;
mod pem;
mod provider;
mod revocation;
mod rotation;
#[cfg(feature = "create")]
mod self_issued;
mod server;
mod trusted;
mod verifier;
mod words;

pub use audience::Audience;
pub use certificate::Certificate;
pub use client::ClientTls;
#[cfg(feature = "create")]
pub use cluster_key::{ClusterKey, RotationStep};
pub use connect::{Fallback, connector};
pub use error::TlsError;
pub use files::{Contents, Files};
pub use identity::Identity;
pub use look::presented_by;
pub use pem::decode_text;
#[cfg(feature = "create")]
pub use self_issued::SelfIssued;
pub use server::{Accepted, Accepting, Hello, ServerTls, ServerTlsOptions};
pub use verifier::Expected;

/// The default DNS name that marks a certificate as a node certificate.
pub const NODE_NAME: &str = "node.mokv.internal";
