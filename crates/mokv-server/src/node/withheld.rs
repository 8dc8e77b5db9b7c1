//! Tracks the old revisions that clients may not read after startup, because they may contain purged values.
//!
//! A purge erases the old values of a key, but rolling back the disks brings them back. The node therefore
//! blocks reads of old revisions until the backup has been checked for purges that were undone in this way.
//! `backup/purge_wait.rs` decides which revisions to block, and `Gate` blocks the reads.

use mokv_proto::phrases::WITHHELD;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::types::error::RequestError;

/// Value of `State::before` that blocks reads of all old revisions. Used until the node has replayed its log, which may
/// contain purged values.
const ALL: u64 = u64::MAX;

/// The old revisions that clients may not read yet, because they may contain purged values. Empty by default. Cheap to
/// clone.
#[derive(Clone, Default)]
pub(crate) struct Withheld(watch::Sender<State>);

#[derive(Clone, Copy, Default)]
struct State {
    before: u64,
    /// Whether the check of the backup for purges is overdue. If so, reads of unchecked revisions fail instead of
    /// waiting.
    is_overdue: bool,
    /// Whether this node serves old revisions without waiting until the backup has been checked for purges.
    is_waived: bool,
}

impl State {
    fn oldest_served(self) -> u64 {
        if self.is_waived { 0 } else { self.before }
    }
}

impl Withheld {
    /// Withholds all revisions.
    pub(crate) fn begin(&self) {
        self.0.send_replace(State { before: ALL, ..State::default() });
    }

    /// Allows reads of `revision` and all later revisions.
    pub(crate) fn release_from(&self, revision: u64) {
        self.0.send_modify(|state| state.before = state.before.min(revision));
    }

    /// Sets whether the check of the backup for purges is overdue. If so, blocked reads fail instead of waiting.
    pub(crate) fn set_overdue(&self, is_overdue: bool) {
        self.0.send_modify(|state| state.is_overdue = is_overdue);
    }

    /// Sets whether this node serves old revisions before the backup has been checked for purges. Does not affect other
    /// nodes.
    pub(crate) fn set_waived(&self, is_waived: bool) {
        self.0.send_modify(|state| state.is_waived = is_waived);
    }

    pub(crate) fn oldest_served(&self) -> u64 {
        self.0.borrow().oldest_served()
    }

    /// Returns whether the backup still has to be checked for purges that a disk rollback has undone.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.unchecked_before() > 0
    }

    /// Returns the oldest revision that is known to be free of purged values. 0 means that all revisions are.
    pub(crate) fn unchecked_before(&self) -> u64 {
        self.0.borrow().before
    }

    /// Returns the oldest revision that clients may read while the check of the backup for purges is overdue. Returns
    /// `None` if the check is not overdue, or if all or none of the old revisions are blocked.
    pub(crate) fn overdue_before(&self) -> Option<u64> {
        let state = *self.0.borrow();
        Some(state.oldest_served()).filter(|oldest| state.is_overdue && (1..ALL).contains(oldest))
    }

    /// Returns whether all old revisions are still blocked, because this node has not caught up with a leader in time
    /// after startup.
    pub(crate) fn is_all_overdue(&self) -> bool {
        let state = *self.0.borrow();
        state.is_overdue && state.oldest_served() == ALL
    }

    /// Waits until all revisions have been checked.
    pub(crate) async fn released(&self) {
        drop(self.0.subscribe().wait_for(|state| state.before == 0).await);
    }

    /// Waits until clients may read `revision`. Fails at `deadline`, or as soon as the check of the backup for purges
    /// is overdue.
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
