//! Detects cluster problems from the reports of all nodes. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mokv_base::types::majority;
use mokv_base::types::units::timestamp;
use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{BackupHealth, Event, Fault, Finding, NodeReport, Offender};
use mokv_proto::phrases::{COMPACTED, DISK_IS_FULL, DISK_IS_STALLED, NEW_CLUSTER, PROCESS_ENDED};

/// Timeout for checking whether a member is reachable. A healthy node responds much faster.
pub(super) const REACH_TIMEOUT: Duration = Duration::from_millis(500);

/// Clock skew in milliseconds above which a warning is reported. Skew makes logs hard to compare and can make
/// certificates appear invalid.
const CLOCK_MS: i64 = 5_000;

/// Usage percentage at which a disk, a prefix or the memory quota is reported as nearly full.
pub(super) const NEARLY_FULL: u64 = 90;

/// The p99 sync latency, in microseconds, at which a disk is reported as slow. Slow syncs delay every write and can
/// trigger elections.
const SLOW_SYNC_US: u64 = 100_000;

/// Maximum number of clients and calls that the finding about expensive requests lists.
const OFFENDERS_MAX: usize = 10;

/// The kind of event that records why a leader was replaced as unhealthy. The event carries the old leader's term.
pub(super) const UNFIT: &str = "unfit_leader";

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Warn about a certificate this many milliseconds before it expires.
const CERTIFICATE_MS: u64 = 14 * DAY_MS;

/// Grace period after startup during which a node is not reported as unready, because it may still be catching up.
const STARTING_MS: u64 = 15_000;

/// Maximum time between an event and an election for the two to be considered related. The window is wide to allow for
/// clock skew.
const RELATED_WITHIN_MS: u64 = 30_000;

/// Tolerance for clock skew, in milliseconds, when comparing timestamps from different nodes.
const CLOCK_SLACK_MS: u64 = 1_000;

/// A point-in-time view of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct ClusterReports<'a> {
    /// One report per member. The report of an unreachable member contains little more than its name.
    pub nodes: &'a [NodeReport],
    /// Journal events from all nodes, newest first.
    pub events: &'a [Event],
    /// Current time on the node that runs the diagnosis, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl<'a> ClusterReports<'a> {
    pub(super) fn voters(&self) -> impl Iterator<Item = &'a NodeReport> {
        self.nodes.iter().filter(|node| node.votes)
    }

    fn answering(&self) -> impl Iterator<Item = &'a NodeReport> {
        self.nodes.iter().filter(|node| node.answers)
    }

    fn leader(&self) -> Option<&'a NodeReport> {
        let works =
            |node: &NodeReport| node.ready || (node.has_leader && !node.not_ready_reason.starts_with(NEW_CLUSTER));
        self.answering().filter(|node| node.state == "leader" && works(node)).max_by_key(|node| node.term)
    }

    /// Returns why the voter `node` cannot acknowledge writes, or `None` if it can.
    fn weakness(&self, node: &NodeReport) -> Option<String> {
        let leader = self.leader().filter(|leader| leader.node_id != node.node_id);
        let weakness = match leader {
            _ if !node.answers => "does not answer".into(),
            _ if node.no_space.starts_with(DISK_IS_FULL) => "has a full disk".into(),
            _ if node.behind_ms > 0 => format!("is {} s behind", node.behind_ms / 1000),
            _ if !node.ready => "is not ready".into(),
            Some(leader) if !leader.reaches.contains(&node.node_id) => "is out of the leader's reach".into(),
            Some(leader) if leader.loses_large_packets_to.contains(&node.node_id) => {
                "misses the leader's large packets".into()
            }
            _ => return None,
        };
        Some(format!("{} {weakness}", node.name))
    }

    /// Returns how many more voters can fail without the cluster losing quorum.
    pub(super) fn tolerates(&self) -> usize {
        let is_leader = |node: &NodeReport| self.leader().is_some_and(|leader| leader.node_id == node.node_id);
        let healthy = self.voters().filter(|node| self.weakness(node).is_none());
        let (leader, followers): (Vec<_>, Vec<_>) = healthy.partition(|node| is_leader(node));
        // Count only the followers that the best-connected follower can reach. If the leader fails, a candidate can get
        // votes only from followers that it reaches.
        let reached = |node: &&NodeReport| followers.iter().filter(|other| passes(node, other)).count();
        let connected = leader.len() + followers.iter().map(reached).max().unwrap_or(0);
        connected.saturating_sub(majority(self.voters().count()))
    }
}

/// Returns whether `from` can reach `to` with both small and large messages.
fn passes(from: &NodeReport, to: &NodeReport) -> bool {
    let is_reached = from.reaches.contains(&to.node_id) && !from.loses_large_packets_to.contains(&to.node_id);
    is_reached || from.node_id == to.node_id
}

fn has_stalled_disk(node: &NodeReport) -> bool {
    node.not_ready_reason.starts_with(DISK_IS_STALLED)
}

/// Returns all problems detected in the cluster, most severe first.
pub fn findings(view: &ClusterReports<'_>) -> Vec<Finding> {
    let mut found: Vec<Finding> = Vec::new();
    found.extend(no_leader(view));
    found.extend(no_progress(view));
    found.extend(no_redundancy(view));
    found.extend(crowded_zone(view));
    found.extend(missing_zones(view));
    found.extend(insecure(view));
    found.extend(different_keys(view));
    found.extend(different_leases(view));
    found.extend(different_states(view));
    found.extend(redis_time_ahead(view));
    found.extend(backup(view));
    found.extend(full_prefixes(view));
    found.extend(offenders(view));
    found.extend(compacted_clients(view));
    found.extend(versions(view));
    found.extend(elections(view));
    for node in view.nodes {
        if node.answers {
            found.extend(no_space(node));
            found.extend(of_node(view, node));
            found.extend(delays(view, node));
            found.extend(broken_links(view, node));
            found.extend(slow_links(view, node));
        } else {
            found.push(silent(view, node));
        }
    }
    found.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    found
}

fn finding(kind: &str, severity: Severity, summary: String) -> Finding {
    Finding { kind: kind.into(), severity: severity.into(), summary, ..Finding::default() }
}

/// Builder methods that add evidence, suggested commands, affected nodes and faults to a `Finding`.
trait Details {
    fn because(self, evidence: impl IntoIterator<Item = String>) -> Self;
    fn helped_by(self, command: &str) -> Self;
    fn on<'a>(self, nodes: impl IntoIterator<Item = &'a NodeReport>) -> Self;
    fn node_fault(self, node: &NodeReport, problem: &str) -> Self;
    fn link_faults<'a>(self, links: impl IntoIterator<Item = [&'a NodeReport; 2]>, problem: &str) -> Self;
}

impl Details for Finding {
    fn because(mut self, evidence: impl IntoIterator<Item = String>) -> Self {
        self.evidence.extend(evidence);
        self
    }

    fn helped_by(mut self, command: &str) -> Self {
        self.commands.push(command.to_owned());
        self
    }

    fn on<'a>(mut self, nodes: impl IntoIterator<Item = &'a NodeReport>) -> Self {
        self.nodes.extend(nodes.into_iter().map(|node| node.name.clone()));
        self
    }

    fn node_fault(mut self, node: &NodeReport, problem: &str) -> Self {
        self.faults.push(Fault { node: node.name.clone(), to: String::new(), problem: problem.into() });
        self
    }

    fn link_faults<'a>(mut self, links: impl IntoIterator<Item = [&'a NodeReport; 2]>, problem: &str) -> Self {
        for [from, to] in links {
            self.faults.push(Fault { node: from.name.clone(), to: to.name.clone(), problem: problem.into() });
        }
        self
    }
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeReport>) -> String {
    nodes.into_iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn no_leader(view: &ClusterReports<'_>) -> Option<Finding> {
    if view.leader().is_some() || view.nodes.is_empty() {
        return None;
    }
    let is_restoring = |node: &&NodeReport| node.state == "leader" && node.not_ready_reason.starts_with(NEW_CLUSTER);
    if let Some(leader) = view.answering().find(is_restoring) {
        return Some(finding(
            "restore",
            Severity::Critical,
            format!("The cluster is not serving clients: {}", leader.not_ready_reason),
        ));
    }
    let (voters, needed) = (view.voters().count(), majority(view.voters().count()));
    let silent: Vec<&NodeReport> = view.voters().filter(|node| !node.answers).collect();
    let up = voters - silent.len();
    let reasons = view.answering().filter(|node| !node.not_ready_reason.is_empty());
    let reasons = reasons.map(|node| format!("{}: {}", node.name, node.not_ready_reason));
    if voters == 0 {
        return Some(finding("no_leader", Severity::Critical, "No cluster has formed yet".into()).because(reasons));
    }
    let is_followed =
        |leader: &&&NodeReport| view.answering().any(|node| node.ready && node.leader_id == leader.node_id);
    if let Some(leader) = silent.iter().find(is_followed) {
        let summary = format!(
            "No leader answered: {} has just failed, or the link to it is slow or broken. Try again, or ask another node",
            leader.name
        );
        return Some(finding("no_leader", Severity::Critical, summary).because(reasons).on(silent));
    }
    let stalled: Vec<&NodeReport> = view.voters().filter(|node| has_stalled_disk(node)).collect();
    let summary = if up < needed {
        let silent = names(silent.clone());
        format!(
            "No leader: {up} of {voters} voters answer, and {needed} are needed. Start {silent}, or check the network"
        )
    } else if up < needed + stalled.len() {
        format!("No leader: too few voters can write, because the disk is stalled on {}", names(stalled))
    } else {
        format!(
            "No leader, although {up} of {voters} voters are up: an election is in progress, or they cannot reach each other"
        )
    };
    let found = finding("no_leader", Severity::Critical, summary).because(reasons).on(silent);
    Some(if up < needed { found.helped_by("mokv recover --help    # if those nodes are lost for good") } else { found })
}

fn no_progress(view: &ClusterReports<'_>) -> Option<Finding> {
    let leader = view.leader().filter(|leader| leader.behind_ms > 0)?;
    let summary =
        format!("Writes are stuck: an entry has waited {} s on the leader {}", leader.behind_ms / 1000, leader.name);
    let others = view.voters().filter(|node| node.node_id != leader.node_id);
    Some(
        finding("no_progress", Severity::Critical, summary)
            .because(others.filter_map(|node| view.weakness(node)))
            .node_fault(leader, "writes are stuck")
            .on([leader]),
    )
}

/// Reports the backup's health as the leader sees it. The other nodes only repeat the leader's answer, so they count
/// only if the leader has none.
fn backup(view: &ClusterReports<'_>) -> Option<Finding> {
    let knows = |node: &&NodeReport| node.backup_health() != BackupHealth::Unspecified;
    let node = view.leader().filter(knows).or_else(|| view.answering().find(knows))?;
    let (severity, verdict) = match node.backup_health() {
        BackupHealth::Unspecified | BackupHealth::Healthy => return None,
        BackupHealth::Unknown => (Severity::Warning, "The backup's health is unknown"),
        BackupHealth::Failing => (Severity::Critical, "The backup is failing"),
    };
    Some(finding("backup", severity, format!("{verdict}: {}", node.backup_problem)).helped_by("mokv backup status"))
}

/// Reports the prefixes that are nearly full. All nodes hold the same data, so one node's report is enough.
fn full_prefixes(view: &ClusterReports<'_>) -> Vec<Finding> {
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
fn offenders(view: &ClusterReports<'_>) -> Option<Finding> {
    let is_meant = |offender: &Offender| !offender.what.starts_with(COMPACTED);
    of_calls(view, "expensive_requests", "refused or very expensive in the last hour", is_meant)
}

/// Lists the clients whose requests failed because a revision had been compacted.
fn compacted_clients(view: &ClusterReports<'_>) -> Option<Finding> {
    let summary = "for a compacted revision in the last hour, so the client had to start over";
    let advice = "either a client has called Compact, or the history is too short: see the metric \
                  mokv_history_age_seconds, and raise memory-budget or history-size";
    Some(
        of_calls(view, "compacted_clients", summary, |offender| offender.what.starts_with(COMPACTED))?
            .because([advice.into()]),
    )
}

/// Builds a finding from the reported client calls that match the predicate `is_meant`. `summary` completes a sentence
/// that begins like "3 requests were".
fn of_calls(
    view: &ClusterReports<'_>,
    kind: &str,
    summary: &str,
    is_meant: impl Fn(&Offender) -> bool,
) -> Option<Finding> {
    let all = view.nodes.iter().flat_map(|node| node.offenders.iter().map(move |one| (node, one)));
    let mut all: Vec<_> = all.filter(|(_, offender)| is_meant(offender)).collect();
    all.sort_by_key(|(_, offender)| std::cmp::Reverse(offender.count));
    let count = all.iter().map(|(_, offender)| offender.count).reduce(u64::saturating_add)?;
    let requests = if count == 1 { "1 request was".to_owned() } else { format!("{count} requests were") };
    let evidence =
        all.iter().take(OFFENDERS_MAX).map(|(node, Offender { user, address, call, what, count, last_ms_ago })| {
            let client = if user.is_empty() { "a client".to_owned() } else { format!("user {user:?}") };
            let when = timestamp(view.now_ms.saturating_sub(*last_ms_ago));
            let times = if *count == 1 { format!("at {when}") } else { format!("{count} times, last at {when}") };
            format!("{client} at {address} called {call} on {} ({times}), {what}", node.name)
        });
    let nodes = view.nodes.iter().filter(|node| node.offenders.iter().any(&is_meant));
    Some(finding(kind, Severity::Info, format!("{requests} {summary}")).because(evidence).on(nodes))
}

fn no_redundancy(view: &ClusterReports<'_>) -> Option<Finding> {
    let voters = view.voters().count();
    // A cluster of one node has no redundancy by choice. With a second node, the operator may believe that it has.
    if voters == 1 && view.nodes.len() > 1 && view.leader().is_some() {
        let summary = "Only one node votes, so a write is acknowledged when it is on one disk. Three voters are needed to survive a failure".into();
        return Some(finding("one_voter", Severity::Warning, summary).on(view.voters()));
    }
    if voters == 2 && view.leader().is_some() {
        let summary = "Only two nodes vote, so the cluster stops if either fails. Add a third voter".into();
        return Some(finding("two_voters", Severity::Warning, summary).on(view.voters()));
    }
    if voters < 3 || view.tolerates() > 0 || view.leader().is_none_or(|leader| leader.behind_ms > 0) {
        return None;
    }
    let weak = || view.voters().filter(|node| view.weakness(node).is_some());
    let mut reasons: Vec<_> = view.voters().filter_map(|node| view.weakness(node)).collect();
    let summary = match voters - reasons.len() < majority(voters) {
        true => "Fewer than a majority of the voters are healthy",
        false => "If one more voter fails, writes stop",
    };
    if reasons.len() + majority(voters) < voters {
        reasons.push("too few followers reach each other to replace the leader".into());
    }
    Some(finding("no_redundancy", Severity::Warning, summary.into()).because(reasons).on(weak()))
}

/// Reports a zone whose loss would leave the other voters without a majority.
fn crowded_zone(view: &ClusterReports<'_>) -> Option<Finding> {
    let voters = view.voters().count();
    let voters_in = |zone: &str| view.voters().filter(|node| node.zone == zone).collect::<Vec<_>>();
    let zones = view.voters().map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty());
    let zone = zones.max_by_key(|zone| voters_in(zone).len())?;
    let there = voters_in(zone);
    if voters < 3 || voters - there.len() >= majority(voters) {
        return None;
    }
    // A cluster that lies in one zone as a whole was probably meant to.
    let severity = if view.nodes.iter().all(|node| node.zone == zone) { Severity::Info } else { Severity::Warning };
    let summary = format!("Zone {zone} holds {} of the {voters} voters. If it fails, the cluster stops", there.len());
    let advice = "to survive the loss of a zone, run nodes that may vote in three zones";
    Some(finding("zone_majority", severity, summary).because([advice.into()]).on(there))
}

/// Reports voters without a zone, if other nodes have one.
fn missing_zones(view: &ClusterReports<'_>) -> Option<Finding> {
    let without: Vec<_> = view.voters().filter(|node| node.answers && node.zone.is_empty()).collect();
    if without.is_empty() || view.nodes.iter().all(|node| node.zone.is_empty()) {
        return None;
    }
    let summary = format!(
        "No zone is set on {}, so it is unknown whether the cluster survives the loss of a zone",
        names(without.clone())
    );
    Some(finding("zone_missing", Severity::Info, summary).on(without))
}

/// Reports the nodes that are open to other machines. An operator has chosen that, so this is only information.
fn insecure(view: &ClusterReports<'_>) -> Option<Finding> {
    let open: Vec<_> = view.answering().filter(|node| !node.insecure.is_empty()).collect();
    let ways: BTreeSet<_> = open.iter().flat_map(|node| node.insecure.split("; ")).map(str::to_owned).collect();
    let summary = format!("The cluster is insecure, because of the settings of {}", names(open.clone()));
    let found = finding("insecure", Severity::Info, summary).because(ways);
    (!open.is_empty())
        .then(|| found.because(["docs/security.md shows how to secure a running cluster".into()]).on(open))
}

/// Reports nodes that are at different steps in the replacement of the cluster key.
fn different_keys(view: &ClusterReports<'_>) -> Option<Finding> {
    let nodes = || view.answering().filter(|node| !node.cluster_keys.is_empty());
    let first = nodes().next()?;
    if nodes().all(|node| node.cluster_keys == first.cluster_keys) {
        return None;
    }
    let keys = nodes().map(|node| format!("{} uses {}", node.name, node.cluster_keys.join(", and trusts ")));
    let summary = "The nodes have different cluster key files: copy the newest one to all of them before the next step";
    Some(finding("cluster_keys_differ", Severity::Warning, summary.into()).because(keys).on(nodes()))
}

/// Reports voters whose `read-lease` settings differ. A voter does not support a lease that is longer than its own.
fn different_leases(view: &ClusterReports<'_>) -> Option<Finding> {
    let voters = || view.voters().filter(|node| node.answers);
    let first = voters().next()?;
    if voters().all(|node| node.read_lease_ms == first.read_lease_ms) {
        return None;
    }
    let lengths = voters().map(|node| match node.read_lease_ms {
        0 => format!("{} has no read-lease", node.name),
        length => format!("{} has a read-lease of {length} ms", node.name),
    });
    let summary = "The voters have different read-lease settings, so the leader may get no lease: use one value on all";
    Some(finding("read_leases_differ", Severity::Warning, summary.into()).because(lengths).on(voters()))
}

fn redis_time_ahead(view: &ClusterReports<'_>) -> Option<Finding> {
    let ahead_ms = view.answering().map(|node| node.redis_time_ahead_ms).max()?;
    if ahead_ms <= CLOCK_MS.unsigned_abs() {
        return None;
    }
    let summary = format!(
        "Redis' TIME is {} s ahead of the clocks by which keys expire. A key whose end is computed from TIME \
         expires that much later",
        ahead_ms / 1000
    );
    let advice = [
        "if a voter's clock is behind, correct it",
        "if all clocks are right, they were once ahead. TIME never goes back, so the gap shrinks by only 6 s a minute. \
         Wait, or restore the cluster from a new snapshot",
    ];
    Some(finding("redis_time_ahead", Severity::Warning, summary).because(advice.map(String::from)))
}

fn silent(view: &ClusterReports<'_>, node: &NodeReport) -> Finding {
    let heard = node.heard_ms.map(|ago| format!("last contact with the leader was {} s ago", ago / 1000));
    let reached_by: Vec<&NodeReport> = view.answering().filter(|other| other.reaches.contains(&node.node_id)).collect();
    if !reached_by.is_empty() {
        let summary =
            format!("{} is reachable from {}, but not from the queried node", node.name, names(reached_by.clone()));
        let cut_off = view.answering().filter(|other| !other.reaches.contains(&node.node_id));
        return finding("unreachable", Severity::Warning, summary)
            .link_faults(cut_off.map(|other| [other, node]), "unreachable")
            .because(heard)
            .because([format!("check the network path to {}", node.rpc_addr)])
            .on([node]);
    }
    let NodeReport { name, rpc_addr, .. } = node;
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

fn no_space(node: &NodeReport) -> Option<Finding> {
    if node.no_space.is_empty() {
        return None;
    }
    let problem = if node.no_space.starts_with(DISK_IS_FULL) { "full disk" } else { "memory quota reached" };
    let summary = format!("{} refuses writes: {}", node.name, node.no_space);
    Some(finding("no_space", Severity::Critical, summary).node_fault(node, problem).on([node]))
}

fn of_node(view: &ClusterReports<'_>, node: &NodeReport) -> Vec<Finding> {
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
    for blocked in &node.blocked_changes {
        add("blocked_change", Severity::Warning, format!("The leader {name} reports: {blocked}"));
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
fn delays(view: &ClusterReports<'_>, node: &NodeReport) -> Vec<Finding> {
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
            "The disk of {name} is slow: its p99 sync latency was {} ms in the last minute. Each write waits until a majority of the voters have synced it",
            node.sync_p99_us / 1000
        );
        let advice = "look for other programs that write to this disk, or move the data directory to a faster one";
        found.push(warning("slow_disk", summary, "slow disk").because([advice.into()]));
    }
    found
}

/// Reports the slow links between voters. Ignores read replicas, because writes do not wait for them.
fn slow_links(view: &ClusterReports<'_>, node: &NodeReport) -> Option<Finding> {
    let is_slow = |other: &&NodeReport| node.slow_links_to.contains(&other.node_id) && passes(node, other);
    let far: Vec<&NodeReport> = view.voters().filter(is_slow).collect();
    if far.is_empty() || !node.votes {
        return None;
    }
    let summary = format!(
        "A round trip from {} to {} takes over half of heartbeat-interval, which can delay writes: check the network",
        node.name,
        names(far.clone())
    );
    let advice = "if the distance is intended, raise heartbeat-interval and the election timeouts";
    let found = finding("slow_link", Severity::Warning, summary).because([advice.into()]);
    Some(found.link_faults(far.iter().map(|other| [node, *other]), "slow").on([node]).on(far))
}

/// Reports the nodes that `node` cannot reach, or can reach only with small messages.
fn broken_links(view: &ClusterReports<'_>, node: &NodeReport) -> Vec<Finding> {
    let name = &node.name;
    let mut found = Vec::new();
    let missed = |other: &&NodeReport| other.node_id != node.node_id && !node.reaches.contains(&other.node_id);
    let missed: Vec<&NodeReport> = view.answering().filter(missed).collect();
    if !missed.is_empty() {
        let summary = format!(
            "{name} cannot reach {} within {} ms: check the network's latency, and the firewall for connections that {name} opens",
            names(missed.clone()),
            REACH_TIMEOUT.as_millis()
        );
        let links = missed.iter().map(|other| [node, *other]);
        found.push(
            finding("unreachable", Severity::Warning, summary).link_faults(links, "unreachable").on([node]).on(missed),
        );
    }
    let narrow: Vec<_> =
        view.nodes.iter().filter(|other| node.loses_large_packets_to.contains(&other.node_id)).collect();
    if !narrow.is_empty() {
        let summary = format!(
            "Small messages from {name} reach {}, but a large one did not: check the MTU on that path",
            names(narrow.clone())
        );
        let links = narrow.iter().map(|other| [node, *other]);
        found.push(
            finding("large_packets", Severity::Warning, summary)
                .link_faults(links, "loses large packets")
                .on([node])
                .on(narrow),
        );
    }
    found
}

fn percent(used: u64, of: u64) -> Option<u64> {
    (used * 100).checked_div(of)
}

fn median(mut values: Vec<i64>) -> i64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

/// Reports nodes that have different state hashes at the same applied index. A mismatch means that one of the nodes is
/// faulty.
fn different_states(view: &ClusterReports<'_>) -> Option<Finding> {
    let mut states = BTreeMap::<u64, Vec<&NodeReport>>::new();
    for node in view.answering().filter(|node| !node.state_hash.is_empty()) {
        states.entry(node.applied_index).or_default().push(node);
    }
    let (index, nodes) =
        states.into_iter().find(|(_, nodes)| nodes.iter().any(|node| node.state_hash != nodes[0].state_hash))?;
    // List the nodes that differ, but not their hashes. The caller may lack read access to all keys, which is required
    // to see a state hash.
    let (same, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.state_hash == nodes[0].state_hash);
    let difference = format!("{} differ from {}", names(others), names(same));
    let summary = format!("{} applied the same log entries but hold different data", names(nodes.iter().copied()));
    let advice = "Stop the node that differs from the majority, keep its data, and report a bug".to_owned();
    Some(
        finding("different_states", Severity::Critical, summary)
            .because([format!("all have applied entry {index}")])
            .because([difference])
            .because([advice])
            .on(nodes),
    )
}

fn versions(view: &ClusterReports<'_>) -> Option<Finding> {
    let first = view.answering().next()?;
    if view.answering().all(|node| node.version == first.version) {
        return None;
    }
    let versions = view.answering().map(|node| format!("{} runs {}", node.name, node.version));
    let summary = "The nodes run different releases: finish the upgrade".to_owned();
    Some(finding("versions", Severity::Info, summary).because(versions))
}

/// Reports unplanned leader changes in the last hour.
fn elections(view: &ClusterReports<'_>) -> Vec<Finding> {
    // For each term, find the earliest event that names its leader.
    let mut leaders = BTreeMap::<u64, &Event>::new();
    for event in view.events.iter().filter(|event| event.kind == "leader") {
        leaders.insert(event.term, event);
    }
    let leaders: Vec<&Event> = leaders.into_values().collect();
    let unplanned = leaders.iter().zip(leaders.iter().skip(1)).filter(|(before, after)| {
        let was_planned = |event: &Event| {
            let is_of_leader = leads(before, &event.node) && event.time_ms >= before.time_ms;
            let is_stop = event.kind == "stopping" && precedes(event, after);
            is_of_leader && (event.kind == "hand_over" || is_stop) && is_about(event, after)
        };
        let was_unfit = view.events.iter().any(|event| event.kind == UNFIT && event.term == before.term);
        before.text != after.text
            && after.time_ms + HOUR_MS > view.now_ms
            && (was_unfit || !view.events.iter().any(was_planned))
    });
    unplanned.rev().map(|(before, after)| election(view, before, after)).collect()
}

/// Returns whether `event` names `node` as the leader.
fn leads(event: &Event, node: &str) -> bool {
    event.text == format!("{node} leads")
}

fn is_about(event: &Event, other: &Event) -> bool {
    event.time_ms.abs_diff(other.time_ms) < RELATED_WITHIN_MS
}

/// Returns whether `event` began before `election`. Subtracts the event's duration, because a stall is timestamped when
/// it ends, possibly long after the election.
fn precedes(event: &Event, election: &Event) -> bool {
    event.time_ms.saturating_sub(event.duration_ms) < election.time_ms + CLOCK_SLACK_MS
}

/// Returns the longest disk or CPU stall shortly before `election`. Returns `None` if all those stalls together were
/// too short to cause an election.
fn stall_before<'a>(view: &ClusterReports<'_>, events: &[&'a Event], election: &Event) -> Option<&'a Event> {
    let timeouts = view.answering().filter(|node| node.votes).map(|node| match node.patience_ms {
        0 => node.election_timeout_ms,
        patience => patience.min(node.election_timeout_ms),
    });
    let is_near =
        |stall: &Event| precedes(stall, election) && election.time_ms < stall.time_ms + CLOCK_MS.unsigned_abs();
    let stalls = events.iter().filter(|event| matches!(&*event.kind, "disk_stall" | "cpu_stall") && is_near(event));
    let is_enough = stalls.clone().map(|stall| stall.duration_ms).sum::<u64>() >= timeouts.min().unwrap_or(0);
    stalls.copied().max_by_key(|stall| stall.duration_ms).filter(|_| is_enough)
}

fn election(view: &ClusterReports<'_>, before: &Event, after: &Event) -> Finding {
    let [old, new] = [before, after].map(|event| event.text.trim_end_matches(" leads"));
    // Ignore events from before the old leader was elected, because they cannot explain why it was replaced.
    let mut events: Vec<&Event> = view.events.iter().filter(|event| event.time_ms > before.time_ms).collect();
    let reason = cause(view, old, &events, after);
    let summary = format!("{new} took over from {old} at {}: {reason}", timestamp(after.time_ms));
    // Show the events that are nearest to the election, newest first.
    events.retain(|event| is_about(event, after) && event.kind != "leader");
    events.sort_by_key(|event| event.time_ms.abs_diff(after.time_ms));
    events.truncate(10);
    events.sort_by_key(|event| Reverse(event.time_ms));
    let around = events.iter().map(|event| format!("{} {}: {}", timestamp(event.time_ms), event.node, event.text));
    finding("election", Severity::Info, summary).because(around)
}

/// Returns the likely cause of the `election` that replaced the leader `old`, based on `events`.
fn cause(view: &ClusterReports<'_>, old: &str, events: &[&Event], election: &Event) -> String {
    let report = view.answering().find(|node| node.name == old);
    let kept_running = report.is_some_and(|node| view.now_ms.saturating_sub(node.uptime_ms) < election.time_ms);
    let has_ended = format!("leader {old} {PROCESS_ENDED}");
    let is_exit = |event: &Event| event.kind == "no_leader" && event.text.ends_with(&has_ended);
    let exit = events.iter().find(|event| is_exit(event) && is_about(event, election) && precedes(event, election));
    // Ignore a reported exit if the old leader kept running. Followers cannot distinguish a process exit from a
    // firewall that refuses connections.
    if let Some(exit) = exit.filter(|_| !kept_running) {
        return exit.text.clone();
    }
    let of_old: Vec<&Event> = events.iter().copied().filter(|event| event.node == old).collect();
    if let Some(stall) = stall_before(view, &of_old, election) {
        return format!("on {old}, {}", stall.text);
    }
    if let Some(start) = of_old.iter().rfind(|event| event.kind == "started" && is_about(event, election)) {
        return format!("{old} stopped answering, and was restarted at {}", timestamp(start.time_ms));
    }
    let is_complaint = |event: &&&Event| event.kind == UNFIT && event.term < election.term && is_about(event, election);
    if let Some(complaint) = events.iter().find(is_complaint) {
        return complaint.text.clone();
    }
    match report {
        Some(_) if kept_running => {
            format!("the other nodes lost contact with {old}, although it kept running: check the network")
        }
        Some(_) => format!("the cause is unknown, because {old} has restarted since"),
        None => format!("the cause is unknown, because {old} does not answer"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    fn node(id: u64) -> NodeReport {
        NodeReport {
            name: format!("node-{id}"),
            node_id: id,
            rpc_addr: format!("node-{id}:8400"),
            answers: true,
            votes: true,
            election_timeout_ms: 1200,
            state: if id == 1 { "leader" } else { "follower" }.into(),
            version: "1".into(),
            ready: true,
            state_hash: "aa".into(),
            disk_bytes: 100,
            disk_free_bytes: 50,
            memory_bytes: 10,
            memory_quota_bytes: 100,
            uptime_ms: HOUR_MS,
            reaches: vec![1, 2, 3],
            lag: Some(0),
            ..NodeReport::default()
        }
    }

    fn silent_node(id: u64) -> NodeReport {
        NodeReport { name: format!("node-{id}"), node_id: id, votes: true, ..NodeReport::default() }
    }

    fn event(node: &str, kind: &str, text: &str, term: u64, ago_ms: u64) -> Event {
        Event { time_ms: NOW - ago_ms, node: node.into(), kind: kind.into(), text: text.into(), term, duration_ms: 0 }
    }

    fn view<'a>(nodes: &'a [NodeReport], events: &'a [Event]) -> ClusterReports<'a> {
        ClusterReports { nodes, events, now_ms: NOW }
    }

    fn kinds(nodes: &[NodeReport], events: &[Event]) -> Vec<String> {
        let found = findings(&view(nodes, events));
        assert!(found.iter().all(|finding| !finding.summary.is_empty()));
        found.into_iter().map(|finding| finding.kind).collect()
    }

    #[test]
    fn a_healthy_cluster_has_no_findings() {
        let nodes = [node(1), node(2), node(3)];
        let events = [event("node-2", "leader", "node-1 leads", 1, 5000)];
        assert_eq!(kinds(&nodes, &events), [""; 0]);
        assert_eq!(view(&nodes, &[]).tolerates(), 1);
        assert_eq!(kinds(&[NodeReport { reaches: vec![1], ..node(1) }], &[]), [""; 0], "a node alone");
    }

    #[test]
    fn a_leader_that_is_not_ready_is_still_the_leader() {
        let leader = NodeReport { ready: false, has_leader: true, ..node(1) };
        assert_eq!(kinds(&[leader.clone(), node(2), node(3)], &[]), ["no_redundancy", "not_ready"]);
        let stuck = [NodeReport { behind_ms: 5000, ..leader }, NodeReport { behind_ms: 5000, ..node(2) }, node(3)];
        let found = findings(&view(&stuck, &[])).remove(0);
        assert_eq!((found.kind.as_str(), found.evidence), ("no_progress", vec!["node-2 is 5 s behind".into()]));
    }

    #[test]
    fn a_voter_that_misses_large_packets_is_no_margin() {
        let nodes = [NodeReport { loses_large_packets_to: vec![3], ..node(1) }, node(2), node(3)];
        assert_eq!(view(&nodes, &[]).tolerates(), 0);
    }

    #[test]
    fn followers_that_cannot_reach_each_other_are_no_margin() {
        let apart = |id| NodeReport { reaches: vec![1, id], ..node(id) };
        assert_eq!(view(&[node(1), node(2), apart(3)], &[]).tolerates(), 1, "node 2 could lead");
        let nodes = [node(1), apart(2), apart(3)];
        assert_eq!(view(&nodes, &[]).tolerates(), 0);
        let found = no_redundancy(&view(&nodes, &[])).expect("a finding");
        assert_eq!(found.evidence, ["too few followers reach each other to replace the leader"]);
    }

    #[test]
    fn the_hand_over_of_an_unfit_leader_is_reported_with_its_reason() {
        let events = [
            event("node-3", "hand_over", "handed leadership over to node-1", 2, 5000),
            event("node-2", "leader", "node-1 leads", 2, 5000),
            event("node-3", UNFIT, "its disk was slow", 1, 5010),
            event("node-2", "leader", "node-3 leads", 1, 90_000),
        ];
        let found = findings(&view(&[node(1), node(2), node(3)], &events));
        assert!(found[0].summary.ends_with(": its disk was slow"), "{found:?}");
    }

    #[test]
    fn each_node_problem_is_reported() {
        type Change = fn(&mut NodeReport);
        let table: [(&str, Change); 17] = [
            ("lag", |node| node.behind_ms = 3000),
            ("large_packets", |node| node.loses_large_packets_to = vec![1]),
            ("blocked_change", |node| node.blocked_changes = vec!["no voter is in the leader-zone".into()]),
            ("read_leases_differ", |node| node.read_lease_ms = 20),
            ("zone_missing", |node| node.zone = "a".into()),
            ("no_space", |node| node.no_space = "the disk is full".into()),
            ("disk_nearly_full", |node| node.disk_free_bytes = 9),
            ("quota_nearly_reached", |node| node.memory_bytes = 95),
            ("slow_disk", |node| node.sync_p99_us = 250_000),
            ("certificate", |node| node.certificate_expires_ms = NOW + DAY_MS),
            ("not_ready", |node| (node.ready, node.not_ready_reason) = (false, "why".into())),
            ("warning", |node| node.warning = "two clusters share one gossip".into()),
            ("clock", |node| node.clock_ahead_ms = 43_000),
            ("unreachable", |node| node.reaches = vec![1, 3]),
            ("versions", |node| node.version = "2".into()),
            ("different_states", |node| node.state_hash = "bb".into()),
            ("silent_node", |node| *node = silent_node(3)),
        ];
        for (kind, change) in table {
            let mut nodes = [node(1), node(2), node(3)];
            change(&mut nodes[2]);
            if !nodes[2].answers {
                nodes.iter_mut().for_each(|node| node.reaches.retain(|id| *id != 3));
            }
            let found = kinds(&nodes, &[]);
            assert!(found.contains(&kind.to_owned()), "{kind}: {found:?}");
        }
    }

    fn faults(nodes: &[NodeReport]) -> Vec<[String; 3]> {
        let faults = findings(&view(nodes, &[])).into_iter().flat_map(|finding| finding.faults);
        faults.map(|fault| [fault.node, fault.to, fault.problem]).collect()
    }

    #[test]
    fn a_fault_names_the_node_or_the_direction_of_the_link() {
        for (third, to, problem) in [
            (NodeReport { sync_p99_us: 250_000, ..node(3) }, "", "slow disk"),
            (NodeReport { no_space: DISK_IS_FULL.into(), ..node(3) }, "", "full disk"),
            (NodeReport { behind_ms: 3000, ..node(3) }, "", "3 s behind"),
            (NodeReport { reaches: vec![1, 3], ..node(3) }, "node-2", "unreachable"),
            (NodeReport { loses_large_packets_to: vec![1], ..node(3) }, "node-1", "loses large packets"),
        ] {
            assert_eq!(faults(&[node(1), node(2), third]), [["node-3", to, problem]]);
        }
        let apart = |id| NodeReport { reaches: vec![1, 2], ..node(id) };
        assert_eq!(faults(&[node(1), apart(2), silent_node(3)]), [["node-2", "node-3", "unreachable"]]);
        assert_eq!(faults(&[apart(1), apart(2), silent_node(3)]), [["node-3", "", "not responding"]]);
    }

    #[test]
    fn recovery_is_not_suggested_while_a_node_follows_the_silent_leader() {
        let nodes = [silent_node(1), silent_node(2), NodeReport { leader_id: 1, ..node(3) }];
        let found = no_leader(&view(&nodes, &[])).expect("a finding");
        assert!(found.summary.starts_with("No leader answered: node-1") && found.commands.is_empty(), "{found:?}");
    }

    #[test]
    fn a_stalled_disk_is_reported_without_a_leader() {
        let unready = |id, reason: &str| NodeReport { ready: false, not_ready_reason: reason.into(), ..node(id) };
        let nodes = [unready(1, "no leader"), unready(2, DISK_IS_STALLED), unready(3, DISK_IS_STALLED)];
        assert_eq!(faults(&nodes), [["node-2", "", "stalled disk"], ["node-3", "", "stalled disk"]]);
        let found = no_leader(&view(&nodes, &[])).expect("a finding");
        assert!(found.summary.ends_with("the disk is stalled on node-2, node-3"), "{found:?}");
    }

    #[test]
    fn without_a_majority_the_missing_nodes_are_named() {
        let lone =
            NodeReport { ready: false, state: "follower".into(), not_ready_reason: "no leader".into(), ..node(1) };
        let nodes = [lone, silent_node(2), silent_node(3)];
        let found = findings(&view(&nodes, &[]));
        assert_eq!(found[0].kind, "no_leader");
        assert_eq!(
            found[0].summary,
            "No leader: 1 of 3 voters answer, and 2 are needed. Start node-2, node-3, or check the network"
        );
    }

    #[test]
    fn a_node_without_a_cluster_only_says_what_it_waits_for() {
        let (state, not_ready_reason) = ("learner".into(), "found 1 of 3 nodes".into());
        let nodes =
            [NodeReport { ready: false, votes: false, reaches: Vec::new(), state, not_ready_reason, ..node(1) }];
        let found = findings(&view(&nodes, &[]));
        assert_eq!(found[0].summary, "No cluster has formed yet");
        assert_eq!(found[0].evidence, ["node-1: found 1 of 3 nodes"]);
        assert!(found.iter().all(|finding| finding.kind != "unreachable"), "{found:?}");
    }

    #[test]
    fn lost_redundancy_is_reported() {
        let behind = NodeReport { behind_ms: 48_000, ..node(3) };
        let found = findings(&view(&[node(1), node(2), behind], &[]));
        let redundancy = found.iter().find(|finding| finding.kind == "no_redundancy").expect("a finding");
        assert_eq!(redundancy.evidence, ["node-3 is 48 s behind"]);
    }

    #[test]
    fn a_voter_with_a_full_disk_does_not_count_towards_the_margin() {
        let full = |id| NodeReport { no_space: format!("{DISK_IS_FULL}: free up space"), ..node(id) };
        let over_quota = NodeReport { no_space: "the store uses 2 bytes and its quota is 1".into(), ..node(3) };
        assert_eq!(view(&[node(1), node(2), over_quota], &[]).tolerates(), 1);
        for (nodes, summary) in [
            ([node(1), node(2), full(3)], "If one more voter fails, writes stop"),
            ([full(1), full(2), full(3)], "Fewer than a majority of the voters are healthy"),
        ] {
            let view = view(&nodes, &[]);
            assert_eq!(view.tolerates(), 0);
            assert_eq!(no_redundancy(&view).expect("a finding").summary, summary);
        }
    }

    #[test]
    fn a_node_whose_pings_arrive_is_not_called_dead() {
        let deaf = NodeReport { reaches: vec![1], ..silent_node(3) };
        let nodes =
            [NodeReport { reaches: vec![1, 2], ..node(1) }, NodeReport { reaches: vec![1, 2], ..node(2) }, deaf];
        let found = silent(&view(&nodes, &[]), &nodes[2]);
        assert!(found.summary.starts_with("node-3 is running, but no node can connect to it"), "{found:?}");
        assert!(found.commands.is_empty(), "it must not be removed: {found:?}");
    }

    #[test]
    fn election_is_explained_by_old_leaders_journal() {
        let nodes = [node(1), node(2), node(3)];
        let mut stall = event("node-3", "disk_stall", "the disk took 2.8s for one write", 4, 60_000);
        stall.duration_ms = 2800;
        let mut events = vec![
            stall,
            event("node-2", "leader", "node-1 leads", 5, 61_000),
            event("node-1", "leader", "node-1 leads", 5, 61_100),
            event("node-2", "leader", "node-3 leads", 4, 900_000),
        ];
        let found = findings(&view(&nodes, &events));
        assert_eq!(found.len(), 1);
        assert!(found[0].summary.ends_with("on node-3, the disk took 2.8s for one write"), "{}", found[0].summary);
        assert!(found[0].summary.starts_with("node-1 took over from node-3 at "), "{}", found[0].summary);

        events[0] = event("node-3", "started", "mökv started", 5, 59_000);
        let found = findings(&view(&nodes, &events));
        assert!(found[0].summary.contains("node-3 stopped answering, and was restarted"), "{}", found[0].summary);

        let mut young = events.clone();
        young[0] = event("node-3", "started", "mökv started", 3, 64_000);
        young[3] = event("node-2", "leader", "node-3 leads", 4, 63_000);
        let found = findings(&view(&nodes, &young));
        assert!(found[0].summary.ends_with("check the network"), "it started before it led: {}", found[0].summary);

        young[0] = event("node-3", "stopping", "mökv is stopping", 3, 64_000);
        assert_eq!(kinds(&nodes, &young), ["election"], "it stopped before it led");

        let restarted = [node(1), node(2), NodeReport { uptime_ms: 1000, ..node(3) }];
        for (nodes, reason) in [(&nodes, "check the network"), (&restarted, "node-3 has restarted since")] {
            let found = findings(&view(nodes, &events[1..]));
            assert!(found[0].summary.ends_with(reason), "{}", found[0].summary);
        }

        events[0] = event("node-3", "hand_over", "handed leadership over to node-1", 5, 61_000);
        assert_eq!(kinds(&nodes, &events), [""; 0], "a planned transfer is not reported");
    }

    #[test]
    fn election_is_not_blamed_on_what_cannot_have_caused_it() {
        let nodes = [node(1), node(2), NodeReport { uptime_ms: 1000, ..node(3) }];
        let stall = |duration_ms, ago_ms| Event { duration_ms, ..event("node-3", "cpu_stall", "stalled", 4, ago_ms) };
        let exit = |name, ago_ms| event("node-2", "no_leader", &format!("leader {name} {PROCESS_ENDED}"), 4, ago_ms);
        let table = [
            ("too short", stall(700, 60_500), 80_000),
            ("long over", stall(3000, 70_000), 80_000),
            ("before it led", stall(3000, 63_000), 62_000),
            ("its exit in an earlier term", exit("node-3", 63_000), 62_000),
            ("its exit in a later term", exit("node-3", 50_000), 80_000),
            ("the exit of its successor", exit("node-1", 59_500), 80_000),
        ];
        for (why, innocent, led_since) in table {
            let mut events = [
                innocent,
                event("node-2", "leader", "node-1 leads", 5, 60_000),
                event("node-2", "leader", "node-3 leads", 4, led_since),
            ];
            events.sort_by_key(|event| Reverse(event.time_ms));
            let found = findings(&view(&nodes, &events));
            assert!(found[0].summary.ends_with("has restarted since"), "{why}: {}", found[0].summary);
        }
    }

    #[test]
    fn election_is_explained_by_what_came_first() {
        let stall = |duration_ms, ago_ms| Event { duration_ms, ..event("node-3", "cpu_stall", "stalled", 4, ago_ms) };
        let own = |kind, ago_ms| event("node-3", kind, kind, 5, ago_ms);
        let exit = event("node-2", "no_leader", &format!("leader node-3 {PROCESS_ENDED}"), 5, 60_010);
        let first_restart = format!("restarted at {}", timestamp(NOW - 59_000));
        let table = [
            (vec![stall(1100, 60_100), stall(1000, 61_300)], 900_000, "on node-3, stalled"),
            (vec![own("started", 50_000), own("stopping", 52_000), own("started", 59_000)], 50_000, &first_restart),
            (vec![stall(2000, 57_500), own("started", 59_900), exit.clone()], 59_900, PROCESS_ENDED),
            (vec![exit], 900_000, "check the network"),
        ];
        for (mut events, uptime_ms, reason) in table {
            let replica = NodeReport { votes: false, election_timeout_ms: 10_000, ..node(4) };
            let nodes = [node(1), node(2), NodeReport { uptime_ms, ..node(3) }, replica];
            events.push(event("node-2", "leader", "node-1 leads", 5, 60_000));
            events.push(event("node-2", "leader", "node-3 leads", 4, 800_000));
            events.sort_by_key(|event| Reverse(event.time_ms));
            let found = elections(&view(&nodes, &events));
            assert!(found.len() == 1 && found[0].summary.ends_with(reason), "{reason}: {found:?}");
        }
    }

    #[test]
    fn one_voter_beside_a_learner_is_reported() {
        assert_eq!(kinds(&[node(1), NodeReport { votes: false, ..node(2) }], &[]), ["one_voter"]);
    }

    #[test]
    fn two_voters_are_reported() {
        assert_eq!(kinds(&[node(1), node(2)], &[]), ["two_voters"]);
    }

    #[test]
    fn a_zone_that_holds_a_majority_is_reported() {
        let severity = |zones: [&str; 3]| {
            let nodes = [1, 2, 3].map(|id| NodeReport { zone: zones[id as usize - 1].into(), ..node(id) });
            crowded_zone(&view(&nodes, &[])).map(|found| found.severity())
        };
        assert_eq!([["a", "b", "c"], ["", "", "a"]].map(severity), [None, None]);
        assert_eq!([["a", "b", "b"], ["a", "a", "a"]].map(severity), [Some(Severity::Warning), Some(Severity::Info)]);
    }
}
