//! Lets a transaction that lost a conflict win the next time.
//!
//! A node runs Redis commands over its own copy of the keys, and the commit fails if they have changed since. A
//! follower's copy is always a little behind, so on a hot key it would lose for ever. The leader therefore holds back
//! other writes to the keys of a loser until its next try has been applied. Losers are served in order of arrival.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::store::access::Needs;
use crate::store::command::{Command, Op, Outcome, OutcomeResult};

/// A claim ends after this time, in case its node never tries again. No write is held back for longer.
const CLAIM_TIME: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Claims {
    queue: Mutex<Vec<Claim>>,
    /// Whether `queue` has entries. Most writes need to read only this.
    has_claims: AtomicBool,
    released: Notify,
}

#[derive(Debug)]
struct Claim {
    session: u64,
    keys: BTreeSet<Bytes>,
    until: Instant,
}

impl Claims {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_claims.load(Ordering::Relaxed)
    }

    /// Waits while `command` would change a key that an earlier loser has claimed.
    pub(super) async fn wait_for_turn(&self, command: &Command) {
        let (written, patience) = (Needs::of_command(command).write, Instant::now() + CLAIM_TIME);
        let session = command.id.map(|id| id.client_id);
        let blocks =
            |claim: &&Claim| written.iter().filter_map(|range| range.only_key()).any(|key| claim.keys.contains(key));
        loop {
            let released = self.released.notified();
            let earlier = |claim: &&Claim| Some(claim.session) != session;
            let until = self.queue().iter().take_while(earlier).find(blocks).map(|claim| claim.until);
            let Some(until) = until.filter(|_| Instant::now() < patience) else { return };
            drop(timeout_at(until.min(patience), released).await);
        }
    }

    /// Adds a claim if `command` lost a conflict, and ends its session's claim otherwise.
    pub(super) fn note(&self, command: &Command, outcome: &Outcome) {
        // Only the Redis port sends planned transactions with a request ID.
        let (Some(Op::Txn(txn)), Some(id)) = (&command.op, command.id) else { return };
        let has_lost = matches!(&outcome.result, Some(OutcomeResult::Txn(outcome)) if !outcome.succeeded);
        if !txn.planned || (!has_lost && self.is_empty()) {
            return;
        }
        let mut queue = self.queue();
        let place =
            queue.iter().position(|claim| claim.session == id.client_id).inspect(|place| drop(queue.remove(*place)));
        if has_lost {
            let keys = txn.compare.iter().map(|compare| compare.key.clone()).collect();
            let place = place.unwrap_or(queue.len());
            queue.insert(place, Claim { session: id.client_id, keys, until: Instant::now() + CLAIM_TIME });
        }
        self.has_claims.store(!queue.is_empty(), Ordering::Relaxed);
        self.released.notify_waiters();
    }

    /// Returns the claims that have not ended.
    fn queue(&self) -> MutexGuard<'_, Vec<Claim>> {
        let (mut queue, now) = (self.queue.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        queue.retain(|claim| now < claim.until);
        self.has_claims.store(!queue.is_empty(), Ordering::Relaxed);
        queue
    }
}
