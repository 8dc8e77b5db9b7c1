//! Finds clients that were refused, and the limits that they reached.

use mokv_base::types::units::timestamp;
use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{Finding, Offender};
use mokv_proto::phrases::{CLIENT_CERTIFICATE, COMPACTED, TLS_HANDSHAKE};

use super::builder::{Details, finding};
use super::nodes::percent;
use super::reports::ClusterReports;

/// Maximum number of clients and calls that the finding about expensive requests lists.
const OFFENDERS_MAX: usize = 10;

/// Reports the prefixes that are nearly full. All nodes hold the same data, so one node's report is enough.
pub(super) fn full_prefixes(view: &ClusterReports<'_>) -> Vec<Finding> {
    let prefixes = view.leader().or_else(|| view.answering().next()).into_iter().flat_map(|node| &node.full_prefixes);
    let findings = prefixes.map(|full| {
        let name = String::from_utf8_lossy(&full.prefix);
        let limits = [(full.keys, full.max_keys, "keys"), (full.bytes, full.max_bytes, "bytes")];
        let fullest = limits.iter().filter_map(|(used, max, _)| percent(*used, *max)).max().unwrap_or(0);
        let summary =
            format!("The prefix {name:?} is {fullest} % full. Writes that would exceed its limit are refused");
        let figures =
            limits.iter().filter(|(_, max, _)| *max > 0).map(|(used, max, unit)| format!("{used} of {max} {unit}"));
        finding("prefix_full", Severity::Warning, summary).because(figures).helped_by("mokv prefix list")
    });
    findings.collect()
}

/// Names the clients behind refused and very expensive requests. The limits have protected the cluster, so this is only
/// information.
pub(super) fn offenders(view: &ClusterReports<'_>) -> Option<Finding> {
    let is_meant = |offender: &Offender| !offender.what.starts_with(COMPACTED) && !is_of_connection(offender);
    of_calls(view, "expensive_requests", "refused or very expensive in the last hour", is_meant)
}

/// Lists the clients whose requests failed because a revision had been compacted.
pub(super) fn compacted_clients(view: &ClusterReports<'_>) -> Option<Finding> {
    let summary = "for a compacted revision in the last hour, so the client had to start over";
    let advice = "either a client has called Compact, or the history is too short: see the metric \
                  mokv_history_age_seconds, and raise memory-budget or history-size";
    Some(
        of_calls(view, "compacted_clients", summary, |offender| offender.what.starts_with(COMPACTED))?
            .because([advice.into()]),
    )
}

/// Lists the clients that could not connect because of TLS. Anyone can cause that, so this is only information.
pub(super) fn refused_clients(view: &ClusterReports<'_>) -> Option<Finding> {
    let summary = "Clients could not connect in the last hour, because of a certificate or another TLS error";
    let found = finding("refused_clients", Severity::Info, summary.into());
    with_clients(view, found, |offender| offender.call == TLS_HANDSHAKE)
}

pub(super) fn expiring_clients(view: &ClusterReports<'_>) -> Option<Finding> {
    let summary = "Clients use certificates that expire soon: renew them";
    let found = finding("client_certificate", Severity::Warning, summary.into());
    with_clients(view, found, |offender| offender.call == CLIENT_CERTIFICATE)
}

fn is_of_connection(offender: &Offender) -> bool {
    [TLS_HANDSHAKE, CLIENT_CERTIFICATE].contains(&offender.call.as_str())
}

/// Builds a finding from the reported client calls that match the predicate `is_meant`. `summary` completes a sentence
/// that begins like "3 requests were".
fn of_calls(
    view: &ClusterReports<'_>,
    kind: &str,
    summary: &str,
    is_meant: impl Fn(&Offender) -> bool,
) -> Option<Finding> {
    let all = view.nodes.iter().flat_map(|node| &node.offenders).filter(|offender| is_meant(offender));
    let count = all.map(|offender| offender.count).reduce(u64::saturating_add)?;
    let requests = if count == 1 { "1 request was".to_owned() } else { format!("{count} requests were") };
    with_clients(view, finding(kind, Severity::Info, format!("{requests} {summary}")), is_meant)
}

/// Adds the clients that match `is_meant` to a finding. Returns `None` if there are none.
fn with_clients(view: &ClusterReports<'_>, found: Finding, is_meant: impl Fn(&Offender) -> bool) -> Option<Finding> {
    let all = view.nodes.iter().flat_map(|node| node.offenders.iter().map(move |one| (node, one)));
    let mut all: Vec<_> = all.filter(|(_, offender)| is_meant(offender)).collect();
    all.sort_by_key(|(_, offender)| std::cmp::Reverse(offender.count));
    let evidence = all.iter().take(OFFENDERS_MAX).map(|(node, offender)| {
        let Offender { user, address, call, what, count, last_ms_ago } = offender;
        let client = if user.is_empty() { "a client".to_owned() } else { format!("user {user:?}") };
        let when = timestamp(view.now_ms.saturating_sub(*last_ms_ago));
        let times = if *count == 1 { format!("at {when}") } else { format!("{count} times, last at {when}") };
        match is_of_connection(offender) {
            true => format!("{client} at {address} connected to {} ({times}), and {what}", node.name),
            false => format!("{client} at {address} called {call} on {} ({times}), {what}", node.name),
        }
    });
    let nodes = view.nodes.iter().filter(|node| node.offenders.iter().any(&is_meant));
    (!all.is_empty()).then(|| found.because(evidence).on(nodes))
}
