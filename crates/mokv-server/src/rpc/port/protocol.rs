//! Starts a task for each connection, which detects the HTTP version and serves the requests.

use std::io;
use std::pin::pin;

use futures_util::stream::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::incoming::Connection;
use super::{HttpService, http1, http2};
use crate::environment::runtime::Tasks;

/// Serves `connections` until `shutdown` completes. Then closes the listener, and waits for the HTTP/2 connections to
/// finish their open requests. HTTP/1.1 connections start to close when `stopping` becomes `true`.
pub(in crate::rpc) async fn serve<I>(
    connections: impl Stream<Item = io::Result<Connection<I>>>,
    tasks: Tasks,
    service: impl HttpService,
    stopping: watch::Receiver<bool>,
    shutdown: impl Future<Output = ()>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    // Each HTTP/2 connection holds a receiver of this channel.
    let draining = watch::Sender::new(false);
    {
        let mut connections = pin!(connections.take_until(shutdown));
        while let Some(connection) = connections.next().await {
            if let Ok(connection) = connection {
                tasks.spawn(serve_one(connection, service.clone(), stopping.clone(), draining.clone()));
            }
        }
    }
    draining.send_replace(true);
    draining.closed().await;
}

async fn serve_one<I>(
    mut connection: Connection<I>,
    service: impl HttpService,
    mut stopping: watch::Receiver<bool>,
    draining: watch::Sender<bool>,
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
        Ok(true) => {
            // Keep only a receiver, so that the connection also drains if the server is dropped.
            let receiver = draining.subscribe();
            drop(draining);
            http2::serve(connection, service, receiver).await;
        }
        Ok(false) => http1::serve(connection, service, stopping).await,
        // The client disconnected or timed out before sending a request.
        Err(_) => {}
    }
}
