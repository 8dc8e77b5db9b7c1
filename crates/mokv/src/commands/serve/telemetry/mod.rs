//! Exports traces over OTLP, configured through the standard OpenTelemetry environment variables.
//!
//! A fault here never stops the node. It is recorded as a problem.

mod exporter;
mod settings;

use std::env;

use mokv_base::environment::traces;
use mokv_base::problems::{Problem, Tracker};
use opentelemetry::{KeyValue, global};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::TelemetryResourceDetector;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider};

use self::exporter::{CANNOT_EXPORT, Exporter};
use self::settings::Variables;
use super::LOG_TARGET;

/// A guard that flushes pending spans when dropped. If the exporter could not be created, it holds that problem.
pub(crate) struct Telemetry(Result<SdkTracerProvider, Tracker>);

impl Drop for Telemetry {
    fn drop(&mut self) {
        // Ignore errors, because the collector may be unreachable during shutdown.
        drop(self.0.as_ref().map(SdkTracerProvider::shutdown));
    }
}

/// Starts exporting traces if the environment asks for that.
pub(crate) fn start(node_name: &str) -> Option<Telemetry> {
    let lossy = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let mut variables = Variables::new(env::vars_os().map(|(name, value)| (lossy(name), lossy(value))));
    let settings = variables.settings();
    variables.warnings.iter().for_each(|warning| tracing::warn!(target: LOG_TARGET, "{warning}"));
    let mut settings = settings?;
    let mut problem = Tracker::new(Problem::Traces);
    let Some(exporter) = problem.check(CANNOT_EXPORT, Exporter::new(&settings)) else {
        return Some(Telemetry(Err(problem)));
    };
    for (name, value) in
        [("service.name", "mokv"), ("service.instance.id", node_name), ("service.version", crate::VERSION)]
    {
        settings.attributes.entry(name.into()).or_insert_with(|| value.into());
    }
    let attributes = settings.attributes.into_iter().map(|(name, value)| KeyValue::new(name, value));
    let resource =
        Resource::builder_empty().with_detector(Box::new(TelemetryResourceDetector)).with_attributes(attributes);
    let batches = BatchConfigBuilder::default().with_max_queue_size(settings.queue_spans);
    let batches = batches.with_max_export_batch_size(settings.batch_spans).build();
    let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batches).build();
    let provider = SdkTracerProvider::builder().with_span_processor(processor).with_sampler(settings.sampler);
    let provider = provider.with_resource(resource.build()).build();
    if settings.continues_traces {
        global::set_text_map_propagator(TraceContextPropagator::new());
    }
    global::set_tracer_provider(provider.clone());
    traces::switch_on();
    Some(Telemetry(Ok(provider)))
}
