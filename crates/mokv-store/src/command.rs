//! The payload of a log entry (a [`Batch`] of commands) and the outcomes of applying it.
//!
//! A batch stays encoded while it is logged and replicated. It is decoded only once, when it is applied.

use std::fmt;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use mokv_base::types::{IncarnationHistory, NodeId};
use mokv_proto::internal;
pub use mokv_proto::internal::command::Op;
pub use mokv_proto::internal::outcome::Result as OutcomeResult;
pub use mokv_proto::internal::{Command, Outcome, Rejection, RequestId};
use prost::{Message, length_delimiter_len};
use xxhash_rust::xxh3::xxh3_64;

use crate::ClusterTime;

/// A group of commands that are proposed together, already encoded for inclusion in a [`Batch`]. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    encoded: Bytes,
    len: usize,
    visits: u64,
}

/// Protobuf tag that precedes each command in a batch (field 1, length-delimited).
const COMMANDS_TAG: u8 = 1 << 3 | 2;

impl Group {
    /// Encodes `commands` as a group. They will be applied in the given order.
    pub fn new<'a>(commands: impl IntoIterator<Item = &'a Command, IntoIter: Clone>) -> Self {
        let commands = commands.into_iter();
        let bytes =
            commands.clone().map(|command| 1 + length_delimiter_len(command.encoded_len()) + command.encoded_len());
        let (mut encoded, mut len) = (BytesMut::with_capacity(bytes.sum()), 0);
        for command in commands {
            encoded.put_u8(COMMANDS_TAG);
            command.encode_length_delimited(&mut encoded).expect("encoding into a growable buffer cannot fail");
            len += 1;
        }
        Self { encoded: encoded.freeze(), len, visits: 0 }
    }

    /// Records how many keys the commands are expected to visit. See [`Cost`](crate::Cost).
    #[must_use]
    pub fn costing(self, visits: u64) -> Self {
        Self { visits, ..self }
    }

    /// Returns the number that was passed to [`Group::costing`], or 0.
    pub fn visits(&self) -> u64 {
        self.visits
    }

    /// Returns the encoded size of the group, in bytes.
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Returns the number of commands in the group.
    pub fn commands(&self) -> usize {
        self.len
    }
}

/// Protobuf tag of a batch's cluster time (field 2, varint).
const LOG_TIME_TAG: u8 = 2 << 3;

/// Protobuf tag of a batch's wall-clock time (field 3, varint). The field is encoded right after the cluster time.
const WALL_TIME_TAG: u8 = 3 << 3;

/// The time at which the leader proposed a batch, on three different clocks. A field is 0 if its time is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BatchTime {
    /// The time for relative deadlines and leases.
    pub cluster_time: ClusterTime,
    /// The leader's wall clock, as Unix time in milliseconds. It is the timestamp in backups and in the stored versions
    /// of keys.
    pub wall_ms: u64,
    /// The Unix time in milliseconds at which the batch was proposed, according to a majority of the voters' clocks.
    /// Absolute deadlines are compared with it.
    pub majority_ms: u64,
    /// How much later than `majority_ms` the majority's time may be, because some voters' clocks were unknown.
    pub doubt_ms: u64,
    /// Whether cluster time catches up with `majority_ms`, because the cluster was stopped or restored.
    pub catches_up: bool,
}

impl BatchTime {
    /// Returns the time of a batch that lets cluster time catch up with the Unix time `majority_ms`.
    pub fn catching_up(majority_ms: u64) -> Self {
        Self { majority_ms, catches_up: true, ..Self::default() }
    }
}

impl From<ClusterTime> for BatchTime {
    fn from(cluster_time: ClusterTime) -> Self {
        Self { cluster_time, ..Self::default() }
    }
}

/// The encoded commands that are committed together in one log entry.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Batch {
    encoded: Bytes,
}

impl Batch {
    /// Encodes `commands` as a batch stamped with `cluster_time`. They will be applied in the given order.
    pub fn new(commands: &[Command], cluster_time: ClusterTime) -> Self {
        Self::of_groups(&[Group::new(commands)], cluster_time.into())
    }

    /// Concatenates `groups` into one batch, stamped with `time`.
    pub fn of_groups(groups: &[Group], time: BatchTime) -> Self {
        let rest = internal::Batch {
            commands: Vec::new(),
            log_time_ms: time.cluster_time.as_millis(),
            wall_time_ms: time.wall_ms,
            majority_time_ms: time.majority_ms,
            catches_up: time.catches_up,
            doubt_ms: time.doubt_ms,
        };
        let bytes = groups.iter().map(Group::bytes).sum::<usize>() + rest.encoded_len();
        let mut encoded = BytesMut::with_capacity(bytes);
        // Encode the timestamps first, so that they can be read without decoding the commands.
        rest.encode(&mut encoded).expect("encoding into a growable buffer cannot fail");
        for group in groups {
            encoded.put_slice(&group.encoded);
        }
        Self { encoded: encoded.freeze() }
    }

    /// Wraps an already encoded batch. The bytes are not validated until [`Batch::decode`] is called.
    pub fn from_encoded(encoded: Bytes) -> Self {
        Self { encoded }
    }

    /// Returns the encoded bytes of the batch.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the batch's cluster time without decoding the commands.
    ///
    /// This module always encodes the cluster time as the first field. Returns zero if the batch starts with any other
    /// field.
    pub fn cluster_time(&self) -> ClusterTime {
        let mut millis = self.encoded.strip_prefix(&[LOG_TIME_TAG]).unwrap_or(&[0]);
        prost::encoding::decode_varint(&mut millis).map(ClusterTime::from_millis).unwrap_or_default()
    }

    /// Returns the leader's wall-clock time when it proposed the batch, in milliseconds since the Unix epoch, or 0 if
    /// unknown.
    pub fn wall_time_ms(&self) -> u64 {
        let mut rest = &self.encoded[..];
        if let Some(cluster_time) = rest.strip_prefix(&[LOG_TIME_TAG]) {
            rest = cluster_time;
            drop(prost::encoding::decode_varint(&mut rest));
        }
        let mut millis = rest.strip_prefix(&[WALL_TIME_TAG]).unwrap_or(&[0]);
        prost::encoding::decode_varint(&mut millis).unwrap_or_default()
    }

    /// Decodes the times and the commands. Keys and values point into the batch's buffer, so copy them before
    /// storing them.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a valid batch. For a committed entry, this means that the log is corrupt and no later
    /// entry can be applied.
    pub fn decode(&self) -> Result<(BatchTime, Vec<Command>), prost::DecodeError> {
        let batch = internal::Batch::decode(self.encoded.clone())?;
        let cluster_time = ClusterTime::from_millis(batch.log_time_ms);
        let (wall_ms, majority_ms, doubt_ms) = (batch.wall_time_ms, batch.majority_time_ms, batch.doubt_ms);
        Ok((BatchTime { cluster_time, wall_ms, majority_ms, doubt_ms, catches_up: batch.catches_up }, batch.commands))
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.encoded.len())
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The outcome of each command in a batch, in command order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outcomes(pub Vec<Outcome>);

impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} outcomes", self.0.len())
    }
}

/// Creates a command without a request ID.
pub fn of(op: Op) -> Command {
    with_id(None, op)
}

/// Creates a command with an optional request ID. A command that has an ID is safe to retry.
pub fn with_id(id: Option<RequestId>, op: Op) -> Command {
    Command { id, op: Some(op), ..Command::default() }
}

/// Creates a command that sets `key` to `value`.
pub fn set(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    of(Op::Set(internal::Set { key: key.into(), value: value.into(), ..Default::default() }))
}

/// Creates a command that deletes `key`.
pub fn delete(key: impl Into<Bytes>) -> Command {
    of(Op::Delete(internal::Delete { key: key.into(), ..Default::default() }))
}

/// Creates a command that opens a client session.
pub fn open_session() -> Command {
    of(Op::OpenSession(internal::OpenSession::default()))
}

/// Creates a command that grants a lease. If `lease_id` is 0, the cluster assigns an ID.
pub fn grant_lease(lease_id: u64, ttl: Duration) -> Command {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    of(Op::GrantLease(internal::GrantLease { lease_id, ttl_ms, owner: String::new() }))
}

/// Creates a command that renews the given leases for their full TTL.
pub fn renew_leases(lease_ids: Vec<u64>) -> Command {
    of(Op::RenewLeases(internal::RenewLeases { lease_ids, in_memory: false }))
}

/// Creates a command that marks the stored deadline of every lease as possibly out of date. This is needed when the
/// leader renews leases only in memory instead of logging each renewal.
pub fn renew_in_memory() -> Command {
    of(Op::RenewLeases(internal::RenewLeases { lease_ids: Vec::new(), in_memory: true }))
}

/// Creates a command that revokes a lease and deletes its keys.
pub fn revoke_lease(lease_id: u64) -> Command {
    of(Op::RevokeLease(internal::RevokeLease { lease_id }))
}

/// Creates a command that deletes expired keys.
pub fn expire_keys() -> Command {
    expire_named(Vec::new())
}

/// Creates a command that deletes the expired keys among `keys`. An empty list is equivalent to [`expire_keys`].
pub fn expire_named(keys: Vec<Bytes>) -> Command {
    of(Op::ExpireKeys(internal::ExpireKeys { keys }))
}

/// Creates a command that revokes expired leases. `term` is the term of the leader that detected the expiry.
pub fn expire_leases(term: u64, lease_ids: Vec<u64>) -> Command {
    of(Op::ExpireLeases(internal::ExpireLeases { term, lease_ids }))
}

/// Creates a command that raises the cluster's feature level, the version number that determines which commands may
/// appear in the log.
pub fn raise_level(level: u32) -> Command {
    of(Op::RaiseLevel(internal::RaiseLevel { level }))
}

/// Creates a command that compacts the history before `revision`.
pub fn compact(revision: u64) -> Command {
    of(Op::Compact(internal::Compact { revision }))
}

/// Creates a command that makes the earlier values of `key` unreadable.
pub fn purge_versions(key: impl Into<Bytes>) -> Command {
    repeat_purge(key.into(), None, None)
}

/// Creates a command that makes the earlier values of `key` unreadable. Use it instead of [`purge_versions`] until this
/// node has checked the backup for purges that a rollback has undone.
///
/// The check may still find an undone purge of `key`. Unlike a normal purge, this command does not stop the leader from
/// repeating the undone one.
pub fn purge_before_check(key: Bytes) -> Command {
    of(Op::PurgeVersions(internal::PurgeVersions { key, before_check: true, ..Default::default() }))
}

/// Creates a command that purges `key` again, after a rollback or a restore has undone the original purge.
///
/// `revived` is a purged value that has become current again. If the key still has that value, the value stays for now,
/// and is purged when it is overwritten or deleted. `original_ms` is the Unix time of the original purge, in
/// milliseconds.
pub fn repeat_purge(key: Bytes, revived: Option<&[u8]>, original_ms: Option<u64>) -> Command {
    of(Op::PurgeVersions(internal::PurgeVersions {
        key,
        revived_hash: revived.map(xxh3_64),
        before_check: false,
        original_ms,
    }))
}

/// Creates a command that advances a new, empty store to revision 1.
pub fn begin_revisions() -> Command {
    begin_revisions_at(0)
}

/// Creates a command that advances a new, empty store to `revision`.
pub fn begin_revisions_at(revision: u64) -> Command {
    of(Op::BeginRevisions(internal::BeginRevisions { revision }))
}

/// Creates a command that replaces the access rules if their current version is `expected_version`.
pub fn set_access(expected_version: u64, access: internal::Access) -> Command {
    of(Op::SetAccess(internal::SetAccess { expected_version, access: Some(access) }))
}

/// Creates a command that records that a member has started. The cluster uses this record to detect a later restart
/// from an old copy of the member's data directory.
pub fn record_start(node_id: NodeId, incarnations: &IncarnationHistory) -> Command {
    let (incarnation, numbers) = (incarnations.start().incarnation, incarnations.numbers().to_vec());
    of(Op::RecordStart(internal::RecordStart { node_id, incarnation, numbers }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_round_trips() {
        let commands = vec![set("k", "v"), delete("k"), open_session()];
        let batch = Batch::new(&commands, ClusterTime::from_millis(7));
        let decoded = Batch::from_encoded(batch.encoded().clone()).decode().expect("decode");
        assert_eq!(decoded, (ClusterTime::from_millis(7).into(), commands));
    }

    /// A batch assembled from groups must decode as a plain protobuf `Batch`, because that format is stored on disk and
    /// exchanged with other releases.
    #[test]
    fn batch_encoding_matches_protobuf() {
        let commands = vec![set("k", vec![7; 300]), delete("k"), open_session()];
        let groups = [Group::new(&commands[..1]), Group::new(&commands[1..]), Group::new(&[])];
        assert_eq!(groups.each_ref().map(Group::commands), [1, 2, 0]);
        let times = [(0, 0), (300, 0), (0, 1_800_000_000_000), (300, 1_800_000_000_000)];
        for (log_time_ms, wall_time_ms) in times {
            let cluster_time = ClusterTime::from_millis(log_time_ms);
            let message = internal::Batch {
                commands: commands.clone(),
                log_time_ms,
                wall_time_ms,
                majority_time_ms: 5,
                catches_up: true,
                doubt_ms: 6,
            };
            let batch = Batch::of_groups(
                &groups,
                BatchTime { cluster_time, wall_ms: wall_time_ms, majority_ms: 5, doubt_ms: 6, catches_up: true },
            );
            assert_eq!(internal::Batch::decode(batch.encoded().clone()).expect("decode"), message);
            assert_eq!(batch.encoded().len(), message.encoded_len());
            assert_eq!((batch.cluster_time(), batch.wall_time_ms()), (cluster_time, wall_time_ms));
        }
    }
}
