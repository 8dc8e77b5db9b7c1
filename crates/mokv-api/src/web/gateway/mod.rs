//! etcd's JSON gateway. Serves `/v3/...`, `/version`, `/health` and `/metrics` on the gRPC port, over HTTP/1.1 and
//! HTTP/2.
//!
//! Each JSON request is converted to an in-process gRPC call, and the response is converted back to JSON. The request
//! body is read only after the caller has been authorized. `web` checks the request's origin and adds its credentials.

mod json;
mod lenient;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use mokv_node::account::{CallBudget, PARSE_SLOWDOWN};
use mokv_node::{CallError, Limits, Node};
use mokv_proto::ETCD_DESCRIPTORS;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Method, Request, Response, StatusCode};
use tonic::{Code, Status};

use self::json::Object;
use super::caller::HttpCaller;
use crate::call::budget::budget_of;
use crate::call::caller;
use crate::call::caller::link_of;
use crate::call::http::{
    BodyError, Content, Fields, GrpcReply, exactly, framed, grpc_call, has_too_many_values, read_body, text,
};
use crate::call::shape::JsonShape;
use crate::call::status::cause;
use crate::etcd::{CLUSTER_VERSION, ETCD_VERSION, error};
use crate::metrics::http::Pages;
use crate::routes::audience_of;

/// Maps each JSON gateway path under `/v3/` to the name of its gRPC method.
pub const PATHS: &[(&str, &str)] = &[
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

/// Maximum size of one message in a streaming request. Such a message holds at most two keys.
const STREAMED_BYTES_MAX: usize = 256 << 10;

/// Factor by which a JSON request may exceed the gRPC request size limit. This allows for field names and base64
/// encoding.
const JSON_TIMES: usize = 2;

/// Answers a request.
pub(super) async fn answer(mut grpc: HttpCaller, node: &Node, pages: &Pages, request: Request<Body>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    match (request.method(), &*path) {
        (&Method::GET | &Method::HEAD, "/version") => {
            return page(StatusCode::OK, &json!({ "etcdserver": ETCD_VERSION, "etcdcluster": CLUSTER_VERSION }));
        }
        (_, "/health") => return pages.probe(request.method(), request.uri()).map(Body::new),
        (&Method::OPTIONS, _) => return text(StatusCode::OK, JSON, ""),
        (&Method::GET | &Method::HEAD, "/metrics") => {
            // etcd shows its metrics without a login, so the scrapers that were set up for it have no password.
            let is_open = node.options().has_etcd_metrics && link_of(node, request.extensions()).suffices(node);
            return if is_open {
                pages.answer(&Method::GET, "/metrics").map(Body::new)
            } else {
                metrics(grpc, pages).await
            };
        }
        _ => {}
    }
    let method = ["/v3/", "/v3beta/"].iter().find_map(|version| METHODS.get(path.strip_prefix(version)?));
    let Some(method) = method.filter(|_| node.options().has_gateway) else {
        return page(StatusCode::NOT_FOUND, &json!({ "error": "Not Found", "message": "Not Found", "code": 5 }));
    };
    if request.method() != Method::POST {
        let said = "Method Not Allowed";
        return page(StatusCode::METHOD_NOT_ALLOWED, &json!({ "error": said, "message": said, "code": 12 }));
    }
    let (budget, body_error) = (budget_of(request.extensions()), Arc::new(OnceLock::new()));
    let call = match call_of(method, budget.clone(), request.into_body(), *node.limits(), body_error.clone()) {
        Ok(call) => call,
        Err(refused) => return failed(&refused),
    };
    let Ok(response) = grpc.call(call).await;
    if let Some(wrong) = body_error.get() {
        return failed(wrong);
    }
    let reply = match GrpcReply::new(response) {
        Ok(reply) => reply,
        Err(refused) => return failed(&refused),
    };
    let answers = Answers { reply, budget, kind: method.output(), object: None };
    let body = match method.is_server_streaming() {
        true => Ok(answers.lines()),
        false => answers.document().await,
    };
    body.map_or_else(|status| failed(&status), |body| text(StatusCode::OK, JSON, "").map(|_| body))
}

/// Converts a JSON request to a gRPC request. The body is converted lazily when the service reads it, and a conversion
/// error is stored in `body_error`.
fn call_of(
    method: &MethodDescriptor,
    budget: CallBudget,
    body: Body,
    limits: Limits,
    body_error: Arc<OnceLock<Status>>,
) -> Result<Request<Body>, Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let bytes_max = match audience_of(&path).is_open_to_unauthenticated() {
        true => caller::STRANGER_REQUEST_BYTES_MAX,
        false => JSON_TIMES * limits.request_bytes_max,
    };
    let body = match method.is_client_streaming() {
        true => Body::new(StreamBody::new(messages(budget, body, method.input(), limits))),
        false => {
            let kind = method.input();
            let message = async move {
                let message = only_message(&budget, body, kind, bytes_max, &limits).await;
                message.map(Frame::data).inspect_err(|wrong| drop(body_error.set(wrong.clone())))
            };
            Body::new(StreamBody::new(stream::once(message.boxed())))
        }
    };
    grpc_call(&path, body)
}

/// Serves the Prometheus metrics if the caller is allowed to read the node's status.
async fn metrics(mut grpc: HttpCaller, pages: &Pages) -> Response<Body> {
    let call = match grpc_call(STATUS, Body::new(Full::new(framed(&())))) {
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
    budget: &CallBudget,
    body: Body,
    kind: MessageDescriptor,
    bytes_max: usize,
    limits: &Limits,
) -> Result<Bytes, Status> {
    let text = read_body(budget, body, Content::Json, bytes_max, limits).await.map_err(|wrong| match wrong {
        BodyError::TooLarge | BodyError::TooManyValues => error::too_large(),
        BodyError::TooSlow => {
            Status::deadline_exceeded(format!("the request did not arrive within {:?}", limits.request_timeout))
        }
        BodyError::Refused(refusal) => error::translated(refusal.into()),
    })?;
    let text = if text.trim_ascii().is_empty() { Bytes::from_static(b"{}") } else { text };
    budget.compute(text.len() * PARSE_SLOWDOWN, move || read(&text, kind)).await?
}

/// Parses one JSON value and encodes it as a length-prefixed gRPC message.
fn read(text: &[u8], kind: MessageDescriptor) -> Result<Bytes, Status> {
    read_strictly(text, kind.clone())
        .or_else(|error| lenient::repair(text, &kind).map_or(Err(error), |text| read_strictly(&text, kind)))
}

/// Like [`read`], but accepts only protobuf's own JSON mapping.
fn read_strictly(text: &[u8], kind: MessageDescriptor) -> Result<Bytes, Status> {
    let (mut values, options) = (serde_json::Deserializer::from_slice(text), DeserializeOptions::new());
    let message = DynamicMessage::deserialize_with_options(kind, &mut values, &options.deny_unknown_fields(false));
    let message = message.and_then(|message| values.end().map(|()| message));
    message.map(|message| framed(&message)).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Converts a streaming JSON body to gRPC messages, yielding each message as soon as it has fully arrived.
fn messages(
    budget: CallBudget,
    body: Body,
    kind: MessageDescriptor,
    limits: Limits,
) -> BoxStream<'static, Result<Frame<Bytes>, Status>> {
    let messages = stream::try_unfold(
        (budget, body, kind, Bytes::new()),
        move |(budget, mut body, kind, mut unread)| async move {
            let (mut text, mut shape, mut _kept) = (Vec::new(), JsonShape::default(), None);
            loop {
                if text.is_empty() {
                    unread = unread.slice_ref(unread.trim_ascii_start());
                }
                let end = shape.read(&unread);
                text.extend_from_slice(&unread.split_to(end.unwrap_or(unread.len())));
                if text.len() > STREAMED_BYTES_MAX || has_too_many_values(&shape, &limits) {
                    return Err(error::too_large());
                }
                if end.is_some() || text.first().is_some_and(|first| *first != b'{') {
                    break;
                }
                (unread, _kept) = (Bytes::new(), None);
                _kept = Some(budget.keep(text.capacity())?);
                match body.frame().await {
                    Some(Ok(frame)) => unread = frame.into_data().unwrap_or_default(),
                    Some(Err(_)) | None if text.is_empty() => return Ok(None),
                    Some(Err(_)) | None => break,
                }
            }
            let of_message = kind.clone();
            let message = budget.compute(text.len() * PARSE_SLOWDOWN, move || read(&text, of_message)).await??;
            Ok(Some((Frame::data(message), (budget, body, kind, unread))))
        },
    );
    messages.boxed()
}

/// Reads the messages of a gRPC response and converts them to JSON.
struct Answers {
    reply: GrpcReply,
    budget: CallBudget,
    kind: MessageDescriptor,
    /// The JSON object being written, while the rest of its message has not arrived yet.
    object: Option<Object>,
}

impl Answers {
    /// Converts the next fields, and appends them to `text`. Returns `None` at the end of the response.
    async fn next(&mut self, mut text: Vec<u8>) -> Result<Option<Vec<u8>>, Status> {
        let Some(Fields { data, end_message }) = self.reply.next().await? else { return Ok(None) };
        let mut object = self.object.take().unwrap_or_else(|| Object::begin(self.kind.clone(), &mut text));
        let convert = move || {
            text.reserve(data.len() / 2 * 3);
            object.add(data, &mut text)?;
            if !end_message {
                return Ok((text, Some(object)));
            }
            object.end(&mut text);
            Ok::<_, Status>((text, None))
        };
        (text, self.object) = self.budget.format(convert).await??;
        Ok(Some(text))
    }

    /// Returns the only message. A large one is converted while the client reads it, and an error then ends the
    /// connection.
    async fn document(mut self) -> Result<Body, Status> {
        let first = self.next(Vec::new()).await?;
        let first = first.ok_or_else(|| Status::internal("the gRPC service returned no response"))?;
        if self.object.is_none() {
            return Ok(Body::new(Full::new(exactly(first))));
        }
        let rest = stream::try_unfold(self, async |mut answers| {
            let text = if answers.object.is_some() { answers.next(Vec::new()).await? } else { None };
            Ok::<_, Status>(text.map(|text| (text, answers)))
        });
        let pieces = stream::iter([Ok(first)]).chain(rest).map_ok(|text| Frame::data(exactly(text)));
        Ok(Body::new(StreamBody::new(pieces.boxed())))
    }

    /// Returns one line for each message. Each line is a separate HTTP chunk, because some clients expect that.
    fn lines(self) -> Body {
        let lines = stream::unfold(Some(self), async |answers| {
            let mut answers = answers?;
            let (line, rest) = match answers.next(br#"{"result":"#.to_vec()).await.transpose()? {
                Ok(mut line) => {
                    line.extend_from_slice(b"}\n");
                    (line, Some(answers))
                }
                Err(status) => (format!("{}\n", json!({ "error": in_stream(&status) })).into_bytes(), None),
            };
            Some((Ok::<_, Status>(Frame::data(exactly(line))), rest))
        });
        Body::new(StreamBody::new(lines.boxed()))
    }
}

/// Builds a JSON error response. It has both `error` and `message` fields, because etcd versions differ in which one
/// they use.
pub(crate) fn failed(status: &Status) -> Response<Body> {
    let (code, message) = (status.code() as i32, status.message());
    // Return 413 for a request that is too large, as `/v1/` does. Its gRPC code alone would give 400.
    let is_too_large = matches!(cause(status), Some(CallError::RequestTooLarge(_)));
    let http = if is_too_large { StatusCode::PAYLOAD_TOO_LARGE } else { http_status(status.code()) };
    page(http, &json!({ "error": message, "message": message, "code": code }))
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

/// Parses a request to the gateway, whose path the first byte selects. Checks that the end of the request is found where
/// the JSON parser finds it.
#[cfg(fuzzing)]
pub fn fuzz_gateway_json(data: &[u8]) {
    let Some((path, text)) = data.split_first() else { return };
    let end = JsonShape::default().read(text);
    let kind = METHODS[PATHS[usize::from(*path) % PATHS.len()].0].input();
    drop(read(text, kind.clone()));
    if read_strictly(text, kind).is_ok() {
        assert_eq!(end, Some(text.trim_ascii_end().len()));
    }
}
