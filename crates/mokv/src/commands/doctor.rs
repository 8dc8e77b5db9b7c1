//! Implements the `mokv doctor` command.

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output::wrap::wrap;
use mokv_cli::output::{self, ValueFormat, ValueOutput};
use mokv_cli::process::terminal;
use mokv_client::messages::{DiagnoseResponse, Finding, Severity};
use serde::Serialize;

const EXIT: &str = "\
Exit codes: 0 if the cluster is healthy, 1 if a problem needs attention, 4 if no node is reachable.

Examples:
  mokv doctor
  mokv doctor -o json | jq -r '.findings[].summary'";

/// Diagnose cluster problems and suggest fixes
///
/// The first reachable node collects status reports and recent events from all other nodes.
#[derive(Debug, Args)]
#[command(after_help = EXIT)]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    output: ValueOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Serialize)]
struct Answer {
    findings: Vec<FindingJson>,
    voters: u32,
    /// Number of additional voter failures that the cluster can tolerate without losing quorum.
    tolerates: u32,
}

#[derive(Debug, Serialize)]
struct FindingJson {
    kind: String,
    severity: &'static str,
    summary: String,
    evidence: Vec<String>,
    commands: Vec<String>,
    nodes: Vec<String>,
}

impl From<Finding> for FindingJson {
    fn from(finding: Finding) -> Self {
        let severity = finding.severity().name();
        let Finding { kind, summary, evidence, commands, nodes, .. } = finding;
        Self { kind, severity, summary, evidence, commands, nodes }
    }
}

impl DoctorArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let diagnosis = self.cluster.client()?.diagnose().await?;
        let open = diagnosis.findings.iter().filter(|finding| finding.severity() != Severity::Info).count();
        match self.output.format {
            ValueFormat::Plain => output::text(&report(&diagnosis, terminal::width()))?,
            ValueFormat::Json => {
                let DiagnoseResponse { findings, voters, tolerates, .. } = diagnosis;
                let findings = findings.into_iter().map(FindingJson::from).collect();
                output::json(&Answer { findings, voters, tolerates })?;
            }
        }
        match open {
            0 => Ok(()),
            1 => Err(Failure::error("1 finding needs attention")),
            open => Err(Failure::error(format!("{open} findings need attention"))),
        }
    }
}

/// Describes the cluster's fault tolerance, e.g. `3 voters: the cluster can tolerate 1 failure`. Scripts may depend on
/// the shorter wording that a pipe gets.
pub(crate) fn redundancy(diagnosis: &DiagnoseResponse, on_terminal: bool) -> String {
    let DiagnoseResponse { findings, voters, tolerates, .. } = diagnosis;
    let voters = format!("{voters} voter{}", if *voters == 1 { "" } else { "s" });
    if findings.iter().any(|finding| finding.kind == "no_leader") {
        let effect = if on_terminal { "writes are blocked until one is elected" } else { "writes wait" };
        return format!("{voters}, no leader: {effect}");
    }
    match tolerates {
        0 if on_terminal => format!("{voters}: the cluster can't tolerate a failure"),
        _ if on_terminal => format!("{voters}: the cluster can tolerate {}", output::counted(tolerates, "failure")),
        0 => format!("{voters}: none may fail"),
        tolerates => format!("{voters}: {tolerates} may fail"),
    }
}

/// Formats a diagnosis as a summary line followed by one paragraph per finding. `width` is the width of the
/// terminal, or `None` for a pipe. Commands are not wrapped, so that they can be copied.
fn report(diagnosis: &DiagnoseResponse, width: Option<usize>) -> String {
    let findings = &diagnosis.findings;
    let mut text = format!("{}\n", redundancy(diagnosis, width.is_some()));
    if findings.is_empty() {
        text.push_str(if width.is_some() { "No problems found\n" } else { "No findings\n" });
    }
    for finding in findings {
        text.push('\n');
        text.push_str(&wrap(&format!("{}: ", finding.severity().name()), &finding.summary, 4, width));
        finding.evidence.iter().for_each(|line| text.push_str(&wrap("  ", line, 4, width)));
        finding.commands.iter().for_each(|command| text.push_str(&format!("  $ {command}\n")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_includes_evidence_and_commands() {
        let silent = Finding {
            severity: Severity::Warning.into(),
            summary: "node-3 does not answer".into(),
            evidence: vec!["the leader heard from it 9 s ago".into()],
            commands: vec!["mokv member remove node-3".into()],
            ..Finding::default()
        };
        let diagnosis = DiagnoseResponse { findings: vec![silent], voters: 3, ..DiagnoseResponse::default() };
        assert_eq!(
            report(&diagnosis, None),
            "3 voters: none may fail\n\nwarning: node-3 does not answer\n  the leader heard from it 9 s ago\n  $ mokv member remove node-3\n"
        );
        assert_eq!(
            report(&DiagnoseResponse { voters: 1, ..Default::default() }, None),
            "1 voter: none may fail\nNo findings\n"
        );
        assert_eq!(
            report(&diagnosis, Some(30)),
            "3 voters: the cluster can't tolerate a failure\n\nwarning: node-3 does not\n    answer\n  the leader heard from it 9 s\n    ago\n  $ mokv member remove node-3\n"
        );
    }
}
