//! Exports traces over OTLP, configured through the standard OpenTelemetry environment variables.

use std::env;

use mokv_server::environment::traces;
use opentelemetry::{KeyValue, global};
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;

/// Environment variables for the collector endpoint. Setting either one enables tracing.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// Environment variables for the OTLP protocol. Only gRPC, the default, is supported.
const PROTOCOLS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];

/// A guard that flushes pending spans when dropped.
pub(crate) struct Telemetry(SdkTracerProvider);

impl Drop for Telemetry {
    fn drop(&mut self) {
        // Ignore errors, because the collector may be unreachable during shutdown.
        drop(self.0.shutdown());
    }
}

/// Starts exporting traces if an OTLP endpoint is configured. The exporter reads its options directly from the `OTEL_*`
/// environment variables.
pub(crate) fn start(node_name: &str) -> Result<Option<Telemetry>, String> {
    let variable = |names: &[&str]| names.iter().find_map(|name| env::var(name).ok().filter(|value| !value.is_empty()));
    let is_off = variable(&["OTEL_SDK_DISABLED"]).is_some_and(|value| value.eq_ignore_ascii_case("true"))
        || variable(&["OTEL_TRACES_EXPORTER"]).is_some_and(|value| value == "none");
    if is_off || variable(&ENDPOINTS).is_none() {
        return Ok(None);
    }
    if let Some(protocol) = variable(&PROTOCOLS).filter(|protocol| protocol != "grpc") {
        return Err(format!(
            "the OTLP protocol {protocol} is not supported: set OTEL_EXPORTER_OTLP_PROTOCOL=grpc and use the gRPC port \
             of the collector, which is usually 4317"
        ));
    }
    let exporter = SpanExporter::builder()
        .with_tonic()
        .build()
        .map_err(|error| format!("can't create the trace exporter: {error}"))?;
    let attributes =
        [KeyValue::new("service.instance.id", node_name.to_owned()), KeyValue::new("service.version", crate::VERSION)];
    let mut resource = Resource::builder().with_attributes(attributes);
    if variable(&["OTEL_SERVICE_NAME"]).is_none() {
        resource = resource.with_service_name("mokv");
    }
    let provider = SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource.build()).build();
    global::set_text_map_propagator(TraceContextPropagator::new());
    global::set_tracer_provider(provider.clone());
    traces::switch_on();
    Ok(Some(Telemetry(provider)))
}
