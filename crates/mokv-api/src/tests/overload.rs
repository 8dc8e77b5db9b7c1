//! Tests which Redis requests an overloaded node drops.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use mokv_node::Node;
use mokv_node::account::{MANY_ITEMS, QUANTUM};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::Setup;
use crate::{GrpcServer, RedisOptions};

/// Opens connections that compute for ever, and returns once the node is overloaded.
async fn overload(node: &Node) {
    for budget in (0..150).map(|_| node.account().open(None)) {
        node.tasks().spawn(poll_fn(move |cx| {
            budget.poll_in_turn(cx, &mut Duration::default(), |cx| {
                let began = Instant::now();
                while began.elapsed() < QUANTUM {}
                cx.waker().wake_by_ref();
                Poll::<()>::Pending
            })
        }));
    }
    while !node.account().is_overloaded() {
        yield_now().await;
    }
}

/// Sends a command with `arguments` words. Returns the first byte of the reply, or `None` if the node only disconnects.
async fn first_byte(address: SocketAddr, name: &str, arguments: usize, hangs_up: bool) -> Option<char> {
    let request = format!("*{}\r\n${}\r\n{name}\r\n{}", arguments + 1, name.len(), "$1\r\nk\r\n".repeat(arguments));
    let mut client = TcpStream::connect(address).await.expect("connect");
    client.write_all(request.as_bytes()).await.expect("write");
    if hangs_up {
        client.shutdown().await.expect("shutdown");
    }
    client.read_u8().await.ok().map(char::from)
}

#[tokio::test]
async fn only_large_reads_of_departed_clients_are_dropped_and_only_in_an_overload() {
    let (node, _dir) = Setup::default().node().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    let redis = GrpcServer::new(node.clone()).redis(RedisOptions::default());
    node.tasks().spawn(redis.serve(vec![listener], Box::pin(pending())));
    let many = 2 * MANY_ITEMS;
    assert_eq!(first_byte(address, "MGET", many, true).await, Some('*'));

    overload(&node).await;
    assert_eq!(first_byte(address, "MGET", many, true).await, None);
    // Any reply will do, because a busy machine can turn it into a timeout.
    for (name, arguments, hangs_up) in [("MGET", many, false), ("MGET", 2, true), ("MSET", many, true)] {
        assert!(first_byte(address, name, arguments, hangs_up).await.is_some(), "{name} of {arguments}");
    }
}
