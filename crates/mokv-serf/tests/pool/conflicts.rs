//! Tests for conflicts between two nodes that use the same name.

use mokv_serf::serf::{Config, Status};
use mokv_serf::wire::serf::decode_tags;

use crate::pool::harness::{Pool, secs, seeds};

#[test]
fn existing_node_wins_name_conflict() {
    for seed in seeds(10) {
        let mut pool = Pool::formed(seed, 4);
        pool.start_as(4, "n1");
        pool.join(4, 0);
        pool.wait("the new node to lose the vote", |pool| pool.node(4).said.name_taken);
        pool.kill(4);
        pool.run(secs(30));
        for i in 0..4 {
            let node = pool.node(i);
            assert!(!node.said.name_taken, "n{i}");
            let member = node.member("n1").expect("known");
            assert_eq!((member.addr, member.status), (Pool::addr(1), Status::Alive));
        }
    }
}

/// If the two conflicting nodes are the only members, neither receives a vote and both must stop.
#[test]
fn both_nodes_lose_name_conflict_without_voters() {
    let mut pool = Pool::new(0);
    pool.start(0);
    pool.start_as(1, "n0");
    pool.join(0, 1);
    pool.wait("both nodes to lose the vote", |pool| pool.nodes().all(|node| node.said.name_taken));
}

/// Configures a node to identify itself by an `id` tag and to keep running after a name conflict.
fn with_ids(config: &mut Config) {
    // Use the node name as the ID, so that reusing a name counts as a restart. Node 5 gets a different ID in order to
    // cause a real conflict.
    let id = if config.gossip.addr == Pool::addr(5).ip() { "stranger".into() } else { config.gossip.name.clone() };
    config.tags.insert("id".into(), id);
    config.yields_name = false;
    config.gossip.is_same_node = |one, other| {
        let id = |tags| decode_tags(tags).ok()?.remove(&"id".into());
        id(one).is_some_and(|one| id(other) == Some(one))
    };
}

/// A node can restart at a new address, as Kubernetes pods and machines with dynamic IP addresses do.
#[test]
fn node_restarted_at_new_address_is_accepted_immediately() {
    for seed in seeds(10) {
        let mut pool = Pool::new(seed);
        pool.adjust = with_ids;
        pool.form(4);
        pool.kill(1);
        pool.start_as(4, "n1");
        pool.join(4, 0);
        let is_found = |pool: &Pool| {
            pool.nodes().all(|node| {
                let member = node.member("n1");
                member.is_some_and(|member| (member.addr, member.status) == (Pool::addr(4), Status::Alive))
            })
        };
        pool.wait_for(secs(2), "all nodes to learn the new address", is_found);
        // Stale gossip must not restore the node's old address.
        pool.run(secs(60));
        assert!(is_found(&pool) && pool.nodes().all(|node| node.said.namesake.is_none()), "seed {seed}");
    }
}

#[test]
fn name_conflict_stops_no_node_if_yielding_is_disabled() {
    for seed in seeds(10) {
        let mut pool = Pool::new(seed);
        pool.adjust = with_ids;
        pool.form(3);
        pool.start_as(5, "n1");
        pool.join(5, 0);
        pool.wait("the new node to report the conflict", |pool| pool.node(5).said.namesake == Some(Pool::addr(1)));
        pool.run(secs(60));
        assert!(pool.nodes().all(|node| !node.said.name_taken), "seed {seed}");
        for i in 0..3 {
            assert_eq!(pool.node(i).member("n1").map(|member| member.addr), Some(Pool::addr(1)), "seed {seed}");
        }
    }
}
