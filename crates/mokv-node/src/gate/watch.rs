//! A client's watch, which ends when the client loses its permission.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use mokv_base::types::error::RequestError;
use mokv_store::access::{Access, Needs};
use mokv_store::{Changes, ChunkLimit, Compacted, Cursor, KeyRange, Size};
use tokio::sync::watch::Receiver;
use tokio::task::yield_now;

use super::Gate;
use crate::error::CallError;
use crate::watches::{WatchError, Watcher};

/// One client's watch on a key range.
#[derive(Debug)]
pub struct Watch {
    gate: Gate,
    range: KeyRange,
    access: Receiver<Arc<Access>>,
    watcher: Watcher,
}

impl Gate {
    /// Starts watching `range` for changes after revision `after`. Set `replays_previous` if the client chose the start
    /// revision and asked for previous values.
    pub async fn watch(&self, range: KeyRange, after: u64, replays_previous: bool) -> Result<Watch, CallError> {
        let access = self.node.store().watch_access();
        self.require_watch(&range)?;
        if let Err(error) = self.require_served(after).await
            && self.node.withheld().overdue_before().is_none()
        {
            return Err(error.into());
        }
        let withheld_before = self.withheld_before(&range, after, replays_previous).await.unwrap_or(0);
        let after = self.node.watches().go_on(&range, after).await.map_err(WatchError::Compacted)?;
        let hidden_before = self.node.store().purges().hidden_before;
        let after = self.skip_withheld(&range, after, hidden_before).await.map_err(WatchError::Compacted)?;
        let withheld = |Compacted { oldest }| CallError::Withheld { oldest: oldest + 1 };
        let after = self.skip_withheld(&range, after, withheld_before).await.map_err(withheld)?;
        let watcher = self.node.watch(&self.principal, range.clone(), after)?;
        Ok(Watch { gate: self.clone(), range, access, watcher })
    }

    /// Moves the start of a watch past the hidden part of the history, which ends at revision `oldest`. If that would
    /// skip a change in `range`, returns `Compacted`, so that the client lists its keys again.
    async fn skip_withheld(&self, range: &KeyRange, after: u64, oldest: u64) -> Result<u64, Compacted> {
        let mut cursor = Cursor::after(after);
        while cursor.revision() < oldest {
            let found = self.node.store().changes(cursor, range, ChunkLimit::default())?;
            if found.changes.first().is_some_and(|change| change.revision <= oldest) {
                return Err(Compacted { oldest });
            }
            cursor = found.next;
            yield_now().await;
        }
        Ok(after.max(oldest))
    }

    fn require_watch(&self, range: &KeyRange) -> Result<(), RequestError> {
        self.require(|| Needs { any_role: Some("watch keys"), ..Needs::read(range.clone()) })
    }
}

impl Watch {
    /// Returns the gate through which the watch was opened.
    pub fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Waits for the next changes. This method is cancel safe.
    pub async fn changes(&mut self) -> Result<Changes, CallError> {
        poll_fn(|cx| self.poll_changes(cx)).await
    }

    /// See [`Watcher::poll_changes`].
    pub fn poll_changes(&mut self, cx: &mut Context<'_>) -> Poll<Result<Changes, CallError>> {
        let polled = self.watcher.poll_changes(cx);
        // Check the permissions after polling, so that the client never sees a change made after it lost access. A
        // later change of the permissions wakes every watcher, so this check then runs again.
        if self.access.has_changed().unwrap_or(false) {
            self.access.mark_unchanged();
            self.gate.require_watch(&self.range)?;
        }
        polled.map_err(CallError::from)
    }

    /// See [`Watcher::progress`].
    pub fn progress(&mut self) -> Option<u64> {
        self.watcher.progress()
    }

    /// See [`Watcher::rest_of_revision`].
    pub fn rest_of_revision(&self) -> impl Future<Output = Size> + use<> {
        self.watcher.rest_of_revision()
    }
}
