//! Tests for exporting traces to an OpenTelemetry collector.

use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use crate::cluster::directory;
use crate::serve::Server;
use crate::{free_ports, wait_until};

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
