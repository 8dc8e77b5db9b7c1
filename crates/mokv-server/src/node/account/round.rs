//! Limits the time that all clients together use in a round, which lasts from one turn to the next.
//!
//! A connection that was quiet may start without a turn. If a thousand such connections get a large request at once,
//! their first steps alone would delay a heartbeat by a second. So once a round is full, calls wait for a later one.
//!
//! They wait in the order of their connections' tickets. A connection draws a ticket when it opens, and after each
//! expensive step. So busy connections are served in rotation, and light ones, such as those that renew a lease, go first.

use std::collections::BTreeMap;
use std::iter;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::turns::LONG_STEP;
use crate::environment::lock::Locked;

/// Time that fills a round, for each thread of the runtime.
pub(super) const ROUND: Duration = Duration::from_millis(10);

/// About this many recent steps decide how long a usual step is. A step is expensive if it takes half as long, or if it
/// is a [`LONG_STEP`].
const RECENT_STEPS: u64 = 8;

pub(super) struct Round {
    used_micros: AtomicU64,
    micros_max: u64,
    /// The moving average of the steps' times.
    usual_micros: AtomicU64,
    next_ticket: AtomicU64,
    /// Whether the queue has calls. While it has none, nobody needs its lock.
    has_queue: AtomicBool,
    queue: Mutex<Queue>,
}

/// The calls that wait for a later round.
#[derive(Default)]
struct Queue {
    /// The calls by ticket and order of arrival.
    calls: BTreeMap<(u64, u64), (Arc<Place>, Waker)>,
    arrivals: u64,
}

/// A connection's place in the queue.
pub(super) struct Place {
    ticket: AtomicU64,
    /// Number of its calls that were woken for this round. It changes only under the queue's lock.
    passes: AtomicU64,
}

impl Round {
    pub(super) fn new(threads: usize) -> Self {
        Self {
            used_micros: AtomicU64::new(0),
            micros_max: threads as u64 * ROUND.as_micros() as u64,
            usual_micros: AtomicU64::new(0),
            next_ticket: AtomicU64::new(0),
            has_queue: AtomicBool::new(false),
            queue: Mutex::default(),
        }
    }

    /// Returns the place of a new connection.
    pub(super) fn open(&self) -> Arc<Place> {
        Arc::new(Place { ticket: self.draw_ticket().into(), passes: AtomicU64::new(0) })
    }

    fn draw_ticket(&self) -> u64 {
        self.next_ticket.fetch_add(1, Relaxed)
    }

    /// Returns `Pending` if a call must wait for a later round.
    pub(super) fn poll_step(&self, place: &Arc<Place>, cx: &Context<'_>) -> Poll<()> {
        let is_full = self.used_micros.load(Relaxed) >= self.micros_max;
        if !is_full && !self.has_queue.load(Relaxed) {
            return Poll::Ready(());
        }
        let Queue { calls, arrivals } = &mut *self.queue.locked();
        let ticket = place.ticket.load(Relaxed);
        let is_next = place.take_pass() || calls.first_key_value().is_none_or(|((first, _), _)| ticket <= *first);
        if is_next && !is_full {
            return Poll::Ready(());
        }
        calls.insert((ticket, *arrivals), (place.clone(), cx.waker().clone()));
        *arrivals += 1;
        self.has_queue.store(true, Relaxed);
        Poll::Pending
    }

    /// Adds the time of a step. Returns whether a new round should begin as soon as the other tasks have run.
    pub(super) fn spend(&self, place: &Place, took: Duration) -> bool {
        let (micros, usual) = (took.as_micros() as u64, self.usual_micros.load(Relaxed));
        self.usual_micros.store((usual * (RECENT_STEPS - 1) + micros) / RECENT_STEPS, Relaxed);
        let is_expensive = took >= LONG_STEP || micros >= usual / 2;
        if is_expensive && self.has_queue.load(Relaxed) {
            place.ticket.store(self.draw_ticket(), Relaxed);
        }
        // Do not wait until the round is full, or steps that are far apart would fill it.
        self.used_micros.fetch_add(micros, Relaxed) + micros >= self.micros_max / 4
    }

    /// Begins the next round, and wakes up to `woken_max` calls. Returns whether other calls still wait.
    pub(super) fn begin(&self, woken_max: usize) -> bool {
        self.used_micros.store(0, Relaxed);
        let mut queue = self.queue.locked();
        let woken = queue.take(woken_max);
        let has_queue = !queue.calls.is_empty();
        self.has_queue.store(has_queue, Relaxed);
        drop(queue);
        woken.into_iter().for_each(Waker::wake);
        has_queue
    }
}

impl Queue {
    /// Removes the first `count` calls, and gives each a pass.
    fn take(&mut self, count: usize) -> Vec<Waker> {
        let taken: Vec<_> = iter::from_fn(|| self.calls.pop_first()).take(count).map(|(_, call)| call).collect();
        // Unused passes must not add up. They are left by calls that were cancelled, or queued twice.
        for (place, _) in &taken {
            place.passes.store(0, Relaxed);
        }
        for (place, _) in &taken {
            place.passes.fetch_add(1, Relaxed);
        }
        taken.into_iter().map(|(_, waker)| waker).collect()
    }
}

impl Place {
    fn take_pass(&self) -> bool {
        let passes = self.passes.load(Relaxed);
        self.passes.store(passes.saturating_sub(1), Relaxed);
        passes > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_woken_call_runs_even_if_its_connection_has_drawn_a_new_ticket() {
        let round = Round::new(1);
        let (busy, other) = (round.open(), round.open());
        let may_run = |place| round.poll_step(place, &Context::from_waker(Waker::noop())).is_ready();
        round.spend(&busy, ROUND);
        assert_eq!([&busy, &busy, &other].map(may_run), [false; 3]);
        assert!(round.begin(2) && may_run(&busy));
        round.spend(&busy, LONG_STEP);
        assert_eq!([&busy, &busy].map(may_run), [true, false]);
    }
}
