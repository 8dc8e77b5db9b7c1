//! Tests that RPCs respect their deadlines.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use mokv_api::peer::GrpcNetwork;
use mokv_client::{Client, Error, KeyRange};
use mokv_proto::internal;
use mokv_raft::replication::network::{MemberClient, Network, NetworkOptions};
use mokv_raft::types::{MemberInfo, Vote, vote_from_proto};
use mokv_raft::{LeaseOptions, TermState};
use openraft::errors::RPCError;
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult, VoteRequest};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::harness::{APPEND_TIMEOUT, CLIENTS, Setup, World, address, name};
use crate::sockets;

/// Tolerance for timing assertions. A timer may fire up to two simulation ticks late.
const STEPS: Duration = Duration::from_millis(2);

/// Upper bound on the round-trip time of the simulated network.
const ROUND_TRIP: Duration = Duration::from_millis(15);

/// Node ID of a fake leader that is not a member of the cluster.
const STRANGER: u64 = 4711;

fn vote(term: u64, committed: bool) -> Vote {
    vote_from_proto(&internal::Vote { term, node_id: STRANGER, committed })
}

/// Returns a Raft RPC client for node `index`. The client poses as a cluster member and uses its own connections.
async fn member(world: &World, index: usize) -> MemberClient {
    network(world, index).new_client(world.node(index).node_id(), &MemberInfo::new(name(index), address(index))).await
}

fn network(world: &World, index: usize) -> Network {
    let options = NetworkOptions { append_timeout: APPEND_TIMEOUT, snapshot_idle_timeout: Duration::from_secs(60) };
    let peers = Arc::new(GrpcNetwork::over(sockets::Connector));
    let node = world.node(index);
    let (caller, snapshots) = (world.impostor(STRANGER), node.snapshots().clone());
    let term_state = TermState::new(STRANGER, 0, LeaseOptions::default(), Duration::ZERO);
    Network::new(caller, peers, snapshots, node.store().clone(), options, Arc::default(), term_state)
}

#[track_caller]
fn assert_took(began: Instant, expected: Duration) {
    let took = began.elapsed();
    assert!(expected <= took && took <= expected + STEPS, "took {took:?}, not {expected:?}");
}

#[test]
fn rpc_to_unresponsive_member_times_out() {
    Setup { nodes: 1, ..Setup::default() }.run(|world| async move {
        let question = || VoteRequest::new(vote(0, false), None);
        let (mut connected, mut unconnected) = (member(&world, 0).await, member(&world, 0).await);
        let options = [500, 1000, 1300].map(|millis| RPCOption::new(Duration::from_millis(millis)));
        connected.vote(question(), options[0].clone()).await.expect("an answer");
        turmoil::hold(CLIENTS, name(0));
        for option in options {
            let began = Instant::now();
            let error = connected.pre_vote(question(), option.clone()).await.expect_err("held");
            assert!(matches!(error, RPCError::Timeout(_)), "{error}");
            assert_took(began, option.soft_ttl());
            // A client that is not yet connected may fail earlier, when its connection attempt times out.
            let began = Instant::now();
            unconnected.pre_vote(question(), option.clone()).await.expect_err("held");
            assert!(began.elapsed() <= option.soft_ttl() + STEPS, "took {:?}", began.elapsed());
        }
        turmoil::release(CLIENTS, name(0));
        for client in [&mut connected, &mut unconnected] {
            client.vote(question(), RPCOption::new(Duration::from_secs(3))).await.expect("an answer");
        }
    });
}

#[test]
fn a_lost_heartbeat_fails_after_three_intervals() {
    Setup { nodes: 1, ..Setup::default() }.run(|world| async move {
        let info = MemberInfo::new(name(0), address(0));
        let mut client = network(&world, 0).new_heartbeat_client(world.node(0).node_id(), &info).await;
        let heartbeat = || AppendEntriesRequest {
            vote: vote(0, true),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        client.vote(VoteRequest::new(vote(0, false), None), RPCOption::new(APPEND_TIMEOUT)).await.expect("connected");
        turmoil::hold(CLIENTS, name(0));
        let (began, interval) = (Instant::now(), Duration::from_millis(100));
        let error = client.append_entries(heartbeat(), RPCOption::new(interval)).await.expect_err("held");
        assert!(matches!(error, RPCError::Timeout(_)), "{error}");
        assert_took(began, 3 * interval);
        turmoil::release(CLIENTS, name(0));
    });
}

#[test]
fn a_stream_of_appends_fails_when_its_oldest_request_is_too_old() {
    Setup { nodes: 2, form: false, ..Setup::default() }.run(|world| async move {
        // Use an isolated learner as the target, because it never starts an election that would disturb the test.
        world.join_as(1, true).await;
        turmoil::partition(name(0), name(1));
        let mut client = member(&world, 1).await;
        let (send, requests) = mpsc::channel(8);
        let requests =
            futures_util::stream::unfold(
                requests,
                |mut requests| async move { Some((requests.recv().await?, requests)) },
            );
        let ask = async || {
            let (vote, entries) = (vote(1000, true), Vec::new());
            let request = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
            send.send(request).await.expect("the stream is read");
        };
        ask().await;
        let option = RPCOption::new(Duration::from_millis(150));
        let mut answers = client.stream_append(requests.boxed(), option).await.expect("a stream");
        let taken = |answer: Option<Result<AppendResult<_>, RPCError<_>>>| {
            assert!(matches!(answer, Some(Ok(Ok(_)))), "{answer:?}");
        };
        taken(answers.next().await);

        // A stream with no pending requests must not time out.
        assert!(timeout(3 * APPEND_TIMEOUT, answers.next()).await.is_err());
        // A response within the append timeout must succeed, even if it exceeds openraft's own RPC timeout.
        turmoil::hold(CLIENTS, name(1));
        ask().await;
        assert!(timeout(APPEND_TIMEOUT * 3 / 4, answers.next()).await.is_err());
        turmoil::release(CLIENTS, name(1));
        taken(answers.next().await);

        turmoil::hold(CLIENTS, name(1));
        let oldest = Instant::now();
        ask().await;
        assert!(timeout(APPEND_TIMEOUT / 2, answers.next()).await.is_err());
        ask().await;
        let failed = answers.next().await;
        assert!(matches!(failed, Some(Err(RPCError::Timeout(_)))), "{failed:?}");
        assert_took(oldest, APPEND_TIMEOUT);
        assert!(answers.next().await.is_none());
    });
}

#[test]
fn server_responds_before_client_deadline() {
    // With the long wait, the nodes do not notice within this test that they are cut off.
    Setup { options: |options| options.raft.suspect_after = None, ..Setup::default() }.run(|world| async move {
        let leader = world.leader().await;
        let follower = (leader + 1) % 3;
        let clients = [leader, follower].map(|index| world.client_of([index]).with_timeout(Duration::from_secs(1)));
        for client in &clients {
            client.set("key", "old").await.expect("set");
        }
        (0..3).filter(|index| *index != leader).for_each(|index| turmoil::hold(name(leader), name(index)));
        // The server reserves 10% of the timeout for sending its response. The client also sends a slightly shorter
        // timeout than it has (see `time_on_server`).
        let answered = Duration::from_millis(1000).mul_f64(0.9 * 31.0 / 32.0)..Duration::from_millis(900) + ROUND_TRIP;
        for client in clients {
            let began = Instant::now();
            let written = client.set("key", "new").into_future();
            let read = client.get("key").into_future();
            let (written, read) = tokio::join!(written, read);
            let took = began.elapsed();
            assert!(answered.contains(&took), "took {took:?}");
            assert!(matches!(&written, Err(Error::OutcomeUnknown(why)) if why.contains("committed")), "{written:?}");
            assert!(matches!(&read, Err(Error::Unavailable(why)) if !why.contains("no response before")), "{read:?}");
        }
    });
}

async fn assert_in_time<T>(limit: Duration, call: impl IntoFuture<Output = Result<T, Error>>) {
    let began = Instant::now();
    let result = call.into_future().await;
    let took = began.elapsed();
    assert!(took <= limit + STEPS, "took {took:?}, longer than {limit:?}; answered: {}", result.is_ok());
}

/// Asserts that each kind of client request returns within `limit`.
async fn assert_calls_in_time(client: Client, limit: Duration) {
    let client = client.with_timeout(limit);
    let session = client.causal_session();
    assert_in_time(limit, client.get("key")).await;
    assert_in_time(limit, client.get("key").local()).await;
    assert_in_time(limit, client.set("key", "value")).await;
    assert_in_time(limit, client.delete("key")).await;
    assert_in_time(limit, client.list(KeyRange::all())).await;
    assert_in_time(limit, client.status()).await;
    assert_in_time(limit, client.add_member(&address(0), false)).await;
    let (first, second) = (session.set("key", "value"), session.delete("key"));
    tokio::join!(assert_in_time(limit, first), assert_in_time(limit, second));
}

#[test]
fn no_call_of_a_client_outlives_its_deadline() {
    Setup::default().run(|world| async move {
        let connected = world.client();
        connected.set("key", "value").await.expect("set");
        (0..3).for_each(|index| turmoil::hold(CLIENTS, name(index)));
        for limit in [Duration::from_millis(700), Duration::from_secs(5)] {
            assert_calls_in_time(connected.clone(), limit).await;
            assert_calls_in_time(world.client(), limit).await;
        }
        (0..3).for_each(|index| turmoil::release(CLIENTS, name(index)));
        assert_calls_in_time(connected, Duration::from_millis(700)).await;
    });
}

#[test]
fn opening_a_session_is_part_of_its_first_write() {
    let far = |network: &mut turmoil::Builder| {
        network.min_message_latency(Duration::from_millis(250)).max_message_latency(Duration::from_millis(250));
    };
    Setup { nodes: 1, network: far, ..Setup::default() }.run(|world| async move {
        // This timeout is long enough to open the session or to write, but not to do both.
        let limit = Duration::from_millis(1000);
        let session = world.client().with_timeout(limit).causal_session();
        let (first, second) = (session.set("a", "value"), session.set("b", "value"));
        tokio::join!(assert_in_time(limit, first), assert_in_time(limit, second));
        session.set("a", "value").await.expect("the session is open now");
    });
}
