//! Tests cluster-level guarantees of the etcd API that go beyond individual requests.

use std::time::Duration;

use mokv_proto::api::Consistency;
use mokv_proto::etcd::authpb::Permission;
use mokv_proto::etcd::etcdserverpb::auth_client::AuthClient;
use mokv_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use mokv_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use mokv_proto::etcd::etcdserverpb::request_op::Request as Asked;
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
    AuthRoleRevokePermissionRequest, Compare, LeaseGrantRequest, LeaseKeepAliveRequest, MoveLeaderRequest, PutRequest,
    RangeRequest, RangeResponse, RequestOp, StatusRequest, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};

use crate::harness::{Cluster, PATIENCE, TestNode, eventually};

pub(crate) fn channel(node: &TestNode) -> Channel {
    Endpoint::from_shared(format!("http://{}", node.addr)).expect("an address").connect_lazy()
}

pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() }
}

fn get(key: &str, serializable: bool) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), serializable, ..RangeRequest::default() }
}

/// Wraps `message` in a request with the metadata that the Go client's `WithRequireLeader` sets.
fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    request
}

fn assert_no_leader(status: &Status) {
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_provides_read_your_writes() {
    let cluster = Cluster::start(3).await;
    let follower = &cluster.nodes[cluster.follower().await];
    let mut kv = KvClient::new(channel(follower));
    for number in 0..200 {
        let value = number.to_string();
        let written = kv.put(put("etcd", &value)).await.expect("a write").into_inner();
        let found = kv.range(get("etcd", true)).await.expect("a read").into_inner();
        assert_eq!(found.kvs[0].value, value.as_bytes(), "of the same node");
        assert!(found.header.expect("a header").revision >= written.header.expect("a header").revision);

        follower.set("own", &value).await.expect("a write");
        let found = follower.get_at("own", Consistency::Local, 0).await.expect("a read");
        assert_eq!(&found.value[..], value.as_bytes());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_member_has_a_status_and_only_the_leader_moves_the_leadership() {
    let mut cluster = Cluster::start(2).await;
    let added = cluster.add_node().await;
    let maintenance = |index: usize| MaintenanceClient::new(channel(&cluster.nodes[index]));
    let refused = maintenance(added).status(StatusRequest {}).await.expect_err("it has not joined");
    assert!(refused.code() == Code::Unavailable && refused.message().contains("has not joined"), "{refused}");

    cluster.join(added, false).await;
    let status = eventually("it has a status", || async { maintenance(added).status(StatusRequest {}).await }).await;
    let request = MoveLeaderRequest { target_id: status.into_inner().header.expect("a header").member_id };
    let refused = maintenance(added).move_leader(request).await.expect_err("it is a follower");
    assert_eq!((refused.code(), refused.message()), (Code::FailedPrecondition, "etcdserver: not leader"));
    maintenance(cluster.leader().await).move_leader(request).await.expect("the leader hands over");
    assert_eq!(cluster.leader().await, added);
}

/// A bidirectional etcd watch stream.
struct Watches {
    requests: mpsc::UnboundedSender<WatchRequest>,
    answers: Streaming<WatchResponse>,
}

impl Watches {
    async fn open(node: &TestNode, needs_leader: bool) -> Self {
        let (requests, received) = mpsc::unbounded_channel();
        let received = UnboundedReceiverStream::new(received);
        let request = if needs_leader { with_leader(received) } else { Request::new(received) };
        let answers = WatchClient::new(channel(node)).watch(request).await.expect("a stream").into_inner();
        Self { requests, answers }
    }

    fn create(&self, key: &str, start_revision: i64) {
        let create = WatchCreateRequest {
            key: key.to_owned().into(),
            range_end: vec![0].into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.requests.send(request).expect("an open stream");
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        timeout(PATIENCE, self.answers.next()).await.expect("in time").expect("no end")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn require_leader_requests_fail_without_quorum() {
    let mut cluster = Cluster::start(3).await;
    let last = cluster.follower().await;
    let mut kv = KvClient::new(channel(&cluster.nodes[last]));
    kv.put(with_leader(put("k", "v"))).await.expect("there is a leader");
    let mut watches = Watches::open(&cluster.nodes[last], true).await;
    watches.create("k", 0);
    assert!(watches.next().await.expect("a watch").created);
    let mut patient = Watches::open(&cluster.nodes[last], false).await;
    patient.create("k", 0);
    assert!(patient.next().await.expect("a watch").created);
    let mut leases = LeaseClient::new(channel(&cluster.nodes[last]));
    let id = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.expect("a lease").into_inner().id;
    let keep_alives = tokio_stream::once(LeaseKeepAliveRequest { id }).chain(tokio_stream::pending());
    let mut kept = leases.lease_keep_alive(with_leader(keep_alives)).await.expect("a stream").into_inner();
    assert!(kept.next().await.expect("an answer").expect("a lease").ttl > 0);

    for index in (0..3).filter(|index| *index != last) {
        cluster.stop_node(index).await;
    }
    assert_no_leader(&watches.next().await.expect_err("the stream ends"));
    let ended = timeout(PATIENCE, kept.next()).await.expect("in time").expect("an error");
    assert_no_leader(&ended.expect_err("the stream ends"));
    assert_no_leader(&kv.range(with_leader(get("k", true))).await.expect_err("refused"));
    assert_no_leader(&kv.put(with_leader(put("k", "w"))).await.expect_err("refused"));

    let found = kv.range(get("k", true)).await.expect("a serializable read should not need a leader").into_inner();
    assert_eq!(&found.kvs[0].value[..], b"v");
    let reads = TxnRequest { success: vec![read(get("k", true))], ..TxnRequest::default() };
    assert!(kv.txn(reads).await.expect("a serializable read should not need a leader").into_inner().succeeded);
    let status = MaintenanceClient::new(channel(&cluster.nodes[last])).status(StatusRequest {}).await;
    assert_eq!(status.expect("an answer").into_inner().leader, 0);
    let silent = timeout(Duration::from_millis(100), patient.answers.next()).await;
    assert!(silent.is_err(), "a watch that does not require a leader should stay open: {silent:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_watch_does_not_delay_new_watch() {
    const EVENTS: usize = 6000;
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let value = "x".repeat(2 << 10);
    let mut kv = KvClient::new(channel(node));
    let first = kv.put(put("old/", "")).await.expect("a write").into_inner().header.expect("a header").revision;
    for batch in 0..EVENTS / 100 {
        let puts = (0..100).map(|n| Asked::RequestPut(put(&format!("old/{batch}/{n}"), &value)));
        let success = puts.map(|request| RequestOp { request: Some(request) }).collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.expect("a write");
    }
    let mut watches = Watches::open(node, false).await;
    watches.create("old/", first);
    assert!(watches.next().await.expect("a watch").created);
    watches.next().await.expect("the first events");
    watches.create("new/", 0);
    let mut events = 0;
    loop {
        let answer = watches.next().await.expect("an answer");
        events += answer.events.len();
        if answer.created {
            break;
        }
    }
    assert!(events < EVENTS / 2, "it came after {events} events");

    watches.create("new/", -1);
    let refused = loop {
        let answer = watches.next().await.expect("an answer");
        if answer.created {
            break answer;
        }
    };
    assert_eq!(
        (refused.canceled, &*refused.cancel_reason),
        (true, "etcdserver: mvcc: required revision has been compacted")
    );
}

fn read(request: RangeRequest) -> RequestOp {
    RequestOp { request: Some(Asked::RequestRange(request)) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_stream_matches_unary_range() {
    let cluster = Cluster::start(1).await;
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    for batch in 0..30 {
        let puts = (0..100).map(|n| Asked::RequestPut(put(&format!("k/{batch:02}/{n:02}"), "v")));
        let success = puts.map(|request| RequestOp { request: Some(request) }).collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.expect("a write");
    }
    let all = RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() };
    let requests = [
        RangeRequest { limit: 2500, ..all.clone() },
        RangeRequest { limit: 3000, keys_only: true, ..all.clone() },
        RangeRequest { count_only: true, ..all.clone() },
        RangeRequest { revision: 10, serializable: true, ..all.clone() },
        RangeRequest { sort_order: 2, limit: 5, ..all.clone() },
        all,
    ];
    for request in requests {
        let whole = kv.range(request.clone()).await.expect("an answer").into_inner();
        let mut parts = kv.range_stream(request.clone()).await.expect("a stream").into_inner();
        let (mut together, mut count) = (RangeResponse::default(), 0);
        while let Some(part) = parts.next().await {
            let part = part.expect("a part").range_response.expect("an answer");
            together.kvs.extend(part.kvs);
            together.header = part.header.or(together.header);
            together.more |= part.more;
            together.count += part.count;
            count += 1;
        }
        assert_eq!(together, whole, "{request:?}");
        assert!(whole.kvs.len() < 2000 || count > 2, "{count} parts");
    }
    let future = RangeRequest { revision: 1 << 40, ..get("k", false) };
    let mut parts = kv.range_stream(future).await.expect("a stream").into_inner();
    let refused = parts.next().await.expect("an answer").expect_err("there is no such revision");
    assert_eq!(refused.message(), "etcdserver: mvcc: required revision is a future revision");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_ignores_future_revision_in_untaken_branch() {
    let cluster = Cluster::start(1).await;
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    kv.put(put("k", "v")).await.expect("a write");
    let is_there = |version| Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Version.into(),
        key: "k".into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    };
    let txn = |version| TxnRequest {
        compare: vec![is_there(version)],
        success: vec![read(get("k", false)), RequestOp { request: Some(Asked::RequestPut(put("done", ""))) }],
        failure: vec![
            RequestOp { request: Some(Asked::RequestPut(put("refused", ""))) },
            read(RangeRequest { revision: 1 << 40, ..get("k", false) }),
        ],
    };
    let done = kv.txn(txn(1)).await.expect("the first list").into_inner();
    assert!(done.succeeded && done.responses.len() == 2);
    let refused = kv.txn(txn(2)).await.expect_err("the second list");
    assert_eq!(refused.message(), "etcdserver: mvcc: required revision is a future revision");
    assert_eq!(kv.range(get("refused", false)).await.expect("an answer").into_inner().count, 0, "it has no effect");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_reports_the_first_operation_that_fails() {
    let cluster = Cluster::start(1).await;
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let write = |put| RequestOp { request: Some(Asked::RequestPut(put)) };
    let nested = |success, failure| RequestOp {
        request: Some(Asked::RequestTxn(TxnRequest { compare: vec![], success, failure })),
    };
    let future = || read(RangeRequest { revision: 1 << 40, ..get("k", false) });
    let no_lease = || write(PutRequest { lease: 7, ..put("k", "") });
    let no_key = write(PutRequest { ignore_value: true, ..put("k", "") });
    for (success, expected) in [
        (vec![nested(vec![no_lease()], vec![]), nested(vec![future()], vec![])], "lease not found"),
        (vec![write(PutRequest { ignore_value: true, lease: 7, ..put("k", "") })], "lease not found"),
        (vec![nested(vec![no_key, future()], vec![])], "key not found"),
        (vec![nested(vec![future()], vec![]), no_lease()], "future revision"),
        (vec![nested(vec![write(put("k", ""))], vec![no_lease()]), future()], "future revision"),
    ] {
        let refused = kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.expect_err(expected);
        assert!(refused.message().ends_with(expected), "{refused}");
    }
    assert_eq!(kv.range(get("k", false)).await.expect("an answer").into_inner().count, 0, "they have no effect");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_role_is_implicit() {
    let cluster = Cluster::start(1).await;
    let mut auth = AuthClient::new(channel(&cluster.nodes[0]));
    auth.auth_disable(AuthDisableRequest {}).await.expect("permissions are off, which is no error");
    auth.role_add(AuthRoleAddRequest { name: "readers".into() }).await.expect("a role");
    assert_eq!(auth.role_list(AuthRoleListRequest {}).await.expect("roles").into_inner().roles, ["readers"]);
    auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("it can be added");
    let perm = Some(Permission { perm_type: 2, key: "k".into(), range_end: Default::default() });
    let grant = AuthRoleGrantPermissionRequest { name: "root".into(), perm };
    auth.role_grant_permission(grant).await.expect("it has all permissions already");
    let revoke =
        AuthRoleRevokePermissionRequest { role: "root".into(), key: "k".into(), range_end: Default::default() };
    let refused = auth.role_revoke_permission(revoke).await.expect_err("refused");
    assert_eq!(refused.message(), "etcdserver: permission is not granted to the role");
}
