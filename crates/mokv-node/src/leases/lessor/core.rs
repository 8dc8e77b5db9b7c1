//! Tracks lease deadlines on the leader for one term. All times are cluster time.
//!
//! The store keeps all leases sorted by their logged deadline. The leader starts tracking ("adopts") a lease only when
//! that deadline passes, or when it renews the lease in memory. A failover is therefore fast even with a million
//! leases.
//!
//! While disks are full, renewals are kept only in the leader's memory. A new leader cannot see those
//! renewals, so it extends every lease that may have had one.
//!
//! Invariants within a term:
//! - A lease is never marked for revocation before its deadline in the store, or within one TTL of an in-memory
//!   renewal. If an earlier leader may have renewed the lease in memory, the start of tracking counts as a renewal.
//! - A lease marked for revocation cannot be renewed, unless the revocation is known to have had no effect.

use std::collections::{BTreeMap, BTreeSet};

use mokv_base::environment::mutants::mutant;
use mokv_store::{ClusterTime, Lease};

/// Batch size for revoking leases that have many keys.
const LARGE_LEASES_TOGETHER: usize = 64;

/// Outcome of a lease renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for its full TTL, provided that this node is still the leader.
    Renewed,
    /// The lease was not renewed because it is being revoked.
    PendingRevocation,
}

/// The lease deadlines tracked by the leader during one term.
#[derive(Debug, Default)]
pub struct LeaseDeadlines {
    term: u64,
    /// The time at which this leader took over.
    began: ClusterTime,
    /// How far the scan for expired leases has got: the deadline and ID of the last lease that it visited. All leases
    /// that sort before it are tracked too.
    adopted: (ClusterTime, u64),
    leases: BTreeMap<u64, Kept>,
    /// Deadlines and IDs of the leases that are not being revoked, earliest first.
    deadlines: BTreeSet<(ClusterTime, u64)>,
    doomed: BTreeSet<u64>,
    /// The last time at which full disks kept renewals from taking effect.
    stalled: Option<ClusterTime>,
}

#[derive(Debug, Clone, Copy)]
struct Kept {
    /// The lease's deadline as recorded in the store. If a lease ID is reused, this value distinguishes the new lease
    /// from the old one.
    granted: ClusterTime,
    deadline: ClusterTime,
}

impl Kept {
    fn is_of(&self, lease: &Lease) -> bool {
        self.granted == lease.deadline
    }
}

impl LeaseDeadlines {
    /// Starts a term. The store must have applied all entries of earlier leaders.
    pub fn begin(term: u64, now: ClusterTime) -> Self {
        Self { term, began: now, ..Self::default() }
    }

    /// Returns the deadline and ID of the last lease passed to `adopt`.
    pub fn adopted(&self) -> (ClusterTime, u64) {
        self.adopted
    }

    /// Starts tracking a lease whose deadline in the log has passed, so that the leader can decide whether it has
    /// expired. Call this in order of deadline and ID.
    pub fn adopt(&mut self, lease: &Lease) {
        self.adopted = (lease.deadline, lease.id);
        self.learn(lease);
    }

    /// Starts tracking a newly granted lease if the scan for expired leases has already passed its deadline. The scan
    /// never goes back, so it would miss the lease. This can happen if the grant took longer than the TTL.
    pub fn note_grant(&mut self, lease: &Lease) {
        if (lease.deadline, lease.id) <= self.adopted {
            self.learn(lease);
        }
    }

    /// Returns the deadline of a lease that this leader has not renewed in memory.
    ///
    /// If an earlier leader may have renewed the lease without logging it, the lease gets a full TTL from the start of
    /// this term. This prevents it from expiring early.
    fn first_deadline(&self, lease: &Lease) -> ClusterTime {
        let is_renewed = lease.is_renewed_in_memory || mutant!(NewLeaderRenewsAll);
        if is_renewed { lease.deadline.max(self.began + lease.ttl) } else { lease.deadline }
    }

    /// Returns the term that these deadlines belong to, or 0 if this node has not been the leader yet.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the number of tracked leases. A revoked lease may still be counted until its deadline.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns `true` if no leases are tracked.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Starts tracking `lease` if it is not already tracked.
    pub fn learn(&mut self, lease: &Lease) {
        if !self.leases.get(&lease.id).is_some_and(|kept| kept.is_of(lease)) {
            self.keep(lease, self.first_deadline(lease));
        }
    }

    /// Extends `lease` to a full TTL from `now`, unless it is being revoked.
    pub fn renew(&mut self, lease: &Lease, now: ClusterTime) -> Renewal {
        self.learn(lease);
        if self.doomed.contains(&lease.id) {
            return Renewal::PendingRevocation;
        }
        let deadline = self.leases.get(&lease.id).map_or(lease.deadline, |kept| kept.deadline);
        self.keep(lease, deadline.max(now + lease.ttl));
        Renewal::Renewed
    }

    /// Records that no lease could be renewed at `now`. No lease expires until one TTL after that.
    pub fn note_stall(&mut self, now: ClusterTime) {
        self.stalled = Some(now);
    }

    /// Returns the earliest time at which `lease` can expire.
    pub fn deadline(&self, lease: &Lease) -> ClusterTime {
        let kept = self.leases.get(&lease.id).filter(|kept| kept.is_of(lease));
        kept.map_or_else(|| self.first_deadline(lease), |kept| kept.deadline)
    }

    /// Returns the time at which the next lease expires, or zero if a revocation is pending.
    pub fn next_due(&self) -> Option<ClusterTime> {
        match self.doomed.is_empty() {
            true => self.deadlines.first().map(|(deadline, _)| *deadline),
            false => Some(ClusterTime::default()),
        }
    }

    /// Marks expired leases for revocation and returns the IDs of up to `limit` marked leases. `state` looks up a lease
    /// in the store.
    ///
    /// A marked lease cannot be renewed. Call [`LeaseDeadlines::forget`] once its revocation is applied, or
    /// [`LeaseDeadlines::spare`] if the revocation had no effect.
    pub fn doom_due(&mut self, now: ClusterTime, limit: usize, state: impl Fn(u64) -> Option<Lease>) -> Vec<u64> {
        let mut keys = 0;
        while let Some((deadline, id)) = self.deadlines.first().copied() {
            let has_many_keys = keys >= limit && self.doomed.len() >= LARGE_LEASES_TOGETHER;
            if deadline > now || self.doomed.len() >= limit || has_many_keys {
                break;
            }
            match state(id) {
                None => self.forget(id),
                // The deadline in the store has changed, because the lease was renewed or its ID was reused. Track the
                // new deadline.
                Some(lease) if !self.leases.get(&id).is_some_and(|kept| kept.is_of(&lease)) => self.learn(&lease),
                Some(lease) => match self.stalled.map(|stalled| stalled + lease.ttl) {
                    Some(later) if later > now => self.keep(&lease, later),
                    _ => {
                        self.deadlines.pop_first();
                        self.doomed.insert(id);
                        keys += lease.keys;
                    }
                },
            }
        }
        self.doomed.iter().take(limit).copied().collect()
    }

    /// Makes the given leases renewable again. Call this only if their revocation is known to have had no effect.
    pub fn spare(&mut self, ids: &[u64]) {
        for id in ids {
            if let Some(kept) = self.leases.get(id).filter(|_| self.doomed.remove(id)) {
                self.deadlines.insert((kept.deadline, *id));
            }
        }
    }

    /// Stops tracking the lease with the given ID.
    pub fn forget(&mut self, id: u64) {
        self.doomed.remove(&id);
        if let Some(kept) = self.leases.remove(&id) {
            self.deadlines.remove(&(kept.deadline, id));
        }
    }

    /// Stops tracking all leases that no longer exist in the store.
    pub fn retain(&mut self, state: impl Fn(u64) -> Option<Lease>) {
        let gone: Vec<u64> = self.leases.keys().copied().filter(|id| state(*id).is_none()).collect();
        gone.into_iter().for_each(|id| self.forget(id));
    }

    fn keep(&mut self, lease: &Lease, deadline: ClusterTime) {
        self.forget(lease.id);
        self.leases.insert(lease.id, Kept { granted: lease.deadline, deadline });
        self.deadlines.insert((deadline, lease.id));
    }
}
