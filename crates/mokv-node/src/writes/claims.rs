//! Prevents starvation of Redis transactions on hot keys.
//!
//! A node runs Redis commands over its own copy of the keys, and the commit fails if the keys have changed since. A
//! follower's copy is always a little behind, so its commits could fail for ever. After a conflict, the leader therefore
//! reserves the transaction's keys, and delays other writes to them until the retry has been applied. Such a reservation
//! is called a claim.
//!
//! Claims are served in order of arrival, except that a quick transaction waits for at most one slow script.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use itertools::Itertools;
use mokv_base::environment::lock::Locked;
use mokv_proto::internal::Txn;
use mokv_store::access::Needs;
use mokv_store::command::{Command, Op, Outcome, OutcomeResult};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// A claim expires after this time, so that it does not block writes if the transaction is never retried.
const CLAIM_TIME: Duration = Duration::from_millis(250);

/// Maximum lifetime of a slow script's claim, and maximum time that one request waits for claims.
const CLAIM_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Claims {
    queue: Mutex<Vec<Claim>>,
    /// Whether `queue` has entries. It lets most writes skip the lock.
    has_claims: AtomicBool,
    released: Notify,
}

#[derive(Debug)]
struct Claim {
    session: u64,
    keys: BTreeSet<Bytes>,
    until: Instant,
    is_slow: bool,
}

impl Claim {
    /// Returns the claim that `command` would get. Returns `None` if it is not a transaction from the Redis port.
    fn of(command: &Command, from: Instant) -> Option<Self> {
        // Transactions from the Redis port are the only ones that have both the `planned` flag and a request ID.
        let (Some(Op::Txn(txn @ Txn { planned: true, .. })), Some(id)) = (&command.op, command.id) else { return None };
        let time = CLAIM_TIME_MAX.min(CLAIM_TIME + 2 * Duration::from_millis(command.running_ms));
        Some(Self {
            session: id.client_id,
            keys: txn.compare.iter().map(|compare| compare.key.clone()).collect(),
            until: from + time,
            is_slow: command.running_ms > 0,
        })
    }

    /// Returns the position at which this claim joins `queue`.
    fn place_in(&self, queue: &[Self]) -> usize {
        let is_slow_rival = |other: &Self| other.is_slow && !other.keys.is_disjoint(&self.keys);
        queue.iter().positions(is_slow_rival).nth(1).filter(|_| !self.is_slow).unwrap_or(queue.len())
    }
}

impl Claims {
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_claims.load(Ordering::Relaxed)
    }

    /// Delays `command` while another transaction has reserved one of the keys that it writes.
    pub(crate) async fn wait_for_turn(&self, command: &Command) {
        let (ranges, session) = (Needs::of_command(command).write, command.id.map(|id| id.client_id));
        let written = || ranges.iter().filter_map(|range| range.only_key());
        let blocked_until = |queue: &[Claim]| {
            let earlier = queue.iter().take_while(|claim| Some(claim.session) != session);
            earlier.filter(|claim| written().any(|key| claim.keys.contains(key))).map(|claim| claim.until).max()
        };
        let deadline = {
            let mut queue = self.queue();
            let Some(until) = blocked_until(&queue) else { return };
            let deadline = until.clamp(Instant::now() + CLAIM_TIME, Instant::now() + CLAIM_TIME_MAX);
            // Join the queue now, so that later claims do not overtake this transaction or its retries.
            if let Some(mut claim) = Claim::of(command, deadline)
                && queue.iter().all(|other| other.session != claim.session)
            {
                claim.keys.extend(written().cloned());
                let place = claim.place_in(&queue);
                queue.insert(place, claim);
            }
            deadline
        };
        loop {
            let released = self.released.notified();
            let Some(until) = blocked_until(&self.queue()).filter(|_| Instant::now() < deadline) else { return };
            drop(timeout_at(until.min(deadline), released).await);
        }
    }

    /// Records the outcome of `command`. After a conflict, reserves its keys for the retry. Otherwise, releases them.
    pub(crate) fn note(&self, command: &Command, outcome: &Outcome) {
        let has_lost = matches!(&outcome.result, Some(OutcomeResult::Txn(outcome)) if !outcome.succeeded);
        if !has_lost && self.is_empty() {
            return;
        }
        let Some(claim) = Claim::of(command, Instant::now()) else { return };
        let mut queue = self.queue();
        let place =
            queue.iter().position(|other| other.session == claim.session).inspect(|place| drop(queue.remove(*place)));
        if has_lost {
            let place = place.unwrap_or_else(|| claim.place_in(&queue));
            queue.insert(place, claim);
        }
        self.has_claims.store(!queue.is_empty(), Ordering::Relaxed);
        self.released.notify_waiters();
    }

    /// Returns the claims that have not ended.
    fn queue(&self) -> MutexGuard<'_, Vec<Claim>> {
        let (mut queue, now) = (self.queue.locked(), Instant::now());
        queue.retain(|claim| now < claim.until);
        self.has_claims.store(!queue.is_empty(), Ordering::Relaxed);
        queue
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use mokv_proto::internal::{Compare, Set, TxnOp, TxnOutcome, txn_op};
    use mokv_store::command::{self, RequestId};

    use super::*;

    fn set(key: &'static str) -> Set {
        Set { key: key.into(), ..Set::default() }
    }

    /// Returns a transaction that reads and writes the key `hot`.
    fn update(client_id: u64, running_ms: u64) -> Command {
        let compare = vec![Compare { key: "hot".into(), ..Compare::default() }];
        let then = vec![TxnOp { op: Some(txn_op::Op::Set(set("hot"))) }];
        let txn = Op::Txn(Txn { planned: true, compare, then, ..Txn::default() });
        Command { running_ms, ..command::with_id(Some(RequestId { client_id, ..RequestId::default() }), txn) }
    }

    fn outcome(succeeded: bool) -> Outcome {
        Outcome { result: Some(OutcomeResult::Txn(TxnOutcome { succeeded, ..TxnOutcome::default() })) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_lasts_until_its_script_can_have_run_again() {
        for (running_ms, held_ms) in [(0, 250), (300, 850), (u64::MAX, 1000)] {
            let (claims, began) = (Claims::default(), Instant::now());
            claims.note(&update(1, running_ms), &outcome(false));
            for (key, expected_ms) in [("cold", 0), ("hot", held_ms)] {
                claims.wait_for_turn(&command::with_id(None, Op::Set(set(key)))).await;
                assert_eq!(began.elapsed(), Duration::from_millis(expected_ms), "a write of {key}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quick_write_waits_for_one_slow_script_and_keeps_its_place() {
        let (claims, [first, second, quick]) = (Claims::default(), [update(1, 300), update(2, 300), update(3, 0)]);
        let may_write = |command| claims.wait_for_turn(command).now_or_never().is_some();
        claims.note(&first, &outcome(false));
        claims.note(&second, &outcome(false));
        assert_eq!([&quick, &second, &first].map(may_write), [false, false, true]);
        claims.note(&first, &outcome(true));
        assert_eq!([&first, &second, &quick].map(may_write), [false, false, true]);
        claims.note(&quick, &outcome(true));
        assert_eq!([&quick, &first, &second].map(may_write), [false, false, true]);
    }
}
