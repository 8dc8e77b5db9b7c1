//! Optimistic transactions. An [`Attempt`] runs commands over a snapshot of the store, and collects their reads and writes.
//!
//! Each command sees the writes of those before it. The transaction succeeds only if no key that was read has changed,
//! so the commands behave as if they all ran at the moment of the commit.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use mokv_base::types::error::RequestError;
use mokv_base::types::units::millis;
use mokv_node::leases::leader_time::TimeEstimate;
use mokv_node::{Fresh, Gate, Pinned, TooLong};
use mokv_proto::internal::{self, Compare, ScriptTime, Txn, TxnOp, compare, txn_op};
use mokv_store::access::Needs;
use mokv_store::command::{self, Command, Op};
use mokv_store::{ClusterTime, Deadline, KeyRange, Lease, Record};

use super::reply::{Answer, Failure};

/// Maximum number of keys that one command, transaction or script may use.
pub(super) const STEP_KEYS_MAX: usize = 10_000;

/// Maximum number of bytes that one command, transaction or script may read and write.
const STEP_BYTES_MAX: usize = 64 << 20;

/// Fixed overhead in bytes that each read or write adds to the size of its key and value.
const ACCESS_BYTES: usize = 128;

/// Limits on the keys and bytes of one transaction. Once either is reached, further commands go into the next one.
const FULL_KEYS: usize = 1000;
const FULL_BYTES: usize = 1 << 20;

/// The remaining lifetime of a key.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ttl {
    /// The remaining time in milliseconds. A stored key always has at least 1 ms left, because even an expired key
    /// exists until the leader deletes it.
    pub(super) millis: u64,
    /// The time at which the key expires. If it is `None`, the key expires `millis` after the commit.
    pub(super) deadline: Option<Deadline>,
}

impl Ttl {
    /// Returns whether this new TTL equals `reported_ms`, a TTL that the script read earlier. It also counts as equal
    /// if the script has rounded it to seconds, unless the result is 0. A TTL of 0 must delete the key.
    fn repeats(self, reported_ms: u64) -> bool {
        let given_ms = self.deadline.and_then(Deadline::unix_ms).unwrap_or(self.millis);
        let is_rounded = given_ms.is_multiple_of(1000) && self.millis.abs_diff(reported_ms) < 1000;
        self.millis == reported_ms || (is_rounded && self.millis > 0)
    }
}

/// A key's value and lifetime.
#[derive(Debug, Clone, Default)]
pub(super) struct Value {
    pub(super) bytes: Bytes,
    pub(super) ttl: Option<Ttl>,
    lease_id: u64,
    /// `true` if the value is unchanged, so that the transaction does not need to send it.
    has_stored_bytes: bool,
    /// `true` if the TTL is unchanged. The transaction then keeps the key's current expiry time.
    has_stored_ttl: bool,
    /// Whether the stored key's expiry time may have passed. If it has, the commit deletes the key instead of applying
    /// the transaction.
    is_overdue: bool,
}

impl Value {
    pub(super) fn new(bytes: Bytes) -> Self {
        Self { bytes, ..Self::default() }
    }

    pub(super) fn with_bytes(self, bytes: Bytes) -> Self {
        Self { bytes, has_stored_bytes: false, ..self }
    }

    pub(super) fn with_ttl(self, ttl: Option<Ttl>) -> Self {
        Self { ttl, lease_id: 0, has_stored_ttl: false, ..self }
    }

    /// Prepares this value and its TTL to be stored under another key.
    pub(super) fn copied(self) -> Self {
        Self { has_stored_bytes: false, has_stored_ttl: false, ..self }
    }

    /// Returns whether the value has an absolute expiry time that is not committed yet.
    fn has_new_end(&self) -> bool {
        !self.has_stored_ttl && matches!(self.ttl, Some(Ttl { deadline: Some(Deadline::Absolute(_)), .. }))
    }

    fn sent_bytes(&self) -> usize {
        if self.has_stored_bytes { 0 } else { self.bytes.len() }
    }
}

/// Keys that are deleted without being read.
#[derive(Debug, Clone)]
pub(super) enum Bulk {
    Ranges(Vec<KeyRange>),
    /// A list of keys to delete. The client is told how many of them actually existed.
    Keys(Vec<Bytes>),
}

impl Bulk {
    fn into_ops(self) -> Vec<TxnOp> {
        let of_range =
            |(start, end)| txn_op::Op::DeleteRange(internal::DeleteRange { start, end, return_previous: false });
        let ops = match self {
            Self::Ranges(ranges) => ranges.iter().map(KeyRange::to_bounds).map(of_range).collect(),
            Self::Keys(keys) => vec![txn_op::Op::DeleteKeys(internal::DeleteKeys { keys })],
        };
        ops.into_iter().map(|op| TxnOp { op: Some(op) }).collect()
    }
}

/// What `WATCH` saw of a key.
#[derive(Debug, Clone, Copy)]
pub(super) struct Seen {
    mod_revision: u64,
    /// The store's revision at that time.
    revision: u64,
}

#[derive(Debug, Clone)]
struct Slot {
    /// The key's `mod_revision` in the snapshot, or `None` if the key was overwritten without being read.
    read_revision: Option<u64>,
    value: Option<Value>,
    is_written: bool,
}

/// The size of an attempt.
#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    keys: usize,
    /// The bytes of all reads and writes.
    used_bytes: usize,
    /// The bytes of the keys and values in the transaction.
    sent_bytes: usize,
}

#[derive(Debug)]
pub(super) struct Attempt {
    view: Pinned,
    /// The current time, read once on first use, so that all commands in the transaction see the same time.
    time: OnceCell<TimeEstimate>,
    /// The reply to `TIME`, set when the transaction first calls it.
    script_time: Option<ScriptTime>,
    /// Whether the current `Step` has called `TIME`.
    step_has_time: bool,
    /// Whether this transaction gave a key an absolute expiry time and then read the key. That read needs the leader's
    /// clock, to tell whether the key has already expired.
    has_read_new_end: bool,
    slots: BTreeMap<Bytes, Slot>,
    /// Whether `slots` gets the keys that are read. A commit, `WATCH` and the limit on keys need them.
    pub(super) records_reads: bool,
    bulk: Option<Bulk>,
    totals: Totals,
    /// The state before the current command, which is needed to roll it back.
    before: Totals,
    /// Undo log of the current command. Each entry holds a key, its previous slot, and whether the access was a write.
    undo: Vec<(Bytes, Option<Slot>, bool)>,
    /// The keys that the current `Step` has read and whose expiry time may have passed.
    overdue: Vec<Bytes>,
    /// Maps each TTL that the current script has read, in milliseconds, to the key's expiry time. The pair holds that
    /// time on the cluster's clock, and the deadline as it is stored with the key.
    reported_ttls: BTreeMap<u64, (ClusterTime, Option<Deadline>)>,
    /// The leased keys whose TTL the current script has read, with their values at that point.
    reported_leases: BTreeMap<Bytes, Value>,
}

impl Attempt {
    pub(super) fn new(gate: &Gate, fresh: Fresh) -> Self {
        Self {
            view: gate.pin(fresh),
            time: OnceCell::new(),
            script_time: None,
            step_has_time: false,
            has_read_new_end: false,
            slots: BTreeMap::new(),
            records_reads: true,
            bulk: None,
            totals: Totals::default(),
            before: Totals::default(),
            undo: Vec::new(),
            overdue: Vec::new(),
            reported_ttls: BTreeMap::new(),
            reported_leases: BTreeMap::new(),
        }
    }

    pub(super) fn gate(&self) -> &Gate {
        self.view.gate()
    }

    pub(super) fn time(&self) -> TimeEstimate {
        *self.time.get_or_init(|| self.gate().node().time())
    }

    /// Returns the answer to `TIME`. The commit records it, so that no later script sees an earlier time.
    pub(super) fn report_time(&mut self) -> Duration {
        let time = self.script_time.unwrap_or_else(|| self.gate().node().script_time(self.time()));
        (self.script_time, self.step_has_time) = (Some(time), true);
        Duration::from_micros(time.unix_us)
    }

    /// Returns whether a reply depends on this node's own clock, because the leader's time is not known.
    pub(super) fn has_doubtful_time(&self) -> bool {
        (self.script_time.is_some() || self.has_read_new_end) && !self.time().is_from_leader
    }

    /// Records that the current command has read the TTL of `key`.
    pub(super) fn report_ttl(&mut self, key: Bytes, value: Value) {
        let Some(ttl) = value.ttl else { return };
        if value.lease_id != 0 {
            self.reported_leases.insert(key, value);
        }
        let time = self.time();
        let left = ttl.deadline.map_or(Duration::from_millis(ttl.millis), |deadline| deadline.remaining(time.now()));
        let end = match ttl.deadline {
            Some(Deadline::Relative(end)) => end,
            _ => time.cluster_time + left,
        };
        if time.is_from_leader {
            self.reported_ttls.insert(ttl.millis, (end, ttl.deadline));
        }
    }

    /// Forgets the TTLs that the current script has read. Otherwise, a similar TTL that the next script sets would be
    /// mistaken for a copy of one of them.
    pub(super) fn forget_reported_ttls(&mut self) {
        self.reported_ttls.clear();
        self.reported_leases.clear();
    }

    /// Keeps `key` attached to its lease if the current script has read the key's TTL and sets the same TTL again.
    /// Setting any other TTL detaches the key.
    pub(super) fn keeping_lease(&self, key: &Bytes, value: Value) -> Value {
        let is_written_back =
            |leased: &Value| value.ttl.zip(leased.ttl).is_some_and(|(new, old)| new.repeats(old.millis));
        match self.reported_leases.get(key) {
            Some(leased) if is_written_back(leased) && value.lease_id == 0 => {
                Value { ttl: leased.ttl, lease_id: leased.lease_id, has_stored_ttl: leased.has_stored_ttl, ..value }
            }
            _ => value,
        }
    }

    /// Creates the `Ttl` for a command that sets a TTL of `ttl_ms`. The TTL usually starts at the commit.
    ///
    /// If the current script has read a TTL of at least `ttl_ms`, the new TTL starts at that read instead. Otherwise, a
    /// script that reads a TTL and sets it again would extend the key's life by the commit's latency each time.
    ///
    /// If the script read the TTL from an absolute expiry time, the expiry time stays absolute. This holds even if the
    /// script has rounded the TTL to seconds.
    pub(super) fn ttl_of(&self, ttl_ms: u64) -> Ttl {
        let rounded_up = || {
            let (reported_ms, (_, deadline)) = self.reported_ttls.range(..ttl_ms).next_back()?;
            let end_ms = deadline.and_then(Deadline::unix_ms)?;
            let is_rounded = Ttl { millis: ttl_ms, deadline: None }.repeats(*reported_ms);
            is_rounded.then(|| Deadline::Absolute(end_ms + (ttl_ms - reported_ms)))
        };
        let shortened = self.reported_ttls.range(ttl_ms..).next().map(|(reported_ms, (end, deadline))| {
            match (reported_ms - ttl_ms, deadline) {
                (cut_ms @ ..1000, Some(Deadline::Absolute(end_ms))) => {
                    Deadline::Absolute(end_ms.saturating_sub(cut_ms))
                }
                (cut_ms, _) => ClusterTime::from_millis(end.as_millis().saturating_sub(cut_ms)).into(),
            }
        });
        let deadline = rounded_up().or(shortened);
        Ttl { millis: ttl_ms, deadline }
    }

    /// Returns the TTL of a key that expires at the Unix time `unix_ms`. The TTL is 0 if that time has certainly
    /// passed.
    pub(super) fn ttl_until(&self, unix_ms: u64) -> Ttl {
        let (deadline, time) = (Deadline::Absolute(unix_ms), self.time());
        let remaining_ms = millis(deadline.remaining(time.now()));
        // If the leader's time is not known, return at least 1 ms. A TTL of 0 deletes the key, and this node's own
        // clock may be wrong.
        let least_ms = u64::from(!time.is_from_leader && unix_ms > 0);
        Ttl { millis: remaining_ms.max(least_ms), deadline: Some(deadline) }
    }

    pub(super) fn get(&mut self, key: &Bytes) -> Answer<Option<Value>> {
        let value = match self.slots.get(key) {
            Some(slot) => self.view.require_read(key).map(|()| slot.value.clone())?,
            None => {
                let record = self.view.get(key)?;
                let read_revision = Some(record.as_ref().map_or(0, |record| record.mod_revision));
                let value = record.map(|record| self.value_of(record));
                if self.records_reads {
                    self.replace(key, Slot { read_revision, value: value.clone(), is_written: false });
                }
                value
            }
        };
        if value.as_ref().is_some_and(|value| value.is_overdue) {
            self.overdue.push(key.clone());
        }
        self.has_read_new_end |= value.as_ref().is_some_and(Value::has_new_end);
        self.count(key.len() + value.as_ref().map_or(0, |value| value.bytes.len()))?;
        Ok(value)
    }

    fn value_of(&self, record: Record) -> Value {
        let Record { value, lease_id, deadline, .. } = record;
        let of_lease = || self.gate().lease(Fresh::LOCAL, lease_id).map(|lease| self.lease_remaining(lease));
        let left =
            if lease_id == 0 { deadline.map(|deadline| deadline.remaining(self.time().now())) } else { of_lease() };
        let ttl = left.map(|left| Ttl { millis: millis(left).max(1), deadline });
        let is_overdue = deadline.is_some_and(|deadline| self.time().may_have_passed(deadline));
        Value { bytes: value, ttl, lease_id, has_stored_bytes: true, has_stored_ttl: true, is_overdue }
    }

    /// Returns the time until `lease` expires. A leader may renew a lease without logging the new deadline. If that may
    /// have happened, returns the lease's full TTL.
    fn lease_remaining(&self, lease: Lease) -> Duration {
        if lease.is_renewed_in_memory {
            return lease.ttl;
        }
        lease.deadline.saturating_duration_since(self.time().cluster_time)
    }

    /// Sets a key, or deletes it if `value` is `None`.
    pub(super) fn put(&mut self, key: &Bytes, value: Option<Value>) -> Answer<()> {
        self.gate().require(|| Needs { write: vec![KeyRange::key(key.clone())], ..Needs::default() })?;
        let sent_bytes = value.as_ref().map_or(0, Value::sent_bytes);
        self.check_size(key, sent_bytes)?;
        let read_revision = self.slots.get(key).and_then(|slot| slot.read_revision);
        self.replace(key, Slot { read_revision, value, is_written: true });
        self.count(key.len() + sent_bytes)
    }

    /// Checks that a value of `value_bytes` may be stored under `key`.
    pub(super) fn check_size(&self, key: &[u8], value_bytes: usize) -> Answer<()> {
        if key.is_empty() {
            return Err(Failure::abort("the key must not be empty"));
        }
        self.gate().node().limits().check_pair(key.len(), value_bytes).map_err(
            |TooLong { field, bytes_max, .. }| match field {
                "key" => Failure::abort(format_args!("the key exceeds max-key-bytes ({bytes_max})")),
                _ => Failure::abort(format_args!(
                    "string exceeds maximum allowed size of {bytes_max} bytes (max-value-bytes)"
                )),
            },
        )
    }

    fn replace(&mut self, key: &Bytes, slot: Slot) {
        let sent_bytes = |slot: &Slot| key.len() + slot.value.as_ref().map_or(0, Value::sent_bytes);
        self.totals.sent_bytes += sent_bytes(&slot);
        let is_write = slot.is_written;
        let replaced = self.slots.insert(key.clone(), slot);
        self.totals.sent_bytes -= replaced.as_ref().map_or(0, sent_bytes);
        self.totals.keys = self.slots.len();
        self.undo.push((key.clone(), replaced, is_write));
    }

    fn count(&mut self, bytes: usize) -> Answer<()> {
        self.totals.used_bytes += ACCESS_BYTES + bytes;
        let (now, before, sent_bytes_max) = (self.totals, self.before, self.gate().node().limits().request_bytes_max);
        let exceeded = if now.keys - before.keys > STEP_KEYS_MAX {
            format!("use {STEP_KEYS_MAX} keys")
        } else if now.used_bytes - before.used_bytes > STEP_BYTES_MAX {
            format!("read and write {STEP_BYTES_MAX} bytes")
        } else if now.sent_bytes.saturating_sub(before.sent_bytes) > sent_bytes_max {
            format!("write {sent_bytes_max} bytes (max-request-bytes)")
        } else {
            return Ok(());
        };
        Err(Failure::abort(format_args!(
            "nothing was written: a command, transaction or script may {exceeded} at most"
        )))
    }

    /// Deletes many keys. This must be the only write in the transaction.
    pub(super) fn delete_bulk(&mut self, bulk: &Bulk) -> Answer<()> {
        self.gate().require(|| Needs::of_txn(&Txn { then: bulk.clone().into_ops(), ..Txn::default() }))?;
        self.bulk = Some(bulk.clone());
        Ok(())
    }

    /// Records the revision of a key for `WATCH`. [`Attempt::has_changed`] checks it at `EXEC`.
    pub(super) fn watch(&mut self, key: &Bytes) -> Answer<Seen> {
        self.get(key)?;
        let mod_revision = self.slots.get(key).and_then(|slot| slot.read_revision).unwrap_or_default();
        Ok(Seen { mod_revision, revision: self.view.revision() })
    }

    /// Returns whether any of the watched keys has changed.
    pub(super) fn has_changed(&mut self, watched: &BTreeMap<Bytes, Seen>) -> Answer<bool> {
        for (key, seen) in watched {
            let mod_revision = self.watch(key)?.mod_revision;
            if mod_revision != seen.mod_revision || self.slots.get(key).is_some_and(|slot| slot.is_written) {
                return Ok(true);
            }
        }
        // Also check the history of missing keys, because they may have been created and deleted since `WATCH`.
        let missing = watched.iter().filter(|(_, seen)| seen.mod_revision == 0);
        Ok(self.view.may_have_changed(&missing.map(|(key, seen)| (key, seen.revision)).collect()))
    }

    /// Keeps the effects of the current command, so that a later rollback does not undo them.
    pub(super) fn keep(&mut self) {
        self.undo.clear();
        self.end_step();
        self.before = self.totals;
    }

    /// Discards the effects of the current step.
    pub(super) fn roll_back(&mut self) {
        while let Some((key, slot, _)) = self.undo.pop() {
            match slot {
                Some(slot) => self.slots.insert(key, slot),
                None => self.slots.remove(&key),
            };
        }
        self.totals = self.before;
        self.bulk = None;
        self.end_step();
    }

    fn end_step(&mut self) {
        self.overdue.clear();
        self.forget_reported_ttls();
        self.step_has_time = false;
    }

    /// Returns the keys that the current step has written.
    fn step_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.undo.iter().filter(|(_, _, is_write)| *is_write).map(|(key, ..)| key)
    }

    /// Returns the keys that the current `Step` has read and whose expiry time may have passed. The reply must wait
    /// until the leader confirms, through [`Gate::expire`] or a commit, that they have not expired.
    pub(super) fn step_overdue(&self) -> &[Bytes] {
        &self.overdue
    }

    /// Returns whether the current `Step` must be committed before its reply is sent.
    pub(super) fn step_needs_commit(&self) -> bool {
        self.step_keys().next().is_some() || self.bulk.is_some() || !self.overdue.is_empty() || self.step_has_time
    }

    /// Returns whether the writes of the current `Step` increase the store's size.
    pub(super) fn step_grows(&self) -> bool {
        let keys: BTreeSet<&Bytes> = self.step_keys().collect();
        self.gate().grows(&writes_of(keys.into_iter().filter_map(|key| self.slots.get_key_value(key))))
    }

    /// Fails if the current `Step` writes under a prefix whose key or size limit would be exceeded. The check includes
    /// the transaction's earlier writes.
    pub(super) fn check_prefixes(&self, limited: &[Bytes]) -> Result<(), RequestError> {
        // `limited` is sorted, so the first prefix that matches a key is the shortest. Its range contains all the
        // longer matches.
        let outermost = |key: &Bytes| limited.iter().find(|prefix| key.starts_with(prefix));
        let prefixes: BTreeSet<&Bytes> = self.step_keys().filter_map(outermost).collect();
        prefixes.into_iter().try_for_each(|prefix| {
            let slots = self.slots.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(prefix));
            self.gate().check_prefixes(&writes_of(slots))
        })
    }

    /// Returns the number of bytes that were read and written.
    pub(super) fn used_bytes(&self) -> usize {
        self.totals.used_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.bulk.is_none()
    }

    pub(super) fn is_full(&self) -> bool {
        self.totals.keys >= FULL_KEYS || self.used_bytes() >= FULL_BYTES || self.bulk.is_some()
    }

    /// Builds the transaction to commit. It checks every key that was read, and writes each changed key once.
    pub(super) fn into_txn(self) -> Txn {
        let then = self.bulk.map(Bulk::into_ops).unwrap_or_default();
        let mut txn = Txn { then, planned: true, script_time: self.script_time, ..Txn::default() };
        for (key, Slot { read_revision, value, is_written }) in self.slots {
            if let Some(revision) = read_revision {
                let target = Some(compare::Target::ModRevision(revision));
                txn.compare.push(Compare { key: key.clone(), target, ..Compare::default() });
            }
            if is_written {
                txn.then.push(TxnOp { op: Some(write(key, value)) });
            }
        }
        txn
    }
}

/// Builds a transaction command that writes the modified keys in `slots`.
fn writes_of<'a>(slots: impl Iterator<Item = (&'a Bytes, &'a Slot)>) -> Command {
    let written = slots.filter(|(_, slot)| slot.is_written);
    let then = written.map(|(key, slot)| TxnOp { op: Some(write(key.clone(), slot.value.clone())) }).collect();
    command::of(Op::Txn(Txn { then, planned: true, ..Txn::default() }))
}

fn write(key: Bytes, value: Option<Value>) -> txn_op::Op {
    match value {
        Some(value) => txn_op::Op::Set(set(key, value)),
        None => txn_op::Op::Delete(internal::Delete { key, ..Default::default() }),
    }
}

fn set(key: Bytes, value: Value) -> internal::Set {
    let Value { bytes, ttl, lease_id, has_stored_bytes: keep_value, has_stored_ttl: keep_ttl, .. } = value;
    let (ttl_ms, deadline_ms, lease_id) = match ttl {
        _ if keep_ttl => (0, 0, 0),
        Some(Ttl { deadline: Some(deadline), .. }) => (0, deadline.to_wire(), 0),
        Some(Ttl { millis, .. }) if lease_id == 0 => (millis, 0, 0),
        _ => (0, 0, lease_id),
    };
    let value = if keep_value { Bytes::new() } else { bytes };
    internal::Set { key, value, ttl_ms, deadline_ms, lease_id, keep_ttl, keep_value, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_repeats_another_if_it_is_equal_or_rounded_but_not_zero() {
        let repeats = |millis, reported_ms| Ttl { millis, deadline: None }.repeats(reported_ms);
        assert!(repeats(1400, 1400) && repeats(1000, 1400) && repeats(2000, 1400));
        assert!(!repeats(1399, 1400) && !repeats(3000, 1400) && !repeats(0, 400));
    }
}
