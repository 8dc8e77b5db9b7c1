//! Finds the names and certificates that keep members or clients from connecting.

use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{Finding, NodeReport};

use super::builder::{Details, finding, names};
use super::reports::ClusterReports;

pub(super) fn lookups(view: &ClusterReports<'_>) -> Option<Finding> {
    let nodes = || view.answering().filter(|node| !node.lookup_problems.is_empty());
    nodes().next()?;
    let summary = format!(
        "DNS lookups are slow or fail on {}: check the name servers, and that the names exist. Meanwhile the members \
         use each other's last good addresses",
        names(nodes())
    );
    let evidence = nodes().flat_map(|node| node.lookup_problems.iter().map(|what| format!("{}: {what}", node.name)));
    Some(finding("dns", Severity::Warning, summary).because(evidence).on(nodes()))
}

/// Reports each member that `node` does not accept, or that does not accept `node`.
pub(super) fn refusals(view: &ClusterReports<'_>, node: &NodeReport) -> Vec<Finding> {
    let refusals = node.refusals.iter().filter_map(|refusal| {
        let other = view.nodes.iter().find(|other| other.node_id == refusal.node_id)?;
        let summary = format!("{} cannot connect to {}: {}", node.name, other.name, refusal.reason);
        Some(finding("refused", Severity::Warning, summary).link_faults([[node, other]], "refused").on([node, other]))
    });
    refusals.collect()
}

pub(super) fn uncertified_addresses(node: &NodeReport) -> Option<Finding> {
    // The commands and the Rust client accept a node's certificate at any address. Sentinel's and etcd's clients do not.
    let severity = match &node.uncertified_addresses[..] {
        [] => return None,
        [only] if *only == node.rpc_addr => Severity::Info,
        _ => Severity::Warning,
    };
    let summary = format!(
        "The certificate of {} is not valid for {}, which the node advertises. Clients that follow the address and check \
         it cannot connect: add the host to the certificate, or advertise one of its names",
        node.name,
        node.uncertified_addresses.join(", ")
    );
    Some(finding("certificate_address", severity, summary).on([node]))
}
