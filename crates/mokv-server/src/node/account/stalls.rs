//! Closes connections whose clients have stopped reading or sending, if others wait for the memory that they hold.
//!
//! A slow client is left alone as long as no other call waits. A connection whose calls only wait for the cluster is never
//! closed, because that is not its client's fault.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::pool::SMALL_BYTES_MAX;
use super::{Account, Part, Payer, lock};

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
type Mark<T> = (T, Instant);

pub(super) async fn evict(account: Account) {
    // For each queue, the number of waiters served. For each suspected connection, the number of bytes transferred.
    let (mut queues, mut suspects) = ([None::<Mark<u64>>; Part::ALL.len()], BTreeMap::<u64, Mark<usize>>::new());
    loop {
        let now = Instant::now();
        for (part, mark) in Part::ALL.into_iter().zip(&mut queues) {
            let served = account.pool(part).served_while_waiting();
            *mark = served.map(|served| mark.filter(|mark| mark.0 == served).unwrap_or((served, now)));
        }
        if queues.iter().all(Option::is_none) {
            suspects.clear();
            account.0.queued.notified().await;
            continue;
        }
        check(&account.payers(), &queues, &mut suspects);
        sleep(INTERVAL).await;
    }
}

/// Closes the connections that have stalled for too long, and updates `suspects`.
fn check(payers: &[Payer], queues: &[Option<Mark<u64>>], suspects: &mut BTreeMap<u64, Mark<usize>>) {
    let (now, earlier) = (Instant::now(), std::mem::take(suspects));
    let waits_for_client = |payer: &&Payer| payer.held(Part::Responses) > 0 || payer.0.receiving.load(Relaxed) > 0;
    for (part, mark) in Part::ALL.into_iter().zip(queues) {
        let Some((_, since)) = mark else { continue };
        let holders = payers.iter().filter(|payer| payer.held(part) > 0).filter(waits_for_client);
        for payer in holders.clone().filter(|payer| payer.held(part) > SMALL_BYTES_MAX) {
            let moved = payer.0.moved.load(Relaxed);
            let mark = earlier.get(&payer.0.id).filter(|mark| moved.wrapping_sub(mark.0) < MOVED_BYTES_MIN);
            let mark = mark.copied().unwrap_or((moved, now));
            if suspects.insert(payer.0.id, mark).is_none() && now - mark.1 >= STALL {
                close(payer, "it stopped reading or sending");
            }
        }
        if now - *since >= PATIENCE
            && let Some(largest) = holders.max_by_key(|payer| payer.held(part))
        {
            close(largest, "it was reading or sending slowly");
        }
    }
}

fn close(payer: &Payer, reason: &str) {
    let culprit = lock(&payer.0.culprit).clone();
    payer.report(&culprit, &format!("disconnected: {reason} while other clients waited for its memory"));
    payer.0.evicted.notify_one();
}
