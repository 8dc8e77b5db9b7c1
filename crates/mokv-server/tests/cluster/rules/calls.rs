//! Makes a call on any API, and says how it ended.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use mokv_proto::{ETCD_DESCRIPTORS, PUBLIC_DESCRIPTORS};
use mokv_tls::{ClientTls, Fallback};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::expected::Outcome;

/// How a call ended, and what the node said.
pub(super) type Answer = (Outcome, String);

/// All gRPC methods, each with its path.
pub(super) static METHODS: LazyLock<Vec<(String, MethodDescriptor)>> = LazyLock::new(|| {
    let sets = [PUBLIC_DESCRIPTORS, ETCD_DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET];
    let mut methods = Vec::new();
    for pool in sets.map(|set| DescriptorPool::decode(set).expect("descriptors")) {
        for service in pool.services() {
            methods
                .extend(service.methods().map(|method| (format!("{}/{}", service.full_name(), method.name()), method)));
        }
    }
    methods
});

async fn send(mut channel: Channel, method: &str, path: &str, kind: &str, body: Bytes) -> Response<Body> {
    let mut has_repeated = false;
    loop {
        let request = Request::builder().method(method).uri(path).header("content-type", kind);
        let request = request.body(Body::new(Full::new(body.clone()))).expect("a request");
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await.expect("a channel");
        let answered = channel.call(request).await;
        // The node closes a connection whose certificate it has refused. Like gRPC's clients, repeat a request that the
        // closing connection no longer took.
        let error = answered.as_ref().err().map(|error| format!("{error:?}")).unwrap_or_default();
        if !(error.contains("Canceled") || error.contains("GoAway")) || std::mem::replace(&mut has_repeated, true) {
            return answered.expect("a response");
        }
    }
}

/// Calls a gRPC method, and judges its first response.
pub(super) async fn grpc(channel: Channel, path: &str, json: &str) -> Answer {
    let (_, method) = METHODS.iter().find(|(known, _)| known == path).expect("a method");
    let request = DynamicMessage::deserialize(method.input(), &mut serde_json::Deserializer::from_str(json));
    let request = request.unwrap_or_else(|error| panic!("{path} {json}: {error}")).encode_to_vec();
    let length = u32::try_from(request.len()).expect("a short request").to_be_bytes();
    let framed = [&[0][..], &length, &request].concat().into();
    let (head, mut body) = send(channel, "POST", &format!("/{path}"), "application/grpc", framed).await.into_parts();
    let mut received = Vec::new();
    let mut status = Status::from_header_map(&head.headers);
    while status.is_none() {
        let frame = body.frame().await.expect("a frame").expect("a frame");
        status = frame.trailers_ref().and_then(Status::from_header_map);
        received.extend(frame.into_data().unwrap_or_default());
        if let Some(([_, length @ ..], rest)) = received.split_first_chunk::<5>()
            && let Some(message) = rest.get(..u32::from_be_bytes(*length) as usize)
        {
            let message = DynamicMessage::decode(method.output(), message).expect("a message");
            return of_message(&serde_json::to_value(message).expect("JSON"));
        }
    }
    let status = status.expect("a status");
    of_status(status.code(), status.message())
}

/// Judges a response that may hold a refusal: that of a pipeline, of an etcd watch, or of a health check.
fn of_message(message: &Value) -> Answer {
    let cancel_reason = message["cancelReason"].as_str().or(message["cancel_reason"].as_str());
    match (&message["results"][0]["error"], cancel_reason) {
        (error @ Value::Object(_), _) => of_error(error),
        (_, Some(reason)) if reason.ends_with("permission denied") => (Outcome::Denied, reason.into()),
        (_, Some(reason)) => (Outcome::Other, reason.into()),
        _ if message["status"] == "NOT_SERVING" => (Outcome::Unavailable, message.to_string()),
        _ => (Outcome::Served, String::new()),
    }
}

fn of_error(error: &Value) -> Answer {
    let code = error["code"].as_i64().and_then(|code| i32::try_from(code).ok()).expect("a code");
    of_status(code.into(), error["message"].as_str().unwrap_or_default())
}

fn of_status(code: Code, message: &str) -> Answer {
    let outcome = match code {
        Code::Ok | Code::NotFound | Code::FailedPrecondition | Code::OutOfRange | Code::Unimplemented => {
            Outcome::Served
        }
        Code::Unknown if message == "election: not leader" => Outcome::Served,
        Code::Unauthenticated => Outcome::Unauthenticated,
        Code::InvalidArgument if message == "etcdserver: user name is empty" => Outcome::Unauthenticated,
        Code::PermissionDenied => Outcome::Denied,
        Code::Unavailable | Code::DeadlineExceeded => Outcome::Unavailable,
        Code::ResourceExhausted => Outcome::Full,
        _ => Outcome::Other,
    };
    (outcome, format!("{code:?}: {message}"))
}

/// Makes an HTTP request. `request` is the path, which a space and a body may follow.
pub(crate) async fn http(channel: Channel, method: &str, request: &str) -> Answer {
    let (path, body) = request.split_once(' ').unwrap_or((request, ""));
    let (head, mut body) = send(channel, method, path, "application/json", body.to_owned().into()).await.into_parts();
    let first = body.frame().await.and_then(|frame| frame.expect("a frame").into_data().ok()).unwrap_or_default();
    let json: Value = serde_json::from_slice(&first).unwrap_or_default();
    let outcome = match head.status.as_u16() {
        _ if json["code"].is_number() => return of_error(&json),
        _ if json["error"].is_object() => return of_error(&json["error"]),
        200 | 204 => return of_message(&json["result"]),
        401 => Outcome::Unauthenticated,
        403 => Outcome::Denied,
        503 | 504 => Outcome::Unavailable,
        507 => Outcome::Full,
        _ => Outcome::Other,
    };
    (outcome, String::from_utf8_lossy(&first).into_owned())
}

/// A connection to the Redis port.
pub(super) struct Redis(BufStream<Box<dyn mokv_net::Stream>>);

impl Redis {
    pub(super) async fn connect(address: SocketAddr, tls: &Arc<ClientTls>) -> Self {
        let opening = mokv_tls::connector(tls.clone(), Fallback::None).open(&address.to_string(), None);
        Self(BufStream::new(opening.await.expect("a connection")))
    }

    /// Sends commands, which `; ` separates, and judges the first error among their replies.
    pub(super) async fn call(&mut self, commands: &str) -> Answer {
        let replies = self.replies(commands).await;
        let Some(error) = replies.iter().find_map(|line| line.strip_prefix('-')) else {
            return (Outcome::Served, String::new());
        };
        let outcome = match error.split(' ').next() {
            Some("NOAUTH") => Outcome::Unauthenticated,
            Some("NOPERM") => Outcome::Denied,
            Some("LOADING" | "OUTCOME_UNKNOWN") => Outcome::Unavailable,
            Some("OOM" | "MISCONF") => Outcome::Full,
            _ if error.ends_with("cluster support disabled") => Outcome::Served,
            _ => Outcome::Other,
        };
        (outcome, error.to_owned())
    }

    /// Sends commands, and returns the strings, numbers and errors of their replies.
    pub(super) async fn replies(&mut self, commands: &str) -> Vec<String> {
        let mut missing = 0;
        for command in commands.split("; ") {
            let words: Vec<_> = command.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
            self.0.write_all(format!("*{}\r\n{}", words.len(), words.concat()).as_bytes()).await.expect("sent");
            missing += 1;
        }
        self.0.flush().await.expect("sent");
        let mut values = Vec::new();
        while missing > 0 {
            missing -= 1;
            let mut line = String::new();
            self.0.read_line(&mut line).await.expect("a reply");
            let Some((kind, rest)) = line.trim_end().split_at_checked(1) else {
                values.push("-the connection was closed".into());
                break;
            };
            match (kind, rest.parse::<usize>()) {
                ("*" | ">", Ok(elements)) => missing += elements,
                ("%", Ok(pairs)) => missing += 2 * pairs,
                ("$", Ok(length)) => {
                    let mut text = vec![0; length + 2];
                    self.0.read_exact(&mut text).await.expect("a string");
                    values.push(String::from_utf8_lossy(&text[..length]).into_owned());
                }
                _ => values.push(line.trim_end().to_owned()),
            }
        }
        values
    }

    /// Waits until the node closes the connection.
    pub(super) async fn closed(mut self) {
        assert_eq!(self.0.read(&mut [0]).await.expect("an orderly end"), 0);
    }
}
