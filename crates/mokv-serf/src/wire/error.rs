//! The reasons why a message from a peer is rejected.

use super::msgpack::DecodeError;

/// Error returned when data from a peer cannot be verified, decrypted or decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The message's cluster label is missing, unexpected or different from the local label.
    #[error("the message's cluster label does not match this node's label")]
    Label,
    /// The message is not encrypted, but this node requires encryption.
    #[error("the message is not encrypted, but this node requires gossip encryption")]
    Plaintext,
    /// The message is encrypted, but this node has no keys.
    #[error("the message is encrypted, but this node has no gossip key")]
    Encrypted,
    /// The message was encrypted with an unknown key or was modified in transit.
    #[error("none of the installed gossip keys can decrypt the message")]
    Decryption,
    /// The message's checksum does not match its contents.
    #[error("the message has an invalid checksum")]
    Checksum,
    /// The compressed data is corrupt or uses an unsupported algorithm.
    #[error("the message cannot be decompressed")]
    Compression,
    /// The data is not a valid message.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}
