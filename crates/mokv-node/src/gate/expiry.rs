//! Deletes expired keys before a read looks them up.
//!
//! The deletion goes through the log. Hiding the key would not be enough: a later leader might not consider it expired,
//! and the key would come back. Writes need no such step, because the store deletes their expired keys itself.

use std::slice;

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::error::RequestError;
use mokv_base::types::units::millis;
use mokv_proto::internal::Txn;
use mokv_store::access::Principal;
use mokv_store::command::{self, OutcomeResult};
use mokv_store::{EXPIRED_MAX, KeyRange, named_in_txn};
use tokio::time::{sleep, timeout_at};

use super::{Fresh, Gate};
use crate::leases::cluster_clock::Phase;
use crate::{Consistency, Freshness, LEADER_RETRY};

/// The keys that a read explicitly asks for. They are checked for expiry before the read.
#[derive(Debug, Clone, Copy)]
pub enum Named<'a> {
    /// No key is checked. Used for reads of a past revision, and by callers that call [`Gate::expire`] themselves.
    Nothing,
    /// One key.
    Key(&'a [u8]),
    /// A key range. It is checked for expiry only if it covers exactly one key.
    Range(&'a KeyRange),
    /// The keys that a transaction names.
    Txn(&'a Txn),
}

impl Named<'_> {
    /// Returns the keys to check for a read at `revision`: `self` if it is 0 (the latest), and `Nothing` otherwise.
    pub fn at(self, revision: u64) -> Self {
        if revision == 0 { self } else { Self::Nothing }
    }

    fn keys(self) -> Vec<Bytes> {
        match self {
            Self::Nothing => Vec::new(),
            Self::Key(key) => vec![Bytes::copy_from_slice(key)],
            Self::Range(range) => range.only_key().cloned().into_iter().collect(),
            Self::Txn(txn) => named_in_txn(txn),
        }
    }
}

impl Gate {
    /// Returns whether a read of `named` could see a key that expired while this node was stopped. The first deletions
    /// after a start can be many, and a local read can precede even the catch-up of cluster time.
    pub(super) fn precedes_catch_up(&self, named: Named<'_>) -> bool {
        let (node, store) = (&self.node, self.node.store());
        // Full disks prevent the deletions, and must not stop all reads.
        if node.cluster_clock().phase() == Phase::CaughtUp || node.health().verdict().shortage.of_disk {
            return false;
        }
        // A watch could not continue from a revision before the bump.
        if store.awaits_bump() {
            return true;
        }
        let now = store.time_at(millis(node.options().wall_clock.now().max(node.majority_time().unwrap_or_default())));
        match named {
            Named::Key(key) => {
                store.get(key).record.and_then(|record| record.deadline).is_some_and(|end| end.has_passed(now))
            }
            Named::Range(range) => store.has_expired(now) && store.count_keys(slice::from_ref(range)).expiring > 0,
            Named::Nothing | Named::Txn(_) => store.has_expired(now),
        }
    }

    /// Waits until the keys that expired while this node was stopped are deleted.
    pub(super) async fn await_catch_up(&self) -> Result<(), RequestError> {
        // Fail early, and with the usual reason, if there is no leader.
        self.node.read_barrier(Freshness::LINEARIZABLE, self.deadline).await?;
        timeout_at(self.deadline, self.node.cluster_clock().reach(Phase::CaughtUp)).await.map_err(|_| {
            let reason = "the keys that expired while the node was stopped are still being deleted: try again".into();
            RequestError::Unavailable { reason }
        })
    }

    /// Returns the keys in `named` that may have expired and that the client may read. Returns no keys for a read with
    /// `Local` consistency.
    pub fn overdue(&self, fresh: Fresh, named: Named<'_>) -> Vec<Bytes> {
        let store = self.node.store();
        if fresh.level() == Consistency::Local || matches!(named, Named::Nothing) || mutant!(ReadSeesExpiredKey) {
            return Vec::new();
        }
        let mut earliest = store.next_deadlines().into_iter().flatten().peekable();
        let Some(time) = earliest.peek().map(|_| self.node.time()) else { return Vec::new() };
        if !earliest.any(|deadline| time.may_have_passed(deadline)) {
            return Vec::new();
        }
        let mut keys = named.keys();
        keys.retain(|key| {
            let deadline = store.get(key).record.and_then(|record| record.deadline);
            deadline.is_some_and(|deadline| time.may_have_passed(deadline))
                && self.node.authorize_read(&self.principal, key).is_ok()
        });
        keys
    }

    /// Asks the leader to delete each of `keys` that has expired, and waits until this node has applied the deletion.
    pub async fn expire(&self, keys: &[Bytes]) -> Result<(), RequestError> {
        if mutant!(ExpiredKeyHidden) {
            return Ok(());
        }
        for keys in keys.chunks(EXPIRED_MAX) {
            let revision = self.expire_chunk(keys).await?;
            self.node.read_barrier(Freshness::at_least(revision), self.deadline).await?;
        }
        Ok(())
    }

    /// Deletes the expired keys among `keys` through the log. Returns a revision that includes the deletions.
    async fn expire_chunk(&self, keys: &[Bytes]) -> Result<u64, RequestError> {
        loop {
            let written = self.node.write(&Principal::Node, command::expire_named(keys.to_vec()), self.deadline).await;
            match written.map(|outcome| outcome.result) {
                Ok(Some(OutcomeResult::Expire(expired))) => return Ok(expired.revision),
                // Retry, because the deletion is safe to repeat. On a timeout, report `Unavailable` instead of an
                // unknown outcome, because the client's own call has written nothing.
                Ok(_) | Err(RequestError::OutcomeUnknown { .. }) => {
                    timeout_at(self.deadline, sleep(LEADER_RETRY)).await.map_err(|_| {
                        let reason = "a key has expired, and the cluster did not confirm its deletion in time".into();
                        RequestError::Unavailable { reason }
                    })?;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
