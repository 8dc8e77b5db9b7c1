//! Watches stream the changes to a key or range in revision order. Each revision is delivered completely and exactly
//! once.
//!
//! A watcher is a cursor into the store's history that only advances when polled, so a slow watcher never delays
//! others. A watcher that has caught up waits in the hub. A single task scans each new change and wakes the affected
//! watchers.
//!
//! Watchers only see committed changes, and never miss one silently. If unread history is compacted, the watcher
//! continues only if none of the compacted changes could be in its range. Otherwise, it fails with an error.

mod hub;
mod ranges;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{fmt, vec};

use mokv_base::environment::lock::Locked;
use mokv_base::environment::runtime::{Tasks, poll_again_later};
use mokv_store::{Changes, ChunkLimit, Compacted, Cursor, KeyRange, Search, Size, Store, is_within_share};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use self::hub::{Closed, Hub};

/// A watcher is reported as slow after it has been lagging for this long.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// Maximum time to keep a revision that is too large for the change history, so that watchers can still read it. The
/// revision is freed earlier if all up-to-date watchers have read it.
const LARGE_HELD_MAX: Duration = Duration::from_secs(60);

/// Interval between checks for whether an oversized revision can be freed. Such a revision is too large for the change
/// history, and is only kept so that watchers can finish reading it.
const LARGE_TICK: Duration = Duration::from_millis(200);

/// Number of watchers to wake before letting other tasks run.
const WOKEN_AT_ONCE: usize = 32;

/// Error that ends a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// Changes that the watcher has not read were compacted. The client can start over from the current state.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The node is shutting down. The client can resume the watch on another node.
    #[error("the node is stopping")]
    Stopping,
}

/// Error returned when a user has reached its share of the node's watch limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("your user's share of the watches on this node is used up: close some, or watch a prefix instead of many keys")]
pub struct TooManyWatchers;

/// Statistics about the watchers on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchStats {
    /// Number of active watchers.
    pub watchers: u64,
    /// Number of watchers that have been lagging or stalled for more than a second.
    pub slow: u64,
    /// Total number of events sent to watchers.
    pub events: u64,
    /// Number of watches that failed because changes were compacted before being read.
    pub compacted: u64,
}

/// Registry of all watchers of a store. Cheap to clone, and clones share the same state.
#[derive(Clone)]
pub struct Watches {
    shared: Arc<Shared>,
}

struct Shared {
    store: Store,
    hub: Mutex<Hub>,
    /// Number of watchers, which consensus reads without waiting for the hub.
    watchers: AtomicU64,
    /// Notified when a watcher joins the hub.
    joined: Notify,
    /// Number of watchers of each user, counted while permissions are on.
    by_user: Mutex<BTreeMap<Arc<str>, usize>>,
    events: AtomicU64,
    compacted: AtomicU64,
}

impl Watches {
    /// Spawns the task that wakes watchers when the store changes. All watches end when the task is aborted at
    /// shutdown.
    pub fn start(tasks: &Tasks, store: Store) -> Self {
        let hub = Mutex::new(Hub::new(store.revision(), tasks.rng()));
        let (watchers, joined, by_user, events, compacted) = Default::default();
        let shared = Arc::new(Shared { store, hub, watchers, joined, by_user, events, compacted });
        let watches = Self { shared };
        watches.shared.store.hold_large();
        tasks.spawn(release_large(tasks.clone(), watches.shared.clone()));
        tasks.spawn(look_at_changes(EndOfTask(watches.clone())));
        watches
    }

    /// Returns the revision after which a watch on `range` should resume. This is normally `after`, but compacted
    /// revisions are skipped if they did not affect `range`.
    ///
    /// # Errors
    ///
    /// Returns [`Compacted`] if a compacted revision may have affected `range`.
    pub async fn go_on(&self, range: &KeyRange, after: u64) -> Result<u64, Compacted> {
        if after >= self.shared.store.history().oldest {
            return Ok(after);
        }
        let mut search = self.shared.store.search_forgotten(after, range)?;
        poll_fn(|cx| poll_search(&mut search, cx)).await
    }

    /// Starts watching `range` for changes after revision `after`, which may be a future revision.
    pub fn watch(&self, range: KeyRange, after: u64) -> Watcher {
        let newest = self.shared.store.progress().borrow().revision;
        let id = {
            let mut hub = self.shared.hub();
            // The hub does not follow the store while it has no watchers.
            hub.pass_if_idle(newest);
            hub.join(&range, Instant::now())
        };
        self.shared.watchers.fetch_add(1, Ordering::Relaxed);
        self.shared.joined.notify_one();
        let (shared, cursor) = (self.shared.clone(), Cursor::after(after));
        Watcher { shared, id, user: None, range, cursor, is_within: false, is_at_end: false, search: None }
    }

    /// Counts a new watcher towards the share of `user`. `max` is the number of watchers that all users share.
    pub(crate) fn assign(&self, watcher: &mut Watcher, user: &Arc<str>, max: usize) -> Result<(), TooManyWatchers> {
        let others = self.shared.hub().watchers() - 1;
        let mut by_user = self.shared.by_user();
        if !is_within_share(by_user.get(user).copied().unwrap_or(0), others, max) {
            return Err(TooManyWatchers);
        }
        *by_user.entry(user.clone()).or_default() += 1;
        watcher.user = Some(user.clone());
        Ok(())
    }

    /// Returns whether anything is watched on this node.
    pub(crate) fn has_watchers(&self) -> bool {
        self.shared.watchers.load(Ordering::Relaxed) > 0
    }

    /// Ends all current and future watches.
    pub fn close(&self) {
        let mut wakers = Vec::new();
        self.shared.hub().close(Instant::now(), &mut wakers);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Adds `events` to the count of events sent to watchers.
    pub fn count_events(&self, events: usize) {
        self.shared.events.fetch_add(events as u64, Ordering::Relaxed);
    }

    /// Returns statistics about the watchers on this node.
    pub fn stats(&self) -> WatchStats {
        let hub = self.shared.hub();
        let (watchers, slow) = (hub.watchers(), hub.behind_for(SLOW_AFTER, Instant::now()));
        drop(hub);
        WatchStats {
            watchers: watchers as u64,
            slow: slow as u64,
            events: self.shared.events.load(Ordering::Relaxed),
            compacted: self.shared.compacted.load(Ordering::Relaxed),
        }
    }
}

impl fmt::Debug for Watches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watches").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl Shared {
    /// Locks the hub. Poisoning is ignored, because every hub method leaves the hub in a consistent state.
    fn hub(&self) -> MutexGuard<'_, Hub> {
        self.hub.locked()
    }

    fn by_user(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, usize>> {
        self.by_user.locked()
    }

    fn count_compacted(&self) {
        self.compacted.fetch_add(1, Ordering::Relaxed);
    }

    /// Runs `act` with the hub locked, then wakes the collected wakers after releasing the lock.
    ///
    /// Yields between batches of wakers, so that Raft heartbeats do not queue behind thousands of woken connections.
    async fn wake(&self, act: impl FnOnce(&mut Hub, &mut Vec<Waker>)) {
        let mut wakers = Vec::new();
        act(&mut self.hub(), &mut wakers);
        let mut rest = WakeOnDrop(wakers.into_iter());
        for (woken, waker) in (1..).zip(&mut rest.0) {
            waker.wake();
            if woken % WOKEN_AT_ONCE == 0 {
                yield_now().await;
            }
        }
    }
}

/// Runs one step of `search`, which checks whether a watcher has lost changes to a compaction. Fails with `Compacted`
/// if the watcher may have lost any. If it has lost none, returns the revision after which it resumes.
fn poll_search(search: &mut Search, cx: &mut Context<'_>) -> Poll<Result<u64, Compacted>> {
    match search.step()? {
        Some(seen) => Poll::Ready(Ok(seen)),
        None => poll_again_later(cx),
    }
}

/// A subscription to the changes in one key range.
pub struct Watcher {
    shared: Arc<Shared>,
    id: usize,
    /// The user whose share this watcher counts towards.
    user: Option<Arc<str>>,
    range: KeyRange,
    cursor: Cursor,
    /// Whether the last batch of changes ended in the middle of a revision.
    is_within: bool,
    /// Whether the watcher has read all changes so far. If so, its next poll waits for a new change.
    is_at_end: bool,
    /// Checks step by step whether this watcher has lost changes to a compaction. `None` if no check is running.
    search: Option<Search>,
}

impl Watcher {
    /// Polls for the next batch of changes. The batch is only empty if it completes a partially delivered revision that
    /// has no more changes in the watched range.
    ///
    /// # Errors
    ///
    /// See [`WatchError`].
    pub fn poll_changes(&mut self, cx: &mut Context<'_>) -> Poll<Result<Changes, WatchError>> {
        loop {
            if self.is_at_end {
                let woken = ready!(self.shared.hub().wait(self.id, &self.range, self.cursor.revision(), cx.waker()));
                self.resume_after(woken.map_err(|Closed| WatchError::Stopping)?);
            }
            let changes = match self.shared.store.changes(self.cursor, &self.range, ChunkLimit::default()) {
                Ok(changes) => changes,
                Err(compacted) => {
                    ready!(self.poll_past_forgotten(cx, compacted)).inspect_err(|_| self.shared.count_compacted())?;
                    continue;
                }
            };
            (self.cursor, self.is_at_end) = (changes.next, changes.is_end);
            let ends_revision = self.is_within && !self.cursor.is_within();
            if !changes.changes.is_empty() || ends_revision {
                self.is_within = self.cursor.is_within();
                if changes.is_end {
                    self.shared.hub().caught_up(self.id, Instant::now());
                }
                return Poll::Ready(Ok(changes));
            }
            if !changes.is_end {
                self.cursor = self.shared.store.skip_unrelated(self.cursor, &self.range);
                // Yield so that skipping many unrelated changes does not starve other tasks.
                return poll_again_later(cx);
            }
        }
    }

    /// Measures the changes that are left of a partly delivered revision. Each counts with its old and its new value.
    pub fn rest_of_revision(&self) -> impl Future<Output = Size> + use<> {
        let (store, range) = (self.shared.store.clone(), self.range.clone());
        let (mut size, mut cursor, revision) = (Size::default(), self.cursor, self.cursor.revision() + 1);
        async move {
            while cursor.is_within()
                && cursor.revision() < revision
                && let Ok(changes) = store.changes(cursor, &range, ChunkLimit::default())
            {
                for change in changes.changes.iter().filter(|change| change.revision == revision) {
                    let values = change.new.iter().chain(&change.old).map(|record| record.value.len());
                    size += Size::of_pair(&change.key, values.sum());
                }
                cursor = changes.next;
                yield_now().await;
            }
            size
        }
    }

    /// Moves the cursor past compacted revisions. Fails if any of them may have affected the watched range.
    fn poll_past_forgotten(&mut self, cx: &mut Context<'_>, compacted: Compacted) -> Poll<Result<(), Compacted>> {
        if self.is_within {
            return Poll::Ready(Err(compacted));
        }
        let search = match &mut self.search {
            Some(search) => search,
            none => none.insert(self.shared.store.search_forgotten(self.cursor.revision(), &self.range)?),
        };
        let seen = ready!(poll_search(search, cx))?;
        self.search = None;
        self.resume_after(seen);
        Poll::Ready(Ok(()))
    }

    fn resume_after(&mut self, seen: u64) {
        (self.cursor, self.is_at_end) = (Cursor::after(seen), false);
    }

    /// Returns the revision up to which all watched changes have been delivered.
    ///
    /// Returns `None` if the watch starts at a future revision, or if a revision has only been partly delivered.
    pub fn progress(&mut self) -> Option<u64> {
        let waited = self.shared.hub().stop_waiting(self.id, &self.range, Instant::now());
        if let Some(seen) = waited {
            self.resume_after(seen);
        }
        let seen = self.cursor.revision();
        (!self.cursor.is_within() && seen <= self.shared.store.revision()).then_some(seen)
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").field("range", &self.range).field("cursor", &self.cursor).finish_non_exhaustive()
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.shared.hub().leave(self.id, &self.range);
        self.shared.watchers.fetch_sub(1, Ordering::Relaxed);
        if let Some(user) = &self.user {
            let mut by_user = self.shared.by_user();
            if let Some(count) = by_user.remove(user).filter(|count| *count > 1) {
                by_user.insert(user.clone(), count - 1);
            }
        }
    }
}

/// Wakes the remaining watchers if the waking task is aborted midway. Nothing else would wake them, because the hub has
/// already removed them from its waiting lists.
struct WakeOnDrop(vec::IntoIter<Waker>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.by_ref().for_each(Waker::wake);
    }
}

/// Guard that closes all watches when the notification task exits, so that watchers don't wait forever.
struct EndOfTask(Watches);

impl Drop for EndOfTask {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Frees revisions that exceed the size limit of the change history. Each revision is kept until the watchers have read
/// it or a timeout expires.
async fn release_large(tasks: Tasks, shared: Arc<Shared>) {
    let mut progress = shared.store.progress();
    while progress.changed().await.is_ok() {
        while let Some(revision) = shared.store.history().large {
            let found = Instant::now();
            // First, wait until the hub has woken all watchers affected by this revision.
            while shared.hub().may_wake_for(revision) && found.elapsed() < LARGE_HELD_MAX {
                sleep(LARGE_TICK).await;
            }
            let woken = Instant::now();
            while shared.hub().behind_for(woken.elapsed(), Instant::now()) > 0 && found.elapsed() < LARGE_HELD_MAX {
                sleep(LARGE_TICK).await;
            }
            // Use another thread if possible, because freeing millions of records would stall requests.
            let store = shared.store.clone();
            if tasks.compute(move || store.release_large(revision)).await.is_err() {
                shared.store.release_large(revision);
            }
        }
        // Sleep, so that this task is not woken by every write.
        sleep(LARGE_TICK).await;
    }
}

/// Wakes the watchers of each change. A change of permissions wakes all, so that a watch ends as soon as its client loses
/// access.
async fn look_at_changes(watches: EndOfTask) {
    let shared = &*watches.0.shared;
    let (mut progress, mut access) = (shared.store.progress(), shared.store.watch_access());
    let mut cursor = Cursor::after(shared.hub().position());
    // This loop runs until the task is aborted, because the store keeps the senders alive.
    loop {
        // Ignore changes while nothing is watched, because each would wake a thread.
        let is_watched = shared.hub().watchers() > 0;
        tokio::select! {
            biased;
            () = shared.joined.notified(), if !is_watched => {}
            Ok(()) = access.changed() => shared.wake(|hub, wakers| hub.wake_all(Instant::now(), wakers)).await,
            Ok(()) = progress.changed(), if is_watched => {
                let newest = progress.borrow_and_update().revision;
                if !look(shared, &mut cursor, newest).await {
                    progress.mark_changed();
                    yield_now().await;
                }
            }
        }
    }
}

/// Processes the next chunk of changes and wakes the affected watchers. `newest` is the store's current revision.
/// Returns `true` if no changes remain.
async fn look(shared: &Shared, cursor: &mut Cursor, newest: u64) -> bool {
    let (is_idle, position) = {
        let mut hub = shared.hub();
        (hub.pass_if_idle(newest), hub.position())
    };
    if is_idle || position > cursor.revision() {
        *cursor = Cursor::after(position);
    }
    if is_idle {
        return true;
    }
    let Ok(changes) = shared.store.changes(*cursor, &KeyRange::all(), ChunkLimit::default()) else {
        shared.wake(|hub, wakers| hub.miss(newest, Instant::now(), wakers)).await;
        *cursor = Cursor::after(newest);
        return true;
    };
    let process = |hub: &mut Hub, wakers: &mut Vec<Waker>| {
        let now = Instant::now();
        changes.changes.iter().for_each(|change| hub.change(&change.key, change.revision, now, wakers));
        hub.pass(changes.next.revision());
    };
    shared.wake(process).await;
    *cursor = changes.next;
    changes.is_end
}
