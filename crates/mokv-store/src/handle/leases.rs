//! Reads leases and the deadlines of keys.

use bytes::Bytes;

use crate::access::KeySet;
use crate::leases::Lease;
use crate::leases::lease_table::LeaseTable;
use crate::scan::{ChunkLimit, KeyRange};
use crate::time::cluster_time::ClusterTime;
use crate::time::deadline::Deadline;
use crate::{Store, record};

impl Store {
    /// Returns the earliest relative and the earliest absolute deadline of any key. Lease deadlines are not included.
    pub fn next_deadlines(&self) -> [Option<Deadline>; 2] {
        self.shared.read().pairs.next_deadlines()
    }

    /// Returns whether any key has an absolute deadline.
    pub fn has_absolute_deadlines(&self) -> bool {
        matches!(self.next_deadlines(), [_, Some(_)])
    }

    /// Returns the number of keys that this process has deleted because their TTL or lease ended.
    pub fn expired_keys(&self) -> u64 {
        self.shared.read().expired_keys
    }

    /// Looks up a lease by ID.
    pub fn lease(&self, id: u64) -> Option<Lease> {
        self.shared.read().pairs.leases.get(id)
    }

    /// Returns the next chunk of a lease's keys, starting at `from`, or `None` if the lease does not exist. An empty
    /// chunk means that no keys are left.
    pub fn lease_keys(&self, id: u64, from: Bytes) -> Option<Vec<Bytes>> {
        let (state, limit, mut bytes) = (self.shared.read(), ChunkLimit::default(), 0);
        let keys = state.pairs.leases.keys(id)?.range(&KeyRange::all().starting_at(from)).take(limit.entries_max);
        let keys = keys.map(record::key::Key::as_slice).take_while(|key| {
            let has_room = limit.has_room(bytes, key.len());
            bytes += key.len();
            has_room
        });
        Some(keys.map(Bytes::copy_from_slice).collect())
    }

    /// Returns whether `set` contains every key of a lease. This takes one lookup per range of the set, however many
    /// keys the lease has.
    pub fn has_lease_within(&self, id: u64, set: &KeySet) -> bool {
        let state = self.shared.read();
        let Some(keys) = state.pairs.leases.keys(id) else { return true };
        set.gaps().all(|gap| keys.range(&gap).next().is_none())
    }

    /// Returns a cheap point-in-time copy of the lease table.
    pub fn lease_table(&self) -> LeaseTable {
        self.shared.read().pairs.leases.table().clone()
    }

    /// Returns the next chunk of the leases that have keys and an ID above `id`.
    pub fn leases_with_keys(&self, id: u64) -> Vec<Lease> {
        self.shared.read().pairs.leases.with_keys_after(id).take(ChunkLimit::default().entries_max).collect()
    }

    /// Returns up to `limit` expired leases that sort after `position`, ordered by deadline and then by ID. Also
    /// returns the deadline of the next lease.
    pub fn due_leases(
        &self,
        position: (ClusterTime, u64),
        now: ClusterTime,
        limit: usize,
    ) -> (Vec<Lease>, Option<ClusterTime>) {
        let state = self.shared.read();
        let mut leases = state.pairs.leases.by_deadline_after(position).peekable();
        let due = std::iter::from_fn(|| leases.next_if(|lease| lease.deadline <= now)).take(limit).collect();
        (due, leases.next().map(|lease| lease.deadline))
    }

    /// Returns all leases in ascending ID order. Meant for tests, because it holds the store's lock for a long time.
    pub fn leases(&self) -> Vec<Lease> {
        self.shared.read().pairs.leases.iter().collect()
    }
}
