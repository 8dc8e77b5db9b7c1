//! Per-method counters and latency histograms for gRPC calls.
//!
//! The method table is built at startup from the service descriptors, so clients cannot make it grow. Calls to unknown
//! methods are counted under `other`. Recording a call takes one binary search and four atomic additions.
//!
//! Metric names and labels match go-grpc-prometheus, so that existing dashboards work.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mokv_backup::Backup;
use mokv_base::environment::histogram::{Histogram, latencies};
use mokv_proto::inspect::BackupHealth;
use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::time::Instant;
use tonic::Code;

use super::redis::RedisMetrics;
use super::text::{Kind, Label, MetricsPage};
use crate::port::incoming::Places;
use crate::port::tls::Tls;

/// The status code names used by go-grpc-prometheus, indexed by numeric code.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Label value for calls to unknown services and methods.
const OTHER: &str = "other";

/// Call and connection metrics of a gRPC server.
#[derive(Debug)]
pub struct GrpcMetrics {
    /// Metrics for each known method, sorted by request path.
    methods: Vec<MethodMetrics>,
    other: MethodMetrics,
    /// The connection limiter, used to report connection counts. Set when the server starts listening.
    connections: OnceLock<Places>,
    tls: OnceLock<Tls>,
    backup: OnceLock<Backup>,
    redis: OnceLock<Arc<RedisMetrics>>,
}

#[derive(Debug)]
struct MethodMetrics {
    /// The request path, in the form `/service/method`.
    path: String,
    service: String,
    method: String,
    call_type: CallType,
    started: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    seconds: Histogram,
}

/// The streaming type of a gRPC method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallType {
    /// A single request and a single response.
    Unary,
    /// A single request and a stream of responses.
    ServerStream,
    /// A stream of requests and a single response.
    ClientStream,
    /// A stream of requests and a stream of responses.
    BidiStream,
    /// The method is not in any registered service descriptor.
    Unknown,
}

impl CallType {
    fn as_str(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStream => "server_stream",
            Self::ClientStream => "client_stream",
            Self::BidiStream => "bidi_stream",
            Self::Unknown => "unknown",
        }
    }
}

impl GrpcMetrics {
    /// Creates metrics for every method in the given encoded `FileDescriptorSet`s.
    ///
    /// # Panics
    ///
    /// Panics if a descriptor set cannot be decoded. Descriptors are generated at build time, so this indicates a bug.
    pub fn new(descriptors: &[&[u8]]) -> Self {
        let decode =
            |encoded: &&[u8]| FileDescriptorSet::decode(*encoded).expect("generated descriptors should be valid");
        let mut methods: Vec<MethodMetrics> = descriptors.iter().map(decode).flat_map(methods).collect();
        methods.sort_by(|a, b| a.path.cmp(&b.path));
        methods.dedup_by(|a, b| a.path == b.path);
        let other = MethodMetrics::new(OTHER, OTHER, CallType::Unknown);
        let (connections, tls, backup, redis) = Default::default();
        Self { methods, other, connections, tls, backup, redis }
    }

    /// Enables the TLS metrics: certificate expiry time and number of plaintext connections.
    pub(crate) fn show_tls(&self, tls: Tls) {
        self.tls.get_or_init(|| tls);
    }

    /// Enables the metrics that report the age of the continuous backup.
    pub(crate) fn show_backup(&self, backup: Backup) {
        self.backup.get_or_init(|| backup);
    }

    /// Enables the metrics of the Redis port, and returns the handle that updates them.
    pub(crate) fn show_redis(&self, redis: RedisMetrics) -> Arc<RedisMetrics> {
        self.redis.get_or_init(|| Arc::new(redis)).clone()
    }

    /// Enables the metrics for the current and maximum number of connections.
    pub(crate) fn count_connections(&self, places: Places) {
        self.connections.get_or_init(|| places);
    }

    /// Records the start of a call. If the returned `Call` is dropped without calling `end`, the call is counted as
    /// cancelled.
    pub fn start(self: &Arc<Self>, path: &str) -> Call {
        let row = self.methods.binary_search_by(|method| method.path.as_str().cmp(path)).ok();
        self.method(row).started.fetch_add(1, Ordering::Relaxed);
        Call { metrics: self.clone(), row, began: Instant::now(), ended: false }
    }

    fn method(&self, row: Option<usize>) -> &MethodMetrics {
        row.map_or(&self.other, |row| &self.methods[row])
    }

    fn rows(&self) -> impl Iterator<Item = (&MethodMetrics, [Label<'_>; 3])> {
        self.methods.iter().chain([&self.other]).map(|method| {
            let labels = [
                ("grpc_type", method.call_type.as_str()),
                ("grpc_service", method.service.as_str()),
                ("grpc_method", method.method.as_str()),
            ];
            (method, labels)
        })
    }

    /// Appends all server metrics to `page`.
    pub(crate) fn write(&self, page: &mut MetricsPage) {
        if let Some(tls) = self.tls.get() {
            let help = "Expiry time of this node's TLS certificate, in seconds since the Unix epoch.";
            page.gauge("mokv_tls_cert_expiry_timestamp_seconds", help, tls.expires());
            let help = "Number of plaintext connections to the gRPC port.";
            page.gauge("mokv_tls_plain_connections", help, tls.plain_connections());
        }
        if let Some(backup) = self.backup.get() {
            let state = backup.known_state();
            let help = "1 if the backup is healthy, and 0 if it is failing or its health is unknown.";
            page.gauge("mokv_backup_healthy", help, u64::from(state.health() == BackupHealth::Healthy));
            let help = "Age of the oldest change that is not known to be in the backup. Always 0 on followers.";
            page.gauge("mokv_backup_age_seconds", help, state.lag_ms.unwrap_or(0) / 1000);
            let help = "Time since the last test restore of the backup, or since the backup began if there was none.";
            page.gauge("mokv_backup_verified_age_seconds", help, backup.unproven_for(&state).as_secs());
        }
        if let Some(places) = self.connections.get() {
            page.gauge("mokv_connections", "Number of open connections to the gRPC port.", places.taken() as u64);
            let help = "Maximum number of client connections. May be reduced by the open file limit.";
            page.gauge("mokv_connections_max", help, places.max as u64);
        }
        self.redis.get().inspect(|redis| redis.write(page));
        let mut started =
            page.family(Kind::Counter, "grpc_server_started_total", "Total number of gRPC calls started.");
        for (method, labels) in self.rows() {
            started.sample(&labels, method.started.load(Ordering::Relaxed));
        }

        let help =
            "Total number of completed gRPC calls, by status code. Calls abandoned by the client count as Canceled.";
        let mut handled = page.family(Kind::Counter, "grpc_server_handled_total", help);
        for (method, [call_type, service, name]) in self.rows() {
            for (code, count) in CODES.iter().zip(&method.handled) {
                let count = count.load(Ordering::Relaxed);
                // Omit error counters that are zero, because most method and code pairs never occur. Always export the
                // OK counter, because `rate()` misses the first increment of a new series.
                if count > 0 || *code == CODES[Code::Ok as usize] {
                    handled.sample(&[call_type, service, name, ("grpc_code", code)], count);
                }
            }
        }

        let help = "Duration of gRPC calls, measured until the response is ready or the stream ends.";
        let mut seconds = page.family(Kind::Histogram, "grpc_server_handling_seconds", help);
        for (method, labels) in self.rows() {
            seconds.histogram(&labels, &method.seconds.snapshot());
        }
    }
}

impl MethodMetrics {
    fn new(service: &str, method: &str, call_type: CallType) -> Self {
        Self {
            path: format!("/{service}/{method}"),
            service: service.to_owned(),
            method: method.to_owned(),
            call_type,
            started: AtomicU64::new(0),
            handled: [const { AtomicU64::new(0) }; CODES.len()],
            // The buckets cover everything from a small local read (about 20 µs) to the default request timeout (10 s).
            seconds: Histogram::new(latencies(Duration::from_micros(100), Duration::from_secs(10))),
        }
    }
}

fn methods(descriptors: FileDescriptorSet) -> impl Iterator<Item = MethodMetrics> {
    descriptors.file.into_iter().flat_map(|file| {
        let package = file.package().to_owned();
        file.service.into_iter().flat_map(move |service| {
            let name = format!("{package}.{}", service.name());
            service.method.into_iter().map(move |method| {
                let call_type = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => CallType::Unary,
                    (false, true) => CallType::ServerStream,
                    (true, false) => CallType::ClientStream,
                    (true, true) => CallType::BidiStream,
                };
                MethodMetrics::new(&name, method.name(), call_type)
            })
        })
    })
}

/// Tracks an in-flight call and records its status and duration when it ends.
#[derive(Debug)]
pub struct Call {
    metrics: Arc<GrpcMetrics>,
    row: Option<usize>,
    began: Instant,
    ended: bool,
}

impl Call {
    /// Returns the streaming type of the called method.
    pub fn call_type(&self) -> CallType {
        self.metrics.method(self.row).call_type
    }

    /// Records that the call finished with the given status code.
    pub fn end(mut self, code: Code) {
        self.record(code);
    }

    fn record(&mut self, code: Code) {
        let method = self.metrics.method(self.row);
        method.handled[code as usize].fetch_add(1, Ordering::Relaxed);
        method.seconds.observe(self.began.elapsed());
        self.ended = true;
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.ended {
            self.record(Code::Cancelled);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(metrics: &GrpcMetrics) -> String {
        let mut page = MetricsPage::default();
        metrics.write(&mut page);
        page.into_text()
    }

    #[tokio::test]
    async fn calls_are_counted_by_method_and_code() {
        let metrics = Arc::new(GrpcMetrics::new(&[mokv_proto::PUBLIC_DESCRIPTORS]));
        metrics.start("/api.KV/Get").end(Code::NotFound);
        metrics.start("/api.KV/Get").end(Code::Ok);
        drop(metrics.start("/api.KV/List"));
        for nonsense in ["/api.KV/get", "/", "", "/no.such.Service/Method"] {
            metrics.start(nonsense).end(Code::Unimplemented);
        }

        let text = text(&metrics);
        let get = r#"grpc_type="unary",grpc_service="api.KV",grpc_method="Get""#;
        let list = r#"grpc_type="server_stream",grpc_service="api.KV",grpc_method="List""#;
        let other = r#"grpc_type="unknown",grpc_service="other",grpc_method="other""#;
        for line in [
            format!("grpc_server_started_total{{{get}}} 2\n"),
            format!("grpc_server_handled_total{{{get},grpc_code=\"OK\"}} 1\n"),
            format!("grpc_server_handled_total{{{get},grpc_code=\"NotFound\"}} 1\n"),
            format!("grpc_server_handling_seconds_count{{{get}}} 2\n"),
            format!("grpc_server_handled_total{{{list},grpc_code=\"Canceled\"}} 1\n"),
            format!("grpc_server_handled_total{{{other},grpc_code=\"Unimplemented\"}} 4\n"),
        ] {
            assert!(text.contains(&line), "{line} is missing in\n{text}");
        }
    }

    #[test]
    fn every_code_has_its_name() {
        for (number, name) in CODES.iter().enumerate() {
            let code = Code::from_i32(i32::try_from(number).expect("small"));
            assert_eq!(code as usize, number);
            let same = format!("{code:?}").replace("Ok", "OK").replace("Cancelled", "Canceled");
            assert_eq!(*name, same);
        }
    }
}
