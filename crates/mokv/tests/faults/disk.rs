//! Tests for hung or read-only disks, deleted directories, and file descriptor exhaustion. A node may return errors or
//! exit, but must never acknowledge a write that is not durable.

use std::fs;
use std::time::Duration;

use tempfile::TempDir;

use crate::faults::cluster::{Cluster, SMALL_FILES};
use crate::faults::image::{Image, TOOLS};
use crate::faults::load::{Load, Reach};
use crate::faults::tools::{Tool, has, run, say};
use crate::support::wait::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices"]
async fn a_disk_that_turns_read_only_ends_the_process() {
    if !has("a_disk_that_turns_read_only_ends_the_process", &TOOLS) {
        return;
    }
    let disks = TempDir::new().expect("directory");
    let images = Image::three(disks.path(), 256);
    let places = images.iter().map(Image::place).collect();
    let mut cluster = Cluster::start_in(TempDir::new().expect("directory"), places, &SMALL_FILES).await;
    let load = Load::start(&cluster, Reach::All);
    for role in ["leader", "follower"] {
        load.progress(200).await;
        let leader = cluster.leader().await;
        let node = if role == "leader" { leader } else { (leader + 1) % 3 };
        images[node].abort();
        let said = cluster.nodes[node].failure().await;
        assert!(said.contains("the Raft log has failed"), "{role}: {said}");
        load.progress(200).await;
        // Restarting must fail with an error while the disk is still read-only.
        cluster.nodes[node].start(false);
        cluster.nodes[node].failure().await;
        images[node].unmount();
        images[node].mount();
        cluster.nodes[node].start(false);
        cluster.serving().await;
    }
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("read-only disks: {counts:?}"));
}

/// Freezing a file system blocks all syncs. The cluster must tolerate one frozen disk, and must not acknowledge writes
/// while two are frozen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices"]
async fn writes_require_majority_of_working_disks() {
    if !has("writes_require_majority_of_working_disks", &TOOLS) {
        return;
    }
    const FROZEN: Duration = Duration::from_secs(5);
    let disks = TempDir::new().expect("directory");
    let images = Image::three(disks.path(), 256);
    let places = images.iter().map(Image::place).collect();
    let cluster = Cluster::start_in(TempDir::new().expect("directory"), places, &SMALL_FILES).await;
    let load = Load::start(&cluster, Reach::All);
    load.progress(200).await;
    let leader = cluster.leader().await;
    let one = images[leader].freeze();
    load.progress(200).await;
    let two = images[(leader + 1) % 3].freeze();
    // Writes that were synced before the freeze may still be acknowledged, so wait for the count to stabilize.
    let mut acknowledged = load.acknowledged();
    eventually("acknowledgements end", async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let before = std::mem::replace(&mut acknowledged, load.acknowledged());
        if before == acknowledged { Ok(()) } else { Err(acknowledged - before) }
    })
    .await;
    tokio::time::sleep(FROZEN).await;
    assert_eq!(load.acknowledged(), acknowledged, "two disks of three hang, and writes are acknowledged");
    drop(two);
    load.progress(200).await;
    drop(one);
    load.progress(200).await;
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("frozen disks: {counts:?}"));
}

/// A node whose data directory is deleted keeps running until it needs to create a file. It must then exit, and the
/// other nodes must still have all the data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow, and beside the disks' other faults"]
async fn a_deleted_directory_ends_the_process() {
    let mut cluster = Cluster::start(&SMALL_FILES).await;
    let load = Load::start(&cluster, Reach::All);
    load.progress(200).await;
    let lost = (cluster.leader().await + 1) % 3;
    let id = cluster.nodes[lost].status().await.expect("status").node_id;
    fs::remove_dir_all(&cluster.nodes[lost].place.data_dir).expect("remove");
    cluster.nodes[lost].failure().await;
    load.progress(200).await;
    cluster.nodes[lost].start(false);
    let client = cluster.client((lost + 1) % 3);
    client.remove_member(&id.to_string(), false).await.expect("remove");
    let addr = cluster.nodes[lost].addr();
    eventually("it joins as a new node", async || client.add_member(&addr, false).await).await;
    load.progress(200).await;
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("a deleted directory: {counts:?}"));
}

/// A node that runs out of file descriptors must exit, because it cannot create new log segments.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs prlimit"]
async fn node_exits_when_out_of_file_descriptors() {
    if !has("node_exits_when_out_of_file_descriptors", &[Tool::UtilLinux]) {
        return;
    }
    let mut cluster = Cluster::start(&SMALL_FILES).await;
    let load = Load::start(&cluster, Reach::All);
    load.progress(200).await;
    let leader = cluster.leader().await;
    run("prlimit", [&format!("--pid={}", cluster.nodes[leader].pid()), "--nofile=10:10"]);
    let said = cluster.nodes[leader].failure().await;
    assert!(said.contains("Too many open files"), "{said}");
    load.progress(200).await;
    cluster.nodes[leader].start(false);
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("no descriptors: {counts:?}"));
}

/// An idle node must exit too, because it can accept no connections. Its log opens no files, so it reports no error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs prlimit"]
async fn idle_node_exits_when_out_of_file_descriptors() {
    if !has("idle_node_exits_when_out_of_file_descriptors", &[Tool::UtilLinux]) {
        return;
    }
    let mut cluster = Cluster::start(&[]).await;
    let leader = cluster.leader().await;
    run("prlimit", [&format!("--pid={}", cluster.nodes[leader].pid()), "--nofile=10:10"]);
    let said = cluster.nodes[leader].failure().await;
    assert!(said.contains("Too many open files") && said.contains("Raise the open file limit"), "{said}");
    cluster.serving().await;
}
