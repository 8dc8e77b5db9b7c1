//! Tracks lease deadlines on the leader for one term. All times are cluster time.
//!
//! While any member runs an older release, renewals are kept only in the leader's memory. A new leader cannot see those
//! renewals, so it extends every lease that may have had one.
//!
//! Invariants within a term:
//! - A lease is never marked for revocation before its deadline in the store, or within one TTL of an in-memory
//!   renewal. If an earlier leader may have renewed the lease in memory, the start of tracking counts as a renewal.
//! - A lease marked for revocation cannot be renewed, unless the revocation is known to have had no effect.

use std::collections::{BTreeMap, BTreeSet};

use crate::environment::mutants::mutant;
use crate::store::{ClusterTime, Lease};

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
    /// Initializes the lease deadlines for a new leader. `leases` must reflect all entries committed by earlier
    /// leaders.
    ///
    /// The previous leader may have renewed some leases without writing to the log. Those leases get a full TTL from
    /// `now`, so that they cannot expire early.
    pub fn begin(term: u64, now: ClusterTime, leases: impl IntoIterator<Item = Lease>) -> Self {
        let mut deadlines = Self { term, ..Self::default() };
        for lease in leases {
            let is_renewed = lease.is_renewed_in_memory || mutant!(NewLeaderRenewsAll);
            deadlines.keep(&lease, if is_renewed { now + lease.ttl } else { lease.deadline });
        }
        deadlines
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
            self.keep(lease, lease.deadline);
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
        self.leases.get(&lease.id).filter(|kept| kept.is_of(lease)).map_or(lease.deadline, |kept| kept.deadline)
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
        while let Some((deadline, id)) = self.deadlines.first().copied() {
            if deadline > now || self.doomed.len() >= limit {
                break;
            }
            match state(id) {
                None => self.forget(id),
                // The deadline in the store has changed, because the lease was renewed or its ID was reused. Track the
                // new deadline.
                Some(lease) if !self.leases.get(&id).is_some_and(|kept| kept.is_of(&lease)) => {
                    self.keep(&lease, lease.deadline);
                }
                Some(lease) => match self.stalled.map(|stalled| stalled + lease.ttl) {
                    Some(later) if later > now => self.keep(&lease, later),
                    _ => {
                        self.deadlines.pop_first();
                        self.doomed.insert(id);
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
