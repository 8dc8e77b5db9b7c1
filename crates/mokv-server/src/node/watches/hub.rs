//! Tracks the keys that each watcher is waiting on, and determines which watchers to wake for a change. This module
//! does no I/O.

use std::collections::{BTreeMap, btree_map};
use std::mem;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use tokio::time::Instant;

use super::ranges::RangeMap;
use crate::environment::mutants::mutant;
use crate::store::KeyRange;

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
    /// The last revision that the hub has processed. A watcher must catch up to this revision before it can wait.
    position: u64,
    next_id: u64,
    watchers: usize,
    waiting: usize,
    busy: Busy,
    is_closed: bool,
}

/// Maps the ID of each watcher that is reading or delivering changes to the time at which it was last caught up.
type Busy = BTreeMap<u64, Instant>;

/// The watchers of one key or one range.
#[derive(Default)]
struct Group {
    members: usize,
    waiting: BTreeMap<u64, Waiting>,
    /// Maps the ID of each woken watcher to the revision that woke it. The entry is removed when the watcher next
    /// polls.
    woken: BTreeMap<u64, u64>,
}

struct Waiting {
    /// The last revision that the watcher has seen. It may be ahead of the hub's position.
    seen: u64,
    waker: Waker,
}

impl Group {
    /// Wakes the waiting watchers that have not seen `revision`.
    fn wake(&mut self, revision: u64, now: Instant, busy: &mut Busy, wakers: &mut Vec<Waker>) {
        if self.waiting.is_empty() {
            return;
        }
        for (id, waiting) in mem::take(&mut self.waiting) {
            if waiting.seen < revision {
                self.woken.insert(id, revision);
                busy.insert(id, now);
                wakers.push(waiting.waker);
            } else {
                self.waiting.insert(id, waiting);
            }
        }
    }

    /// Wakes all waiting watchers, so that they read the history after `position` themselves.
    fn wake_all(&mut self, position: u64, now: Instant, busy: &mut Busy, wakers: &mut Vec<Waker>) {
        for (id, waiting) in mem::take(&mut self.waiting) {
            self.woken.insert(id, waiting.seen.max(position) + 1);
            busy.insert(id, now);
            wakers.push(waiting.waker);
        }
    }
}

impl Hub {
    /// Creates an empty hub that starts after revision `position`.
    pub(super) fn new(position: u64, rng: SmallRng) -> Self {
        Self {
            keys: BTreeMap::new(),
            ranges: RangeMap::new(rng),
            position,
            next_id: 0,
            watchers: 0,
            waiting: 0,
            busy: Busy::new(),
            is_closed: false,
        }
    }

    /// Registers a watcher for `range` and returns its ID.
    pub(super) fn join(&mut self, range: &KeyRange, now: Instant) -> u64 {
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
        self.watchers += 1;
        self.next_id += 1;
        self.busy.insert(self.next_id, now);
        self.next_id
    }

    /// Unregisters a watcher.
    pub(super) fn leave(&mut self, id: u64, range: &KeyRange) {
        self.stop_waiting(id, range);
        self.busy.remove(&id);
        let Some(group) = self.group(range) else { unreachable!("the watcher was already unregistered") };
        group.members -= 1;
        let is_empty = group.members == 0;
        match range.only_key() {
            _ if !is_empty => {}
            Some(key) => drop(self.keys.remove(key)),
            None => self.ranges.remove(range),
        }
        self.watchers -= 1;
    }

    /// Records that a watcher received a batch of changes. `are_last` is `true` if the batch brought the watcher up to
    /// date.
    pub(super) fn give(&mut self, id: u64, are_last: bool, now: Instant) {
        match self.busy.entry(id) {
            btree_map::Entry::Vacant(place) => drop(place.insert(now)),
            btree_map::Entry::Occupied(mut since) if are_last => drop(since.insert(now)),
            btree_map::Entry::Occupied(_) => {}
        }
    }

    /// Returns the number of watchers that have been lagging or stalled for at least `duration`.
    pub(super) fn behind_for(&self, duration: Duration, now: Instant) -> usize {
        self.busy.values().filter(|since| now.duration_since(**since) >= duration).count()
    }

    /// Polls for a change in `range` after revision `seen`. Returns the revision after which the watcher should resume
    /// reading.
    pub(super) fn wait(&mut self, id: u64, range: &KeyRange, seen: u64, waker: &Waker) -> Poll<Result<u64, Closed>> {
        if self.is_closed {
            return Poll::Ready(Err(Closed));
        }
        let position = self.position;
        let Some(group) = self.group(range) else { unreachable!("an unregistered watcher cannot wait") };
        if let Some(revision) = group.woken.remove(&id) {
            return Poll::Ready(Ok(if mutant!(WatchSkipsRevision) { revision } else { revision - 1 }));
        }
        match group.waiting.entry(id) {
            btree_map::Entry::Occupied(mut waiting) => waiting.get_mut().waker.clone_from(waker),
            // The hub processed newer revisions while this watcher was not waiting, so the watcher must read them
            // first.
            btree_map::Entry::Vacant(_) if position > seen => return Poll::Ready(Ok(seen)),
            btree_map::Entry::Vacant(place) => {
                place.insert(Waiting { seen, waker: waker.clone() });
                self.waiting += 1;
                self.busy.remove(&id);
            }
        }
        Poll::Pending
    }

    /// Cancels a watcher's wait. Returns the revision after which it should resume reading, or `None` if it was not
    /// waiting.
    pub(super) fn stop_waiting(&mut self, id: u64, range: &KeyRange) -> Option<u64> {
        let position = self.position;
        let group = self.group(range)?;
        if let Some(waiting) = group.waiting.remove(&id) {
            self.waiting -= 1;
            return Some(waiting.seen.max(position));
        }
        group.woken.remove(&id).map(|revision| revision - 1)
    }

    /// Returns `true` if no watcher is waiting. The caller can then skip individual changes and just call
    /// [`Hub::pass`].
    pub(super) fn is_idle(&self) -> bool {
        self.waiting == 0
    }

    /// Returns the number of registered watchers.
    pub(super) fn watchers(&self) -> usize {
        self.watchers
    }

    /// Returns the last revision that the hub has processed.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Processes a change to `key`, adding the wakers of all affected watchers to `wakers`.
    pub(super) fn change(&mut self, key: &[u8], revision: u64, now: Instant, wakers: &mut Vec<Waker>) {
        let before = wakers.len();
        if let Some(group) = self.keys.get_mut(key) {
            group.wake(revision, now, &mut self.busy, wakers);
        }
        self.ranges.visit(key, |group| group.wake(revision, now, &mut self.busy, wakers));
        self.waiting -= wakers.len() - before;
    }

    /// Marks all revisions up to `position` as processed.
    pub(super) fn pass(&mut self, position: u64) {
        self.position = self.position.max(position);
    }

    /// Skips to revision `position` after the hub has missed changes. Wakes all watchers, because any of them could be
    /// affected.
    pub(super) fn miss(&mut self, position: u64, now: Instant, wakers: &mut Vec<Waker>) {
        self.wake_everybody(now, wakers);
        self.pass(position);
    }

    /// Closes the hub permanently and wakes all waiting watchers.
    pub(super) fn close(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        self.is_closed = true;
        self.wake_everybody(now, wakers);
    }

    fn wake_everybody(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        let (position, busy) = (self.position, &mut self.busy);
        self.keys.values_mut().for_each(|group| group.wake_all(position, now, busy, wakers));
        self.ranges.visit_all(|group| group.wake_all(position, now, busy, wakers));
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

    fn wait(hub: &mut Hub, id: u64, range: &KeyRange, seen: u64) -> Poll<Result<u64, Closed>> {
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
        assert_eq!(hub.stop_waiting(id, &range), None);
        assert_eq!(wait(&mut hub, id, &range, 8), Poll::Pending);
        assert_eq!(hub.stop_waiting(id, &range), Some(8));
        assert_eq!(wait(&mut hub, id, &range, 8), Poll::Pending);
        change(&mut hub, "b", 9);
        assert_eq!(hub.stop_waiting(id, &range), Some(9));
        assert_eq!(wait(&mut hub, id, &range, 9), Poll::Pending);
        change(&mut hub, "b", 10);
        change(&mut hub, "a", 11);
        change(&mut hub, "a", 12);
        assert_eq!(hub.stop_waiting(id, &range), Some(10));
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
        hub.give(id, true, at(1));
        hub.give(id, false, at(2));
        assert_eq!((behind(&hub, 2), behind(&hub, 3)), (0, 1), "the watcher still has unread changes");
        hub.give(id, true, at(3));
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
}
