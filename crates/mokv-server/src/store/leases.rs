//! Leases. Keys attached to a lease are deleted together when the lease is not kept alive.
//!
//! The state machine tracks the keys and the deadline of each lease. The leader is responsible for revoking expired
//! leases (see [`lessor`](crate::node::leases::lessor)).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use mokv_proto::internal;

use super::attached_keys::AttachedKeys;
use super::cluster_time::ClusterTime;
use super::hash;
use super::record::key::Key;
use super::record::memory::{ALLOCATION_BYTES, map_entry_bytes};
use super::scan::KeyRange;
use super::share::is_within_share;
use crate::store::command::Rejection;

/// Maximum number of leases. The limit affects the replicated state, so it must be the same on all nodes.
pub const LEASES_MAX: usize = 100_000;

const LEASE_BYTES: usize = map_entry_bytes(size_of::<(u64, Granted)>());

/// A read-only summary of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The lease ID. Never 0.
    pub id: u64,
    /// The time to live. The lease expires if it is not renewed within this time.
    pub ttl: Duration,
    /// The time at which the lease expires unless it is renewed.
    pub deadline: ClusterTime,
    /// Whether `deadline` may be out of date because a leader renewed the lease only in memory. Leaders do this while
    /// disks are full, or while some members do not yet support [`LOGGED_RENEWALS`](super::features::LOGGED_RENEWALS).
    pub is_renewed_in_memory: bool,
    /// Number of keys attached to the lease.
    pub keys: usize,
}

struct Granted {
    ttl_ms: u64,
    deadline: ClusterTime,
    is_renewed_in_memory: bool,
    keys: AttachedKeys,
    /// The user who owns the lease, or `None` if any user may use it.
    owner: Option<Arc<str>>,
}

/// Converts an owner name to its stored form. An empty name means that there is no owner.
pub(super) fn owner(name: &str) -> Option<Arc<str>> {
    (!name.is_empty()).then(|| name.into())
}

/// Returns the heap memory used by an owner name, in bytes.
pub(super) fn owner_bytes(owner: Option<&Arc<str>>) -> usize {
    owner.map_or(0, |owner| owner.len() + 2 * size_of::<usize>() + ALLOCATION_BYTES)
}

/// The table of all active leases.
pub(super) struct Leases {
    by_id: BTreeMap<u64, Granted>,
    /// Number of leases of each owner.
    owned: BTreeMap<Arc<str>, usize>,
    /// The next ID to try when a client does not request a specific lease ID.
    next_id: u64,
    hash: u128,
    memory_bytes: usize,
    /// Key sets that are no longer needed. See [`Leases::take_discarded`].
    discarded: Vec<AttachedKeys>,
}

impl Default for Leases {
    fn default() -> Self {
        Self {
            by_id: BTreeMap::new(),
            owned: BTreeMap::new(),
            next_id: 1,
            hash: 0,
            memory_bytes: 0,
            discarded: Vec::new(),
        }
    }
}

impl Leases {
    /// Loads the leases from a snapshot. Their keys are added later with [`Leases::attach`]. Fails if a lease ID is
    /// zero or duplicated.
    pub(super) fn load(next_id: u64, leases: &[internal::Lease]) -> Result<Self, &'static str> {
        let mut loaded = Self { next_id: next_id.max(1), ..Self::default() };
        leases.iter().try_for_each(|lease| loaded.add(lease))?;
        Ok(loaded)
    }

    /// Adds a lease from a snapshot or a backup. Fails if its ID is zero or already in use.
    pub(super) fn add(&mut self, lease: &internal::Lease) -> Result<(), &'static str> {
        if lease.lease_id == 0 || self.by_id.contains_key(&lease.lease_id) {
            return Err("missing or duplicate lease ID");
        }
        let granted = Granted {
            ttl_ms: lease.ttl_ms,
            deadline: ClusterTime::from_millis(lease.deadline_ms),
            is_renewed_in_memory: lease.renewed_in_memory,
            keys: AttachedKeys::default(),
            owner: owner(&lease.owner),
        };
        self.insert(lease.lease_id, granted);
        Ok(())
    }

    /// Grants a lease that expires one TTL after `now`, and returns its ID. If the requested ID is 0, the next free ID
    /// is used.
    pub(super) fn grant(&mut self, grant: &internal::GrantLease, now: ClusterTime) -> Result<u64, Rejection> {
        let internal::GrantLease { lease_id: id, ttl_ms, .. } = *grant;
        if self.by_id.contains_key(&id) {
            return Err(Rejection::LeaseExists);
        }
        if self.by_id.len() >= LEASES_MAX {
            return Err(Rejection::TooManyLeases);
        }
        let id = if id == 0 { self.choose() } else { id };
        let deadline = now.after(ttl_ms);
        let owner = owner(&grant.owner);
        self.insert(
            id,
            Granted { ttl_ms, deadline, is_renewed_in_memory: false, keys: AttachedKeys::default(), owner },
        );
        Ok(id)
    }

    /// Returns whether `owner` has a lease left in its share.
    pub(super) fn has_share(&self, owner: &str) -> bool {
        is_within_share(self.owned.get(owner).copied().unwrap_or(0), self.len(), LEASES_MAX)
    }

    /// Renews a lease for its full TTL, starting at `now`. Returns the TTL in milliseconds, or `None` if the lease does
    /// not exist.
    pub(super) fn renew(&mut self, id: u64, now: ClusterTime) -> Option<u64> {
        let granted = self.by_id.get_mut(&id)?;
        self.hash = self.hash.wrapping_sub(granted.hash(id));
        granted.deadline = granted.deadline.max(now.after(granted.ttl_ms));
        granted.is_renewed_in_memory = false;
        self.hash = self.hash.wrapping_add(granted.hash(id));
        Some(granted.ttl_ms)
    }

    /// Marks the deadline of every lease as possibly out of date, because the leader may renew leases without logging
    /// the renewals.
    pub(super) fn note_renewals_in_memory(&mut self) {
        self.by_id.values_mut().for_each(|granted| granted.is_renewed_in_memory = true);
    }

    fn choose(&mut self) -> u64 {
        loop {
            let id = self.next_id;
            self.next_id = self.next_id.checked_add(1).unwrap_or(1);
            if !self.by_id.contains_key(&id) {
                return id;
            }
        }
    }

    fn insert(&mut self, id: u64, granted: Granted) {
        self.hash = self.hash.wrapping_add(granted.hash(id));
        self.memory_bytes += LEASE_BYTES + owner_bytes(granted.owner.as_ref());
        if let Some(owner) = &granted.owner {
            *self.owned.entry(owner.clone()).or_default() += 1;
        }
        self.by_id.insert(id, granted);
    }

    /// Removes a lease and returns its keys, or `None` if the lease does not exist.
    pub(super) fn revoke(&mut self, id: u64) -> Option<AttachedKeys> {
        let granted = self.by_id.remove(&id)?;
        self.hash = self.hash.wrapping_sub(granted.hash(id));
        self.memory_bytes -= LEASE_BYTES + owner_bytes(granted.owner.as_ref()) + granted.keys.memory_bytes();
        if let Some(Entry::Occupied(mut owned)) = granted.owner.map(|owner| self.owned.entry(owner)) {
            *owned.get_mut() -= 1;
            if *owned.get() == 0 {
                owned.remove();
            }
        }
        Some(granted.keys)
    }

    /// Attaches `key` to a lease. Returns `false` if the lease does not exist.
    pub(super) fn attach(&mut self, id: u64, key: &Key) -> bool {
        let Some(granted) = self.by_id.get_mut(&id) else { return false };
        self.memory_bytes -= granted.keys.memory_bytes();
        granted.keys.insert(key);
        self.memory_bytes += granted.keys.memory_bytes();
        true
    }

    /// Detaches `key` from a lease. Does nothing if the lease no longer exists.
    pub(super) fn detach(&mut self, id: u64, key: &Key) {
        let Some(granted) = self.by_id.get_mut(&id) else { return };
        self.memory_bytes -= granted.keys.memory_bytes();
        granted.keys.remove(key);
        self.memory_bytes += granted.keys.memory_bytes();
    }

    /// Detaches all keys in `range` from their leases. This visits every lease.
    pub(super) fn detach_range(&mut self, range: &KeyRange) {
        for granted in self.by_id.values_mut() {
            self.memory_bytes -= granted.keys.memory_bytes();
            self.discarded.extend(granted.keys.remove_range(range));
            self.memory_bytes += granted.keys.memory_bytes();
        }
    }

    /// Keeps the key set of a revoked lease until [`Leases::take_discarded`] is called.
    pub(super) fn discard(&mut self, keys: AttachedKeys) {
        self.discarded.push(keys);
    }

    /// Returns the key sets that are no longer needed. Freeing them can be slow, so drop them after releasing the store
    /// lock.
    pub(super) fn take_discarded(&mut self) -> Vec<AttachedKeys> {
        mem::take(&mut self.discarded)
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(super) fn get(&self, id: u64) -> Option<Lease> {
        self.by_id.get(&id).map(|granted| granted.describe(id))
    }

    /// Returns the owner of a lease, or `None` if the lease has no owner or does not exist.
    pub(super) fn owner(&self, id: u64) -> Option<&Arc<str>> {
        self.by_id.get(&id)?.owner.as_ref()
    }

    /// Returns the keys attached to a lease, or `None` if the lease does not exist.
    pub(super) fn keys(&self, id: u64) -> Option<&AttachedKeys> {
        self.by_id.get(&id).map(|granted| &granted.keys)
    }

    /// Iterates over all leases in ascending ID order.
    pub(super) fn iter(&self) -> impl Iterator<Item = Lease> {
        self.by_id.iter().map(|(id, granted)| granted.describe(*id))
    }

    /// Exports all leases for a snapshot.
    pub(super) fn export(&self) -> Vec<internal::Lease> {
        let leases = self.by_id.iter().map(|(id, granted)| internal::Lease {
            lease_id: *id,
            ttl_ms: granted.ttl_ms,
            deadline_ms: granted.deadline.as_millis(),
            renewed_in_memory: granted.is_renewed_in_memory,
            owner: granted.owner.as_deref().unwrap_or_default().to_owned(),
        });
        leases.collect()
    }

    pub(super) fn next_id(&self) -> u64 {
        self.next_id
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn hash(&self) -> u128 {
        self.hash
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Recomputes [`Leases::hash`] and [`Leases::memory_bytes`] from scratch.
    #[cfg(test)]
    pub(super) fn recount(&self) -> (u128, usize) {
        let mut anew = Self::load(self.next_id, &self.export()).expect("exported leases should load");
        for (id, granted) in &self.by_id {
            for key in granted.keys.iter() {
                assert!(anew.attach(*id, key));
            }
        }
        assert_eq!(anew.owned, self.owned);
        (anew.hash, anew.memory_bytes)
    }
}

impl Granted {
    fn hash(&self, id: u64) -> u128 {
        let owner = self.owner.as_deref().map_or(0, |owner| hash::owner_of_lease(id, owner));
        hash::lease(id, self.ttl_ms, self.deadline.as_millis()).wrapping_add(owner)
    }

    fn describe(&self, id: u64) -> Lease {
        let Self { ttl_ms, deadline, is_renewed_in_memory, keys, .. } = self;
        Lease {
            id,
            ttl: Duration::from_millis(*ttl_ms),
            deadline: *deadline,
            is_renewed_in_memory: *is_renewed_in_memory,
            keys: keys.len(),
        }
    }
}
