//! Tests that expensive requests stay within the node's account, and that other clients are still served.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use mokv_node::account::Part;
use mokv_proto::api;
use mokv_proto::cluster::SetPrefixRequest;
use mokv_proto::cluster::cluster_client::ClusterClient;
use mokv_proto::etcd::etcdserverpb::compare::CompareResult;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient as EtcdClient;
use mokv_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, request_op, response_op,
};
use mokv_proto::etcd::v3lockpb::LockRequest;
use mokv_proto::etcd::v3lockpb::lock_client::LockClient;
use mokv_store::access::Principal;
use mokv_store::command::{self, Group};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use super::{Running, Setup, get, reason, set};

const ACCOUNT_BYTES: usize = 16 << 20;

/// Starts a node with a small account and `keys` keys under `k/`, whose values have `value_bytes`.
async fn filled(keys: usize, value_bytes: usize) -> Running {
    filled_with(Setup::default(), keys, value_bytes).await
}

async fn filled_with(setup: Setup, keys: usize, value_bytes: usize) -> Running {
    let server = Running::start(Setup { account_bytes: ACCOUNT_BYTES, ..setup }).await;
    // The keys are written in descending order, so sorting them by revision reverses them.
    let sets: Vec<_> = (0..keys).rev().map(|n| command::set(format!("k/{n:06}"), vec![b'v'; value_bytes])).collect();
    for sets in sets.chunks(((1 << 20) / value_bytes).clamp(1, 5000)) {
        server.node.propose(Group::new(sets)).await.expect("written");
    }
    server
}

impl Running {
    async fn etcd(&self) -> EtcdClient<Channel> {
        EtcdClient::new(self.channel().await).max_decoding_message_size(usize::MAX)
    }

    pub(super) async fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let polling = async {
            while !holds(self) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(60), polling).await.unwrap_or_else(|_| panic!("{what}: {:?}", self.node.account()));
    }

    async fn owes_nothing(&self) {
        self.until("all memory is released", |server| server.node.account().stats().iter().all(|part| part.used == 0))
            .await;
    }

    /// Sends an HTTP/1.0 request, whose response is not chunked. Returns the status code and the body.
    async fn post(&self, path: &str, body: &str) -> (u16, String) {
        let mut connection = TcpStream::connect(self.address).await.expect("connect");
        let length = body.len();
        let head = format!(
            "POST {path} HTTP/1.0\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {length}"
        );
        connection.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.expect("write");
        let mut answer = String::new();
        connection.read_to_string(&mut answer).await.expect("read");
        (answer[9..12].parse().expect("a status"), answer.split_once("\r\n\r\n").expect("a body").1.to_owned())
    }
}

fn all() -> RangeRequest {
    RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() }
}

#[tokio::test]
async fn range_larger_than_the_account_is_sent_in_pieces() {
    let server = filled(3000, 8000).await;
    let range = server.etcd().await.range(all()).await.expect("a range").into_inner();
    assert_eq!((range.kvs.len(), range.count, range.more), (3000, 3000, false));
    assert!(range.header.is_some() && range.kvs.is_sorted_by(|a, b| a.key < b.key));

    let (status, json) = server.post("/v3/kv/range", r#"{"key":"ay8=","range_end":"azA=","limit":2999}"#).await;
    let json: Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!((status, json["kvs"].as_array().map(Vec::len)), (200, Some(2999)));
    assert_eq!((&json["count"], &json["more"]), (&"3000".into(), &true.into()));

    let mut gzip =
        server.etcd().await.send_compressed(CompressionEncoding::Gzip).accept_compressed(CompressionEncoding::Gzip);
    for limit in [500, 3000] {
        let compressed = gzip.range(RangeRequest { limit, ..all() }).await.expect("a range").into_inner();
        assert_eq!(compressed.kvs, range.kvs[..limit as usize]);
    }
    server.owes_nothing().await;
}

fn read(range: RangeRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestRange(range)) }
}

/// Returns the ranges of a transaction's response in order, without their headers.
fn ranges_of(txn: TxnResponse) -> Vec<RangeResponse> {
    let ranges = txn.responses.into_iter().flat_map(|op| match op.response {
        Some(response_op::Response::ResponseRange(range)) => vec![RangeResponse { header: None, ..range }],
        Some(response_op::Response::ResponseTxn(nested)) => ranges_of(nested),
        other => panic!("{other:?}"),
    });
    ranges.collect()
}

#[tokio::test]
async fn read_only_txn_larger_than_the_account_is_sent_in_pieces() {
    for (keys, value_bytes) in [(3000, 8000), (110_000, 1)] {
        // Reading so many keys through a small account takes seconds, and longer on a busy machine.
        let mut setup = Setup::default();
        setup.limits.request_timeout = Duration::from_secs(300);
        let server = filled_with(setup, keys, value_bytes).await;
        let mut etcd = server.etcd().await;
        let ranges = [
            RangeRequest { limit: 3, revision: 100, ..all() },
            all(),
            RangeRequest { key: "missing".into(), ..RangeRequest::default() },
            RangeRequest {
                limit: 2,
                sort_target: SortTarget::Mod.into(),
                sort_order: SortOrder::Ascend.into(),
                ..all()
            },
            RangeRequest { count_only: true, ..all() },
        ];
        let [past, whole, missing, oldest, count] = ranges.clone().map(read);
        let never = Compare { key: "missing".into(), result: CompareResult::Greater.into(), ..Compare::default() };
        let nested = TxnRequest { compare: vec![never], success: vec![past.clone()], failure: vec![missing, oldest] };
        let nested = RequestOp { request: Some(request_op::Request::RequestTxn(nested)) };
        let request = TxnRequest { success: vec![past, whole, nested, count], ..TxnRequest::default() };

        let txn = etcd.txn(request).await.expect("a transaction").into_inner();
        let revision = txn.header.map(|header| header.revision.cast_unsigned());
        assert_eq!((txn.succeeded, revision), (true, Some(server.node.revision())));
        let mut expected = Vec::new();
        for range in ranges {
            expected.push(RangeResponse { header: None, ..etcd.range(range).await.expect("a range").into_inner() });
        }
        assert!(expected[1].kvs.len() == keys && ranges_of(txn) == expected, "{keys} keys");
        server.owes_nothing().await;
    }
}

#[tokio::test]
async fn large_read_only_txn_arrives_whole_as_json() {
    let server = filled(12_000, 100).await;
    let all = r#""key":"ay8=","range_end":"azA=""#;
    let ranges = [format!("{{{all}}}"), format!(r#"{{{all},"limit":1,"sort_target":"MOD","sort_order":"ASCEND"}}"#)];
    let [whole, oldest] = ranges.each_ref().map(|range| format!(r#"{{"request_range":{range}}}"#));
    let request = format!(r#"{{"success":[{whole},{{"request_txn":{{"success":[{oldest}]}}}}]}}"#);
    let json = async |path, body: &str| serde_json::from_str::<Value>(&server.post(path, body).await.1).expect("JSON");
    let txn = json("/v3/kv/txn", &request).await;
    let found = [&txn["responses"][0], &txn["responses"][1]["response_txn"]["responses"][0]];
    for (range, found) in ranges.iter().zip(found) {
        let (found, expected) = (&found["response_range"], json("/v3/kv/range", range).await);
        assert!(found["kvs"] == expected["kvs"] && found["more"] == expected["more"], "{range}");
        assert_eq!(found["count"], "12000");
    }
}

#[tokio::test]
async fn doctor_names_a_client_that_was_compacted() {
    let server = Running::start(Setup { history_bytes: 2000, ..Setup::default() }).await;
    server.node.propose(Group::new(&vec![command::set("k/1", vec![0; 500]); 20])).await.expect("written");
    let mut etcd = server.etcd().await;
    assert_eq!(
        etcd.range(RangeRequest { revision: 2, ..all() }).await.expect_err("compacted").code(),
        Code::OutOfRange
    );
    let create = WatchCreateRequest { key: "k/1".into(), start_revision: 2, ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watch =
        WatchClient::new(server.channel().await).watch(stream::iter([create])).await.expect("a watch").into_inner();
    while !watch.message().await.expect("a response").expect("no end").canceled {}

    let findings = server.node.diagnose(&Principal::Plain).await.findings;
    let finding = findings.iter().find(|finding| finding.kind == "compacted_clients").expect("a finding");
    for call in ["KV/Range", "Watch/Watch"] {
        assert!(finding.evidence.iter().any(|line| line.contains(call) && line.contains("127.0.0.1")), "{finding:?}");
    }
    assert!(findings.iter().all(|finding| finding.kind != "expensive_requests"), "{findings:?}");
}

#[tokio::test]
async fn sorted_range_that_cannot_fit_is_refused_with_the_way_out() {
    let server = filled(3000, 8000).await;
    let mut etcd = server.etcd().await;
    let sorted = RangeRequest { sort_target: SortTarget::Mod.into(), sort_order: SortOrder::Ascend.into(), ..all() };
    let refused = etcd.range(sorted.clone()).await.expect_err("too large");
    assert!(refused.code() == Code::ResourceExhausted && refused.message().contains("set a limit"), "{refused}");
    let offender = &server.node.account().offenders().list()[0];
    assert!(offender.call == "etcdserverpb.KV/Range" && offender.address.starts_with("127.0.0.1:"), "{offender:?}");
    let findings = server.node.diagnose(&Principal::Plain).await.findings;
    assert!(findings.iter().flat_map(|finding| &finding.evidence).any(|line| line.contains(&offender.address)));

    let oldest = RangeRequest { limit: 40, ..sorted.clone() };
    let range = etcd.range(oldest.clone()).await.expect("a page").into_inner();
    let expected: Vec<_> = (2960..3000).rev().map(|n| Bytes::from(format!("k/{n:06}"))).collect();
    assert_eq!(range.kvs.iter().map(|kv| kv.key.clone()).collect::<Vec<_>>(), expected);
    assert_eq!((range.more, range.count), (true, 3000));
    let parts = etcd.range_stream(oldest).await.expect("a stream").into_inner();
    let parts: Vec<_> = parts.map_ok(|part| part.range_response.expect("a part")).try_collect().await.expect("parts");
    assert_eq!(parts.iter().flat_map(|part| part.kvs.clone()).collect::<Vec<_>>(), range.kvs);
    assert_eq!(parts.last().map(|last| (last.header, last.more, last.count)), Some((range.header, true, 3000)));
    assert_eq!(
        etcd.range(RangeRequest { keys_only: true, ..sorted }).await.expect("keys").into_inner().kvs.len(),
        3000
    );
}

#[tokio::test]
async fn one_large_value_does_not_refuse_a_sorted_range_with_a_limit() {
    let server = filled(6000, 1000).await;
    let mut etcd = server.etcd().await;
    etcd.put(PutRequest { key: "k/large".into(), value: vec![0; 200_000].into(), ..Default::default() })
        .await
        .expect("put");
    let newest =
        RangeRequest { sort_target: SortTarget::Mod.into(), sort_order: SortOrder::Descend.into(), limit: 1, ..all() };
    assert_eq!(etcd.range(newest).await.expect("a page").into_inner().kvs[0].key, "k/large");
}

#[tokio::test]
async fn burst_larger_than_the_window_of_its_connection_waits() {
    let server = filled(1, 1).await;
    let (etcd, account) = (server.etcd().await, server.node.account());
    let all_memory = account.open(None).reserve(Part::Requests, ACCOUNT_BYTES).await;
    let put = PutRequest { key: "k".into(), value: vec![0; 300_000].into(), ..Default::default() };
    let puts = join_all((0..12).map(|_| async { etcd.clone().put(put.clone()).await.map(drop) }));
    let release = async {
        server.until("the puts wait", |_| account.stats()[Part::Requests as usize].waiting == 12).await;
        drop(all_memory);
    };
    tokio::join!(puts, release).0.into_iter().collect::<Result<(), _>>().expect("no put is refused");
    server.owes_nothing().await;
}

#[tokio::test]
async fn large_upload_closes_its_connection_while_many_are_open() {
    let server = filled(1, 1).await;
    let upload = async |length: usize| {
        let mut connection = TcpStream::connect(server.address).await.expect("connect");
        let head = format!("PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n");
        connection.write_all((head + &"v".repeat(length)).as_bytes()).await.expect("write");
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\n") {
            answer.push(connection.read_u8().await.expect("read"));
        }
        String::from_utf8_lossy(&answer).contains("connection: close")
    };
    assert!(!upload(100_000).await);
    let _others = [(); 20].map(|()| server.node.account().open(None));
    assert!(upload(100_000).await && !upload(100).await);
}

#[tokio::test]
async fn client_that_reads_nothing_is_disconnected_and_others_are_served() {
    let server = filled(40, 1 << 20).await;
    let mut stalled = server.kv().await;
    let mut lists = Vec::new();
    for _ in 0..30 {
        lists.push(stalled.list(api::ListRequest::default()).await);
    }
    let mut other = server.kv().await;
    other.set(set("small", "v")).await.expect("a small call");
    assert_eq!(other.get(get("k/000000")).await.expect("a large value").into_inner().value.len(), 1 << 20);
    server.until("an eviction", |server| !server.node.account().offenders().list().is_empty()).await;
    let offender = &server.node.account().offenders().list()[0];
    assert!(offender.call == "api.KV/List" && offender.what.starts_with("disconnected"), "{offender:?}");
    server.owes_nothing().await;
    assert_eq!(server.node.store().stats().pins, 0);
}

#[tokio::test]
async fn list_is_aborted_when_it_keeps_too_many_old_values() {
    let server = filled(40, 1 << 20).await;
    let list = server.kv().await.list(api::ListRequest::default()).await.expect("a list").into_inner();
    let everything = api::DeleteRangeRequest { all: true, ..Default::default() };
    server.kv().await.delete_range(everything).await.expect("deleted");
    server.until("the view is closed", |server| server.node.store().stats().pins == 0).await;
    assert_eq!(reason(list.map_ok(drop).try_collect::<()>().await).1, "LIST_TOO_SLOW");
}

#[tokio::test]
async fn large_writes_take_turns_and_never_block_their_own_connection() {
    let server = filled(0, 1).await;
    let kv = server.kv().await;
    let writes = (0..40).map(async |n| {
        loop {
            match kv.clone().set(set(&format!("k{n}"), vec![7; 1 << 20])).await {
                Ok(_) => break,
                refused => assert!(reason(refused).2.retry_info().is_some()),
            }
            sleep(Duration::from_millis(50)).await;
        }
    });
    timeout(Duration::from_secs(120), join_all(writes)).await.expect("no deadlock");
    assert_eq!((server.node.store().revision(), server.node.store().stats().keys), (40, 40));
    server.owes_nothing().await;
}

#[tokio::test]
async fn request_with_too_many_parts_is_refused_before_it_is_decoded() {
    let server = filled(0, 1).await;
    let empty = api::TxnRequest { then: vec![api::TxnOp::default(); 500_000], ..Default::default() };
    assert_eq!(reason(server.kv().await.txn(empty.clone()).await).1, "REQUEST_TOO_LARGE");
    let mut gzip = server.kv().await.send_compressed(CompressionEncoding::Gzip);
    assert_eq!(reason(gzip.txn(empty.clone()).await).1, "REQUEST_TOO_LARGE");
    let operation = api::PipelineOperation {
        operation: Some(api::pipeline_operation::Operation::Txn(empty)),
        ..Default::default()
    };
    let answers =
        server.kv().await.pipeline(stream::iter([api::PipelineRequest { operations: vec![operation] }])).await;
    assert_eq!(reason(answers.expect("a stream").into_inner().message().await).1, "REQUEST_TOO_LARGE");

    let many = "{},".repeat(40_000);
    assert_eq!(server.post("/v1/txn", &format!(r#"{{"then":[{many}{{}}]}}"#)).await.0, 413);
    for (path, list) in [("/v3/kv/txn", "success"), ("/v3/watch", "unknown")] {
        let (_, refused) = server.post(path, &format!(r#"{{"{list}":[{many}{{}}]}}"#)).await;
        assert!(refused.contains("request is too large"), "{path}: {refused}");
    }
}

#[tokio::test]
async fn pipeline_result_stays_charged_while_its_response_waits() {
    let server = filled(1, 50_000).await;
    let account = server.node.account();
    let all_memory = account.open(None).reserve(Part::Responses, ACCOUNT_BYTES).await;
    let get = api::txn_op::Op::Get(api::GetRequest { key: "k/000000".into(), ..Default::default() });
    let txn = api::TxnRequest { then: vec![api::TxnOp { op: Some(get) }; 16], ..Default::default() };
    let operation = Some(api::pipeline_operation::Operation::Txn(txn));
    let request = api::PipelineRequest { operations: vec![api::PipelineOperation { operation, ..Default::default() }] };
    let answers = server.kv().await.pipeline(stream::iter([request])).await.expect("a stream");
    server.until("the response waits", |_| account.stats()[Part::Responses as usize].waiting == 1).await;
    assert!(account.stats()[Part::Results as usize].used > 0);
    drop(all_memory);
    answers.into_inner().try_collect::<Vec<_>>().await.expect("a response");
    server.owes_nothing().await;
}

#[tokio::test]
async fn pipeline_message_may_have_any_number_of_operations() {
    let server = filled(0, 1).await;
    let request = api::PipelineRequest { operations: vec![api::PipelineOperation::default(); 30_000] };
    let answers = server.kv().await.pipeline(stream::iter([request])).await.expect("a stream").into_inner();
    let answered = answers.map(|answer| {
        let used = server.node.account().stats()[Part::Requests as usize].used;
        assert!(used < ACCOUNT_BYTES / 2, "{used}");
        answer.expect("results").results.len()
    });
    assert_eq!(answered.fold(0, async |sum, more| sum + more).await, 30_000);
}

#[tokio::test]
async fn expensive_transaction_and_oversized_lock_name_are_refused() {
    let server = filled(2000, 1).await;
    let target = Some(api::compare::Target::Version(1));
    let compare = api::Compare { key: "k/".into(), range_end: "k0".into(), operator: 0, target };
    let txn = |count| api::TxnRequest { compare: vec![compare.clone(); count], ..Default::default() };
    let mut kv = server.kv().await;
    assert_eq!(reason(kv.txn(txn(51)).await).1, "TOO_MANY_KEYS");
    let allowed =
        join_all((0..8).map(async |_| kv.clone().txn(txn(50)).await.expect("allowed").into_inner().succeeded));
    assert_eq!(allowed.await, [true; 8]);

    let lock = LockRequest { name: vec![b'n'; 100].into(), lease: 0 };
    let refused = LockClient::new(server.channel().await).lock(lock).await.expect_err("a long name");
    assert_eq!((refused.message(), server.node.store().stats().leases), ("etcdserver: request is too large", 0));
}

#[tokio::test]
async fn progress_follows_the_cancellation_of_a_watch_that_has_missed_events() {
    let server = filled(15_000, 1).await;
    let delete = DeleteRangeRequest { key: "k/".into(), range_end: "k0".into(), prev_kv: false };
    let deleted = server.etcd().await.delete_range(delete).await.expect("deleted").into_inner();
    let quiet = WatchCreateRequest { key: "other".into(), ..WatchCreateRequest::default() };
    let start_revision = deleted.header.expect("a header").revision;
    let failing = WatchCreateRequest { key: "k/".into(), range_end: "k0".into(), start_revision, ..quiet.clone() };
    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
    let requests = [RequestUnion::CreateRequest(quiet), RequestUnion::CreateRequest(failing), progress];
    let requests = stream::iter(requests.map(|request| WatchRequest { request_union: Some(request) }));
    let answers = WatchClient::new(server.channel().await).watch(requests).await.expect("a stream").into_inner();
    let answers = answers.map_ok(|answer| (answer.watch_id, answer.canceled)).take(4).try_collect::<Vec<_>>().await;
    assert_eq!(answers.expect("four responses"), [(0, false), (1, false), (1, true), (-1, false)]);
}

#[tokio::test]
async fn revision_that_cannot_fit_into_one_watch_response_cancels_only_that_watch() {
    let server = filled(15_000, 1).await;
    let mut etcd = server.etcd().await;
    etcd.put(PutRequest { key: "ready".into(), ..Default::default() }).await.expect("put");
    let create = |watch_id, range_end: &'static str, fragment| {
        let create = WatchCreateRequest {
            key: "k/".into(),
            range_end: range_end.into(),
            watch_id,
            fragment,
            ..Default::default()
        };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let requests = stream::iter([create(1, "k0", false), create(2, "k0", true), create(3, "k/005000", false)]);
    let mut answers = WatchClient::new(server.channel().await).watch(requests).await.expect("a stream").into_inner();
    for _ in 0..3 {
        assert!(answers.message().await.expect("an answer").expect("an answer").created);
    }
    let deleted =
        etcd.delete_range(DeleteRangeRequest { key: "k/".into(), range_end: "k0".into(), prev_kv: false }).await;
    let revision = deleted.expect("deleted").into_inner().header.expect("a header").revision;
    let (mut is_cancelled, mut in_fragments, mut is_whole) = (false, 0, false);
    while !(is_cancelled && in_fragments == 15_000 && is_whole) {
        let answer = answers.message().await.expect("an answer").expect("an answer");
        match answer.watch_id {
            1 => assert!(!std::mem::replace(&mut is_cancelled, true) && answer.compact_revision == revision + 1),
            2 => in_fragments += answer.events.len(),
            _ => assert!(!std::mem::replace(&mut is_whole, true) && answer.events.len() == 5000),
        }
    }
}

#[tokio::test]
async fn full_prefix_is_named_on_every_api() {
    let server = filled(2, 1).await;
    let limit = SetPrefixRequest { prefix: "k/".into(), max_keys: Some(2), ..SetPrefixRequest::default() };
    ClusterClient::new(server.channel().await).set_prefix(limit).await.expect("a limit");
    let refused = server.kv().await.set(set("k/new", "v")).await;
    let message = refused.as_ref().expect_err("full").message().to_owned();
    assert!(message.starts_with(r#"the prefix "k/" is full"#) && reason(refused).1 == "PREFIX_FULL", "{message}");
    let refused =
        server.etcd().await.put(PutRequest { key: "k/new".into(), ..Default::default() }).await.expect_err("full");
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, &*format!("etcdserver: {message}")));
    assert_eq!(server.post("/v1/txn", r#"{"then":[{"set":{"key":"k/new","value":""}}]}"#).await.0, 507);
    let page = crate::metrics::page(&server.node.status(), &[], &server.metrics, Duration::ZERO);
    assert_eq!(super::samples(&page)[r#"mokv_prefix_usage_ratio{prefix="k/",limit="keys"}"#], 1.0);
}
