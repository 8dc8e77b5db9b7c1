//! Defines the permissions that each command requires.

use mokv_proto::internal::{Txn, txn_op};

use crate::KeyRange;
use crate::command::{Command, Op};

/// Name of the built-in role that has all permissions.
pub const ROOT: &str = "root";

/// The permissions that a request requires.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs {
    /// Key ranges that the caller must be allowed to read in full.
    pub read: Vec<KeyRange>,
    /// Key ranges that the caller must be allowed to write in full.
    pub write: Vec<KeyRange>,
    /// IDs of the leases whose keys the request reveals. The caller needs read permission on all of these keys.
    pub read_leases: Vec<u64>,
    /// IDs of the leases that the caller must own.
    pub leases: Vec<u64>,
    /// IDs of the leases that the request revokes. Revoking a lease deletes its keys, so the caller needs write
    /// permission on all of them.
    pub ended_leases: Vec<u64>,
    /// ID of the session that the caller must own. Without this check, a user could replay another user's request ID
    /// and receive the cached response.
    pub session: Option<u64>,
    /// The role that the caller must have, if any.
    pub role: Option<&'static str>,
    /// Set if the request takes a resource that all users share, which requires at least one role. The text completes
    /// the error message "user X may not ...".
    pub any_role: Option<&'static str>,
}

impl Needs {
    /// Requires only that the caller is authenticated.
    pub fn nothing() -> Self {
        Self::default()
    }

    /// Requires read permission on every key in `range`.
    pub fn read(range: KeyRange) -> Self {
        Self { read: vec![range], ..Self::default() }
    }

    /// Requires the caller to have `role`.
    pub fn role(role: &'static str) -> Self {
        Self { role: Some(role), ..Self::default() }
    }

    /// Requires the caller to own the given lease.
    pub fn lease(lease_id: u64) -> Self {
        Self { leases: vec![lease_id], ..Self::default() }
    }

    /// Returns the permissions required to run `txn`.
    pub fn of_txn(txn: &Txn) -> Self {
        let mut needs = Self::default();
        needs.txn(txn);
        needs
    }

    /// Returns the permissions required to run `command`. Every new command type must be added here.
    pub fn of_command(command: &Command) -> Self {
        let mut needs = Self { session: command.id.as_ref().map(|id| id.client_id), ..Self::default() };
        match &command.op {
            Some(Op::Set(set)) => needs.set(set),
            Some(Op::Delete(delete)) => {
                let reads = delete.return_previous || delete.condition.is_some();
                needs.change(&delete.key, reads);
            }
            Some(Op::DeleteRange(range)) => needs.delete_range(range),
            // An increment also needs read permission, because the response reveals the key's value.
            Some(Op::Increment(increment)) => needs.change(&increment.key, true),
            Some(Op::Txn(txn)) => needs.txn(txn),
            Some(Op::RevokeLease(revoke)) => {
                needs.leases.push(revoke.lease_id);
                needs.ended_leases.push(revoke.lease_id);
            }
            Some(Op::RenewLeases(renew)) => needs.leases.extend(&renew.lease_ids),
            // Compaction discards the history of every key, so it needs write permission on all keys.
            Some(Op::Compact(_)) => needs.write.push(KeyRange::all()),
            Some(Op::GrantLease(_)) => needs.any_role = Some("grant a lease"),
            Some(Op::OpenSession(_)) => needs.any_role = Some("open a session"),
            Some(Op::BeginRevisions(_)) => {}
            // Internal and administrative commands require the root role.
            Some(
                Op::SetAccess(_)
                | Op::PurgeVersions(_)
                | Op::ExpireKeys(_)
                | Op::ExpireLeases(_)
                | Op::RaiseLevel(_)
                | Op::RecordStart(_)
                | Op::Install(_),
            )
            | None => needs.role = Some(ROOT),
        }
        needs
    }

    fn set(&mut self, set: &mokv_proto::internal::Set) {
        self.change(&set.key, set.return_previous || set.condition.is_some());
        self.leases.extend((set.lease_id != 0).then_some(set.lease_id));
    }

    fn change(&mut self, key: &bytes::Bytes, reads: bool) {
        let range = KeyRange::key(key.clone());
        if reads {
            self.read.push(range.clone());
        }
        self.write.push(range);
    }

    fn delete_range(&mut self, delete: &mokv_proto::internal::DeleteRange) {
        let range = KeyRange::of_bounds(&delete.start, &delete.end);
        self.read.extend(delete.return_previous.then(|| range.clone()));
        self.write.push(range);
    }

    /// Adds the permissions for all comparisons and both branches of a transaction.
    ///
    /// Comparisons need read permission, because the branch taken reveals information about the compared keys.
    fn txn(&mut self, txn: &Txn) {
        self.read.extend(txn.compare.iter().map(|compare| match &compare.range_end {
            None => KeyRange::key(compare.key.clone()),
            Some(end) => KeyRange::of_bounds(&compare.key, end),
        }));
        for op in txn.then.iter().chain(&txn.otherwise) {
            match &op.op {
                Some(txn_op::Op::Set(set)) => self.set(set),
                Some(txn_op::Op::Delete(delete)) => self.change(&delete.key, delete.return_previous),
                Some(txn_op::Op::DeleteRange(range)) => self.delete_range(range),
                // Also require read permission, because the result reveals how many of the keys existed.
                Some(txn_op::Op::DeleteKeys(list)) => list.keys.iter().for_each(|key| self.change(key, true)),
                Some(txn_op::Op::Get(get)) => self.read.push(KeyRange::key(get.key.clone())),
                Some(txn_op::Op::Scan(scan)) => self.read.push(KeyRange::of_bounds(&scan.start, &scan.end)),
                Some(txn_op::Op::Txn(txn)) => self.txn(txn),
                None => self.role = Some(ROOT),
            }
        }
    }
}

/// Returns `true` if `op` is issued by clients, and `false` if the cluster issues it internally.
pub fn is_of_client(op: &Op) -> bool {
    match op {
        Op::Set(_)
        | Op::Delete(_)
        | Op::DeleteRange(_)
        | Op::Increment(_)
        | Op::Txn(_)
        | Op::GrantLease(_)
        | Op::RevokeLease(_)
        | Op::OpenSession(_)
        | Op::Compact(_)
        | Op::BeginRevisions(_)
        | Op::PurgeVersions(_)
        | Op::SetAccess(_) => true,
        // Clients trigger lease renewals, but the leader issues the command. The client's permissions were already
        // checked when its keep-alive request arrived, so the renewal counts as internal.
        Op::RenewLeases(_)
        | Op::ExpireKeys(_)
        | Op::ExpireLeases(_)
        | Op::RaiseLevel(_)
        | Op::RecordStart(_)
        | Op::Install(_) => false,
    }
}
