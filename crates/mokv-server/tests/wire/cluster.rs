//! Tests basic cluster operation without injected faults.

use std::time::Duration;

use mokv_client::KeyRange;

use crate::harness::{PATIENCE, Setup};
use crate::sockets::behind_proxy;

#[test]
fn three_hosts_form_a_cluster_and_followers_read_what_was_written() {
    followers_read_what_was_written(Setup::default());
}

#[test]
fn nodes_use_grpc_where_frames_are_refused() {
    followers_read_what_was_written(Setup { peers: || behind_proxy(false), ..Setup::default() });
}

fn followers_read_what_was_written(setup: Setup) {
    setup.run(|world| async move {
        let leader = world.leader().await;
        for index in 0..3 {
            let client = world.client_of([index]);
            client.set(format!("key-{index}"), format!("value-{index}")).await.expect("set");
            for reader in 0..3 {
                let read =
                    world.client_of([reader]).get(format!("key-{index}")).await.expect("get").expect("the key exists");
                assert_eq!(read.value, format!("value-{index}"), "written through {index}, read from {reader}");
            }
        }
        let mut list = world.client_of([(leader + 1) % 3]).list(KeyRange::all()).await.expect("list");
        let mut keys = Vec::new();
        while let Some(pair) = list.next().await.expect("pair") {
            keys.push(pair.key);
        }
        assert_eq!(keys, ["key-0", "key-1", "key-2"]);
        assert_eq!(world.client().members().await.expect("members").len(), 3);
        world.settle(Duration::from_secs(1)).await;
    });
}

#[test]
fn a_leader_that_has_handed_over_gets_entries_without_a_new_connection() {
    Setup::default().run(|world| async move {
        let old = world.leader().await;
        // The successor then commits with the third node, and its probe of the old leader already says so.
        for follower in world.followers().await {
            world.set_latency(old, follower, Duration::from_millis(20)).await;
        }
        world.node(old).hand_over(PATIENCE).await;
        world.close_port(old);
        world.client_of([world.leader().await]).set("key", "value").await.expect("set");
        world.settle(PATIENCE).await;
    });
}
