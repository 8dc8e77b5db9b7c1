//! Checks that doctor tells the truth. While a fault lasts, some finding names the node that has it. Once the cluster is
//! healthy, no finding names any node.

use std::time::Duration;

use mokv_proto::inspect::Finding;
use mokv_proto::inspect::finding::Severity;
use mokv_store::access::Principal;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;

/// Interval between two diagnoses.
const INTERVAL: Duration = Duration::from_millis(700);

/// Time within which doctor must have named a lasting fault. Some faults come and go.
const NAMED_WITHIN: Duration = Duration::from_secs(15);

/// Time within which a fault that is over must be gone from the findings. Doctor shows the disks of the last minute.
const GONE_WITHIN: Duration = Duration::from_secs(90);

/// Doctor calls a disk slow if its syncs take this long. The syncs of some plans can, without any injected fault.
const SLOW_SYNC: Duration = Duration::from_millis(100);

/// The findings that may be true of a healthy cluster. They follow from a plan's settings and clocks, or they tell of
/// damage that a node has repaired.
const NOT_FAULTS: [&str; 8] =
    ["one_voter", "two_voters", "no_space", "quota_nearly_reached", "clock", "disk", "backup", "backup_warning"];

/// Checks that doctor, asked on the host `asked`, names the node `name`.
///
/// # Errors
///
/// Lists the last findings.
pub async fn names(cluster: &Cluster, asked: usize, name: &str) -> Result<(), String> {
    let is_named = |found: &[Finding]| found.iter().any(|finding| finding.nodes.iter().any(|node| node == name));
    let found = warnings_until(cluster, asked, NAMED_WITHIN, is_named).await;
    found.map_err(|found| format!("no finding names {name}: {found:?}"))
}

/// Checks that doctor, asked on the host `asked`, finds no fault on any node.
///
/// # Errors
///
/// Lists the last findings.
pub async fn names_none(cluster: &Cluster, asked: usize) -> Result<(), String> {
    let is_true =
        |kind: &str| NOT_FAULTS.contains(&kind) || (kind == "slow_disk" && cluster.plan().sync_max >= SLOW_SYNC);
    let is_fault = |finding: &Finding| !finding.nodes.is_empty() && !is_true(&finding.kind);
    let found = warnings_until(cluster, asked, GONE_WITHIN, |found| !found.iter().any(is_fault)).await;
    found.map_err(|found| format!("the cluster is healthy, but doctor finds {found:?}"))
}

/// Asks doctor until its warnings satisfy `is_right`. Returns their summaries if they do not within `limit`.
async fn warnings_until(
    cluster: &Cluster,
    asked: usize,
    limit: Duration,
    is_right: impl Fn(&[Finding]) -> bool,
) -> Result<(), Vec<String>> {
    let end = Instant::now() + limit;
    loop {
        let node = cluster.running(asked).ok_or_else(|| vec![format!("host {asked} is down")])?.node;
        let diagnosis = node.tasks().clone().spawn(async move { node.diagnose(&Principal::Node).await });
        let mut found = diagnosis.await.map_err(|error| vec![error.to_string()])?.findings;
        found.retain(|finding| finding.severity() > Severity::Info);
        if is_right(&found) {
            return Ok(());
        }
        if Instant::now() >= end {
            return Err(found.into_iter().map(|finding| finding.summary).collect());
        }
        sleep(INTERVAL).await;
    }
}
