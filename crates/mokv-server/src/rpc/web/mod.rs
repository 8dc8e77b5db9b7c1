//! The HTTP endpoints on the gRPC port: the `/v1/` API, the web console at `/ui/`, and etcd's JSON gateway.
//!
//! | path | |
//! |---|---|
//! | `/v1/kv/KEY`, `/v1/kv?...` | one key, and ranges ([`kv`], [`range`]) |
//! | `/v1/txn`, `/v1/watch`, `/v1/history/KEY` | [`txn`], [`watch`], [`history`] |
//! | `/v1/status` and other reports | [`reports`] |
//! | `/v1/login`, `/v1/logout`, `/v1/me` | [`login`] |
//! | `/livez`, `/readyz` | as on the metrics port |
//! | `/v3/...`, `/version`, `/health`, `/metrics` | [`gateway`](super::etcd::gateway) |
//!
//! Each HTTP request is translated into gRPC calls made on the client's behalf (see [`caller`]). All APIs therefore
//! share the same permission checks, limits, metrics and audit log. They also share one check of the request's
//! [`origin`].

mod caller;
mod console;
mod findings;
mod history;
mod json;
mod kv;
mod login;
mod origin;
mod parameters;
mod problem;
mod range;
mod reports;
mod txn;
mod watch;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::UNIX_EPOCH;

use futures_util::future::{BoxFuture, Either};
use futures_util::{FutureExt, TryFutureExt};
use serde_json::Value;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::header::{
    ACCEPT, ALLOW, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, DATE, HeaderName, HeaderValue, LOCATION, VARY,
};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Request, Response, StatusCode, Version};
use tonic::codegen::{Body as HttpBody, Service};
use tonic::{Status, TimeoutExpired};

use self::caller::Caller;
use self::login::Logins;
use self::origin::{HostCheck, Origins};
use self::problem::Problem;
use super::call::deadline::caller_timeout;
use super::call::http::text;
use super::etcd::gateway;
use super::metrics::http::Pages;
use super::port::HttpService;
use crate::environment::runtime::WallClock;
use crate::node::Node;

/// The content type prefix that identifies gRPC requests.
///
/// gRPC requests skip the `Origin` check, because a page on another site cannot send them. The browser would first send
/// a CORS preflight request, which the server rejects.
const GRPC: &[u8] = b"application/grpc";

/// The plain-text list of endpoints that is served at `/`.
const INDEX: &str = "\
mökv

/v1/kv/KEY            read, write and delete a key: GET, PUT, DELETE
/v1/kv?prefix=PREFIX  list keys
/v1/txn               run a transaction: POST
/v1/watch?prefix=P    follow changes, as server-sent events
/v1/history/KEY       remembered changes of a key
/v1/status            this node; also members, locks, leases, me
/v3/...               etcd's JSON API
/livez, /readyz       probes
/metrics              metrics for Prometheus
";

/// State shared by the HTTP handlers.
#[derive(Debug)]
struct Web {
    node: Node,
    pages: Pages,
    origins: Origins,
    logins: Logins,
}

/// Routes gRPC requests to the gRPC services and all other requests to the HTTP handlers. Cancels a gRPC call that has
/// no response when the client's timeout expires.
#[derive(Debug, Clone)]
pub(super) struct Front<S> {
    grpc: S,
    web: Arc<Web>,
}

impl<S> Front<S> {
    pub(super) fn new(grpc: S, node: Node, pages: Pages) -> Self {
        let origins = Origins::new(&node.options().http_origins);
        Self { grpc, web: Arc::new(Web { node, pages, origins, logins: Logins::default() }) }
    }
}

impl<S: HttpService> Service<Request<Body>> for Front<S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.grpc.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let kind = request.headers().get(CONTENT_TYPE);
        if request.version() >= Version::HTTP_2 && kind.is_some_and(|kind| kind.as_bytes().starts_with(GRPC)) {
            return match caller_timeout(request.headers()) {
                None => Either::Left(self.grpc.call(request)),
                Some(limit) => {
                    let expired = |_| Ok(Status::cancelled(TimeoutExpired(()).to_string()).into_http());
                    Either::Right(timeout(limit, self.grpc.call(request)).unwrap_or_else(expired).boxed())
                }
            };
        }
        let (grpc, web) = (self.grpc.clone(), self.web.clone());
        Either::Right(answer(grpc, web, request).map(with_date).map(Ok).boxed())
    }
}

fn with_date(mut response: Response<Body>) -> Response<Body> {
    let now = httpdate::fmt_http_date(UNIX_EPOCH + WallClock::System.now());
    response.headers_mut().insert(DATE, HeaderValue::try_from(now).expect("a date is ASCII"));
    response
}

/// The part of the HTTP front that serves a path.
#[derive(Debug, Clone, Copy)]
enum Route<'a> {
    /// The `/v1/` API, with the rest of the path.
    V1(&'a str),
    /// The console, with the rest of the path.
    Console(&'a str),
    /// etcd's JSON gateway, which also answers unknown paths.
    Etcd,
}

async fn answer<S: HttpService>(grpc: S, web: Arc<Web>, request: Request<Body>) -> Response<Body> {
    let (has_console, (head, body)) = (web.node.options().has_console, request.into_parts());
    let route = match head.uri.path() {
        "/" => return index(&head, has_console),
        path @ ("/livez" | "/readyz") => return web.pages.answer(&head.method, path).map(Body::new),
        // Skip the origin check for the console's scripts, which contain no data. The check would reject them behind a
        // proxy that rewrites the `Host` header.
        path if has_console && path.starts_with("/ui/") && path.ends_with(".js") => {
            return console::answer(&head.method, &path["/ui".len()..]);
        }
        path => {
            let console = path.strip_prefix("/ui").filter(|_| has_console).map(Route::Console);
            path.strip_prefix("/v1/").map(Route::V1).or(console).unwrap_or(Route::Etcd)
        }
    };
    let hosts = if matches!(route, Route::Etcd) { HostCheck::BrowsersOnly } else { HostCheck::Always };
    let allowed_origin = match (web.origins.check(&head, &web.node, hosts), route) {
        (Ok(allowed), _) => allowed,
        (Err(refused), Route::Etcd) => return gateway::failed(&Status::permission_denied(refused.detail())),
        (Err(refused), _) => return refused.into_response(),
    };
    let mut response = match route {
        Route::V1(path) => answer_v1(grpc, &web, path, &head, body).await,
        _ if head.method == Method::OPTIONS && allowed_origin.is_some() => origin::preflight(),
        Route::Console(path) => console::answer(&head.method, path),
        Route::Etcd => answer_etcd(grpc, &web, head, body).await,
    };
    if let Some(origin) = allowed_origin {
        origin::allow(&mut response, origin);
    }
    response
}

async fn answer_etcd<S: HttpService>(grpc: S, web: &Web, head: Parts, body: Body) -> Response<Body> {
    let caller = match head.uri.path() {
        // Accept passwords and cookies here, because Prometheus and browsers cannot fetch a token.
        "/metrics" => Caller::of(grpc, web, &head).await,
        _ => Ok(Caller::of_etcd(grpc, &head)),
    };
    match caller {
        Ok(caller) => gateway::answer(caller, &web.node, &web.pages, Request::from_parts(head, body)).await,
        Err(problem) => problem.of_read().into_response(),
    }
}

/// Handles `/`. Redirects browsers to the console, and returns a list of endpoints to other clients.
fn index(head: &Parts, has_console: bool) -> Response<Body> {
    let wants_html = head.headers.get(ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"));
    let mut response = text(StatusCode::OK, "text/plain; charset=utf-8", INDEX);
    if wants_html && has_console {
        *response.status_mut() = StatusCode::FOUND;
        response.headers_mut().insert(LOCATION, HeaderValue::from_static("ui/"));
    }
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
    response
}

async fn answer_v1<S: HttpService>(grpc: S, web: &Web, path: &str, head: &Parts, body: Body) -> Response<Body> {
    let method = head.method.clone();
    let mut response = if method == Method::OPTIONS {
        origin::preflight()
    } else {
        let answered = route(grpc, web, path, head, body).await;
        let is_read = matches!(method, Method::GET | Method::HEAD);
        answered.unwrap_or_else(|problem| if is_read { problem.of_read() } else { problem }.into_response())
    };
    if method == Method::HEAD {
        response = without_body(response);
    }
    let headers = response.headers_mut();
    headers.insert(HeaderName::from_static("x-content-type-options"), HeaderValue::from_static("nosniff"));
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

async fn route<S: HttpService>(
    grpc: S,
    web: &Web,
    path: &str,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    if path == "login" {
        return login::log_in(grpc, web, head, body).await;
    }
    let caller = Caller::of(grpc, web, head).await?;
    let answered = answer_caller(&caller, web, path, head, body).await;
    answered.map_err(|problem| if caller.is_stranger() { problem.of_stranger() } else { problem })
}

async fn answer_caller<S: HttpService>(
    caller: &Caller<S>,
    web: &Web,
    path: &str,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    let method = &head.method;
    let is_get = matches!(*method, Method::GET | Method::HEAD);
    if let Some(key) = path.strip_prefix("kv/") {
        return kv::answer(caller, web, key, head, body).await;
    }
    if let Some(key) = path.strip_prefix("history/").filter(|_| is_get) {
        return history::of_key(caller, web, key, head).await;
    }
    match path {
        "kv" => range::answer(caller, web, head, body).await,
        "watch" if is_get => watch::follow(caller, web, head).await,
        "txn" if method == Method::POST => txn::run(caller, web, head, body).await,
        "sessions" if method == Method::POST => txn::open_session(caller).await,
        "logout" if method == Method::POST => Ok(login::log_out(web)),
        "me" if is_get => login::who_am_i(caller, web).await,
        "txn" | "sessions" | "logout" => Err(not_allowed("POST")),
        "watch" | "me" => Err(not_allowed("GET, HEAD")),
        _ if path.starts_with("history/") => Err(not_allowed("GET, HEAD")),
        _ if is_get => reports::answer(caller, web, path, head).await,
        _ => Err(unknown_path()),
    }
}

/// Strips the response body for a `HEAD` request, and sets `Content-Length` to the length of that body.
fn without_body(mut response: Response<Body>) -> Response<Body> {
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    response.map(|_| Body::empty())
}

fn unknown_path() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "UNKNOWN_PATH", "unknown path: GET / lists the available endpoints")
}

fn not_allowed(methods: &'static str) -> Problem {
    let detail = format!("method not allowed: this path supports {methods}");
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED", detail)
        .with_header(ALLOW, HeaderValue::from_static(methods))
}

fn respond(value: &Value) -> Response<Body> {
    text(StatusCode::OK, "application/json", format!("{value}\n"))
}
