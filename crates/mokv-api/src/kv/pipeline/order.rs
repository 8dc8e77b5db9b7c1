//! Schedules the operations of a pipeline stream so that conflicting operations run in arrival order. This module does
//! no I/O.
//!
//! Two operations conflict if they access the same key and at least one of them writes it. A multi-key operation
//! conflicts with all others. An operation starts as soon as all earlier conflicting operations have finished.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

/// The keys that an operation may read or write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Touches {
    /// The operation accesses a single key.
    Key(Bytes, AccessKind),
    /// The operation may access any key, so it must run exclusively.
    Everything,
}

/// Whether an operation reads or writes its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessKind {
    Read,
    Write,
}

/// Handle to an operation that is waiting or running.
#[derive(Debug)]
pub(super) struct PendingOperation {
    ticket: u64,
    touches: Touches,
}

impl PendingOperation {
    /// Returns the operation's unique sequence number. Later operations have higher numbers.
    pub(super) fn ticket(&self) -> u64 {
        self.ticket
    }
}

/// Tracks the waiting and running operations of one stream.
///
/// Invariants:
/// - Each operation is in exactly one of `queues`, `everything` and `held`.
/// - No per-key queue is empty.
/// - If `held` is not empty, a multi-key operation is either running or at the front of `held`.
#[derive(Debug, Default)]
pub(super) struct OperationOrder {
    last_ticket: u64,
    queues: BTreeMap<Bytes, KeyQueue>,
    /// Sequence number of the running multi-key operation, if any. No other operation can run at the same time.
    everything: Option<u64>,
    /// Multi-key operations that cannot start yet, and all operations waiting behind a multi-key operation.
    held: VecDeque<(u64, Touches)>,
}

/// The waiting and running operations for one key.
#[derive(Debug, Default)]
struct KeyQueue {
    readers: usize,
    is_written: bool,
    waiting: VecDeque<(u64, AccessKind)>,
}

impl OperationOrder {
    /// Registers an operation and returns whether it can start immediately. If it has to wait, a later call to
    /// [`OperationOrder::leave`] reports when it is ready.
    pub(super) fn arrive(&mut self, touches: Touches) -> (PendingOperation, bool) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let place = PendingOperation { ticket, touches: touches.clone() };
        let runs = if self.everything.is_some() || !self.held.is_empty() || !self.admits(&touches) {
            self.held.push_back((ticket, touches));
            false
        } else {
            self.enter(ticket, touches)
        };
        (place, runs)
    }

    /// Removes an operation that has finished or timed out. Returns the sequence numbers of the operations that can now
    /// start.
    pub(super) fn leave(&mut self, place: PendingOperation) -> Vec<u64> {
        let mut started = Vec::new();
        if let Ok(at) = self.held.binary_search_by_key(&place.ticket, |(ticket, _)| *ticket) {
            self.held.remove(at);
        } else {
            match place.touches {
                Touches::Everything => self.everything = None,
                Touches::Key(key, access) => self.leave_queue(&key, place.ticket, access, &mut started),
            }
        }
        self.release(&mut started);
        if self.held.is_empty() {
            // Free the spare capacity, because the memory budget does not count it.
            self.held.shrink_to_fit();
        }
        started
    }

    /// Returns whether an operation can be scheduled now. A multi-key operation must wait until all per-key queues are
    /// empty.
    fn admits(&self, touches: &Touches) -> bool {
        match touches {
            Touches::Key(..) => true,
            Touches::Everything => self.queues.is_empty(),
        }
    }

    /// Starts the operation or adds it to its key's queue. Returns `true` if it was started.
    fn enter(&mut self, ticket: u64, touches: Touches) -> bool {
        match touches {
            Touches::Everything => {
                self.everything = Some(ticket);
                true
            }
            Touches::Key(key, access) => {
                let queue = self.queues.entry(key).or_default();
                queue.waiting.push_back((ticket, access));
                queue.start_next().is_some()
            }
        }
    }

    fn leave_queue(&mut self, key: &Bytes, ticket: u64, access: AccessKind, started: &mut Vec<u64>) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        match queue.waiting.binary_search_by_key(&ticket, |(ticket, _)| *ticket) {
            Ok(at) => drop(queue.waiting.remove(at)),
            Err(_) => match access {
                AccessKind::Read => queue.readers -= 1,
                AccessKind::Write => queue.is_written = false,
            },
        }
        while let Some(ticket) = queue.start_next() {
            started.push(ticket);
        }
        if queue.readers == 0 && !queue.is_written {
            self.queues.remove(key);
        }
    }

    /// Schedules operations from the front of the `held` queue until one is still blocked. If an operation can start
    /// immediately, its sequence number is appended to `started`.
    fn release(&mut self, started: &mut Vec<u64>) {
        while self.everything.is_none() && self.held.front().is_some_and(|(_, touches)| self.admits(touches)) {
            let Some((ticket, touches)) = self.held.pop_front() else { break };
            if self.enter(ticket, touches) {
                started.push(ticket);
            }
        }
    }
}

impl KeyQueue {
    /// Starts the first waiting operation and returns its sequence number. Returns `None` if the queue is empty or that
    /// operation conflicts with a running one.
    fn start_next(&mut self) -> Option<u64> {
        let (ticket, access) = *self.waiting.front()?;
        match access {
            AccessKind::Read if !self.is_written => self.readers += 1,
            AccessKind::Write if !self.is_written && self.readers == 0 => self.is_written = true,
            _ => return None,
        }
        self.waiting.pop_front();
        Some(ticket)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn conflict(one: &Touches, other: &Touches) -> bool {
        match (one, other) {
            (Touches::Everything, _) | (_, Touches::Everything) => true,
            (Touches::Key(one, AccessKind::Read), Touches::Key(other, AccessKind::Read)) if one == other => false,
            (Touches::Key(one, _), Touches::Key(other, _)) => one == other,
        }
    }

    /// Reference implementation: an operation may run if it conflicts with no earlier unfinished operation.
    fn may_run(unfinished: &[PendingOperation]) -> BTreeSet<u64> {
        let free = unfinished.iter().enumerate().filter(|(number, place)| {
            !unfinished[..*number].iter().any(|earlier| conflict(&earlier.touches, &place.touches))
        });
        free.map(|(_, place)| place.ticket).collect()
    }

    #[derive(Debug, Clone)]
    enum Step {
        Arrive(Touches),
        /// Remove a random operation, whether it is waiting or running.
        Leave(Index),
        /// Finish a random running operation.
        Finish(Index),
    }

    fn step() -> impl Strategy<Value = Step> {
        let access = prop_oneof![Just(AccessKind::Read), Just(AccessKind::Write)];
        let key = (0..3_u8, access).prop_map(|(key, access)| Touches::Key(vec![key].into(), access));
        let touches = prop_oneof![6 => key, 1 => Just(Touches::Everything)];
        prop_oneof![
            5 => touches.prop_map(Step::Arrive),
            1 => any::<Index>().prop_map(Step::Leave),
            4 => any::<Index>().prop_map(Step::Finish),
        ]
    }

    proptest! {
        #[test]
        fn operation_runs_unless_an_earlier_one_conflicts(steps in prop::collection::vec(step(), 1..200)) {
            let mut order = OperationOrder::default();
            let mut unfinished: Vec<PendingOperation> = Vec::new();
            let mut running = BTreeSet::new();
            for step in steps {
                let leaves = match step {
                    Step::Arrive(touches) => {
                        let (place, runs) = order.arrive(touches);
                        if runs {
                            running.insert(place.ticket());
                        }
                        unfinished.push(place);
                        None
                    }
                    Step::Leave(which) => (!unfinished.is_empty()).then(|| which.index(unfinished.len())),
                    Step::Finish(which) if !running.is_empty() => {
                        let ticket = *running.iter().nth(which.index(running.len())).expect("in range");
                        unfinished.iter().position(|place| place.ticket() == ticket)
                    }
                    Step::Finish(_) => None,
                };
                if let Some(at) = leaves {
                    let place = unfinished.remove(at);
                    running.remove(&place.ticket());
                    let started = order.leave(place);
                    for ticket in started {
                        prop_assert!(running.insert(ticket), "{ticket} was started twice");
                    }
                }
                prop_assert_eq!(&running, &may_run(&unfinished));
            }
            for place in unfinished.drain(..) {
                order.leave(place);
            }
            prop_assert!(order.queues.is_empty() && order.everything.is_none() && order.held.is_empty());
        }
    }
}
