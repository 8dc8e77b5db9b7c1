//! The floor: the oldest revision that clients may read while a node may still lack a purge.
//!
//! A purge erases the old values of a key. A rollback of all disks brings them back, and a node cannot tell that from
//! a restart. So its floor is the revision at which it started, until the backup has been checked for lost purges.
//!
//! A value is withheld if it was replaced at or before the floor. Every other value has been current since the start, so
//! any permitted client could read it anyway. `backup/purge_wait.rs` lowers the floor, and `gate/past/` enforces it.

use std::time::Duration;

use mokv_base::types::error::RequestError;
use mokv_proto::phrases::WITHHELD;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Time for which reads wait for the floor to fall. Later reads fail at once.
const OVERDUE_AFTER: Duration = Duration::from_secs(3);

/// A node's floor. It is 0 on a node without a backup. Cheap to clone.
#[derive(Clone, Default)]
pub struct Floor(watch::Sender<State>);

#[derive(Clone, Copy, Default)]
struct State {
    unchecked_before: u64,
    is_waived: bool,
    overdue_at: Option<Instant>,
}

impl Floor {
    /// The floor of a node that has not caught up with a leader yet, and so does not know where it started.
    pub const UNKNOWN: u64 = u64::MAX;

    /// Withholds all old values, because the node has just started.
    pub fn raise(&self) {
        let overdue_at = Some(Instant::now() + OVERDUE_AFTER);
        self.0.send_replace(State { unchecked_before: Self::UNKNOWN, is_waived: false, overdue_at });
    }

    /// Lowers the floor to `revision`, at which the node has caught up. Reads wait anew, because the check begins now.
    pub fn start_at(&self, revision: u64) {
        self.0.send_modify(|state| state.overdue_at = Some(Instant::now() + OVERDUE_AFTER));
        self.lower(revision);
    }

    /// Lowers the floor to `revision`, unless it is lower already.
    pub fn lower(&self, revision: u64) {
        self.0.send_modify(|state| state.unchecked_before = state.unchecked_before.min(revision));
    }

    /// Sets whether this node serves all revisions although they are unchecked. This does not affect other nodes.
    pub fn set_waived(&self, is_waived: bool) {
        self.0.send_modify(|state| state.is_waived = is_waived);
    }

    /// Returns the oldest revision that clients may read. Call this before reading the store, because the floor falls
    /// only after the lost purges have been applied.
    pub fn revision(&self) -> u64 {
        let state = self.0.borrow();
        if state.is_waived { 0 } else { state.unchecked_before }
    }

    /// Returns the revision before which purged values may have come back, or 0 once that has been ruled out.
    pub fn unchecked_before(&self) -> u64 {
        self.0.borrow().unchecked_before
    }

    /// Returns whether any revision may still hold a purged value.
    pub fn is_unchecked(&self) -> bool {
        self.unchecked_before() > 0
    }

    /// Returns the floor if it has withheld values for longer than a normal start takes.
    pub fn overdue(&self) -> Option<u64> {
        let is_late = self.0.borrow().overdue_at <= Some(Instant::now());
        Some(self.revision()).filter(|floor| is_late && *floor > 0)
    }

    /// Waits until all revisions have been checked.
    pub async fn until_checked(&self) {
        drop(self.0.subscribe().wait_for(|state| state.unchecked_before == 0).await);
    }

    /// Waits until clients may read `revision`. Fails at `deadline`, or once the floor is overdue.
    pub(crate) async fn require(&self, revision: u64, deadline: Instant) -> Result<(), RequestError> {
        let mut changes = self.0.subscribe();
        while revision < self.revision() {
            let until = deadline.min(changes.borrow().overdue_at.unwrap_or(deadline));
            if timeout_at(until, changes.changed()).await.is_err() {
                return Err(RequestError::Unavailable { reason: WITHHELD.into() });
            }
        }
        Ok(())
    }
}
