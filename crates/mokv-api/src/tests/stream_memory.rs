//! Tests that pipelines and keep-alive streams take little more memory once the node's account is used up.

use std::future::{pending, ready};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use http_body_util::Full;
use mokv_node::Limits;
use mokv_node::account::{CALL_BYTES, Part, PartStats};
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as OperationResult;
use mokv_proto::api::{self, PipelineOperation, PipelineRequest};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::{Code, Status};

use super::{Running, Setup, get, of};
use crate::call::incoming::{Incoming, PREFIX_BYTES};
use crate::call::shape::Shape;
use crate::kv::lease::keep_alives;

const ACCOUNT_BYTES: usize = 16 << 20;

async fn small_node() -> Running {
    Running::start(Setup { account_bytes: ACCOUNT_BYTES, ..Setup::default() }).await
}

fn requests(server: &Running) -> PartStats {
    server.node.account().stats()[Part::Requests as usize]
}

fn large_transaction() -> PipelineOperation {
    let then = vec![api::TxnOp { op: Some(api::txn_op::Op::Get(get("k"))) }; 128];
    of(Operation::Txn(api::TxnRequest { then, ..api::TxnRequest::default() }))
}

#[tokio::test]
async fn many_pipelines_stay_within_the_account_and_all_finish() {
    for (connections, streams_each) in [(1, 300), (100, 3)] {
        let server = small_node().await;
        // The reads wait for the first write. The empty operation is answered at once, which shows that a stream runs.
        let mut operations = vec![of(Operation::Get(api::GetRequest { min_revision: 1, ..get("k") })); 50];
        operations[0] = PipelineOperation::default();
        let (request, mut streams) = (PipelineRequest { operations }, Vec::new());
        for _ in 0..connections {
            let mut kv = server.kv().await;
            for _ in 0..streams_each {
                let mut answers = kv.pipeline(stream::iter([request.clone()])).await.expect("a stream").into_inner();
                answers.message().await.expect("the first result");
                assert!(requests(&server).used < ACCOUNT_BYTES / 3, "{:?}", requests(&server));
                streams.push(answers);
            }
        }
        server.fill([("k", "v")]).await;
        let results = stream::select_all(streams).flat_map(|answer| stream::iter(answer.expect("results").results));
        let reads = results.filter(|one| ready(matches!(one.result, Some(OperationResult::Get(_)))));
        assert_eq!(reads.count().await, 300 * 49);
    }
}

#[tokio::test]
async fn long_message_of_large_transactions_finishes_while_another_client_overdraws() {
    let server = Running::start(Setup { account_bytes: 8 * ACCOUNT_BYTES, ..Setup::default() }).await;
    let _other = server.node.account().open(None).charge(Part::Requests, 8 * ACCOUNT_BYTES);
    let request = PipelineRequest { operations: vec![large_transaction(); 200] };
    let answers = server.kv().await.pipeline(stream::iter([request])).await.expect("a stream").into_inner();
    let results = answers.flat_map(|answer| stream::iter(answer.expect("results").results));
    let done = results.filter(|one| ready(matches!(one.result, Some(OperationResult::Txn(_)))));
    assert_eq!(done.count().await, 200);
}

#[tokio::test]
async fn large_pipelined_transaction_waits_for_memory_but_a_read_does_not() {
    let server = small_node().await;
    server.fill([("k", "v")]).await;
    let others: Vec<_> = (0..50).map(|_| server.node.account().open(None).charge(Part::Requests, 100 << 10)).collect();
    let request = PipelineRequest { operations: vec![of(Operation::Get(get("k"))), large_transaction()] };
    let answers = server.kv().await.pipeline(stream::iter([request])).await.expect("a stream").into_inner();
    let mut results = answers.flat_map(|answer| stream::iter(answer.expect("results").results));

    assert!(matches!(results.next().await.expect("the read").result, Some(OperationResult::Get(_))));
    server.until("the transaction waits", |server| requests(server).waiting == 1).await;
    drop(others);
    assert!(matches!(results.next().await.expect("the transaction").result, Some(OperationResult::Txn(_))));
}

#[tokio::test]
async fn keep_alive_stream_stops_reading_at_its_first_refusal() {
    let server = small_node().await;
    let gate = server.gate();
    let _all = gate.budget().connection().charge(Part::Calls, ACCOUNT_BYTES);
    let (count, read) = watch::channel(0);
    let requests = stream::repeat(Ok(())).inspect(move |_| count.send_modify(|read| *read += 1));
    let (_stop, stopping) = watch::channel(false);
    let mut answers = keep_alives(gate, requests.boxed(), async |_, _, ()| Ok(()), stopping);
    assert_eq!(answers.next().await.expect("an answer").expect_err("refused").code(), Code::Unavailable);
    assert!(*read.borrow() <= 2, "{} requests were read", *read.borrow());
}

#[tokio::test]
async fn further_messages_of_a_frame_are_charged_until_they_are_read() {
    let server = small_node().await;
    let budget = server.gate().budget().clone();
    let empty_messages = Body::new(Full::new(Bytes::from(vec![0; 1000 * PREFIX_BYTES])));
    let shape = Shape::of_request("/api.KV/KeepLeaseAlive").expect("a method");
    let incoming = Incoming::new(empty_messages, budget.clone(), shape, Limits::default(), false);
    let mut requests = incoming.all::<api::KeepLeaseAliveRequest>();
    requests.next().await.expect("a request").expect("valid");
    assert_eq!(budget.connection().held(Part::Calls), 999 * PREFIX_BYTES);
    assert_eq!(requests.by_ref().take(999).count().await, 999);
    assert_eq!(budget.connection().held(Part::Calls), 0);
}

#[tokio::test]
async fn busy_keep_alive_streams_wait_for_memory_and_are_not_refused() {
    let server = small_node().await;
    let (_stop, stopping) = watch::channel(false);
    let ((commit, committed), (count, started)) = (watch::channel(false), watch::channel(0));
    let keep_alive = move |_, _, number: u32| {
        let mut committed = committed.clone();
        count.send_modify(|started| *started += 1);
        async move { Ok(committed.wait_for(|committed| *committed).await.map(|_| number).expect("a sender")) }
    };
    let open =
        |_| keep_alives(server.gate(), stream::iter(0..500).map(Ok).boxed(), keep_alive.clone(), stopping.clone());
    let mut streams: Vec<_> = (0..8).map(open).collect();
    for answers in &mut streams {
        assert!(answers.next().now_or_never().is_none(), "a stream was refused");
    }
    let started = *started.borrow();
    assert!((256..700).contains(&started), "{started} keep-alives are in flight");

    commit.send_replace(true);
    for answers in streams {
        let numbers: Vec<_> = answers.try_collect().await.expect("no refusal");
        assert_eq!(numbers, Vec::from_iter(0..500));
    }
}

#[tokio::test]
async fn busy_keep_alive_streams_leave_room_for_other_calls_of_their_connection() {
    let server = small_node().await;
    let (gate, (_stop, stopping)) = (server.gate(), watch::channel(false));
    let unanswered = |_, _, ()| pending::<Result<(), Status>>();
    let open = |_| keep_alives(gate.renewed(), stream::repeat(Ok(())).boxed(), unanswered, stopping.clone());
    let mut streams: Vec<_> = (0..8).map(open).collect();
    for answers in &mut streams {
        assert!(answers.next().now_or_never().is_none(), "a stream was refused");
    }
    assert!(gate.budget().keep_briefly(50 * CALL_BYTES).is_ok());
}
