//! OpenTelemetry spans for RPCs, with an event for each processing stage. Spans never contain keys or values.
//!
//! Tracing is disabled until the binary installs an exporter. While it is disabled, an event costs one atomic load.

use std::sync::atomic::{AtomicBool, Ordering};

use opentelemetry::propagation::Extractor;
use opentelemetry::trace::{SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, ContextGuard, KeyValue, global};
use tonic::Code;
use tonic::codegen::http::HeaderMap;

static IS_ON: AtomicBool = AtomicBool::new(false);

/// Enables tracing. Call this after setting the global tracer provider and propagator.
pub fn switch_on() {
    IS_ON.store(true, Ordering::Relaxed);
}

/// Adds an event to the span of the current request.
pub fn event(name: &'static str) {
    if IS_ON.load(Ordering::Relaxed) {
        Context::map_current(|context| context.span().add_event(name, Vec::new()));
    }
}

/// The OpenTelemetry span of one RPC.
#[derive(Debug)]
pub struct CallSpan(Context);

impl CallSpan {
    /// Starts a span for a gRPC call, using the parent span from `headers` if present. Returns `None` if tracing is
    /// disabled.
    pub fn begin(path: &str, headers: &HeaderMap) -> Option<Self> {
        if !IS_ON.load(Ordering::Relaxed) {
            return None;
        }
        let parent = global::get_text_map_propagator(|propagator| propagator.extract(&Headers(headers)));
        let name = path.trim_start_matches('/');
        let (service, method) = name.split_once('/').unwrap_or((name, ""));
        let attributes = [("rpc.system", "grpc"), ("rpc.service", service), ("rpc.method", method)]
            .map(|(name, value)| KeyValue::new(name, value.to_owned()));
        Some(Self::start(name.to_owned(), &parent, attributes.into()))
    }

    /// Starts a span for a batch of operations received on a stream. Returns `None` if tracing is disabled.
    ///
    /// The span has no parent, because the stream may stay open for weeks.
    pub fn of_operations(name: &str, count: usize) -> Option<Self> {
        let attributes = || vec![KeyValue::new("mokv.operations", i64::try_from(count).unwrap_or(i64::MAX))];
        IS_ON.load(Ordering::Relaxed).then(|| Self::start(name.to_owned(), &Context::new(), attributes()))
    }

    fn start(name: String, parent: &Context, attributes: Vec<KeyValue>) -> Self {
        let tracer = global::tracer("mokv");
        let span = tracer.span_builder(name).with_kind(SpanKind::Server).with_attributes(attributes);
        Self(parent.with_span(span.start_with_context(&tracer, parent)))
    }

    /// Makes this the current span on this thread until the guard is dropped.
    pub fn enter(&self) -> ContextGuard {
        self.0.clone().attach()
    }

    /// Records the gRPC status code and ends the span.
    pub fn end(self, code: Code) {
        let span = self.0.span();
        span.set_attribute(KeyValue::new("rpc.grpc.status_code", i64::from(code as i32)));
        if matches!(code, Code::Internal | Code::Unknown | Code::DataLoss | Code::Unavailable | Code::DeadlineExceeded)
        {
            span.set_status(Status::error(code.description()));
        }
        span.end();
    }
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(|name| name.as_str()).collect()
    }
}
