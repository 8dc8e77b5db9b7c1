//! Tests for network partitions and for slow or congested links.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future, stream};
use mokv_api::peer::GrpcNetwork;
use mokv_proto::internal::{self, SnapshotChunk, snapshot_chunk::Part};
use mokv_raft::peer::{ConnectionClass, PeerNetwork, RpcTarget};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::harness::{CLIENTS, Setup, World, address, name};
use crate::sockets;

/// Maximum time to detect a dead connection: a 2 s keep-alive interval, a 3 s ping timeout and 1 s of slack.
const BREAK_MAX: Duration = Duration::from_secs(6);

/// Minimum time before a silent connection may be closed, equal to the keep-alive ping timeout.
const BREAK_MIN: Duration = Duration::from_secs(3);

/// Opens an idle stream of the given connection class and waits until it fails.
async fn open_stream(network: &GrpcNetwork, world: &World, class: ConnectionClass) -> Result<(), Status> {
    let node_id = Some(world.node(0).node_id());
    let peer = network.peer(&world.impostor(4711), &RpcTarget { node_id, rpc_addr: address(0) }, class);
    match class {
        ConnectionClass::Log | ConnectionClass::Heartbeat | ConnectionClass::Confirm | ConnectionClass::Echo => {
            let mut answers = peer.append(stream::pending().boxed()).await?;
            while let Some(answer) = answers.next().await {
                answer?;
            }
        }
        ConnectionClass::Forward => {
            let mut answers = peer.forward(stream::pending().boxed()).await?;
            while let Some(answer) = answers.next().await {
                answer?;
            }
        }
        ConnectionClass::Snapshot => {
            let header = internal::SnapshotHeader { size: 1, ..Default::default() };
            let chunk = SnapshotChunk { part: Some(Part::Header(header)) };
            peer.snapshot(stream::once(future::ready(chunk)).chain(stream::pending()).boxed()).await?;
        }
    }
    Ok(())
}

#[test]
fn keep_alive_detects_partition_on_every_connection_class() {
    Setup { nodes: 1, ..Setup::default() }.run(|world| async move {
        let network = GrpcNetwork::over(sockets::Connector);
        let classes = [
            ConnectionClass::Log,
            ConnectionClass::Heartbeat,
            ConnectionClass::Confirm,
            ConnectionClass::Snapshot,
            ConnectionClass::Forward,
            ConnectionClass::Echo,
        ];
        for _ in 0..2 {
            let began = Instant::now();
            let cut_at = began + Duration::from_millis(2500 + world.random(0..2000));
            let streams = classes.map(|class| {
                let (network, world) = (&network, &world);
                async move {
                    let mut stream = open_stream(network, world, class).boxed_local();
                    let until_cut = tokio::time::timeout_at(cut_at, &mut stream).await;
                    assert!(until_cut.is_err(), "{class:?} ended by itself: {until_cut:?}");
                    turmoil::partition(CLIENTS, name(0));
                    let broken = timeout(BREAK_MAX, stream).await;
                    let took = cut_at.elapsed();
                    let status =
                        broken.unwrap_or_else(|_| panic!("{class:?} hangs after {took:?}")).expect_err("broken");
                    assert!(took > BREAK_MIN, "{class:?} was given up after {took:?}: {status}");
                }
            });
            future::join_all(streams).await;
            turmoil::repair(CLIENTS, name(0));
        }
    });
}

#[test]
fn a_follower_that_was_cut_off_catches_up_without_a_restart() {
    Setup::default().run(|world| async move {
        let leader = world.leader().await;
        let (term, changes) = (world.status(leader).term, world.status(leader).leader_changes);
        let followers = world.followers().await;
        let client = world.client_of([leader]);
        for (round, seconds) in [1, 4, 12].into_iter().enumerate() {
            let cut_off = followers[round % followers.len()];
            // Read through the follower to open its forwarding stream, in addition to the log and heartbeat streams.
            world.client_of([cut_off]).get("key").await.expect("a read");
            (0..3).filter(|other| *other != cut_off).for_each(|other| turmoil::partition(name(cut_off), name(other)));
            let mended = Instant::now() + Duration::from_millis(seconds * 1000 + world.random(0..1000));
            let mut written = 0;
            while Instant::now() < mended {
                client.set(format!("key-{}", written % 50), format!("{round}-{written}")).await.expect("set");
                written += 1;
            }
            let missed = world.status(leader).applied_index - world.status(cut_off).applied_index;
            assert!(missed as usize > written / 2, "it was cut off, but lacks only {missed} entries");
            (0..3).filter(|other| *other != cut_off).for_each(|other| turmoil::repair(name(cut_off), name(other)));
            world.settle(BREAK_MAX).await;
            let read =
                world.client_of([cut_off]).with_timeout(BREAK_MAX).get("key-0").await.expect("a read through it");
            assert!(read.expect("the key exists").value.starts_with(format!("{round}-").as_bytes()));
        }
        // Pre-vote must prevent the partitioned follower from disrupting the leader or raising the term.
        let status = world.status(leader);
        assert_eq!((status.state, status.term, status.leader_changes), ("leader", term, changes));
    });
}

/// One-way latency of the slow link. The round trip must stay below the 150 ms heartbeat timeout.
const ONE_WAY: Duration = Duration::from_millis(50);

#[test]
fn large_values_on_a_slow_link_do_not_hold_up_heartbeats() {
    // Shrink the TCP buffers to limit each connection on the slow link to a few MB/s.
    let narrow = |network: &mut turmoil::Builder| {
        network.tcp_capacity(2);
    };
    Setup { network: narrow, peers: || sockets::behind_proxy(true), ..Setup::default() }.run(|world| async move {
        let leader = world.leader().await;
        let slow = world.followers().await[0];
        let term = world.status(leader).term;
        world.set_latency(leader, slow, ONE_WAY).await;
        let client = world.client_of([leader]);
        let value = Bytes::from(vec![7; 500 << 10]);
        let keys: Vec<String> = (0..40).map(|number| format!("large-{number}")).collect();
        let began = Instant::now();
        future::try_join_all(keys.iter().map(|key| client.set(key.as_str(), value.clone()).into_future()))
            .await
            .expect("set");
        // Allow twice the expected gap between heartbeat responses, which is one interval plus one round trip.
        let heard_max = 2 * (2 * ONE_WAY + world.node(leader).options().raft.heartbeat_interval);
        let slow_id = world.status(slow).node_id;
        let mut heard = BTreeMap::<Duration, u32>::new();
        while world.status(slow).applied_index < world.status(leader).applied_index {
            assert!(began.elapsed() < Duration::from_secs(60), "the values don't get through");
            let members = world.node(leader).membership().members();
            let member = members.iter().find(|member| member.node_id == slow_id).expect("a member");
            *heard.entry(Duration::from_millis(member.last_heard_ms.expect("heard of"))).or_default() += 1;
            sleep(Duration::from_millis(20)).await;
        }
        let took = began.elapsed();
        assert!(took > Duration::from_secs(3), "{took:?} is too short to have held up anything");
        let longest = *heard.keys().last().expect("looked at least once");
        assert!(longest < heard_max, "the slow follower was not heard of for {longest:?}");
        let status = world.status(leader);
        assert_eq!((status.state, status.term), ("leader", term));
        world.settle(Duration::from_secs(5)).await;
    });
}
