//! Serves HTTP/1.1 connections from browsers, `curl` and load balancers.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mokv_node::account::Account;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::body::Body;
use tonic::codegen::http::{Request, StatusCode};

use super::incoming::Connection;
use super::{HEADER_BYTES_MAX, HttpService, LINGER};

/// Idle timeout for HTTP/1.1 connections. Load balancers reuse idle connections for 60 s or longer, and return a 502
/// error if the server has closed the connection.
const IDLE_MAX: Duration = Duration::from_secs(90);

/// A request body of more than this size leaves a large read buffer behind, which stays until the connection closes.
const SMALL_BODY_BYTES: u64 = 16 << 10;

/// One connection for this many bytes of the account may stay open with a large buffer, which has about 100 KiB.
const ACCOUNT_BYTES_PER_BUFFER: usize = 1 << 20;

/// Waits for shutdown to begin, then sleeps for [`LINGER`], in case a request is already in transit. Such a request is
/// still served, with `Connection: close` in the response.
pub(super) async fn lingered(stopping: &mut watch::Receiver<bool>) {
    // An error means that the server has been dropped, which also counts as a shutdown.
    drop(stopping.wait_for(|stopping| *stopping).await);
    sleep(LINGER).await;
}

/// Serves requests until the connection closes, or until shortly after `stopping` becomes `true`.
pub(super) async fn serve<I>(
    connection: Connection<I>,
    account: Account,
    service: impl HttpService,
    mut stopping: watch::Receiver<bool>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (info, is_stopping) = (connection.info(), stopping.clone());
    let answer = service_fn(move |request: Request<Incoming>| {
        let is_large = request.body().size_hint().exact().is_none_or(|length| length > SMALL_BODY_BYTES);
        let frees_buffer = is_large && account.connections() > account.bytes() / ACCOUNT_BYTES_PER_BUFFER;
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(info.clone());
        let (answering, is_stopping, info) = (service.clone().call(request), is_stopping.clone(), info.clone());
        async move {
            let Ok(mut response) = answering.await;
            let is_refused = response.status() == StatusCode::UNAUTHORIZED && info.refuse_call();
            if frees_buffer || is_refused || *is_stopping.borrow() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_MAX)
        .max_header_size(HEADER_BYTES_MAX as usize)
        // Queue the parts of a response instead of copying them, so that they stay charged until they are sent.
        .writev(true)
        .serve_connection(TokioIo::new(connection), answer)
        .with_upgrades();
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
