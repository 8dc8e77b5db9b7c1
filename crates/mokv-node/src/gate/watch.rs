//! A client's watch, which ends when the client loses its permission.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use mokv_base::types::error::RequestError;
use mokv_store::access::{Access, Needs};
use mokv_store::{Changes, KeyRange, Size};
use tokio::sync::watch::Receiver;

use super::Gate;
use crate::error::CallError;
use crate::watches::Watcher;

/// One client's watch on a key range.
#[derive(Debug)]
pub struct Watch {
    gate: Gate,
    range: KeyRange,
    access: Receiver<Arc<Access>>,
    watcher: Watcher,
}

impl Gate {
    /// Starts watching `range` for changes after revision `after`.
    pub async fn watch(&self, range: KeyRange, after: u64) -> Result<Watch, CallError> {
        let access = self.node.store().watch_access();
        self.require_watch(&range)?;
        let after = self.watch_start(&range, after).await?;
        let watcher = self.node.watch(&self.principal, range.clone(), after)?;
        Ok(Watch { gate: self.clone(), range, access, watcher })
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
