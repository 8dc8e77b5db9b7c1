//! Implements the `mokv backup status` command.

use clap::Args;
use mokv_client::messages::{BackupSpan, GetBackupResponse};
use serde::Serialize;

use crate::cluster_args::ClusterArgs;
use crate::exit::Failure;
use crate::moment::moment;
use crate::output::{self, ValueFormat, ValueOutput};

const EXIT: &str = "\
Exits with code 0 if the backup is at most one minute behind, and with code 1 if it is further behind, failing or missing.

Examples:
  mokv backup status
  mokv backup status -o json | jq .safe.revision";

/// Maximum backup lag in milliseconds before `mokv backup status` reports a failure.
const BEHIND_MAX_MS: u64 = 60_000;

/// Show how recent the backup is and which time ranges can be restored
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
            ValueFormat::Plain => output::text(&report(&found))?,
            ValueFormat::Json => {
                let spans: Vec<SpanJson> = found.spans.iter().map(SpanJson::from).collect();
                let some = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
                output::json(&Answer {
                    target: found.target.clone(),
                    safe: spans.last().cloned(),
                    spans,
                    proven_ms: Some(found.proven_ms).filter(|time_ms| *time_ms != 0),
                    problem: some(&found.problem),
                })?;
            }
        }
        match found.spans.last() {
            _ if !found.problem.is_empty() => Err(Failure::error(found.problem)),
            None => Err(Failure::error("no backup exists yet: the first one should be written within a few seconds")),
            Some(last) if last.revision < found.revision && last.until_ms + BEHIND_MAX_MS < found.now_ms => {
                Err(Failure::error(format!(
                    "revisions {} to {} have not been backed up yet",
                    last.revision + 1,
                    found.revision
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Formats a duration in a single unit, e.g. `3 s` or `5 min`.
fn span(millis: u64) -> String {
    match millis / 1000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

fn report(found: &GetBackupResponse) -> String {
    let GetBackupResponse { target, spans, proven_ms, now_ms, revision, .. } = found;
    let ago = |time_ms: u64| format!("{} ago", span(now_ms.saturating_sub(time_ms)));
    let mut text = format!("backup in {target}\n");
    let Some(last) = spans.last() else {
        text.push_str("nothing can be restored yet\n");
        return text;
    };
    text.push_str(&match last.revision >= *revision {
        true => format!("everything is safe, up to revision {}\n", last.revision),
        false => format!("safe up to {} ({}), revision {}\n", moment(last.until_ms), ago(last.until_ms), last.revision),
    });
    text.push_str(&match proven_ms {
        0 => "not tried yet: `mokv backup verify` does it now\n".to_owned(),
        proven_ms => format!("restored to try it {}\n", ago(*proven_ms)),
    });
    text.push_str(&format!("any moment since {}", moment(spans[0].from_ms)));
    for (number, gap) in spans.windows(2).enumerate() {
        let word = if number == 0 { " but from" } else { ", and from" };
        text.push_str(&format!("{word} {} to {}", moment(gap[0].until_ms), moment(gap[1].from_ms)));
    }
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_gaps() {
        let span = |from_ms, until_ms, revision| BackupSpan { from_ms, until_ms, revision };
        let day = 86_400_000;
        let found = GetBackupResponse {
            target: "/mnt/backups".into(),
            spans: vec![span(day, 2 * day, 40), span(3 * day, 4 * day, 90)],
            proven_ms: 4 * day - 5 * 3_600_000,
            now_ms: 4 * day + 3000,
            revision: 91,
            ..GetBackupResponse::default()
        };
        let text = report(&found);
        assert!(text.contains("(3 s ago), revision 90\n") && text.contains("restored to try it 5 h ago"), "{text}");
        let gap = format!(" but from {} to {}\n", moment(2 * day), moment(3 * day));
        assert!(text.ends_with(&gap), "{text}");
        let all = report(&GetBackupResponse { revision: 90, ..found });
        assert!(all.contains("everything is safe, up to revision 90"), "{all}");
    }
}
