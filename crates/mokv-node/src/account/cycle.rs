//! Limits the time that all clients together use in a cycle, which lasts from one turn to the next.
//!
//! A connection that was quiet may start without a turn. If a thousand such connections get a large request at once,
//! their first steps alone would delay a heartbeat by a second. So once a cycle is full, calls wait for a later one.
//!
//! They wait in the order of their connections' tickets. A connection draws a ticket when it opens, after an expensive
//! step, and after a burst of cheap ones. So busy connections are served in rotation, and light ones, such as those that
//! renew a lease, go first.
//!
//! A connection that has waited for a turn does not queue again for that turn's time. Otherwise, the busiest connections
//! would all end up in this queue, and make the rotation slow for everybody.

use std::collections::BTreeMap;
use std::iter;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use tokio::time::Instant;

use super::steps::{LONG_STEP, QUANTUM, SHORT};

/// Time that fills a cycle, for each thread of the runtime.
pub(super) const CYCLE: Duration = Duration::from_millis(10);

/// A step counts for at most this much. Otherwise, the connections that have a turn could fill every cycle, and the queue
/// would never be served.
const STEP_MAX: Duration = Duration::from_millis(5);

/// About this many recent steps decide how long a usual step is.
const RECENT_STEPS: u64 = 8;

/// Number of steps that make a burst.
const BURST_STEPS: u32 = 8;

/// A gap of this length between two steps ends a burst.
const PAUSE: Duration = Duration::from_millis(250);

/// The node is overloaded for this long after a cycle was full. Bursts count only then. Otherwise, many cheap calls would
/// keep the queue from emptying.
const OVERLOAD: Duration = Duration::from_millis(500);

pub(super) struct Cycle {
    used_micros: AtomicU64,
    micros_max: u64,
    /// The moving average of the steps that were not [`SHORT`].
    usual_micros: AtomicU64,
    /// Whether the queue has calls. Steps read this to avoid locking an empty queue.
    has_queue: AtomicBool,
    /// Whether the node was overloaded when the current cycle began.
    is_overloaded: AtomicBool,
    queue: Mutex<PostponedCalls>,
}

/// The calls that wait for a later cycle.
#[derive(Default)]
struct PostponedCalls {
    /// The calls by ticket and order of arrival.
    calls: BTreeMap<(u64, u64), Call>,
    /// The latest number that was given to a ticket or an arrival.
    last_number: u64,
    /// When the latest full cycle ended.
    was_full_at: Option<Instant>,
}

struct Call {
    position: Arc<Mutex<QueuePosition>>,
    waker: Waker,
}

/// A connection's position in the queue. If both are locked, the queue is locked first.
#[derive(Default)]
pub(super) struct QueuePosition {
    ticket: u64,
    /// What is left of the connection's latest turn.
    turn: Duration,
    /// Number of its calls that were woken for this cycle.
    passes: u32,
    burst_steps: u32,
    last_step_at: Option<Instant>,
}

impl Cycle {
    pub(super) fn new(threads: usize) -> Self {
        Self {
            used_micros: AtomicU64::new(0),
            micros_max: threads as u64 * CYCLE.as_micros() as u64,
            usual_micros: AtomicU64::new(0),
            has_queue: AtomicBool::new(false),
            is_overloaded: AtomicBool::new(false),
            queue: Mutex::default(),
        }
    }

    /// Returns the position of a new connection.
    pub(super) fn open(&self) -> Arc<Mutex<QueuePosition>> {
        Arc::new(Mutex::new(QueuePosition { ticket: self.queue.locked().draw(), ..QueuePosition::default() }))
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.is_overloaded.load(Relaxed)
    }

    /// Returns `Pending` if a call must wait for a later cycle.
    pub(super) fn poll_step(&self, position: &Arc<Mutex<QueuePosition>>, cx: &Context<'_>) -> Poll<()> {
        let is_full = self.used_micros.load(Relaxed) >= self.micros_max;
        if !is_full && !self.has_queue.load(Relaxed) {
            return Poll::Ready(());
        }
        let (mut queue, mut own) = (self.queue.locked(), position.locked());
        let ticket = if own.turn.is_zero() { own.ticket } else { 0 };
        let is_next = own.take_pass() || queue.calls.first_key_value().is_none_or(|((first, _), _)| ticket <= *first);
        if is_next && !is_full {
            return Poll::Ready(());
        }
        let arrival = queue.draw();
        queue.calls.insert((ticket, arrival), Call { position: position.clone(), waker: cx.waker().clone() });
        self.has_queue.store(true, Relaxed);
        Poll::Pending
    }

    /// Adds the time of a step. Returns whether a new cycle should begin as soon as the other tasks have run.
    pub(super) fn spend(&self, position: &Mutex<QueuePosition>, began: Instant, took: Duration) -> bool {
        if self.has_queue.load(Relaxed) {
            let half_usual = Duration::from_micros(self.usual_micros.load(Relaxed) / 2);
            let is_expensive = took >= half_usual.clamp(SHORT, LONG_STEP);
            self.queue.locked().charge(&mut position.locked(), began, took, is_expensive);
        }
        if took < SHORT {
            return false;
        }
        let (micros, usual) = (took.as_micros() as u64, self.usual_micros.load(Relaxed));
        self.usual_micros.store((usual * (RECENT_STEPS - 1) + micros) / RECENT_STEPS, Relaxed);
        let counted = micros.min(STEP_MAX.as_micros() as u64);
        // Do not wait until the cycle is full, or steps that are far apart would fill it.
        self.used_micros.fetch_add(counted, Relaxed) + counted >= self.micros_max / 4
    }

    /// Begins the next cycle, and wakes up to `woken_max` calls. Returns whether other calls still wait.
    pub(super) fn begin(&self, woken_max: usize) -> bool {
        let (mut queue, now) = (self.queue.locked(), Instant::now());
        if self.used_micros.swap(0, Relaxed) >= self.micros_max {
            queue.was_full_at = Some(now);
        }
        self.is_overloaded.store(queue.is_overloaded(now), Relaxed);
        let woken = queue.take(woken_max);
        let has_queue = !queue.calls.is_empty();
        self.has_queue.store(has_queue, Relaxed);
        drop(queue);
        woken.into_iter().for_each(Waker::wake);
        has_queue
    }

    /// Lets a connection go first until it has used a [`QUANTUM`].
    pub(super) fn give_turn(&self, position: &Mutex<QueuePosition>) {
        position.locked().turn = if self.has_queue.load(Relaxed) { QUANTUM } else { Duration::ZERO };
    }
}

impl PostponedCalls {
    fn draw(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn is_overloaded(&self, now: Instant) -> bool {
        self.was_full_at.is_some_and(|at| now - at < OVERLOAD)
    }

    /// Sends a connection to the back if this step shows that it is busy.
    fn charge(&mut self, position: &mut QueuePosition, began: Instant, took: Duration, is_expensive: bool) {
        if !position.turn.is_zero() {
            position.turn = position.turn.saturating_sub(took);
            return;
        }
        let has_paused = position.last_step_at.replace(began).is_none_or(|last| began - last >= PAUSE);
        position.burst_steps = if self.is_overloaded(began) && !has_paused { position.burst_steps + 1 } else { 1 };
        if is_expensive || position.burst_steps >= BURST_STEPS {
            (position.ticket, position.burst_steps) = (self.draw(), 0);
        }
    }

    /// Removes the first `count` calls, and gives each a pass.
    fn take(&mut self, count: usize) -> Vec<Waker> {
        let taken: Vec<_> = iter::from_fn(|| self.calls.pop_first()).take(count).map(|(_, call)| call).collect();
        // Unused passes must not add up. They are left by calls that were cancelled, or queued twice.
        for call in &taken {
            call.position.locked().passes = 0;
        }
        for call in &taken {
            call.position.locked().passes += 1;
        }
        taken.into_iter().map(|call| call.waker).collect()
    }
}

impl QueuePosition {
    fn take_pass(&mut self) -> bool {
        let has_pass = self.passes > 0;
        self.passes = self.passes.saturating_sub(1);
        has_pass
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(cycle: &Cycle, position: &Mutex<QueuePosition>) {
        for _ in 0..2 {
            cycle.spend(position, Instant::now(), CYCLE / 2);
        }
    }

    #[test]
    fn every_woken_call_runs_even_if_its_connection_has_drawn_a_new_ticket() {
        let cycle = Cycle::new(1);
        let (busy, other) = (cycle.open(), cycle.open());
        let may_run = |position| cycle.poll_step(position, &Context::from_waker(Waker::noop())).is_ready();
        fill(&cycle, &busy);
        assert_eq!([&busy, &busy, &other].map(may_run), [false; 3]);
        assert!(cycle.begin(2) && may_run(&busy));
        cycle.spend(&busy, Instant::now(), LONG_STEP);
        assert_eq!([&busy, &busy].map(may_run), [true, false]);
    }

    #[test]
    fn connection_goes_first_only_until_its_turn_is_used_up() {
        let cycle = Cycle::new(1);
        let (older, busy) = (cycle.open(), cycle.open());
        let may_run = |position| cycle.poll_step(position, &Context::from_waker(Waker::noop())).is_ready();
        fill(&cycle, &busy);
        assert!(!may_run(&older) && cycle.begin(0) && !may_run(&busy));
        cycle.give_turn(&busy);
        let steps = [(); 3].map(|()| {
            let has_run = may_run(&busy);
            cycle.spend(&busy, Instant::now(), QUANTUM / 2);
            has_run
        });
        assert_eq!(steps, [true, true, false]);
    }

    /// Takes 20 cheap steps, `gap` apart, after a cycle that was full `ago`. Returns how many tickets they drew.
    fn tickets_drawn(gap: Duration, ago: Duration) -> u64 {
        let (mut queue, mut position, start) = (PostponedCalls::default(), QueuePosition::default(), Instant::now());
        for step in 0..20 {
            queue.was_full_at = Some(start + gap * step);
            queue.charge(&mut position, start + gap * step + ago, Duration::ZERO, false);
        }
        position.ticket
    }

    #[test]
    fn cheap_steps_draw_a_ticket_only_in_a_burst_while_cycles_are_full() {
        assert_eq!(tickets_drawn(PAUSE / 2, Duration::ZERO), 2);
        assert_eq!(tickets_drawn(PAUSE, Duration::ZERO), 0);
        assert_eq!(tickets_drawn(PAUSE / 2, OVERLOAD), 0);
    }
}
