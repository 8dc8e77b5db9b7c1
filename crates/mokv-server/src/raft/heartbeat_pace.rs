//! Limits the rate of heartbeats to followers that reads are not waiting for.
//!
//! To confirm a batch of linearizable reads, openraft sends a heartbeat to every follower. Only the fastest responses
//! are needed for a majority, so the next heartbeat to each slower follower is delayed briefly. openraft skips the
//! heartbeats that become due during the delay.
//!
//! If a fast follower stalls, the reads wait for a delayed heartbeat once. That follower then counts as the fast one.
//! Safety is not affected, because a delayed heartbeat is the same as a slow network.
//!
//! No heartbeats are delayed during writes. A follower then responds only after its disk sync, so the fastest follower
//! changes all the time.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::types::NodeId;

/// Minimum interval between heartbeats to a follower that reads are not waiting for.
const INTERVAL_MIN: Duration = Duration::from_millis(2);

/// Maximum number of consecutive delayed heartbeats. The next one is sent immediately, in case this follower has become
/// the fastest.
const DELAYED_MAX: u32 = 32;

/// Tracks which followers confirm the leader's reads. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct ConfirmedReads(Arc<Mutex<Round>>);

#[derive(Default)]
struct Round {
    /// Number of read batches confirmed so far.
    number: u64,
    /// Whether the previous batch was confirmed while no write was pending.
    is_read_only: bool,
    voters: Vec<NodeId>,
    /// The first followers to respond in this round, limited to the number that a majority needs.
    fastest: Vec<NodeId>,
}

impl ConfirmedReads {
    /// Records that a batch of reads was confirmed. `voters` includes the leader.
    pub(super) fn add(&self, voters: impl IntoIterator<Item = NodeId>, has_pending_writes: bool) {
        let mut round = self.lock();
        round.number += 1;
        round.is_read_only = !has_pending_writes;
        round.fastest.clear();
        round.voters.clear();
        round.voters.extend(voters);
    }

    fn lock(&self) -> MutexGuard<'_, Round> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Round {
    /// Records a follower's response, and returns whether a majority needs it.
    fn needs(&mut self, follower: NodeId) -> bool {
        if self.fastest.contains(&follower) {
            return true;
        }
        let is_needed = self.voters.contains(&follower) && self.fastest.len() < self.voters.len() / 2;
        self.fastest.extend(is_needed.then_some(follower));
        is_needed
    }
}

/// Decides when to send the next heartbeat to one follower.
pub(super) struct HeartbeatPace {
    follower: NodeId,
    confirmed: ConfirmedReads,
    /// The number of the round in which the current heartbeat became due.
    round: u64,
    not_before: Option<Instant>,
    delayed: u32,
}

impl HeartbeatPace {
    pub(super) fn new(follower: NodeId, confirmed: ConfirmedReads) -> Self {
        Self { follower, confirmed, round: 0, not_before: None, delayed: 0 }
    }

    /// Waits until the next heartbeat may be sent.
    pub(super) async fn wait(&mut self) {
        self.round = self.confirmed.lock().number;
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
        let mut round = self.confirmed.lock();
        let is_needed = round.number == self.round && round.needs(self.follower);
        self.not_before = (round.is_read_only && !is_needed).then_some(sent + INTERVAL_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [NodeId; 3] = [1, 2, 3];

    /// Returns two voters and a learner.
    fn followers() -> [HeartbeatPace; 3] {
        let confirmed = ConfirmedReads::default();
        confirmed.add(VOTERS, false);
        [2, 3, 4].map(|id| HeartbeatPace::new(id, confirmed.clone()))
    }

    /// Confirms one read, with the followers responding in the given order. Returns which of them are delayed next.
    async fn read<const N: usize>(mut followers: [&mut HeartbeatPace; N]) -> [bool; N] {
        for follower in &mut followers {
            follower.wait().await;
            follower.responded(Instant::now());
        }
        followers[0].confirmed.add(VOTERS, false);
        followers.map(|follower| follower.not_before.is_some())
    }

    #[tokio::test(start_paused = true)]
    async fn no_follower_is_delayed_during_writes() {
        let [mut fast, mut slow, _] = followers();
        fast.confirmed.add(VOTERS, true);
        assert_eq!(read([&mut fast, &mut slow]).await, [false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_fastest_voter_is_not_delayed() {
        let [mut fast, mut slow, mut learner] = followers();
        assert_eq!(read([&mut learner, &mut fast, &mut slow]).await, [true, false, true]);

        let stalled_at = Instant::now();
        for _ in 0..10 {
            read([&mut slow]).await;
        }
        assert_eq!(stalled_at.elapsed(), INTERVAL_MIN, "a stalled follower delays only one read");
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_follower_regularly_gets_an_immediate_heartbeat() {
        let [mut fast, mut slow, _] = followers();
        for number in 0..100 {
            let began = Instant::now();
            read([&mut fast, &mut slow]).await;
            assert_eq!(began.elapsed().is_zero(), number % (DELAYED_MAX + 1) == 0);
        }
    }
}
