//! etcd's JSON gateway. Serves `/v3/...`, `/version`, `/health` and `/metrics` on the gRPC port, over HTTP/1.1 and
//! HTTP/2.
//!
//! Each JSON request is converted to an in-process gRPC call, and the response is converted back to JSON. The request
//! body is read only after the caller has been authorized. `web` checks the request's origin and adds its credentials.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use mokv_proto::ETCD_DESCRIPTORS;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use tonic::{Code, Status};

use super::{Release, caller, error};
use crate::node::{Limits, Node, Readiness};
use crate::rpc::call::http::{BodyError, read_body, text};
use crate::rpc::metrics::http::Pages;

/// Maps each JSON gateway path under `/v3/` to the name of its gRPC method.
const PATHS: &[(&str, &str)] = &[
    ("kv/range", "etcdserverpb.KV/Range"),
    ("kv/put", "etcdserverpb.KV/Put"),
    ("kv/deleterange", "etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "etcdserverpb.KV/Txn"),
    ("kv/compaction", "etcdserverpb.KV/Compact"),
    ("watch", "etcdserverpb.Watch/Watch"),
    ("lease/grant", "etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "etcdserverpb.Maintenance/Downgrade"),
    ("auth/enable", "etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "etcdserverpb.Auth/AuthDisable"),
    ("auth/status", "etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "v3lockpb.Lock/Lock"),
    ("lock/unlock", "v3lockpb.Lock/Unlock"),
    ("election/campaign", "v3electionpb.Election/Campaign"),
    ("election/proclaim", "v3electionpb.Election/Proclaim"),
    ("election/leader", "v3electionpb.Election/Leader"),
    ("election/observe", "v3electionpb.Election/Observe"),
    ("election/resign", "v3electionpb.Election/Resign"),
];

/// The gRPC method descriptor for each JSON gateway path.
static METHODS: LazyLock<BTreeMap<&str, MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(ETCD_DESCRIPTORS).expect("generated descriptors should be valid");
    let method = |name: &str| {
        let (service, method) = name.split_once('/')?;
        pool.get_service_by_name(service)?.methods().find(|found| found.name() == method)
    };
    PATHS
        .iter()
        .map(|(path, name)| (*path, method(name).expect("every gateway path should map to an etcd method")))
        .collect()
});

/// A client may read `/metrics` only if it is allowed to call this gRPC method.
const STATUS: &str = "/mokv.cluster.v1.Cluster/Status";

const JSON: &str = "application/json";

/// Size of the gRPC message prefix: a 1-byte compression flag and a 4-byte length.
const PREFIX_BYTES: usize = 5;

/// Factor by which a JSON request may exceed the gRPC request size limit. This allows for field names and base64
/// encoding.
const JSON_TIMES: usize = 2;

/// Answers a request. `grpc` must add the client's credentials to each call.
pub(in crate::rpc) async fn answer<S>(mut grpc: S, node: &Node, pages: &Pages, request: Request<Body>) -> Response<Body>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Send,
{
    let path = request.uri().path().to_owned();
    match (request.method(), &*path) {
        (&Method::GET, "/version") => {
            let Release { server, cluster } = Release::of(node.store());
            return page(StatusCode::OK, &json!({ "etcdserver": server, "etcdcluster": cluster }));
        }
        (&Method::GET, "/health") => return health(node, request.uri().query().unwrap_or_default()),
        (&Method::GET, "/metrics") => return metrics(grpc, pages).await,
        _ => {}
    }
    let method = ["/v3/", "/v3beta/"].iter().find_map(|version| METHODS.get(path.strip_prefix(version)?));
    let Some(method) = method else {
        return page(StatusCode::NOT_FOUND, &json!({ "error": "Not Found", "message": "Not Found", "code": 5 }));
    };
    if request.method() != Method::POST {
        let said = "Method Not Allowed";
        return page(StatusCode::METHOD_NOT_ALLOWED, &json!({ "error": said, "message": said, "code": 12 }));
    }
    let body_error = Arc::new(OnceLock::new());
    let call = match call_of(method, request.into_body(), node.limits(), body_error.clone()) {
        Ok(call) => call,
        Err(refused) => return failed(&refused),
    };
    let Ok(response) = grpc.call(call).await;
    if let Some(wrong) = body_error.get() {
        return failed(wrong);
    }
    if let Some(status) = Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok) {
        return failed(&status);
    }
    let mut answers = Answers { body: response.into_body(), read: BytesMut::new(), kind: method.output() };
    if !method.is_server_streaming() {
        return match answers.next().await {
            Some(Ok(answer)) => page(StatusCode::OK, &answer),
            Some(Err(status)) => failed(&status),
            None => failed(&Status::internal("the gRPC service returned no response")),
        };
    }
    let pieces = stream::unfold(Some(answers), |answers| async move {
        let mut answers = answers?;
        let (value, rest) = match answers.next().await? {
            Ok(answer) => (json!({ "result": answer }), Some(answers)),
            Err(status) => (json!({ "error": in_stream(&status) }), None),
        };
        // Send each line as a separate HTTP chunk, because some clients expect one JSON message per chunk.
        Some((Ok::<_, Status>(Frame::data(Bytes::from(format!("{value}\n")))), rest))
    });
    text(StatusCode::OK, JSON, "").map(|_| Body::new(StreamBody::new(pieces.boxed())))
}

/// Converts a JSON request to a gRPC request. The body is converted lazily when the service reads it, and a conversion
/// error is stored in `body_error`.
fn call_of(
    method: &MethodDescriptor,
    body: Body,
    limits: &Limits,
    body_error: Arc<OnceLock<Status>>,
) -> Result<Request<Body>, Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let bytes_max = match caller::is_open_to_strangers(&path) {
        true => caller::STRANGER_REQUEST_BYTES_MAX,
        false => JSON_TIMES * limits.request_bytes_max,
    };
    let body = match method.is_client_streaming() {
        true => Body::new(StreamBody::new(messages(body, method.input(), bytes_max))),
        false => {
            let (kind, arrives_within) = (method.input(), limits.request_timeout);
            let message = async move {
                let message = only_message(body, kind, bytes_max, arrives_within).await;
                message.map(Frame::data).inspect_err(|wrong| drop(body_error.set(wrong.clone())))
            };
            Body::new(StreamBody::new(stream::once(message.boxed())))
        }
    };
    grpc_call(&path, body)
}

fn grpc_call(path: &str, body: Body) -> Result<Request<Body>, Status> {
    let mut call = Request::new(body);
    (*call.uri_mut(), *call.method_mut()) =
        (Uri::try_from(path).map_err(|error| Status::internal(error.to_string()))?, Method::POST);
    *call.version_mut() = Version::HTTP_2;
    call.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(call)
}

/// Serves the Prometheus metrics if the caller is allowed to read the node's status.
async fn metrics<S>(mut grpc: S, pages: &Pages) -> Response<Body>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Send,
{
    let no_fields = Bytes::from_static(&[0; PREFIX_BYTES]);
    let call = match grpc_call(STATUS, Body::new(Full::new(no_fields))) {
        Ok(call) => call,
        Err(refused) => return failed(&refused),
    };
    let Ok(response) = grpc.call(call).await;
    match Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok) {
        Some(refused) => failed(&refused),
        None => pages.answer(&Method::GET, "/metrics").map(Body::new),
    }
}

/// Reads a JSON body and translates it into one gRPC message.
async fn only_message(
    body: Body,
    kind: MessageDescriptor,
    bytes_max: usize,
    arrives_within: Duration,
) -> Result<Bytes, Status> {
    let text = read_body(body, bytes_max, arrives_within).await.map_err(|wrong| match wrong {
        BodyError::TooLarge => error::too_large(),
        BodyError::TooSlow => {
            Status::deadline_exceeded(format!("the request did not arrive within {arrives_within:?}"))
        }
    })?;
    let text = if text.trim_ascii().is_empty() { Bytes::from_static(b"{}") } else { text };
    let mut values = serde_json::Deserializer::from_slice(&text);
    let message = read(&mut values, kind)?;
    values.end().map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(message)
}

/// Parses one JSON value and encodes it as a length-prefixed gRPC message.
fn read<'de, R: serde_json::de::Read<'de>>(
    values: &mut serde_json::Deserializer<R>,
    kind: MessageDescriptor,
) -> Result<Bytes, Status> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message = DynamicMessage::deserialize_with_options(kind, values, &options);
    let message = message.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.encoded_len());
    framed.put_u8(0);
    framed.put_u32(u32::try_from(message.encoded_len()).map_err(|_| error::too_large())?);
    message.encode(&mut framed).map_err(|error| Status::internal(error.to_string()))?;
    Ok(framed.freeze())
}

/// Converts a streaming JSON body to gRPC messages, yielding each message as soon as it has fully arrived.
fn messages(body: Body, kind: MessageDescriptor, bytes_max: usize) -> BoxStream<'static, Result<Frame<Bytes>, Status>> {
    let reading = (Some(body), BytesMut::new(), kind);
    let messages = stream::unfold(reading, move |(mut body, mut text, kind)| async move {
        loop {
            let start = text.len() - text.trim_ascii_start().len();
            text.advance(start);
            let mut values = serde_json::Deserializer::from_slice(&text).into_iter::<Value>();
            match values.next() {
                Some(Ok(value)) => {
                    let read_bytes = values.byte_offset();
                    text.advance(read_bytes);
                    let whole = value.to_string();
                    let message = read(&mut serde_json::Deserializer::from_str(&whole), kind.clone());
                    return Some((message.map(Frame::data), (body, text, kind)));
                }
                Some(Err(error)) if !error.is_eof() || body.is_none() => {
                    let wrong = Status::invalid_argument(error.to_string());
                    return Some((Err(wrong), (None, BytesMut::new(), kind)));
                }
                None if body.is_none() => return None,
                Some(Err(_)) | None => {}
            }
            match body.as_mut()?.frame().await {
                Some(Ok(frame)) if text.len() <= bytes_max => {
                    frame.into_data().into_iter().for_each(|data| text.extend_from_slice(&data));
                }
                Some(Ok(_)) => return Some((Err(error::too_large()), (None, BytesMut::new(), kind))),
                Some(Err(_)) | None => body = None,
            }
        }
    });
    messages.boxed()
}

/// Reads the messages of a gRPC response body and converts them to JSON.
struct Answers {
    body: Body,
    read: BytesMut,
    kind: MessageDescriptor,
}

impl Answers {
    async fn next(&mut self) -> Option<Result<Value, Status>> {
        loop {
            if let Some(length) = self.read.get(1..PREFIX_BYTES).map(|mut length| length.get_u32() as usize)
                && self.read.len() >= PREFIX_BYTES + length
            {
                self.read.advance(PREFIX_BYTES);
                let message = DynamicMessage::decode(self.kind.clone(), self.read.split_to(length).freeze());
                return Some(
                    message.map_err(|error| Status::internal(error.to_string())).and_then(|message| written(&message)),
                );
            }
            match self.body.frame().await? {
                Err(status) => return Some(Err(status)),
                Ok(frame) => match frame.into_data() {
                    Ok(data) => self.read.extend_from_slice(&data),
                    Err(frame) => {
                        let status = frame.trailers_ref().and_then(Status::from_header_map);
                        return status.filter(|status| status.code() != Code::Ok).map(Err);
                    }
                },
            }
        }
    }
}

/// Serializes a message in etcd's JSON format: 64-bit integers become strings, and fields with default values are
/// omitted.
fn written(message: &DynamicMessage) -> Result<Value, Status> {
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(true);
    let value = message.serialize_with_options(serde_json::value::Serializer, &options.skip_default_fields(true));
    value.map_err(|error| Status::internal(error.to_string()))
}

/// Serves `/health`. As in etcd, a node that is out of space is unhealthy unless the query contains `exclude=NOSPACE`.
fn health(node: &Node, query: &str) -> Response<Body> {
    let counts_space = !query.split('&').any(|part| part.eq_ignore_ascii_case("exclude=NOSPACE"));
    match &*node.readiness().borrow() {
        Readiness::Ready if counts_space && node.no_space().is_some() => {
            page(StatusCode::SERVICE_UNAVAILABLE, &json!({ "health": "false", "reason": "ALARM NOSPACE" }))
        }
        Readiness::Ready => page(StatusCode::OK, &json!({ "health": "true", "reason": "" })),
        Readiness::NotReady(reason) | Readiness::NoLeader(reason) => {
            page(StatusCode::SERVICE_UNAVAILABLE, &json!({ "health": "false", "reason": reason }))
        }
    }
}

/// Builds a JSON error response. It has both `error` and `message` fields, because etcd versions differ in which one
/// they use.
pub(in crate::rpc) fn failed(status: &Status) -> Response<Body> {
    let (code, message) = (status.code() as i32, status.message());
    page(http_status(status.code()), &json!({ "error": message, "message": message, "code": code }))
}

fn in_stream(status: &Status) -> Value {
    let (code, message, http) = (status.code() as i32, status.message(), http_status(status.code()));
    let reason = http.canonical_reason();
    json!({ "grpc_code": code, "code": code, "http_code": http.as_u16(), "http_status": reason, "message": message })
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn page(status: StatusCode, value: &Value) -> Response<Body> {
    text(status, JSON, value.to_string())
}
