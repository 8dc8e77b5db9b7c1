//! Shrinks the history back to its size once its changes are over five minutes old.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use super::Node;

/// Interval between checks for old changes.
const TICK: Duration = Duration::from_secs(1);

/// Frees old changes until the node stops. An idle store has no writes that would free them.
pub(super) async fn expire(node: Node) {
    loop {
        sleep(TICK).await;
        while node.store().expire_history(node.cluster_clock().now()) {
            yield_now().await;
        }
    }
}
