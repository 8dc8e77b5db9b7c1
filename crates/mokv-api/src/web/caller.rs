//! Authenticates HTTP clients and makes gRPC calls on their behalf.

use std::convert::Infallible;
use std::task::{Context, Poll};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::Full;
use mokv_node::account::CallBudget;
use mokv_node::{Admission, Gate, Node, Proof};
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::auth::auth_client::AuthClient;
use mokv_proto::cluster::cluster_client::ClusterClient;
use mokv_proto::inspect::inspect_client::InspectClient;
use serde::Serialize;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Request, Response, StatusCode};

use super::problem::Problem;
use super::{Web, respond};
use crate::call::audit::Client;
use crate::call::budget::{budget_of, report_refusal};
use crate::call::caller::{STRANGER_REQUEST_BYTES_MAX, link_of_connection, proof_of};
use crate::call::http::{self, BodyError, Content, GrpcReply};
use crate::edge::{CallFuture, Edge};
use crate::port::open_connections::ConnectionInfo;
use crate::routes::audience_of;

/// The W3C Trace Context header that identifies the client's span.
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Calls the gRPC services in-process on behalf of an HTTP client, using that client's connection identity and token.
#[derive(Debug, Clone)]
pub(super) struct HttpCaller {
    grpc: Edge,
    budget: CallBudget,
    connection: Option<ConnectionInfo>,
    authorization: Option<HeaderValue>,
    /// The HTTP request's `traceparent` header, forwarded with each gRPC call.
    traceparent: Option<HeaderValue>,
}

impl HttpCaller {
    /// Creates a caller from the request's `Authorization` header or session cookie. Basic credentials, as sent by
    /// `curl -u`, are exchanged for a token.
    pub(super) async fn of(grpc: Edge, web: &Web, head: &Parts) -> Result<Self, Problem> {
        let mut caller = Self::unknown(grpc, head);
        caller.authorization = match head.headers.get(AUTHORIZATION) {
            None => web.logins.cookie(&head.headers, &web.node).and_then(|token| bearer(token).ok()),
            Some(given) => match Credentials::parse(given) {
                None => Some(given.clone()),
                Some(Credentials::Token(token)) => Some(bearer(&token)?),
                Some(Credentials::Password { user, password }) => {
                    Some(web.logins.log_in(&caller, &web.node, &user, &password).await?)
                }
            },
        };
        Ok(caller)
    }

    /// Creates a caller that has no auth token.
    pub(super) fn unknown(grpc: Edge, head: &Parts) -> Self {
        let traceparent = head.headers.get(TRACEPARENT).cloned();
        Self {
            grpc,
            budget: budget_of(&head.extensions),
            connection: head.extensions.get().cloned(),
            authorization: None,
            traceparent,
        }
    }

    /// Creates a caller for etcd's JSON gateway, which takes only a token in the `Authorization` header.
    pub(super) fn of_etcd(grpc: Edge, head: &Parts) -> Self {
        Self { authorization: head.headers.get(AUTHORIZATION).cloned(), ..Self::unknown(grpc, head) }
    }

    /// Returns `true` if the request contained neither a password nor a token.
    pub(super) fn is_stranger(&self) -> bool {
        self.authorization.is_none()
    }

    pub(super) fn kv(&self) -> KvClient<Self> {
        KvClient::new(self.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn cluster(&self) -> ClusterClient<Self> {
        ClusterClient::new(self.clone())
    }

    pub(super) fn auth(&self) -> AuthClient<Self> {
        AuthClient::new(self.clone())
    }

    pub(super) fn inspect(&self) -> InspectClient<Self> {
        InspectClient::new(self.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn budget(&self) -> &CallBudget {
        &self.budget
    }

    /// Calls a method that streams its responses. Unlike a generated client, this keeps no buffer between them.
    pub(super) async fn stream(&self, path: &str, request: &impl prost::Message) -> Result<GrpcReply, Problem> {
        let call = http::grpc_call(path, Body::new(Full::new(http::framed(request))))?;
        let Ok(response) = self.clone().call(call).await;
        Ok(GrpcReply::new(response)?)
    }

    /// Responds with the JSON form of the latest gRPC response. If that is large, `to_json` runs on another thread.
    pub(super) async fn respond<T: Serialize>(
        &self,
        to_json: impl FnOnce() -> T + Send + 'static,
    ) -> Result<Response<Body>, Problem> {
        Ok(self.budget.format(|| respond(&to_json())).await?)
    }

    /// Checks that the caller may call the gRPC method at `path`, then reads the request body.
    pub(super) async fn body(
        &self,
        node: &Node,
        path: &'static str,
        body: Body,
        content: Content,
    ) -> Result<Bytes, Problem> {
        self.budget.begin(self.admit(node, path).await?.principal(), path)?;
        let limits = node.limits();
        let bytes_max = if audience_of(path).is_open_to_unauthenticated() {
            STRANGER_REQUEST_BYTES_MAX
        } else {
            limits.request_bytes_max
        };
        let too_large = |detail: String| {
            self.budget.report(&format!("refused: {detail}"));
            Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "REQUEST_TOO_LARGE", detail)
        };
        http::read_body(&self.budget, body, content, bytes_max, limits).await.map_err(|wrong| match wrong {
            BodyError::TooLarge => too_large(format!("the body is larger than {bytes_max} bytes")),
            BodyError::TooManyValues => too_large("the body has too many operations or other JSON values".into()),
            BodyError::TooSlow => {
                let detail = format!("the body did not arrive within {:?}", limits.request_timeout);
                Problem::new(StatusCode::REQUEST_TIMEOUT, "REQUEST_TOO_SLOW", detail)
            }
            BodyError::Refused(refusal) => {
                let refusal = Status::from(refusal);
                report_refusal(&self.budget, &refusal);
                refusal.into()
            }
        })
    }

    /// Checks that the client may call the gRPC method at `path`. Returns a `Gate`, the client's handle to the node's
    /// data.
    pub(super) async fn admit(&self, node: &Node, path: &str) -> Result<Gate, Problem> {
        let headers = self.authorization.iter().map(|value| (AUTHORIZATION, value.clone())).collect();
        let link = link_of_connection(node, self.connection.as_ref());
        let deadline = Instant::now() + node.limits().request_timeout;
        let Admission { principal, refusal, .. } =
            node.admit_client(link, proof_of(&headers), audience_of(path), deadline).await;
        let gate = Gate::new(node.clone(), principal, self.budget.clone(), deadline);
        let Some(refusal) = refusal.map(Status::from) else { return Ok(gate) };
        Client::of(&gate).note_refusal(path.trim_start_matches('/'), &refusal);
        Err(refusal.into())
    }

    fn sign(&self, call: &mut Request<Body>) {
        call.extensions_mut().insert(self.budget.clone());
        if let Some(connection) = &self.connection {
            call.extensions_mut().insert(connection.clone());
        }
        if let Some(authorization) = &self.authorization {
            call.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        if let Some(traceparent) = &self.traceparent {
            call.headers_mut().insert(TRACEPARENT, traceparent.clone());
        }
    }
}

impl Service<Request<Body>> for HttpCaller {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = CallFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.grpc.poll_ready(cx)
    }

    fn call(&mut self, mut call: Request<Body>) -> Self::Future {
        self.sign(&mut call);
        self.grpc.call(call)
    }
}

/// HTTP Basic credentials, as sent by `curl -u`.
enum Credentials {
    Password {
        user: String,
        password: String,
    },
    /// A token sent as either the user name or the password, with the other field left empty.
    Token(String),
}

impl Credentials {
    fn parse(authorization: &HeaderValue) -> Option<Self> {
        let encoded = authorization.to_str().ok()?.strip_prefix("Basic ")?;
        let text = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
        let (user, password) = text.split_once(':')?;
        Some(match (user, password) {
            (token, "") | ("", token) => Self::Token(token.to_owned()),
            (user, password) => Self::Password { user: user.to_owned(), password: password.to_owned() },
        })
    }
}

/// Returns the token in the `Authorization` header, or `None` if the header is missing or has a password.
pub(super) fn token_in(headers: &HeaderMap) -> Option<String> {
    match (Credentials::parse(headers.get(AUTHORIZATION)?), proof_of(headers)) {
        (Some(Credentials::Token(token)), _) => Some(token),
        (None, Proof::Token(token)) => Some(String::from_utf8_lossy(token).into_owned()),
        _ => None,
    }
}

pub(super) fn bearer(token: &str) -> Result<HeaderValue, Problem> {
    HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| Problem::invalid("the token is not ASCII text"))
}

/// Requires the content type `application/json`. This prevents CSRF, because browsers let any site send form or plain
/// text bodies without a CORS preflight.
pub(super) fn check_is_json(headers: &HeaderMap) -> Result<(), Problem> {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    match kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")) {
        true => Ok(()),
        false => Err(Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "NOT_JSON",
            "send JSON, with the header content-type: application/json",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn curl_sends_a_password_or_a_token() {
        let parse = |text: &str| {
            let header = format!("Basic {}", BASE64_STANDARD.encode(text));
            match Credentials::parse(&HeaderValue::try_from(header).expect("a header"))? {
                Credentials::Password { user, password } => Some(format!("{user} with {password}")),
                Credentials::Token(token) => Some(token),
            }
        };
        assert_eq!(parse("ann:a:b").as_deref(), Some("ann with a:b"));
        assert_eq!((parse("t0ken:").as_deref(), parse(":t0ken").as_deref()), (Some("t0ken"), Some("t0ken")));
        assert!(Credentials::parse(&HeaderValue::from_static("Bearer t0ken")).is_none());
    }
}
