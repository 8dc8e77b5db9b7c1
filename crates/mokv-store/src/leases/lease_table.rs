//! A copy-on-write table of all leases, which a snapshot can share with the store.
//!
//! The table is divided into shards, and a change copies only the affected shard. Copying a million leases at once
//! would stop writes for tens of milliseconds.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools;
use mokv_proto::internal;

use crate::time::cluster_time::ClusterTime;

/// Number of shards. A prime number spreads the leases evenly, even if their IDs differ only in the high bits.
const SHARDS: usize = 1021;

/// One shard of the table, which maps each lease ID to the lease's metadata. `None` if the shard is empty.
type Shard = Option<Arc<BTreeMap<u64, Terms>>>;

/// A lease without its keys.
#[derive(Clone)]
pub(crate) struct Terms {
    pub(crate) ttl_ms: u64,
    pub(crate) deadline: ClusterTime,
    pub(crate) is_renewed_in_memory: bool,
    /// The user who owns the lease, or `None` if any user may use it.
    pub(crate) owner: Option<Arc<str>>,
}

/// A point-in-time table of all leases. Cheap to clone.
#[derive(Clone)]
pub struct LeaseTable {
    shards: Vec<Shard>,
    count: usize,
}

impl Default for LeaseTable {
    fn default() -> Self {
        Self { shards: vec![None; SHARDS], count: 0 }
    }
}

impl LeaseTable {
    /// Returns the number of leases.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Iterates over the IDs in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.iter().map(|(id, _)| id)
    }

    /// Exports the leases for a snapshot, in ascending ID order.
    pub fn export(&self) -> impl Iterator<Item = internal::Lease> {
        self.iter().map(|(lease_id, terms)| internal::Lease {
            lease_id,
            ttl_ms: terms.ttl_ms,
            deadline_ms: terms.deadline.as_millis(),
            renewed_in_memory: terms.is_renewed_in_memory,
            owner: terms.owner.as_deref().unwrap_or_default().to_owned(),
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Terms)> {
        let shards: Vec<_> = self.shards.iter().flatten().map(|shard| shard.iter()).collect();
        shards.into_iter().kmerge_by(is_before).map(|(id, terms)| (*id, terms))
    }

    /// Iterates over the leases in no particular order.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&u64, &mut Terms)> {
        self.shards.iter_mut().flatten().flat_map(|shard| Arc::make_mut(shard).iter_mut())
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Terms> {
        self.shards[shard_of(id)].as_ref()?.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Terms> {
        Arc::make_mut(self.shards[shard_of(id)].as_mut()?).get_mut(&id)
    }

    /// Adds a lease whose ID is not in use.
    pub(crate) fn insert(&mut self, id: u64, terms: Terms) {
        Arc::make_mut(self.shards[shard_of(id)].get_or_insert_default()).insert(id, terms);
        self.count += 1;
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<Terms> {
        let shard = &mut self.shards[shard_of(id)];
        let terms = Arc::make_mut(shard.as_mut()?).remove(&id)?;
        shard.take_if(|shard| shard.is_empty());
        self.count -= 1;
        Some(terms)
    }
}

fn shard_of(id: u64) -> usize {
    (id % SHARDS as u64) as usize
}

fn is_before(a: &(&u64, &Terms), b: &(&u64, &Terms)) -> bool {
    a.0 < b.0
}
