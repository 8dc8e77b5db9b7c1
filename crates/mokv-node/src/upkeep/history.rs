//! Trims the change history while it exceeds its configured size. This task evicts only changes that are at least five
//! minutes old.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::Node;

/// Interval between checks for old changes.
const TICK: Duration = Duration::from_secs(1);

/// Frees the expired changes in the store's change history, once per tick. Also advances the clock by which those
/// changes age. Runs until the node stops.
pub(crate) async fn expire(node: Node) {
    loop {
        let (before, began) = (node.store().history().now, Instant::now());
        sleep(TICK).await;
        while node.store().expire_history(before + began.elapsed()) {
            yield_now().await;
        }
    }
}
