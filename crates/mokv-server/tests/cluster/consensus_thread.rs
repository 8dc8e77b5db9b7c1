//! Tests that Raft does not depend on the runtime that serves clients.

use std::sync::mpsc;

use mokv_api::GrpcServer;
use mokv_cluster::bootstrap::core::Mode;
use mokv_node::{Node, NodeOptions};
use mokv_store::command::{Batch, BatchTime};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::Status;

use crate::harness::{PATIENCE, eventually, single};

async fn start(name: &str, mode: Mode, dir: &TempDir) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address").to_string();
    let options = NodeOptions { mode, ..NodeOptions::new(name, &address, dir.path().join(name)) };
    let node = single::start(options).await.expect("start");
    let server = GrpcServer::new(node.clone()).with_peers();
    node.tasks().spawn(server.serve(vec![listener], Box::pin(std::future::pending())));
    node
}

#[tokio::test]
async fn two_voters_commit_and_confirm_while_their_clients_thread_is_blocked() {
    let dir = TempDir::new().expect("directory");
    let nodes = [start("a", Mode::Alone, &dir).await, start("b", Mode::Join, &dir).await];
    let address = &nodes[1].options().rpc_addr;
    let add = || nodes[0].membership().add_member(address.clone(), false, Instant::now() + PATIENCE);
    eventually("the node joins", || async { add().await.map_err(Status::from) }).await;
    let leader = eventually("a leader has used both of its connections", || async {
        let raft =
            nodes.iter().map(Node::raft).find(|raft| raft.is_leader()).ok_or(Status::unavailable("no leader"))?;
        raft.read_index().await.map(|_| raft.clone()).or(Err(Status::unavailable("no quorum")))
    });
    let (raft, (done, result)) = (leader.await, mpsc::channel());
    assert_eq!(raft.membership().voters().count(), 2);
    nodes[0].tasks().for_consensus().spawn(async move {
        let committed = raft.propose(Batch::of_groups(&[], BatchTime::default()), None).await;
        done.send((committed.is_ok(), raft.read_index().await.is_ok())).expect("the test waits");
    });
    // This blocks the only thread of the test's runtime, which has accepted all connections.
    assert_eq!(result.recv_timeout(PATIENCE), Ok((true, true)));
}
