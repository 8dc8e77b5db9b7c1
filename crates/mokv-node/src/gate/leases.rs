//! Reads and renewals of leases.

use std::iter::successors;
use std::time::Duration;

use bytes::Bytes;
use mokv_base::types::error::RequestError;
use mokv_store::access::Needs;
use mokv_store::{KeyRange, Lease, Pair, Store};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use super::{Fresh, Gate};
use crate::LeaseTime;
use crate::error::CallError;
use crate::leases::pace::{Pace, REMAINING_MIN};

/// Number of leases or keys to check before yielding to other tasks.
const CHECKED_AT_ONCE: usize = 500;

impl Gate {
    /// Renews a lease and returns its TTL, or `None` if the lease does not exist.
    pub(crate) async fn keep_alive(&self, lease_id: u64) -> Result<Option<Duration>, RequestError> {
        self.node.check_has_data()?;
        self.node.keep_alive(&self.principal, lease_id, self.deadline).await
    }

    /// Like `Gate::keep_alive`, but may delay the renewal briefly, so that several renewals share one log entry.
    pub async fn keep_alive_at(&self, pace: &Pace, lease_id: u64) -> Result<Option<Duration>, RequestError> {
        let has_time = |lease: Lease| self.node.remaining(lease.deadline) >= REMAINING_MIN;
        if let Some(tick) = pace.request(Instant::now(), || self.node.options().wall_clock.now())
            && self.node.store().lease(lease_id).is_some_and(has_time)
        {
            sleep_until(tick).await;
        }
        let kept = self.keep_alive(lease_id).await;
        pace.answered(Instant::now());
        kept
    }

    /// Asks the leader for the TTL and the remaining time of a lease. Returns `None` if the lease does not exist.
    pub async fn lease_time(&self, lease_id: u64) -> Result<Option<LeaseTime>, RequestError> {
        self.require(Needs::nothing)?;
        self.node.lease_time(lease_id, self.deadline).await
    }

    /// Returns a lease's TTL and key count from the local store. No permission is required.
    pub fn lease(&self, _: Fresh, lease_id: u64) -> Option<Lease> {
        self.node.store().lease(lease_id).filter(|_| !self.node.awaits_restore())
    }

    /// Returns the IDs of all leases. The client must be allowed to read every key that is attached to a lease.
    pub async fn lease_ids(&self, _: Fresh) -> Result<Vec<u64>, CallError> {
        let table = self.checked(Needs::nothing, Store::lease_table)?;
        self.reserve_result(table.count() * size_of::<u64>()).await?;
        let (mut ids, mut rest) = (Vec::with_capacity(table.count()), table.ids());
        while ids.len() < table.count() {
            let checked = ids.len();
            ids.extend(rest.by_ref().take(CHECKED_AT_ONCE));
            self.require(|| Needs { read_leases: ids[checked..].to_vec(), ..Needs::default() })?;
            yield_now().await;
        }
        Ok(ids)
    }

    /// Calls `take` for each key of a lease, starting at `from`, until `take` returns `false`. The client must be
    /// allowed to read all of the lease's keys.
    pub async fn each_lease_key(
        &self,
        _: Fresh,
        lease_id: u64,
        mut from: Bytes,
        mut take: impl FnMut(Bytes) -> bool,
    ) -> Result<(), RequestError> {
        loop {
            self.node.check_has_data()?;
            let keys = self.node.lease_keys(&self.principal, lease_id, from)?;
            let Some(last) = keys.last() else { return Ok(()) };
            from = successor(last);
            if !keys.into_iter().all(&mut take) {
                return Ok(());
            }
            yield_now().await;
        }
    }

    /// Calls `take` for each leased key in `range`, passing the lease and the key-value pair.
    pub async fn each_leased_pair(
        &self,
        fresh: Fresh,
        range: &KeyRange,
        mut take: impl FnMut(&Lease, Pair),
    ) -> Result<(), CallError> {
        let view = self.latest_view(fresh, range)?;
        let store = self.node.store();
        let mut checked = 0;
        let chunks =
            successors(Some(store.leases_with_keys(0)), |chunk| Some(store.leases_with_keys(chunk.last()?.id)));
        for lease in chunks.flatten() {
            let mut from = Some(range.start().clone());
            while let Some(first) = from {
                let mut keys = store.lease_keys(lease.id, first).unwrap_or_default();
                checked += keys.len() + 1;
                keys.retain(|key| range.contains(key));
                from = keys.last().map(successor);
                keys.into_iter()
                    .filter_map(|key| Some(Pair { record: view.get(&key)?, key }))
                    .for_each(|pair| take(&lease, pair));
                if checked >= CHECKED_AT_ONCE {
                    checked = 0;
                    self.pause().await?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the smallest key after `key`.
fn successor(key: &Bytes) -> Bytes {
    [&key[..], &[0]].concat().into()
}
