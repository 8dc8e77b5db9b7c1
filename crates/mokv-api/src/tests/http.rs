//! Tests for the HTTP server on the metrics port.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mokv_base::environment::runtime::WallClock;
use mokv_proto::api::kv_client::KvClient;
use mokv_tls::create::{Authority, Created};
use mokv_tls::{Files, NODE_NAME, ServerTls, ServerTlsOptions};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::Code;
use tonic::transport::Endpoint;

use super::{Running, Setup, get, samples};
use crate::http;

struct Pages {
    grpc: Running,
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    served: JoinHandle<()>,
}

impl Pages {
    async fn start(setup: Setup) -> Self {
        Self::start_with(setup, None).await
    }

    async fn start_with(setup: Setup, tls: Option<Arc<ServerTls>>) -> Self {
        let grpc = Running::start(setup).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let (stop, stopped) = oneshot::channel();
        let clock = WallClock::Fixed(Duration::from_secs(1_700_000_000));
        let shutdown = async { drop(stopped.await) };
        let (node, tasks) = (grpc.node.clone(), grpc.node.tasks().clone());
        let pages = http::Pages::of_node(node, grpc.metrics.clone(), clock);
        let served = grpc.node.tasks().spawn(async move { http::serve(&listener, &tasks, pages, tls, shutdown).await });
        Self { grpc, address, stop, served }
    }

    /// Sends an HTTP request and returns the response's status, headers and body.
    async fn ask(&self, method: &str, path: &str) -> (u16, String, String) {
        Self::ask_over(TcpStream::connect(self.address).await.expect("connect"), method, path).await
    }

    async fn ask_over(
        mut connection: impl AsyncRead + AsyncWrite + Unpin,
        method: &str,
        path: &str,
    ) -> (u16, String, String) {
        let request = format!("{method} {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await.expect("write");
        let mut answer = String::new();
        connection.read_to_string(&mut answer).await.expect("read");
        let (head, body) = answer.split_once("\r\n\r\n").expect("head and body");
        let status = head.split_whitespace().nth(1).expect("status").parse().expect("number");
        (status, head.to_lowercase(), body.to_owned())
    }
}

#[tokio::test]
#[allow(clippy::disallowed_methods, reason = "certificates are read from files")]
async fn metrics_port_supports_tls() {
    let now = WallClock::System.now().as_secs();
    let dir = tempfile::tempdir().expect("a folder");
    let ca = Created::authority("test", now).expect("an authority");
    let node =
        Authority::read(&ca.cert, &ca.key).expect("the same").node("node", &[], NODE_NAME, now).expect("a node's");
    for (name, text) in [("ca.crt", &ca.cert), ("tls.crt", &node.cert), ("tls.key", &node.key)] {
        fs::write(dir.path().join(name), text).expect("written");
    }
    let options = ServerTlsOptions { node_name: NODE_NAME.into(), expiry_grace: Duration::ZERO };
    let tls = ServerTls::new(Files::in_dir(dir.path()).read().expect("files"), options).expect("TLS");
    let pages = Pages::start_with(Setup::default(), Some(Arc::new(tls))).await;

    // Connect like curl and Prometheus do: without a client certificate, and offering both HTTP/2 and HTTP/1.1.
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.cert.as_bytes()).expect("a certificate")).expect("an authority");
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().expect("versions").with_root_certificates(roots);
    let mut config = config.with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let tcp = TcpStream::connect(pages.address).await.expect("connect");
    let name = ServerName::try_from(NODE_NAME).expect("a name");
    let secure = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.expect("a handshake");
    assert_eq!(Pages::ask_over(secure, "GET", "/livez").await.0, 200);
}

#[tokio::test]
async fn metrics_used_by_dashboards_are_exported() {
    let pages = Pages::start(Setup { memory_quota: Some(1000), ..Setup::default() }).await;
    // An entry from the cluster's first millisecond has no timestamp, and so no age.
    while pages.grpc.node.cluster_clock().now().as_millis() == 0 {
        tokio::task::yield_now().await;
    }
    pages.grpc.fill([("a", "1"), ("b", "2")]).await;
    pages.grpc.kv().await.get(get("a")).await.expect("get");

    let (status, head, body) = pages.ask("GET", "/metrics").await;
    assert_eq!(status, 200);
    assert!(head.contains("content-type: text/plain; version=0.0.4; charset=utf-8"), "{head}");
    let samples = samples(&body);
    let get = r#"{grpc_type="unary",grpc_service="api.KV",grpc_method="Get"}"#;
    for (series, value) in [
        (format!("mokv_build_info{{version=\"{}\"}}", env!("CARGO_PKG_VERSION")), 1.0),
        ("mokv_ready".into(), 1.0),
        ("mokv_raft_has_leader".into(), 1.0),
        ("mokv_raft_is_leader".into(), 1.0),
        ("mokv_raft_leader_changes_total".into(), 1.0),
        ("mokv_raft_voters".into(), 1.0),
        ("mokv_raft_is_voter".into(), 1.0),
        (
            format!("mokv_raft_replication_lag_entries{{peer=\"{}\"}}", pages.grpc.node.membership().members()[0].name),
            0.0,
        ),
        ("mokv_raft_proposals_pending".into(), 0.0),
        ("mokv_raft_proposals_failed_total".into(), 0.0),
        ("mokv_snapshot_write_seconds_count".into(), 0.0),
        ("mokv_log_disk_full".into(), 0.0),
        ("mokv_store_keys".into(), 2.0),
        ("mokv_store_revision".into(), 2.0),
        ("mokv_store_memory_quota_bytes".into(), 1000.0),
        ("mokv_store_read_views".into(), 0.0),
        ("mokv_store_sessions".into(), 0.0),
        (format!("grpc_server_started_total{get}"), 1.0),
        (format!("grpc_server_handling_seconds_count{get}"), 1.0),
        ("process_start_time_seconds".into(), 1_700_000_000.0),
    ] {
        assert_eq!(samples.get(&series), Some(&value), "{series}");
    }
    for series in [
        "mokv_raft_term",
        "mokv_raft_committed_index",
        "mokv_raft_applied_index",
        "mokv_store_memory_bytes",
        "mokv_log_fsync_duration_seconds_count",
        "mokv_cluster_time_seconds",
        "mokv_log_oldest_entry_age_seconds",
        "mokv_raft_proposals_total",
        "mokv_snapshot_index",
        #[cfg(target_os = "linux")]
        "process_resident_memory_bytes",
    ] {
        assert!(samples.contains_key(series), "{series}");
    }
    for series in ["mokv_raft_commit_duration_seconds_count", "mokv_store_apply_seconds_count"] {
        assert!(samples[series] >= 2.0, "{series}");
    }
}

#[tokio::test]
async fn probes_tell_liveness_from_readiness() {
    let pages = Pages::start(Setup::default()).await;
    assert_eq!(pages.ask("GET", "/livez").await.0, 200);
    assert_eq!(pages.ask("GET", "/readyz").await.0, 200);

    pages.grpc.node.hand_over(Duration::from_secs(1)).await;
    assert_eq!(pages.ask("GET", "/livez").await.0, 200);
    let (status, _, body) = pages.ask("GET", "/readyz").await;
    assert_eq!((status, body.as_str()), (503, "the node is stopping\n"));
}

#[tokio::test]
async fn probes_have_the_checks_of_etcd() {
    let pages = Pages::start(Setup::default()).await;
    let expect = async |path: &str, expected: (u16, &str)| {
        let (status, _, body) = pages.ask("GET", path).await;
        assert_eq!((status, body.as_str()), expected, "{path}");
        let connection = TcpStream::connect(pages.grpc.address).await.expect("connect");
        assert_eq!(Pages::ask_over(connection, "GET", path).await.0, status, "{path} on the client port");
    };
    let all = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
    expect("/readyz?verbose", (200, all)).await;
    expect("/livez?verbose=1", (200, "[+]serializable_read ok\nok\n")).await;
    expect("/readyz/non_learner", (200, "ok\n")).await;
    expect("/livez/non_learner", (404, "not found: /livez?verbose lists the checks\n")).await;

    pages.grpc.node.hand_over(Duration::from_secs(1)).await;
    expect("/readyz/linearizable_read?verbose", (503, "[-]linearizable_read failed: the node is stopping\n")).await;
    expect("/readyz/serializable_read", (200, "ok\n")).await;
    expect("/readyz?exclude=unknown", (503, "the node is stopping\n")).await;
    expect("/readyz?exclude=unknown&exclude=linearizable_read", (200, "ok\n")).await;
}

#[tokio::test]
async fn grpc_port_also_serves_metrics() {
    let grpc = Running::start(Setup::default()).await;
    grpc.fill([("a", "1")]).await;
    let connection = TcpStream::connect(grpc.address).await.expect("connect");
    let (status, head, body) = Pages::ask_over(connection, "GET", "/metrics").await;
    assert!(status == 200 && head.contains("content-type: text/plain; version=0.0.4"), "{head}");
    assert_eq!(samples(&body).get("mokv_store_keys"), Some(&1.0));
}

#[tokio::test]
async fn grpc_clients_get_a_wrong_port_error() {
    let pages = Pages::start(Setup::default()).await;
    let channel = Endpoint::from_shared(format!("http://{}", pages.address)).expect("an address").connect_lazy();
    let refused = KvClient::new(channel).get(get("a")).await.expect_err("no gRPC");
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("this is the metrics port; clients use 8400"), "{refused}");
}

#[tokio::test]
async fn other_paths_and_methods_get_standard_responses() {
    let pages = Pages::start(Setup::default()).await;
    assert!(pages.ask("GET", "/").await.2.contains("/metrics"));
    assert_eq!(pages.ask("GET", "/nonsense").await.0, 404);
    let (status, head, _) = pages.ask("POST", "/metrics").await;
    assert_eq!(status, 405);
    assert!(head.contains("allow: get, head"), "{head}");
    let (status, _, body) = pages.ask("HEAD", "/metrics").await;
    assert_eq!((status, body.as_str()), (200, ""));
}

#[tokio::test]
async fn idle_connections_end_when_the_server_stops() {
    let pages = Pages::start(Setup::default()).await;
    let mut idle = TcpStream::connect(pages.address).await.expect("connect");
    idle.write_all(b"GET /livez HTTP/1.1\r\nHost: test\r\n\r\n").await.expect("write");
    let mut first = [0; 16];
    idle.read_exact(&mut first).await.expect("an answer");
    pages.stop.send(()).expect("running");
    pages.served.await.expect("served");
    // The connection must close promptly, well before the idle timeout.
    let mut rest = Vec::new();
    let ended = timeout(Duration::from_secs(5), idle.read_to_end(&mut rest)).await;
    ended.expect("at once").expect("an orderly end");
}
