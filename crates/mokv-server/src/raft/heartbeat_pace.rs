//! Limits the rate of heartbeats to followers that reads are not waiting for.
//!
//! To confirm a batch of linearizable reads, openraft sends a heartbeat to every follower. Only the fastest responses
//! are needed for a majority. If the reads were confirmed before a follower responded, the next heartbeat to that
//! follower is delayed briefly. openraft skips the heartbeats that become due during the delay.
//!
//! If the fast follower stalls, the reads wait for the delayed heartbeat. That heartbeat then confirms them, so the
//! delays end. Safety is not affected, because a delayed heartbeat is the same as a slow network.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Minimum interval between heartbeats to a slow follower. A follower counts as slow if the other nodes form a quorum
/// for a read before it responds.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Maximum number of heartbeats in a row that may be delayed for a slow follower. After that, one is sent without delay
/// to check whether the follower has become the fastest.
const DELAYED_MAX: u32 = 32;

/// Counts the batches of linearizable reads for which a majority has confirmed this node's leadership. Clones share the
/// same counter.
#[derive(Clone, Default)]
pub(super) struct ConfirmedReads(Arc<AtomicU64>);

impl ConfirmedReads {
    pub(super) fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Decides when to send the next heartbeat to one follower.
pub(super) struct HeartbeatPace {
    confirmed: ConfirmedReads,
    /// Number of read batches that had been confirmed when the current heartbeat became due. If the number grows before
    /// the follower responds, the reads did not need this follower.
    confirmed_before: u64,
    not_before: Option<Instant>,
    delayed: u32,
}

impl HeartbeatPace {
    pub(super) fn new(confirmed: ConfirmedReads) -> Self {
        Self { confirmed, confirmed_before: 0, not_before: None, delayed: 0 }
    }

    /// Waits until the next heartbeat may be sent.
    pub(super) async fn wait(&mut self) {
        self.confirmed_before = self.confirmed.count();
        match self.not_before.take() {
            Some(at) if self.delayed < DELAYED_MAX && at > Instant::now() => {
                self.delayed += 1;
                sleep_until(at).await;
            }
            _ => self.delayed = 0,
        }
    }

    /// Records that the follower has responded to the heartbeat that was sent at `sent`.
    pub(super) fn responded(&mut self, sent: Instant) {
        self.not_before = (self.confirmed.count() != self.confirmed_before).then_some(sent + INTERVAL_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a heartbeat and returns its delay.
    async fn heartbeat(pace: &mut HeartbeatPace, other_follower_is_faster: bool) -> Duration {
        let began = Instant::now();
        pace.wait().await;
        if other_follower_is_faster {
            pace.confirmed.add();
        }
        pace.responded(Instant::now());
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_are_delayed_until_reads_depend_on_them() {
        let mut pace = HeartbeatPace::new(ConfirmedReads::default());
        assert_eq!(heartbeat(&mut pace, true).await, Duration::ZERO);
        assert_eq!(heartbeat(&mut pace, false).await, INTERVAL_MIN);
        assert_eq!(heartbeat(&mut pace, false).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_follower_regularly_gets_an_immediate_heartbeat() {
        let mut pace = HeartbeatPace::new(ConfirmedReads::default());
        for number in 0..100 {
            assert_eq!(heartbeat(&mut pace, true).await.is_zero(), number % (DELAYED_MAX + 1) == 0);
        }
    }
}
