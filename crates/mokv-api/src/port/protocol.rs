//! Starts a task for each connection, which detects the HTTP version and serves the requests.
//!
//! Clients and nodes share a port. A connection moves to the consensus thread once its first call shows that it is Raft's.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use futures_util::stream::{Stream, StreamExt};
use mokv_base::environment::runtime::Tasks;
use mokv_node::account::{Account, Windows};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::incoming::Connection;
use super::{HttpService, http1, http2};

/// Serves `connections` until `shutdown` completes. Then closes the listener, and waits for the HTTP/2 connections to
/// finish their open requests. HTTP/1.1 connections start to close when `stopping` becomes `true`.
pub(crate) async fn serve<I>(
    connections: impl Stream<Item = Connection<I>>,
    tasks: Tasks,
    account: Account,
    service: impl HttpService,
    stopping: watch::Receiver<bool>,
    shutdown: impl Future<Output = ()>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    // Every connection holds a receiver of this channel, unless it turns out to use HTTP/1.1.
    let draining = watch::Sender::new(false);
    {
        let mut connections = pin!(connections.take_until(shutdown));
        while let Some(connection) = connections.next().await {
            let (info, consensus) = (connection.info(), tasks.for_consensus());
            let budget = info.open_account(&account);
            let (service, stopping, draining) = (service.clone(), stopping.clone(), draining.subscribe());
            let mut serving =
                Box::pin(serve_one(connection, consensus.clone(), account.clone(), service, stopping, draining));
            budget.clone().serve(&tasks, async move {
                let must_move = poll_fn(|cx| match serving.as_mut().poll(cx) {
                    Poll::Pending if info.is_for_consensus() => Poll::Ready(true),
                    polled => polled.map(|()| false),
                });
                if must_move.await {
                    budget.serve(&consensus, serving);
                }
            });
        }
    }
    draining.send_replace(true);
    draining.closed().await;
}

async fn serve_one<I>(
    mut connection: Connection<I>,
    consensus: Tasks,
    account: Account,
    service: impl HttpService,
    mut stopping: watch::Receiver<bool>,
    draining: watch::Receiver<bool>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let speaks_http2 = tokio::select! {
        biased;
        speaks_http2 = connection.speaks_http2() => speaks_http2,
        // Stop waiting on shutdown. Browsers open connections in advance and may never send a request.
        () = http1::lingered(&mut stopping) => return,
    };
    match speaks_http2 {
        Ok(true) => http2::serve(connection, consensus, Windows::of(&account), service, draining).await,
        Ok(false) => {
            drop(draining);
            http1::serve(connection, account, service, stopping).await;
        }
        // The client disconnected or timed out before sending a request.
        Err(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::{Ready, pending, poll_fn, ready};
    use std::net::SocketAddr;
    use std::task::{Context, Poll};

    use tokio::net::TcpListener;
    use tonic::body::Body;
    use tonic::codegen::Service;
    use tonic::codegen::http::{Request, Response};
    use tonic::transport::Endpoint;

    use super::*;
    use crate::port::incoming::{self, Places};
    use crate::port::open_connections::{ConnectionInfo, OpenConnections};

    /// Responds with the client's port. Panics on the path `/panic`.
    #[derive(Clone)]
    struct Probe;

    impl Service<Request<Body>> for Probe {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = Ready<Result<Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: Request<Body>) -> Self::Future {
            assert_ne!(request.uri().path(), "/panic");
            let client = request.extensions().get().and_then(ConnectionInfo::address).expect("an address");
            let response = Response::builder().header("port", client.port());
            ready(Ok(response.body(Body::empty()).expect("a response")))
        }
    }

    /// Serves a [`Probe`]. Dropping the returned sender closes the HTTP/1.1 connections.
    async fn start() -> (SocketAddr, watch::Sender<bool>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let connections = incoming::connections(listener, OpenConnections::default(), Places::new(8), None);
        let (tasks, stopping) = (Tasks::from_os().expect("seed"), watch::Sender::new(false));
        let account = Account::start(&tasks, 1 << 30);
        tasks.spawn(serve(connections, tasks.clone(), account, Probe, stopping.subscribe(), pending()));
        (address, stopping)
    }

    #[tokio::test]
    async fn panic_while_routing_fails_one_request_and_keeps_the_connection() {
        let (address, _serving) = start().await;
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let mut channel = endpoint.expect("a URI").connect().await.expect("connect");
        let mut port_seen_at = async |path: &str| {
            poll_fn(|cx| channel.poll_ready(cx)).await.expect("ready");
            let response = channel.call(Request::post(path).body(Body::empty()).expect("a request")).await;
            response.ok().map(|response| response.headers()["port"].clone())
        };
        let port = port_seen_at("/").await.expect("a response");
        assert_eq!(port_seen_at("/panic").await, None);
        assert_eq!(port_seen_at("/").await, Some(port));
    }
}
