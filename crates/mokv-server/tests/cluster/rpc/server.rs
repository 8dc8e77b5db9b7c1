//! Tests for server-wide behavior: health checks, reflection, metrics, panic handling and shutdown.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt;
use mokv_api::CLUSTER;
use mokv_proto::api::{GetResponse, GrantLeaseRequest, ListRequest, OpenSessionRequest};
use mokv_store::features::FEATURE_LEVEL;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{Request as HttpRequest, Response as HttpResponse};
use tonic::server::NamedService;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_prost::ProstCodec;

use super::{Running, Setup, get, reason, samples, set};

/// A gRPC service whose handler always panics.
#[derive(Clone)]
struct Broken;

impl NamedService for Broken {
    const NAME: &'static str = "test.Broken";
}

impl tonic::codegen::Service<HttpRequest<Body>> for Broken {
    type Response = HttpResponse<Body>;
    type Error = Infallible;
    type Future = tonic::codegen::BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: HttpRequest<Body>) -> Self::Future {
        Box::pin(async { panic!("a bug, in a test") })
    }
}

#[tokio::test]
async fn handler_panic_returns_an_error_and_keeps_the_connection() {
    let server = Running::start_with(Setup::default(), Broken).await;
    let channel = server.channel().await;
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.expect("ready");
    let path = PathAndQuery::from_static("/test.Broken/Call");
    let panicked = grpc.unary(Request::new(()), path, ProstCodec::<(), ()>::default()).await;
    assert!(matches!(reason(panicked), (Code::Internal, reason, _) if reason == "INTERNAL"));

    let mut kv = mokv_proto::api::kv_client::KvClient::new(channel);
    kv.set(set("k", "v")).await.expect("the same connection still works");
}

#[tokio::test]
async fn health_tells_liveness_from_readiness() {
    let server = Running::start(Setup::leaderless()).await;
    let mut client = HealthClient::new(server.channel().await);
    let request = |service: &str| HealthCheckRequest { service: service.into() };
    for (service, expected) in
        [("", ServingStatus::Serving), ("liveness", ServingStatus::Serving), ("readiness", ServingStatus::NotServing)]
    {
        let status = client.check(request(service)).await.expect("check").into_inner().status();
        assert_eq!(status, expected, "{service:?}");
    }
    assert_eq!(client.check(request("nonsense")).await.expect_err("unknown").code(), Code::NotFound);
    let mut unknown = client.watch(request("nonsense")).await.expect("watch").into_inner();
    assert_eq!(unknown.message().await.expect("first").expect("status").status(), ServingStatus::ServiceUnknown);

    server.health.stop();
    for service in ["", "liveness", "readiness"] {
        let status = client.check(request(service)).await.expect("check").into_inner().status();
        assert_eq!(status, ServingStatus::NotServing, "{service:?}");
    }
}

#[tokio::test]
async fn health_is_watched_until_the_server_stops() {
    let server = Running::start(Setup::default()).await;
    let mut client = HealthClient::new(server.channel().await);
    let mut watches = Vec::new();
    for service in ["readiness", "liveness"] {
        let request = HealthCheckRequest { service: service.into() };
        let mut statuses = client.watch(request).await.expect("watch").into_inner();
        assert_eq!(statuses.message().await.expect("first").expect("status").status(), ServingStatus::Serving);
        watches.push(statuses);
    }

    server.node.hand_over(Duration::from_secs(1)).await;
    let readiness = watches[0].message().await.expect("change").expect("status").status();
    assert_eq!(readiness, ServingStatus::NotServing);
    server.stop.send(()).expect("running");
    let liveness = watches[1].message().await.expect("change").expect("status").status();
    assert_eq!(liveness, ServingStatus::NotServing);
    for mut statuses in watches {
        assert!(statuses.message().await.expect("an orderly end").is_none());
    }
    server.served.await.expect("clean shutdown");
}

#[tokio::test]
async fn shutdown_waits_for_in_flight_calls() {
    let server = Running::start(Setup::default()).await;
    let mut kv = server.kv().await;
    for n in 0..8 {
        kv.set(set(&format!("key-{n}"), vec![0; 1 << 20])).await.expect("set");
    }
    let mut pairs = kv.list(ListRequest::default()).await.expect("list").into_inner();
    pairs.message().await.expect("first").expect("pair");
    server.stop.send(()).expect("running");
    while TcpStream::connect(server.address).await.is_ok() {
        tokio::task::yield_now().await;
    }
    assert!(!server.served.is_finished());
    let rest: Vec<Result<GetResponse, Status>> = pairs.collect().await;
    assert_eq!(rest.iter().filter(|pair| pair.is_ok()).count(), 7);
    server.served.await.expect("served");
}

#[tokio::test]
async fn reflection_lists_the_public_services() {
    let expected =
        ["api.KV", "grpc.health.v1.Health", "mokv.cluster.v1.Cluster", "grpc.reflection.v1.ServerReflection"];
    let server = Running::start(Setup::default()).await;
    let channel = server.channel().await;
    macro_rules! services {
        ($version:ident) => {{
            use tonic_reflection::pb::$version as pb;
            let ask = pb::ServerReflectionRequest {
                host: String::new(),
                message_request: Some(pb::server_reflection_request::MessageRequest::ListServices(String::new())),
            };
            let mut client = pb::server_reflection_client::ServerReflectionClient::new(channel.clone());
            let asked = client.server_reflection_info(tokio_stream::iter([ask])).await.expect("reflection");
            let answer = asked.into_inner().message().await.expect("answer").expect("one");
            match answer.message_response {
                Some(pb::server_reflection_response::MessageResponse::ListServicesResponse(services)) => {
                    services.service.into_iter().map(|service| service.name).collect::<Vec<String>>()
                }
                other => panic!("{other:?}"),
            }
        }};
    }
    for (services, version) in [(services!(v1), "v1"), (services!(v1alpha), "v1alpha")] {
        for name in expected.map(|name| name.replace("v1.ServerReflection", &format!("{version}.ServerReflection"))) {
            assert!(services.contains(&name), "{name} is not in {services:?}");
        }
        assert!(!services.iter().any(|name| name.contains("internal")), "{services:?}");
    }
}

#[tokio::test]
async fn calls_are_counted_by_status_code() {
    let server = Running::start(Setup::default()).await;
    let mut kv = server.kv().await;
    kv.set(set("k", "v")).await.expect("set");
    kv.get(get("missing")).await.expect_err("no such key");
    kv.set(set("k", vec![0; 3 << 20])).await.expect_err("too large");
    kv.list(ListRequest::default()).await.expect("list").into_inner().collect::<Vec<_>>().await;

    let page = mokv_api::metrics::page(&server.node.status(), &[], &server.metrics, Duration::ZERO);
    let samples = samples(&page);
    for (call_type, method, code) in [
        ("unary", "Set", "OK"),
        ("unary", "Set", "ResourceExhausted"),
        ("unary", "Get", "NotFound"),
        ("server_stream", "List", "OK"),
    ] {
        let labels =
            format!("grpc_type=\"{call_type}\",grpc_service=\"api.KV\",grpc_method=\"{method}\",grpc_code=\"{code}\"");
        assert_eq!(samples[&format!("grpc_server_handled_total{{{labels}}}")], 1.0, "{labels}");
    }
}

#[tokio::test]
async fn non_http_client_is_disconnected() {
    use tokio::io::AsyncWriteExt;
    let server = Running::start(Setup::default()).await;
    let mut connection = TcpStream::connect(server.address).await.expect("connect");
    connection.write_all(b"nonsense\r\n\r\n").await.expect("write");
    let mut answer = Vec::new();
    // The server may close or reset the connection. Either way, it must keep serving other clients.
    drop(connection.read_to_end(&mut answer).await);
    server.fill([("k", "v")]).await;
}

#[tokio::test]
async fn a_call_for_another_cluster_has_no_effect() {
    let server = Running::start(Setup::default()).await;
    let mut kv = server.kv().await;
    let naming = |cluster: &str| {
        let mut request = Request::new(set("k", "v"));
        request.metadata_mut().insert(CLUSTER, cluster.parse().expect("text"));
        request
    };
    let ours = server.node.data_dir().identity().cluster_id.expect("a cluster");
    let answer = kv.set(naming(&ours)).await.expect("set");
    assert_eq!(answer.metadata().get(CLUSTER).expect("cluster ID header"), ours.as_str());
    let refused = kv.set(naming("another")).await;
    assert_eq!(refused.as_ref().expect_err("refused").metadata().get(CLUSTER).expect("refusals, too"), ours.as_str());
    let (code, reason, details) = reason(refused);
    assert_eq!((code, reason.as_str()), (Code::FailedPrecondition, "OTHER_CLUSTER"));
    assert_eq!(details.error_info().expect("info").metadata["cluster"], ours);
    assert_eq!(server.node.store().revision(), 1, "nothing was written");
}

#[tokio::test]
async fn node_without_a_cluster_rejects_requests_with_a_cluster_id() {
    let server = Running::start(Setup { has_cluster: false, ..Setup::leaderless() }).await;
    let mut request = Request::new(get("k"));
    request.metadata_mut().insert(CLUSTER, "some".parse().expect("text"));
    let (code, reason, _) = reason(server.kv().await.get(request).await);
    assert_eq!((code, reason.as_str()), (Code::Unavailable, "UNAVAILABLE"));
}

/// Session and lease IDs must not be sequential. Otherwise, after a restore from backup, the leader could reissue an ID
/// that a client still holds.
#[tokio::test]
async fn session_and_lease_ids_are_not_sequential() {
    let server = Running::start(Setup::default()).await;
    let mut kv = server.kv().await;
    let mut progress = server.node.store().progress();
    progress.wait_for(|_| server.node.store().feature_level() == FEATURE_LEVEL).await.expect("a store");
    let mut ids = Vec::new();
    for _ in 0..2 {
        ids.push(kv.open_session(OpenSessionRequest {}).await.expect("open").into_inner().client_id);
        let granted = kv.grant_lease(GrantLeaseRequest { ttl_ms: 60_000, ..Default::default() }).await;
        ids.push(granted.expect("grant").into_inner().lease_id);
    }
    assert!(ids.iter().all(|id| (1_000_000..1 << 53).contains(id)), "{ids:?}");
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 4);
}
