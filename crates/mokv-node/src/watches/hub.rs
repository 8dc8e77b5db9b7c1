//! Tracks the keys that each watcher is waiting on, and determines which watchers to wake for a change. This module
//! does no I/O.

use std::collections::BTreeMap;
use std::mem;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_store::KeyRange;
use rand::rngs::SmallRng;
use slab::Slab;
use tokio::time::Instant;

use super::ranges::RangeMap;

/// Error returned to watchers when the node is shutting down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Closed;

/// Registry of watchers, indexed by the key or range that they watch.
///
/// An up-to-date watcher sleeps here until one of its keys changes. For example, a watcher goes to sleep at revision
/// 10, and its key next changes at revision 50. The watcher resumes at revision 50 without reading revisions 11 to 49.
pub(super) struct Hub {
    keys: BTreeMap<Bytes, Group>,
    ranges: RangeMap<Group>,
    /// The state of each watcher, by its ID.
    states: Slab<State>,
    /// The last revision that the hub has processed completely.
    position: u64,
    /// The newest revision that the hub has started to process. A watcher must read up to this revision before it
    /// sleeps, because the hub may not wake it for these changes.
    begun: u64,
    waiting: usize,
    is_closed: bool,
}

enum State {
    /// The watcher is reading or delivering changes. It was last caught up at `since`.
    Busy { since: Instant },
    /// The watcher has read up to revision `seen`, and waits for a change. `place` is its index in the group's waiting
    /// list.
    Waiting { seen: u64, waker: Waker, place: usize },
    /// The watcher was woken by `revision`, and has not polled since.
    Woken { revision: u64, since: Instant },
}

/// The watchers of one key or one range.
#[derive(Default)]
struct Group {
    members: usize,
    waiting: Vec<usize>,
}

impl Group {
    /// Wakes the waiting watchers that `woken_by` selects.
    ///
    /// `woken_by` receives the last revision that a watcher has read. It returns the revision that the watcher must
    /// read next, or `None` to leave the watcher waiting.
    fn wake(
        &mut self,
        states: &mut Slab<State>,
        now: Instant,
        wakers: &mut Vec<Waker>,
        woken_by: impl Fn(u64) -> Option<u64>,
    ) {
        let mut kept = 0;
        self.waiting.retain(|id| {
            let State::Waiting { seen, place, .. } = &mut states[*id] else { unreachable!("the watcher is listed") };
            let Some(revision) = woken_by(*seen) else {
                *place = kept;
                kept += 1;
                return true;
            };
            if let State::Waiting { waker, .. } = mem::replace(&mut states[*id], State::Woken { revision, since: now })
            {
                wakers.push(waker);
            }
            false
        });
    }
}

impl Hub {
    /// Creates an empty hub that starts after revision `position`.
    pub(super) fn new(position: u64, rng: SmallRng) -> Self {
        Self {
            keys: BTreeMap::new(),
            ranges: RangeMap::new(rng),
            states: Slab::new(),
            position,
            begun: position,
            waiting: 0,
            is_closed: false,
        }
    }

    /// Registers a watcher for `range` and returns its ID.
    pub(super) fn join(&mut self, range: &KeyRange, now: Instant) -> usize {
        match self.group(range) {
            Some(group) => group.members += 1,
            None => {
                let group = Group { members: 1, ..Group::default() };
                match range.only_key() {
                    Some(key) => drop(self.keys.insert(key.clone(), group)),
                    None => self.ranges.insert(range.clone(), group),
                }
            }
        }
        self.states.insert(State::Busy { since: now })
    }

    /// Unregisters a watcher.
    pub(super) fn leave(&mut self, id: usize, range: &KeyRange) {
        self.unlist(id, range);
        self.states.remove(id);
        let Some(group) = self.group(range) else { unreachable!("the watcher was already unregistered") };
        group.members -= 1;
        let is_empty = group.members == 0;
        match range.only_key() {
            _ if !is_empty => {}
            Some(key) => drop(self.keys.remove(key)),
            None => self.ranges.remove(range),
        }
    }

    /// Records that a busy watcher has received the newest changes.
    pub(super) fn caught_up(&mut self, id: usize, now: Instant) {
        if let State::Busy { since } = &mut self.states[id] {
            *since = now;
        }
    }

    /// Returns the number of watchers that have been lagging or stalled for at least `duration`.
    pub(super) fn behind_for(&self, duration: Duration, now: Instant) -> usize {
        let is_behind = |state: &State| match state {
            State::Busy { since } | State::Woken { since, .. } => now.duration_since(*since) >= duration,
            State::Waiting { .. } => false,
        };
        self.states.iter().filter(|(_, state)| is_behind(state)).count()
    }

    /// Polls for a change in `range` after revision `seen`. Returns the revision after which the watcher should resume
    /// reading.
    pub(super) fn wait(&mut self, id: usize, range: &KeyRange, seen: u64, waker: &Waker) -> Poll<Result<u64, Closed>> {
        if self.is_closed {
            return Poll::Ready(Err(Closed));
        }
        match &mut self.states[id] {
            &mut State::Woken { revision, since } => {
                self.states[id] = State::Busy { since };
                return Poll::Ready(Ok(if mutant!(WatchSkipsRevision) { revision } else { revision - 1 }));
            }
            State::Waiting { waker: known, .. } => known.clone_from(waker),
            // The hub processed newer changes while this watcher was not waiting, so the watcher must read them first.
            State::Busy { .. } if self.begun > seen => return Poll::Ready(Ok(seen)),
            State::Busy { .. } => {
                let Some(group) = self.group(range) else { unreachable!("an unregistered watcher cannot wait") };
                let place = group.waiting.len();
                group.waiting.push(id);
                self.states[id] = State::Waiting { seen, waker: waker.clone(), place };
                self.waiting += 1;
            }
        }
        Poll::Pending
    }

    /// Cancels a watcher's wait. Returns the revision after which it should resume reading, or `None` if it was not
    /// waiting.
    pub(super) fn stop_waiting(&mut self, id: usize, range: &KeyRange, now: Instant) -> Option<u64> {
        let (seen, since) = match self.states[id] {
            State::Busy { .. } => return None,
            State::Waiting { seen, .. } => (seen.max(self.position), now),
            State::Woken { revision, since } => (revision - 1, since),
        };
        self.unlist(id, range);
        self.states[id] = State::Busy { since };
        Some(seen)
    }

    /// Removes a watcher from the waiting list of its key or range. Does nothing if it is not waiting.
    fn unlist(&mut self, id: usize, range: &KeyRange) {
        let State::Waiting { place, .. } = self.states[id] else { return };
        let Some(group) = self.group(range) else { unreachable!("a waiting watcher has a group") };
        group.waiting.swap_remove(place);
        if let Some(&moved) = group.waiting.get(place)
            && let State::Waiting { place: moved_place, .. } = &mut self.states[moved]
        {
            *moved_place = place;
        }
        self.waiting -= 1;
    }

    /// If no watcher is waiting, marks all revisions up to `newest` as processed, and returns `true`. No change is missed,
    /// because each watcher catches up from the history before it waits again.
    pub(super) fn pass_if_idle(&mut self, newest: u64) -> bool {
        if self.is_idle() {
            self.pass(newest);
        }
        self.is_idle()
    }

    fn is_idle(&self) -> bool {
        self.waiting == 0
    }

    /// Returns whether a watcher may still be woken for `revision`.
    pub(super) fn may_wake_for(&self, revision: u64) -> bool {
        self.watchers() > 0 && self.position < revision
    }

    /// Returns the number of registered watchers.
    pub(super) fn watchers(&self) -> usize {
        self.states.len()
    }

    /// Returns the last revision that the hub has processed.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Processes a change to `key`, adding the wakers of all affected watchers to `wakers`.
    pub(super) fn change(&mut self, key: &[u8], revision: u64, now: Instant, wakers: &mut Vec<Waker>) {
        let (before, woken_by) = (wakers.len(), |seen| (seen < revision).then_some(revision));
        if let Some(group) = self.keys.get_mut(key) {
            group.wake(&mut self.states, now, wakers, woken_by);
        }
        self.ranges.visit(key, |group| group.wake(&mut self.states, now, wakers, woken_by));
        self.waiting -= wakers.len() - before;
        self.begun = self.begun.max(revision);
    }

    /// Marks all revisions up to `position` as processed.
    pub(super) fn pass(&mut self, position: u64) {
        self.position = self.position.max(position);
        self.begun = self.begun.max(position);
    }

    /// Skips to revision `position` after the hub has missed changes. Wakes all watchers, because any of them could be
    /// affected.
    pub(super) fn miss(&mut self, position: u64, now: Instant, wakers: &mut Vec<Waker>) {
        self.wake_all(now, wakers);
        self.pass(position);
    }

    /// Closes the hub permanently and wakes all waiting watchers.
    pub(super) fn close(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        self.is_closed = true;
        self.wake_all(now, wakers);
    }

    /// Wakes all waiting watchers. Each then reads the history, starting after the last revision that the hub
    /// processed.
    pub(super) fn wake_all(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        let (position, states) = (self.position, &mut self.states);
        let mut wake = |group: &mut Group| group.wake(states, now, wakers, |seen| Some(seen.max(position) + 1));
        self.keys.values_mut().for_each(&mut wake);
        self.ranges.visit_all(wake);
        self.waiting = 0;
    }

    fn group(&mut self, range: &KeyRange) -> Option<&mut Group> {
        match range.only_key() {
            Some(key) => self.keys.get_mut(key),
            None => self.ranges.get_mut(range),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn hub(position: u64) -> Hub {
        Hub::new(position, SmallRng::seed_from_u64(1))
    }

    fn wait(hub: &mut Hub, id: usize, range: &KeyRange, seen: u64) -> Poll<Result<u64, Closed>> {
        hub.wait(id, range, seen, Waker::noop())
    }

    fn change(hub: &mut Hub, key: &str, revision: u64) -> usize {
        let mut wakers = Vec::new();
        hub.change(key.as_bytes(), revision, Instant::now(), &mut wakers);
        hub.pass(revision);
        wakers.len()
    }

    #[test]
    fn change_wakes_only_affected_watchers() {
        let mut hub = hub(7);
        let ranges = [KeyRange::key("a"), KeyRange::prefix("a"), KeyRange::key("b"), KeyRange::all()];
        let ids = ranges.each_ref().map(|range| hub.join(range, Instant::now()));
        for (id, range) in ids.iter().zip(&ranges) {
            assert_eq!(wait(&mut hub, *id, range, 7), Poll::Pending);
        }
        assert_eq!(change(&mut hub, "ab", 8), 2);
        assert_eq!(wait(&mut hub, ids[1], &ranges[1], 7), Poll::Ready(Ok(7)));
        assert_eq!(wait(&mut hub, ids[0], &ranges[0], 7), Poll::Pending);
        assert_eq!(change(&mut hub, "b", 9), 1);
        // The watcher of all keys was woken by revision 8 and has not polled since, so it resumes after revision 7.
        assert_eq!(wait(&mut hub, ids[3], &ranges[3], 7), Poll::Ready(Ok(7)));
        // The watcher of key "b" skips revision 8, which changed a different key.
        assert_eq!(wait(&mut hub, ids[2], &ranges[2], 7), Poll::Ready(Ok(8)));
    }

    #[test]
    fn watcher_with_unread_changes_does_not_wait() {
        let mut hub = hub(7);
        let range = KeyRange::key("a");
        let id = hub.join(&range, Instant::now());
        assert_eq!(wait(&mut hub, id, &range, 6), Poll::Ready(Ok(6)));
        assert!(hub.is_idle());
        assert_eq!(wait(&mut hub, id, &range, 9), Poll::Pending);
        assert_eq!(change(&mut hub, "a", 9), 0, "the watcher has already seen revision 9");
        assert_eq!(change(&mut hub, "a", 10), 1);
        assert!(hub.is_idle());
        assert_eq!(wait(&mut hub, id, &range, 9), Poll::Ready(Ok(9)));
    }

    #[test]
    fn stop_waiting_returns_resume_revision() {
        let mut hub = hub(7);
        let range = KeyRange::prefix("a");
        let id = hub.join(&range, Instant::now());
        assert_eq!(hub.stop_waiting(id, &range, Instant::now()), None);
        assert_eq!(wait(&mut hub, id, &range, 8), Poll::Pending);
        assert_eq!(hub.stop_waiting(id, &range, Instant::now()), Some(8));
        assert_eq!(wait(&mut hub, id, &range, 8), Poll::Pending);
        change(&mut hub, "b", 9);
        assert_eq!(hub.stop_waiting(id, &range, Instant::now()), Some(9));
        assert_eq!(wait(&mut hub, id, &range, 9), Poll::Pending);
        change(&mut hub, "b", 10);
        change(&mut hub, "a", 11);
        change(&mut hub, "a", 12);
        assert_eq!(hub.stop_waiting(id, &range, Instant::now()), Some(10));
        hub.leave(id, &range);
        assert_eq!((hub.watchers(), hub.is_idle()), (0, true));
        assert!(hub.group(&range).is_none());
    }

    #[test]
    fn watcher_counts_as_behind_until_caught_up() {
        let mut hub = hub(7);
        let range = KeyRange::key("a");
        let id = hub.join(&range, Instant::now());
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let behind = |hub: &Hub, now| hub.behind_for(Duration::from_secs(2), at(now));
        assert_eq!(behind(&hub, 9), 1, "the watcher has not polled yet");
        hub.caught_up(id, at(1));
        assert_eq!((behind(&hub, 2), behind(&hub, 3)), (0, 1), "the watcher still has unread changes");
        hub.caught_up(id, at(3));
        assert_eq!((behind(&hub, 4), behind(&hub, 5)), (0, 1), "the watcher has not consumed its changes");
        assert_eq!(wait(&mut hub, id, &range, 7), Poll::Pending);
        assert_eq!(behind(&hub, 9), 0);
        hub.change(b"a", 8, at(9), &mut Vec::new());
        assert_eq!((behind(&hub, 10), behind(&hub, 11)), (0, 1), "the watcher was woken but has not polled");
        hub.leave(id, &range);
        assert_eq!(behind(&hub, 11), 0);
    }

    #[test]
    fn missed_changes_wake_all_watchers() {
        let mut hub = hub(7);
        let ranges = [KeyRange::key("a"), KeyRange::prefix("b")];
        let ids = ranges.each_ref().map(|range| hub.join(range, Instant::now()));
        assert_eq!(wait(&mut hub, ids[0], &ranges[0], 7), Poll::Pending);
        assert_eq!(wait(&mut hub, ids[1], &ranges[1], 9), Poll::Pending);
        let mut wakers = Vec::new();
        hub.miss(20, Instant::now(), &mut wakers);
        assert_eq!((wakers.len(), hub.is_idle(), hub.position()), (2, true, 20));
        assert_eq!(wait(&mut hub, ids[0], &ranges[0], 7), Poll::Ready(Ok(7)));
        assert_eq!(wait(&mut hub, ids[1], &ranges[1], 9), Poll::Ready(Ok(9)));
        assert_eq!(wait(&mut hub, ids[1], &ranges[1], 20), Poll::Pending);
        hub.close(Instant::now(), &mut wakers);
        assert_eq!(wakers.len(), 3);
        assert_eq!(wait(&mut hub, ids[1], &ranges[1], 20), Poll::Ready(Err(Closed)));
    }

    #[test]
    fn watcher_does_not_wait_for_a_revision_that_the_hub_has_begun() {
        let mut hub = hub(7);
        let range = KeyRange::key("a");
        let id = hub.join(&range, Instant::now());
        hub.change(b"a", 8, Instant::now(), &mut Vec::new());
        hub.pass(7);
        assert_eq!(wait(&mut hub, id, &range, 7), Poll::Ready(Ok(7)));
    }

    #[test]
    fn others_are_still_woken_after_some_watchers_of_a_key_leave() {
        let mut hub = hub(7);
        let range = KeyRange::key("a");
        let ids = [(); 5].map(|()| hub.join(&range, Instant::now()));
        for id in ids {
            assert_eq!(wait(&mut hub, id, &range, 7), Poll::Pending);
        }
        for id in [ids[0], ids[4], ids[2]] {
            hub.leave(id, &range);
        }
        assert_eq!(change(&mut hub, "a", 8), 2);
        assert_eq!([ids[1], ids[3]].map(|id| wait(&mut hub, id, &range, 7)), [Poll::Ready(Ok(7)); 2]);
    }
}
