//! Writes audit events to a dedicated log, one JSON object per line.

use std::fmt::Debug;
use std::io::{self, Write};
use std::path::Path;

use mokv_base::problems::Problem;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::{Context, Layer};

use crate::exit::Failure;
use crate::logging::file::LogFile;
use crate::logging::text::escaped;
use crate::logging::writer::LogWriter;

/// A `tracing` layer that writes each event as a line of JSON. Combine it with a filter that selects only audit events.
pub struct AuditLog(pub(crate) LogWriter);

impl AuditLog {
    /// Opens the audit log at `path` for appending. The path `-` selects standard output.
    pub fn open(path: &Path) -> Result<Self, Failure> {
        let failed = |error: io::Error| Failure::error(format!("audit-log: {}: {error}", path.display()));
        let writer = match path == Path::new("-") {
            true => LogWriter::start(io::stdout(), Problem::AuditLog, report),
            false => LogFile::open(path.to_owned()).and_then(|file| LogWriter::start(file, Problem::AuditLog, report)),
        };
        writer.map(Self).map_err(failed)
    }
}

impl<S: Subscriber> Layer<S> for AuditLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::now();
        event.record(&mut fields);
        // Ignore the result, because `LogWriter` already counts the lines that it drops.
        self.0.clone().write_all(fields.line().as_bytes()).unwrap_or_default();
    }
}

/// Builds an audit record that reports the number of dropped lines.
fn report(dropped: u64) -> String {
    let mut fields = Fields::now();
    let detail = format!("{dropped} lines have been dropped since startup because they could not be written");
    for (name, value) in [("call", "audit log"), ("result", "incomplete"), ("detail", &detail)] {
        fields.0.insert(name.into(), value.into());
    }
    fields.line()
}

/// The fields of a `tracing` event, collected into a JSON object.
struct Fields(Map<String, Value>);

impl Fields {
    /// Creates a field set that contains only the current timestamp.
    fn now() -> Self {
        let mut time = String::new();
        // Writing to a `String` cannot fail.
        SystemTime.format_time(&mut Writer::new(&mut time)).unwrap_or_default();
        Self(Map::from_iter([("time".to_owned(), time.into())]))
    }

    fn line(self) -> String {
        // Also escape the control characters that JSON serialization leaves unescaped.
        format!("{}\n", escaped(&Value::Object(self.0).to_string()))
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
