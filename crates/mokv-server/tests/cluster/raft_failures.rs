//! What a node does when Raft stops, panics or gets a proposal of an earlier term.

use std::sync::Arc;
use std::time::Duration;

use mokv_api::peer::GrpcNetwork;
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::{DiskTasks, Tasks};
use mokv_cluster::bootstrap::core::Mode;
use mokv_node::{Environment, Node, NodeOptions, Readiness};
use mokv_raft::{ProposeError, RaftRole};
use mokv_store::command::Batch;
use mokv_store::{ClusterTime, command};

use crate::harness::single::without_names;

async fn single_node() -> Node {
    let tasks = Tasks::new(1, DiskTasks::Inline);
    let environment = Environment {
        tasks: tasks.clone(),
        disk: Arc::new(SimDisk::default()),
        peers: Arc::new(GrpcNetwork::new(tasks.clone(), without_names(), None)),
        resolver: without_names(),
        surroundings: None,
    };
    let options = NodeOptions { mode: Mode::Alone, ..NodeOptions::new("node-0", "node-0:8400", "/data") };
    let node = tasks.scope(Node::start(environment, options)).await.expect("start");
    node.readiness().wait_for(|readiness| *readiness == Readiness::Ready).await.expect("ready");
    node
}

#[tokio::test(start_paused = true)]
async fn a_stop_is_a_failure_unless_it_was_requested() {
    for is_requested in [true, false] {
        let node = single_node().await;
        match is_requested {
            true => node.raft().shutdown().await,
            false => node.raft().openraft().try_shutdown().await.expect("stopped"),
        }
        let mut leadership = node.raft().leadership();
        let stopped = leadership.wait_for(|now| now.role == RaftRole::Stopped).await.expect("stopped");
        assert_eq!(stopped.failure.is_none(), is_requested, "{:?}", stopped.failure);
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_the_state_machine_fails_the_node() {
    let node = single_node().await;
    let raft = node.raft();
    raft.openraft().with_state_machine::<_, ()>(|_| panic!("a bug")).await.expect_err("panicked");
    let batch = Batch::new(&[command::set("key", "value")], ClusterTime::from_millis(1));
    assert!(matches!(raft.propose(batch, None).await, Err(ProposeError::Unknown(_))));
    tokio::time::timeout(Duration::from_secs(1), node.failed()).await.expect("the node should fail");
}

/// A batch prepared in an earlier term must be rejected, because its timestamp may be ahead of the current cluster
/// time.
#[tokio::test(start_paused = true)]
async fn rejects_proposal_for_stale_term() {
    let node = single_node().await;
    let raft = node.raft();
    let batch = || Batch::new(&[command::set("key", "value")], ClusterTime::from_millis(1));
    raft.propose(batch(), Some(raft.term())).await.expect("its own term");
    assert_eq!(raft.propose(batch(), Some(raft.term() - 1)).await, Err(ProposeError::NotLeader));
    assert_eq!(node.store().get(b"key").record.expect("key").version, 1);
}
