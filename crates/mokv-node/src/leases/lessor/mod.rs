//! Lease management on the leader: handles renewals and decides when to revoke leases.
//!
//! A keep-alive is normally written to the log, so every future leader sees it. An expiry has no
//! effect if a renewal of the lease reaches the log first.
//!
//! While disks are full, keep-alives are recorded only in memory
//! ([`core::LeaseDeadlines`]). The leader records the renewal, confirms its leadership with a quorum, checks that the
//! lease still exists, and then responds. No leader can expire the lease early:
//!
//! - The current leader recorded the new deadline before responding.
//! - All revocations by earlier leaders were applied before the current leader started tracking leases.
//! - Any later leader is elected after the quorum check started, and extends all such leases when it takes over.
//!
//! If a revocation has already been proposed, a keep-alive waits for its outcome. Deadlines are valid for one term
//! ([`LeaderStamp::term`]), so a revocation has no effect if it is logged in a different term.

pub mod core;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_proto::internal::access_rules::Restore;
use mokv_raft::ReadIndexError;
use mokv_store::{ClusterTime, Lease, Progress, Store};
use tokio::sync::watch;

use self::core::{LeaseDeadlines, Renewal};
use crate::leases::cluster_clock::{LeaderStamp, SharedClusterClock};
use crate::reads::index::ReadIndexBatcher;

/// Minimum growth in the number of tracked leases before revoked leases are cleaned up again.
const SWEEP_MIN: usize = 1024;

/// Manages leases while this node is the leader. Cheap to clone, and clones share the same state.
#[derive(Clone)]
pub struct Lessor {
    inner: Arc<Inner>,
}

struct Inner {
    clock: SharedClusterClock,
    store: Store,
    progress: watch::Receiver<Progress>,
    /// Confirms with a quorum that this node is still the leader.
    gate: ReadIndexBatcher,
    kept: Mutex<Kept>,
    /// Notified at each check for expired leases. One follows every revocation and every change of the leader.
    checked: watch::Sender<()>,
    keep_alives: AtomicU64,
}

#[derive(Default)]
struct Kept {
    /// The restore state at the time when the deadlines were computed.
    restore: Restore,
    lessor: LeaseDeadlines,
    sweep_at: usize,
}

/// The TTL and remaining lifetime of an active lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTime {
    /// The TTL that the lease was granted with.
    pub ttl: Duration,
    /// Approximate time until the lease expires.
    pub remaining: Duration,
}

/// A batch of expired leases that the leader has decided to revoke.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingRevocation {
    /// The term in which the leader decided to revoke the leases.
    pub term: u64,
    /// IDs of the leases to revoke.
    pub lease_ids: Vec<u64>,
}

/// Result of a check for expired leases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Due {
    /// The cluster time of the check.
    pub now: LeaderStamp,
    /// The expired leases to revoke, if any.
    pub doomed: Option<PendingRevocation>,
    /// The time at which the next lease expires.
    pub next: Option<ClusterTime>,
}

impl Lessor {
    /// Creates a lessor. `gate` is used to confirm this node's leadership with a quorum.
    pub fn new(clock: SharedClusterClock, store: Store, gate: ReadIndexBatcher) -> Self {
        let progress = store.progress();
        let (kept, checked, keep_alives) = Default::default();
        Self { inner: Arc::new(Inner { clock, store, progress, gate, kept, checked, keep_alives }) }
    }

    /// Renews a lease in memory, without writing to the log. Returns `None` if the lease does not exist.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadIndexError`] if leadership cannot be confirmed. The lease may still have been extended.
    pub async fn keep_alive(&self, id: u64) -> Result<Option<LeaseTime>, ReadIndexError> {
        let (mut asked, mut checked) = (false, self.inner.checked.subscribe());
        loop {
            let Some(lease) = self.inner.store.lease(id) else {
                // Catch up once before reporting the lease as missing, because a grant by the previous leader may not
                // be applied yet.
                if asked {
                    return Ok(None);
                }
                self.inner.confirm().await?;
                asked = true;
                continue;
            };
            let Some(renewal) = self.note(&lease) else {
                // This node is either not the leader or still applying entries from earlier terms. `confirm` fails in
                // the first case and waits in the second.
                self.inner.confirm().await?;
                if self.inner.clock.stamp().is_none() {
                    return Err(ReadIndexError::NotLeader);
                }
                continue;
            };
            if renewal == Renewal::PendingRevocation {
                drop(checked.changed().await);
                if self.inner.clock.stamp().is_none() {
                    return Err(ReadIndexError::NotLeader);
                }
                continue;
            }
            self.inner.confirm().await?;
            match self.inner.store.lease(id) {
                Some(now) if now.deadline == lease.deadline => {
                    return Ok(Some(LeaseTime { ttl: now.ttl, remaining: now.ttl }));
                }
                // The lease was revoked and its ID reused in the meantime. Retry to renew the new lease.
                Some(_) => {}
                None => return Ok(None),
            }
        }
    }

    /// Returns the TTL and remaining lifetime of a lease, or `None` if the lease does not exist.
    ///
    /// # Errors
    ///
    /// See [`ReadIndexError`].
    pub async fn lease_time(&self, id: u64) -> Result<Option<LeaseTime>, ReadIndexError> {
        self.inner.confirm().await?;
        let Some(lease) = self.inner.store.lease(id) else { return Ok(None) };
        let (kept, now) = self.begun().ok_or(ReadIndexError::NotLeader)?;
        let remaining = kept.lessor.deadline(&lease).saturating_duration_since(now.cluster_time);
        Ok(Some(LeaseTime { ttl: lease.ttl, remaining }))
    }

    /// Notifies the lessor that this leader has granted a lease.
    pub fn granted(&self, id: u64) {
        let Some((mut kept, _)) = self.begun() else { return };
        if let Some(lease) = self.inner.store.lease(id) {
            kept.lessor.note_grant(&lease);
        }
        if kept.lessor.len() >= kept.sweep_at {
            kept.lessor.retain(|id| self.inner.store.lease(id));
            kept.sweep_at = 2 * kept.lessor.len() + SWEEP_MIN;
        }
    }

    /// Marks up to `limit` expired leases for revocation, which blocks their renewal. Returns `None` if this node is
    /// not the leader or has not yet applied an entry from its own term.
    pub fn due(&self, limit: usize) -> Option<Due> {
        self.inner.checked.send_replace(());
        let (mut kept, now) = self.begun()?;
        let (due, next) = self.inner.store.due_leases(kept.lessor.adopted(), now.cluster_time, limit);
        due.iter().for_each(|lease| kept.lessor.adopt(lease));
        let lease_ids = kept.lessor.doom_due(now.cluster_time, limit, |id| self.inner.store.lease(id));
        let doomed = (!lease_ids.is_empty()).then_some(PendingRevocation { term: now.term, lease_ids });
        Some(Due { now, doomed, next: kept.lessor.next_due().into_iter().chain(next).min() })
    }

    /// Updates the tracked leases after a revocation that was or may have been applied. Deleted leases are dropped, and
    /// leases that were renewed in time get their new deadline.
    pub fn settle(&self, doomed: &PendingRevocation) {
        let mut kept = self.inner.kept();
        for id in &doomed.lease_ids {
            match self.inner.store.lease(*id) {
                None => kept.lessor.forget(*id),
                Some(lease) => kept.lessor.learn(&lease),
            }
        }
    }

    /// Makes leases renewable again after their revocation was rejected.
    pub fn spare(&self, doomed: &PendingRevocation) {
        let mut kept = self.inner.kept();
        if kept.lessor.term() == doomed.term {
            kept.lessor.spare(&doomed.lease_ids);
        }
    }

    /// Records that no lease can be renewed right now, so that each owner gets a full TTL to try again.
    pub fn note_stall(&self) {
        if let Some((mut kept, now)) = self.begun() {
            kept.lessor.note_stall(now.cluster_time);
        }
    }

    /// Increments the keep-alive counter.
    pub fn count_keep_alive(&self) {
        self.inner.keep_alives.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of keep-alives that this node has handled as the leader.
    pub fn keep_alives(&self) -> u64 {
        self.inner.keep_alives.load(Ordering::Relaxed)
    }

    /// Locks the lease deadlines and returns them with the current cluster time. The deadlines are reset on the first
    /// call in each term and after a restore. Returns `None` during a restore, or if [`SharedClusterClock::stamp`] has no timestamp.
    fn begun(&self) -> Option<(MutexGuard<'_, Kept>, LeaderStamp)> {
        let mut kept = self.inner.kept();
        // Read the clock while holding the lock, so that timestamps never decrease from one update to the next.
        let now = self.inner.clock.stamp()?;
        // Nothing expires while a backup is being installed or below the base level, because no client can renew anything.
        let restore = self.inner.store.restore();
        if restore == Restore::UnderWay || !self.inner.store.has_base_level() {
            return None;
        }
        if kept.lessor.term() != now.term || kept.restore != restore {
            kept.restore = restore;
            kept.lessor = LeaseDeadlines::begin(now.term, now.cluster_time);
            kept.sweep_at = SWEEP_MIN;
        }
        Some((kept, now))
    }

    fn note(&self, lease: &Lease) -> Option<Renewal> {
        let (mut kept, now) = self.begun()?;
        Some(kept.lessor.renew(lease, now.cluster_time))
    }
}

impl Inner {
    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.locked()
    }

    /// Confirms this node's leadership with a quorum, then waits until all previously acknowledged writes are applied.
    async fn confirm(&self) -> Result<(), ReadIndexError> {
        let index = self.gate.read_index().await?;
        let mut progress = self.progress.clone();
        let applied = progress.wait_for(|progress| progress.covers(index)).await;
        applied.map(drop).map_err(|_| ReadIndexError::NotLeader)
    }
}
