//! Encodes the messages of a gRPC response. Memory for each is reserved before it is encoded.
//!
//! Until then a message is cheap, because its values point into the store. Each frame gets a buffer of its own. tonic
//! would keep the largest buffer that a stream ever needed, for as long as the stream is open.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{mem, slice};

use bytes::{BufMut, Bytes};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::FutureExt;
use futures_util::future::{self, BoxFuture, Either, Ready};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use http_body_util::StreamBody;
use hyper::body::Frame;
use mokv_node::account::{CallBudget, Part, charged};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::Body as HttpBody;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderMap, HeaderValue, Response};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::{Code, Status};

use super::budget::report_refusal;
use super::incoming::{ENCODING, PREFIX_BYTES};

/// Small messages of a stream are sent together, up to this many bytes.
const FRAME_BYTES: usize = 32 << 10;

/// While other responses of its connection wait for memory, a stream reserves this much before it reads anything.
const TICKET_BYTES: usize = 128 << 10;

/// Encoding is this many times as fast as compressing.
const ENCODE_SPEEDUP: usize = 32;

/// Largest response in pieces that is compressed. Compressing needs the whole response in memory.
const COMPRESSED_BYTES_MAX: usize = 8 << 20;

/// The messages of a streaming response.
pub(crate) type Responses<A> = BoxStream<'static, Result<A, Status>>;

/// A frame that waits for memory or for a thread.
type Encoding = BoxFuture<'static, Result<Bytes, Status>>;

/// A single response that may be too large to hold in memory.
pub(crate) enum Large<A> {
    Whole(A),
    /// The pieces are messages of the same type. In protobuf, their concatenation is the whole response.
    Pieces {
        length: usize,
        pieces: Responses<A>,
    },
}

/// Builds the HTTP response of one gRPC call.
#[derive(Clone)]
pub(crate) struct Outgoing {
    pub(crate) budget: CallBudget,
    pub(crate) uses_gzip: bool,
    /// Converts the stream's final error to the format of the API that the client is using.
    pub(crate) translate: fn(Status) -> Status,
}

impl Outgoing {
    pub(crate) fn one<A: Message + 'static>(
        self,
        response: tonic::Response<A>,
    ) -> impl Future<Output = Result<Response<Body>, Status>> {
        let (metadata, message, _) = response.into_parts();
        let length = message.encoded_len();
        self.budget.report_size(length);
        let data = match self.encode_at_once(slice::from_ref(&message), length, Framing::Each) {
            Some(data) => Either::Left(future::ok(data)),
            None => Either::Right(self.encode(vec![message], length, Framing::Each)),
        };
        self.unary(metadata, data)
    }

    async fn unary(
        self,
        metadata: MetadataMap,
        data: Either<Ready<Result<Bytes, Status>>, Encoding>,
    ) -> Result<Response<Body>, Status> {
        Ok(self.finish(metadata, data.await?))
    }

    /// Returns the response of a unary call whose message is encoded in `data`.
    fn finish(&self, metadata: MetadataMap, data: Bytes) -> Response<Body> {
        self.budget.release_request();
        self.budget.release_result();
        self.response(metadata, Body::new(UnaryBody { data: Some(data), has_ended: false }))
    }

    pub(crate) async fn large<A: Message + 'static>(
        self,
        response: tonic::Response<Large<A>>,
    ) -> Result<Response<Body>, Status> {
        let (metadata, large, extensions) = response.into_parts();
        match large {
            Large::Whole(message) => self.one(tonic::Response::from_parts(metadata, message, extensions)).await,
            Large::Pieces { length, pieces } if self.uses_gzip && length <= COMPRESSED_BYTES_MAX => {
                Box::pin(self.compress_pieces(metadata, length, pieces)).await
            }
            Large::Pieces { length, pieces } => {
                self.budget.report_size(length);
                let prefix = stream::iter([Ok(Frame::data(prefix(length, false)?.to_vec().into()))]);
                let frames = Self { uses_gzip: false, ..self.clone() }.frames(pieces, Framing::None);
                Ok(self.response(metadata, Body::new(StreamBody::new(prefix.chain(frames)))))
            }
        }
    }

    pub(crate) async fn stream<A: Message + 'static>(
        self,
        response: tonic::Response<impl Stream<Item = Result<A, Status>> + Send + 'static>,
    ) -> Result<Response<Body>, Status> {
        let (metadata, messages, _) = response.into_parts();
        self.budget.release_request();
        let response = self.response(metadata, Body::empty());
        Ok(response.map(|_| Body::new(StreamBody::new(self.frames(messages.boxed(), Framing::Each)))))
    }

    async fn compress_pieces<A: Message>(
        self,
        metadata: MetadataMap,
        length: usize,
        mut pieces: Responses<A>,
    ) -> Result<Response<Body>, Status> {
        self.budget.reserve_response(2 * length).await;
        let mut plain = Vec::with_capacity(length);
        while let Some(piece) = pieces.next().await {
            piece?.encode(&mut plain).expect("a vector grows as needed");
            tokio::task::yield_now().await;
        }
        let data = self.budget.compute(length, move || compress(&plain)).await??;
        Ok(self.finish(metadata, self.for_client(data)))
    }

    fn response(&self, metadata: MetadataMap, body: Body) -> Response<Body> {
        let mut response = Response::new(body);
        *response.headers_mut() = metadata.into_headers();
        response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        if self.uses_gzip {
            response.headers_mut().insert(ENCODING, HeaderValue::from_static("gzip"));
        }
        response
    }

    /// Like [`Outgoing::encode`], for the common case: a small frame for which memory is free.
    fn encode_at_once<A: Message>(&self, messages: &[A], length: usize, framing: Framing) -> Option<Bytes> {
        let bytes = length + PREFIX_BYTES * messages.len();
        let reservation = if self.uses_gzip { None } else { self.budget.try_reserve_response(bytes) }?;
        Some(charged(concatenate(messages, length, framing).ok()?, reservation))
    }

    /// Encodes `messages`, whose total size is `length`, into one frame.
    fn encode<A: Message + 'static>(&self, messages: Vec<A>, length: usize, framing: Framing) -> Encoding {
        let (bytes, uses_gzip) = (length + PREFIX_BYTES * messages.len(), self.uses_gzip);
        let encode = move || match &messages[..] {
            [message] if uses_gzip => compress(&message.encode_to_vec()),
            _ => concatenate(&messages, length, framing),
        };
        self.clone().reserve_and_run(bytes, Box::new(encode))
    }

    /// Reserves memory for a frame of `bytes`, and then runs `encode`. It is boxed so that this compiles only once.
    fn reserve_and_run(self, bytes: usize, encode: Box<dyn FnOnce() -> Result<Vec<u8>, Status> + Send>) -> Encoding {
        Box::pin(async move {
            self.budget.reserve_response(if self.uses_gzip { 2 * bytes } else { bytes }).await;
            let work = if self.uses_gzip { bytes } else { bytes / ENCODE_SPEEDUP };
            Ok(self.for_client(self.budget.compute(work, encode).await??))
        })
    }

    /// Ties the reserved memory to a frame. An HTTP request keeps it for the JSON that it makes of the frame.
    fn for_client(&self, data: Vec<u8>) -> Bytes {
        if self.budget.is_http() { data.into() } else { self.budget.attach(data.into()) }
    }

    fn frames<A>(self, messages: Responses<A>, framing: Framing) -> Frames<A> {
        Frames { outgoing: self, messages, framing, waiting: None, end: None, has_ended: false }
    }
}

/// Which messages get a gRPC prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    Each,
    /// They are the pieces of one message, whose prefix has been sent.
    None,
}

/// Turns a stream of messages into data frames, followed by trailers with its status.
struct Frames<A> {
    outgoing: Outgoing,
    messages: Responses<A>,
    framing: Framing,
    waiting: Option<Waiting>,
    /// The stream's final status, once it is known.
    end: Option<Status>,
    has_ended: bool,
}

enum Waiting {
    /// For memory to read the next messages with.
    Ticket(BoxFuture<'static, ()>),
    /// For messages to be encoded.
    Frame(Encoding),
}

impl<A: Message + 'static> Stream for Frames<A> {
    type Item = Result<Frame<Bytes>, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        // An HTTP request takes its turns itself.
        let polled = match Some(&self.outgoing.budget)
            .filter(|budget| !budget.is_http())
            .map(|budget| budget.connection().clone())
        {
            Some(connection_budget) => {
                connection_budget.poll_in_turn(cx, &mut Duration::default(), |cx| self.poll_data(cx))
            }
            None => self.poll_data(cx),
        };
        let polled = ready!(polled);
        self.outgoing.budget.release_operation_results();
        Poll::Ready(Some(match polled {
            Ok(data) => Ok(Frame::data(data)),
            Err(end) => {
                self.has_ended = true;
                report_refusal(&self.outgoing.budget, &end);
                let mut trailers = HeaderMap::new();
                let end = if end.code() == Code::Ok { end } else { (self.outgoing.translate)(end) };
                end.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
        }))
    }
}

impl<A: Message + 'static> Frames<A> {
    /// Returns the next frame, or the final status.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        loop {
            if let Some(end) = self.end.take_if(|_| self.waiting.is_none()) {
                return Poll::Ready(Err(end));
            }
            let has_ticket = match &mut self.waiting {
                Some(Waiting::Frame(frame)) => {
                    let data = ready!(frame.poll_unpin(cx));
                    self.waiting = None;
                    return Poll::Ready(data);
                }
                Some(Waiting::Ticket(ticket)) => {
                    ready!(ticket.poll_unpin(cx));
                    true
                }
                // Without a ticket, thousands of streams could each hold a message while they wait for memory.
                None if self.outgoing.budget.connection().is_waiting(Part::Responses) => {
                    let budget = self.outgoing.budget.clone();
                    self.waiting =
                        Some(Waiting::Ticket(Box::pin(async move { budget.reserve_response(TICKET_BYTES).await })));
                    continue;
                }
                None => false,
            };
            self.waiting = None;
            let (messages, length) = self.take_ready(cx);
            if messages.is_empty() {
                if has_ticket || self.outgoing.budget.is_http() {
                    self.outgoing.budget.release_response();
                }
                return self.end.take().map_or(Poll::Pending, |end| Poll::Ready(Err(end)));
            }
            if !has_ticket && let Some(data) = self.outgoing.encode_at_once(&messages, length, self.framing) {
                return Poll::Ready(Ok(data));
            }
            self.waiting = Some(Waiting::Frame(self.outgoing.encode(messages, length, self.framing)));
        }
    }

    /// Takes the messages that are ready, up to one frame's worth. Also returns their total size.
    fn take_ready(&mut self, cx: &mut Context<'_>) -> (Vec<A>, usize) {
        // Don't combine messages that will be compressed or converted to JSON, because each needs its own reservation.
        let is_batched = !self.outgoing.budget.is_http() && !self.outgoing.uses_gzip;
        let (mut messages, mut length) = (Vec::new(), 0);
        while length + PREFIX_BYTES * messages.len() < FRAME_BYTES && (is_batched || messages.is_empty()) {
            match self.messages.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    length += message.encoded_len();
                    messages.push(message);
                    continue;
                }
                Poll::Ready(Some(Err(status))) => self.end = Some(status),
                Poll::Ready(None) => self.end = Some(Status::ok("")),
                Poll::Pending => {}
            }
            break;
        }
        (messages, length)
    }
}

/// Encodes messages, whose total size is `length`, one after another.
fn concatenate<A: Message>(messages: &[A], length: usize, framing: Framing) -> Result<Vec<u8>, Status> {
    let mut data = Vec::with_capacity(length + PREFIX_BYTES * messages.len());
    for message in messages {
        if framing == Framing::Each {
            data.put_slice(&prefix(if messages.len() == 1 { length } else { message.encoded_len() }, false)?);
        }
        message.encode_raw(&mut data);
    }
    Ok(data)
}

fn prefix(length: usize, is_compressed: bool) -> Result<[u8; PREFIX_BYTES], Status> {
    let too_large = |_| super::status::answer_too_large("the response would exceed gRPC's limit of 4 GiB");
    let [a, b, c, d] = u32::try_from(length).map_err(too_large)?.to_be_bytes();
    Ok([u8::from(is_compressed), a, b, c, d])
}

/// Compresses one message and adds its prefix.
fn compress(plain: &[u8]) -> Result<Vec<u8>, Status> {
    let mut encoder = GzEncoder::new(vec![0; PREFIX_BYTES], Compression::fast());
    let mut data = encoder.write_all(plain).and_then(|()| encoder.finish()).expect("a vector grows as needed");
    let prefix = prefix(data.len() - PREFIX_BYTES, true)?;
    data[..PREFIX_BYTES].copy_from_slice(&prefix);
    Ok(data)
}

/// The body of a successful unary call: one message, followed by trailers with the status OK.
struct UnaryBody {
    data: Option<Bytes>,
    has_ended: bool,
}

impl HttpBody for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(data) = self.data.take() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if mem::replace(&mut self.has_ended, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(Status::GRPC_STATUS, const { HeaderValue::from_static("0") });
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}
