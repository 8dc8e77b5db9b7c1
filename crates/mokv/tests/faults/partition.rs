//! Network partition tests. The majority side must resume serving within ten seconds, and the minority must not return
//! stale data.

use std::time::Duration;

use tempfile::TempDir;

use crate::faults::cluster::{Cluster, LEASES};
use crate::faults::load::{Load, Reach};
use crate::faults::network::{Network, TOOLS};
use crate::faults::tools::{has, say};

/// Maximum allowed time without an acknowledged write during a partition. Each partition lasts at least this long.
const SERVED_WITHIN: Duration = Duration::from_secs(10);

/// Maximum increase of the Raft term during one partition. A larger increase indicates an election storm.
const TERMS_MAX: u64 = 4;

/// A partition's name and the function that creates it. The function receives the node indexes with the leader first.
type Cut = (&'static str, fn(&Network, [usize; 3]));

/// Applies each partition in turn to a healthy cluster, and checks that the cluster stays available and consistent.
fn survive(test: &str, cuts: &[Cut]) {
    survive_with(test, &[], Reach::All, cuts);
}

fn survive_with(test: &str, settings: &[(&str, &str)], reach: Reach, cuts: &[Cut]) {
    if !has(test, &TOOLS) {
        return;
    }
    let network = Network::new(3);
    network.run(async || {
        let dir = TempDir::new().expect("directory");
        let places = network.places(dir.path());
        let cluster = Cluster::start_in(dir, places, settings).await;
        let load = Load::start(&cluster, reach);
        let mut spans = Vec::new();
        for (name, cut) in cuts {
            load.progress(200).await;
            let (leader, term) = cluster.leader_and_term().await;
            let begin = load.now();
            cut(&network, [leader, (leader + 1) % 3, (leader + 2) % 3]);
            // Keep the partition in place for the full period, because problems may appear only after the nodes detect
            // it.
            tokio::time::sleep(SERVED_WITHIN).await;
            load.progress(200).await;
            let end = load.now();
            network.heal();
            cluster.serving().await;
            let (_, now) = cluster.leader_and_term().await;
            spans.push((*name, begin, end, now - term));
        }
        let history = load.stop().await;
        let counts = cluster.judge(&history).await;
        for (name, begin, end, terms) in spans {
            let gap = history.longest_gap(begin, end);
            say(format_args!("{name}: longest time without an acknowledged write {gap:?}, {terms} terms"));
            assert!(gap < SERVED_WITHIN, "{name}: no write was acknowledged for {gap:?}");
            assert!(terms <= TERMS_MAX, "{name}: {terms} terms");
        }
        say(format_args!("{test}: {counts:?}"));
    });
}

#[test]
#[ignore = "needs root, network namespaces and nft"]
fn cluster_tolerates_isolated_node() {
    survive(
        "cluster_tolerates_isolated_node",
        &[
            ("leader isolated", |network, [leader, a, b]| {
                network.cut(leader, a);
                network.cut(leader, b);
            }),
            ("follower isolated", |network, [leader, a, b]| {
                network.cut(a, leader);
                network.cut(a, b);
            }),
        ],
    );
}

#[test]
#[ignore = "needs root, network namespaces and nft"]
fn one_way_cuts_are_survived() {
    survive(
        "one_way_cuts_are_survived",
        &[
            ("leader can't send", |network, [leader, a, b]| {
                network.cut_one_way(leader, a);
                network.cut_one_way(leader, b);
            }),
            ("leader can't hear", |network, [leader, a, b]| {
                network.cut_one_way(a, leader);
                network.cut_one_way(b, leader);
            }),
            ("follower can't send", |network, [leader, a, b]| {
                network.cut_one_way(a, leader);
                network.cut_one_way(a, b);
            }),
            ("follower can't hear", |network, [leader, a, b]| {
                network.cut_one_way(leader, a);
                network.cut_one_way(b, a);
            }),
        ],
    );
}

/// Tests a partial partition in which two nodes cannot reach each other, but both can reach the third.
#[test]
#[ignore = "needs root, network namespaces and nft"]
fn cluster_tolerates_partial_partition() {
    survive(
        "cluster_tolerates_partial_partition",
        &[
            ("bridge without the leader in the middle", |network, [leader, a, _]| network.cut(leader, a)),
            ("bridge with the leader in the middle", |network, [_, a, b]| network.cut(a, b)),
        ],
    );
}

#[test]
#[ignore = "needs root, network namespaces and nft"]
fn an_isolated_leader_serves_no_stale_lease_reads() {
    let isolate: Cut = ("leader with a lease isolated", |network, [leader, a, b]| {
        network.cut(leader, a);
        network.cut(leader, b);
    });
    survive_with("an_isolated_leader_serves_no_stale_lease_reads", &LEASES, Reach::One, &[isolate]);
}
