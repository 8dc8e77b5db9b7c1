//! Tests for exporting traces to an OpenTelemetry collector.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Identity, ServerTlsConfig};
use tonic::{Request, Response, Status};

use crate::cli::tls::Certs;
use crate::cli::{free_port, free_ports, wait_until};
use crate::support::child::Pipe;
use crate::support::dev::directory;
use crate::support::server::Server;

/// A mock OTLP collector that stores all received spans.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes = request.into_inner().resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
        self.0.lock().expect("a whole list").extend(scopes.flat_map(|scope| scope.spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    fn span(&self, name: &str) -> Option<Span> {
        self.0.lock().expect("a whole list").iter().find(|span| span.name == name).cloned()
    }
}

fn events(span: &Span) -> Vec<&str> {
    span.events.iter().map(|event| event.name.as_str()).collect()
}

#[test]
fn spans_record_stages_but_not_keys() {
    let (runtime, collector) = (Runtime::new().expect("a runtime"), Collector::default());
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let service = TraceServiceServer::new(collector.clone());
    runtime.spawn(
        tonic::transport::Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener)),
    );

    let dir = directory();
    let variables = [("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()), ("OTEL_BSP_SCHEDULE_DELAY", "50")];
    let server = Server::start_at(free_ports(3), &dir.path().join("data"), &["--bootstrap"], &variables);
    assert_eq!(server.ask(&["set", "some-key", "some-value"]).code, 0);
    assert_eq!(server.ask(&["get", "some-key"]).out, "some-value");
    wait_until("the spans arrive", || {
        ["writes", "reads"].iter().all(|what| collector.span(&format!("api.KV/Pipeline {what}")).is_some())
    });
    let [write, read] =
        ["writes", "reads"].map(|what| collector.span(&format!("api.KV/Pipeline {what}")).expect("it arrived"));
    assert_eq!(events(&write), ["proposed", "committed and applied"]);
    assert_eq!(events(&read), ["asked for the read index", "got the read index"]);
    let all = format!("{:?}", collector.0.lock().expect("a whole list"));
    assert!(!all.contains("some-key") && !all.contains("some-value"), "{all}");
    server.stop();
}

/// Starts a node that exports its spans quickly, and makes it write one.
fn traced(dir: &tempfile::TempDir, variables: &[(&str, &str)]) -> Server {
    let variables = [variables, &[("OTEL_BSP_SCHEDULE_DELAY", "50")]].concat();
    let server = Server::start_with(&dir.path().join("data"), &["--bootstrap"], &variables);
    assert_eq!(server.ask(&["set", "k", "v"]).code, 0);
    server
}

#[test]
fn spans_reach_a_collector_over_mutual_tls() {
    let (runtime, collector, dir) = (Runtime::new().expect("a runtime"), Collector::default(), directory());
    let certs = Certs::new(dir.path(), "ca").make(&["create-node", "collector", "127.0.0.1"]);
    let [ca, certificate, key] = ["ca.crt", "tls.crt", "tls.key"].map(|name| format!("{certs}/{name}"));
    let pem = |file: &String| fs::read(file).expect("a file");
    let tls = ServerTlsConfig::new().identity(Identity::from_pem(pem(&certificate), pem(&key)));
    let tls = tls.client_ca_root(tonic::transport::Certificate::from_pem(pem(&ca)));
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
    let url = format!("https://{}", listener.local_addr().expect("an address"));
    let service = TraceServiceServer::new(collector.clone()).accept_compressed(tonic::codec::CompressionEncoding::Gzip);
    let mut builder = tonic::transport::Server::builder().tls_config(tls).expect("TLS");
    runtime.spawn(builder.add_service(service).serve_with_incoming(TcpListenerStream::new(listener)));
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*url),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", &ca),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &certificate),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", &key),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "GZIP"),
    ];
    let server = traced(&dir, &variables);
    wait_until("the span arrives", || collector.span("api.KV/Pipeline writes").is_some());
    server.stop();
}

#[test]
fn spans_are_posted_over_http_with_the_given_service_name() {
    let (listener, dir) = (TcpListener::bind("127.0.0.1:0").expect("a port"), directory());
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*url),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.name=orders-db"),
    ];
    let server = traced(&dir, &variables);
    listener.set_nonblocking(true).expect("a listener");
    let mut accepted = None;
    wait_until("the node connects", || listener.accept().map(|(stream, _)| accepted = Some(stream)).is_ok());
    let stream = accepted.expect("a connection");
    // On macOS, a connection inherits the listener's mode.
    stream.set_nonblocking(false).expect("a connection");
    let (mut connection, mut request, mut buffer) = (Pipe::new(stream, "the node"), String::new(), [0; 4096]);
    while !request.contains("orders-db") {
        let length = connection.read(&mut buffer).expect("a request");
        assert!(length > 0, "{request}");
        request.push_str(&String::from_utf8_lossy(&buffer[..length]));
    }
    assert!(request.starts_with("POST /v1/traces ") && request.contains("application/x-protobuf"), "{request}");
    drop((connection, listener));
    server.stop();
}

#[test]
fn fault_in_telemetry_is_logged_once_and_does_not_stop_the_node() {
    let url = format!("https://127.0.0.1:{}", free_port());
    for more in [("OTEL_EXPORTER_OTLP_TIMEOUT", "50"), ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/no/such/file")] {
        let dir = directory();
        let server = traced(&dir, &[("OTEL_EXPORTER_OTLP_ENDPOINT", &url), more]);
        assert_eq!(server.ask(&["get", "k"]).out, "v");
        let log = server.stop_and_say();
        assert_eq!(log.matches("can't export traces").count(), 1, "{log}");
    }
}
