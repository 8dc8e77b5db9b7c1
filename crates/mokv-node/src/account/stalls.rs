//! Closes connections whose clients have stopped reading or sending, if others wait for the memory that they hold.
//!
//! A slow client is left alone as long as no other call waits. A connection whose calls only wait for the cluster is never
//! closed, because that is not its client's fault. Nor has a client stalled while the node still prepares its response.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use tokio::time::{Instant, sleep};

use super::pool::SMALL_BYTES_MAX;
use super::{Account, ConnectionBudget, Part, Pressure};

/// How long a connection may stall while others wait for its memory.
pub(super) const STALL: Duration = Duration::from_secs(2);

/// Interval between checks while calls wait for memory.
const INTERVAL: Duration = Duration::from_millis(250);

/// A client that transfers less than this during [`STALL`] has stalled.
const MOVED_BYTES_MIN: usize = 128 << 10;

/// If a queue stands still for this long, the connection that holds the most is closed even if it is still
/// transferring. This is less than the default `request-timeout`, so the waiting calls can still succeed.
pub(super) const PATIENCE: Duration = Duration::from_secs(7);

/// A counter's value, and the time since which it has not grown much.
type Sample<T> = (T, Instant);

/// The bytes that suspected connections have transferred, by connection ID and by the growth that clears the suspicion.
type Suspects = BTreeMap<(u64, usize), Sample<usize>>;

pub(super) async fn evict(account: Account) {
    // For each queue, the number of waiters served.
    let (mut queues, mut suspects) = ([None::<Sample<u64>>; Part::ALL.len()], Suspects::new());
    loop {
        let now = Instant::now();
        for (part, sample) in Part::ALL.into_iter().zip(&mut queues) {
            let served = account.pool(part).served_while_waiting();
            *sample = served.map(|served| sample.filter(|sample| sample.0 == served).unwrap_or((served, now)));
        }
        if queues.iter().all(Option::is_none) {
            suspects.clear();
            account.0.queued.notified().await;
            continue;
        }
        check(&account.budgets(), &queues, &mut suspects);
        sleep(INTERVAL).await;
    }
}

/// Closes the connections that have stalled for too long, and updates `suspects`.
fn check(budgets: &[ConnectionBudget], queues: &[Option<Sample<u64>>], suspects: &mut Suspects) {
    let (now, earlier) = (Instant::now(), std::mem::take(suspects));
    let waits_for_client =
        |budget: &&ConnectionBudget| budget.held(Part::Responses) > 0 || budget.0.receiving.load(Relaxed) > 0;
    // Returns for how long a connection has transferred less than `bytes_min`, or zero if it was already checked.
    let mut stalled_for = |budget: &ConnectionBudget, bytes_min: usize| {
        let (key, moved) = ((budget.0.id, bytes_min), budget.0.moved.load(Relaxed));
        let sample = earlier.get(&key).filter(|sample| moved.wrapping_sub(sample.0) < bytes_min);
        let sample = sample.copied().unwrap_or((moved, now));
        if suspects.insert(key, sample).is_none() { now - sample.1 } else { Duration::ZERO }
    };
    for (part, sample) in Part::ALL.into_iter().zip(queues) {
        let Some((_, since)) = sample else { continue };
        let holders = budgets.iter().filter(|budget| budget.held(part) > 0).filter(waits_for_client);
        let holder_count = holders.clone().count();
        for budget in holders.clone().filter(|budget| !budget.is_computing()) {
            let has_stalled = if holds_much(budget, part) {
                stalled_for(budget, MOVED_BYTES_MIN) >= STALL
            } else {
                // Be patient, because a socket on a slow link takes more data only every few seconds.
                adds_up(budget, part, holder_count) && stalled_for(budget, 1).min(now - *since) >= PATIENCE
            };
            if has_stalled {
                close(budget, "it stopped reading or sending");
            }
        }
        if now - *since >= PATIENCE
            && let Some(largest) = holders.max_by_key(|budget| budget.held(part))
        {
            close(largest, "it was reading or sending slowly");
        }
    }
}

/// Returns whether a connection holds so much of `part` that it must keep transferring at speed.
///
/// If the memory for requests is used up, that includes small pipelines, because many together can be the cause.
fn holds_much(budget: &ConnectionBudget, part: Part) -> bool {
    budget.held(part) > SMALL_BYTES_MAX || (part == Part::Requests && budget.pressure(part) == Pressure::Own)
}

/// Returns whether a connection's small responses matter, because `holder_count` such holders can cause a shortage.
fn adds_up(budget: &ConnectionBudget, part: Part, holder_count: usize) -> bool {
    let equal_share = || budget.account().pool(part).stats(part).capacity / holder_count;
    part == Part::Responses && budget.held(part) > equal_share() / 4
}

fn close(budget: &ConnectionBudget, reason: &str) {
    let culprit = budget.0.culprit.locked().clone();
    budget.report(&culprit, &format!("disconnected: {reason} while other clients waited for its memory"));
    budget.0.evicted.notify_one();
}
