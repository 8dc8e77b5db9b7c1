//! Implements the `mokv backup status` command.

use std::time::Duration;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::moment::moment;
use mokv_cli::exit::Failure;
use mokv_cli::output::wrap::wrap;
use mokv_cli::output::{self, ValueFormat, ValueOutput};
use mokv_cli::process::terminal;
use mokv_client::messages::{BackupHealth, BackupSpan, GetBackupResponse};
use mokv_proto::duration::write_duration;
use serde::Serialize;

const EXIT: &str = "\
Exits with code 0 if the backup is healthy, and with code 1 if it is failing or its health is unknown. A backup is \
healthy if it is complete, uploads work, no change is more than a minute overdue, and a test restore has succeeded \
within three days.

Examples:
  mokv backup status
  mokv backup status -o json | jq .safe.revision";

/// Show whether the backup is healthy and which time ranges can be restored
#[derive(Debug, Args)]
#[command(after_help = EXIT)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    output: ValueOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Serialize)]
struct Answer {
    target: String,
    safe: Option<SpanJson>,
    spans: Vec<SpanJson>,
    /// Time of the last successful test restore, in milliseconds since the Unix epoch.
    proven_ms: Option<u64>,
    problem: Option<String>,
    /// One of `healthy`, `unknown` and `failing`.
    health: &'static str,
    /// Age of the oldest change that is not in the backup, or `None` if the backup has every change.
    lag_ms: Option<u64>,
    /// Whether the ranges before the newest snapshot have been listed yet.
    history_known: bool,
    warning: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
struct SpanJson {
    from_ms: u64,
    until_ms: u64,
    revision: u64,
}

impl From<&BackupSpan> for SpanJson {
    fn from(span: &BackupSpan) -> Self {
        Self { from_ms: span.from_ms, until_ms: span.until_ms, revision: span.revision }
    }
}

impl StatusArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let found = self.cluster.client()?.backup().await?;
        match self.output.format {
            ValueFormat::Plain => output::text(&report(&found, terminal::width()))?,
            ValueFormat::Json => {
                let spans: Vec<SpanJson> = found.spans.iter().map(SpanJson::from).collect();
                let some = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
                output::json(&Answer {
                    target: found.target.clone(),
                    safe: spans.last().cloned(),
                    spans,
                    proven_ms: Some(found.proven_ms).filter(|time_ms| *time_ms != 0),
                    problem: some(&found.problem),
                    health: in_words(found.health()),
                    lag_ms: found.lag_ms,
                    history_known: !found.history_unknown,
                    warning: some(&found.warning),
                })?;
            }
        }
        if found.health() == BackupHealth::Healthy { Ok(()) } else { Err(Failure::error(found.problem)) }
    }
}

fn in_words(health: BackupHealth) -> &'static str {
    match health {
        BackupHealth::Healthy => "healthy",
        BackupHealth::Failing => "failing",
        BackupHealth::Unknown | BackupHealth::Unspecified => "unknown",
    }
}

/// Formats the status as labelled lines. `width` is the width of the terminal, or `None` for a pipe.
fn report(found: &GetBackupResponse, width: Option<usize>) -> String {
    let GetBackupResponse { target, spans, proven_ms, now_ms, lag_ms, warning, .. } = found;
    let is_whole = found.health() == BackupHealth::Healthy && lag_ms.is_none();
    let health = match (spans.last(), lag_ms) {
        (Some(last), _) if is_whole => format!("healthy: everything is safe, up to revision {}", last.revision),
        (_, Some(lag_ms)) if found.health() == BackupHealth::Healthy => {
            format!(
                "healthy: the changes of the last {} are waiting for the next upload",
                write_duration(Duration::from_millis((*lag_ms).max(1000)))
            )
        }
        _ => in_words(found.health()).to_owned(),
    };
    let mut lines = vec![("location", target.clone()), ("health", health)];
    for (number, range) in spans.iter().enumerate() {
        let until = if is_whole && number + 1 == spans.len() { "now".to_owned() } else { moment(range.until_ms) };
        let label = if number == 0 { "can restore" } else { "and" };
        lines.push((label, format!("from {} until {until} (revision {})", moment(range.from_ms), range.revision)));
    }
    match (spans.is_empty(), found.history_unknown) {
        (true, _) => lines.push(("can restore", "not known".into())),
        (false, true) => lines.push(("older data", "not checked yet".into())),
        (false, false) => {}
    }
    let tested = match proven_ms {
        0 => "none so far: run one with `mokv backup verify`".to_owned(),
        _ => format!("last passed {} ago", write_duration(Duration::from_millis(now_ms.saturating_sub(*proven_ms)))),
    };
    lines.push(("test restore", tested));
    lines.extend(Some(("warning", warning.clone())).filter(|_| !warning.is_empty()));
    lines.iter().map(|(label, text)| wrap(&format!("{label:<14}"), text, 14, width)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_each_range_and_calls_only_a_healthy_backup_safe() {
        let span = |from_ms, until_ms, revision| BackupSpan { from_ms, until_ms, revision };
        let day = 86_400_000;
        let found = GetBackupResponse {
            target: "/mnt/backups".into(),
            spans: vec![span(day, 2 * day, 40), span(3 * day, 4 * day, 90)],
            proven_ms: 4 * day - 5 * 3_600_000,
            now_ms: 4 * day + 3000,
            health: BackupHealth::Healthy.into(),
            ..GetBackupResponse::default()
        };
        let [first, second, third] = [1, 2, 3].map(|days| moment(days * day));
        let expected = format!(
            "location      /mnt/backups\n\
             health        healthy: everything is safe, up to revision 90\n\
             can restore   from {first} until {second} (revision 40)\n\
             and           from {third} until now (revision 90)\n\
             test restore  last passed 5h ago\n"
        );
        assert_eq!(report(&found, None), expected);
        let narrow = report(&found, Some(50));
        assert!(narrow.contains("is safe, up to\n              revision 90\n"), "{narrow}");
        let behind = report(&GetBackupResponse { lag_ms: Some(3000), ..found.clone() }, None);
        assert!(behind.contains("the changes of the last 3s are waiting"), "{behind}");
        let unknown = report(&GetBackupResponse { health: BackupHealth::Unknown.into(), ..found }, None);
        assert!(!unknown.contains("safe") && !unknown.contains("until now"), "{unknown}");
    }
}
