//! Serves HTTP/2 connections, which carry all gRPC calls.
//!
//! This module uses hyper directly. tonic's server would clone and box the whole service for every call.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use futures_util::future::Either;
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mokv_base::environment::runtime::Tasks;
use mokv_node::account::Windows;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::incoming::Connection;
use super::open_connections::ConnectionInfo;
use super::{FRAME_BYTES, HEADER_BYTES_MAX, HttpService, linger};

// There is deliberately no maximum connection age. When a busy connection is closed, even gracefully, common clients
// such as tonic report their unsent requests as cancelled. The application then cannot tell whether a write was
// applied.

/// Interval and timeout for HTTP/2 keep-alive pings. Together they limit how long a connection to a dead host stays
/// open.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent calls per connection, including long-lived watches. The client queues any further
/// calls.
const STREAMS_MAX: u32 = 16 << 10;

/// Maximum number of streams that a client may reset before the server has accepted them. Exceeding the limit closes
/// the whole connection. The `h2` default of 20 is too low for clients that cancel many calls at once.
const CANCELLED_MAX: usize = 4 << 10;

/// Starts the calls of a connection. Another node's first call arrives before its connection has moved to the consensus
/// thread, and may last as long as the connection.
#[derive(Clone)]
struct Calls {
    info: ConnectionInfo,
    consensus: Tasks,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Calls {
    fn execute(&self, call: F) {
        let _entered = self.info.is_for_consensus().then(|| self.consensus.enter());
        TokioExecutor::new().execute(call);
    }
}

/// Serves requests until the connection closes. Sends GOAWAY and finishes the open requests when `draining`
/// becomes `true` or its sender is dropped, or when the client must connect again.
pub(super) async fn serve<I>(
    mut socket: Connection<I>,
    consensus: Tasks,
    windows: Windows,
    service: impl HttpService,
    mut draining: watch::Receiver<bool>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    socket.join_small_frames();
    let (info, refused, service) = (socket.info(), socket.info(), RefCell::new(service));
    let service = service_fn(move |request: Request<Incoming>| {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(info.clone());
        // Move a panic to the request's own task, where it resets one stream instead of closing the connection.
        match catch_unwind(AssertUnwindSafe(|| service.borrow_mut().call(request))) {
            Ok(response) => Either::Left(response),
            Err(panic) => Either::Right(async move { resume_unwind(panic) }),
        }
    });
    let connection = http2::Builder::new(Calls { info: socket.info(), consensus })
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .max_frame_size(FRAME_BYTES)
        .initial_stream_window_size(windows.stream as u32)
        .initial_connection_window_size(windows.connection as u32)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(CANCELLED_MAX)
        // A proxy shares one connection between clients, so malformed requests must not close it.
        .max_local_error_reset_streams(None)
        // gRPC clients ignore the `Date` header. The HTTP handlers add it to their own responses.
        .auto_date_header(false)
        .serve_connection(TokioIo::new(&mut socket), service);
    let mut connection = Box::pin(connection);
    tokio::select! {
        biased;
        // Ignore connection errors, because they affect only this client.
        _ = connection.as_mut() => return,
        _ = draining.wait_for(|draining| *draining) => {}
        () = refused.closing() => {}
    }
    connection.as_mut().graceful_shutdown();
    drop(connection.await);
    linger(&mut socket).await;
}
