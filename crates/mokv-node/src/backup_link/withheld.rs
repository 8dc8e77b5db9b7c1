//! Tracks the old revisions that clients may not read after startup, because they may contain purged values.
//!
//! A purge permanently erases the old values of a key. If all disks are rolled back to an earlier state, those values
//! come back, but the backup still records the purge. The node therefore blocks reads of old revisions until the backup
//! has been checked for such lost purges. `backup/purge_wait.rs` decides which revisions to block, and `Gate` blocks
//! the reads.

use mokv_base::types::error::RequestError;
use mokv_proto::phrases::WITHHELD;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Value of `State::before` that blocks reads of all old revisions. It is used until the node has replayed its log,
/// because the log may contain values that a purge has since erased.
const ALL: u64 = u64::MAX;

/// The old revisions that clients may not read yet after startup. A disk rollback may have brought back values in them
/// that a purge had erased. Empty by default. Cheap to clone.
#[derive(Clone, Default)]
pub struct Withheld(watch::Sender<State>);

#[derive(Clone, Copy, Default)]
struct State {
    before: u64,
    /// Whether reads of old revisions have been blocked for longer than a normal startup takes. If so, they fail at
    /// once instead of waiting.
    is_overdue: bool,
    /// Whether this node serves all old revisions at once, skipping the wait for the startup check. That check makes
    /// sure that no disk rollback has brought back purged values.
    is_waived: bool,
}

impl State {
    fn oldest_served(self) -> u64 {
        if self.is_waived { 0 } else { self.before }
    }
}

impl Withheld {
    /// Withholds all revisions.
    pub fn begin(&self) {
        self.0.send_replace(State { before: ALL, ..State::default() });
    }

    /// Allows reads of `revision` and all later revisions.
    pub fn release_from(&self, revision: u64) {
        self.0.send_modify(|state| state.before = state.before.min(revision));
    }

    /// Sets whether reads of old revisions have been blocked for longer than a normal startup takes. If so, they fail
    /// at once instead of waiting.
    pub fn set_overdue(&self, is_overdue: bool) {
        self.0.send_modify(|state| state.is_overdue = is_overdue);
    }

    /// Sets whether this node serves all old revisions, even though a disk rollback may have brought back purged values
    /// in them. Does not affect other nodes.
    pub fn set_waived(&self, is_waived: bool) {
        self.0.send_modify(|state| state.is_waived = is_waived);
    }

    pub(crate) fn oldest_served(&self) -> u64 {
        self.0.borrow().oldest_served()
    }

    /// Returns whether the startup check is still pending for any revision. The check uses the backup to make sure that
    /// no disk rollback has brought back purged values.
    pub fn is_unchecked(&self) -> bool {
        self.unchecked_before() > 0
    }

    /// Returns the revision below which a disk rollback may have brought back purged values. Returns 0 once this has
    /// been ruled out for all revisions.
    pub fn unchecked_before(&self) -> u64 {
        self.0.borrow().before
    }

    /// Returns the oldest readable revision, if reads of older ones have been blocked for too long after startup.
    /// Returns `None` otherwise, and also while every revision is still blocked.
    pub fn overdue_before(&self) -> Option<u64> {
        let state = *self.0.borrow();
        Some(state.oldest_served()).filter(|oldest| state.is_overdue && (1..ALL).contains(oldest))
    }

    /// Returns whether reads of all old revisions have been blocked for too long after startup. This happens if the
    /// node cannot catch up with a leader.
    pub fn is_all_overdue(&self) -> bool {
        let state = *self.0.borrow();
        state.is_overdue && state.oldest_served() == ALL
    }

    /// Waits until all revisions have been checked.
    pub async fn released(&self) {
        drop(self.0.subscribe().wait_for(|state| state.before == 0).await);
    }

    /// Waits until clients may read `revision`. Fails at `deadline`. Fails sooner if old revisions have been blocked
    /// for longer than a normal startup takes.
    pub(crate) async fn require(&self, revision: u64, deadline: Instant) -> Result<(), RequestError> {
        if revision >= self.oldest_served() {
            return Ok(());
        }
        let mut state = self.0.subscribe();
        // Box this rarely needed future, because it would otherwise enlarge every read's future.
        drop(
            Box::pin(timeout_at(
                deadline,
                state.wait_for(|state| revision >= state.oldest_served() || state.is_overdue),
            ))
            .await,
        );
        if revision >= self.oldest_served() {
            return Ok(());
        }
        Err(RequestError::Unavailable { reason: WITHHELD.into() })
    }
}
