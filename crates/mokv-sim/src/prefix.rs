//! Configures limits and version retention for the clients' key prefix, and checks that every node enforces the key
//! limit.

use std::time::Duration;

use mokv_proto::cluster::SetPrefixRequest;
use mokv_store::{ChunkLimit, KeyRange};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::plan::PAGE_KEYS;

const PREFIX: &str = "key-";

/// Delay before each attempt to set the prefix rule, so that the clients write some keys before the rule exists.
const RULE_DELAY: Duration = Duration::from_millis(500);

/// Interval between two checks of the nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Sets the prefix limits and the number of kept versions, if the `Plan` has any. Retries until the run stops.
pub(crate) async fn set_rule(cluster: &Cluster, stopped: &watch::Receiver<bool>) {
    let plan = cluster.plan();
    if plan.keep_versions == 0 && plan.max_keys == 0 && plan.max_bytes == 0 {
        return;
    }
    let rule = SetPrefixRequest {
        prefix: PREFIX.into(),
        max_keys: Some(plan.max_keys),
        max_bytes: Some(plan.max_bytes),
        keep_versions: Some(plan.keep_versions),
    };
    while !*stopped.borrow() {
        sleep(RULE_DELAY).await;
        if cluster.set_prefix(&rule).await.is_ok() {
            return;
        }
    }
}

/// Checks that each node's key counter for [`PREFIX`] matches the real number of keys. Repeats until the run stops.
///
/// Also checks the key limit. The prefix may already have too many keys when the limit is set. But once the number of
/// keys is within the limit, it must stay there.
pub(crate) async fn check(cluster: &Cluster, stopped: &watch::Receiver<bool>) {
    let trace = cluster.trace();
    let mut within_limit_since = u64::MAX;
    while !*stopped.borrow() {
        sleep(CHECK_INTERVAL).await;
        for (host, running) in cluster.all_running() {
            let store = running.node.store();
            let (keys, _) = store.pin().count(&KeyRange::prefix(PREFIX), ChunkLimit::default());
            if keys > PAGE_KEYS as u64 {
                trace.count("check.several pages");
            }
            if store.version_bytes() > 0 {
                trace.count("check.versions kept");
            }
            let Some(prefix) = store.prefixes().pop() else { continue };
            if prefix.used.keys != keys {
                trace.violate(format_args!(
                    "node {host} counts {} keys in the prefix, but has {keys}",
                    prefix.used.keys
                ));
            }
            let limit = prefix.rule.max_keys;
            if limit == 0 || keys <= limit {
                within_limit_since = within_limit_since.min(store.revision());
            } else if store.revision() > within_limit_since {
                trace.violate(format_args!("node {host} has {keys} keys in a prefix that is limited to {limit}"));
            }
        }
    }
}
