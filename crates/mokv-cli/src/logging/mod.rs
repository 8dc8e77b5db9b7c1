//! Sets up the server log and the audit log. The server log goes to standard error and is coloured on a terminal.

pub mod audit;
pub(crate) mod file;
pub mod text;
pub(crate) mod writer;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::{io, panic};

use mokv_api::audit::TARGET;
use mokv_base::problems::{self, Problem};
use tracing::Level;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use self::audit::AuditLog;
use self::text::EscapedFields;
use self::writer::LogWriter;
use crate::exit::Failure;
use crate::output::use_colour;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Handles to the writers of the server log and the audit log.
#[derive(Clone)]
pub struct Logs {
    /// Writer for the main server log.
    pub node: LogWriter,
    /// Writer for the audit log, if a separate destination is configured.
    audit: Option<LogWriter>,
}

impl Logs {
    /// Flushes the audit log and the server log, with a short timeout for each.
    pub fn end(&self) {
        // Flush the audit log first, because its write errors are reported in the server log.
        self.audit.iter().chain([&self.node]).for_each(LogWriter::end);
    }
}

/// Initializes logging.
///
/// `level` is either a level such as `info` or a list of `target=level` directives. It applies only to the server log.
/// If `audit_log` is `None`, audit events go to the server log.
pub fn start(level: &str, audit_log: Option<AuditLog>) -> Result<Logs, Failure> {
    let filter = parse(level).map_err(|reason| Failure::usage(format!("log-level: {reason}")))?;
    let filter = match audit_log {
        Some(_) => filter.add_directive(format!("{TARGET}=off").parse().map_err(Failure::error)?),
        None => filter,
    };
    let ansi = use_colour(&io::stderr());
    let node = LogWriter::start(io::stderr(), Problem::ServerLog, report)
        .map_err(|error| Failure::error(format!("can't start threads: {error}")))?;
    let logs = Logs { node: node.clone(), audit: audit_log.as_ref().map(|log| log.0.clone()) };
    let node_log = tracing_subscriber::fmt::layer().with_writer(node).with_ansi(ansi).fmt_fields(EscapedFields);
    let audit_log = audit_log.map(|log| log.with_filter(Targets::new().with_target(TARGET, Level::INFO)));
    tracing_subscriber::registry().with(node_log.with_filter(filter)).with(audit_log).init();
    panic::set_hook(Box::new(|panic| {
        // Only the log gets the message, which can contain keys or values.
        let place = panic.location().map_or_else(String::new, |place| format!(" at {place}"));
        problems::report(Problem::Bug, format_args!("mökv panicked{place}. The log has the details: please report it"));
        // Join the panic location and the panic message into a single log line.
        let panic = panic.to_string().replacen('\n', " ", 1);
        let backtrace = Backtrace::capture();
        match backtrace.status() {
            BacktraceStatus::Captured => tracing::error!(%backtrace, "{panic}"),
            _ => tracing::error!("{panic}"),
        }
    }));
    Ok(logs)
}

/// Formats the warning about dropped log lines.
fn report(dropped: u64) -> String {
    format!("WARN mokv: {dropped} log lines have been dropped since startup because they could not be written\n")
}

/// Validates the `log-level` setting.
pub fn check(level: &str) -> Result<(), Failure> {
    parse(level).map(drop).map_err(|reason| Failure::usage(format!("log-level: {reason}")))
}

/// Log filter that hides openraft's errors about calls made after Raft has stopped. Every clean shutdown causes such
/// errors.
///
/// If a failure stops Raft, that failure is logged separately. To see the hidden errors, name `openraft::raft` in the
/// filter.
const CALLS_TO_STOPPED_RAFT: &str = "openraft::raft::raft_inner=off,openraft::raft::stream_append=off";

/// Parses the `log-level` setting into a filter. Audit events are included unless they are explicitly disabled.
fn parse(level: &str) -> Result<EnvFilter, String> {
    let level = level.to_ascii_lowercase();
    // Accept `warning` as an alias, because `EnvFilter` only understands `warn`.
    let level = level.split(',').map(|part| {
        part.trim().strip_suffix("warning").map_or_else(|| part.trim().to_owned(), |rest| format!("{rest}warn"))
    });
    let level = level.collect::<Vec<_>>().join(",");
    // Reject unknown levels. `EnvFilter` would treat a misspelled level as a target name and silently log nothing.
    if let Some(part) = level.split(',').find(|part| !part.contains('=') && !LEVELS.contains(part)) {
        return Err(format!("{part:?} is not a valid log level: use one of {}, or target=level", LEVELS.join(", ")));
    }
    let mut directives = match level.as_str() {
        "info" | "debug" | "trace" => format!("warn,openraft=error,mokv={level}"),
        _ => level,
    };
    if !directives.contains("openraft::raft") {
        directives = format!("{directives},{CALLS_TO_STOPPED_RAFT}");
    }
    if needs_audit_events(&directives) {
        directives = format!("{directives},{TARGET}=info");
    }
    EnvFilter::builder().parse(directives).map_err(|error| error.to_string())
}

/// Returns whether the filter needs an extra directive to enable audit events.
///
/// Audit events must remain visible at the `warn` and `error` levels. Only `off` or an explicit directive for the audit
/// target can hide them.
fn needs_audit_events(directives: &str) -> bool {
    let parts = directives.split(',').map(|part| part.split_once('=').unwrap_or(("", part)));
    // The directive with the longest matching target takes precedence.
    let deciding = parts.filter(|(target, _)| TARGET.starts_with(target)).max_by_key(|(target, _)| target.len());
    deciding.is_none_or(|(target, level)| target != TARGET && level.parse().ok() != Some(LevelFilter::OFF))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_levels_and_filters() {
        for level in
            ["info", "WARN", "warning", "off", "info,openraft=warn", "mokv_server=debug", "Warning, openraft=warning"]
        {
            parse(level).expect(level);
        }
        assert_eq!(
            parse("warning,openraft=info").expect("a filter").to_string(),
            "openraft::raft::stream_append=off,openraft::raft::raft_inner=off,mokv::audit=info,openraft=info,warn"
        );
        for level in ["", "inof", "info,openraft", "openraft=loud"] {
            parse(level).expect_err(level);
        }
    }

    #[test]
    fn hides_calls_to_a_stopped_raft_but_not_its_failure() {
        for level in ["error", "warn", "info", "info,openraft=warn"] {
            let subscriber = tracing_subscriber::fmt().with_env_filter(parse(level).expect(level)).finish();
            tracing::subscriber::with_default(subscriber, || {
                assert!(tracing::enabled!(target: "openraft::core::raft_core", tracing::Level::ERROR));
                assert!(!tracing::enabled!(target: "openraft::raft::raft_inner", tracing::Level::ERROR));
            });
        }
    }

    #[test]
    fn only_off_hides_audit_events() {
        for level in ["error", "warn", "info", "openraft=debug", "off,mokv=warn"] {
            let filter = parse(level).expect(level).to_string();
            assert!(filter.contains("mokv::audit=info"), "{level}: {filter}");
        }
        for level in ["off", "off,openraft=info", "info,mokv=off", "info,mokv::audit=off"] {
            let filter = parse(level).expect(level).to_string();
            assert!(!filter.contains("mokv::audit=info"), "{level}: {filter}");
        }
    }
}
