//! Finds problems of the whole cluster: its backup, its security, and nodes that disagree.

use std::collections::{BTreeMap, BTreeSet};

use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{BackupHealth, Finding, NodeReport};

use super::CLOCK_MS;
use super::builder::{Details, finding, names};
use super::reports::ClusterReports;

/// Reports the backup's health as the leader sees it. The other nodes only repeat the leader's answer, so they count
/// only if the leader has none.
pub(super) fn backup(view: &ClusterReports<'_>) -> Option<Finding> {
    let knows = |node: &&NodeReport| node.backup_health() != BackupHealth::Unspecified;
    let node = view.leader().filter(knows).or_else(|| view.answering().find(knows))?;
    let (severity, verdict) = match node.backup_health() {
        BackupHealth::Unspecified | BackupHealth::Healthy => return None,
        BackupHealth::Unknown => (Severity::Warning, "The backup's health is unknown"),
        BackupHealth::Failing => (Severity::Critical, "The backup is failing"),
    };
    Some(finding("backup", severity, format!("{verdict}: {}", node.backup_problem)).helped_by("mokv backup status"))
}

/// Reports the nodes that are open to other machines. An operator has chosen that, so this is only information.
pub(super) fn insecure(view: &ClusterReports<'_>) -> Option<Finding> {
    let open: Vec<_> = view.answering().filter(|node| !node.insecure.is_empty()).collect();
    let ways: BTreeSet<_> = open.iter().flat_map(|node| node.insecure.split("; ")).map(str::to_owned).collect();
    let summary = format!("The cluster is insecure, because of the settings of {}", names(open.clone()));
    let found = finding("insecure", Severity::Info, summary).because(ways);
    (!open.is_empty())
        .then(|| found.because(["docs/security.md shows how to secure a running cluster".into()]).on(open))
}

/// Reports nodes that are at different steps in the replacement of the cluster key.
pub(super) fn different_keys(view: &ClusterReports<'_>) -> Option<Finding> {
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
pub(super) fn different_leases(view: &ClusterReports<'_>) -> Option<Finding> {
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

pub(super) fn redis_time_ahead(view: &ClusterReports<'_>) -> Option<Finding> {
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

/// Reports nodes that have different state hashes at the same applied index. A mismatch means that one of the nodes is
/// faulty.
pub(super) fn different_states(view: &ClusterReports<'_>) -> Option<Finding> {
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

pub(super) fn versions(view: &ClusterReports<'_>) -> Option<Finding> {
    let first = view.answering().next()?;
    if view.answering().all(|node| node.version == first.version) {
        return None;
    }
    let versions = view.answering().map(|node| format!("{} runs {}", node.name, node.version));
    let summary = "The nodes run different releases: finish the upgrade".to_owned();
    Some(finding("versions", Severity::Info, summary).because(versions))
}
