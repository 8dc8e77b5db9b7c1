//! Tests that maximum-size key-value pairs can be stored, replicated and read. The tests use plain gRPC clients with
//! the default 4 MiB response limit.

use futures_util::StreamExt;
use mokv_node::{Limits, NodeOptions};
use mokv_proto::api::{
    ListRequest, PipelineOperation, PipelineRequest, SetRequest, TxnOp, TxnRequest, WatchRequest, pipeline_operation,
    pipeline_result, txn_op, txn_result,
};
use tonic::{Code, Status};

use crate::harness::{Cluster, eventually};

/// Lowers the size thresholds so that every large value triggers a snapshot and a new log segment.
fn tiny(options: &mut NodeOptions) {
    options.snapshot_log_bytes = 1 << 20;
    options.log.segment_bytes = 1 << 20;
}

fn key() -> String {
    "k".repeat(Limits::default().key_bytes_max)
}

/// Returns the largest value that can be stored under a maximum-length key.
fn value(fill: u8) -> Vec<u8> {
    vec![fill; Limits::default().pair_bytes_max() - key().len()]
}

fn set(fill: u8) -> SetRequest {
    SetRequest { key: key(), value: value(fill).into(), return_previous: true, ..SetRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_pair_is_stored_replicated_and_read() {
    let mut cluster = Cluster::start_with(3, tiny).await;
    let follower = cluster.follower().await;
    let mut kv = cluster.nodes[follower].kv();

    let watch = WatchRequest { key: key(), previous: true, ..WatchRequest::default() };
    let mut changes = kv.watch(watch).await.expect("watch").into_inner();
    changes.message().await.expect("begun").expect("first");
    // Write through a follower, so that both the new value and the previous value travel between nodes.
    assert_eq!(kv.set(set(b'1')).await.expect("set").into_inner().previous, None);
    let previous = kv.set(set(b'2')).await.expect("set").into_inner().previous.expect("a value");
    assert_eq!(previous.value, value(b'1'));
    for (fill, omitted) in [(b'1', false), (b'2', true)] {
        let events = changes.message().await.expect("a change").expect("one").events;
        let [event] = &events[..] else { panic!("{} events", events.len()) };
        assert_eq!(event.pair.as_ref().expect("a pair").value, value(fill));
        // The event omits the previous value if both values together would exceed the client's message size limit.
        assert_eq!(event.previous_value_omitted, omitted);
    }

    let mut too_large = set(b'3');
    too_large.value = [&too_large.value[..], b"3"].concat().into();
    let refused = kv.set(too_large).await.expect_err("one byte too many");
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");

    for node in &cluster.nodes {
        assert_eq!(node.get(&key()).await.expect("get").value, value(b'2'));
        let pairs = node.list(ListRequest::default()).await.expect("list");
        assert_eq!(pairs.iter().map(|pair| pair.value.len()).collect::<Vec<_>>(), [value(0).len()]);
    }

    // Check that a new node receives the pair in a snapshot, and that restarted nodes recover it from disk.
    eventually("a snapshot", || async {
        let status = cluster.nodes[cluster.leader().await].status().await?;
        if status.snapshot_index > 5 { Ok(()) } else { Err(Status::unavailable("no snapshot yet")) }
    })
    .await;
    let new = cluster.add_node().await;
    cluster.join(new, false).await;
    for index in 0..3 {
        cluster.stop_node(index).await;
        cluster.start_node(index).await;
        cluster.wait_until_serving().await;
    }
    cluster.assert_equal_states().await;
    assert_eq!(cluster.nodes[new].get(&key()).await.expect("get").value, value(b'2'));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_stay_within_client_size_limit() {
    let cluster = Cluster::start(1).await;
    let mut kv = cluster.nodes[0].kv();
    kv.set(SetRequest { key: "a".into(), value: vec![0; (1 << 20) - 1000].into(), ..SetRequest::default() })
        .await
        .expect("set");
    kv.set(set(b'1')).await.expect("set");

    // The first value fits just within the transaction's response size limit, so only the second value is omitted.
    let get = |key: String| {
        let get = mokv_proto::api::GetRequest { key, ..Default::default() };
        TxnOp { op: Some(txn_op::Op::Get(get)) }
    };
    let txn = TxnRequest { then: vec![get("a".into()), get(key())], ..TxnRequest::default() };
    let answer = kv.txn(txn).await.expect("txn").into_inner();
    let lengths = answer.results.into_iter().map(|result| match result.result {
        Some(txn_result::Result::Get(get)) => {
            let pair = get.pair.expect("a pair");
            assert_eq!(pair.value_omitted, pair.value.is_empty());
            pair.value.len()
        }
        other => panic!("{other:?}"),
    });
    assert_eq!((lengths.collect::<Vec<_>>(), answer.truncated), (vec![(1 << 20) - 1000, 0], true));

    let mut pairs = kv
        .watch(WatchRequest { list_first: true, ..WatchRequest::default() })
        .await
        .expect("watch")
        .into_inner()
        .map(|answer| answer.expect("small enough"));
    let mut lengths = Vec::new();
    while lengths.len() < 2 {
        lengths.extend(pairs.next().await.expect("more").pairs.into_iter().map(|pair| pair.value.len()));
    }
    assert_eq!(lengths, [(1 << 20) - 1000, value(0).len()]);

    let operations = ["none".to_owned(), key(), "none".to_owned(), key()].into_iter().zip(1..);
    let operations = operations.map(|(key, number)| {
        let get = mokv_proto::api::GetRequest { key, ..Default::default() };
        let operation = Some(pipeline_operation::Operation::Get(get));
        PipelineOperation { number, operation, ..PipelineOperation::default() }
    });
    let request = PipelineRequest { operations: operations.collect() };
    let answers = kv.pipeline(futures_util::stream::iter([request])).await.expect("pipeline").into_inner();
    let results: Vec<_> =
        answers.flat_map(|answer| futures_util::stream::iter(answer.expect("small enough").results)).collect().await;
    let found = |result: &mokv_proto::api::PipelineResult| match &result.result {
        Some(pipeline_result::Result::Get(found)) => found.value.len(),
        _ => 0,
    };
    assert_eq!(results.iter().map(found).sum::<usize>(), 2 * value(0).len());
    assert_eq!(results.len(), 4);
}
