//! Tests graceful shutdown of a node in a running cluster.

use std::time::Duration;

use mokv_client::Client;
use tokio::time::Instant;

use crate::harness::{Cluster, GRACE};

/// Maximum acceptable shutdown time. It is well below the grace period, so a shutdown that hits that timeout fails the
/// test.
const PROMPT: Duration = GRACE.checked_div(6).expect("not 0");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_clients_stops_at_once() {
    let mut cluster = Cluster::start(3).await;
    for _ in 0..2 {
        for index in [cluster.leader().await, cluster.follower().await] {
            let began = Instant::now();
            cluster.stop_node(index).await;
            let took = began.elapsed();
            assert!(took < PROMPT, "{took:?}");
            cluster.start_node(index).await;
            cluster.wait_until_serving().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_while_nodes_stop() {
    let mut cluster = Cluster::start(3).await;
    let addrs: Vec<String> = cluster.nodes.iter().map(|node| node.addr.to_string()).collect();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let callers: Vec<_> = (0..4)
        .map(|caller| {
            let client = Client::connect(&format!("mokv://{}", addrs.join(","))).expect("client");
            let stopped = stopped.clone();
            tokio::spawn(async move {
                let mut calls = 0_u64;
                while !*stopped.borrow() {
                    let key = format!("{caller}/{}", calls % 10);
                    client.set(&key, calls.to_string()).await.expect("a write");
                    let read = client.get(&key).await.expect("a read").expect("a value");
                    assert_eq!(read.value, calls.to_string());
                    calls += 1;
                }
                calls
            })
        })
        .collect();
    for _ in 0..2 {
        for index in [cluster.leader().await, cluster.follower().await] {
            let began = Instant::now();
            cluster.stop_node(index).await;
            let took = began.elapsed();
            assert!(took < PROMPT, "{took:?}");
            cluster.start_node(index).await;
            cluster.wait_until_serving().await;
        }
    }
    stop.send_replace(true);
    for caller in callers {
        assert!(caller.await.expect("no call failed") > 0);
    }
}
