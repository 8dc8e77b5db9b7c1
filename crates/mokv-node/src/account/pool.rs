//! The memory of one [`Part`]: who gets it at once, and in which order the others get it.
//!
//! In a part with a queue, a third of the pool is a reserve for smaller amounts. The rest goes to the waiters by fair
//! queuing: each connection gets about the same number of bytes. A small call therefore passes large ones, and a
//! connection with a thousand waiting calls gets no more than a connection with one.
//!
//! In a part without a queue, no user or connection can take all that is left, and every connection gets a few calls.
//!
//! The task that releases memory hands it to the next waiter. A waiter that is no longer polled, because its client
//! stopped reading, therefore cannot block the queue.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};

use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use tokio::sync::oneshot;

use super::{CALL_BYTES, ConnectionBudget, Part, PartStats};

/// A connection that holds at most this many bytes of a part cannot cause a shortage on its own.
pub(super) const SMALL_BYTES_MAX: usize = 256 << 10;

/// A connection may hold `1 / RESERVE_SHARE` of what is left of the reserve. The less is left, the smaller the calls
/// that get it.
const RESERVE_SHARE: usize = 2;

/// Limits the growth of a connection's reservations to a quarter (`1 / GROWING_SHARE`) of the free reserve. The reserve
/// is the memory set aside for small reservations.
///
/// `RESERVE_SHARE` would allow a half, but [`Reservation::resize`] briefly holds both the old and the new amount.
const GROWING_SHARE: usize = 2 * RESERVE_SHARE;

/// In a part without a queue, a client may hold this many times what is still free. One client can take nearly
/// everything, and there is still room for one that holds less.
const TIMES_FREE_MAX: usize = 8;

/// Bytes of [`Part::Calls`] and of [`Part::Streams`] that a connection gets even if the part is full.
const ALLOWANCE_BYTES: usize = 4 * CALL_BYTES;

/// Memory that the buffers of an idle connection take.
const CONNECTION_BYTES: usize = 32 << 10;

/// How short of memory one part is, as one connection sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pressure {
    /// The part is within its capacity.
    None,
    /// All connections together exceed the part's capacity, but this one holds little.
    Shared,
    /// This connection holds too much of what there is. It should begin no optional work.
    Own,
}

pub(super) struct Pool {
    reserve: Level,
    main: Level,
    queue: Mutex<MemoryQueue>,
    /// Number of waiters in `queue`.
    waiting: AtomicUsize,
    /// Number of waiters that have been served.
    served: AtomicU64,
}

struct Level {
    capacity: usize,
    used: AtomicUsize,
}

impl Level {
    /// Takes `bytes` if they are free and `allows` accepts the number of bytes that would then be left.
    fn take(&self, bytes: usize, allows: impl Fn(usize) -> bool) -> bool {
        let taken =
            |used: usize| self.capacity.checked_sub(used + bytes).filter(|left| allows(*left)).map(|_| used + bytes);
        self.used.fetch_update(SeqCst, SeqCst, taken).is_ok()
    }
}

#[derive(Default)]
struct MemoryQueue {
    /// The waiters, by position and order of arrival. A waiter's position is its size plus that of the same
    /// connection's previous waiter, or plus `reached` if that is higher.
    waiters: BTreeMap<(u64, u64), Waiter>,
    arrivals: u64,
    /// The position that the queue would have reached if it served all waiters at once, at the same speed.
    reached: u64,
    /// The highest position so far.
    last: u64,
}

struct Waiter {
    budget: ConnectionBudget,
    bytes: usize,
    grant: oneshot::Sender<Reservation>,
}

impl Pool {
    pub(super) fn new(part: Part, capacity: usize) -> Self {
        let reserve = if part.has_queue() { capacity / 3 } else { 0 };
        let level = |capacity| Level { capacity, used: AtomicUsize::default() };
        let (queue, waiting, served) = Default::default();
        Self { reserve: level(reserve), main: level(capacity - reserve), queue, waiting, served }
    }

    pub(super) fn stats(&self, part: Part) -> PartStats {
        PartStats {
            part,
            used: self.reserve.used.load(Relaxed) + self.main.used.load(Relaxed),
            capacity: self.reserve.capacity + self.main.capacity,
            waiting: self.waiting.load(Relaxed),
        }
    }

    /// Returns the number of waiters served so far, or `None` if there are no waiters.
    pub(super) fn served_while_waiting(&self) -> Option<u64> {
        (self.waiting.load(SeqCst) > 0).then(|| self.served.load(Relaxed))
    }

    /// Serves waiters until the next one does not fit.
    fn serve(&self, part: Part) {
        while self.waiting.load(SeqCst) > 0
            && let Some((waiter, has_memory)) = self.next_waiter()
        {
            if has_memory {
                self.served.fetch_add(1, Relaxed);
                drop(waiter.grant.send(waiter.budget.hold(part, waiter.bytes, false)));
            }
        }
    }

    /// Removes the next waiter if it fits or has given up. Also returns whether memory was taken for it.
    fn next_waiter(&self) -> Option<(Waiter, bool)> {
        let MemoryQueue { waiters, reached, last, .. } = &mut *self.queue.locked();
        let (count, first) = (waiters.len(), waiters.first_entry()?);
        let is_wanted = !first.get().grant.is_closed();
        if is_wanted && !self.main.take(first.get().bytes, |_| true) {
            return None;
        }
        let waiter = first.remove();
        let waiting = self.waiting.fetch_sub(1, SeqCst);
        debug_assert_eq!(waiting, count, "the counter follows the queue");
        *reached = if count == 1 { *last } else { *reached + (waiter.bytes / count) as u64 };
        Some((waiter, is_wanted))
    }
}

impl ConnectionBudget {
    fn pool(&self, part: Part) -> &Pool {
        self.account().pool(part)
    }

    /// Reserves memory, waiting for this connection's turn if there is not enough.
    ///
    /// An amount that exceeds the pool counts as the whole pool, so it is granted once the pool is unused.
    pub async fn reserve(&self, part: Part, bytes: usize) -> Reservation {
        match self.try_reserve(part, bytes) {
            Some(reservation) => reservation,
            // Boxed, to keep the future of every call small.
            None => Box::pin(self.wait_for(part, bytes)).await,
        }
    }

    async fn wait_for(&self, part: Part, bytes: usize) -> Reservation {
        debug_assert!(part.has_queue(), "a call is refused if this part is full, and never waits for it");
        let pool = self.pool(part);
        // Declared before `granted`, so that it is dropped after it and finds a cancelled waiter closed.
        let _waiting = Waiting::begin(self, part);
        let (grant, granted) = oneshot::channel();
        {
            let MemoryQueue { waiters, arrivals, reached, last } = &mut *pool.queue.locked();
            let (bytes, own) = (bytes.min(pool.main.capacity), &self.0.positions[part as usize]);
            let position = own.load(Relaxed).max(*reached) + bytes as u64;
            own.store(position, Relaxed);
            (*arrivals, *last) = (*arrivals + 1, position.max(*last));
            let position = if mutant!(WaitersInOrderOfArrival) { 0 } else { position };
            waiters.insert((position, *arrivals), Waiter { budget: self.clone(), bytes, grant });
            pool.waiting.fetch_add(1, SeqCst);
        }
        self.account().0.queued.notify_one();
        pool.serve(part);
        granted.await.expect("a waiter leaves the queue only with its memory, or after it has given up")
    }

    /// Reserves memory if that needs no waiting.
    pub fn try_reserve(&self, part: Part, bytes: usize) -> Option<Reservation> {
        if !part.has_queue() {
            let is_allowed = || part != Part::Queued && self.held(part) + bytes <= ALLOWANCE_BYTES;
            return self.take_share(part, bytes, 0).or_else(|| is_allowed().then(|| self.charge(part, bytes)));
        }
        self.take_from_reserve(part, bytes).or_else(|| {
            let pool = self.pool(part);
            let bytes = bytes.min(pool.main.capacity);
            pool.main.take(bytes, |_| pool.waiting.load(SeqCst) == 0).then(|| self.hold(part, bytes, false))
        })
    }

    /// Borrows unused memory from the [`Part::Streams`] pool, without waiting.
    ///
    /// A quarter of the pool must stay free for streams. Up to another half must stay free for the connections'
    /// buffers, which have no reservations.
    pub fn try_borrow(&self, bytes: usize) -> Option<Reservation> {
        let capacity = self.pool(Part::Streams).main.capacity;
        let buffers = (self.account().connections() * CONNECTION_BYTES).min(capacity / 2);
        self.take_share(Part::Streams, bytes, capacity / 4 + buffers)
    }

    /// Borrows unused memory from `Part::Streams`, like [`Self::try_borrow`]. Watches may have filled that pool, so
    /// this falls back to [`Part::Calls`], as long as three quarters of `Part::Calls` stay free.
    pub(super) fn try_borrow_for_open_call(&self, bytes: usize) -> Option<Reservation> {
        let left_min = self.pool(Part::Calls).main.capacity / 4 * 3;
        self.try_borrow(bytes).or_else(|| self.take_share(Part::Calls, bytes, left_min))
    }

    /// Takes memory of a part without a queue, if the client's share allows it and `left_min` bytes stay free.
    fn take_share(&self, part: Part, bytes: usize, left_min: usize) -> Option<Reservation> {
        let main = &self.pool(part).main;
        let held_max = main.capacity.saturating_sub(main.used.load(Relaxed) + bytes) * TIMES_FREE_MAX;
        // Adding up a user's connections is slow, so do that only if the pool is nearly full.
        let is_fair = held_max >= main.capacity || (self.held(part) <= held_max && self.held_by_user(part) <= held_max);
        (is_fair && main.take(bytes, |left| left >= left_min)).then(|| self.hold(part, bytes, false))
    }

    /// Returns the bytes of `part` that all connections of this connection's user hold, or 0 if it has no user.
    fn held_by_user(&self, part: Part) -> usize {
        let Some(user) = self.0.user.get() else { return 0 };
        let budgets = self.account().budgets();
        budgets.iter().filter(|budget| budget.0.user.get() == Some(user)).map(|budget| budget.held(part)).sum()
    }

    /// Records memory that is already in use, even if that overdraws the pool. Others then wait until it is released.
    pub fn charge(&self, part: Part, bytes: usize) -> Reservation {
        self.take_from_reserve(part, bytes).unwrap_or_else(|| {
            self.pool(part).main.used.fetch_add(bytes, SeqCst);
            self.hold(part, bytes, false)
        })
    }

    /// Returns how short of memory `part` is, and whether this connection should hold back.
    pub fn pressure(&self, part: Part) -> Pressure {
        let (main, held) = (&self.pool(part).main, self.held(part));
        let free = main.capacity.checked_sub(main.used.load(Relaxed));
        let held_max = match free {
            // The connection's further calls would be refused, so leave as much for them as it holds.
            _ if !part.has_queue() => free.unwrap_or(0).max(ALLOWANCE_BYTES / 2),
            Some(_) => usize::MAX,
            // The limit shrinks as the reserve fills, so that many connections together cannot exceed the reserve.
            None => SMALL_BYTES_MAX.min(self.spare_bytes(part)),
        };
        match free {
            _ if held > held_max => Pressure::Own,
            None => Pressure::Shared,
            Some(_) => Pressure::None,
        }
    }

    /// Returns how many more bytes this connection can take from the reserve of the pool for `part`. The reserve is the
    /// memory set aside for small reservations.
    pub fn spare_bytes(&self, part: Part) -> usize {
        let reserve = &self.pool(part).reserve;
        let left = reserve.capacity - reserve.used.load(Relaxed);
        (left / GROWING_SHARE).saturating_sub(self.held(part))
    }

    fn take_from_reserve(&self, part: Part, bytes: usize) -> Option<Reservation> {
        let held = self.held(part).saturating_add(bytes);
        let is_taken = part.has_queue() && self.pool(part).reserve.take(bytes, |left| held <= left / RESERVE_SHARE);
        is_taken.then(|| self.hold(part, bytes, true))
    }

    fn hold(&self, part: Part, bytes: usize, is_of_reserve: bool) -> Reservation {
        self.0.held[part as usize].fetch_add(bytes, Relaxed);
        Reservation { budget: self.clone(), part, bytes, is_of_reserve }
    }
}

/// Counts a waiter. When a waiter gives up, the one behind it may fit.
struct Waiting<'a>(&'a ConnectionBudget, Part);

impl<'a> Waiting<'a> {
    fn begin(budget: &'a ConnectionBudget, part: Part) -> Self {
        budget.0.waiting[part as usize].fetch_add(1, Relaxed);
        Self(budget, part)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Self(budget, part) = *self;
        budget.0.waiting[part as usize].fetch_sub(1, Relaxed);
        if !mutant!(CancelledWaiterBlocks) {
            budget.pool(part).serve(part);
        }
    }
}

/// Memory that a connection holds. Dropping it releases the memory.
#[derive(Debug)]
#[must_use = "the memory is released when the reservation is dropped"]
pub struct Reservation {
    budget: ConnectionBudget,
    part: Part,
    bytes: usize,
    is_of_reserve: bool,
}

impl Reservation {
    /// Returns the number of reserved bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resizes the reservation to the `bytes` actually in use, without waiting. See [`ConnectionBudget::charge`].
    pub fn resize(&mut self, bytes: usize) {
        if bytes < self.bytes {
            self.release(self.bytes - bytes);
        } else if bytes > self.bytes {
            *self = self.budget.charge(self.part, bytes);
        }
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        let held = self.budget.0.held[self.part as usize].fetch_sub(bytes, Relaxed);
        let pool = self.budget.pool(self.part);
        let level = if self.is_of_reserve { &pool.reserve } else { &pool.main };
        let used = level.used.fetch_sub(bytes, SeqCst);
        debug_assert!(held >= bytes && used >= bytes, "only reserved memory is released");
        if !self.is_of_reserve {
            pool.serve(self.part);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}
