//! Tests that unauthenticated and unauthorized requests are rejected cheaply and without leaking information.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use mokv_client::messages::{AccessChange, AccessMode, AddUser, Permission, RolePermission};
use mokv_client::{Client, ClientTls};
use mokv_node::NodeOptions;
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::api::{GetLeaseRequest, RequestId, SetRequest};
use mokv_proto::cluster::StatusRequest;
use mokv_proto::cluster::cluster_client::ClusterClient;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient as EtcdKvClient;
use mokv_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use mokv_proto::etcd::etcdserverpb::{CompactionRequest, HashKvRequest};
use mokv_proto::etcd::v3lockpb::lock_client::LockClient;
use mokv_proto::etcd::v3lockpb::{LockRequest, UnlockRequest};
use mokv_proto::{ETCD_DESCRIPTORS, PUBLIC_DESCRIPTORS};
use mokv_tls::{Files, NODE_NAME};
use prost::Message;
use prost_types::FileDescriptorSet;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request as HttpRequest, Response as HttpResponse, StatusCode};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

use crate::harness::{PATIENCE, eventually};
use crate::secure::{Secure, now};

/// Timeout for responses that the server should send immediately.
const AT_ONCE: Duration = Duration::from_secs(5);

fn first_user() -> AccessChange {
    AccessChange::AddUser(AddUser { name: "alice".into(), password: String::new(), roles: vec!["root".into()] })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_alone_does_not_open_a_new_cluster() {
    // Join first, or the founder could enable permissions while it is still alone.
    let mut secure = Secure::start().await;
    let options = |options: &mut NodeOptions| {
        options.begins_with_permissions = true;
        options.requires_tls = options.name != "node-2";
    };
    secure.cluster.restart_with(options).await;
    let refused = secure.node().change_access(first_user()).await.expect_err("refused").to_string();
    assert!(refused.contains("node-2 accepts connections without TLS"), "{refused}");
    // The client retries these writes until its timeout, so keep that short.
    let stranger = secure.user("stranger").with_timeout(Duration::from_secs(2));
    stranger.set("k", "v").await.expect_err("no permissions yet");
    // Even a node must not write yet. A cluster with data would no longer count as new, and would leave access control
    // disabled.
    let node = secure.node().fail_fast().set("k", "v").await.expect_err("no data before the permissions");
    assert!(node.to_string().contains("permissions are being switched on"), "{node}");
    stranger.set("k", "v").await.expect_err("no permissions yet");
    // An operator can unblock the cluster by explicitly disabling access control.
    secure.change(&secure.node(), AccessChange::SetMode(AccessMode::Off.into())).await;
    let stranger = stranger.with_timeout(PATIENCE);
    assert_eq!(stranger.get("k").await, Ok(None), "none of the earlier writes took effect");
    stranger.set("k", "v").await.expect("open to everybody");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_user_of_a_new_cluster_switches_permissions_on() {
    let secure = Secure::start_with(now(), |options| options.begins_with_permissions = true).await;
    let strangers: Vec<_> = secure.user_of_each("stranger").into_iter().map(Client::fail_fast).collect();
    let knocking = async {
        loop {
            for stranger in &strangers {
                stranger.set("k", "v").await.expect_err("a stranger");
            }
        }
    };
    let node = secure.node();
    let adding = async {
        node.change_access(first_user()).await.expect("added");
        assert_eq!(node.who_am_i().await.expect("an answer").mode(), AccessMode::On);
        // Unknown users must stay locked out after a further access control change.
        secure.change(&node, AccessChange::AddRole("app".into())).await;
    };
    tokio::select! {
        () = knocking => {}
        () = adding => {}
    }
    assert_eq!(node.get("k").await, Ok(None));
    secure.user("alice").set("k", "v").await.expect("root");
}

/// Connects with TLS, but without a client certificate.
fn stranger(secure: &Secure) -> Channel {
    let ca = Files { ca: Some(secure.dir.path().join("ca.crt")), ..Files::default() };
    secure.channel(ClientTls::new(ca, NODE_NAME).expect("TLS"))
}

async fn call(channel: &mut Channel, request: HttpRequest<Body>) -> HttpResponse<Body> {
    poll_fn(|cx| channel.poll_ready(cx)).await.expect("a connection");
    channel.call(request).await.expect("an answer")
}

fn grpc(path: &str, body: Body) -> HttpRequest<Body> {
    let request = HttpRequest::post(path).header("content-type", "application/grpc").header("te", "trailers");
    request.body(body).expect("a request")
}

/// Unauthenticated RPCs must be rejected before the request body is read. The few RPCs that need no authentication must
/// reject large requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_callers_are_refused_before_their_request_is_read() {
    const OPEN: [&str; 5] = [
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
        "/mokv.auth.v1.Auth/LogIn",
        "/etcdserverpb.Auth/Authenticate",
        "/etcdserverpb.Auth/AuthStatus",
    ];
    let secure = Secure::with_permissions().await;
    let mut channel = stranger(&secure);
    let sets = [PUBLIC_DESCRIPTORS, ETCD_DESCRIPTORS].map(|set| FileDescriptorSet::decode(set).expect("descriptors"));
    let mut paths = BTreeSet::from(OPEN.map(str::to_owned));
    for file in sets.iter().flat_map(|set| &set.file) {
        for service in &file.service {
            let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
            paths.extend(service.method.iter().map(|method| path(method.name())));
        }
    }
    assert!(paths.len() > 60, "{paths:?}");
    for path in paths {
        let body = match OPEN.contains(&&*path) {
            // Announce a 100 kB message, but send only the first 20 kB.
            true => {
                let mut message = vec![0, 0, 1, 0x86, 0xa0];
                message.resize(20_000, 0);
                Body::new(Full::new(Bytes::from(message)))
            }
            false => Body::new(StreamBody::new(stream::pending::<Result<Frame<Bytes>, Status>>())),
        };
        let answer = timeout(AT_ONCE, call(&mut channel, grpc(&path, body))).await;
        let answer = answer.unwrap_or_else(|_| panic!("{path} waits for the request of an unknown caller"));
        let status = Status::from_header_map(answer.headers()).expect("a refusal");
        let expected = match OPEN.contains(&&*path) {
            true => vec![Code::ResourceExhausted, Code::InvalidArgument],
            false if path.starts_with("/etcd") || path.starts_with("/v3") => vec![Code::InvalidArgument],
            false => vec![Code::Unauthenticated],
        };
        assert!(expected.contains(&status.code()), "{path}: {status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_of_unknown_callers_is_refused_before_it_is_read() {
    let secure = Secure::with_permissions().await;
    let mut plain = TcpStream::connect(secure.cluster.nodes[0].addr).await.expect("a connection");
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5000000\r\n\r\n{";
    plain.write_all(head.as_bytes()).await.expect("written");
    let mut answer = [0; 12];
    timeout(AT_ONCE, plain.read_exact(&mut answer)).await.expect("at once").expect("an answer");
    assert_eq!(&answer, b"HTTP/1.1 401");
}

async fn post(channel: &mut Channel, path: &str, body: &Value, origin: Option<&str>) -> (StatusCode, Value) {
    let mut request = HttpRequest::post(path).header("content-type", "application/json");
    if let Some(origin) = origin {
        request = request.header("origin", origin);
    }
    let body = Body::new(Full::new(Bytes::from(body.to_string())));
    let answer = call(channel, request.body(body).expect("a request")).await;
    let status = answer.status();
    let text = answer.into_body().collect().await.expect("a body").to_bytes();
    (status, serde_json::from_slice(&text).expect("JSON"))
}

/// Sends JSON over HTTP/2, which `curl` and browsers negotiate by default over TLS.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_is_served_over_http_2_and_not_to_foreign_pages() {
    let secure = Secure::with_permissions().await;
    let mut app = secure.channel_of("app");
    // The key is `app/a` and the value is `1`, both base64-encoded.
    let put = json!({ "key": "YXBwL2E=", "value": "MQ==" });
    let (status, answer) = post(&mut app, "/v3/kv/put", &put, Some("https://pages.example")).await;
    assert_eq!((status, &answer["code"]), (StatusCode::FORBIDDEN, &json!(7)));
    assert_eq!(secure.node().get("app/a").await, Ok(None));
    let (status, answer) = post(&mut app, "/v3/kv/put", &put, None).await;
    assert_eq!((status, &answer["header"]["revision"]), (StatusCode::OK, &json!("2")), "{answer}");
    let (status, answer) = post(&mut app, "/v3/kv/range", &json!({ "key": "YXBwL2E=" }), None).await;
    assert_eq!((status, &answer["kvs"][0]["value"]), (StatusCode::OK, &json!("MQ==")), "{answer}");
    let (status, _) = post(&mut app, "/v3/kv/range", &json!({ "key": "b3RoZXI=" }), None).await;
    assert_eq!(status, StatusCode::FORBIDDEN, "the same permissions hold");
    assert_eq!(post(&mut app, "/v3/none", &json!({}), None).await.0, StatusCode::NOT_FOUND);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_hashes_require_full_read_access() {
    let secure = Secure::with_permissions().await;
    let (app, node) = (secure.channel_of("app"), secure.channel(secure.tls("node")));
    eventually("all members hide fingerprints", || async {
        let status = ClusterClient::new(app.clone()).status(StatusRequest {}).await?.into_inner();
        if status.state_hash.is_empty() { Ok(()) } else { Err(Status::unavailable("the hash is shown")) }
    })
    .await;
    let status = ClusterClient::new(node.clone()).status(StatusRequest {}).await.expect("an answer").into_inner();
    assert!(!status.state_hash.is_empty());
    let hash = |channel| async { MaintenanceClient::new(channel).hash_kv(HashKvRequest { revision: 0 }).await };
    assert_eq!(hash(app).await.expect_err("not all keys are readable").code(), Code::PermissionDenied);
    assert_ne!(hash(node).await.expect("a hash").into_inner().hash, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_do_not_leak_unreadable_keys() {
    let secure = Secure::with_permissions().await;
    let (app, mut raw) = (secure.user("app"), KvClient::new(secure.channel_of("app")));
    let lease = app.grant_lease(PATIENCE).await.expect("a lease");
    secure.node().set("hidden", "1").lease(lease.id()).await.expect("a node may do everything");
    let keys = GetLeaseRequest { lease_id: lease.id(), keys: true, ..Default::default() };
    let listed = raw.get_lease(keys).await.expect_err("a key of somebody else");
    let revoked = app.revoke_lease(lease.id()).await.expect_err("a key of somebody else").to_string();
    for refusal in [listed.message(), &revoked] {
        assert!(refusal.contains("lease") && !refusal.contains("hidden"), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waiter_is_denied_after_revocation() {
    let secure = Secure::with_permissions().await;
    let lock = || LockRequest { name: "app/job".into(), lease: 0 };
    let mut node = LockClient::new(secure.channel(secure.tls("node")));
    let held = node.lock(lock()).await.expect("a lock").into_inner();
    let mut app = LockClient::new(secure.channel_of("app"));
    let waiting = tokio::spawn(async move { app.lock(lock()).await });
    eventually("the second one waits", || async {
        let count = secure.node().count(mokv_client::KeyRange::prefix("app/job/")).await;
        if count.is_ok_and(|count| count.count == 2) { Ok(()) } else { Err(Status::unavailable("nobody waits")) }
    })
    .await;
    let write = Permission { start: "app/".into(), end: "app0".into(), read: false, write: true };
    let revoked = RolePermission { role: "app".into(), permission: Some(write) };
    secure.change(&secure.node(), AccessChange::RevokePermission(revoked)).await;
    node.unlock(UnlockRequest { key: held.key }).await.expect("unlocked");
    let refused = timeout(PATIENCE, waiting).await.expect("an answer").expect("no panic");
    assert_eq!(refused.expect_err("no permission to write").code(), Code::PermissionDenied);
    // The rejected waiter must not leave a queue entry that blocks the lock.
    timeout(AT_ONCE, node.lock(lock())).await.expect("free").expect("a lock");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_requires_full_write_access() {
    let secure = Secure::with_permissions().await;
    for _ in 0..3 {
        secure.node().set("app/a", "1").await.expect("a write");
    }
    let compact = |channel| async {
        EtcdKvClient::new(channel).compact(CompactionRequest { revision: 2, physical: false }).await
    };
    assert_eq!(compact(secure.channel_of("app")).await.expect_err("refused").code(), Code::PermissionDenied);
    compact(secure.channel(secure.tls("node"))).await.expect("compacted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_unknown_session_as_expired() {
    let secure = Secure::with_permissions().await;
    secure.user("app");
    for index in 0..3 {
        let mut kv = KvClient::new(secure.channel_to(index, secure.tls("app")));
        let request_id = Some(RequestId { client_id: 4711, sequence: 1, first_unanswered: 1 });
        let set = SetRequest { key: "app/a".into(), value: "1".into(), request_id, ..Default::default() };
        let refused = kv.set(Request::new(set)).await.expect_err("no such session");
        let reason = refused.get_details_error_info().expect("a reason").reason;
        assert_eq!((refused.code(), &*reason), (Code::Aborted, "SESSION_EXPIRED"), "node {index}: {refused}");
    }
}
