//! The HTTP endpoints on the gRPC port: the `/v1/` API, the web console at `/ui/`, and etcd's JSON gateway.
//!
//! | path | |
//! |---|---|
//! | `/v1/kv/KEY`, `/v1/kv?...` | one key, and ranges ([`kv`], [`range`]) |
//! | `/v1/txn`, `/v1/watch`, `/v1/history/KEY` | [`txn`], [`watch`], [`history`] |
//! | `/v1/increment/KEY`, `/v1/leases`, `/v1/locks/NAME` | [`kv`], [`leases`], [`locks`] |
//! | `/v1/status` and other reports | [`reports`] |
//! | `/v1/login`, `/v1/logout`, `/v1/me` | [`login`] |
//! | `/livez`, `/readyz` | as on the metrics port |
//! | `/v3/...`, `/version`, `/health`, `/metrics` | [`gateway`](self::gateway) |
//!
//! Each HTTP request is translated into gRPC calls made on the client's behalf (see [`caller`]). All APIs therefore
//! share the same permission checks, limits, memory account, metrics and audit log. They also share one check of the request's
//! [`origin`].

mod caller;
mod console;
mod findings;
pub(crate) mod gateway;
mod headers;
mod history;
mod json;
mod kv;
mod leases;
mod locks;
mod login;
mod origin;
mod parameters;
mod problem;
mod range;
mod reports;
pub(crate) mod txn;
mod unread;
mod watch;

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{BoxFuture, Either};
use futures_util::{FutureExt, TryFutureExt};
use http_body_util::{BodyExt, Limited};
use mokv_base::environment::runtime::WallClock;
use mokv_node::account::CallBudget;
use mokv_node::{Audience, Node};
use mokv_store::access::Principal;
use serde::Serialize;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::{
    ACCEPT, ALLOW, CACHE_CONTROL, CONTENT_TYPE, DATE, HeaderName, HeaderValue, LOCATION, VARY,
};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Request, Response, StatusCode, Version};
use tonic::{Status, TimeoutExpired};

use self::caller::HttpCaller;
use self::headers::Honours;
use self::login::TokenCache;
use self::origin::{HostCheck, Origins};
use self::problem::Problem;
use crate::call::audit::Client;
use crate::call::budget::meter;
use crate::call::deadline::caller_timeout;
use crate::call::http::{exactly, text, without_body};
use crate::edge::{CallFuture, Edge};
use crate::metrics::http::Pages;
use crate::peer::frames;
use crate::port::open_connections::ConnectionInfo;
use crate::routes::audience_of;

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
/v1/history/KEY       earlier versions of a key
/v1/increment/KEY     add to a number: POST
/v1/leases            grant a lease: POST; then /v1/leases/ID
/v1/locks/NAME        take and release a lock: POST, DELETE
/v1/status            this node; also members, locks, leases, me
/v1/openapi.yaml      the description of /v1/
/v3/...               etcd's JSON API
/livez, /readyz       probes
/metrics              metrics for Prometheus
";

/// Maximum number of bytes that are read to check that a body is empty.
const NO_BODY_BYTES_MAX: usize = 16;

/// The OpenAPI description of `/v1/`.
pub(crate) const OPENAPI: &str = include_str!("openapi.yaml");

/// Every route under `/v1/`, by its first segment, with the gRPC methods that do its work. A route is bounded in time
/// and memory as they are, because it only converts their messages. A route that is missing here is not served.
pub const ROUTES: &[(&str, &[&str])] = &[
    ("kv", &["api.KV/Get", "api.KV/Set", "api.KV/Delete", "api.KV/Browse", "api.KV/Count", "api.KV/DeleteRange"]),
    ("history", &["mokv.inspect.v1.Inspect/ListVersions", "mokv.inspect.v1.Inspect/Recall"]),
    ("watch", &["api.KV/Watch"]),
    ("txn", &["api.KV/Txn"]),
    ("sessions", &["api.KV/OpenSession"]),
    ("increment", &["api.KV/Increment"]),
    (
        "leases",
        &["api.KV/ListLeases", "api.KV/GrantLease", "api.KV/GetLease", "api.KV/KeepLeaseAlive", "api.KV/RevokeLease"],
    ),
    ("openapi.yaml", &[]),
    ("login", &["mokv.auth.v1.Auth/LogIn"]),
    ("logout", &[]),
    ("me", &["mokv.auth.v1.Auth/WhoAmI"]),
    ("status", &["mokv.cluster.v1.Cluster/Status"]),
    ("members", &["mokv.cluster.v1.Cluster/ListMembers"]),
    (
        "locks",
        &[
            "mokv.inspect.v1.Inspect/ListLocks",
            "api.KV/Txn",
            "api.KV/GetLease",
            "api.KV/Delete",
            "v3electionpb.Election/Campaign",
        ],
    ),
    ("findings", &["mokv.inspect.v1.Inspect/Diagnose"]),
    ("usage", &["mokv.inspect.v1.Inspect/GetUsage"]),
];

/// State shared by the HTTP handlers.
#[derive(Debug)]
struct Web {
    node: Node,
    pages: Pages,
    origins: Origins,
    logins: TokenCache,
}

/// Routes gRPC requests to the gRPC services and all other requests to the HTTP handlers. Cancels a gRPC call that has
/// no response when the client's timeout expires.
#[derive(Debug, Clone)]
pub(crate) struct Front {
    grpc: Edge,
    web: Arc<Web>,
}

impl Front {
    pub(crate) fn new(grpc: Edge, node: Node, pages: Pages) -> Self {
        let origins = Origins::new(&node.options().http_origins);
        Self { grpc, web: Arc::new(Web { node, pages, origins, logins: TokenCache::default() }) }
    }
}

impl Service<Request<Body>> for Front {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<CallFuture, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.grpc.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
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
        if frames::is_requested(&request) && audience_of(request.uri().path()) == Audience::Nodes {
            return Either::Left(self.grpc.call(request));
        }
        let budget = CallBudget::new(ConnectionInfo::budget_of(request.extensions(), self.web.node.account()), true);
        request.extensions_mut().insert(budget.clone());
        let (is_head, request) =
            (request.method() == Method::HEAD, unread::read_to_end(request, self.web.node.tasks()));
        let (mut answer, mut spent) = (answer(self.grpc.clone(), self.web.clone(), request).boxed(), Duration::ZERO);
        let answer = poll_fn(move |cx| {
            let response = ready!(budget.connection().poll_in_turn(cx, &mut spent, |cx| answer.poll_unpin(cx)));
            budget.report_time(spent);
            let response = if is_head { without_body(response) } else { response };
            Poll::Ready(Ok(with_date(response).map(|body| meter(budget.clone(), body))))
        });
        Either::Right(answer.boxed())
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

async fn answer(grpc: Edge, web: Arc<Web>, request: Request<Body>) -> Response<Body> {
    let (has_console, (head, body)) = (web.node.options().has_console, request.into_parts());
    let route = match head.uri.path() {
        "/" => return index(&head, has_console),
        path if Pages::is_probe(path) => return web.pages.probe(&head.method, &head.uri).map(Body::new),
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
    let checked = web.origins.check(&head, &web.node, hosts).inspect_err(|refused| {
        if web.node.has_permissions() {
            let client = Client::new(Principal::Unknown("".into()), head.extensions.get());
            client.note(head.method.as_str(), "refused", refused.detail());
        }
    });
    let allowed_origin = match (checked, route) {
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

async fn answer_etcd(grpc: Edge, web: &Web, head: Parts, body: Body) -> Response<Body> {
    if head.method == Method::POST
        && let Err(refused) = headers::check_write(&head.headers, Honours::Nothing)
    {
        return gateway::failed(&Status::invalid_argument(refused.detail()));
    }
    let caller = match head.uri.path() {
        // Accept passwords and cookies here, because Prometheus and browsers cannot fetch a token.
        "/metrics" => HttpCaller::of(grpc, web, &head).await,
        _ => Ok(HttpCaller::of_etcd(grpc, &head)),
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

async fn answer_v1(grpc: Edge, web: &Web, path: &str, head: &Parts, body: Body) -> Response<Body> {
    let method = head.method.clone();
    let mut response = if method == Method::OPTIONS {
        origin::preflight()
    } else {
        let answered = route(grpc, web, path, head, body).await;
        let is_read = matches!(method, Method::GET | Method::HEAD);
        answered.unwrap_or_else(|problem| if is_read { problem.of_read() } else { problem }.into_response())
    };
    let headers = response.headers_mut();
    headers.insert(HeaderName::from_static("x-content-type-options"), HeaderValue::from_static("nosniff"));
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

async fn route(grpc: Edge, web: &Web, path: &str, head: &Parts, body: Body) -> Result<Response<Body>, Problem> {
    let body = check_write(web, path, head, body).await?;
    if path == "login" {
        return login::log_in(grpc, web, head, body).await;
    }
    let caller = HttpCaller::of(grpc, web, head).await?;
    let answered = answer_caller(&caller, web, path, head, body).await;
    answered.map_err(|problem| if caller.is_stranger() { problem.of_stranger() } else { problem })
}

/// Refuses a write that has a header, or a body, which its route would ignore. Returns the body for the route.
async fn check_write(web: &Web, path: &str, head: &Parts, body: Body) -> Result<Body, Problem> {
    if !matches!(head.method, Method::PUT | Method::POST | Method::DELETE) {
        return Ok(body);
    }
    let is_of_key = path.starts_with("kv/") || (path == "kv" && parameters::names_key(head.uri.query()));
    headers::check_write(&head.headers, if is_of_key { Honours::Conditions } else { Honours::RequestId })?;
    // A path that lacks the method is left to its route, which responds with 405.
    let takes_none = match (&head.method, path.split('/').next().unwrap_or_default()) {
        (&Method::POST, name) => matches!(name, "increment" | "leases" | "locks" | "sessions" | "logout"),
        (&Method::DELETE, name) => matches!(name, "kv" | "leases" | "locks"),
        _ => false,
    };
    if !takes_none {
        return Ok(body);
    }
    let sent = timeout(web.node.limits().request_timeout, Limited::new(body, NO_BODY_BYTES_MAX).collect()).await;
    // Some clients send `{}` when they have nothing to send.
    match sent.ok().and_then(Result::ok).is_some_and(|sent| matches!(sent.to_bytes().trim_ascii(), b"" | b"{}")) {
        true => Ok(Body::empty()),
        false => Err(Problem::invalid("this request takes no body: put its arguments in the query string")),
    }
}

async fn answer_caller(
    caller: &HttpCaller,
    web: &Web,
    path: &str,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    let method = &head.method;
    let is_get = matches!(*method, Method::GET | Method::HEAD);
    let (name, rest) = path.split_once('/').map_or((path, None), |(name, rest)| (name, Some(rest)));
    if !ROUTES.iter().any(|(known, _)| *known == name) {
        return Err(unknown_path());
    }
    if let Some(key) = path.strip_prefix("kv/") {
        return kv::answer(caller, web, key, head, body).await;
    }
    if name == "history" && is_get {
        return history::of_key(caller, web, rest, head).await;
    }
    if let Some(lease) = path.strip_prefix("leases/") {
        return leases::answer(caller, lease, head).await;
    }
    if let Some(name) = path.strip_prefix("locks/") {
        return locks::answer(caller, name, head).await;
    }
    match path {
        _ if name == "increment" && method == Method::POST => kv::increment(caller, rest, head).await,
        _ if name == "increment" => Err(not_allowed("POST")),
        "leases" if method == Method::POST => leases::grant(caller, head).await,
        "leases" if !is_get => Err(not_allowed("GET, HEAD, POST")),
        "openapi.yaml" if is_get => Ok(text(StatusCode::OK, "application/yaml", OPENAPI)),
        "kv" => range::answer(caller, web, head, body).await,
        "watch" if is_get => watch::follow(caller, web, head).await,
        "txn" if method == Method::POST => txn::run(caller, web, head, body).await,
        "sessions" if method == Method::POST => txn::open_session(caller).await,
        "logout" if method == Method::POST => login::log_out(caller, web, head).await,
        "me" if is_get => login::who_am_i(caller, web).await,
        "txn" | "sessions" | "logout" => Err(not_allowed("POST")),
        _ if is_get => reports::answer(caller, web, path, head).await,
        _ if rest.is_none() || name == "history" => Err(not_allowed("GET, HEAD")),
        _ => Err(unknown_path()),
    }
}

fn unknown_path() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "UNKNOWN_PATH", "unknown path: GET / lists the available endpoints")
}

fn not_allowed(methods: &'static str) -> Problem {
    let detail = format!("method not allowed: this path supports {methods}");
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED", detail)
        .with_header(ALLOW, HeaderValue::from_static(methods))
}

fn respond(value: &impl Serialize) -> Response<Body> {
    let mut body = Vec::new();
    json::append(&mut body, value, "\n");
    text(StatusCode::OK, "application/json", exactly(body))
}
