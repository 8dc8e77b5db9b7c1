//! The HTTP/1 server on the metrics port, for Prometheus scrapes and Kubernetes probes.
//!
//! | path | response |
//! |---|---|
//! | `/metrics` | every metric, in Prometheus' text format |
//! | `/livez` | 200 while the process is up |
//! | `/readyz` | 200 if the node is ready to serve requests, otherwise 503 with the reason |
//! | `/livez/NAME`, `/readyz/NAME` | one of etcd's checks. The two paths above also take its `verbose` and `exclude=NAME` |
//! | `/health` | etcd's health check |
//! | `/` | this list |
//!
//! HTTP/2 clients receive a gRPC error explaining that they connected to the wrong port.

use std::convert::Infallible;
use std::io::Cursor;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mokv_base::environment::runtime::{Tasks, WallClock};
use mokv_node::Node;
use mokv_tls::ServerTls;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, join, split};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::call::status;
use crate::metrics::{self, GrpcMetrics};
use crate::port::incoming::{Listener, accept};

/// Maximum number of concurrent connections to the metrics port, which only serves scrapers and probes. Further
/// connections wait in the listen backlog.
const CONNECTIONS_MAX: usize = 64;

/// Timeout for reading request headers, which also acts as the idle timeout. It is slightly longer than a typical
/// scrape interval, so only active scrapers keep their connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum connection age. Older connections are closed gracefully, so that a stuck connection cannot stay open
/// forever.
const AGE_MAX: Duration = Duration::from_secs(300);

/// Timeout for finishing the current response when a connection is being closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// The first bytes of an HTTP/2 connection. No HTTP/1 method starts with these bytes.
const HTTP2: &[u8; 3] = b"PRI";

const PLAIN: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const METRICS: HeaderValue = HeaderValue::from_static(metrics::CONTENT_TYPE);

/// The names of etcd's checks under `/readyz`.
const READY_CHECKS: [&str; 4] = ["data_corruption", "serializable_read", "linearizable_read", "non_learner"];

const INDEX: &str = "\
mökv

/metrics  every metric, in Prometheus' text format
/livez    200 while the process is up
/readyz   200 if the node is ready to serve requests, otherwise 503 with the reason
/health   etcd's health check
";

/// Handler for the metrics and health probe endpoints.
#[derive(Debug)]
pub struct Pages(Kind);

#[derive(Debug)]
enum Kind {
    Started(Started),
    /// The node has not started yet. Contains the reason.
    Starting(String),
}

#[derive(Debug)]
struct Started {
    node: Node,
    grpc: Arc<GrpcMetrics>,
    /// The process start time, measured from the Unix epoch.
    began: Duration,
}

/// Serves the metrics port until `shutdown` completes, using TLS if `tls` is set. Open connections close within a few
/// seconds after shutdown.
pub async fn serve(
    listener: &impl Listener,
    tasks: &Tasks,
    pages: Pages,
    tls: Option<Arc<ServerTls>>,
    shutdown: impl Future<Output = ()>,
) {
    let pages = Arc::new(pages);
    let (_stop, stopping) = watch::channel(());
    let free = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut shutdown = pin!(shutdown);
    loop {
        let next = async {
            let permit = free.clone().acquire_owned().await;
            (permit, accept(listener).await)
        };
        tokio::select! {
            biased;
            () = &mut shutdown => return,
            (permit, tcp) = next => {
                let (pages, stopping, tls) = (pages.clone(), stopping.clone(), tls.clone());
                tasks.spawn(async move {
                    match tls {
                        None => answer_all(tcp, pages, stopping).await,
                        Some(tls) => {
                            if let Ok(Ok(secure)) = timeout(HEADER_TIMEOUT, tls.accept_for_pages(tcp)).await {
                                answer_all(secure, pages, stopping).await;
                            }
                        }
                    }
                    drop(permit);
                });
            }
        }
    }
}

async fn answer_all(io: impl AsyncRead + AsyncWrite + Unpin, pages: Arc<Pages>, mut stopping: watch::Receiver<()>) {
    let (mut reader, writer) = split(io);
    let mut begun = [0; HTTP2.len()];
    let has_begun = tokio::select! {
        biased;
        begun = timeout(HEADER_TIMEOUT, reader.read_exact(&mut begun)) => matches!(begun, Ok(Ok(_))),
        _ = stopping.changed() => false,
    };
    if !has_begun {
        return;
    }
    let io = join(Cursor::new(begun).chain(reader), writer);
    if begun == *HTTP2 {
        let answer = service_fn(move |request: Request<Incoming>| {
            let page = || pages.probe(request.method(), request.uri()).map(tonic::body::Body::new);
            let response = match *request.method() {
                // This is a gRPC client that has the wrong port.
                Method::POST => status::metrics_port().into_http(),
                Method::HEAD => crate::call::http::without_body(page()),
                _ => page(),
            };
            async move { Ok::<_, Infallible>(response) }
        });
        let connection = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(io), answer);
        drop(timeout(CLOSE_TIMEOUT, connection).await);
        return;
    }
    let service = service_fn(move |request: Request<Incoming>| {
        let response = pages.probe(request.method(), request.uri());
        async move { Ok::<_, Infallible>(response) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_header_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(io), service);
    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        // Ignore connection errors, because they affect only this client.
        _ = connection.as_mut() => return,
        // Completes when the server shuts down and drops the sender.
        _ = stopping.changed() => {}
        () = sleep(AGE_MAX) => {}
    }
    connection.as_mut().graceful_shutdown();
    drop(timeout(CLOSE_TIMEOUT, connection).await);
}

impl Pages {
    /// Creates the handler for a running node.
    pub fn of_node(node: Node, grpc: Arc<GrpcMetrics>, clock: WallClock) -> Self {
        Self(Kind::Started(Started { node, grpc, began: clock.now() }))
    }

    /// Creates the handler for a node that cannot start yet. `/metrics` and `/readyz` return 503 with the given reason.
    pub fn starting(reason: String) -> Self {
        Self(Kind::Starting(reason))
    }

    /// Returns whether `path` is `/livez`, `/readyz` or a path below them.
    pub(crate) fn is_probe(path: &str) -> bool {
        matches!(path.split('/').nth(1), Some("livez" | "readyz"))
    }

    /// Like [`Pages::answer`], but also serves the probes, which have parameters.
    pub(crate) fn probe(&self, method: &Method, uri: &Uri) -> Response<Full<Bytes>> {
        let problem = match (method, uri.path(), &self.0) {
            // HAProxy checks with this method by default, and etcd always answers it with 200.
            (&Method::OPTIONS, "/health", _) => return page(StatusCode::OK, ""),
            (&Method::GET | &Method::HEAD, "/health", Kind::Starting(reason)) => Some(reason.clone()),
            (&Method::GET | &Method::HEAD, "/health", Kind::Started(node)) => {
                node.sickness(uri.query().unwrap_or_default())
            }
            (&Method::GET | &Method::HEAD, path, _) if Self::is_probe(path) => return self.run_checks(uri),
            (_, path, _) => return self.answer(method, path),
        };
        let status = if problem.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let health = json!({ "health": problem.is_none().to_string(), "reason": problem.unwrap_or_default() });
        let mut response = page(status, health.to_string());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }

    pub(crate) fn answer(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            let mut refusal = page(StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET or HEAD\n");
            refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refusal;
        }
        match (path, &self.0) {
            ("/", _) => page(StatusCode::OK, INDEX),
            ("/metrics", Kind::Starting(reason)) => page(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
            ("/metrics", Kind::Started(node)) => node.metrics(),
            _ => page(StatusCode::NOT_FOUND, "not found: the available paths are /metrics, /livez and /readyz\n"),
        }
    }

    /// Answers `/livez` or `/readyz` with all of their checks, or a path below them with one check.
    fn run_checks(&self, uri: &Uri) -> Response<Full<Bytes>> {
        let (probe, only) = uri.path()[1..].split_once('/').map_or((&uri.path()[1..], None), |(a, b)| (a, Some(b)));
        let (mut checks, warning) = match (probe, &self.0) {
            ("livez", _) => (vec![("serializable_read", None)], None),
            (_, Kind::Starting(reason)) => (READY_CHECKS.map(|name| (name, Some(reason.clone()))).into(), None),
            (_, Kind::Started(node)) => (READY_CHECKS.into_iter().zip(node.problems()).collect(), node.warning()),
        };
        let parameters =
            || uri.query().unwrap_or_default().split('&').map(|part| part.split_once('=').unwrap_or((part, "")));
        checks.retain(|(name, problem)| match only {
            Some(only) => *name == only,
            // Unlike in etcd, a learner is ready, because it serves all calls.
            None if *name == "non_learner" && problem.is_some() => false,
            None => !parameters().any(|parameter| parameter == ("exclude", *name)),
        });
        if only.is_some() && checks.is_empty() {
            return page(StatusCode::NOT_FOUND, format!("not found: /{probe}?verbose lists the checks\n"));
        }
        let line = |(name, problem): &(&str, Option<String>)| match problem {
            Some(problem) => format!("[-]{name} failed: {problem}\n"),
            None => format!("[+]{name} ok\n"),
        };
        let lines =
            parameters().any(|(name, _)| name == "verbose").then(|| checks.iter().map(line).collect::<String>());
        match checks.into_iter().find_map(|(_, problem)| problem) {
            Some(problem) => page(StatusCode::SERVICE_UNAVAILABLE, lines.unwrap_or(problem + "\n")),
            None => {
                let last = warning.map_or("ok\n".into(), |warning| format!("ok, but {warning}\n"));
                page(StatusCode::OK, lines.unwrap_or_default() + &last)
            }
        }
    }
}

impl Started {
    /// Returns why `/health` fails, or `None` if the node is healthy.
    ///
    /// As in etcd, `serializable=true` checks only that the node serves local reads, and `exclude=NOSPACE` ignores a
    /// lack of space.
    fn sickness(&self, query: &str) -> Option<String> {
        let has = |parameter| query.split('&').any(|part| part.eq_ignore_ascii_case(parameter));
        match self.node.readiness().borrow().reason() {
            Some(reason) if !has("serializable=true") || self.node.is_outside_cluster() => Some(reason.to_owned()),
            _ => self.node.no_space().filter(|_| !has("exclude=NOSPACE")).map(|_| "ALARM NOSPACE".into()),
        }
    }

    /// Returns why each of [`READY_CHECKS`] fails.
    fn problems(&self) -> [Option<String>; 4] {
        let not_ready = self.node.readiness().borrow().reason().map(str::to_owned);
        let not_joined = not_ready.clone().filter(|_| self.node.is_outside_cluster());
        let own = self.node.raft().members().into_iter().find(|member| member.node_id == self.node.node_id());
        let learner = own.is_none_or(|own| own.is_etcd_learner()).then(|| "this node is not a voter".into());
        // etcd's first check fails during a CORRUPT alarm. mökv never raises that alarm.
        [None, not_joined, not_ready, learner]
    }

    /// Returns a problem that does not fail `/readyz`. A lack of space is one, because Kubernetes would otherwise stop
    /// routing requests to the node, including the deletes that free up space.
    fn warning(&self) -> Option<String> {
        self.node.no_space().or(self.node.bootstrap().outlook().borrow().warning.clone())
    }

    fn metrics(&self) -> Response<Full<Bytes>> {
        let (status, members) = (self.node.status(), self.node.membership().members());
        let mut text = metrics::page(&status, &members, &self.grpc, self.began);
        if self.node.options().has_etcd_metrics {
            text += &super::etcd::page(&status, &members);
        }
        let mut response = page(StatusCode::OK, text);
        response.headers_mut().insert(CONTENT_TYPE, METRICS);
        response
    }
}

fn page(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, PLAIN);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
