//! Finds problems of a single node and of its links.

use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{Finding, NodeReport};
use mokv_proto::phrases::DISK_IS_FULL;

use super::builder::{Details, finding, names};
use super::reports::{ClusterReports, has_stalled_disk, is_refused, is_starved, passes};
use super::{CLOCK_MS, HOUR_MS, NEARLY_FULL, REACH_TIMEOUT};

/// The p99 sync latency, in microseconds, at which a disk is reported as slow. Slow syncs delay every write and can
/// trigger elections.
const SLOW_SYNC_US: u64 = 100_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// Warn about a certificate this many milliseconds before it expires.
const CERTIFICATE_MS: u64 = 14 * DAY_MS;

/// Grace period after startup during which a node is not reported as unready, because it may still be catching up.
const STARTING_MS: u64 = 15_000;

pub(super) fn silent(view: &ClusterReports<'_>, node: &NodeReport) -> Finding {
    let NodeReport { name, rpc_addr, .. } = node;
    if is_starved(node) {
        let summary = format!("{name} did not answer in time, probably because it waits for a processor");
        return finding("silent_node", Severity::Warning, summary).node_fault(node, "not responding").on([node]);
    }
    let heard = node.heard_ms.map(|ago| format!("last contact with the leader was {} s ago", ago / 1000));
    let reached_by: Vec<&NodeReport> = view.answering().filter(|other| other.reaches.contains(&node.node_id)).collect();
    if !reached_by.is_empty() {
        let summary = format!("{name} is reachable from {}, but not from the queried node", names(reached_by.clone()));
        let cut_off = view.answering().filter(|other| !other.reaches.contains(&node.node_id));
        return finding("unreachable", Severity::Warning, summary)
            .link_faults(cut_off.map(|other| [other, node]), "unreachable")
            .because(heard)
            .because([format!("check the network path to {rpc_addr}")])
            .on([node]);
    }
    if !node.reaches.is_empty() {
        let summary = format!(
            "{name} is running, but no node can connect to it: check the firewall for connections to {rpc_addr}"
        );
        return finding("silent_node", Severity::Warning, summary)
            .node_fault(node, "running, but unreachable")
            .because(heard)
            .on([node]);
    }
    let summary =
        format!("{name} does not answer at {rpc_addr}: start the node, restart it if it is hung, or check the network");
    let found =
        finding("silent_node", Severity::Warning, summary).node_fault(node, "not responding").because(heard).on([node]);
    // Suggest removing the member only if there is a leader, because membership changes require one.
    match view.leader() {
        Some(_) => found.helped_by(&format!("mokv member remove {name}    # only if it is lost for good")),
        None => found,
    }
}

pub(super) fn no_space(node: &NodeReport) -> Option<Finding> {
    if node.no_space.is_empty() {
        return None;
    }
    let problem = if node.no_space.starts_with(DISK_IS_FULL) { "full disk" } else { "memory quota reached" };
    let summary = format!("{} refuses writes: {}", node.name, node.no_space);
    Some(finding("no_space", Severity::Critical, summary).node_fault(node, problem).on([node]))
}

pub(super) fn of_node(view: &ClusterReports<'_>, node: &NodeReport) -> Vec<Finding> {
    let name = &node.name;
    let mut found = Vec::new();
    let mut add = |kind: &str, severity, summary| found.push(finding(kind, severity, summary).on([node]));
    if node.no_space.is_empty() {
        let used = node.disk_bytes.saturating_sub(node.disk_free_bytes);
        if let Some(percent) = percent(used, node.disk_bytes).filter(|percent| *percent >= NEARLY_FULL) {
            let summary = format!("The disk of {name} is {percent} % full. Writes will be rejected once it is full");
            add("disk_nearly_full", Severity::Warning, summary);
        }
        if let Some(percent) = percent(node.memory_bytes, node.memory_quota_bytes).filter(|used| *used >= NEARLY_FULL) {
            let summary = format!("The store uses {percent} % of its quota on {name}. Writes are rejected at 100 %");
            add("quota_nearly_reached", Severity::Warning, summary);
        }
    }
    if node.certificate_expires_ms != 0 && node.certificate_expires_ms < view.now_ms + CERTIFICATE_MS {
        let left = node.certificate_expires_ms.saturating_sub(view.now_ms);
        let (severity, when) = match left {
            0 => (Severity::Critical, "has expired".to_owned()),
            left => (Severity::Warning, format!("expires in {} days", left / DAY_MS)),
        };
        add("certificate", severity, format!("The certificate of {name} {when}: renew it with `mokv cert`"));
    }
    if !node.warning.is_empty() {
        add("warning", Severity::Warning, format!("{name}: {}", node.warning));
    }
    if !node.backup_warning.is_empty() {
        add(
            "backup_warning",
            Severity::Warning,
            format!("The backup needs attention: {} (reported by {name})", node.backup_warning),
        );
    }
    let ahead = node.clock_ahead_ms - median(view.answering().map(|node| node.clock_ahead_ms).collect());
    if ahead.abs() > CLOCK_MS {
        let way = if ahead > 0 { "ahead" } else { "behind" };
        let summary = format!(
            "The clock of {name} is {} s {way}. This affects certificate checks and log timestamps. While \
             another voter is down, it can delay absolute ends, and keep TTLs from counting a full stop",
            ahead.abs() / 1000
        );
        add("clock", Severity::Warning, summary);
    }
    found
}

/// Reports a node that is not ready, lags behind or has a slow disk.
pub(super) fn delays(view: &ClusterReports<'_>, node: &NodeReport) -> Vec<Finding> {
    let name = &node.name;
    let mut found = Vec::new();
    let warning = |kind: &str, summary: String, problem: &str| {
        finding(kind, Severity::Warning, summary).node_fault(node, problem).on([node])
    };
    // Always report a stalled disk, because it may be the reason why there is no leader.
    let is_stalled = has_stalled_disk(node);
    if is_stalled || (!node.ready && view.leader().is_some() && node.uptime_ms > STARTING_MS) {
        let summary = format!("{name} is not serving requests: {}", node.not_ready_reason);
        found.push(warning("not_ready", summary, if is_stalled { "stalled disk" } else { "not ready" }));
    }
    if node.behind_ms > 0 && view.leader().is_some_and(|leader| leader.behind_ms == 0) {
        let behind = format!("{} s behind", node.behind_ms / 1000);
        found.push(warning("lag", format!("{name} is {behind} the leader's log"), &behind));
    }
    if node.sync_p99_us >= SLOW_SYNC_US {
        let summary = format!(
            "The disk of {name} is slow: its p99 sync latency reached {} ms in the last minute. Each write waits until a majority of the voters have synced it",
            node.sync_p99_us / 1000
        );
        let advice = "look for other programs that write to this disk, or move the data directory to a faster one";
        found.push(warning("slow_disk", summary, "slow disk").because([advice.into()]));
    }
    found
}

/// Reports the faults of the links of `node`. Slow links matter only between voters, because writes wait for no others.
pub(super) fn links(view: &ClusterReports<'_>, node: &NodeReport) -> Vec<Finding> {
    let name = &node.name;
    let mut found = Vec::new();
    let is_missed =
        |other: &NodeReport| other.answers && !node.reaches.contains(&other.node_id) && !is_refused(node, other);
    if let Some(others) = far_ends(view, node, is_missed) {
        let advice = match node.lookup_problems.is_empty() {
            true => format!("check the network's latency, and the firewall for connections that {name} opens"),
            false => "check its DNS lookups first".into(),
        };
        let (to, limit) = (names(others.clone()), REACH_TIMEOUT.as_millis());
        let summary = format!("{name} cannot reach {to} within {limit} ms: {advice}");
        found.push(link_finding("unreachable", "unreachable", summary, node, others));
    }
    if let Some(others) = far_ends(view, node, |other| node.loses_large_packets_to.contains(&other.node_id)) {
        let to = names(others.clone());
        let summary =
            format!("Small messages from {name} reach {to}, but a large one did not: check the MTU on that path");
        found.push(link_finding("large_packets", "loses large packets", summary, node, others));
    }
    let is_voter_in = |ids: &[u64], other: &NodeReport| {
        node.votes && other.votes && ids.contains(&other.node_id) && passes(node, other)
    };
    if let Some(others) = far_ends(view, node, |other| is_voter_in(&node.slow_links_to, other)) {
        let to = names(others.clone());
        let summary = format!(
            "A round trip from {name} to {to} takes over half of heartbeat-interval, which can delay writes: check the \
             network"
        );
        let advice = "if the distance is intended, raise heartbeat-interval and the election timeouts";
        found.push(link_finding("slow_link", "slow", summary, node, others).because([advice.into()]));
    }
    if let Some(others) = far_ends(view, node, |other| is_voter_in(&node.poor_links_to, other)) {
        let to = names(others.clone());
        let summary = format!(
            "Many recent messages between {name} and {to} were late: look for lost packets, or a machine that keeps \
             pausing"
        );
        found.push(link_finding("poor_link", "often late", summary, node, others));
    }
    found
}

/// Returns the nodes whose link with `node` has a fault, if there are any. Skips the links of a node that waits for a
/// processor, because they look slow even if the network is healthy.
fn far_ends<'a>(
    view: &ClusterReports<'a>,
    node: &NodeReport,
    has_fault: impl Fn(&NodeReport) -> bool,
) -> Option<Vec<&'a NodeReport>> {
    let can_judge = |other: &NodeReport| other.node_id != node.node_id && !is_starved(node) && !is_starved(other);
    let others: Vec<_> = view.nodes.iter().filter(|other| can_judge(other) && has_fault(other)).collect();
    (!others.is_empty()).then_some(others)
}

fn link_finding(kind: &str, fault: &str, summary: String, node: &NodeReport, others: Vec<&NodeReport>) -> Finding {
    let links = others.iter().map(|other| [node, *other]);
    finding(kind, Severity::Warning, summary).link_faults(links, fault).on([node]).on(others)
}

pub(super) fn percent(used: u64, of: u64) -> Option<u64> {
    (used * 100).checked_div(of)
}

fn median(mut values: Vec<i64>) -> i64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}
