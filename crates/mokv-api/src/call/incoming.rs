//! Reads the messages of a gRPC request. Each is measured, and its memory reserved, before it is decoded.
//!
//! A malformed message gets the code that tonic would use. The middleware translates that for each API.

use std::io::Read;

use bytes::{Buf, Bytes};
use flate2::read::GzDecoder;
use futures_util::stream::{self, BoxStream, StreamExt};
use http_body_util::BodyExt;
use mokv_node::account::{CallBudget, Part, Pressure, Reservation};
use mokv_node::{CallError, Limits};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::Body as HttpBody;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::arguments::Arguments;
use super::shape::{self, Shape};

/// Header that says how the messages of a call are compressed.
pub(crate) const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Size of the prefix of a gRPC message: a compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// A message of at most this size is neither measured nor reserved for. The charge for its call covers it.
const SMALL_BYTES: usize = 512;

/// Memory that a request takes on its way into the log, as a multiple of its size.
const REQUEST_TIMES: usize = 3;

/// A pipeline message is decoded in pieces of at most this many operations and bytes.
const PIECE_OPERATIONS_MAX: usize = 1024;
const PIECE_BYTES_MAX: usize = 64 << 10;

/// Upper estimate of the memory that one pipeline operation takes, in bytes. Does not include the operation's nested
/// messages and list items.
const OPERATION_BYTES_MAX: usize = 4 << 10;

/// Decoding pipeline operations never waits for memory if they need at most this many bytes. A single operation exceeds
/// this limit only if it is a large transaction.
const SMALL_PIECE_BYTES: usize = 12 << 10;

/// The decoded messages of a streaming request.
pub(crate) type Requests<Q> = BoxStream<'static, Result<Q, Status>>;

/// Returns whether the call uses gzip. Fails if it uses another kind of compression.
pub(crate) fn uses_gzip(headers: &HeaderMap) -> Result<bool, Status> {
    match headers.get(ENCODING).map(|encoding| encoding.as_bytes()) {
        None | Some(b"identity") => Ok(false),
        Some(b"gzip") => Ok(true),
        Some(other) => {
            let name = String::from_utf8_lossy(other);
            let mut status =
                Status::unimplemented(format!("the compression {name:?} is not supported: use gzip or none"));
            status.metadata_mut().insert("grpc-accept-encoding", MetadataValue::from_static("gzip,identity"));
            Err(status)
        }
    }
}

/// The body of a gRPC request.
pub(crate) struct Incoming {
    body: Body,
    /// What is left of the latest frame.
    unread: Bytes,
    /// Memory reservation for the messages in `unread`, which have been received but not decoded yet. HTTP/2 flow
    /// control does not limit their memory, because it treats them as consumed.
    read_ahead: Option<Reservation>,
    budget: CallBudget,
    shape: Shape,
    limits: Limits,
    uses_gzip: bool,
    /// Total size in bytes of the pipeline message that is being decoded.
    length: usize,
    /// The memory of the latest message.
    reserved: Option<Reservation>,
    /// Captures the request's arguments for the audit log. `None` if they are not logged.
    arguments: Option<Box<Arguments>>,
}

impl Incoming {
    pub(crate) fn new(body: Body, budget: CallBudget, shape: Shape, limits: Limits, uses_gzip: bool) -> Self {
        Self {
            body,
            unread: Bytes::new(),
            read_ahead: None,
            budget,
            shape,
            limits,
            uses_gzip,
            length: 0,
            reserved: None,
            arguments: None,
        }
    }

    pub(crate) fn recorded_in(self, arguments: Option<&Arguments>) -> Self {
        Self { arguments: arguments.cloned().map(Box::new), ..self }
    }

    /// Reads the only message of a request. If `lasts`, the call may stay open for a long time, and keeps the message.
    pub(crate) async fn only<Q: Message + Default>(mut self, lasts: bool) -> Result<Q, Status> {
        decode(self.only_bytes(lasts).await?)
    }

    async fn only_bytes(&mut self, lasts: bool) -> Result<Bytes, Status> {
        let mut message = self.message().await?.ok_or_else(|| Status::internal("it has no message"))?;
        let parts = self.measure(&message).await?;
        self.budget.expect(parts).await;
        self.arguments.iter().for_each(|arguments| arguments.record(&message));
        // Read to the end of the request. Otherwise, HTTP/2 would reset the stream after the response.
        while self.fill().await? {
            self.unread.clear();
        }
        if lasts {
            self.budget.keep_until_end(REQUEST_TIMES * message.len())?;
            // A slice would keep the connection's whole read buffer alive.
            message = Bytes::copy_from_slice(&message);
            self.budget.release_request();
            self.budget.release_result();
        } else if self.reserved.is_some() {
            self.budget.hold_request(self.reserved.take());
        }
        Ok(message)
    }

    /// Returns the messages of a streaming request. A message's memory is released when the next one is asked for.
    pub(crate) fn all<Q: Message + Default + 'static>(self) -> Requests<Q> {
        let messages = stream::try_unfold(self, async |mut incoming| {
            let Some(message) = incoming.message().await? else { return Ok(None) };
            incoming.measure(&message).await?;
            Ok(Some((decode(message)?, incoming)))
        });
        messages.boxed()
    }

    /// Like [`Incoming::all`], for messages that consist of one list. A long list is returned as several short ones, so
    /// it needs no limit.
    pub(crate) fn in_pieces<Q: Message + Default + 'static>(self) -> Requests<Q> {
        let pieces = stream::try_unfold((self, Bytes::new()), async |(mut incoming, mut rest)| {
            if rest.is_empty() {
                let Some(message) = incoming.message().await? else { return Ok(None) };
                incoming.length = message.len();
                rest = message;
            }
            let piece = match incoming.budget.connection().pressure(Part::Requests) {
                Pressure::None => incoming.full_piece(&mut rest)?,
                // Boxed, to keep every stream small.
                Pressure::Shared | Pressure::Own => Box::pin(incoming.affordable_piece(&mut rest)).await?,
            };
            if rest.is_empty() {
                // The pipeline charges for the operations that it has taken.
                (rest, incoming.reserved) = (Bytes::new(), None);
            }
            Ok(Some((decode(piece)?, (incoming, rest))))
        });
        pieces.boxed()
    }

    /// Splits the next batch of operations to decode off the start of `rest`. Limits the size of the batch, but does
    /// not check the available memory. The batch may therefore exceed the memory budget.
    fn full_piece(&self, rest: &mut Bytes) -> Result<Bytes, Status> {
        let piece = match rest.len() <= 2 * PIECE_OPERATIONS_MAX {
            true => std::mem::take(rest),
            false => rest.split_to(shape::leading_fields(rest, PIECE_OPERATIONS_MAX, PIECE_BYTES_MAX)),
        };
        if piece.len() > PIECE_BYTES_MAX {
            self.parts_bytes(&piece)?;
        }
        Ok(piece)
    }

    /// Takes operations from the start of `rest`, as many as fit into the available memory. Always takes the first
    /// operation. If that operation is a large transaction, waits for memory.
    async fn affordable_piece(&mut self, rest: &mut Bytes) -> Result<Bytes, Status> {
        let reserved_bytes = self.reserved.as_ref().map_or(0, Reservation::bytes);
        let available = reserved_bytes.max(self.budget.connection().spare_bytes(Part::Requests));
        let (length, needed) = self.leading_operations(rest, available)?;
        if needed > available.max(SMALL_PIECE_BYTES) {
            // Release this message's reservation before waiting for more memory. During the wait, the operations in
            // flight keep running and free their memory.
            self.reserved = None;
            let reservation = self.budget.admit_read(reserved_bytes + needed, self.length).await?;
            // The pipeline charges for the operation itself.
            self.reserved.insert(reservation).resize(reserved_bytes);
        }
        Ok(rest.split_to(length))
    }

    /// Finds how many operations at the start of `rest` fit into `available` bytes of memory. Returns their encoded
    /// length and their memory use. The first operation is always included, even if it does not fit.
    fn leading_operations(&self, rest: &[u8], available: usize) -> Result<(usize, usize), Status> {
        let (mut length, mut needed) = (0, 0);
        for _ in 0..PIECE_OPERATIONS_MAX {
            let end = length + shape::leading_fields(&rest[length..], 1, usize::MAX);
            if end == length || (length > 0 && end > PIECE_BYTES_MAX) {
                break;
            }
            let more = OPERATION_BYTES_MAX + self.parts_bytes(&rest[length..end])?;
            if length > 0 && needed + more > available {
                break;
            }
            (length, needed) = (end, needed + more);
        }
        Ok((length, needed))
    }

    /// Reads and decompresses the next message. Returns `None` at the end of the request.
    async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        self.reserved = None;
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = self.take(PREFIX_BYTES).await?;
        let (flag, length) = (prefix.get_u8(), prefix.get_u32() as usize);
        drop(prefix);
        self.check_size(length)?;
        let message = if self.needs_reservation(length) {
            let admitted = self.budget.admit(REQUEST_TIMES * length, length).await?;
            let message = self.take(length).await?;
            self.reserved = Some(self.budget.after_reading(admitted, REQUEST_TIMES * length).await);
            message
        } else {
            self.take(length).await?
        };
        if self.unread.is_empty() {
            self.read_ahead = None;
        } else if self.read_ahead.is_none() && self.needs_reservation(self.unread.len()) {
            self.read_ahead = Some(self.budget.keep_read_ahead(self.unread.len())?);
        }
        match flag {
            0 => Ok(Some(message)),
            1 if self.uses_gzip => Box::pin(self.decompress(message)).await.map(Some),
            1 => Err(Status::internal("its message is compressed, but the grpc-encoding header is missing")),
            _ => Err(Status::internal(format!("its message has the unknown compression flag {flag}"))),
        }
    }

    async fn decompress(&mut self, message: Bytes) -> Result<Bytes, Status> {
        // gzip data ends with its original length. Decompressing stops there, and fails if the length is wrong.
        let length = message.last_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
        self.check_size(length)?;
        // Never wait while holding memory of the same pool.
        self.reserved = None;
        if self.needs_reservation(length) {
            self.reserved = Some(self.budget.admit_read(REQUEST_TIMES * length, message.len()).await?);
        }
        let decompress = move || {
            let mut plain = Vec::with_capacity(length + 1);
            let read = GzDecoder::new(&*message).take(length as u64 + 1).read_to_end(&mut plain);
            read.is_ok_and(|read| read == length).then(|| Bytes::from(plain))
        };
        let plain = self.budget.compute(length, decompress).await?;
        plain.ok_or_else(|| Status::internal("its message is not valid gzip"))
    }

    fn check_size(&self, length: usize) -> Result<(), Status> {
        let limit = self.limits.request_bytes_max;
        match length <= limit {
            true => Ok(()),
            false => Err(CallError::RequestTooLarge(format!(
                "the request is too large: it has {length} bytes, and the limit is {limit} (max-request-bytes)"
            ))
            .into()),
        }
    }

    fn parts_bytes(&self, message: &[u8]) -> Result<usize, Status> {
        let limit = shape::parts_bytes_max(&self.limits);
        match self.shape.parts_bytes(message, limit) {
            bytes if bytes <= limit => Ok(bytes),
            _ => Err(CallError::RequestTooLarge(
                "the request is too large: it has too many operations or other parts".into(),
            )
            .into()),
        }
    }

    /// Checks the number of parts in a message, and reserves their memory. Returns that number, or 0 for a small message.
    async fn measure(&mut self, message: &[u8]) -> Result<usize, Status> {
        if message.len() <= SMALL_BYTES {
            return Ok(0);
        }
        let parts_bytes = self.parts_bytes(message)?;
        self.budget.add_parts(&mut self.reserved, message.len(), parts_bytes).await?;
        Ok(parts_bytes / shape::PART_BYTES)
    }

    fn needs_reservation(&self, length: usize) -> bool {
        length > SMALL_BYTES && !self.budget.is_http()
    }

    /// Reads exactly `length` bytes. They are copied only if they span several frames.
    async fn take(&mut self, length: usize) -> Result<Bytes, Status> {
        if self.unread.len() >= length {
            return Ok(self.unread.split_to(length));
        }
        // Boxed, to keep the future of every call small.
        Box::pin(self.gather(length)).await
    }

    async fn gather(&mut self, length: usize) -> Result<Bytes, Status> {
        let connection_budget = self.budget.connection().clone();
        let (_receiving, mut taken) = (connection_budget.receiving(), Vec::with_capacity(length));
        while taken.len() < length {
            if !self.fill().await? {
                return Err(Status::internal("it ends in the middle of a message"));
            }
            let more = self.unread.split_to(self.unread.len().min(length - taken.len()));
            connection_budget.note_moved(more.len());
            taken.extend_from_slice(&more);
        }
        Ok(taken.into())
    }

    /// Waits until there is unread data. Returns `false` at the end of the request.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            // Let go of the frame's buffer while the client is silent.
            (self.unread, self.read_ahead) = (Bytes::new(), None);
            let frame = if self.body.is_end_stream() { None } else { self.body.frame().await };
            match frame {
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                Some(Err(status)) if status.code() != Code::Cancelled => return Err(status),
                Some(Err(_)) | None => return Ok(false),
            }
        }
        Ok(true)
    }
}

fn decode<Q: Message + Default>(message: Bytes) -> Result<Q, Status> {
    Q::decode(message).map_err(|error| Status::internal(error.to_string()))
}
