//! Tests resuming a watch from a revision that the nodes have compacted.

use mokv_sim::plan::Plan;
use mokv_store::KeyRange;

use crate::scenario::{SEEDS, all_ready, client_at, each_seed, ensure, set, three, until};

#[test]
fn s34_watch_on_unchanged_keys_resumes_after_a_full_restart() {
    let plan = |seed| Plan { snapshot_log_bytes: 32 << 10, segment_bytes: 64 << 10, ..three(seed) };
    each_seed(SEEDS, plan, |world| async move {
        let cluster = &world.cluster;
        set(&mut client_at(&world, 0, 100), "quiet").await?;
        let seen = cluster.running(0).map_or(0, |running| running.node.store().revision());
        let load = world.load();
        let has_dropped = |host| cluster.running(host).is_some_and(|at| at.node.raft().progress().purged > 0);
        until(&world, "every node drops its log behind a snapshot", || (0..3).all(has_dropped)).await?;
        load.stop().await;
        // Kill the nodes, because a clean stop would keep the history.
        for host in 0..3 {
            cluster.kill(host);
        }
        for host in 0..3 {
            cluster.start(host);
        }
        all_ready(&world).await?;
        for (host, running) in cluster.all_running() {
            let (store, watches) = (running.node.store(), running.node.watches());
            let oldest = store.history().oldest;
            ensure(oldest > seen, format_args!("node {host} remembers everything"))?;
            let went_on = watches.go_on(&KeyRange::key("quiet"), seen).await;
            ensure(went_on == Ok(oldest), format_args!("node {host}: {went_on:?}"))?;
            let went_on = watches.go_on(&KeyRange::all(), seen).await;
            ensure(went_on.is_err(), format_args!("node {host} has forgotten changes: {went_on:?}"))?;
        }
        Ok(())
    });
}
