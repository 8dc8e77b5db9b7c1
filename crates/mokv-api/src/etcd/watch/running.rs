//! The watches of one stream, and the order in which they are polled.
//!
//! Each watch has its own waker. Only woken watches are polled, in the order in which they were woken. Delivering an
//! event allocates no memory here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use mokv_base::environment::lock::Locked;

/// The watches of one stream, by ID. Tracks which of them have been woken, and polls only those.
pub(super) struct Running<T> {
    entries: BTreeMap<i64, Box<Entry<T>>>,
    queue: Arc<WokenIds>,
}

struct Entry<T> {
    value: T,
    bell: Arc<Bell>,
    waker: Waker,
}

/// The IDs of the woken values, in order. It may still contain the IDs of removed values.
#[derive(Default)]
struct WokenIds {
    ids: Mutex<VecDeque<i64>>,
    stream: AtomicWaker,
}

/// The waker of one value. Waking it adds the value's ID to the queue.
struct Bell {
    id: i64,
    is_queued: AtomicBool,
    queue: Arc<WokenIds>,
}

impl Bell {
    /// Adds the ID to the queue. Returns `false` if it was already queued.
    fn enqueue(&self) -> bool {
        let is_new = !self.is_queued.swap(true, Ordering::AcqRel);
        if is_new {
            self.queue.ids.locked().push_back(self.id);
        }
        is_new
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.enqueue() {
            self.queue.stream.wake();
        }
    }
}

/// The result of polling the next woken value.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<U> {
    /// The value with this ID produced a result. It is queued to be polled again.
    Ready(i64, U),
    /// The polled value was not ready. Other values may still be queued.
    Nothing,
    /// The queue is empty. The calling task is woken as soon as a value is queued.
    Asleep,
}

impl<T> Running<T> {
    pub(super) fn new() -> Self {
        Self { entries: BTreeMap::new(), queue: Arc::default() }
    }

    pub(super) fn insert(&mut self, id: i64, value: T) {
        let bell = Arc::new(Bell { id, is_queued: AtomicBool::new(false), queue: self.queue.clone() });
        bell.enqueue();
        self.entries.insert(id, Box::new(Entry { value, waker: bell.clone().into(), bell }));
    }

    /// Removes the value with this ID. Returns `false` if the ID is unknown.
    pub(super) fn remove(&mut self, id: i64) -> bool {
        let is_removed = self.entries.remove(&id).is_some();
        // Remove stale IDs, so that a client cannot grow the queue by creating and cancelling watches quickly.
        let mut ids = self.queue.ids.locked();
        if ids.len() > 2 * self.entries.len() {
            let mut listed = BTreeSet::new();
            ids.retain(|id| self.entries.contains_key(id) && listed.insert(*id));
        }
        is_removed
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.entries.contains_key(&id)
    }

    pub(super) fn get_mut(&mut self, id: i64) -> Option<&mut T> {
        Some(&mut self.entries.get_mut(&id)?.value)
    }

    pub(super) fn count(&self) -> usize {
        self.entries.len()
    }

    /// Wakes all values, and returns them with their IDs.
    pub(super) fn wake_all(&mut self) -> impl Iterator<Item = (i64, &mut T)> {
        self.entries.iter_mut().map(|(id, entry)| {
            entry.bell.enqueue();
            (*id, &mut entry.value)
        })
    }

    /// Polls the value that was woken first.
    pub(super) fn step<U>(
        &mut self,
        cx: &Context<'_>,
        poll: impl FnOnce(&mut T, &mut Context<'_>) -> Poll<U>,
    ) -> Step<U> {
        let mut ids = self.queue.ids.locked();
        let Some(id) = ids.pop_front() else {
            // Register while holding the lock, so that no wake-up is lost.
            self.queue.stream.register(cx.waker());
            return Step::Asleep;
        };
        drop(ids);
        let Some(entry) = self.entries.get_mut(&id) else { return Step::Nothing };
        entry.bell.is_queued.swap(false, Ordering::AcqRel);
        let Poll::Ready(update) = poll(&mut entry.value, &mut Context::from_waker(&entry.waker)) else {
            return Step::Nothing;
        };
        entry.bell.enqueue();
        Step::Ready(id, update)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test value that is ready the given number of times. It stores the waker of its last poll.
    type Counter = (u32, Option<Waker>);

    fn step(running: &mut Running<Counter>) -> Step<u32> {
        running.step(&Context::from_waker(Waker::noop()), |(left, waker), cx| {
            *waker = Some(cx.waker().clone());
            let Some(next) = left.checked_sub(1) else { return Poll::Pending };
            *left = next;
            Poll::Ready(next)
        })
    }

    #[test]
    fn ready_values_take_turns_and_sleep_until_woken() {
        let mut running = Running::new();
        running.insert(7, (2, None));
        running.insert(3, (1, None));
        let steps = [(); 6].map(|()| step(&mut running));
        let (nothing, ready) = (|| Step::Nothing, Step::Ready);
        assert_eq!(steps, [ready(7, 1), ready(3, 0), ready(7, 0), nothing(), nothing(), Step::Asleep]);

        let (left, waker) = &mut running.entries.get_mut(&3).expect("a value").value;
        *left = 1;
        [(); 3].map(|()| waker.as_ref().expect("a waker")).into_iter().for_each(Waker::wake_by_ref);
        assert_eq!([(); 3].map(|()| step(&mut running)), [ready(3, 0), nothing(), Step::Asleep]);
    }

    #[test]
    fn removed_values_do_not_pile_up_in_the_queue() {
        let mut running = Running::new();
        running.insert(0, (1, None));
        for id in (1..1000).chain([5; 1000]) {
            running.insert(id, (1, None));
            assert!(running.remove(id));
        }
        assert!(running.queue.ids.locked().len() <= 2);
        assert_eq!(step(&mut running), Step::Ready(0, 0));
    }
}
