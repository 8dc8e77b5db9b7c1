//! The errors of this crate.

/// A TLS error whose message identifies the offending file or certificate and the problem.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

impl TlsError {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

/// Reason why a certificate, key or revocation list cannot be used.
#[derive(Debug)]
pub(crate) enum Unusable {
    /// The data is malformed or of the wrong type.
    Damaged,
    /// The data is well-formed but uses an unsupported feature.
    Unsupported(String),
}
