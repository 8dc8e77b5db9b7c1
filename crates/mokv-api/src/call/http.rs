//! Request and response bodies, for both the `/v1/` API and etcd's JSON gateway.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use mokv_node::account::{Admitted, CallBudget};
use mokv_node::{CallError, Limits};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Body as HttpBody;
use tonic::codegen::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use tonic::{Code, Status};

use super::incoming::PREFIX_BYTES;
use super::shape::{JsonShape, parts_bytes_max};

/// A body of at most this size needs no reservation. The charge for its call covers it.
const SMALL_BYTES: usize = 1 << 10;

/// Memory that a body takes on its way into the log, as a multiple of its size.
const BODY_TIMES: usize = 6;

/// JSON has more values than protobuf has parts, because every field is a value.
const JSON_VALUES_PER_PART: usize = 2;

/// The reason why a request body was not read.
#[derive(Debug)]
pub(crate) enum BodyError {
    TooLarge,
    TooManyValues,
    TooSlow,
    /// The node has no memory for it now.
    Refused(CallError),
}

/// What a request body holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Value,
    Json,
}

/// Reads a whole request body of at most `bytes_max` bytes. Reserves the memory for reading and converting it, until
/// the response begins.
pub(crate) async fn read_body(
    budget: &CallBudget,
    body: Body,
    content: Content,
    bytes_max: usize,
    limits: &Limits,
) -> Result<Bytes, BodyError> {
    let (mut admitted, mut shape) = (None, JsonShape::default());
    let received = receive(budget, body, bytes_max, &mut admitted, |data| {
        if content == Content::Json {
            shape.read(data);
        }
        if has_too_many_values(&shape, limits) { Err(BodyError::TooManyValues) } else { Ok(()) }
    });
    let data = timeout(limits.request_timeout, received).await.map_err(|_| BodyError::TooSlow)??;
    let mut reserved = match admitted {
        Some(admitted) => Some(budget.after_reading(admitted, BODY_TIMES * data.len()).await),
        None => None,
    };
    reserved.iter_mut().for_each(|reserved| reserved.resize(reserved.bytes().min(BODY_TIMES * data.len())));
    budget.add_parts(&mut reserved, data.len(), shape.parts_bytes()).await.map_err(BodyError::Refused)?;
    budget.hold_request(reserved);
    Ok(data)
}

pub(crate) fn has_too_many_values(shape: &JsonShape, limits: &Limits) -> bool {
    shape.parts_bytes() > JSON_VALUES_PER_PART * parts_bytes_max(limits)
}

async fn receive(
    budget: &CallBudget,
    mut body: Body,
    bytes_max: usize,
    admitted: &mut Option<Admitted>,
    mut check: impl FnMut(&[u8]) -> Result<(), BodyError>,
) -> Result<Bytes, BodyError> {
    let length = body.size_hint().exact().map(|length| usize::try_from(length).unwrap_or(usize::MAX));
    let (mut data, mut receiving) = (Vec::new(), None);
    loop {
        let known = length.unwrap_or(data.len());
        if known > bytes_max {
            return Err(BodyError::TooLarge);
        }
        if known > SMALL_BYTES && admitted.is_none() {
            let expected = length.unwrap_or(if body.is_end_stream() { known } else { bytes_max });
            *admitted = Some(budget.admit(BODY_TIMES * expected, expected).await.map_err(BodyError::Refused)?);
            receiving = Some(budget.connection().receiving());
            data.reserve_exact(known - data.len());
        }
        let Some(frame) = body.frame().await else {
            drop(receiving);
            return Ok(data.into());
        };
        let more = frame.map_err(|_| BodyError::TooSlow)?.into_data().unwrap_or_default();
        budget.connection().note_moved(more.len());
        check(&more)?;
        data.extend_from_slice(&more);
    }
}

/// Builds a gRPC request for a call inside the process.
pub(crate) fn grpc_call(path: &str, body: Body) -> Result<Request<Body>, Status> {
    let mut call = Request::new(body);
    (*call.uri_mut(), *call.method_mut()) =
        (Uri::try_from(path).map_err(|error| Status::internal(error.to_string()))?, Method::POST);
    *call.version_mut() = Version::HTTP_2;
    call.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(call)
}

/// Encodes a message with its gRPC prefix.
pub(crate) fn framed(message: &impl prost::Message) -> Bytes {
    let length = message.encoded_len();
    let mut data = Vec::with_capacity(PREFIX_BYTES + length);
    data.push(0);
    data.extend(u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    message.encode_raw(&mut data);
    data.into()
}

/// Reads the response of a gRPC call that an HTTP handler made inside this process. The bytes are not copied.
///
/// This relies on how [`Outgoing`](super::outgoing::Outgoing) writes such a response: a frame holds at most one
/// message, and a large message is split only between its fields.
pub(crate) struct GrpcReply {
    body: Body,
    /// Number of bytes that are still missing from the current message.
    missing: usize,
}

/// Some whole fields of a message.
pub(crate) struct Fields {
    pub(crate) data: Bytes,
    pub(crate) end_message: bool,
}

impl GrpcReply {
    /// Fails if the call was refused.
    pub(crate) fn new(response: Response<Body>) -> Result<Self, Status> {
        match response.extensions().get::<Status>().filter(|status| status.code() != Code::Ok) {
            Some(refusal) => Err(refusal.clone()),
            None => Ok(Self { body: response.into_body(), missing: 0 }),
        }
    }

    /// Returns the next fields, or `None` if the call has ended without an error.
    pub(crate) async fn next(&mut self) -> Result<Option<Fields>, Status> {
        let Some(frame) = self.body.frame().await.transpose()? else { return Ok(None) };
        let mut data = match frame.into_data() {
            Ok(data) => data,
            Err(frame) => {
                let status = frame.trailers_ref().and_then(Status::from_header_map);
                return status.filter(|status| status.code() != Code::Ok).map_or(Ok(None), Err);
            }
        };
        if self.missing == 0 {
            let prefix = data.split_to(PREFIX_BYTES);
            self.missing = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        }
        self.missing -= data.len();
        Ok(Some(Fields { data, end_message: self.missing == 0 }))
    }
}

/// Builds a response with the content type `kind`.
pub(crate) fn text(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Strips the response body for a `HEAD` request, and sets `Content-Length` to the length of that body.
pub(crate) fn without_body(mut response: Response<Body>) -> Response<Body> {
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    response.map(|_| Body::empty())
}

/// Frees the spare capacity of a response, because only its length is charged.
pub(crate) fn exactly(text: impl Into<Vec<u8>>) -> Bytes {
    text.into().into_boxed_slice().into()
}
