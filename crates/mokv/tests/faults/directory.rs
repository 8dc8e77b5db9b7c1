//! Checks that a data directory can be used by only one process at a time, and that it determines the node's identity.

use std::fs;

use crate::faults::cluster::{Cluster, SMALL_FILES};
use crate::faults::load::{Load, Reach};
use crate::faults::node::{Machine, Node};
use crate::support::command;
use crate::support::wait::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_process_on_a_directory_is_refused() {
    let cluster = Cluster::start(&[]).await;
    let load = Load::start(&cluster, Reach::All);
    for (index, node) in cluster.nodes.iter().enumerate() {
        load.progress(50).await;
        let place = Machine::local(node.place.data_dir.clone());
        let mut second = Node::new(format!("second-{index}"), place, &[], cluster.dir.path());
        second.start(true);
        let said = second.failure().await;
        assert!(said.contains("is in use by another process"), "{said}");
    }
    load.progress(50).await;
    cluster.judge(&load.stop().await).await;
}

/// A node that loses its data directory gets a new ID. It must be added to the cluster again before it can vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_directory_joins_as_a_new_one() {
    let mut cluster = Cluster::start(&SMALL_FILES).await;
    let load = Load::start(&cluster, Reach::All);
    load.progress(500).await;
    let lost = 2;
    let before = cluster.nodes[lost].status().await.expect("status").node_id;
    cluster.nodes[lost].kill();
    fs::rename(&cluster.nodes[lost].place.data_dir, cluster.dir.path().join("moved-away")).expect("move");
    // Keep the new node out of the others' gossip, or the autopilot would replace the member at some point.
    cluster.nodes[lost].place.env.push(("MOKV_ENCRYPT_KEY".into(), format!("{}=", "A".repeat(43))));
    cluster.nodes[lost].start(false);

    let status = eventually("it starts", async || cluster.nodes[lost].status().await).await;
    assert_ne!(status.node_id, before, "an empty directory is a new node");
    assert_eq!(status.cluster_id, "", "nobody took it in yet");
    load.progress(500).await;
    let members = cluster.client(0).members().await.expect("members");
    assert!(members.iter().any(|member| member.node_id == before), "the old one is a member until it is removed");

    // Replace the member using the procedure in docs/cluster.md.
    mokv(&cluster, &["member", "remove", &before.to_string(), "--yes"]);
    mokv(&cluster, &["member", "add", &cluster.nodes[lost].addr()]);
    let members = cluster.client(0).members().await.expect("members");
    let ids: Vec<u64> = members.iter().map(|member| member.node_id).collect();
    assert!(ids.len() == 3 && ids.contains(&status.node_id) && !ids.contains(&before), "{members:?}");
    load.progress(500).await;
    cluster.judge(&load.stop().await).await;
}

/// Runs a CLI command against nodes 0 and 1, which stay healthy in these tests.
fn mokv(cluster: &Cluster, args: &[&str]) {
    let endpoints = format!("{},{}", cluster.nodes[0].addr(), cluster.nodes[1].addr());
    let ended = command::run(&[args, &["--endpoints", &endpoints]].concat());
    assert_eq!(ended.code, 0, "{args:?}: {}", ended.err);
}
