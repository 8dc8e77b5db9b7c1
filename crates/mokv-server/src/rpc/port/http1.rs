//! Serves HTTP/1.1 connections from browsers, `curl` and load balancers.
//!
//! These connections bypass tonic, because tonic closes them after 30 s of inactivity. Load balancers reuse idle
//! connections for 60 s or longer, and return a 502 error if the server has closed the connection.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::ready;
use futures_util::stream::{self, Stream, StreamExt};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::server::Connected;

use super::HEADER_BYTES_MAX;
use super::incoming::Connection;
use crate::environment::runtime::Tasks;

/// Idle timeout for HTTP/1.1 connections.
const IDLE_MAX: Duration = Duration::from_secs(90);

/// Grace period before idle connections are closed during shutdown, in case a request is already in transit. Such a
/// request is still served, with `Connection: close` in the response.
const LINGER: Duration = Duration::from_secs(1);

/// Capacity of the queue that passes new HTTP/2 connections to tonic. The queue is normally empty.
const WAITING_MAX: usize = 1024;

/// Serves HTTP/1.1 connections with `service` and returns a stream of the HTTP/2 connections. Dropping the stream
/// closes the listener.
pub(in crate::rpc) fn without_http1<I, S>(
    connections: impl Stream<Item = io::Result<Connection<I>>>,
    tasks: Tasks,
    service: S,
    stopping: watch::Receiver<bool>,
) -> impl Stream<Item = io::Result<Connection<I>>>
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone + Send + 'static,
{
    let (pass_on, mut http2) = mpsc::channel(WAITING_MAX);
    let answering = connections.filter_map(move |connection| {
        if let Ok(mut connection) = connection {
            let (pass_on, service, mut stopping) = (pass_on.clone(), service.clone(), stopping.clone());
            tasks.spawn(async move {
                let speaks_http2 = tokio::select! {
                    biased;
                    speaks_http2 = connection.speaks_http2() => speaks_http2,
                    // Stop waiting on shutdown. Browsers open connections in advance and may never send a request.
                    () = lingered(&mut stopping) => return,
                };
                match speaks_http2 {
                    // Sending fails only during shutdown, so ignore the error.
                    Ok(true) => drop(pass_on.send(Ok(connection)).await),
                    Ok(false) => answer(connection, service, stopping).await,
                    // The client disconnected or timed out before sending a request.
                    Err(_) => {}
                }
            });
        }
        ready(None)
    });
    stream::select(answering, stream::poll_fn(move |cx| http2.poll_recv(cx)))
}

/// Waits for shutdown to begin, then sleeps for [`LINGER`].
async fn lingered(stopping: &mut watch::Receiver<bool>) {
    // An error means that the server has been dropped, which also counts as a shutdown.
    drop(stopping.wait_for(|stopping| *stopping).await);
    sleep(LINGER).await;
}

async fn answer<I, S>(connection: Connection<I>, service: S, mut stopping: watch::Receiver<bool>)
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone + Send + 'static,
{
    let (info, is_stopping) = (connection.connect_info(), stopping.clone());
    let answer = service_fn(move |request: Request<Incoming>| {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(info.clone());
        let (answering, is_stopping) = (service.clone().call(request), is_stopping.clone());
        async move {
            let Ok(mut response) = answering.await;
            if *is_stopping.borrow() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_MAX)
        .max_header_size(HEADER_BYTES_MAX as usize)
        .serve_connection(TokioIo::new(connection), answer);
    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        // Ignore connection errors, because they affect only this client.
        _ = connection.as_mut() => return,
        () = lingered(&mut stopping) => {}
    }
    connection.as_mut().graceful_shutdown();
    drop(connection.await);
}
