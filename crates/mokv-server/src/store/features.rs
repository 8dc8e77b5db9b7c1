//! Feature levels, which control the commands and fields that may appear in the log.
//!
//! A node stops on an unknown command. It would silently ignore an unknown field, and its state would diverge. Every
//! addition to the commands is therefore assigned a feature level.
//!
//! Members advertise the level they support. Once all members support a level, a log entry raises the cluster's level
//! (see `cluster/feature_level.rs`). Only then do leaders use the new features.

/// The highest feature level that this release supports. When adding a command or a field, increment this value and add
/// a named constant for the feature.
pub const FEATURE_LEVEL: u32 = 21;

/// The feature level from which a node serves clients and runs its backup. Every supported peer has it.
pub const BASE_LEVEL: u32 = 20;

/// Minimum feature level at which the leader assigns session IDs.
pub const CHOSEN_SESSION_IDS: u32 = 1;

/// From this feature level on, the leader no longer relies on a time-based leadership lease to serve reads. Followers
/// can therefore elect a new leader without waiting for that lease to expire.
pub const NO_LEASES: u32 = 1;

/// Minimum feature level at which lease renewals are written to the log. A new leader then knows the current deadlines
/// and does not have to renew every lease.
pub const LOGGED_RENEWALS: u32 = 2;

/// Minimum feature level at which transaction results flag the values that were omitted because of the size limit.
pub const OMITTED_VALUES_MARKED: u32 = 3;

/// Minimum feature level for users, permissions, and ownership of leases and sessions.
pub const PERMISSIONS: u32 = 4;

/// Minimum feature level for the etcd API. It adds etcd-style transactions, compaction, and an initial revision of 1.
pub const ETCD: u32 = 5;

/// From this feature level on, a user needs read permission on all keys to see a hash of the whole store.
pub const HIDDEN_FINGERPRINTS: u32 = 6;

/// Minimum feature level at which every member supports all etcd 3.7 RPCs.
pub const ETCD_3_7: u32 = 6;

/// Minimum feature level at which a new cluster can start at a revision greater than 1.
pub const LATER_BEGINNING: u32 = 7;

/// Minimum feature level at which a new cluster can install the exact state of a backup.
pub const INSTALL: u32 = 8;

/// Minimum feature level for prefix limits, for each user's share of leases and sessions, and for evicting sessions by
/// size.
pub const TENANT_LIMITS: u32 = 9;

/// Minimum feature level for confirmation rounds, read leases and early commit.
pub const CONFIRMATION_ROUNDS: u32 = 10;

/// Minimum feature level at which a prefix can keep versions, and at which they can be purged.
pub const KEPT_VERSIONS: u32 = 11;

/// Minimum feature level at which the store can sort and limit a range inside a transaction.
pub const RANKED_SCANS: u32 = 12;

/// Minimum feature level at which the lease limit depends on the leader's memory. Below it, the limit is 100,000.
pub const MANY_LEASES: u32 = 12;

/// Minimum feature level at which a running cluster can move Raft to etcd's peer URLs.
pub const PEER_URLS: u32 = 13;

/// From this feature level on, a command first deletes any of its keys that have expired. A write can also set an exact
/// deadline for a key.
pub const TIMELY_EXPIRY: u32 = 14;

/// Minimum feature level at which one operation of a transaction can delete a list of keys.
pub const KEY_LISTS: u32 = 14;

/// This feature level changes three rules for the version history that a key can keep:
///
/// - Writing the same value again does not evict an older version.
/// - A version includes the key's absolute deadline.
/// - Deleting keys can evict versions. Writes in the same transaction may use the space that this frees.
pub const DISTINCT_VERSIONS: u32 = 15;

/// From this feature level on, the store records which leader wrote each part of its log (see `epochs.rs`). This shows
/// whether the log has diverged from the backup. If it has, the backup can continue in a new folder.
pub const EPOCHS: u32 = 15;

/// Minimum feature level at which a transaction can require that a whole range is unchanged.
pub const UNCHANGED_RANGES: u32 = 15;

/// From this feature level on, every member hides purged values when it reads the backup.
pub const RECORDED_PURGES: u32 = 15;

/// From this feature level on, if a key is set back to an earlier value, both versions share one copy of that value.
pub const SHARED_VALUES: u32 = 16;

/// A rollback can make a purged value current again. From this feature level on, such a value is purged once more when
/// it is replaced.
pub const REVIVED_VALUES: u32 = 17;

/// A disk rollback can undo a purge, and the leader then repeats the purge. From this feature level on, the repeated
/// purge records the time of the original one.
pub const ORIGINAL_PURGE_TIMES: u32 = 18;

/// From this feature level on, a purge evicts every session that has cached a purged value for a retry.
///
/// To cover earlier purges, the upgrade to this level evicts every session that has cached an outdated value.
pub const PURGED_SESSIONS: u32 = 19;

/// From this feature level on, a gap in a key's version history stays marked when a transaction changes the key twice.
///
/// A version shows whether a write just before it is missing from the history. The transaction's second version of the
/// key overwrites its first, so the second has to inherit that information.
pub const MARKED_DROPS: u32 = 20;

/// From this feature level on, the time of keys catches up with real time after a full stop or a restore.
pub const REAL_TIME_TTLS: u32 = 21;

/// Minimum feature level at which a logout ends a login on every node.
pub const LOGOUTS: u32 = 21;

/// From this feature level on, the cluster remembers which members an operator has removed.
pub const MANUAL_REMOVALS: u32 = 21;
