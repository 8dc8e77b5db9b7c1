//! Detects cluster problems from the reports of all nodes. This module does no I/O.

mod availability;
mod builder;
mod clients;
mod cluster;
mod connections;
mod elections;
mod nodes;
mod problems;
mod reports;

#[cfg(test)]
mod tests;

use std::time::Duration;

use mokv_proto::inspect::Finding;

use self::availability::{crowded_zone, missing_zones, no_leader, no_progress, no_redundancy};
use self::clients::{compacted_clients, expiring_clients, full_prefixes, offenders, refused_clients};
use self::cluster::{backup, different_keys, different_leases, different_states, insecure, redis_time_ahead, versions};
use self::connections::{lookups, refusals, uncertified_addresses};
use self::elections::elections;
use self::nodes::{delays, links, no_space, of_node, silent};
use self::problems::add_problems;
pub use self::reports::ClusterReports;
use self::reports::is_refused;

/// Timeout for checking whether a member is reachable. A healthy node responds much faster.
pub(super) const REACH_TIMEOUT: Duration = Duration::from_millis(500);

/// Clock skew in milliseconds above which a warning is reported. Skew makes logs hard to compare and can make
/// certificates appear invalid.
const CLOCK_MS: i64 = 5_000;

/// Usage percentage at which a disk, a prefix or the memory quota is reported as nearly full.
pub(super) const NEARLY_FULL: u64 = 90;

/// The kind of event that records why a leader was replaced as unhealthy. The event carries the old leader's term.
pub(super) const UNFIT: &str = "unfit_leader";

const HOUR_MS: u64 = 3_600_000;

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
    found.extend(refused_clients(view));
    found.extend(expiring_clients(view));
    found.extend(lookups(view));
    found.extend(versions(view));
    found.extend(elections(view));
    for node in view.nodes {
        if node.answers {
            found.extend(no_space(node));
            found.extend(of_node(view, node));
            found.extend(delays(view, node));
            found.extend(uncertified_addresses(node));
            found.extend(refusals(view, node));
            found.extend(links(view, node));
        } else if !view.answering().any(|other| is_refused(other, node)) {
            found.push(silent(view, node));
        }
    }
    add_problems(view, &mut found);
    found.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    found
}
