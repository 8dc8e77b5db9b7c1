//! The old revisions that a node does not serve, because they may contain purged values.
//!
//! `backup/purge_wait.rs` decides which revisions these are, and the gate enforces it.

use mokv_proto::phrases::WITHHELD;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::types::error::RequestError;

/// Withholds every revision. This applies until the node has replayed its log, which may contain purged values.
const ALL: u64 = u64::MAX;

/// A node's withheld revisions. Cheap to clone. By default, nothing is withheld.
#[derive(Clone, Default)]
pub(crate) struct Withheld(watch::Sender<State>);

#[derive(Clone, Copy, Default)]
struct State {
    before: u64,
    /// Whether reads of withheld revisions fail at once instead of waiting.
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

    /// Serves `revision` and all later ones from now on.
    pub(crate) fn release_from(&self, revision: u64) {
        self.0.send_modify(|state| state.before = state.before.min(revision));
    }

    /// Sets whether reads of withheld revisions fail at once instead of waiting.
    pub(crate) fn set_overdue(&self, is_overdue: bool) {
        self.0.send_modify(|state| state.is_overdue = is_overdue);
    }

    /// Sets whether this node serves unchecked revisions. Other nodes keep withholding them.
    pub(crate) fn set_waived(&self, is_waived: bool) {
        self.0.send_modify(|state| state.is_waived = is_waived);
    }

    pub(crate) fn oldest_served(&self) -> u64 {
        self.0.borrow().oldest_served()
    }

    /// Returns whether the backup has yet to be checked for lost purges.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.unchecked_before() > 0
    }

    /// Returns the oldest revision that is known to be free of purged values. 0 means that all revisions are.
    pub(crate) fn unchecked_before(&self) -> u64 {
        self.0.borrow().before
    }

    /// Returns the oldest served revision if the backup's check is overdue. Returns `None` if no revision is served yet.
    pub(crate) fn overdue_before(&self) -> Option<u64> {
        let state = *self.0.borrow();
        Some(state.oldest_served()).filter(|oldest| state.is_overdue && (1..ALL).contains(oldest))
    }

    /// Returns whether the check is overdue although the node has not even caught up with a leader.
    pub(crate) fn is_all_overdue(&self) -> bool {
        let state = *self.0.borrow();
        state.is_overdue && state.oldest_served() == ALL
    }

    /// Waits until all revisions have been checked.
    pub(crate) async fn released(&self) {
        drop(self.0.subscribe().wait_for(|state| state.before == 0).await);
    }

    /// Waits until the state at `revision` may be read. Fails at `deadline`, or once the backup's check is overdue.
    pub(crate) async fn require(&self, revision: u64, deadline: Instant) -> Result<(), RequestError> {
        if revision >= self.oldest_served() {
            return Ok(());
        }
        let mut state = self.0.subscribe();
        // Boxed, to keep the future of every read small.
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
