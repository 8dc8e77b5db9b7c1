//! Tests how a whole node treats its data directory when it stops and starts.

use std::sync::Arc;

use mokv_api::GrpcServer;
use mokv_backup::offline::Survivor;
use mokv_base::environment::disk::{Disk, OsDisk};
use mokv_base::environment::runtime::Tasks;
use mokv_node::{NodeOptions, Readiness};

use super::{Running, Setup, reason, set};
use crate::harness::single::start;

/// The thread that writes a snapshot cannot be aborted, and the next process may already own the directory.
#[tokio::test]
async fn a_stopped_node_writes_no_snapshot() {
    let (node, _dir) = Setup::default().node().await;
    let checkpoint = node.store().checkpoint().expect("an applied entry");
    node.shutdown().await;
    let refused = node.snapshots().write(checkpoint, "cluster").await.expect_err("the directory is released");
    assert!(refused.to_string().contains("released its data directory"), "{refused}");
}

#[tokio::test]
async fn a_node_that_has_lost_its_log_neither_starts_nor_recovers() {
    let (node, _dir) = Setup::default().node().await;
    node.shutdown().await;
    let (options, log) = (node.options().clone(), node.data_dir().log_dir());
    std::fs::remove_dir_all(&log).expect("a log");
    // A replaced volume is not empty, but it holds no log.
    OsDisk.create_dir(&log.join("lost+found")).await.expect("a directory");
    let (tasks, disk) = (Tasks::from_os().expect("seed"), Arc::new(OsDisk));
    let missing = format!("the log in {} is missing", log.display());

    let recovered = Survivor::open(&tasks, disk, options.data_dir.clone()).await;
    assert!(recovered.is_err_and(|error| error.to_string().contains(&missing)));
    assert!(start(options).await.is_err_and(|error| error.to_string().contains(&missing)));
}

#[tokio::test]
async fn the_default_quota_leaves_room_above_existing_data() {
    let before = Running::start(Setup::default()).await;
    before.kv().await.set(set("old", vec![0; 40_000])).await.expect("set");
    before.node.shutdown().await;

    let options = NodeOptions { default_memory_quota: Some(1000), ..before.node.options().clone() };
    let node = start(options).await.expect("start");
    node.readiness().wait_for(|now| *now == Readiness::Ready).await.expect("ready");
    let after = Running::serve(node.clone(), tempfile::tempdir().expect("directory"), GrpcServer::new(node)).await;
    let mut kv = after.kv().await;
    for key in ["a", "b"] {
        kv.set(set(key, vec![0; 8000])).await.expect("less than a quarter has been added");
    }
    assert_eq!(reason(kv.set(set("c", "v")).await).1, "QUOTA_EXCEEDED");
}
