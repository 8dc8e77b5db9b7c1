//! Wraps messages for transmission and unwraps received ones, following memberlist's `net.go` and `label.go`.
//!
//! From the outside in, the layers of a datagram are label, encryption, checksum, compression and compound message. A
//! TCP stream only has label, encryption and compression (see [`StreamDecoder`](super::StreamDecoder)).
//!
//! Every layer is optional and may appear at most once. Well-behaved nodes never repeat a layer, and rejecting repeats
//! prevents unbounded nesting.

use bytes::Bytes;
use rand::rngs::StdRng;

use super::compression::{compress, decompress};
use super::encryption::{self, decrypt, encrypt};
use super::error::OpenError;
use super::keyring::Keyring;
use super::memberlist::codec::{CHECKSUM, COMPOUND, COMPRESSED, ENCRYPTED};
use super::memberlist::{Message, StreamMessage};
use super::msgpack::DecodeError;

/// Marker byte that starts a label header. The value is distinct from all message types.
pub(super) const LABEL: u8 = 0xf4;

/// Maximum length of a label. The length is encoded as a single byte.
const LABEL_BYTES_MAX: usize = 255;

/// Maximum size of a datagram after decompression, in bytes. No uncompressed UDP datagram can be larger.
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;

/// The role of an endpoint in a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The endpoint that opened the connection. Only this endpoint sends the label header.
    Initiator,
    /// The endpoint that accepted the connection.
    Acceptor,
}

/// Applies labeling, compression and encryption to gossip messages. Cloning a codec is cheap.
///
/// All nodes in a cluster must use the same label and share a key. Compression can be configured per node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Codec {
    /// Label that keeps separate clusters from accepting each other's messages. An empty value means no label. Only the
    /// first 255 bytes are used.
    pub label: Bytes,
    /// Whether to compress outgoing messages.
    pub compression: bool,
    /// The encryption keys. If present, plaintext messages are rejected unless `takes_plain` is set.
    pub keyring: Option<Keyring>,
    /// Whether to accept plaintext messages even though keys are configured. Used while a cluster migrates to
    /// encryption.
    pub takes_plain: bool,
}

impl Codec {
    /// Maximum number of messages in one datagram. The count is encoded as a single byte.
    pub const MESSAGES_MAX: usize = 255;

    /// Returns the number of bytes that the label and encryption add to a datagram. This excludes the checksum (5
    /// bytes) and the compound header (2 bytes, plus 2 per message).
    pub fn overhead(&self) -> usize {
        let label = if self.label.is_empty() { 0 } else { 2 + self.label().len() };
        label + if self.keyring.is_some() { encryption::OVERHEAD } else { 0 }
    }

    /// Builds a datagram from encoded messages. A datagram with several messages holds at most
    /// [`MESSAGES_MAX`](Self::MESSAGES_MAX), and each must be smaller than 64 KiB. Messages that exceed these limits
    /// are dropped.
    ///
    /// `rng` generates the nonce and must be seeded by the operating system. Reusing a nonce breaks the security of
    /// AES-GCM.
    pub fn seal(&self, messages: &[Bytes], crc: bool, rng: &mut StdRng) -> Bytes {
        let mut packet = match messages {
            [message] => message.clone(),
            messages => compound(messages),
        };
        if self.compression {
            let compressed = compress(&packet);
            if compressed.len() < packet.len() {
                packet = compressed;
            }
        }
        let mut checked = Vec::new();
        if crc {
            checked.push(CHECKSUM);
            checked.extend_from_slice(&crc32fast::hash(&packet).to_be_bytes());
        }
        checked.extend_from_slice(&packet);

        let mut datagram = self.label_header();
        match &self.keyring {
            Some(keyring) => encrypt(&mut datagram, &checked, self.label(), keyring, rng),
            None => datagram.extend_from_slice(&checked),
        }
        datagram.into()
    }

    /// Decodes the messages in a datagram. Malformed messages are skipped, and only cause an error if no message can be
    /// decoded.
    pub fn open(&self, datagram: &[u8]) -> Result<Vec<Message>, OpenError> {
        let label = self.label_header();
        let body = datagram.strip_prefix(&*label).ok_or(OpenError::Label)?;
        if label.is_empty() && body.first() == Some(&LABEL) {
            return Err(OpenError::Label);
        }
        match &self.keyring {
            Some(keyring) => match decrypt(body, self.label(), keyring) {
                Ok(plain) => open_packet(&plain),
                // Decryption failed, so try to decode the packet as plaintext. The format can't be detected up front,
                // because encrypted and plaintext packets can start with the same byte.
                Err(error) if self.takes_plain => open_packet(body).map_err(|_| error),
                Err(error) => Err(error),
            },
            None => open_packet(body),
        }
    }

    /// Encodes a message for sending over TCP. See [`seal`](Self::seal) for the requirements on `rng`.
    pub fn seal_stream(&self, message: &StreamMessage, side: Side, rng: &mut StdRng) -> Bytes {
        let mut plain = message.encode();
        if self.compression {
            plain = compress(&plain);
        }
        let mut bytes = match side {
            Side::Initiator => self.label_header(),
            Side::Acceptor => Vec::new(),
        };
        match &self.keyring {
            Some(keyring) => {
                let header = stream_header(plain.len() + encryption::OVERHEAD);
                bytes.extend_from_slice(&header);
                encrypt(&mut bytes, &plain, &self.stream_associated(&header), keyring, rng);
            }
            None => bytes.extend_from_slice(&plain),
        }
        bytes.into()
    }

    /// Returns a copy of this codec with encryption disabled.
    #[must_use]
    pub fn without_keys(&self) -> Self {
        Self { keyring: None, takes_plain: false, ..self.clone() }
    }

    /// Returns the AES-GCM associated data for a TCP message: the header followed by the cluster label. Responses don't
    /// contain the label, but it is still part of their associated data.
    pub(super) fn stream_associated(&self, header: &[u8; STREAM_HEADER_BYTES]) -> Vec<u8> {
        [header, self.label()].concat()
    }

    fn label(&self) -> &[u8] {
        &self.label[..self.label.len().min(LABEL_BYTES_MAX)]
    }

    /// Returns the label header that starts every datagram and outbound connection. The header is empty if no label is
    /// configured.
    pub(super) fn label_header(&self) -> Vec<u8> {
        match self.label() {
            [] => Vec::new(),
            label => [&[LABEL, label.len() as u8], label].concat(),
        }
    }
}

/// Size of the header of an encrypted TCP message: one type byte and a 4-byte length.
pub(super) const STREAM_HEADER_BYTES: usize = 5;

fn stream_header(length: usize) -> [u8; STREAM_HEADER_BYTES] {
    let length = u32::try_from(length).expect("an outgoing message should be smaller than 4 GiB");
    let [a, b, c, d] = length.to_be_bytes();
    [ENCRYPTED, a, b, c, d]
}

fn compound(messages: &[Bytes]) -> Bytes {
    let fitting = || messages.iter().filter(|message| message.len() <= 0xffff).take(Codec::MESSAGES_MAX);
    let mut packet = vec![COMPOUND, fitting().count() as u8];
    packet.extend(fitting().flat_map(|message| (message.len() as u16).to_be_bytes()));
    for message in fitting() {
        packet.extend_from_slice(message);
    }
    packet.into()
}

/// Decodes the messages in a packet whose label and encryption have already been removed.
fn open_packet(packet: &[u8]) -> Result<Vec<Message>, OpenError> {
    let packet = match packet {
        [CHECKSUM, a, b, c, d, checked @ ..] => {
            if crc32fast::hash(checked).to_be_bytes() != [*a, *b, *c, *d] {
                return Err(OpenError::Checksum);
            }
            checked
        }
        _ => packet,
    };
    match packet {
        [COMPRESSED, body @ ..] => open_parts(&decompress(body, DATAGRAM_BYTES_MAX)?.0),
        _ => open_parts(packet),
    }
}

fn open_parts(packet: &[u8]) -> Result<Vec<Message>, OpenError> {
    let &[COMPOUND, count, ref body @ ..] = packet else {
        return Ok(vec![Message::decode(packet)?]);
    };
    let (lengths, mut rest) = body.split_at_checked(2 * usize::from(count)).ok_or(DecodeError::Truncated)?;
    let (mut messages, mut first_error) = (Vec::new(), None);
    for length in lengths.chunks_exact(2) {
        let length = u16::from_be_bytes([length[0], length[1]]).into();
        // If this part is truncated, discard it along with the rest of the packet.
        let (part, after) = rest.split_at_checked(length).unwrap_or((&[], &[]));
        rest = after;
        match Message::decode(part) {
            Ok(message) => messages.push(message),
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    match first_error {
        Some(error) if messages.is_empty() => Err(error.into()),
        _ => Ok(messages),
    }
}
