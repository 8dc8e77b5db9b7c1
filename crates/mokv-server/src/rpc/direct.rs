//! The fast path for the two key-value services, which receive most calls.
//!
//! These services bypass the router. The most frequent unary calls also bypass tonic's streaming codec, if the request
//! arrives as one uncompressed message. tonic handles all other requests, including every malformed one.

use std::convert::Infallible;
use std::fmt;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use futures_util::stream::{self, StreamExt};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::Frame;
use mokv_proto::api::kv_server::{Kv, KvServer};
use mokv_proto::etcd::etcdserverpb::kv_server::{Kv as EtcdKv, KvServer as EtcdKvServer};
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use tonic::codegen::{Body as HttpBody, BoxFuture, Service};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};

use super::compressible;
use super::etcd::Etcd;
use super::kv::KvService;

/// Header that specifies how the request messages are compressed.
pub(super) const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

const KV: &str = "/api.KV/";
const ETCD_KV: &str = "/etcdserverpb.KV/";

/// Size in bytes of the prefix of a gRPC message: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// The future that a generated service trait returns for a unary method.
type Handling<'a, A> = Pin<Box<dyn Future<Output = Result<tonic::Response<A>, Status>> + Send + 'a>>;

/// Serves `api.KV` and `etcdserverpb.KV`. Cheap to clone.
#[derive(Clone)]
pub(super) struct Direct(Arc<Services>);

struct Services {
    kv: Arc<KvService>,
    etcd: Arc<Etcd>,
    request_bytes_max: usize,
}

impl fmt::Debug for Direct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Direct").finish_non_exhaustive()
    }
}

impl Direct {
    pub(super) fn new(kv: KvService, etcd: Etcd, request_bytes_max: usize) -> Self {
        Self(Arc::new(Services { kv: Arc::new(kv), etcd: Arc::new(etcd), request_bytes_max }))
    }

    /// Returns whether the method at `path` belongs to one of the two services.
    pub(super) fn serves(path: &str) -> bool {
        path.starts_with(ETCD_KV) || path.starts_with(KV)
    }

    pub(super) fn call(&self, request: Request<Body>) -> BoxFuture<Response<Body>, Infallible> {
        if request.headers().get(ENCODING).is_some_and(|encoding| encoding != "identity") {
            return self.0.call_tonic(request);
        }
        match request.uri().path() {
            "/etcdserverpb.KV/Range" => self.unary(request, |to, request| EtcdKv::range(&*to.etcd, request)),
            "/etcdserverpb.KV/Put" => self.unary(request, |to, request| EtcdKv::put(&*to.etcd, request)),
            "/etcdserverpb.KV/Txn" => self.unary(request, |to, request| EtcdKv::txn(&*to.etcd, request)),
            "/api.KV/Get" => self.unary(request, |to, request| to.kv.get(request)),
            "/api.KV/Set" => self.unary(request, |to, request| to.kv.set(request)),
            "/api.KV/Txn" => self.unary(request, |to, request| to.kv.txn(request)),
            _ => self.0.call_tonic(request),
        }
    }

    fn unary<Q: Message + Default + 'static, A: Message + 'static>(
        &self,
        mut request: Request<Body>,
        handler: fn(&Services, tonic::Request<Q>) -> Handling<'_, A>,
    ) -> BoxFuture<Response<Body>, Infallible> {
        let services = self.0.clone();
        Box::pin(async move {
            let Some(message) = read_whole(request.body_mut(), services.request_bytes_max).await else {
                return services.call_tonic(request).await;
            };
            let handling = handler(&services, with_message(request, message));
            Ok(handling.await.and_then(encode).unwrap_or_else(Status::into_http))
        })
    }
}

impl Services {
    fn call_tonic(&self, request: Request<Body>) -> BoxFuture<Response<Body>, Infallible> {
        let limit = self.request_bytes_max;
        match request.uri().path().starts_with(KV) {
            true => compressible!(KvServer::from_arc(self.kv.clone())).max_decoding_message_size(limit).call(request),
            false => {
                compressible!(EtcdKvServer::from_arc(self.etcd.clone())).max_decoding_message_size(limit).call(request)
            }
        }
    }
}

/// Reads a body whose only content is one frame with one message. For any other body, puts back the frames that it has
/// read and returns `None`.
async fn read_whole<Q: Message + Default>(body: &mut Body, bytes_max: usize) -> Option<Q> {
    let first = next_frame(body).await;
    let mut second = None;
    if let Some(Ok(frame)) = &first
        && let Some(message) = frame.data_ref().and_then(|data| decode(data, bytes_max))
    {
        second = next_frame(body).await;
        if second.is_none() {
            return Some(message);
        }
    }
    let rest = BodyStream::new(mem::take(body));
    *body = Body::new(StreamBody::new(stream::iter(first.into_iter().chain(second)).chain(rest)));
    None
}

/// Returns the next frame, skipping empty ones. Some clients end each request with an empty frame.
async fn next_frame(body: &mut Body) -> Option<Result<Frame<Bytes>, Status>> {
    while !body.is_end_stream() {
        match body.frame().await? {
            Ok(frame) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
            frame => return Some(frame),
        }
    }
    None
}

/// Decodes a frame. Returns `None` unless it is exactly one valid, uncompressed message of at most `bytes_max`.
fn decode<Q: Message + Default>(data: &Bytes, bytes_max: usize) -> Option<Q> {
    let ([0, length @ ..], message) = data.split_first_chunk::<PREFIX_BYTES>()? else { return None };
    if u32::from_be_bytes(*length) as usize != message.len() || message.len() > bytes_max {
        return None;
    }
    Q::decode(data.slice(PREFIX_BYTES..)).ok()
}

fn with_message<Q>(request: Request<Body>, message: Q) -> tonic::Request<Q> {
    let (head, _) = request.into_parts();
    tonic::Request::from_parts(MetadataMap::from_headers(head.headers), head.extensions, message)
}

fn encode(response: tonic::Response<impl Message>) -> Result<Response<Body>, Status> {
    let (metadata, message, _) = response.into_parts();
    let length = u32::try_from(message.encoded_len())
        .map_err(|_| Status::resource_exhausted("the response is larger than gRPC's limit of 4 GiB"))?;
    let mut data = Vec::with_capacity(PREFIX_BYTES + length as usize);
    data.put_u8(0);
    data.put_u32(length);
    message.encode(&mut data).expect("a vector grows as needed");
    let mut response = Response::new(Body::new(UnaryBody { data: Some(data.into()), has_ended: false }));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    Ok(response)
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

#[cfg(test)]
mod tests {
    use mokv_proto::api::GetRequest;

    use super::*;

    /// A `GetRequest` for the key "k", with its gRPC prefix.
    const GET: &[u8] = &[0, 0, 0, 0, 3, 0x0a, 1, b'k'];

    fn body(frames: &[&[u8]]) -> Body {
        let frames: Vec<Result<_, Status>> =
            frames.iter().map(|data| Ok(Frame::data(Bytes::copy_from_slice(data)))).collect();
        Body::new(StreamBody::new(stream::iter(frames)))
    }

    #[tokio::test]
    async fn message_in_one_frame_is_decoded() {
        for frames in [&[GET][..], &[GET, b""], &[b"", GET]] {
            let request = read_whole::<GetRequest>(&mut body(frames), 3).await;
            assert_eq!(request.expect("a request").key, "k", "{frames:?}");
        }
    }

    #[tokio::test]
    async fn other_bodies_are_left_unchanged_for_tonic() {
        let cases: [(&str, &[&[u8]], usize); 7] = [
            ("empty", &[], 3),
            ("split", &[&GET[..6], &GET[6..]], 3),
            ("too large", &[GET], 2),
            ("compressed", &[&[1, 0, 0, 0, 3, 0x0a, 1, b'k']], 3),
            ("not UTF-8", &[&[0, 0, 0, 0, 3, 0x0a, 1, 0xff]], 3),
            ("two messages in one frame", &[&[GET, GET].concat()], 100),
            ("three messages", &[GET, GET, GET], 3),
        ];
        for (name, frames, bytes_max) in cases {
            let mut body = body(frames);
            assert_eq!(read_whole::<GetRequest>(&mut body, bytes_max).await, None, "{name}");
            assert_eq!(body.collect().await.expect("data").to_bytes(), frames.concat(), "{name}");
        }
    }
}
