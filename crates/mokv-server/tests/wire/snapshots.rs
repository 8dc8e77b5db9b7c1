//! Tests snapshot transfers over the simulated network.

use std::path::Path;
use std::time::Duration;

use futures_util::{StreamExt, future, stream};
use mokv_api::peer::GrpcNetwork;
use mokv_node::NodeOptions;
use mokv_proto::internal::snapshot_chunk::Part;
use mokv_proto::internal::{LogId, SnapshotChunk, SnapshotHeader, Vote};
use mokv_raft::peer::{ConnectionClass, PeerNetwork, RpcTarget};
use tokio::time::sleep;

use crate::harness::{PATIENCE, Setup, World, address, name};
use crate::sockets;

/// A node ID that does not belong to any cluster member.
const STRANGER: u64 = 4711;

fn often(options: &mut NodeOptions) {
    options.snapshot_log_bytes = 256 << 10;
    options.log.segment_bytes = 64 << 10;
}

/// Returns the number of bytes of an incoming snapshot that node `index` has received so far.
fn received(world: &World, index: usize) -> usize {
    let disk = world.disk(index);
    let unfinished = |path: &Path| path.extension().is_some_and(|extension| extension == "tmp");
    let in_snapshots = |path: &Path| path.parent().is_some_and(|dir| dir.ends_with("snapshots"));
    let mut sizes = disk.paths().into_iter().filter(|path| unfinished(path) && in_snapshots(path));
    sizes.next().map_or(0, |path| disk.content(&path).len())
}

async fn fill(world: &World, through: usize) {
    let client = world.client_of([through]);
    for base in (0..3000).step_by(100) {
        let writes = (base..base + 100).map(|number| {
            let client = &client;
            async move { client.set(format!("key-{number:04}"), vec![number as u8; 1000]).await }
        });
        future::try_join_all(writes).await.expect("set");
    }
}

#[test]
fn interrupted_snapshot_transfer_is_retried() {
    // Shrink the TCP buffers to limit each connection on the slow link to a few hundred KiB/s.
    let narrow = |network: &mut turmoil::Builder| {
        network.tcp_capacity(16);
    };
    Setup { options: often, network: narrow, ..Setup::default() }.run(|world| async move {
        let leader = world.leader().await;
        let away = world.followers().await[0];
        world.crash(away).await;
        // Ask the leader, because an entry may have reached the follower just before the crash.
        let last = world.status(leader).last_log_index;
        fill(&world, leader).await;
        let purged = || world.node(leader).raft().progress().purged > last;
        world.until("only a snapshot helps", PATIENCE, purged).await;
        let leader = world.leader().await;

        world.set_latency(leader, away, Duration::from_millis(60)).await;
        world.start(away).await;
        for part in [100 << 10, 500 << 10] {
            world.until("a part of the snapshot has come", PATIENCE, || received(&world, away) > part).await;
            assert_eq!(world.status(away).snapshot_index, 0, "the snapshot transfer finished too early");
            // Cut both links. Otherwise the third node would take over, and send its own snapshot.
            let others = || (0..3).filter(|index| *index != away);
            others().for_each(|other| turmoil::partition(name(other), name(away)));
            sleep(Duration::from_millis(world.random(200..8000))).await;
            others().for_each(|other| turmoil::repair(name(other), name(away)));
        }
        world.settle(Duration::from_secs(60)).await;
        let status = world.status(away);
        assert!(status.snapshot_index > last, "the follower caught up without a snapshot");
        assert_eq!(status.keys, 3000);
    });
}

#[test]
fn redundant_snapshot_is_acknowledged_without_reading_it() {
    Setup::default().run(|world| async move {
        let leader = world.leader().await;
        let follower = world.followers().await[0];
        world.client().set("key", "value").await.expect("set");
        world.settle(PATIENCE).await;
        let status = world.status(follower);
        let leader_id = world.status(leader).node_id;
        let peers = GrpcNetwork::over(sockets::Connector);
        let target = RpcTarget { node_id: Some(status.node_id), rpc_addr: address(follower) };
        let peer = peers.peer(&world.impostor(STRANGER), &target, ConnectionClass::Snapshot);
        let vote = Vote { term: status.term, node_id: leader_id, committed: true };
        // Send only the snapshot header, without any data.
        let snapshot = |index| {
            let last_log_id = Some(LogId { term: status.term, index });
            let header = SnapshotHeader { vote: Some(vote), last_log_id, size: 1000, ..SnapshotHeader::default() };
            peer.snapshot(stream::iter([SnapshotChunk { part: Some(Part::Header(header)) }]).boxed())
        };
        let taken = snapshot(status.last_log_index).await.expect("taken");
        assert_eq!(taken.vote, Some(vote));
        snapshot(status.last_log_index + 1).await.expect_err("it ended too early");
        assert_eq!(world.status(follower).snapshot_index, status.snapshot_index);
    });
}
