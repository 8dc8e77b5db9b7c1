//! The HTTP/1 server on the metrics port, for Prometheus scrapes and Kubernetes probes.
//!
//! | path | response |
//! |---|---|
//! | `/metrics` | every metric, in Prometheus' text format |
//! | `/livez` | 200 while the process is up |
//! | `/readyz` | 200 if the node is ready to serve requests, otherwise 503 with the reason |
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
use hyper::rt::Executor;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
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
                let (pages, stopping, tls, own_tasks) = (pages.clone(), stopping.clone(), tls.clone(), tasks.clone());
                tasks.spawn(async move {
                    match tls {
                        None => answer_all(tcp, own_tasks, pages, stopping).await,
                        Some(tls) => {
                            if let Ok(Ok(secure)) = timeout(HEADER_TIMEOUT, tls.accept_for_pages(tcp)).await {
                                answer_all(secure, own_tasks, pages, stopping).await;
                            }
                        }
                    }
                    drop(permit);
                });
            }
        }
    }
}

async fn answer_all(
    io: impl AsyncRead + AsyncWrite + Unpin,
    tasks: Tasks,
    pages: Arc<Pages>,
    mut stopping: watch::Receiver<()>,
) {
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
        let connection = http2::Builder::new(Spawner(tasks)).serve_connection(TokioIo::new(io), answer);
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

/// Executor that lets hyper spawn a task for each HTTP/2 request.
#[derive(Clone)]
struct Spawner(Tasks);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Spawner {
    fn execute(&self, call: F) {
        self.0.spawn(call);
    }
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

    /// Like [`Pages::answer`], but also serves `/health`, which has parameters.
    pub(crate) fn probe(&self, method: &Method, uri: &Uri) -> Response<Full<Bytes>> {
        let problem = match (method, uri.path(), &self.0) {
            // HAProxy checks with this method by default, and etcd always answers it with 200.
            (&Method::OPTIONS, "/health", _) => return page(StatusCode::OK, ""),
            (&Method::GET | &Method::HEAD, "/health", Kind::Starting(reason)) => Some(reason.clone()),
            (&Method::GET | &Method::HEAD, "/health", Kind::Started(node)) => {
                node.sickness(uri.query().unwrap_or_default())
            }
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
            ("/livez", _) => page(StatusCode::OK, "ok\n"),
            ("/metrics" | "/readyz", Kind::Starting(reason)) => {
                page(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
            }
            ("/metrics", Kind::Started(node)) => node.metrics(),
            ("/readyz", Kind::Started(node)) => node.readiness(),
            _ => page(StatusCode::NOT_FOUND, "not found: the available paths are /metrics, /livez and /readyz\n"),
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

    fn readiness(&self) -> Response<Full<Bytes>> {
        match self.node.readiness().borrow().reason() {
            // Report ready even if the node is out of space. Otherwise Kubernetes would stop routing requests to it,
            // including the deletes that free up space.
            None => match self.node.no_space().or(self.node.bootstrap().outlook().borrow().warning.clone()) {
                None => page(StatusCode::OK, "ok\n"),
                Some(warning) => page(StatusCode::OK, format!("ok, but {warning}\n")),
            },
            Some(reason) => page(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        }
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
