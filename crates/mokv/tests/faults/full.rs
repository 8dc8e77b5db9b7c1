//! Tests for running out of disk space.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};

use mokv_client::Error;

use crate::faults::cluster::{Cluster, SMALL_FILES};
use crate::faults::image::{Image, TOOLS};
use crate::faults::load::{Load, Reach};
use crate::faults::sync::refused_for_room;
use crate::faults::tools::{has, say};
use crate::support::wait::eventually;

const BALLAST: &str = "ballast";

/// Fills the file system with a ballast file until no more data can be written.
pub(crate) fn fill(image: &Image) {
    let mut ballast = File::create(image.path(BALLAST)).expect("ballast");
    let mut piece = vec![1; 1 << 20];
    while !piece.is_empty() {
        match ballast.write_all(&piece).and_then(|()| ballast.sync_data()) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::StorageFull => piece.truncate(piece.len() / 2),
            Err(error) => panic!("ballast: {error}"),
        }
    }
}

fn empty(image: &Image) {
    fs::remove_file(image.path(BALLAST)).expect("ballast");
}

async fn until_full(cluster: &Cluster, node: usize) {
    eventually("the disk is full", async || match cluster.nodes[node].status().await {
        Ok(status) if status.disk_full => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Full disks must cause writes to be rejected while reads keep working. Small log segments make the preallocated space
/// run out quickly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices"]
async fn full_disks_refuse_writes_and_nothing_else() {
    if !has("full_disks_refuse_writes_and_nothing_else", &TOOLS) {
        return;
    }
    let disks = tempfile::TempDir::new().expect("directory");
    let images = Image::three(disks.path(), 24);
    let places = images.iter().map(Image::place).collect();
    let cluster = Cluster::start_in(tempfile::TempDir::new().expect("directory"), places, &SMALL_FILES).await;
    let load = Load::start(&cluster, Reach::All);
    load.progress(500).await;

    // If only the leader's disk is full, another node must take over and writes must continue.
    let leader = cluster.leader().await;
    fill(&images[leader]);
    until_full(&cluster, leader).await;
    eventually("another one leads", async || match cluster.leader().await {
        now if now == leader => Err("it still leads"),
        _ => Ok(()),
    })
    .await;
    load.progress(500).await;

    // If all disks are full, writes must be rejected but reads must still work.
    for index in (0..3).filter(|index| *index != leader) {
        fill(&images[index]);
    }
    for (index, node) in cluster.nodes.iter().enumerate() {
        eventually("writes are refused", async || match load.recorder().set(node.client(), "refused", "v").await {
            Err(Error::DiskFull(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        // Read through a client that can fail over, because a node whose disk filled up early lags behind and rejects
        // reads.
        cluster.client(index).get("register-0").await.expect("reads go on");
    }

    images.iter().for_each(empty);
    load.progress(500).await;
    let history = load.stop().await;
    let counts = cluster.judge(&history).await;
    let refused = refused_for_room(&history);
    assert!(refused > cluster.nodes.len(), "no client was refused");
    say(format_args!("full disks: {refused} refused, {counts:?}"));
}

/// If there is no disk space for a snapshot, the node must postpone it until space is freed. The log keeps using its
/// preallocated space in the meantime.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices"]
async fn snapshot_is_postponed_when_disk_is_full() {
    if !has("snapshot_is_postponed_when_disk_is_full", &TOOLS) {
        return;
    }
    let disks = tempfile::TempDir::new().expect("directory");
    let images = Image::three(disks.path(), 24);
    let places = images.iter().map(Image::place).collect();
    // Use large segments and a low snapshot threshold, so that snapshots run out of space before the log does.
    let settings = [("log-segment-size", "4MiB"), ("snapshot-threshold", "512KiB")];
    let mut cluster = Cluster::start_in(tempfile::TempDir::new().expect("directory"), places, &settings).await;
    images.iter().for_each(fill);
    let load = Load::start(&cluster, Reach::All);
    eventually("a node has no room for a snapshot", async || {
        let said = cluster.nodes.iter().any(|node| node.said().contains("cannot write a snapshot"));
        said.then_some(()).ok_or(load.acknowledged())
    })
    .await;
    // Kill and restart a node while its snapshot is postponed.
    cluster.nodes[0].kill();
    cluster.nodes[0].start(false);
    images.iter().for_each(empty);
    cluster.serving().await;
    load.progress(100).await;
    for node in &cluster.nodes {
        eventually("there is a snapshot", async || match node.status().await {
            Ok(status) if status.snapshot_index > 0 => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("no room for snapshots: {counts:?}"));
}
