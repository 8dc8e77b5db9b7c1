//! Looks after the store's change history: frees changes that are no longer recent.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use super::Node;

/// Interval between checks for changes that are no longer recent.
const TICK: Duration = Duration::from_secs(1);

/// Frees old changes until the node stops. Writes cannot do that, because they may have ended.
pub(super) async fn expire(node: Node) {
    loop {
        sleep(TICK).await;
        while node.store().expire_history(node.cluster_clock().now()) {
            yield_now().await;
        }
    }
}
