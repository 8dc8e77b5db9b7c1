//! Applies write commands to the key-value data. Each command creates at most one revision.
//!
//! Every input has a defined outcome that depends only on the state and the cluster time. Commands are validated before
//! any change is made, so a rejected command has no effect.

pub(crate) mod known;
pub(crate) mod named_keys;
pub(crate) mod old_values;
pub(crate) mod txn;

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::{
    self, Condition, DeleteOutcome, DeleteRangeOutcome, ExpireOutcome, GrantLeaseOutcome, IncrementOutcome,
    RenewLeases, RenewLeasesOutcome, RevokeLeaseOutcome, SetOutcome, condition,
};

use self::txn::ResultBudget;
use crate::command::Rejection;
use crate::pairs::Pairs;
use crate::record::Stored;
use crate::record::meta::Ends;
use crate::scan::KeyRange;
use crate::time::cluster_time::ClusterTime;
use crate::time::deadline::{Deadline, Now};

/// Maximum number of keys that one expiry command deletes per kind of deadline (relative or absolute).
///
/// Deleting this many keys holds the lock for about 1 ms. The limit must be the same on all nodes.
pub const EXPIRED_MAX: usize = 1000;

impl Pairs {
    pub(crate) fn set(&mut self, set: &internal::Set, now: ClusterTime) -> Result<SetOutcome, Rejection> {
        if set.lease_id != 0 && !self.leases.contains(set.lease_id) {
            return Err(Rejection::LeaseNotFound);
        }
        let outcome = self.set_uncommitted(set, now, &mut ResultBudget::of_one());
        let revision = self.commit();
        Ok(SetOutcome { revision, ..outcome })
    }

    /// Applies a set without committing it. The caller must commit and fill in the outcome's revision.
    pub(crate) fn set_uncommitted(
        &mut self,
        set: &internal::Set,
        now: ClusterTime,
        budget: &mut ResultBudget,
    ) -> SetOutcome {
        let key = &set.key[..];
        // Look up the current record only if an option needs it. Most sets can skip the lookup.
        let cares = set.condition.is_some() || set.return_previous || set.keep_ttl || set.keep_value;
        let current = if cares { self.get(key).cloned() } else { None };
        let previous = current.as_ref().filter(|_| set.return_previous).map(|current| budget.pair(current, true));
        if !holds(set.condition.as_ref(), current.as_ref()) || (set.keep_value && current.is_none()) {
            let meta = current.as_ref().map(|current| current.meta()).unwrap_or_default();
            let (create_revision, version, mod_revision) = (meta.create_revision, meta.version, meta.mod_revision);
            return SetOutcome { revision: 0, create_revision, version, unmet: true, mod_revision, previous };
        }
        let ends = match &current {
            Some(current) if set.keep_ttl => current.ends(),
            _ if set.deadline_ms > 0 => Ends { lease_id: set.lease_id, deadline_ms: set.deadline_ms },
            _ => Ends { lease_id: set.lease_id, deadline_ms: deadline_ms(set.ttl_ms, now) },
        };
        let meta = match &current {
            Some(current) if set.keep_value => self.put(key, current.value(), ends),
            _ => self.put(key, &set.value, ends),
        };
        let (create_revision, version, mod_revision) = (meta.create_revision, meta.version, meta.mod_revision);
        SetOutcome { revision: 0, create_revision, version, unmet: false, mod_revision, previous }
    }

    pub(crate) fn delete(&mut self, delete: &internal::Delete) -> DeleteOutcome {
        let outcome = self.delete_uncommitted(delete, &mut ResultBudget::of_one());
        let revision = self.commit();
        DeleteOutcome { revision, ..outcome }
    }

    pub(crate) fn delete_uncommitted(&mut self, delete: &internal::Delete, budget: &mut ResultBudget) -> DeleteOutcome {
        let key = &delete.key[..];
        if delete.condition.is_none() && !delete.return_previous {
            return DeleteOutcome { existed: self.remove(key), ..DeleteOutcome::default() };
        }
        let current = self.get(key).cloned();
        let previous = current.as_ref().filter(|_| delete.return_previous).map(|current| budget.pair(current, true));
        let existed = current.is_some();
        if !holds(delete.condition.as_ref(), current.as_ref()) {
            let mod_revision = current.as_ref().map_or(0, Stored::mod_revision);
            return DeleteOutcome { existed, revision: 0, unmet: true, mod_revision, previous };
        }
        self.remove(key);
        DeleteOutcome { existed, revision: 0, unmet: false, mod_revision: 0, previous }
    }

    pub(crate) fn delete_range(&mut self, range: &internal::DeleteRange) -> DeleteRangeOutcome {
        let outcome = self.delete_range_uncommitted(range);
        DeleteRangeOutcome { revision: self.commit(), ..outcome }
    }

    /// Deletes a key range without committing. The caller must commit and fill in the outcome's revision.
    pub(crate) fn delete_range_uncommitted(&mut self, range: &internal::DeleteRange) -> DeleteRangeOutcome {
        let keys = KeyRange::of_bounds(&range.start, &range.end);
        let previous = self.range(&keys).take_while(|_| range.return_previous);
        let previous = previous.map(|stored| stored.export(true)).collect();
        DeleteRangeOutcome { deleted: self.remove_range(&keys) as u64, revision: 0, previous }
    }

    pub(crate) fn increment(
        &mut self,
        increment: &internal::Increment,
        now: ClusterTime,
    ) -> Result<IncrementOutcome, Rejection> {
        let value = self.incremented(increment)?;
        let ends = match self.get(&increment.key) {
            Some(current) => current.ends(),
            None => Ends { lease_id: 0, deadline_ms: deadline_ms(increment.ttl_ms, now) },
        };
        let meta = self.put(&increment.key, value.to_string().as_bytes(), ends);
        let revision = self.commit();
        Ok(IncrementOutcome { value, revision, create_revision: meta.create_revision, version: meta.version })
    }

    /// Returns the value that an increment would store.
    pub(crate) fn incremented(&self, increment: &internal::Increment) -> Result<i64, Rejection> {
        let before: i64 = match self.get(&increment.key) {
            None => 0,
            Some(current) => {
                let text = std::str::from_utf8(current.value()).map_err(|_| Rejection::NotANumber)?;
                text.parse().map_err(|_| Rejection::NotANumber)?
            }
        };
        before.checked_add(increment.delta).ok_or(Rejection::NotANumber)
    }

    pub(crate) fn grant_lease(
        &mut self,
        grant: &internal::GrantLease,
        now: ClusterTime,
    ) -> Result<GrantLeaseOutcome, Rejection> {
        let lease_id = self.leases.grant(grant, now)?;
        Ok(GrantLeaseOutcome { lease_id, revision: self.commit() })
    }

    pub(crate) fn revoke_lease(&mut self, lease_id: u64) -> Result<RevokeLeaseOutcome, Rejection> {
        if !self.leases.contains(lease_id) {
            return Err(Rejection::LeaseNotFound);
        }
        let deleted = self.revoke_uncommitted(lease_id);
        Ok(RevokeLeaseOutcome { revision: self.commit(), deleted })
    }

    fn revoke_uncommitted(&mut self, lease_id: u64) -> u64 {
        let keys = self.leases.revoke(lease_id).unwrap_or_default();
        self.remove_attached(&keys);
        let deleted = keys.len() as u64;
        self.leases.discard(keys);
        deleted
    }

    pub(crate) fn renew_leases(&mut self, renewal: &RenewLeases, now: ClusterTime) -> RenewLeasesOutcome {
        if renewal.in_memory {
            self.leases.note_renewals_in_memory();
        }
        let ttl_ms = renewal.lease_ids.iter().map(|id| self.leases.renew(*id, now).unwrap_or_default());
        RenewLeasesOutcome { ttl_ms: ttl_ms.collect() }
    }

    /// Revokes the expired leases among `lease_ids` in a single revision.
    ///
    /// A lease whose deadline has not passed is skipped. It was renewed or granted again after the leader decided to
    /// expire it.
    pub(crate) fn expire_leases(&mut self, lease_ids: &[u64], now: ClusterTime) -> ExpireOutcome {
        let mut deleted = 0;
        for id in lease_ids {
            if self.leases.get(*id).is_some_and(|lease| lease.deadline <= now) {
                deleted += self.revoke_uncommitted(*id);
            }
        }
        ExpireOutcome { revision: self.commit(), deleted }
    }

    /// Deletes expired keys in a single revision, earliest deadline first.
    ///
    /// Relative and absolute deadlines each get up to `EXPIRED_MAX` deletions, so that a backlog of one kind does not
    /// delay the other.
    pub(crate) fn expire_keys(&mut self, now: Now) -> ExpireOutcome {
        let mut deleted = 0;
        for kind in 0..self.next_deadlines().len() {
            for _ in 0..EXPIRED_MAX {
                let Some(key) = self.next_deadlines()[kind].and_then(|deadline| self.due(deadline, now)) else { break };
                self.remove(key.as_slice());
                deleted += 1;
            }
        }
        ExpireOutcome { revision: self.commit(), deleted }
    }

    /// Deletes the expired keys among `keys`, in a single revision.
    pub(crate) fn expire_named(&mut self, keys: &[Bytes], now: Now) -> ExpireOutcome {
        let mut deleted = 0;
        for key in keys {
            let deadline = self.get(key).and_then(|record| Deadline::from_wire(record.ends().deadline_ms));
            if deadline.is_some_and(|deadline| deadline.has_passed(now) || mutant!(RenewedKeyExpired)) {
                deleted += u64::from(self.remove(key));
            }
        }
        ExpireOutcome { revision: if deleted > 0 { self.commit() } else { self.revision() }, deleted }
    }

    /// Returns whether any key has expired at `now`.
    pub(crate) fn has_expired(&self, now: Now) -> bool {
        self.next_deadlines().iter().flatten().any(|deadline| deadline.has_passed(now))
    }
}

fn deadline_ms(ttl_ms: u64, now: ClusterTime) -> u64 {
    ClusterTime::to_wire((ttl_ms > 0).then(|| now.after(ttl_ms)))
}

/// Returns `true` if the write has no condition, or if the key's current record satisfies the condition.
pub(crate) fn holds(condition: Option<&Condition>, current: Option<&Stored>) -> bool {
    if mutant!(ConditionIgnored) {
        return true;
    }
    match condition.and_then(|condition| condition.is.as_ref()) {
        None => true,
        Some(condition::Is::Absent(absent)) => current.is_none() == *absent,
        Some(condition::Is::Present(present)) => current.is_some() == *present,
        Some(condition::Is::ModRevision(revision)) => current.map_or(0, Stored::mod_revision) == *revision,
    }
}
