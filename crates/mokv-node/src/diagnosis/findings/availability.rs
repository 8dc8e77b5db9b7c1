//! Finds what stops the cluster, or would stop it after one more failure.

use mokv_base::types::majority;
use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{Finding, NodeReport};
use mokv_proto::phrases::NEW_CLUSTER;

use super::builder::{Details, finding, names};
use super::reports::{ClusterReports, has_stalled_disk};

pub(super) fn no_leader(view: &ClusterReports<'_>) -> Option<Finding> {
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

pub(super) fn no_progress(view: &ClusterReports<'_>) -> Option<Finding> {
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

pub(super) fn no_redundancy(view: &ClusterReports<'_>) -> Option<Finding> {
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
pub(super) fn crowded_zone(view: &ClusterReports<'_>) -> Option<Finding> {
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
pub(super) fn missing_zones(view: &ClusterReports<'_>) -> Option<Finding> {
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
