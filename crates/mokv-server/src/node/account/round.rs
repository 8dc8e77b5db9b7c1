//! Limits the time that all clients together use in a round, which lasts from one turn to the next.
//!
//! A connection that was quiet may start without a turn. If a thousand such connections get a large request at once,
//! their first steps alone would delay a heartbeat by a second. So once a round is full, all calls wait for a later one.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use crate::environment::lock::Locked;

/// Time that fills a round, for each thread of the runtime.
pub(super) const ROUND: Duration = Duration::from_millis(10);

pub(super) struct Round {
    used_micros: AtomicU64,
    micros_max: u64,
    postponed: Mutex<Postponed>,
}

/// The calls that found a round full.
#[derive(Default)]
struct Postponed {
    /// The calls by connection ID and order of arrival. Older connections have lower IDs.
    calls: BTreeMap<(u64, u64), Waker>,
    arrivals: u64,
    favours_oldest: bool,
    /// The connection ID at which the rotation continues.
    next_id: u64,
}

impl Round {
    pub(super) fn new(threads: usize) -> Self {
        let micros_max = threads as u64 * ROUND.as_micros() as u64;
        Self { used_micros: AtomicU64::new(0), micros_max, postponed: Mutex::default() }
    }

    /// Adds the time of a step. Returns whether a new round should begin as soon as the other tasks have run.
    pub(super) fn spend(&self, took: Duration) -> bool {
        let micros = took.as_micros() as u64;
        self.used_micros.fetch_add(micros, Ordering::Relaxed) + micros >= self.micros_max / 4
    }

    pub(super) fn is_full(&self) -> bool {
        self.used_micros.load(Ordering::Relaxed) >= self.micros_max
    }

    /// Makes a call wait for a later round.
    pub(super) fn postpone(&self, connection_id: u64, call: Waker) {
        let Postponed { calls, arrivals, .. } = &mut *self.postponed.locked();
        calls.insert((connection_id, *arrivals), call);
        *arrivals += 1;
    }

    /// Begins the next round, and wakes up to `woken_max` calls. Returns whether it woke any.
    pub(super) fn begin(&self, woken_max: usize) -> bool {
        self.used_micros.store(0, Ordering::Relaxed);
        let woken = self.postponed.locked().take(woken_max);
        woken.iter().for_each(Waker::wake_by_ref);
        !woken.is_empty()
    }
}

impl Postponed {
    /// Removes up to `count` calls.
    ///
    /// Every second round serves the oldest connections, so that a wave of new ones does not delay the clients that hold
    /// locks. The other rounds serve all connections in rotation, so that none waits for ever.
    fn take(&mut self, count: usize) -> Vec<Waker> {
        self.favours_oldest = !self.favours_oldest;
        let first = (if self.favours_oldest { 0 } else { self.next_id }, 0);
        let in_order = self.calls.range(first..).chain(self.calls.range(..first));
        let keys: Vec<_> = in_order.map(|(key, _)| *key).take(count).collect();
        if let Some((last_id, _)) = keys.last().filter(|_| !self.favours_oldest) {
            self.next_id = last_id + 1;
        }
        keys.iter().filter_map(|key| self.calls.remove(key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_alternate_between_the_oldest_connection_and_the_rotation() {
        let round = Round::new(1);
        let postpone = |id| round.postpone(id, Waker::noop().clone());
        let waiting = || round.postponed.locked().calls.keys().map(|(id, _)| *id).collect::<Vec<_>>();
        (1..=3).for_each(postpone);
        // Each connection that is served is postponed again at once.
        let served = [(); 8].map(|()| {
            assert!(round.begin(1));
            let id = (1..=3).find(|id| !waiting().contains(id)).expect("a served connection");
            postpone(id);
            id
        });
        assert_eq!(served, [1, 1, 1, 2, 1, 3, 1, 1]);
    }
}
