//! The state hash, a fingerprint of the replicated state that is updated incrementally on every write.
//!
//! # Definition
//!
//! `H(w1, w2, ...)` is the XXH3-128 hash of the given words, each encoded as eight little-endian bytes. A 128-bit value
//! counts as two words, low word first. `X(bytes)` is the XXH3-128 hash of a byte string. The state hash is the sum of
//! the following terms, modulo 2^128:
//!
//! - `H(1, X(key), X(value), create_revision, mod_revision, version)` for each key-value pair.
//! - `H(6, X(key), lease_id, deadline)` for each pair with a lease or a deadline.
//! - `H(2, client_id, last_used, first_unanswered)` for each session.
//! - `H(3, client_id, sequence, kind, a, b, c)` for each outcome cached in a session.
//! - `H(4, revision, next_client_id)`.
//! - `H(5, node_id, incarnation, number)` for each member's latest incarnation.
//! - `H(7, lease_id, ttl, deadline)` for each lease.
//! - `H(8, cluster time, next_lease_id)`, unless the values are 0 and 1.
//! - `H(9, feature level)`, unless the level is 0.
//! - `H(13, compacted revision)`, unless the revision is 0.
//! - `H(10, version, enforced, X(rules))` for the access rules, if any.
//! - `H(11, lease_id, X(owner))` and `H(12, client_id, X(owner))` for each lease and session with an owner.
//! - `H(14, sum)` if versions are kept, where `sum` adds up the pair term `H(1, ...)` of each version's record.
//! - `H(15, unix_us, cluster time)` for the latest time that a script has seen, if any.
//! - `H(16, X(key))` for each key whose current value was purged and has been revived.
//!
//! For a cached outcome, `kind, a, b, c` are:
//!
//! - `1, revision, create_revision, version` for a set.
//! - `2, revision, existed, 0` for a delete.
//! - `3, client_id, 0, 0` for an opened session.
//! - `4, reason, 0, 0` for a rejection.
//! - `5, 0, 0, 0` for a recorded incarnation.
//! - `6, X(encoded outcome), 0` for any other outcome.
//! - `0, 0, 0, 0` for an empty outcome.
//!
//! Addition is commutative, so equal states have equal hashes no matter how they were reached. The log position and the
//! membership are Raft metadata and are not hashed.

use std::fmt;

use mokv_proto::internal::{DeleteOutcome, ScriptTime, SetOutcome};
use prost::Message;
use xxhash_rust::xxh3::xxh3_128;

use crate::command::{Outcome, OutcomeResult};
use crate::record::meta::{Ends, Meta};
use crate::time::cluster_time::ClusterTime;

/// A fingerprint of the replicated state. Nodes that have applied the same log must have the same hash. A mismatch
/// indicates a bug or corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash(u128);

impl StateHash {
    /// Computes the state hash from `counters` and `sum`, the combined hash of all items in the store.
    pub(crate) fn of(sum: u128, counters: &Counters) -> Self {
        let Counters { revision, next_client_id, cluster_time, next_lease_id, feature_level, compacted } = *counters;
        let sum = sum.wrapping_add(digest([4, revision, next_client_id]));
        let is_unused = (cluster_time.as_millis(), next_lease_id) == (0, 1);
        let time = if is_unused { 0 } else { digest([8, cluster_time.as_millis(), next_lease_id]) };
        let level = if feature_level == 0 { 0 } else { digest([9, feature_level.into()]) };
        let compacted = if compacted == 0 { 0 } else { digest([13, compacted]) };
        Self(sum.wrapping_add(time).wrapping_add(level).wrapping_add(compacted))
    }

    /// Encodes the hash as 16 big-endian bytes, the format used in the snapshot header.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Decodes a hash that was encoded with [`StateHash::to_bytes`].
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(u128::from_be_bytes(bytes))
    }
}

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The scalar values that are included in the state hash.
pub(crate) struct Counters {
    pub(crate) revision: u64,
    pub(crate) next_client_id: u64,
    pub(crate) cluster_time: ClusterTime,
    pub(crate) next_lease_id: u64,
    pub(crate) feature_level: u32,
    pub(crate) compacted: u64,
}

/// Returns a key-value pair's contribution to the state hash.
pub(crate) fn pair(key: &[u8], value: &[u8], meta: &Meta) -> u128 {
    let Meta { create_revision, mod_revision, version, ends } = *meta;
    let [key_low, key_high] = halves(xxh3_128(key));
    let [value_low, value_high] = halves(xxh3_128(value));
    let pair = digest([1, key_low, key_high, value_low, value_high, create_revision, mod_revision, version]);
    if ends == Ends::default() {
        return pair;
    }
    pair.wrapping_add(digest([6, key_low, key_high, ends.lease_id, ends.deadline_ms]))
}

/// Returns what the kept versions add to the state hash. Takes the sum of their records' hashes.
pub(crate) fn versions(sum: u128) -> u128 {
    let [low, high] = halves(sum);
    if sum == 0 { 0 } else { digest([14, low, high]) }
}

/// Returns the part of the state hash that covers the latest answer to Redis' `TIME`.
pub(crate) fn script_time(time: Option<ScriptTime>) -> u128 {
    time.map_or(0, |time| digest([15, time.unix_us, time.log_time_ms]))
}

/// Returns the part of the state hash that covers the Unix time from which cluster time would catch up, and whether
/// that would raise the revision.
pub(crate) fn catch_up(majority_ms: u64, awaits_bump: bool) -> u128 {
    if majority_ms == 0 && !awaits_bump { 0 } else { digest([21, majority_ms, awaits_bump.into()]) }
}

/// Returns what `key` contributes to the state hash while it holds a revived value. A revived value is a purged value
/// that a restore or a rollback brought back.
pub(crate) fn revived(key: &[u8]) -> u128 {
    let [low, high] = halves(xxh3_128(key));
    digest([16, low, high])
}

/// Returns a lease's contribution to the state hash.
pub(crate) fn lease(id: u64, ttl_ms: u64, deadline_ms: u64) -> u128 {
    digest([7, id, ttl_ms, deadline_ms])
}

/// Returns the contribution of the access rules to the state hash.
pub(crate) fn access(version: u64, enforced: bool, rules: &[u8]) -> u128 {
    let [low, high] = halves(xxh3_128(rules));
    digest([10, version, enforced.into(), low, high])
}

/// Returns the contribution of a lease's owner to the state hash.
pub(crate) fn owner_of_lease(id: u64, owner: &str) -> u128 {
    let [low, high] = halves(xxh3_128(owner.as_bytes()));
    digest([11, id, low, high])
}

/// Returns the contribution of a session's owner to the state hash.
pub(crate) fn owner_of_session(client_id: u64, owner: &str) -> u128 {
    let [low, high] = halves(xxh3_128(owner.as_bytes()));
    digest([12, client_id, low, high])
}

/// Returns a session's contribution to the state hash, excluding its cached outcomes.
pub(crate) fn session(client_id: u64, last_used: u64, first_unanswered: u64) -> u128 {
    digest([2, client_id, last_used, first_unanswered])
}

/// Returns a cached outcome's contribution to the state hash.
pub(crate) fn answer(client_id: u64, sequence: u64, outcome: &Outcome) -> u128 {
    let [kind, a, b, c] = match &outcome.result {
        Some(OutcomeResult::Set(SetOutcome {
            revision,
            create_revision,
            version,
            unmet: false,
            mod_revision,
            previous: None,
        })) if revision == mod_revision || *mod_revision == 0 => [1, *revision, *create_revision, *version],
        Some(OutcomeResult::Delete(DeleteOutcome {
            existed,
            revision,
            unmet: false,
            mod_revision: 0,
            previous: None,
        })) => [2, *revision, (*existed).into(), 0],
        Some(OutcomeResult::OpenSession(opened)) => [3, opened.client_id, 0, 0],
        Some(OutcomeResult::Rejected(reason)) => [4, *reason as u64, 0, 0],
        Some(OutcomeResult::RecordStart(_)) => [5, 0, 0, 0],
        Some(_) => {
            let [low, high] = halves(xxh3_128(&outcome.encode_to_vec()));
            [6, low, high, 0]
        }
        None => [0; 4],
    };
    digest([3, client_id, sequence, kind, a, b, c])
}

/// Hashes the record of a member's most recent start, for inclusion in the state hash.
pub(crate) fn start(node_id: u64, incarnation: u64, number: u64) -> u128 {
    digest([5, node_id, incarnation, number])
}

/// Splits a 128-bit value into two 64-bit words, low word first.
fn halves(hash: u128) -> [u64; 2] {
    [hash as u64, (hash >> 64) as u64]
}

fn digest<const N: usize>(words: [u64; N]) -> u128 {
    xxh3_128(words.map(u64::to_le_bytes).as_flattened())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards against accidental changes to the hash definition. Nodes running different releases compare their hashes.
    #[test]
    fn hash_definition_is_stable() {
        let outcome = Outcome { result: None };
        let mut meta = Meta { create_revision: 1, mod_revision: 2, version: 3, ends: Ends::default() };
        let mut sum = pair(b"key", b"value", &meta).wrapping_add(session(1, 2, 3)).wrapping_add(answer(1, 2, &outcome));
        let mut counters = Counters {
            revision: 5,
            next_client_id: 6,
            cluster_time: ClusterTime::default(),
            next_lease_id: 1,
            feature_level: 0,
            compacted: 0,
        };
        assert_eq!(StateHash::of(sum, &counters).to_string(), "93542d10794aeb41a8ce7a6379fa535f");

        meta.ends = Ends { lease_id: 4, deadline_ms: 5 };
        let unmet = OutcomeResult::Set(SetOutcome { unmet: true, ..SetOutcome::default() });
        sum = pair(b"key", b"value", &meta).wrapping_add(lease(4, 5, 6));
        sum = sum.wrapping_add(answer(1, 2, &Outcome { result: Some(unmet) }));
        (counters.cluster_time, counters.next_lease_id) = (ClusterTime::from_millis(7), 8);
        assert_eq!(StateHash::of(sum, &counters).to_string(), "6a4c49971a0a1c21780d5c2ffba18d41");
    }

    /// Snapshots from releases without conditional writes contain set outcomes with no `mod_revision`. The hash of such
    /// an outcome must not change.
    #[test]
    fn outcome_from_older_release_keeps_its_hash() {
        let set = SetOutcome { revision: 9, create_revision: 3, version: 2, ..SetOutcome::default() };
        let hash = |set| answer(1, 2, &Outcome { result: Some(OutcomeResult::Set(set)) });
        assert_eq!(hash(set.clone()), digest([3, 1, 2, 1, 9, 3, 2]));
        assert_eq!(hash(SetOutcome { mod_revision: 9, ..set.clone() }), hash(set.clone()));
        assert_ne!(hash(SetOutcome { mod_revision: 8, unmet: true, ..set.clone() }), hash(set));
    }

    #[test]
    fn hash_conversions_round_trip() {
        let hash = StateHash(xxh3_128(b"state"));
        assert_eq!(StateHash::from_bytes(hash.to_bytes()), hash);
    }
}
