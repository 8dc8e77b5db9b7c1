//! Leases. Keys attached to a lease are deleted together when the lease is not kept alive.
//!
//! The state machine tracks the keys and the deadline of each lease. The leader is responsible for revoking expired
//! leases (see `mokv_node::leases::lessor`).

pub(crate) mod attached_keys;
pub(crate) mod lease_table;
pub(crate) mod share;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use mokv_proto::internal;

use self::attached_keys::AttachedKeys;
use self::lease_table::{LeaseTable, Terms};
use self::share::is_within_share;
use crate::command::Rejection;
use crate::hash;
use crate::record::key::Key;
use crate::record::memory::{ALLOCATION_BYTES, map_entry_bytes};
use crate::scan::KeyRange;
use crate::time::cluster_time::ClusterTime;

/// Maximum number of leases in entries from below [`BASE_LEVEL`](crate::features::BASE_LEVEL).
/// Also the maximum number of leases in a snapshot's header.
pub const FEW_LEASES_MAX: usize = 100_000;

const LEASE_BYTES: usize =
    map_entry_bytes(size_of::<(u64, Terms)>()) + map_entry_bytes(size_of::<(ClusterTime, u64)>());

/// Extra memory in bytes for a lease that has at least one key.
const KEYS_BYTES: usize = map_entry_bytes(size_of::<(u64, AttachedKeys)>());

/// A shared empty key set, returned for leases without keys.
static NO_KEYS: LazyLock<AttachedKeys> = LazyLock::new(AttachedKeys::default);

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
    /// disks are full, or in stored data of feature level 0.
    pub is_renewed_in_memory: bool,
    /// Number of keys attached to the lease.
    pub keys: usize,
}

/// Converts an owner name to its stored form. An empty name means that there is no owner.
pub(crate) fn owner(name: &str) -> Option<Arc<str>> {
    (!name.is_empty()).then(|| name.into())
}

/// Returns the heap memory used by an owner name, in bytes.
pub(crate) fn owner_bytes(owner: Option<&Arc<str>>) -> usize {
    owner.map_or(0, |owner| owner.len() + 2 * size_of::<usize>() + ALLOCATION_BYTES)
}

/// The table of all active leases.
pub(crate) struct Leases {
    table: LeaseTable,
    /// The deadline and ID of each lease. Every node keeps this, so that a new leader does not have to sort the leases.
    by_deadline: BTreeSet<(ClusterTime, u64)>,
    /// The attached keys, by lease ID. Leases without keys have no entry.
    keys: BTreeMap<u64, AttachedKeys>,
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
            table: LeaseTable::default(),
            by_deadline: BTreeSet::new(),
            keys: BTreeMap::new(),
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
    pub(crate) fn load(next_id: u64, leases: &[internal::Lease]) -> Result<Self, &'static str> {
        let mut loaded = Self { next_id: next_id.max(1), ..Self::default() };
        leases.iter().try_for_each(|lease| loaded.add(lease))?;
        Ok(loaded)
    }

    /// Adds a lease from a snapshot or a backup. Fails if its ID is zero or already in use.
    pub(crate) fn add(&mut self, lease: &internal::Lease) -> Result<(), &'static str> {
        if lease.lease_id == 0 || self.contains(lease.lease_id) {
            return Err("missing or duplicate lease ID");
        }
        let terms = Terms {
            ttl_ms: lease.ttl_ms,
            deadline: ClusterTime::from_millis(lease.deadline_ms),
            is_renewed_in_memory: lease.renewed_in_memory,
            owner: owner(&lease.owner),
        };
        self.insert(lease.lease_id, terms);
        Ok(())
    }

    /// Grants a lease that expires one TTL after `now`, and returns its ID. If the requested ID is 0, the next free ID
    /// is used.
    pub(crate) fn grant(&mut self, grant: &internal::GrantLease, now: ClusterTime) -> Result<u64, Rejection> {
        let internal::GrantLease { lease_id: id, ttl_ms, .. } = *grant;
        if self.contains(id) {
            return Err(Rejection::LeaseExists);
        }
        let id = if id == 0 { self.choose() } else { id };
        let (deadline, owner) = (now.after(ttl_ms), owner(&grant.owner));
        self.insert(id, Terms { ttl_ms, deadline, is_renewed_in_memory: false, owner });
        Ok(id)
    }

    /// Fails if `grant` would exceed the limit of `max` leases. If `has_shares` is set, also fails if the lease's owner
    /// has used up their per-user share of that limit.
    pub(crate) fn check_room(
        &self,
        grant: &internal::GrantLease,
        max: usize,
        has_shares: bool,
    ) -> Result<(), Rejection> {
        if has_shares && !is_within_share(self.owned.get(&*grant.owner).copied().unwrap_or(0), self.len(), max) {
            return Err(Rejection::LeaseShareUsed);
        }
        if self.len() >= max && !self.contains(grant.lease_id) {
            return Err(Rejection::TooManyLeases);
        }
        Ok(())
    }

    /// Renews a lease for its full TTL, starting at `now`. Returns the TTL in milliseconds, or `None` if the lease does
    /// not exist.
    pub(crate) fn renew(&mut self, id: u64, now: ClusterTime) -> Option<u64> {
        let terms = self.table.get_mut(id)?;
        self.by_deadline.remove(&(terms.deadline, id));
        self.hash = self.hash.wrapping_add(terms.renew(id, now));
        self.by_deadline.insert((terms.deadline, id));
        Some(terms.ttl_ms)
    }

    /// Renews all leases. This is several times faster than renewing them one by one.
    pub(crate) fn renew_all(&mut self, now: ClusterTime) {
        self.change_all(|id, terms| terms.renew(id, now));
    }

    /// Moves the deadline of every lease `millis` into the future.
    pub(crate) fn postpone_all(&mut self, millis: u64) {
        self.change_all(|id, terms| {
            let before = terms.hash(id);
            terms.deadline = terms.deadline.after(millis);
            terms.hash(id).wrapping_sub(before)
        });
    }

    /// Applies `change` to every lease. It returns the resulting change in the store's hash.
    fn change_all(&mut self, change: impl Fn(u64, &mut Terms) -> u128) {
        let deadlines = self.table.iter_mut().map(|(id, terms)| {
            self.hash = self.hash.wrapping_add(change(*id, terms));
            (terms.deadline, *id)
        });
        self.by_deadline = deadlines.collect();
    }

    /// Marks the deadline of every lease as possibly out of date, because the leader may renew leases without logging
    /// the renewals.
    pub(crate) fn note_renewals_in_memory(&mut self) {
        self.table.iter_mut().for_each(|(_, terms)| terms.is_renewed_in_memory = true);
    }

    fn choose(&mut self) -> u64 {
        loop {
            let id = self.next_id;
            self.next_id = self.next_id.checked_add(1).unwrap_or(1);
            if !self.contains(id) {
                return id;
            }
        }
    }

    fn insert(&mut self, id: u64, terms: Terms) {
        assert!(id != 0 && !self.contains(id), "a lease has an ID of its own");
        self.hash = self.hash.wrapping_add(terms.hash(id));
        self.memory_bytes += LEASE_BYTES + owner_bytes(terms.owner.as_ref());
        if let Some(owner) = &terms.owner {
            *self.owned.entry(owner.clone()).or_default() += 1;
        }
        self.by_deadline.insert((terms.deadline, id));
        self.table.insert(id, terms);
    }

    /// Removes a lease and returns its keys, or `None` if the lease does not exist.
    pub(crate) fn revoke(&mut self, id: u64) -> Option<AttachedKeys> {
        let terms = self.table.remove(id)?;
        let keys = self.keys.remove(&id).unwrap_or_default();
        let was_listed = self.by_deadline.remove(&(terms.deadline, id));
        debug_assert!(was_listed, "every lease is listed under its deadline");
        self.hash = self.hash.wrapping_sub(terms.hash(id));
        self.memory_bytes -= LEASE_BYTES + owner_bytes(terms.owner.as_ref()) + keys_bytes(&keys);
        if let Some(Entry::Occupied(mut owned)) = terms.owner.map(|owner| self.owned.entry(owner)) {
            *owned.get_mut() -= 1;
            if *owned.get() == 0 {
                owned.remove();
            }
        }
        Some(keys)
    }

    /// Attaches `key` to a lease. Returns `false` if the lease does not exist.
    pub(crate) fn attach(&mut self, id: u64, key: &Key) -> bool {
        if !self.contains(id) {
            return false;
        }
        let keys = self.keys.entry(id).or_default();
        self.memory_bytes -= keys_bytes(keys);
        keys.insert(key);
        self.memory_bytes += keys_bytes(keys);
        true
    }

    /// Detaches `key` from a lease. Does nothing if the lease no longer exists.
    pub(crate) fn detach(&mut self, id: u64, key: &Key) {
        let Entry::Occupied(mut keys) = self.keys.entry(id) else { return };
        self.memory_bytes -= keys_bytes(keys.get());
        keys.get_mut().remove(key);
        self.memory_bytes += keys_bytes(keys.get());
        if keys.get().len() == 0 {
            keys.remove();
        }
    }

    /// Detaches all keys in `range` from their leases. This visits every lease that has keys.
    pub(crate) fn detach_range(&mut self, range: &KeyRange) {
        self.keys.retain(|_, keys| {
            self.memory_bytes -= keys_bytes(keys);
            self.discarded.extend(keys.remove_range(range));
            self.memory_bytes += keys_bytes(keys);
            keys.len() > 0
        });
    }

    /// Keeps the key set of a revoked lease until [`Leases::take_discarded`] is called.
    pub(crate) fn discard(&mut self, keys: AttachedKeys) {
        self.discarded.push(keys);
    }

    /// Returns the key sets that are no longer needed. Freeing them can be slow, so drop them after releasing the store
    /// lock.
    pub(crate) fn take_discarded(&mut self) -> Vec<AttachedKeys> {
        mem::take(&mut self.discarded)
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.table.get(id).is_some()
    }

    pub(crate) fn get(&self, id: u64) -> Option<Lease> {
        let Terms { ttl_ms, deadline, is_renewed_in_memory, .. } = *self.table.get(id)?;
        let keys = self.keys.get(&id).map_or(0, AttachedKeys::len);
        Some(Lease { id, ttl: Duration::from_millis(ttl_ms), deadline, is_renewed_in_memory, keys })
    }

    /// Returns the owner of a lease, or `None` if the lease has no owner or does not exist.
    pub(crate) fn owner(&self, id: u64) -> Option<&Arc<str>> {
        self.table.get(id)?.owner.as_ref()
    }

    /// Returns the keys attached to a lease, or `None` if the lease does not exist.
    pub(crate) fn keys(&self, id: u64) -> Option<&AttachedKeys> {
        self.keys.get(&id).or_else(|| self.contains(id).then(|| &*NO_KEYS))
    }

    /// Iterates over all leases in ascending ID order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Lease> {
        self.table.ids().filter_map(|id| self.get(id))
    }

    /// Iterates over the leases that have keys and an ID above `id`, in ascending ID order.
    pub(crate) fn with_keys_after(&self, id: u64) -> impl Iterator<Item = Lease> {
        self.keys.range((Bound::Excluded(id), Bound::Unbounded)).filter_map(|(id, _)| self.get(*id))
    }

    /// Iterates over the leases that sort after `position`, ordered by deadline and then by ID.
    pub(crate) fn by_deadline_after(&self, position: (ClusterTime, u64)) -> impl Iterator<Item = Lease> {
        self.by_deadline.range((Bound::Excluded(position), Bound::Unbounded)).filter_map(|(_, id)| self.get(*id))
    }

    pub(crate) fn table(&self) -> &LeaseTable {
        &self.table
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.next_id
    }

    pub(crate) fn len(&self) -> usize {
        self.table.count()
    }

    pub(crate) fn hash(&self) -> u128 {
        self.hash
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns a copy without the keys.
    #[cfg(test)]
    pub(crate) fn reload(&self) -> Self {
        Self::load(self.next_id, &self.table.export().collect::<Vec<_>>()).expect("exported leases should load")
    }

    /// Recomputes [`Leases::hash`] and [`Leases::memory_bytes`] from scratch.
    #[cfg(test)]
    pub(crate) fn recount(&self) -> (u128, usize) {
        let mut anew = self.reload();
        for (id, keys) in &self.keys {
            assert!(keys.len() > 0 && keys.iter().all(|key| anew.attach(*id, key)));
        }
        assert_eq!((&anew.owned, &anew.by_deadline, anew.len()), (&self.owned, &self.by_deadline, self.len()));
        (anew.hash, anew.memory_bytes)
    }
}

fn keys_bytes(keys: &AttachedKeys) -> usize {
    if keys.len() == 0 { 0 } else { KEYS_BYTES + keys.memory_bytes() }
}

impl Terms {
    fn hash(&self, id: u64) -> u128 {
        let owner = self.owner.as_deref().map_or(0, |owner| hash::owner_of_lease(id, owner));
        hash::lease(id, self.ttl_ms, self.deadline.as_millis()).wrapping_add(owner)
    }

    /// Renews the lease. Returns the resulting change in the store's hash, which the caller adds with `wrapping_add`.
    fn renew(&mut self, id: u64, now: ClusterTime) -> u128 {
        let before = self.hash(id);
        self.deadline = self.deadline.max(now.after(self.ttl_ms));
        self.is_renewed_in_memory = false;
        self.hash(id).wrapping_sub(before)
    }
}
