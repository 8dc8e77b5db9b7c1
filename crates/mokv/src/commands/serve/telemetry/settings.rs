//! Reads the `OTEL_*` variables as OpenTelemetry's specification defines them.
//!
//! Names of choices are case-insensitive, and an empty variable counts as unset. An invalid value is reported, and the
//! default is used instead. The libraries read the endpoint, headers, compression and limits themselves.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use opentelemetry_otlp::Protocol;
use opentelemetry_sdk::trace::Sampler;
use percent_encoding::percent_decode_str;
use reqwest::header::HeaderName;

/// Variables that the libraries read as whole numbers. They ignore other values without a word.
const NUMBERS: [&str; 7] = [
    "OTEL_BSP_EXPORT_TIMEOUT",
    "OTEL_BSP_SCHEDULE_DELAY",
    "OTEL_EXPORTER_OTLP_TIMEOUT",
    "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT",
    "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT",
    "OTEL_SPAN_EVENT_COUNT_LIMIT",
    "OTEL_SPAN_LINK_COUNT_LIMIT",
];

/// Maximum length of the queue of spans. The queue is allocated at the start, and takes 24 MB at this length.
const SPANS_MAX: usize = 65_536;

/// Timeout to use for `OTEL_EXPORTER_OTLP_TIMEOUT=0`, which means no limit.
const NO_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// How traces are exported.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) protocol: Protocol,
    /// `None` if the collector is reached without TLS.
    pub(super) tls: Option<TlsFiles>,
    /// Timeout for one export.
    pub(super) timeout: Duration,
    /// Maximum number of spans that wait to be exported.
    pub(super) queue_spans: usize,
    /// Maximum number of spans in one export.
    pub(super) batch_spans: usize,
    pub(super) sampler: Sampler,
    /// Whether a span continues the trace in its request's `traceparent` header.
    pub(super) continues_traces: bool,
    /// The attributes of the resource, such as `service.name`.
    pub(super) attributes: BTreeMap<String, String>,
}

/// PEM files for the connection to the collector.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TlsFiles {
    /// The certificates to trust instead of the system's.
    pub(super) ca: Option<PathBuf>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
}

/// The environment, and the warnings about it so far.
pub(super) struct Variables {
    values: BTreeMap<String, String>,
    pub(super) warnings: Vec<String>,
}

impl Variables {
    pub(super) fn new(values: impl IntoIterator<Item = (String, String)>) -> Self {
        let (empty, values): (BTreeMap<_, _>, BTreeMap<_, _>) =
            values.into_iter().partition(|(_, value)| value.trim().is_empty());
        let mut warnings = Vec::new();
        if empty.contains_key("OTEL_EXPORTER_OTLP_TRACES_HEADERS") && values.contains_key("OTEL_EXPORTER_OTLP_HEADERS")
        {
            warnings
                .push("no OTLP headers are sent, because OTEL_EXPORTER_OTLP_TRACES_HEADERS is empty: unset it".into());
        }
        Self { values, warnings }
    }

    /// Returns `None` if no traces are to be exported.
    pub(super) fn settings(&mut self) -> Option<Settings> {
        if self.is_true("OTEL_SDK_DISABLED") {
            return None;
        }
        let endpoint = self.get(&self.of_exporter("ENDPOINT")).map(str::to_ascii_lowercase);
        let exporters = self.choices("OTEL_TRACES_EXPORTER", &["otlp", "none"]);
        if !exporters.map_or(endpoint.is_some(), |exporters| exporters.contains(&"otlp")) {
            return None;
        }
        let protocol = match self.choice(&self.of_exporter("PROTOCOL"), &["grpc", "http/protobuf", "http/json"]) {
            Some("http/protobuf") => Protocol::HttpBinary,
            Some("http/json") => Protocol::HttpJson,
            _ => Protocol::Grpc,
        };
        self.choice(&self.of_exporter("COMPRESSION"), &["gzip", "none"]);
        for name in NUMBERS {
            if self.values.get(name).is_some_and(|value| value.parse::<u64>().is_err()) {
                self.ignore(name, "a whole number");
            }
        }
        let headers = self.of_exporter("HEADERS");
        if self.get(&headers).is_some_and(|list| !list.split_terminator(',').all(is_header)) {
            // Do not log the value, because it usually holds a credential.
            self.warnings.push(format!("a header in {headers} is ignored: expected NAME=VALUE,NAME=VALUE"));
        }
        let is_insecure = self.is_true(&self.of_exporter("INSECURE"));
        let uses_tls = endpoint.is_some_and(|url| url.starts_with("https://") || !(url.contains("://") || is_insecure));
        let file = |name| self.get(&self.of_exporter(name)).map(PathBuf::from);
        let files =
            TlsFiles { ca: file("CERTIFICATE"), certificate: file("CLIENT_CERTIFICATE"), key: file("CLIENT_KEY") };
        if !uses_tls && (files.ca.is_some() || files.certificate.is_some()) {
            self.warnings
                .push("the OTLP certificates are not used, because the endpoint does not begin with https://".into());
        }
        let timeout = self.get(&self.of_exporter("TIMEOUT")).and_then(|millis| millis.parse().ok());
        // mökv only receives requests, so it has no baggage to pass on.
        let propagators = self.choices("OTEL_PROPAGATORS", &["tracecontext", "baggage", "none"]);
        Some(Settings {
            protocol,
            tls: uses_tls.then_some(files),
            timeout: if timeout == Some(0) { NO_TIMEOUT } else { Duration::from_millis(timeout.unwrap_or(10_000)) },
            queue_spans: self.spans("OTEL_BSP_MAX_QUEUE_SIZE").unwrap_or(2048),
            batch_spans: self.spans("OTEL_BSP_MAX_EXPORT_BATCH_SIZE").unwrap_or(512),
            sampler: self.sampler(),
            continues_traces: propagators.is_none_or(|propagators| propagators.contains(&"tracecontext")),
            attributes: self.attributes(),
        })
    }

    fn spans(&mut self, name: &str) -> Option<usize> {
        let spans = self.get(name)?.parse().ok().filter(|spans| (1..=SPANS_MAX).contains(spans));
        if spans.is_none() {
            self.ignore(name, &format!("a number from 1 to {SPANS_MAX}"));
        }
        spans
    }

    fn sampler(&mut self) -> Sampler {
        let known = [
            "always_on",
            "always_off",
            "traceidratio",
            "parentbased_always_on",
            "parentbased_always_off",
            "parentbased_traceidratio",
        ];
        let name = self.choice("OTEL_TRACES_SAMPLER", &known).unwrap_or("parentbased_always_on");
        let root = match name.trim_start_matches("parentbased_") {
            "always_on" => Sampler::AlwaysOn,
            "always_off" => Sampler::AlwaysOff,
            _ => {
                let ratio = self.get("OTEL_TRACES_SAMPLER_ARG").unwrap_or("1").parse().ok();
                let ratio = ratio.filter(|ratio| (0.0..=1.0).contains(ratio));
                if ratio.is_none() {
                    self.ignore("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1, such as 0.25");
                }
                Sampler::TraceIdRatioBased(ratio.unwrap_or(1.0))
            }
        };
        if name.starts_with("parentbased_") { Sampler::ParentBased(Box::new(root)) } else { root }
    }

    fn attributes(&mut self) -> BTreeMap<String, String> {
        let decoded = |text: &str| percent_decode_str(text.trim()).decode_utf8().ok().map(String::from);
        let attribute = |text: &str| text.split_once('=').and_then(|(name, value)| decoded(name).zip(decoded(value)));
        let listed = self.get("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default().split_terminator(',');
        let mut attributes = listed.map(attribute).collect::<Option<BTreeMap<_, _>>>().unwrap_or_else(|| {
            self.ignore("OTEL_RESOURCE_ATTRIBUTES", "NAME=VALUE,NAME=VALUE");
            BTreeMap::new()
        });
        attributes.extend(self.get("OTEL_SERVICE_NAME").map(|name| ("service.name".into(), name.into())));
        attributes
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|value| value.trim())
    }

    /// Returns `OTEL_EXPORTER_OTLP_TRACES_<setting>` if that variable is set, and otherwise `OTEL_EXPORTER_OTLP_<setting>`.
    fn of_exporter(&self, setting: &str) -> String {
        let of_traces = format!("OTEL_EXPORTER_OTLP_TRACES_{setting}");
        if self.values.contains_key(&of_traces) { of_traces } else { format!("OTEL_EXPORTER_OTLP_{setting}") }
    }

    fn is_true(&mut self, name: &str) -> bool {
        self.choice(name, &["true", "false"]) == Some("true")
    }

    fn choice(&mut self, name: &str, known: &[&'static str]) -> Option<&'static str> {
        let value = self.get(name)?;
        let found = known.iter().copied().find(|known| known.eq_ignore_ascii_case(value));
        if found.is_none() {
            self.ignore(name, &format!("one of {}", known.join(", ")));
        }
        found
    }

    /// Returns the supported items of a list, or `None` if the variable is unset.
    fn choices(&mut self, name: &str, known: &[&'static str]) -> Option<Vec<&'static str>> {
        let items = self.get(name)?.to_ascii_lowercase();
        let mut found = Vec::new();
        for item in items.split_terminator(',').map(str::trim) {
            match known.iter().find(|known| **known == item) {
                Some(known) => found.push(*known),
                None => self.warnings.push(format!("{item} in {name} is ignored: mökv supports {}", known.join(", "))),
            }
        }
        Some(found)
    }

    fn ignore(&mut self, name: &str, expected: &str) {
        let value = self.get(name).unwrap_or_default();
        self.warnings.push(format!("{name}={value} is ignored: expected {expected}"));
    }
}

fn is_header(text: &str) -> bool {
    text.split_once('=').is_some_and(|(name, value)| name.trim().parse::<HeaderName>().is_ok() && !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads variables written as `NAME=VALUE NAME=VALUE`, without their prefix `OTEL_`.
    fn read(line: &str) -> (Option<Settings>, Vec<String>) {
        let values = line.split(' ').filter_map(|one| one.split_once('='));
        let mut variables = Variables::new(values.map(|(name, value)| (format!("OTEL_{name}"), value.to_owned())));
        (variables.settings(), variables.warnings)
    }

    #[test]
    fn an_endpoint_or_the_exporter_turns_traces_on() {
        for (line, is_on, warnings) in [
            ("", false, 0),
            ("EXPORTER_OTLP_ENDPOINT=", false, 0),
            ("EXPORTER_OTLP_ENDPOINT=http://c", true, 0),
            ("TRACES_EXPORTER=OTLP", true, 0),
            ("TRACES_EXPORTER=console,otlp", true, 1),
            ("TRACES_EXPORTER=zipkin EXPORTER_OTLP_ENDPOINT=http://c", false, 1),
            ("TRACES_EXPORTER=None EXPORTER_OTLP_ENDPOINT=http://c", false, 0),
            ("SDK_DISABLED=TRUE TRACES_EXPORTER=otlp", false, 0),
            ("SDK_DISABLED=1 TRACES_EXPORTER=otlp", true, 1),
        ] {
            let (settings, said) = read(line);
            assert_eq!((settings.is_some(), said.len()), (is_on, warnings), "{line}: {said:?}");
        }
    }

    #[test]
    fn values_take_effect_in_any_case() {
        let (settings, warnings) = read(
            "EXPORTER_OTLP_ENDPOINT=https://c EXPORTER_OTLP_PROTOCOL=grpc EXPORTER_OTLP_TRACES_PROTOCOL=HTTP/Protobuf \
             EXPORTER_OTLP_CERTIFICATE=Ca.crt TRACES_SAMPLER=TraceIdRatio TRACES_SAMPLER_ARG=0.25 PROPAGATORS=None \
             RESOURCE_ATTRIBUTES=service.name=orders%2Cdb",
        );
        let Settings { protocol, tls, sampler, continues_traces, attributes, .. } = settings.expect("traces are on");
        assert_eq!((protocol, continues_traces, warnings), (Protocol::HttpBinary, false, vec![]));
        assert_eq!(tls, Some(TlsFiles { ca: Some("Ca.crt".into()), certificate: None, key: None }));
        assert_eq!((&*format!("{sampler:?}"), &*attributes["service.name"]), ("TraceIdRatioBased(0.25)", "orders,db"));
    }

    #[test]
    fn invalid_values_are_named() {
        for wrong in [
            "EXPORTER_OTLP_PROTOCOL=thrift",
            "EXPORTER_OTLP_COMPRESSION=lz4",
            "EXPORTER_OTLP_TIMEOUT=10s",
            "TRACES_SAMPLER_ARG=25%",
            "PROPAGATORS=b3",
            "EXPORTER_OTLP_HEADERS=Authorization:abc==",
            "BSP_MAX_QUEUE_SIZE=0",
            "RESOURCE_ATTRIBUTES=team",
        ] {
            let (settings, warnings) = read(&format!("TRACES_EXPORTER=otlp TRACES_SAMPLER=traceidratio {wrong}"));
            let name = wrong.split('=').next().expect("a name");
            assert!(settings.is_some() && warnings.len() == 1 && warnings[0].contains(name), "{warnings:?}");
        }
    }
}
