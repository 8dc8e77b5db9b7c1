//! Decodes messages from a TCP stream, following memberlist's `net.go` (`readStream`), `label.go` and `security.go`.
//!
//! Encrypted messages have a length prefix. Plaintext messages have no framing, so the decoder must parse a message to
//! find its end.

use std::mem;

use bytes::{Buf as _, Bytes, BytesMut};

use super::codec::{Codec, LABEL, STREAM_HEADER_BYTES, Side};
use super::compression::decompress;
use super::encryption::decrypt;
use super::error::OpenError;
use super::memberlist::codec::{
    ACK, COMPRESSED, ENCRYPTED, ERROR, PING, PUSH_PULL, PushPullHeader, USER, decode_ack, decode_error, decode_node,
    decode_ping, decode_push_pull_header, decode_user_header, struct_reader,
};
use super::memberlist::{NodeState, PushPull, StreamMessage};
use super::msgpack::{DecodeError, Reader};

/// Maximum total size of a TCP message, in bytes. Matches the decompression limit of the Go implementation.
const MESSAGE_BYTES_MAX: usize = 40 * 1024 * 1024;

/// Maximum payload size in bytes, as in the Go implementation. The limit applies to encrypted messages, to Serf
/// messages, and to the Serf state in a full state sync.
const BODY_BYTES_MAX: usize = 20 * 1024 * 1024;

/// Maximum number of nodes in one state sync message. This is lower than the Go implementation's limit of about a
/// million, because each node takes about 200 bytes of memory and many connections can be open at once.
const NODES_MAX: usize = 64 * 1024;

/// An incremental decoder for one direction of a TCP connection. Input may arrive in chunks of any size.
///
/// The decoder buffers incomplete messages of up to 40 MiB and never preallocates based on a declared length. Errors
/// are permanent, because the start of the next message cannot be found after a decoding failure.
#[derive(Debug)]
pub struct StreamDecoder {
    codec: Codec,
    label_due: bool,
    buffer: BytesMut,
    /// The partially decoded message, if any. Only used for messages that are neither encrypted nor compressed.
    pending: Option<Pending>,
    failed: Option<OpenError>,
    was_encrypted: bool,
}

impl Codec {
    /// Creates a decoder for incoming TCP data. `side_of_sender` specifies whether the remote peer opened the
    /// connection or accepted it.
    pub fn stream(&self, side_of_sender: Side) -> StreamDecoder {
        StreamDecoder::new(self.clone(), side_of_sender)
    }

    /// Returns the codec for responding to a TCP request. If plaintext is allowed, a plaintext request gets a plaintext
    /// response, because the peer may have no keys.
    #[must_use]
    pub fn for_answer(&self, question: &StreamDecoder) -> Self {
        if self.takes_plain && !question.was_encrypted() { self.without_keys() } else { self.clone() }
    }
}

impl StreamDecoder {
    fn new(codec: Codec, side_of_sender: Side) -> Self {
        let label_due = side_of_sender == Side::Initiator;
        Self { codec, label_due, buffer: BytesMut::new(), pending: None, failed: None, was_encrypted: false }
    }

    /// Returns `true` if an encrypted message was received, which means that the peer can decrypt the response.
    pub fn was_encrypted(&self) -> bool {
        self.was_encrypted
    }

    /// Appends received bytes to the buffer. Call [`next`](Self::next) to drain complete messages before pushing more
    /// data.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.failed.is_none() {
            self.buffer.extend_from_slice(bytes);
        }
    }

    /// Returns the next complete message, or `None` if more data is needed.
    #[expect(clippy::should_implement_trait, reason = "unlike in an iterator, `None` means that more input is needed")]
    pub fn next(&mut self) -> Result<Option<StreamMessage>, OpenError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let result = self.advance().and_then(|message| {
            let held = self.buffer.len() + self.pending.as_ref().map_or(0, Pending::bytes_read);
            if message.is_none() && held > MESSAGE_BYTES_MAX { Err(DecodeError::TooLarge.into()) } else { Ok(message) }
        });
        if let Err(error) = result {
            self.failed = Some(error);
            self.buffer = BytesMut::new();
            self.pending = None;
        }
        result
    }

    fn advance(&mut self) -> Result<Option<StreamMessage>, OpenError> {
        if self.label_due && !self.take_label()? {
            return Ok(None);
        }
        if self.pending.is_some() {
            return Ok(advance(&mut self.pending, &mut self.buffer)?);
        }
        match self.buffer.first() {
            None => Ok(None),
            Some(&ENCRYPTED) => self.take_encrypted(),
            Some(_) if self.codec.keyring.is_some() && !self.codec.takes_plain => Err(OpenError::Plaintext),
            Some(&COMPRESSED) => self.take_compressed(),
            Some(_) => Ok(advance(&mut self.pending, &mut self.buffer)?),
        }
    }

    /// Verifies and consumes the label header. Returns `false` if more data is needed.
    fn take_label(&mut self) -> Result<bool, OpenError> {
        let ours = self.codec.label_header();
        let length = ours.len().min(self.buffer.len());
        match self.buffer.first() {
            None => return Ok(false),
            Some(&LABEL) if ours.is_empty() => return Err(OpenError::Label),
            Some(_) if self.buffer[..length] != ours[..length] => return Err(OpenError::Label),
            Some(_) if length < ours.len() => return Ok(false),
            Some(_) => {}
        }
        self.buffer.advance(length);
        self.label_due = false;
        Ok(true)
    }

    fn take_encrypted(&mut self) -> Result<Option<StreamMessage>, OpenError> {
        let keyring = self.codec.keyring.as_ref().ok_or(OpenError::Encrypted)?;
        let Some((header, rest)) = self.buffer.split_first_chunk::<STREAM_HEADER_BYTES>() else {
            return Ok(None);
        };
        let [_, length @ ..] = *header;
        let length = u32::from_be_bytes(length) as usize;
        if length > BODY_BYTES_MAX {
            return Err(DecodeError::TooLarge.into());
        }
        let Some(body) = rest.get(..length) else {
            return Ok(None);
        };
        let plain = decrypt(body, &self.codec.stream_associated(header), keyring)?;
        self.was_encrypted = true;
        self.buffer.advance(STREAM_HEADER_BYTES + length);
        match &*plain {
            [COMPRESSED, body @ ..] => assemble(decompress(body, MESSAGE_BYTES_MAX)?.0).map(Some),
            _ => assemble(plain).map(Some),
        }
    }

    fn take_compressed(&mut self) -> Result<Option<StreamMessage>, OpenError> {
        match decompress(&self.buffer[1..], MESSAGE_BYTES_MAX) {
            Err(OpenError::Decode(DecodeError::Truncated)) => Ok(None),
            Err(error) => Err(error),
            Ok((plain, length)) => {
                self.buffer.advance(1 + length);
                assemble(plain).map(Some)
            }
        }
    }
}

/// Decodes a complete message from decrypted or decompressed bytes. Fails if the message is truncated.
fn assemble(plain: Vec<u8>) -> Result<StreamMessage, OpenError> {
    let message = advance(&mut None, &mut BytesMut::from(&*plain))?;
    message.ok_or(OpenError::Decode(DecodeError::Truncated))
}

/// Starts or resumes decoding a plaintext message from `buffer`. Returns `None` if more data is needed.
///
/// Each part of the message is removed from the buffer once it is decoded. The next call therefore only has to parse
/// the incomplete part again, and that part has a size limit.
fn advance(pending: &mut Option<Pending>, buffer: &mut BytesMut) -> Result<Option<StreamMessage>, DecodeError> {
    match try_advance(pending, buffer) {
        Ok(message) => {
            *pending = None;
            Ok(Some(message))
        }
        Err(DecodeError::Truncated) => Ok(None),
        Err(error) => Err(error),
    }
}

fn try_advance(pending: &mut Option<Pending>, buffer: &mut BytesMut) -> Result<StreamMessage, DecodeError> {
    let pending = match pending {
        Some(pending) => pending,
        None => match begin(buffer)? {
            Begun::Message(message) => return Ok(message),
            Begun::Pending(begun) => pending.insert(begun),
        },
    };
    pending.finish(buffer)
}

enum Begun {
    Message(StreamMessage),
    Pending(Pending),
}

/// A message whose header has been decoded but whose body is still incomplete.
#[derive(Debug)]
enum Pending {
    /// A partially received state sync. The remaining `nodes_left` node entries and the Serf state are still to come.
    PushPull { join: bool, nodes: Vec<NodeState>, nodes_left: usize, user_state_length: usize, bytes_read: usize },
    /// A user message that still needs its payload of `length` bytes.
    User { length: usize },
}

fn begin(buffer: &mut BytesMut) -> Result<Begun, DecodeError> {
    let (&message_type, body) = buffer.split_first().ok_or(DecodeError::Truncated)?;
    let (begun, length) = match message_type {
        PING => read_struct(body, |reader| decode_ping(reader).map(StreamMessage::Ping).map(Begun::Message))?,
        ACK => read_struct(body, |reader| decode_ack(reader).map(StreamMessage::Ack).map(Begun::Message))?,
        ERROR => read_struct(body, |reader| decode_error(reader).map(StreamMessage::Error).map(Begun::Message))?,
        USER => read_struct(body, begin_user)?,
        PUSH_PULL => read_struct(body, begin_push_pull)?,
        _ => return Err(DecodeError::UnknownType(message_type)),
    };
    buffer.advance(1 + length);
    Ok(begun)
}

fn begin_user(reader: &mut Reader<'_>) -> Result<Begun, DecodeError> {
    let length = at_most(BODY_BYTES_MAX, decode_user_header(reader)?)?;
    Ok(Begun::Pending(Pending::User { length }))
}

fn begin_push_pull(reader: &mut Reader<'_>) -> Result<Begun, DecodeError> {
    let PushPullHeader { join, nodes, user_state_length } = decode_push_pull_header(reader)?;
    Ok(Begun::Pending(Pending::PushPull {
        join,
        nodes: Vec::new(),
        nodes_left: at_most(NODES_MAX, nodes)?,
        user_state_length: at_most(BODY_BYTES_MAX, user_state_length)?,
        bytes_read: 0,
    }))
}

impl Pending {
    /// Decodes the rest of the message. Fails with `DecodeError::Truncated` if more data is needed.
    fn finish(&mut self, buffer: &mut BytesMut) -> Result<StreamMessage, DecodeError> {
        match self {
            Self::User { length } => Ok(StreamMessage::User(take(buffer, *length)?)),
            Self::PushPull { join, nodes, nodes_left, user_state_length, bytes_read } => {
                while *nodes_left > 0 {
                    let (node, length) = read_struct(buffer, decode_node)?;
                    nodes.push(node);
                    *nodes_left -= 1;
                    *bytes_read += length;
                    buffer.advance(length);
                }
                let user_state = take(buffer, *user_state_length)?;
                Ok(StreamMessage::PushPull(PushPull { join: *join, nodes: mem::take(nodes), user_state }))
            }
        }
    }

    /// Returns the number of body bytes that have already been decoded into this partial message.
    fn bytes_read(&self) -> usize {
        match self {
            Self::PushPull { bytes_read, .. } => *bytes_read,
            Self::User { .. } => 0,
        }
    }
}

/// Decodes one struct and returns it together with the number of bytes consumed.
fn read_struct<T>(
    bytes: &[u8],
    decode: impl FnOnce(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<(T, usize), DecodeError> {
    let mut reader = struct_reader(bytes);
    let value = decode(&mut reader)?;
    Ok((value, reader.position()))
}

/// Removes and returns the first `length` bytes of `buffer`. The bytes are copied so that the result does not keep the
/// whole buffer allocated.
fn take(buffer: &mut BytesMut, length: usize) -> Result<Bytes, DecodeError> {
    let taken = Bytes::copy_from_slice(buffer.get(..length).ok_or(DecodeError::Truncated)?);
    buffer.advance(length);
    Ok(taken)
}

fn at_most(max: usize, value: u64) -> Result<usize, DecodeError> {
    usize::try_from(value).ok().filter(|&value| value <= max).ok_or(DecodeError::TooLarge)
}
