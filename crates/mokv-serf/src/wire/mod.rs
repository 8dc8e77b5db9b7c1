//! The wire format of the gossip protocol.
//!
//! [`memberlist`] and [`serf`] define the message types, which are encoded as MessagePack. [`Codec`] applies labels,
//! compression and encryption, [`StreamDecoder`] decodes TCP streams, and [`keyring`] holds the encryption keys.
//!
//! All input is untrusted. The decoders never panic, they limit nesting and lengths, and they never preallocate memory
//! based on a declared length.

mod codec;
mod compression;
mod encryption;
mod error;
pub mod keyring;
pub mod memberlist;
mod msgpack;
pub mod serf;
mod stream;
mod text;

pub use codec::{Codec, Side};
pub use error::OpenError;
pub use msgpack::DecodeError;
pub use stream::StreamDecoder;
pub use text::Text;
