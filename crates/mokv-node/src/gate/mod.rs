//! The only way from an API to the data. A [`Gate`] acts for one client, and applies every rule to each step:
//!
//! | rule | how |
//! |---|---|
//! | state | nothing is read before a restore is complete |
//! | freshness | a read takes a [`Fresh`], which says how recent the store is |
//! | expiry | a read of keys says which ones it names, and those that have expired are deleted first |
//! | floor | after a start, earlier revisions are withheld until any lost purges have been repeated |
//! | permission | it is checked after each read, so a revoked user sees no later value. The leader checks writes |
//! | cost | results, views and watches are charged to the call's [`CallBudget`] |
//! | audit | writes and logins carry the client's address |
//!
//! The APIs only translate. `tests/layers.rs` keeps them from using the store directly.

mod expiry;
mod held_view;
mod leases;
mod login;
mod past;
mod reads;
mod watch;
mod writes;

use std::fmt::Display;
use std::net::SocketAddr;

use mokv_base::types::error::RequestError;
use mokv_store::access::{AUDIT, Needs, Principal};
use tokio::time::{Instant, timeout_at};

pub use self::expiry::Named;
pub use self::held_view::STALL_MAX;
pub use self::held_view::{CHUNK, HeldView};
pub use self::past::Past;
pub use self::reads::{Fresh, Pinned};
pub use self::watch::Watch;
use crate::Node;
use crate::account::{CallBudget, Reservation, SMALL_RESULT_BYTES};
use crate::error::CallError;

/// A handle through which one client accesses the node's data. It enforces the client's permissions, memory budget and
/// deadline. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Gate {
    node: Node,
    principal: Principal,
    budget: CallBudget,
    /// Deadline for all waiting, whether for the cluster or for memory.
    deadline: Instant,
}

impl Gate {
    /// Creates a `Gate` for a client that [`Node::admit_client`] has identified as `principal`.
    pub fn new(node: Node, principal: Principal, budget: CallBudget, deadline: Instant) -> Self {
        Self { node, principal, budget, deadline }
    }

    /// Returns the node that serves the call.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the identity under which the call runs.
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns the memory budget of the call.
    pub fn budget(&self) -> &CallBudget {
        &self.budget
    }

    /// Returns when the call times out.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns a copy with another deadline, for the next step of a stream. The step counts as a use of the login.
    pub fn until(&self, deadline: Instant) -> Self {
        // An open stream goes on even if its token has expired.
        self.node.use_login(&self.principal, None, None);
        Self { deadline, ..self.clone() }
    }

    /// Returns a copy whose request timeout starts now, for the next step of a long call.
    pub fn renewed(&self) -> Self {
        self.until(Instant::now() + self.node.limits().request_timeout)
    }

    /// Checks that the cluster is not waiting for a restore and that the client has the permissions in `needs`. The
    /// read and write methods already do this check.
    pub fn require(&self, needs: impl FnOnce() -> Needs) -> Result<(), RequestError> {
        self.node.check_has_data()?;
        self.node.authorize(&self.principal, needs).map(drop)
    }

    /// Reserves memory for a result that is about to be built, and holds it until the response is encoded.
    pub async fn reserve_result(&self, bytes: usize) -> Result<(), CallError> {
        if bytes <= SMALL_RESULT_BYTES {
            return Ok(());
        }
        // Boxed, to keep the future of every call small.
        let reserved = Box::pin(timeout_at(self.deadline, self.budget.reserve_result(bytes)));
        reserved.await.map_err(|_| CallError::TooManyRequests)
    }

    /// Reserves memory up front for a result that is gathered from several calls. Fails if the deadline passes first.
    pub async fn reserve_all_results(&self, bytes: usize) -> Result<Reservation, CallError> {
        timeout_at(self.deadline, self.budget.reserve_all_results(bytes)).await.map_err(|_| CallError::TooManyRequests)
    }

    /// Yields to other tasks during a long read. Fails if the deadline has passed.
    pub async fn pause(&self) -> Result<(), CallError> {
        if Instant::now() >= self.deadline {
            return Err(CallError::DeadlineExceeded);
        }
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Writes an entry about this client to the audit log.
    pub fn audit(&self, call: &str, result: &str, detail: impl Display) {
        audit(&self.principal, self.budget.connection().address(), call, result, detail);
    }
}

/// Writes an entry to the audit log.
pub fn audit(principal: &Principal, address: Option<SocketAddr>, call: &str, result: &str, detail: impl Display) {
    let address = address.map(|address| address.to_string()).unwrap_or_default();
    tracing::info!(target: AUDIT, user = %principal, address, call, result, %detail);
}
